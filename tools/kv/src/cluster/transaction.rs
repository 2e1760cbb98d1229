//! The coordinator's side of [two-phase commit](crate::machine::two_phase).
//!
//! Sans-IO: the caller proposes the entries, and reports each group's response or that the outcome is unknown.
//!
//! Deadlock freedom: a staged transaction never waits for locks, and any other takes them in ascending group order.

use std::collections::VecDeque;

use synod::GroupId;

use crate::machine::Machine;
use crate::machine::two_phase::{Action, Decision, TransactionId, TxnMessage, TxnResult, TxnState};
use crate::resp::reply::Protocol;
use crate::resp::strings::Strings;

/// The time from a transaction's start to its commit deadline.
const TIME_MS: u64 = 60_000;

pub(crate) type Proposal = (GroupId, Vec<u8>);

/// One group's part of a transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Part {
    pub(crate) commands: Vec<Strings>,
    /// Keys that must still have these versions.
    pub(crate) watched: Vec<(Vec<u8>, u64)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Committed. Has the RESP-encoded replies to each group's commands, in group order.
    Done(Vec<Vec<Vec<u8>>>),
    /// No effect: a watched key has changed.
    Changed,
    /// No effect: a command failed with this reply.
    Failed(Vec<u8>),
    /// No effect: the transaction can be retried with a new id.
    Aborted,
    /// The transaction may have committed.
    Unknown,
}

/// What the caller must do next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Propose the next entries.
    Continue,
    /// Retry the same entry shortly: another transaction has locked a key, or the proposal was rejected.
    Wait,
    /// The outcome is final. Only the [`Cleanup`] remains.
    End(Outcome),
}

pub(crate) struct Transaction {
    id: TransactionId,
    until_ms: u64,
    is_strict: bool,
    protocol: Protocol,
    /// Sorted by group. The last group is the home.
    parts: Vec<(GroupId, Part)>,
    replies: Vec<Vec<Vec<u8>>>,
    /// A response was lost, so the home must resolve the outcome.
    in_doubt: bool,
    /// All parts are proposed in parallel.
    is_staged: bool,
}

impl Transaction {
    /// `parts` must be sorted by group. With `is_strict`, a failed command aborts the transaction.
    pub(crate) fn new(
        id: TransactionId,
        now_ms: u64,
        parts: Vec<(GroupId, Part)>,
        is_strict: bool,
        protocol: Protocol,
    ) -> Self {
        assert!(parts.is_sorted_by(|(one, _), (next, _)| one < next), "unsorted parts could deadlock");
        Self {
            id,
            until_ms: now_ms + TIME_MS,
            is_strict,
            protocol,
            parts,
            replies: Vec::new(),
            in_doubt: false,
            is_staged: false,
        }
    }

    fn message(&self, action: Action) -> TxnMessage {
        TxnMessage { id: self.id, until_ms: self.until_ms, is_strict: self.is_strict, action }
    }

    fn home(&self) -> GroupId {
        self.parts.last().expect("a transaction has parts").0
    }

    /// The participants other than the home.
    fn participants(&self) -> impl Iterator<Item = GroupId> {
        self.parts.iter().map(|(group, _)| *group).filter(|group| *group != self.home())
    }

    /// Stages all parts in parallel. The transaction then aborts on a locked key, instead of waiting.
    pub(crate) fn stage(&mut self) {
        self.is_staged = self.parts.len() > 1;
    }

    /// The entries to propose now, concurrently.
    pub(crate) fn proposals(&self) -> Vec<Proposal> {
        if self.in_doubt {
            let action = if self.is_staged { Action::Decide { is_committed: false } } else { Action::Resolve };
            return vec![(self.home(), entry(&self.message(action)))];
        }
        let proposal = |(group, part): &(GroupId, Part)| {
            let home = self.home();
            let action = match (self.is_staged, *group == home) {
                (true, true) => Action::Stage { home, participants: self.participants().collect() },
                (true, false) => Action::Stage { home, participants: Vec::new() },
                (false, true) => Action::Commit { participants: self.participants().collect() },
                (false, false) => Action::Prepare { home },
            };
            let watched: Vec<(&[u8], u64)> = part.watched.iter().map(|(key, version)| (&key[..], *version)).collect();
            (*group, Machine::part(&self.message(action), &part.commands, &watched, self.protocol))
        };
        self.parts[self.replies.len()..]
            .iter()
            .take(if self.is_staged { usize::MAX } else { 1 })
            .map(proposal)
            .collect()
    }

    /// Handles the responses to the last [`proposals`](Self::proposals). `None` is an unknown outcome.
    pub(crate) fn on_results(&mut self, mut results: Vec<Option<TxnResult>>) -> Step {
        if !self.is_staged {
            return self.on_single_result(results.pop().flatten());
        }
        if self.in_doubt {
            // If recovery has committed the transaction meanwhile, a part's replies are lost.
            return Step::End(if results == [Some(TxnResult::Aborted)] { Outcome::Aborted } else { Outcome::Unknown });
        }
        let mut replies = Vec::new();
        for result in results.into_iter().flatten() {
            // One part that will never be staged aborts the transaction.
            match result {
                TxnResult::Done(part_replies) => replies.push(part_replies),
                TxnResult::Changed => return Step::End(Outcome::Changed),
                TxnResult::Failed(reply) => return Step::End(Outcome::Failed(reply)),
                _ => return Step::End(Outcome::Aborted),
            }
        }
        self.in_doubt = replies.len() < self.parts.len();
        if self.in_doubt { Step::Continue } else { Step::End(Outcome::Done(replies)) }
    }

    fn on_single_result(&mut self, result: Option<TxnResult>) -> Step {
        let commits = self.replies.len() + 1 == self.parts.len();
        match result {
            Some(TxnResult::Done(replies)) => {
                self.replies.push(replies);
                if commits { Step::End(Outcome::Done(self.replies.clone())) } else { Step::Continue }
            }
            Some(TxnResult::Locked) => Step::Wait,
            Some(TxnResult::Changed) => Step::End(Outcome::Changed),
            Some(TxnResult::Failed(reply)) => Step::End(Outcome::Failed(reply)),
            Some(TxnResult::Aborted) => Step::End(Outcome::Aborted),
            None if commits && !self.in_doubt => {
                self.in_doubt = true;
                Step::Continue
            }
            None | Some(TxnResult::Forgotten | TxnResult::Undecided) if commits => Step::End(Outcome::Unknown),
            None | Some(TxnResult::Forgotten | TxnResult::Undecided) => Step::End(Outcome::Aborted),
        }
    }

    /// The outcome if the caller stops retrying.
    pub(crate) fn give_up(&self) -> Outcome {
        if self.in_doubt { Outcome::Unknown } else { Outcome::Aborted }
    }

    /// The cleanup after `outcome`. If the caller does not run it, the groups' leaders do so later.
    pub(crate) fn cleanup(&self, outcome: &Outcome) -> Cleanup {
        if *outcome == Outcome::Unknown || self.parts.is_empty() {
            return Cleanup::default();
        }
        let is_committed = matches!(outcome, Outcome::Done(_));
        let decides = self.is_staged.then(|| (self.home(), Action::Decide { is_committed }));
        // The last part that was proposed may be prepared, even though its response was lost.
        let begun = if self.is_staged { usize::MAX } else { self.replies.len() + 1 };
        let finishes = self.participants().take(begun).map(|group| (group, Action::Finish { is_committed }));
        // Once a part has refused to stage, no late entry can commit, so the abort record can be deleted too.
        let is_over = is_committed || self.is_staged && !self.in_doubt;
        let completes = is_over.then(|| (self.home(), Action::Complete { is_forgotten: true }));
        let steps = decides.into_iter().chain(finishes).chain(completes).collect();
        Cleanup { id: self.id, until_ms: self.until_ms, found_in: 0, steps }
    }
}

fn entry(message: &TxnMessage) -> Vec<u8> {
    Machine::part(message, &[], &[], Protocol::Two)
}

/// The entries that release a transaction's locks and delete its record. After an entry with an unknown outcome, the
/// rest is left to recovery by the groups' leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cleanup {
    id: TransactionId,
    until_ms: u64,
    /// During recovery: the group in which the unfinished transaction was found.
    found_in: GroupId,
    steps: VecDeque<(GroupId, Action)>,
}

impl Cleanup {
    /// The recovery work for each unfinished transaction in `group`, in case its coordinator has failed.
    pub(crate) fn of(group: GroupId, txns: &TxnState) -> Vec<Self> {
        let prepared = txns.prepared.iter().filter(|(_, part)| part.home != group).map(|(id, part)| Self {
            id: *id,
            until_ms: part.until_ms,
            found_in: group,
            steps: [(part.home, Action::Resolve)].into(),
        });
        let committed = txns.decided.iter().filter_map(|(id, decision)| {
            let Decision::Committed { participants, until_ms, .. } = decision else { return None };
            let finished = participants.iter().map(|group| (*group, Action::Finish { is_committed: true }));
            let steps = finished.chain([(group, Action::Complete { is_forgotten: false })]).collect();
            (!participants.is_empty()).then_some(Self { id: *id, until_ms: *until_ms, found_in: group, steps })
        });
        let staged = txns.decided.iter().filter_map(|(id, decision)| {
            let Decision::Staged { participants, until_ms } = decision else { return None };
            let probes = participants.iter().map(|group| (*group, Action::Probe));
            let steps = probes.chain([(group, Action::Decide { is_committed: true })]).collect();
            Some(Self { id: *id, until_ms: *until_ms, found_in: group, steps })
        });
        prepared.chain(staged).chain(committed).collect()
    }

    pub(crate) fn id(&self) -> TransactionId {
        self.id
    }

    pub(crate) fn proposal(&self) -> Option<Proposal> {
        self.steps.front().map(|(group, action)| self.proposal_of(*group, action))
    }

    /// The leading `Finish` entries, which can run concurrently, so that an unavailable group blocks no other. Includes
    /// a decision to abort, which precedes them only when the abort is certain.
    pub(crate) fn finishes(&self) -> Vec<Proposal> {
        self.steps
            .iter()
            .take_while(|(_, action)| matches!(action, Action::Finish { .. } | Action::Decide { is_committed: false }))
            .map(|(group, action)| self.proposal_of(*group, action))
            .collect()
    }

    fn proposal_of(&self, group: GroupId, action: &Action) -> Proposal {
        (group, entry(&TxnMessage { id: self.id, until_ms: self.until_ms, is_strict: false, action: action.clone() }))
    }

    /// Handles the response to the next entry. `None` is an unknown outcome.
    pub(crate) fn on_result(&mut self, result: Option<&TxnResult>) {
        match (self.steps.pop_front(), result) {
            (_, None | Some(TxnResult::Undecided)) => self.steps.clear(),
            (Some((_, Action::Probe)), Some(TxnResult::Aborted | TxnResult::Forgotten)) => {
                self.steps = [(self.found_in, Action::Decide { is_committed: false })].into();
            }
            (Some((_, Action::Resolve)), Some(result)) => {
                let is_committed = matches!(result, TxnResult::Done(_));
                self.steps.push_back((self.found_in, Action::Finish { is_committed }));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod simulation;
