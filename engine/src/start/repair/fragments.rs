//! Collects the intact records of several WALs, also those after damage, by group and slot.
//!
//! Invariant: a vote counts as chosen only if its WAL is readable from the vote up to a commit index that covers it.
//! Otherwise an unreadable record may have replaced the vote.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use synod_core::{Ballot, Slot};
use synod_wal::disk::FileSource;
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;
use synod_wal::recover::Expect;
use synod_wal::{Salvaged, salvage};

use super::RepairError;
use super::survey::RecordReader;
use crate::api::outcome::NodeId;
use crate::codec::persist::{base_of, readable_runs};
use crate::codec::wire::kind;
use crate::state::holes::UNINDEXED;
use crate::state::payload::{BATCH, PART};

/// A readable record.
#[derive(Clone)]
pub(super) struct Fragment {
    /// The position of its WAL in [`Fragments::logs`].
    pub(super) log: usize,
    place: RecordPlace,
    /// The record with its true header, if the WAL's bytes cannot be read as they are.
    corrected: Option<Box<(RecordHeader, Vec<u8>)>>,
}

/// The record from which a slot's value is taken.
pub(super) struct FoundValue<'a> {
    pub(super) fragment: &'a Fragment,
    /// Whether the value is known to be chosen.
    pub(super) is_chosen: bool,
}

/// A value in a slot. The slot and the origin identify the value.
struct Vote {
    ballot: Ballot,
    origin: u64,
    /// `None` if the body is damaged.
    fragment: Option<Fragment>,
    /// The record, if it holds entries and only its body is damaged.
    remains: Option<Fragment>,
}

/// The records of one group in all WALs.
#[derive(Default)]
pub(super) struct GroupFragments {
    chosen: BTreeMap<Slot, Vote>,
    /// The votes that are not known to be chosen.
    votes: BTreeMap<Slot, Vec<Vote>>,
    /// The records with an apply state, and its chained checksum.
    pub(super) states: BTreeMap<Slot, (u32, Fragment)>,
    /// The first indexes that compaction copies and migrations have recorded, by an entry's last slot.
    pub(super) indexes: BTreeMap<Slot, u64>,
    pub(super) promised: Ballot,
    /// The highest commit index.
    pub(super) commit: Slot,
    /// Some WAL holds none of the slots up to this one.
    pub(super) trimmed: Slot,
}

/// A group's state while one WAL is read.
#[derive(Default)]
struct GroupScan {
    commit: Slot,
    /// The votes above `commit`.
    pending: BTreeMap<Slot, Vote>,
    /// The slot before the lowest that the WAL holds or continues with.
    trimmed: Option<Slot>,
}

impl GroupScan {
    fn continues_from(&mut self, slot: Slot) {
        self.trimmed = Some(self.trimmed.map_or(slot, |trimmed| trimmed.min(slot)));
    }
}

impl GroupFragments {
    /// The value that is known to be chosen in a slot, or else the one with the highest ballot, if a copy is intact.
    pub(super) fn value(&self, slot: Slot) -> Option<FoundValue<'_>> {
        let chosen = self.chosen.get(&slot);
        let votes = self.votes.get(&slot).into_iter().flatten();
        let origin = chosen.or(votes.clone().max_by_key(|vote| vote.ballot))?.origin;
        let mut copies = chosen.into_iter().chain(votes).filter(|vote| vote.origin == origin);
        let fragment = copies.find_map(|vote| vote.fragment.as_ref())?;
        Some(FoundValue { fragment, is_chosen: chosen.is_some() })
    }

    /// The damaged record of a chosen batch. Its header is enough to apply the slot.
    pub(super) fn remains(&self, slot: Slot) -> Option<&Fragment> {
        self.chosen.get(&slot)?.remains.as_ref()
    }

    /// The best record of a slot's value.
    pub(super) fn record(&self, slot: Slot) -> Option<&Fragment> {
        self.value(slot).map(|value| value.fragment).or_else(|| self.remains(slot))
    }

    fn add(&mut self, scan: &mut GroupScan, header: &RecordHeader, body: &[u8], found: Fragment) {
        let is_intact = found.corrected.is_none() || header.check_body(body).is_ok();
        let mut fragment = None;
        let mut remains = None;
        if is_intact {
            fragment = Some(found);
        } else if matches!(header.flags, BATCH | PART) {
            remains = Some(found);
        }
        let [slot, ballot, origin, first_index, commit, ..] = header.numbers;
        let slot = Slot(slot);
        let ballot = Ballot::unpack(ballot);
        match header.kind {
            kind::ACCEPT | kind::LEARNED | kind::KEPT => {
                scan.continues_from(Slot(slot.0.saturating_sub(1)));
                if header.kind == kind::KEPT && (1..UNINDEXED).contains(&first_index) {
                    self.indexes.insert(slot, first_index);
                }
                let vote = Vote { ballot, origin, fragment, remains };
                let replaced = if header.kind == kind::ACCEPT {
                    scan.pending.insert(slot, vote)
                } else {
                    self.choose(slot, vote);
                    scan.pending.remove(&slot)
                };
                // The replaced vote may be the only intact copy of the same value.
                self.keep_votes(replaced.map(|vote| (slot, vote)));
            }
            kind::SUMMARY | kind::BASE => {
                let state = fragment.and_then(|fragment| Some((base_of(header, body)?, fragment)));
                // The state may be a peer's, which was installed over votes that were never chosen.
                let later = state.as_ref().map(|((state, _), _)| scan.pending.split_off(&state.slot.next()));
                self.keep_votes(std::mem::replace(&mut scan.pending, later.unwrap_or_default()));
                if let Some(((state, true), fragment)) = state {
                    scan.continues_from(state.slot);
                    self.states.entry(state.slot).or_insert((state.chain, fragment));
                }
            }
            kind::READABLE if is_intact => {
                let runs = readable_runs(body).into_iter().flatten();
                let by_last_slot = runs.map(|(first, slots, index)| (Slot((first.0 + slots).saturating_sub(1)), index));
                return self.indexes.extend(by_last_slot);
            }
            kind::ARRIVAL => return self.keep_votes(std::mem::take(scan).pending),
            kind::PROMISE | kind::CHOSEN => {}
            _ => return,
        }
        scan.commit = scan.commit.max(Slot(commit));
        self.promised = self.promised.max(ballot);
        self.commit = self.commit.max(scan.commit);
        while let Some(first) = scan.pending.first_entry().filter(|first| *first.key() <= scan.commit) {
            let (slot, vote) = first.remove_entry();
            self.choose(slot, vote);
        }
    }

    fn choose(&mut self, slot: Slot, vote: Vote) {
        self.commit = self.commit.max(slot);
        if self.chosen.get(&slot).is_none_or(|known| known.fragment.is_none()) {
            self.chosen.insert(slot, vote);
        }
    }

    fn keep_votes(&mut self, votes: impl IntoIterator<Item = (Slot, Vote)>) {
        for (slot, vote) in votes {
            self.votes.entry(slot).or_default().push(vote);
        }
    }
}

/// The records of all groups in all WALs.
#[derive(Default)]
pub(super) struct Fragments {
    /// Each WAL's node and directory.
    pub(super) logs: Vec<(NodeId, PathBuf)>,
    /// By uid.
    pub(super) groups: HashMap<u128, GroupFragments>,
}

impl Fragments {
    /// Adds the records of a node's WAL.
    pub(super) fn add_log(&mut self, node: NodeId, dir: &Path, expect: Expect) -> Result<(), RepairError> {
        let log = self.logs.len();
        let groups = &mut self.groups;
        let mut scans = HashMap::<u128, GroupScan>::new();
        self.logs.push((node, dir.to_owned()));
        let salvaged = salvage(&mut FileSource::new(dir), expect, &mut |found| match found {
            Salvaged::Record { place, header, body, is_intact, .. } => {
                let corrected = if is_intact {
                    None
                } else {
                    let mut body = body.to_vec();
                    body.resize(header.body_len as usize, 0);
                    Some(Box::new((*header, body)))
                };
                let found = Fragment { log, place, corrected };
                groups.entry(header.uid).or_default().add(scans.entry(header.uid).or_default(), header, body, found);
            }
            Salvaged::Gap { .. } => {
                for (uid, scan) in &mut scans {
                    // The replica may have been replaced by an empty one, so the commit index is void too.
                    scan.commit = Slot::ZERO;
                    groups.entry(*uid).or_default().keep_votes(std::mem::take(&mut scan.pending));
                }
            }
            Salvaged::Damage { .. } => {}
        });
        for (uid, scan) in scans {
            let group = groups.entry(uid).or_default();
            group.trimmed = group.trimmed.max(scan.trimmed.unwrap_or_default());
            group.keep_votes(scan.pending);
        }
        salvaged.map(drop).map_err(|error| RepairError::Refused(format!("{}: {error}", dir.display())))
    }

    /// A function that returns a fragment's header and body.
    pub(super) fn reader(&self) -> impl FnMut(&Fragment) -> Result<(RecordHeader, Vec<u8>), RepairError> {
        let mut readers = Vec::from_iter(self.logs.iter().map(|(_, dir)| RecordReader::new(dir)));
        move |fragment| match &fragment.corrected {
            Some(corrected) => Ok((**corrected).clone()),
            None => readers[fragment.log].read(fragment.place),
        }
    }
}
