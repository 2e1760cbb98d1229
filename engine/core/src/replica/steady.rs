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
use crate::replica::{Following, Out, RecordStamp, Replica, Role};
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
    /// The general functions' `append`: emits the record as an [`Action::Persist`], and returns the value.
    pub(crate) fn persist<P: Payload>(self, seq: RecordSeq, value: Value<P>, out: Out<'_, P>) -> Value<P> {
        let Self { ballot, first, slot, chosen } = self;
        out.push(Action::Persist { seq, chosen, record: Record::Accept { slot, ballot, first, value: value.clone() } });
        value
    }

    /// Like [`Self::persist`], for a batch that is first proposed at this ballot.
    pub(crate) fn persist_batch<P: Payload>(self, seq: RecordSeq, batch: &P, out: Out<'_, P>) -> P {
        self.persist(seq, self.value(batch.clone()), out);
        batch.clone()
    }

    #[inline]
    fn value<P>(self, batch: P) -> Value<P> {
        Value { origin: self.ballot, body: Body::Batch(batch) }
    }
}

/// The WAL record of an acceptance, without its value.
pub(crate) struct AcceptRecord {
    pub(crate) seq: RecordSeq,
    pub(crate) header: AcceptHeader,
}

/// The result of [`Replica::propose_next`]: a bit for each position in [`Replica::members`] that gets the Accept.
#[derive(Debug)]
pub struct Recipients(u16);

impl Iterator for Recipients {
    type Item = usize;

    #[inline]
    fn next(&mut self) -> Option<usize> {
        if self.0 == 0 {
            return None;
        }
        let position = self.0.trailing_zeros() as usize;
        // Clear the lowest set bit.
        self.0 &= self.0 - 1;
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
    /// Emits the action that the general functions report in place of this result.
    pub(crate) fn emit<P>(self, out: Out<'_, P>) {
        if let Self::Chosen(up_to) = self {
            out.push(Action::Chosen { up_to });
        }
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
        // The ballot equals the promise, so the vote neither breaks nor raises the promise, and changes no role.
        let is_from_leader =
            self.following == Some(Following { ballot, first }) && ballot == self.promised() && ballot.member() == from;
        if !is_from_leader {
            return None;
        }
        // Every unchosen slot is accepted at this ballot, and the new slot is the next one. So the cumulative
        // acknowledgement covers no gap and no vote of an older ballot.
        let extends_run =
            slot == last.next() && self.acceptor.run.is_some_and(|run| run.ballot == ballot && run.up_to == last);
        // The slots that were chosen before this ballot are all known here.
        let has_earlier_slots = first != Slot::ZERO && first <= before.next();
        if !extends_run || !has_earlier_slots || self.learning.is_some() || !self.is_voting_peer(from) {
            return None;
        }
        // A witness must store a stub instead of the batch. Testing the electorate first spares most groups a read of
        // the `Config`, which lies beyond `FOLLOWER_BYTES`.
        if self.electorate.has_witnesses() && self.is_witness() {
            return None;
        }
        // The newly chosen slots must be stored here and be batches: only the general path activates a configuration.
        for previous in before.0..chosen.0 {
            let entry = self.log().get(Slot(previous).next())?;
            if !matches!(entry.value.body, Body::Batch(_)) {
                return None;
            }
        }

        let AcceptRecord { seq, header } = self.next_accept(ballot, first, slot);
        self.acceptor.accept(ballot, slot, header.value(append(seq, header)));
        self.acceptor.run = Some(Run { ballot, up_to: slot, is_gap_reported: false });
        let mut newly_chosen = None;
        if chosen > before {
            // The run shows that these slots were accepted at this ballot, so they hold the values that it chose.
            self.acceptor.log.choose(chosen);
            newly_chosen = Some(chosen);
        }
        // The record was stamped before the chosen prefix grew, so it persists only `before`.
        let vote = HeldVote::new(seq, Vote::Accepted { ballot, up_to: slot, stable: before });
        Some(Acceptance { vote, chosen: newly_chosen })
    }

    /// Like [`Self::propose`], if all earlier slots were sent. The caller sends the record as an Accept to the returned
    /// positions in [`Self::members`]. [`Self::timer`] may change.
    #[inline(always)]
    pub fn propose_next(&mut self, append: impl FnOnce(RecordSeq, AcceptHeader) -> P) -> Option<Recipients> {
        self.check_invariants();
        // A witness may be sent a slot only after full voters store it, which the general path checks.
        if !self.can_propose() || self.electorate.has_witnesses() {
            return None;
        }
        let slot = self.log().last().next();
        let own = self.electorate.own_index();
        let streams = self.leader_mut().advance_streams(slot, own)?;
        self.accept_own(slot, |seq, header| header.value(append(seq, header)));
        Some(Recipients(streams))
    }

    /// Like [`Self::receive_vote`], for [`Vote::Accepted`].
    #[inline(always)]
    pub fn count_vote(&mut self, from: MemberId, ballot: Ballot, up_to: Slot, stable: Slot) -> Option<Tally> {
        self.check_invariants();
        let index = self.electorate.voters.iter().position(|voter| *voter == from)?;
        if !self.leads_steadily() {
            return None;
        }
        // The leader's own vote counts only through its WAL. A peer that was catching up must be sent Accepts again.
        if self.electorate.me == Some(from) || self.leader_mut().is_catching_up(index) {
            return None;
        }
        if !self.record_vote(index, ballot, up_to, stable) {
            return None;
        }
        // A vote for slots that are chosen already cannot choose another.
        if up_to <= self.log().chosen() {
            return Some(Tally::Counted);
        }
        Some(self.tally())
    }

    /// Like [`Self::durable`], for a leader.
    ///
    /// # Panics
    /// If there is no such record.
    #[inline]
    pub fn count_own_votes(&mut self, seq: RecordSeq) -> Option<Tally> {
        self.check_invariants();
        assert!(seq <= self.last_record(), "a record that was never appended cannot be durable");
        if !self.leads_steadily() {
            return None;
        }
        if !self.record_own_votes(seq) {
            return Some(Tally::Counted);
        }
        Some(self.tally())
    }

    /// Whether this replica leads a group without witnesses, with only batches in flight and only batches to follow.
    fn leads_steadily(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.takes_proposals()) && !self.electorate.has_witnesses()
    }

    /// Chooses the slots that a quorum has acknowledged, by the same count as the general path. A steady leader has no
    /// epoch to open, no configuration to propose or activate, and no witness to send to.
    #[inline(always)]
    fn tally(&mut self) -> Tally {
        let Some(up_to) = self.take_acknowledged() else { return Tally::Counted };
        self.acceptor.log.choose(up_to);
        Tally::Chosen(up_to)
    }

    /// The WAL record for a vote that the caller is about to cast.
    #[inline]
    pub(crate) fn next_accept(&mut self, ballot: Ballot, first: Slot, slot: Slot) -> AcceptRecord {
        let RecordStamp { seq, chosen } = self.next_record();
        AcceptRecord { seq, header: AcceptHeader { ballot, first, slot, chosen } }
    }
}
