//! Two-phase commit for cross-group transactions: a participant group's state, and the messages.
//!
//! A transaction has one *part* in each participant. One participant, the *home*, stores the commit decision. The
//! others first *prepare*: they execute their part, lock its keys and keep an undo log. A single entry then executes
//! the home's part and records the commit. Finally the others *finish*: they unlock, and roll back on abort.
//!
//! That costs one consensus round per group, so the first attempt *stages* (prepares) all parts in parallel, and the
//! home records the participants. Once all parts are durable, the transaction is implicitly committed and the client
//! gets its reply; the home *decides* afterwards. If the coordinator fails first, the home *probes* the participants,
//! and commits if all have staged.
//!
//! A participant with apparently abandoned locks asks the home to *resolve* the transaction. The home aborts it unless
//! it is staged or decided, so a failed coordinator blocks nobody.
//!
//! Invariants:
//! - A prepare is retried only after the group has responded that it had no effect. A duplicate could be applied after
//!   the transaction has finished.
//! - After a failed probe, the group never stages that part. No staged part is finished as committed before the home
//!   has decided. So if the coordinator saw all parts staged, every probe that affects the decision finds them.
//! - The home keeps a commit record until all participants have finished, and, if recovery finished them instead of the
//!   coordinator, until the transaction's deadline in the home's log time. It keeps an abort record until that deadline
//!   too; later commit entries are rejected anyway. A query after that gets `Forgotten`, which for a part that is still
//!   prepared means aborted.

use std::collections::BTreeMap;

use synod::GroupId;

use crate::resp::strings::{join, unpack};
use crate::store::keyspace::Item;

/// A globally unique transaction id.
pub(crate) type TransactionId = u128;

/// A part that has been executed and may have to be rolled back.
#[derive(Clone, Debug)]
pub(crate) struct Prepared {
    pub(crate) home: GroupId,
    pub(crate) until_ms: u64,
    /// The locked keys, with their previous values.
    pub(crate) undo_log: Vec<(Vec<u8>, Option<Item>)>,
}

/// A transaction's record in its home group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Undecided: the transaction commits if these groups have staged their parts.
    Staged { participants: Vec<GroupId>, until_ms: u64 },
    Committed {
        /// The groups that have yet to finish.
        participants: Vec<GroupId>,
        /// The home's encoded response, in case the coordinator missed it.
        response: Vec<u8>,
        until_ms: u64,
    },
    Aborted {
        /// The transaction's deadline. Until then, a late commit entry could still arrive.
        until_ms: u64,
    },
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TxnState {
    pub(crate) prepared: BTreeMap<TransactionId, Prepared>,
    pub(crate) decided: BTreeMap<TransactionId, Decision>,
    locks: BTreeMap<Vec<u8>, TransactionId>,
}

impl TxnState {
    pub(crate) fn locks_any<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> bool {
        !self.locks.is_empty() && keys.into_iter().any(|key| self.locks.contains_key(key))
    }

    pub(crate) fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    pub(crate) fn prepare(&mut self, id: TransactionId, part: Prepared) {
        self.locks.extend(part.undo_log.iter().map(|(key, _)| (key.clone(), id)));
        self.prepared.insert(id, part);
    }

    /// Releases a part's locks, and returns the part with its undo log.
    pub(crate) fn finish(&mut self, id: TransactionId) -> Option<Prepared> {
        let part = self.prepared.remove(&id)?;
        for (key, _) in &part.undo_log {
            self.locks.remove(key);
        }
        Some(part)
    }

    /// At the home: returns the transaction's record, and aborts it if there is none. `None` after its deadline.
    pub(crate) fn resolve(&mut self, id: TransactionId, until_ms: u64, now_ms: u64) -> Option<&Decision> {
        self.decided.retain(|_, decision| match decision {
            Decision::Committed { participants, until_ms, .. } => !participants.is_empty() || *until_ms >= now_ms,
            Decision::Staged { .. } => true,
            Decision::Aborted { until_ms } => *until_ms >= now_ms,
        });
        if until_ms >= now_ms {
            self.decided.entry(id).or_insert(Decision::Aborted { until_ms });
        }
        self.decided.get(&id)
    }

    /// At the home: decides a staged transaction. Returns false if the transaction is not in the staged state.
    pub(crate) fn decide(&mut self, id: TransactionId, is_committed: bool) -> bool {
        let Some(Decision::Staged { participants, until_ms }) = self.decided.get(&id).cloned() else { return false };
        // The coordinator got the replies when the parts were staged.
        let response = TxnResult::Done(Vec::new()).encode();
        let decision = if is_committed {
            Decision::Committed { participants, response, until_ms }
        } else {
            Decision::Aborted { until_ms }
        };
        self.decided.insert(id, decision);
        true
    }

    /// Records that all participants have finished, or deletes the record if `is_forgotten`.
    pub(crate) fn complete(&mut self, id: TransactionId, is_forgotten: bool) {
        if is_forgotten {
            self.decided.remove(&id);
        } else if let Some(Decision::Committed { participants, .. }) = self.decided.get_mut(&id) {
            participants.clear();
        }
    }
}

/// A step of two-phase commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Executes and locks a part until the home has decided.
    Prepare { home: GroupId },
    /// Executes the home's part, and commits.
    Commit { participants: Vec<GroupId> },
    /// Unlocks a prepared part, and rolls it back unless committed.
    Finish { is_committed: bool },
    /// Returns the home's decision. Aborts a transaction that is neither staged nor decided.
    Resolve,
    /// All participants have finished. `is_forgotten` deletes the record: nobody will query it again.
    Complete { is_forgotten: bool },
    /// Prepares a part in parallel with the others. Only the home's entry lists the `participants`.
    Stage { home: GroupId, participants: Vec<GroupId> },
    /// Returns whether the part is staged. If not, prevents it from ever being staged.
    Probe,
    /// Decides a staged transaction and finishes the home's part. Returns the decision, which may be an earlier one.
    Decide { is_committed: bool },
}

/// The first argument of a cross-group transaction's entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TxnMessage {
    pub(crate) id: TransactionId,
    /// The commit deadline, in the home's log time.
    pub(crate) until_ms: u64,
    /// A failed command aborts the transaction.
    pub(crate) is_strict: bool,
    pub(crate) action: Action,
}

impl TxnMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (kind, groups): (u8, &[GroupId]) = match &self.action {
            Action::Prepare { home } => (0, std::slice::from_ref(home)),
            Action::Commit { participants } => (1, participants),
            Action::Finish { is_committed: false } => (2, &[]),
            Action::Finish { is_committed: true } => (3, &[]),
            Action::Resolve => (4, &[]),
            Action::Complete { is_forgotten: false } => (5, &[]),
            Action::Complete { is_forgotten: true } => (6, &[]),
            Action::Stage { home, participants } => (7, &[&[*home], &participants[..]].concat()),
            Action::Probe => (8, &[]),
            Action::Decide { is_committed: false } => (9, &[]),
            Action::Decide { is_committed: true } => (10, &[]),
        };
        let mut out = vec![kind, self.is_strict.into()];
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.until_ms.to_le_bytes());
        for group in groups {
            out.extend_from_slice(&group.to_le_bytes());
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[kind, is_strict], rest) = bytes.split_first_chunk()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (until_ms, rest) = rest.split_first_chunk()?;
        let (groups, []) = rest.as_chunks() else { return None };
        let groups: Vec<GroupId> = groups.iter().map(|group| GroupId::from_le_bytes(*group)).collect();
        let action = match (kind, &groups[..]) {
            (0, [home]) => Action::Prepare { home: *home },
            (1, _) => Action::Commit { participants: groups },
            (2 | 3, []) => Action::Finish { is_committed: kind == 3 },
            (4, []) => Action::Resolve,
            (5 | 6, []) => Action::Complete { is_forgotten: kind == 6 },
            (7, [home, participants @ ..]) => Action::Stage { home: *home, participants: participants.to_vec() },
            (8, []) => Action::Probe,
            (9 | 10, []) => Action::Decide { is_committed: kind == 10 },
            _ => return None,
        };
        let id = TransactionId::from_le_bytes(*id);
        let until_ms = u64::from_le_bytes(*until_ms);
        Some(Self { id, until_ms, is_strict: is_strict != 0, action })
    }
}

/// A group's response to a [`TxnMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TxnResult {
    /// Success, with the RESP-encoded replies to the part's commands.
    Done(Vec<Vec<u8>>),
    /// No effect: another transaction has locked a key.
    Locked,
    /// No effect: a watched key has changed.
    Changed,
    /// No effect: a command failed with this reply.
    Failed(Vec<u8>),
    /// No effect: the transaction was aborted, or is past its deadline.
    Aborted,
    /// The group no longer has a record of the transaction.
    Forgotten,
    /// The transaction is staged, and the home has not decided yet.
    Undecided,
}

impl TxnResult {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Done(replies) => {
                let mut out = vec![0];
                for reply in replies {
                    join(&[reply], &mut out);
                }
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
