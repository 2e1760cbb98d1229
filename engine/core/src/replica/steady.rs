//! The events of nearly all slots, which return a small value instead of actions.
//!
//! Each function applies only in the *steady state*: one leader's batches, in order, without witnesses, catch-up or a
//! change of voters. Otherwise it changes nothing, and the caller uses the general function. That one tries the same
//! shortcut first, so every caller runs the same code.
//!
//! In place of [`Action::Persist`], a function calls `append`, which must append the batch's record to the WAL and
//! return a handle to that copy.

use crate::acceptor::Run;
use crate::action::{Action, Record};
use crate::held_vote::HeldVote;
use crate::ids::{Ballot, MemberId, RecordSeq, Slot};
use crate::message::Vote;
use crate::replica::{Following, Out, Replica, Role};
use crate::value::{Body, Payload, Value};

/// An Accept without its value: a batch that is first proposed at this ballot.
#[derive(Clone, Copy, Debug)]
pub struct AcceptHeader {
    /// The leader's ballot.
    pub ballot: Ballot,
    /// The first slot proposed at that ballot.
    pub first: Slot,
    /// The batch's slot.
    pub slot: Slot,
    /// The chosen prefix of the message's sender, or of the record's writer.
    pub chosen: Slot,
}

impl AcceptHeader {
    pub(crate) fn persist<P: Payload>(self, seq: RecordSeq, value: Value<P>, out: Out<'_, P>) -> Value<P> {
        let Self { ballot, first, slot, chosen } = self;
        out.push(Action::Persist { seq, chosen, record: Record::Accept { slot, ballot, first, value: value.clone() } });
        value
    }

    pub(crate) fn persist_batch<P: Payload>(self, seq: RecordSeq, batch: &P, out: Out<'_, P>) -> P {
        self.persist(seq, self.value(batch.clone()), out);
        batch.clone()
    }

    #[inline]
    fn value<P>(self, batch: P) -> Value<P> {
        Value { origin: self.ballot, body: Body::Batch(batch) }
    }
}

/// The result of [`Replica::propose_next`].
#[derive(Debug)]
pub struct Recipients(u16);

impl Iterator for Recipients {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        let position = self.0.trailing_zeros() as usize;
        self.0 &= self.0.checked_sub(1)?;
        Some(position)
    }
}

/// The result of [`Replica::accept_next`].
#[derive(Debug)]
pub struct Acceptance<P> {
    /// The vote for the leader, as in [`Action::SendAfter`].
    pub vote: HeldVote<P>,
    /// The chosen prefix, if it has grown.
    pub chosen: Option<Slot>,
}

/// The result of [`Replica::count_vote`] and [`Replica::count_own_votes`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tally {
    /// Nothing is to be done.
    Counted,
    /// As [`Action::Chosen`]. [`Replica::timer`] may have changed.
    Chosen(Slot),
}

impl Tally {
    pub(crate) fn action<P>(self) -> Option<Action<P>> {
        if let Self::Chosen(up_to) = self { Some(Action::Chosen { up_to }) } else { None }
    }
}

impl<P: Payload> Replica<P> {
    /// Like [`Self::receive`], for the followed leader's next batch, with its payload.
    #[inline(always)]
    pub fn accept_next(
        &mut self,
        from: MemberId,
        accept: AcceptHeader,
        append: impl FnOnce(RecordSeq, AcceptHeader) -> P,
    ) -> Option<Acceptance<P>> {
        self.check_invariants();
        let AcceptHeader { ballot, first, slot, chosen } = accept;
        let before = self.log().chosen();
        let last = self.log().last();
        let is_batch =
            |earlier| self.log().get(Slot(earlier + 1)).is_some_and(|of| matches!(of.value.body, Body::Batch(_)));
        let is_steady = self.following == Some(Following { ballot, first })
            && (self.promised(), ballot.member()) == (ballot, from)
            && slot == last.next()
            && self.acceptor.run.is_some_and(|run| (run.ballot, run.up_to) == (ballot, last))
            && (1..=before.0 + 1).contains(&first.0)
            && self.learning.is_none()
            && self.is_voting_peer(from)
            && !(self.electorate.has_witnesses() && self.is_witness())
            && (before.0..chosen.0).all(is_batch);
        if !is_steady {
            return None;
        }
        let (seq, record) = self.next_accept(ballot, first, slot);
        self.acceptor.accept(ballot, slot, record.value(append(seq, record)));
        self.acceptor.run = Some(Run { ballot, up_to: slot, is_gap_reported: false });
        // The run shows that all unchosen slots are accepted at this ballot.
        let chosen = Some(chosen).filter(|chosen| *chosen > before).inspect(|up_to| self.acceptor.log.choose(*up_to));
        let vote = HeldVote::new(seq, Vote::Accepted { ballot, up_to: slot, stable: before });
        Some(Acceptance { vote, chosen })
    }

    /// Like [`Self::propose`], if all earlier slots were sent. The caller sends the record as an Accept to the returned
    /// positions in [`Self::members`]. [`Self::timer`] may change.
    #[inline(always)]
    pub fn propose_next(&mut self, append: impl FnOnce(RecordSeq, AcceptHeader) -> P) -> Option<Recipients> {
        self.check_invariants();
        if !self.can_propose() || self.electorate.has_witnesses() {
            return None;
        }
        let slot = self.log().last().next();
        let own = self.electorate.own_index();
        let streams = self.leader_mut().advance_streams(slot, own)?;
        self.accept_own(slot, |seq, record| record.value(append(seq, record)));
        Some(Recipients(streams))
    }

    /// Like [`Self::receive_vote`], for [`Vote::Accepted`].
    #[inline(always)]
    pub fn count_vote(&mut self, from: MemberId, ballot: Ballot, up_to: Slot, stable: Slot) -> Option<Tally> {
        self.check_invariants();
        let index = self.electorate.voters.iter().position(|voter| *voter == from)?;
        let is_steady =
            self.leads_steadily() && self.electorate.me != Some(from) && !self.leader_mut().is_catching_up(index);
        (is_steady && self.record_vote(index, ballot, up_to, stable))
            .then(|| if up_to > self.log().chosen() { self.tally() } else { Tally::Counted })
    }

    /// Like [`Self::durable`], for a leader.
    ///
    /// # Panics
    /// If there is no such record.
    #[inline]
    pub fn count_own_votes(&mut self, seq: RecordSeq) -> Option<Tally> {
        self.check_invariants();
        assert!(seq <= self.last_record(), "a record that was never appended cannot be durable");
        self.leads_steadily().then(|| if self.record_own_votes(seq) { self.tally() } else { Tally::Counted })
    }

    /// Whether only batches are in flight, and only batches are to follow.
    fn leads_steadily(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.takes_proposals()) && !self.electorate.has_witnesses()
    }

    #[inline(always)]
    fn tally(&mut self) -> Tally {
        self.take_acknowledged().inspect(|up_to| self.acceptor.log.choose(*up_to)).map_or(Tally::Counted, Tally::Chosen)
    }

    /// The WAL record for a vote that the caller is about to cast.
    #[inline]
    pub(crate) fn next_accept(&mut self, ballot: Ballot, first: Slot, slot: Slot) -> (RecordSeq, AcceptHeader) {
        let (seq, chosen) = self.next_record();
        (seq, AcceptHeader { ballot, first, slot, chosen })
    }
}
