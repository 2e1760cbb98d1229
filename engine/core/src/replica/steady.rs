//! The events of nearly all slots, which return a small value instead of actions.
//!
//! Each function applies only in the *steady state*: one leader's batches, in order, without witnesses, catch-up or a
//! change of voters. Otherwise it changes nothing, and the caller uses the general function. That one tries the same
//! shortcut first, so every caller runs the same code.

use crate::action::{Action, Record, RecordSeq};
use crate::ids::{Ballot, MemberId, Slot};
use crate::message::{Message, Vote};
use crate::replica::{Following, Replica, Role};
use crate::value::{Body, Payload, Value};

/// A vote that the caller must append to the WAL, as for [`Action::Persist`].
#[derive(Clone, Copy, Debug)]
pub struct Appended {
    /// The record's sequence number.
    pub seq: RecordSeq,
    /// The chosen prefix to store in the record.
    pub chosen: Slot,
    pub(crate) slot: Slot,
    pub(crate) ballot: Ballot,
    pub(crate) first: Slot,
}

impl Appended {
    /// The record for the batch.
    #[inline]
    pub fn record<P>(&self, batch: P) -> Record<P> {
        self.record_of(Value { origin: self.ballot, body: Body::Batch(batch) })
    }

    #[inline]
    fn record_of<P>(&self, value: Value<P>) -> Record<P> {
        Record::Accept { slot: self.slot, ballot: self.ballot, first: self.first, value }
    }

    pub(crate) fn action<P>(&self, value: Value<P>) -> Action<P> {
        Action::Persist { seq: self.seq, chosen: self.chosen, record: self.record_of(value) }
    }
}

/// The result of [`Replica::accept_next`].
#[derive(Debug)]
pub struct Acceptance<P> {
    /// To append first.
    pub appended: Appended,
    /// To send to the leader once that record is durable; never earlier.
    pub vote: Vote<P>,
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
    /// Like [`Self::receive`], for the followed leader's next batch, which is returned too.
    #[inline]
    pub fn accept_next<'a>(&mut self, from: MemberId, message: &'a Message<P>) -> Option<(Acceptance<P>, &'a P)> {
        self.check_invariants();
        let Message::Accept { ballot, first, slot, chosen, value: Value { origin, body: Body::Batch(ref batch) } } =
            *message
        else {
            return None;
        };
        let (before, last) = (self.log().chosen(), self.log().last());
        let is_batch =
            |earlier| self.log().get(Slot(earlier + 1)).is_some_and(|of| matches!(of.value.body, Body::Batch(_)));
        let is_steady = self.following == Some(Following { ballot, first })
            && (origin, self.promised(), ballot.member()) == (ballot, ballot, from)
            && slot == last.next()
            && self.acceptor.run == Some((ballot, last))
            && (1..=before.0 + 1).contains(&first.0)
            && self.learning.is_none()
            && self.is_voting_peer(from)
            && !self.is_witness()
            && !batch.is_stub()
            && (before.0..chosen.0).all(is_batch);
        if !is_steady {
            return None;
        }
        let appended = self.append(ballot, first, slot, Value { origin, body: Body::Batch(batch.clone()) });
        (self.acceptor.run, self.acceptor.gap) = (Some((ballot, slot)), None);
        // The run shows that all unchosen slots are accepted at this ballot.
        let chosen = Some(chosen).filter(|chosen| *chosen > before).inspect(|up_to| self.acceptor.log.choose(*up_to));
        Some((Acceptance { appended, vote: Vote::Accepted { ballot, up_to: slot, stable: before }, chosen }, batch))
    }

    /// Like [`Self::propose`], if all earlier slots were sent. The caller sends the record as an Accept to the returned
    /// voters. [`Self::timer`] may change.
    #[inline]
    pub fn propose_next(&mut self, batch: &P) -> Option<(Appended, impl Iterator<Item = MemberId> + use<P>)> {
        self.check_invariants();
        if !self.can_propose() || self.electorate.has_witnesses() {
            return None;
        }
        let (slot, own) = (self.log().last().next(), self.electorate.index_of(self.electorate.own()));
        let (streams, origin) = (self.leader_mut().advance_streams(slot, own)?, self.leader_mut().ballot);
        let (appended, voters) =
            (self.accept_own(slot, Value { origin, body: Body::Batch(batch.clone()) }), self.electorate.voters.clone());
        Some((
            appended,
            (0..voters.len()).filter(move |index| streams >> index & 1 == 1).map(move |index| voters[index]),
        ))
    }

    /// Like [`Self::receive_vote`], for [`Vote::Accepted`].
    #[inline]
    pub fn count_vote(&mut self, from: MemberId, ballot: Ballot, up_to: Slot, stable: Slot) -> Option<Tally> {
        self.check_invariants();
        let index = self.electorate.voters.iter().position(|voter| *voter == from)?;
        let is_steady =
            self.leads_steadily() && self.electorate.me != Some(from) && !self.leader_mut().is_catching_up(index);
        (is_steady && self.record_vote(index, ballot, up_to, stable)).then(|| self.tally())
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

    #[inline]
    fn tally(&mut self) -> Tally {
        self.take_acknowledged().inspect(|up_to| self.acceptor.log.choose(*up_to)).map_or(Tally::Counted, Tally::Chosen)
    }

    #[inline]
    pub(crate) fn append(&mut self, ballot: Ballot, first: Slot, slot: Slot, value: Value<P>) -> Appended {
        self.acceptor.accept(ballot, slot, value);
        let (seq, chosen) = self.next_record();
        Appended { seq, chosen, slot, ballot, first }
    }
}
