//! What a client's node does for a transaction across groups. The [`ledger`](crate::machine::ledger) says how such a transaction works.
//!
//! Sans-IO: whoever drives it proposes its entries, and says what the groups have answered, or that nobody knows.
//!
//! A staged transaction never waits. Otherwise groups take their parts in order of their numbers, and only a transaction
//! that has locks in lower groups waits for locks in higher ones. So no two wait for each other.

use std::collections::VecDeque;

use synod::GroupId;

use crate::machine::Machine;
use crate::machine::ledger::{Act, Decision, Ledger, Order, Told, TransactionId};
use crate::resp::reply::Protocol;
use crate::resp::words::Words;

/// How long a transaction may take until it is decided.
const TIME_MS: u64 = 60_000;

/// An entry and the group to propose it in.
pub(crate) type Proposal = (GroupId, Vec<u8>);

/// What one group has to do.
#[derive(Clone, Debug, Default)]
pub(crate) struct Part {
    pub(crate) commands: Vec<Words>,
    /// Keys that must still have these versions.
    pub(crate) watched: Vec<(Vec<u8>, u64)>,
}

/// How a transaction has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// It took effect. The replies of each group's commands, as a client gets them, in the order of the groups.
    Done(Vec<Vec<Vec<u8>>>),
    /// No effect: a watched key has changed.
    Changed,
    /// No effect: a command has failed, with this reply.
    Failed(Vec<u8>),
    /// No effect: it can be tried again, under another name.
    Aborted,
    /// It may have taken effect.
    Unknown,
}

/// What comes next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Propose the next entry.
    Go,
    /// Another transaction has locked a key: propose the same entry again in a moment. So it is with one that was refused.
    Wait,
    /// It has ended. The chores remain.
    End(Outcome),
}

/// A transaction under way.
pub(crate) struct Transaction {
    id: TransactionId,
    until_ms: u64,
    is_strict: bool,
    protocol: Protocol,
    /// By group. The last one is the home.
    parts: Vec<(GroupId, Part)>,
    replies: Vec<Vec<Vec<u8>>>,
    /// It is unknown whether the home has committed.
    asks: bool,
    /// All parts are proposed at once.
    is_staged: bool,
}

impl Transaction {
    /// A transaction with these parts, in the order of their groups. With `is_strict`, one command that fails undoes all.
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

    /// The groups besides the home.
    fn others(&self) -> impl Iterator<Item = GroupId> {
        self.parts.iter().map(|(group, _)| *group).filter(|group| *group != self.home())
    }

    /// Has all parts staged at once. It is aborted then if a key is locked.
    pub(crate) fn stage(&mut self) {
        self.is_staged = self.parts.len() > 1;
    }

    /// The entries to propose now, all at the same time.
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

    /// What the groups have answered to each of them; `None` if nobody knows.
    pub(crate) fn told(&mut self, mut told: Vec<Option<Told>>) -> Step {
        if !self.is_staged {
            return self.told_one(told.pop().flatten());
        }
        if self.asks {
            // If others have committed it meanwhile, a reply is missing.
            return Step::End(if told == [Some(Told::Aborted)] { Outcome::Aborted } else { Outcome::Unknown });
        }
        let mut replies = Vec::new();
        for told in told.into_iter().flatten() {
            // One part that is not staged, and never will be, settles it.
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

    /// Ends it instead of trying again what had no effect.
    pub(crate) fn give_up(&self) -> Outcome {
        if self.asks { Outcome::Unknown } else { Outcome::Aborted }
    }

    /// What remains to be done after such an end. If nobody does it, others will, later.
    pub(crate) fn chores(&self, outcome: &Outcome) -> Chores {
        if *outcome == Outcome::Unknown || self.parts.is_empty() {
            return Chores::default();
        }
        let is_committed = matches!(outcome, Outcome::Done(_));
        let decides = self.is_staged.then(|| (self.home(), Act::Decide { is_committed }));
        // The last of them may have been prepared although it did not say so.
        let begun = if self.is_staged { usize::MAX } else { self.replies.len() + 1 };
        let finishes = self.others().take(begun).map(|group| (group, Act::Finish { is_committed }));
        // If a part has refused to be staged, no late entry can commit it: so an abort need not be remembered either.
        let is_over = is_committed || self.is_staged && !self.asks;
        let settles = is_over.then(|| (self.home(), Act::Settle { is_forgotten: true }));
        let left = decides.into_iter().chain(finishes).chain(settles).collect();
        Chores { id: self.id, until_ms: self.until_ms, asker: 0, left }
    }
}

fn entry(order: &Order) -> Vec<u8> {
    Machine::part(order, &[], &[], Protocol::Two)
}

/// Entries that release what a transaction has locked, or forget it. Those after one whose outcome is unknown are left to others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chores {
    id: TransactionId,
    until_ms: u64,
    /// The group in which these were found.
    asker: GroupId,
    left: VecDeque<(GroupId, Act)>,
}

impl Chores {
    /// What there is to do about transactions that this group is part of and whose clients may be gone.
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

    /// The next entries, as far as they finish parts: those need no order, so a group that is away holds up no other.
    /// Neither does the decision to abort, which stands before them only if it is certain.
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

    /// What the group has answered; `None` if nobody knows.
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
