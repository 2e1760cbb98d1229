//! Checks the stream of entries that each replica applies to its state machine.
//!
//! Invariants checked: a replica's indexes are consecutive from its start; a running hash of the entries is equal on
//! all replicas at each index; a session's sequence numbers increase, so no entry is applied twice. To bound memory,
//! only the last `window` hashes of each group are kept; deliveries below them are only counted
//! ([`Streams::unchecked`]).

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A client's session and the sequence of an entry in it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Sequence {
    /// The session.
    pub client: u64,
    /// Rises by one with each entry.
    pub sequence: u64,
}

/// A violation in a replica's stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StreamViolation {
    /// A replica skipped or repeated an index.
    #[error("group {group}: replica {replica} delivered index {index} where {expected} follows")]
    Gap {
        /// The group.
        group: u64,
        /// The replica.
        replica: u64,
        /// The delivered index.
        index: u64,
        /// The index that comes next.
        expected: u64,
    },
    /// A replica starts beyond the highest index that any replica has delivered.
    #[error(
        "group {group}: replica {replica} starts at index {index}, but no replica has delivered up to there ({end})"
    )]
    StartsBeyond {
        /// The group.
        group: u64,
        /// The replica.
        replica: u64,
        /// Its first index.
        index: u64,
        /// The highest one delivered anywhere.
        end: u64,
    },
    /// A replica delivers an entry before it has started.
    #[error("group {group}: replica {replica} delivered index {index} without a start")]
    NotStarted {
        /// The group.
        group: u64,
        /// The replica.
        replica: u64,
        /// The delivered index.
        index: u64,
    },
    /// Two replicas delivered different entries.
    #[error(
        "group {group}: at index {index} replica {replica} has hash {hash:#x}, but replica {first} had {agreed:#x}"
    )]
    Diverged {
        /// The group.
        group: u64,
        /// The first index at which they differ.
        index: u64,
        /// The replica that delivered it later.
        replica: u64,
        /// Its hash.
        hash: u64,
        /// The one that delivered the index first.
        first: u64,
        /// Its hash.
        agreed: u64,
    },
    /// A session's sequence was delivered again, or out of order.
    #[error("group {group}: index {index} delivers {sequence:?}, but the session was at {last} already")]
    Repeated {
        /// The group.
        group: u64,
        /// The index.
        index: u64,
        /// The sequence delivered there.
        sequence: Sequence,
        /// The highest sequence before it.
        last: u64,
    },
}

/// The streams of all groups.
#[derive(Debug)]
pub struct Streams {
    window: usize,
    groups: BTreeMap<u64, Stream>,
    unchecked: u64,
}

#[derive(Debug)]
struct Stream {
    /// The hash at `start`, then at each index above it, with the replica that was first to deliver it.
    hashes: VecDeque<(u64, u64)>,
    /// The index of the first hash kept.
    start: u64,
    /// By replica: the last delivered index and its hash; no hash if the replica started below the window.
    replicas: BTreeMap<u64, (u64, Option<u64>)>,
    /// By session: the highest sequence in the agreed stream.
    sessions: BTreeMap<u64, u64>,
}

impl Streams {
    /// Keeps the hashes of the last `window` indexes of each group.
    pub fn new(window: usize) -> Self {
        assert!(1 <= window);
        Self { window, groups: BTreeMap::new(), unchecked: 0 }
    }

    /// A replica starts to deliver, or does so again after a restart: `index` comes next. It is 1, or the index after a
    /// checkpoint that another replica has made.
    pub fn start(&mut self, group: u64, replica: u64, index: u64) -> Result<(), StreamViolation> {
        assert!(1 <= index, "indexes begin at 1");
        let stream = self.groups.entry(group).or_default();
        if stream.end() < index - 1 {
            return Err(StreamViolation::StartsBeyond { group, replica, index, end: stream.end() });
        }
        stream.replicas.insert(replica, (index - 1, stream.hash(index - 1)));
        Ok(())
    }

    /// A replica delivers an entry.
    pub fn deliver(
        &mut self,
        group: u64,
        replica: u64,
        index: u64,
        entry: &[u8],
        sequence: Option<Sequence>,
    ) -> Result<(), StreamViolation> {
        let stream = self.groups.entry(group).or_default();
        let Some(&(last, before)) = stream.replicas.get(&replica) else {
            return Err(StreamViolation::NotStarted { group, replica, index });
        };
        if index != last + 1 {
            return Err(StreamViolation::Gap { group, replica, index, expected: last + 1 });
        }
        let hash = before.map(|before| chain(before, index, entry, sequence));
        if stream.end() < index {
            let hash = hash.expect("whoever is at the end has a hash: the end is in the window");
            stream.admit(group, index, sequence)?;
            stream.hashes.push_back((hash, replica));
            if self.window < stream.hashes.len() {
                stream.hashes.pop_front();
                stream.start += 1;
            }
            stream.replicas.insert(replica, (index, Some(hash)));
            return Ok(());
        }
        let Some((agreed, first)) = stream.agreed(index) else {
            // Below the window the hash is only extended. It is compared once the replica reaches the window.
            self.unchecked += u64::from(hash.is_none());
            stream.replicas.insert(replica, (index, hash));
            return Ok(());
        };
        match hash {
            Some(hash) if hash != agreed => {
                return Err(StreamViolation::Diverged { group, index, replica, hash, first, agreed });
            }
            Some(_) => {}
            // The replica started below the window, and adopts the agreed hash from here on.
            None => self.unchecked += 1,
        }
        stream.replicas.insert(replica, (index, Some(agreed)));
        Ok(())
    }

    /// The last index that each replica of a group has delivered.
    pub fn positions(&self, group: u64) -> BTreeMap<u64, u64> {
        let stream = self.groups.get(&group);
        stream
            .into_iter()
            .flat_map(|stream| stream.replicas.iter().map(|(&replica, &(last, _))| (replica, last)))
            .collect()
    }

    /// How many deliveries were below the window and not compared.
    pub fn unchecked(&self) -> u64 {
        self.unchecked
    }
}

impl Default for Stream {
    /// Nothing delivered: the hash at index 0 is 0.
    fn default() -> Self {
        let hashes = VecDeque::from([(0, 0)]);
        Self { hashes, start: 0, replicas: BTreeMap::new(), sessions: BTreeMap::new() }
    }
}

impl Stream {
    fn end(&self) -> u64 {
        self.start + self.hashes.len() as u64 - 1
    }

    /// The hash at an index of the window, and who delivered it first.
    fn agreed(&self, index: u64) -> Option<(u64, u64)> {
        let above = index.checked_sub(self.start)?;
        self.hashes.get(above as usize).copied()
    }

    /// The hash that a replica resumes from. The hash at index 0 is never forgotten.
    fn hash(&self, index: u64) -> Option<u64> {
        if index == 0 { Some(0) } else { self.agreed(index).map(|(hash, _)| hash) }
    }

    /// Checks and records an entry's session sequence number.
    fn admit(&mut self, group: u64, index: u64, sequence: Option<Sequence>) -> Result<(), StreamViolation> {
        let Some(sequence) = sequence else { return Ok(()) };
        let last = self.sessions.entry(sequence.client).or_insert(0);
        if sequence.sequence <= *last {
            return Err(StreamViolation::Repeated { group, index, sequence, last: *last });
        }
        *last = sequence.sequence;
        Ok(())
    }
}

/// The hash of a stream after one more entry, when it was `before`.
fn chain(before: u64, index: u64, entry: &[u8], sequence: Option<Sequence>) -> u64 {
    let mut hasher = DefaultHasher::new();
    (before, index, entry, sequence).hash(&mut hasher);
    hasher.finish()
}
