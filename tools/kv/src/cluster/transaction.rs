//! The coordinator's side of [two-phase commit](crate::machine::two_phase).
//!
//! Sans-IO: the caller proposes the entries, and reports each group's response or that the outcome is unknown.
//!
//! Deadlock freedom: a staged transaction never waits for locks, and any other takes them in ascending group order.

use std::collections::VecDeque;

use synod::GroupId;

use crate::machine::Machine;
use crate::machine::two_phase::{Act, Decision, Ledger, Order, Told, TransactionId};
use crate::resp::reply::Protocol;
use crate::resp::strings::Words;

/// The time from a transaction's start to its commit deadline.
const TIME_MS: u64 = 60_000;

/// An entry and the group to propose it in.
pub(crate) type Proposal = (GroupId, Vec<u8>);

/// One group's part of a transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Part {
    pub(crate) commands: Vec<Words>,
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
    Go,
    /// Retry the same entry shortly: another transaction has locked a key, or the proposal was rejected.
    Wait,
    /// The outcome is final. Only the [`Cleanup`] remains.
    End(Outcome),
}

/// A transaction in progress.
pub(crate) struct Transaction {
    id: TransactionId,
    until_ms: u64,
    is_strict: bool,
    protocol: Protocol,
    /// Sorted by group. The last group is the home.
    parts: Vec<(GroupId, Part)>,
    replies: Vec<Vec<Vec<u8>>>,
    /// A response was lost, so the home must resolve the outcome.
    asks: bool,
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
        assert!(parts.is_sorted_by(|(one, _), (next, _)| one < next), "else two could wait for each other");
        Self {
            id,
            until_ms: now_ms + TIME_MS,
            is_strict,
            protocol,
            parts,
            replies: Vec::new(),
            asks: false,
            is_staged: false,
        }
    }

    fn order(&self, act: Act) -> Order {
        Order { id: self.id, until_ms: self.until_ms, is_strict: self.is_strict, act }
    }

    fn home(&self) -> GroupId {
        self.parts.last().expect("it has parts").0
    }

    /// The participants other than the home.
    fn others(&self) -> impl Iterator<Item = GroupId> {
        self.parts.iter().map(|(group, _)| *group).filter(|group| *group != self.home())
    }

    /// Stages all parts in parallel. The transaction then aborts on a locked key, instead of waiting.
    pub(crate) fn stage(&mut self) {
        self.is_staged = self.parts.len() > 1;
    }

    /// The entries to propose now, concurrently.
    pub(crate) fn proposals(&self) -> Vec<Proposal> {
        if self.asks {
            let act = if self.is_staged { Act::Decide { is_committed: false } } else { Act::Ask };
            return vec![(self.home(), entry(&self.order(act)))];
        }
        let proposal = |(group, part): &(GroupId, Part)| {
            let home = self.home();
            let act = match (self.is_staged, *group == home) {
                (true, true) => Act::Stage { home, others: self.others().collect() },
                (true, false) => Act::Stage { home, others: Vec::new() },
                (false, true) => Act::Commit { others: self.others().collect() },
                (false, false) => Act::Prepare { home },
            };
            let watched: Vec<(&[u8], u64)> = part.watched.iter().map(|(key, version)| (&key[..], *version)).collect();
            (*group, Machine::part(&self.order(act), &part.commands, &watched, self.protocol))
        };
        self.parts[self.replies.len()..]
            .iter()
            .take(if self.is_staged { usize::MAX } else { 1 })
            .map(proposal)
            .collect()
    }

    /// Handles the responses to the last [`proposals`](Self::proposals). `None` is an unknown outcome.
    pub(crate) fn told(&mut self, mut told: Vec<Option<Told>>) -> Step {
        if !self.is_staged {
            return self.told_one(told.pop().flatten());
        }
        if self.asks {
            // If recovery has committed the transaction meanwhile, a part's replies are lost.
            return Step::End(if told == [Some(Told::Aborted)] { Outcome::Aborted } else { Outcome::Unknown });
        }
        let mut replies = Vec::new();
        for told in told.into_iter().flatten() {
            // One part that will never be staged aborts the transaction.
            match told {
                Told::Done(of_part) => replies.push(of_part),
                Told::Changed => return Step::End(Outcome::Changed),
                Told::Failed(reply) => return Step::End(Outcome::Failed(reply)),
                _ => return Step::End(Outcome::Aborted),
            }
        }
        self.asks = replies.len() < self.parts.len();
        if self.asks { Step::Go } else { Step::End(Outcome::Done(replies)) }
    }

    fn told_one(&mut self, told: Option<Told>) -> Step {
        let commits = self.replies.len() + 1 == self.parts.len();
        match told {
            Some(Told::Done(replies)) => {
                self.replies.push(replies);
                if commits { Step::End(Outcome::Done(self.replies.clone())) } else { Step::Go }
            }
            Some(Told::Locked) => Step::Wait,
            Some(Told::Changed) => Step::End(Outcome::Changed),
            Some(Told::Failed(reply)) => Step::End(Outcome::Failed(reply)),
            Some(Told::Aborted) => Step::End(Outcome::Aborted),
            None if commits && !self.asks => {
                self.asks = true;
                Step::Go
            }
            None | Some(Told::Forgotten | Told::Undecided) if commits => Step::End(Outcome::Unknown),
            None | Some(Told::Forgotten | Told::Undecided) => Step::End(Outcome::Aborted),
        }
    }

    /// The outcome if the caller stops retrying.
    pub(crate) fn give_up(&self) -> Outcome {
        if self.asks { Outcome::Unknown } else { Outcome::Aborted }
    }

    /// The cleanup after `outcome`. If the caller does not run it, the groups' leaders do so later.
    pub(crate) fn chores(&self, outcome: &Outcome) -> Chores {
        if *outcome == Outcome::Unknown || self.parts.is_empty() {
            return Chores::default();
        }
        let is_committed = matches!(outcome, Outcome::Done(_));
        let decides = self.is_staged.then(|| (self.home(), Act::Decide { is_committed }));
        // The last part that was proposed may be prepared, even though its response was lost.
        let begun = if self.is_staged { usize::MAX } else { self.replies.len() + 1 };
        let finishes = self.others().take(begun).map(|group| (group, Act::Finish { is_committed }));
        // Once a part has refused to stage, no late entry can commit, so the abort record can be deleted too.
        let is_over = is_committed || self.is_staged && !self.asks;
        let settles = is_over.then(|| (self.home(), Act::Settle { is_forgotten: true }));
        let left = decides.into_iter().chain(finishes).chain(settles).collect();
        Chores { id: self.id, until_ms: self.until_ms, asker: 0, left }
    }
}

fn entry(order: &Order) -> Vec<u8> {
    Machine::part(order, &[], &[], Protocol::Two)
}

/// The entries that release a transaction's locks and delete its record. After an entry with an unknown outcome, the
/// rest is left to recovery by the groups' leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chores {
    id: TransactionId,
    until_ms: u64,
    /// During recovery: the group in which the unfinished transaction was found.
    asker: GroupId,
    left: VecDeque<(GroupId, Act)>,
}

impl Chores {
    /// The recovery work for each unfinished transaction in `group`, in case its coordinator has failed.
    pub(crate) fn of(group: GroupId, ledger: &Ledger) -> Vec<Self> {
        let prepared = ledger.prepared.iter().filter(|(_, part)| part.home != group).map(|(id, part)| Self {
            id: *id,
            until_ms: part.until_ms,
            asker: group,
            left: [(part.home, Act::Ask)].into(),
        });
        let committed = ledger.decided.iter().filter_map(|(id, decision)| {
            let Decision::Committed { others, until_ms, .. } = decision else { return None };
            let finished = others.iter().map(|group| (*group, Act::Finish { is_committed: true }));
            let left = finished.chain([(group, Act::Settle { is_forgotten: false })]).collect();
            (!others.is_empty()).then_some(Self { id: *id, until_ms: *until_ms, asker: group, left })
        });
        let staged = ledger.decided.iter().filter_map(|(id, decision)| {
            let Decision::Staged { others, until_ms } = decision else { return None };
            let probes = others.iter().map(|group| (*group, Act::Probe));
            let left = probes.chain([(group, Act::Decide { is_committed: true })]).collect();
            Some(Self { id: *id, until_ms: *until_ms, asker: group, left })
        });
        prepared.chain(staged).chain(committed).collect()
    }

    pub(crate) fn id(&self) -> TransactionId {
        self.id
    }

    /// The next entry to propose.
    pub(crate) fn proposal(&self) -> Option<Proposal> {
        self.left.front().map(|next| self.proposal_of(next))
    }

    /// The leading `Finish` entries, which can run concurrently, so that an unavailable group blocks no other. Includes
    /// a decision to abort, which precedes them only when the abort is certain.
    pub(crate) fn finishes(&self) -> Vec<Proposal> {
        self.left
            .iter()
            .take_while(|(_, act)| matches!(act, Act::Finish { .. } | Act::Decide { is_committed: false }))
            .map(|next| self.proposal_of(next))
            .collect()
    }

    fn proposal_of(&self, (group, act): &(GroupId, Act)) -> Proposal {
        (*group, entry(&Order { id: self.id, until_ms: self.until_ms, is_strict: false, act: act.clone() }))
    }

    /// Handles the response to the next entry. `None` is an unknown outcome.
    pub(crate) fn told(&mut self, told: Option<&Told>) {
        match (self.left.pop_front(), told) {
            (_, None | Some(Told::Undecided)) => self.left.clear(),
            (Some((_, Act::Probe)), Some(Told::Aborted | Told::Forgotten)) => {
                self.left = [(self.asker, Act::Decide { is_committed: false })].into();
            }
            (Some((_, Act::Ask)), Some(told)) => {
                let is_committed = matches!(told, Told::Done(_));
                self.left.push_back((self.asker, Act::Finish { is_committed }));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod simulation;
