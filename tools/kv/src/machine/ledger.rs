//! What a group knows about transactions across groups.
//!
//! Such a transaction has a part in each of its groups. One group is its home, where it is decided. In the others its part is
//! *prepared*: it has taken effect, but its keys are locked, and what they held before is kept. Then the home's part is executed
//! and the decision to commit recorded, both by one entry. After that the others are *finished*: the locks go, and, unless the
//! transaction was committed, so do the effects.
//!
//! That takes a round of the log for each group. So the first try *stages* all parts at once, the home's too: they are prepared,
//! and the home notes who the others are. Once all are durable the transaction is committed, and its client has its answer; the
//! home *decides* afterwards. If nobody tells it to, it *probes* the others, and commits if all have their parts.
//!
//! Whoever finds locks that nobody seems to release *asks* the home. What is neither staged nor decided there by then is aborted, so a client or
//! server that is gone blocks nobody.
//!
//! Invariants:
//! - An entry that prepares is proposed once, or again only after the group has answered that it had no effect. Proposed twice, it
//!   could come after its transaction is finished.
//! - A group that was probed in vain never stages that part, and no staged part is committed before the home has decided. So if
//!   the client has seen all parts staged, every probe that counts finds them.
//! - Nothing is forgotten that matters to somebody. A decision to commit stays until all others are finished; and if others than
//!   its client have finished them, until the time that its entries name, by the home's log. One to abort stays until then too, as
//!   the entry that commits is taken no longer. Who asks even later learns that nothing is known; a part that is still prepared
//!   was not committed then.

use std::collections::BTreeMap;

use synod::GroupId;

use crate::resp::words::{join, unpack};
use crate::store::keyspace::Item;

/// Names a transaction. No two have the same.
pub(crate) type TransactionId = u128;

/// A part that has taken effect and may have to be undone.
#[derive(Clone, Debug)]
pub(crate) struct Prepared {
    pub(crate) home: GroupId,
    pub(crate) until_ms: u64,
    /// The keys, which are locked, with what they held before.
    pub(crate) before: Vec<(Vec<u8>, Option<Item>)>,
}

/// What was decided in the transaction's home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Nothing yet: it depends on whether these groups have their parts.
    Staged { others: Vec<GroupId>, until_ms: u64 },
    Committed {
        /// The groups that are to be finished.
        others: Vec<GroupId>,
        /// What the home has answered.
        answer: Vec<u8>,
        until_ms: u64,
    },
    Aborted {
        /// Until then it could be committed.
        until_ms: u64,
    },
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) prepared: BTreeMap<TransactionId, Prepared>,
    pub(crate) decided: BTreeMap<TransactionId, Decision>,
    locks: BTreeMap<Vec<u8>, TransactionId>,
}

impl Ledger {
    /// Whether one of these keys is locked.
    pub(crate) fn locks_any<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> bool {
        !self.locks.is_empty() && keys.into_iter().any(|key| self.locks.contains_key(key))
    }

    /// Whether any key is locked.
    pub(crate) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    pub(crate) fn prepare(&mut self, id: TransactionId, part: Prepared) {
        self.locks.extend(part.before.iter().map(|(key, _)| (key.clone(), id)));
        self.prepared.insert(id, part);
    }

    /// Releases a part's locks, and returns what its keys held before.
    pub(crate) fn finish(&mut self, id: TransactionId) -> Option<Prepared> {
        let part = self.prepared.remove(&id)?;
        for (key, _) in &part.before {
            self.locks.remove(key);
        }
        Some(part)
    }

    /// What was decided about a transaction of this home, if that can still be said. If nothing was, it is aborted.
    pub(crate) fn ask(&mut self, id: TransactionId, until_ms: u64, now_ms: u64) -> Option<&Decision> {
        self.decided.retain(|_, of| match of {
            Decision::Committed { others, until_ms, .. } => !others.is_empty() || *until_ms >= now_ms,
            Decision::Staged { .. } => true,
            Decision::Aborted { until_ms } => *until_ms >= now_ms,
        });
        if until_ms >= now_ms {
            self.decided.entry(id).or_insert(Decision::Aborted { until_ms });
        }
        self.decided.get(&id)
    }

    /// Ends the doubt about a staged transaction of this home. Returns whether there was any.
    pub(crate) fn decide(&mut self, id: TransactionId, is_committed: bool) -> bool {
        let Some(Decision::Staged { others, until_ms }) = self.decided.get(&id).cloned() else { return false };
        // The replies went to the client when the parts were staged.
        let answer = Told::Done(Vec::new()).encode();
        let decision = if is_committed {
            Decision::Committed { others, answer, until_ms }
        } else {
            Decision::Aborted { until_ms }
        };
        self.decided.insert(id, decision);
        true
    }

    /// All other groups of a committed transaction are finished.
    pub(crate) fn settle(&mut self, id: TransactionId, is_forgotten: bool) {
        if is_forgotten {
            self.decided.remove(&id);
        } else if let Some(Decision::Committed { others, .. }) = self.decided.get_mut(&id) {
            others.clear();
        }
    }
}

// ---- entries ----

/// What an entry does about a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    /// Executes a part, to be finished once the home has decided.
    Prepare { home: GroupId },
    /// Executes the home's part, and so commits.
    Commit { others: Vec<GroupId> },
    /// Ends a prepared part.
    Finish { is_committed: bool },
    /// Answers how the home has decided; if it has not, it aborts.
    Ask,
    /// All others are finished. If nobody will ask about it any more, it is forgotten.
    Settle { is_forgotten: bool },
    /// Executes a part at the same time as all others. Only the home is told the `others`.
    Stage { home: GroupId, others: Vec<GroupId> },
    /// Answers whether the part is staged; if it is not, it never will be.
    Probe,
    /// Decides a staged transaction and finishes the home's part. Answers like [`Act::Ask`]: somebody may have decided before.
    Decide { is_committed: bool },
}

/// The first word of an entry about a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    pub(crate) id: TransactionId,
    /// Until when it may be committed, by the home's log.
    pub(crate) until_ms: u64,
    /// One command that fails undoes all.
    pub(crate) is_strict: bool,
    pub(crate) act: Act,
}

impl Order {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (kind, groups): (u8, &[GroupId]) = match &self.act {
            Act::Prepare { home } => (0, std::slice::from_ref(home)),
            Act::Commit { others } => (1, others),
            Act::Finish { is_committed } => (2 + u8::from(*is_committed), &[]),
            Act::Ask => (4, &[]),
            Act::Settle { is_forgotten } => (5 + u8::from(*is_forgotten), &[]),
            Act::Stage { home, others } => (7, &[&[*home], &others[..]].concat()),
            Act::Probe => (8, &[]),
            Act::Decide { is_committed } => (9 + u8::from(*is_committed), &[]),
        };
        let mut out = vec![kind, self.is_strict.into()];
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.until_ms.to_le_bytes());
        groups.iter().for_each(|group| out.extend_from_slice(&group.to_le_bytes()));
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[kind, is_strict], rest) = bytes.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (until_ms, rest) = rest.split_first_chunk()?;
        let (groups, []) = rest.as_chunks() else { return None };
        let groups: Vec<GroupId> = groups.iter().map(|group| GroupId::from_le_bytes(*group)).collect();
        let act = match (kind, &groups[..]) {
            (0, [home]) => Act::Prepare { home: *home },
            (1, _) => Act::Commit { others: groups },
            (2 | 3, []) => Act::Finish { is_committed: kind == 3 },
            (4, []) => Act::Ask,
            (5 | 6, []) => Act::Settle { is_forgotten: kind == 6 },
            (7, [home, others @ ..]) => Act::Stage { home: *home, others: others.to_vec() },
            (8, []) => Act::Probe,
            (9 | 10, []) => Act::Decide { is_committed: kind == 10 },
            _ => return None,
        };
        let (id, until_ms) = (TransactionId::from_le_bytes(*id), u64::from_le_bytes(*until_ms));
        Some(Self { id, until_ms, is_strict: is_strict != 0, act })
    }
}

/// What a group answers to such an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Told {
    /// It is done. The replies of the part's commands, each as a client gets it.
    Done(Vec<Vec<u8>>),
    /// It had no effect: another transaction has locked a key.
    Locked,
    /// It had no effect: a key has changed.
    Changed,
    /// It had no effect: a command has failed, with this reply.
    Failed(Vec<u8>),
    /// It had no effect: the transaction was aborted, or has taken too long.
    Aborted,
    /// Nothing is known about it any more.
    Forgotten,
    /// It is staged, and the home has yet to decide.
    Undecided,
}

impl Told {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Done(replies) => {
                let mut out = vec![0];
                replies.iter().for_each(|reply| join(&[reply], &mut out));
                out
            }
            Self::Locked => vec![1],
            Self::Changed => vec![2],
            Self::Failed(reply) => [&[3], &reply[..]].concat(),
            Self::Aborted => vec![4],
            Self::Forgotten => vec![5],
            Self::Undecided => vec![6],
        }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        match kind {
            0 => Some(Self::Done(unpack(rest)?.into_iter().map(<[u8]>::to_vec).collect())),
            1 => Some(Self::Locked),
            2 => Some(Self::Changed),
            3 => Some(Self::Failed(rest.to_vec())),
            4 => Some(Self::Aborted),
            5 => Some(Self::Forgotten),
            6 => Some(Self::Undecided),
            _ => None,
        }
    }
}
