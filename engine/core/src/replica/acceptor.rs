//! The acceptor: promises and accepts.
//!
//! Invariants:
//! - the acceptor never votes below `promised`, and accepting at a ballot promises that ballot;
//! - a slot's accepted ballot never decreases until the slot is chosen;
//! - voting for another replica's ballot ends this replica's leadership;
//! - an acknowledgement covers an unbroken run of slots that are chosen or accepted at exactly its ballot;
//! - a suffix accepted at an older ballot is overwritten slot by slot, never truncated: it may hold a chosen value.

use crate::action::{Action, Record};
use crate::held_vote::HeldVote;
use crate::ids::{Ballot, MemberId, RecordSeq, Slot};
use crate::log::{Entry, Log};
use crate::marks::{Mark, mark};
use crate::message::{Message, Vote};
use crate::replica::{Out, Replica, Role};
use crate::steady::AcceptRecord;
use crate::value::{Payload, Value};

/// A replica's acceptor state: its promise and its accepted values.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Acceptor<P> {
    pub(crate) promised: Ballot,
    pub(crate) log: Log<P>,
    /// Caches the result of `run_up_to`.
    pub(crate) run: Option<Run>,
}

/// The slots that are chosen, or accepted at one ballot, without a gap.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Run {
    pub(crate) ballot: Ballot,
    pub(crate) up_to: Slot,
    /// The leader was told of a gap after the run, so that a burst of Accepts beyond it gets one response.
    pub(crate) is_gap_reported: bool,
}

impl<P: Payload> Acceptor<P> {
    pub(crate) fn new(promised: Ballot, log: Log<P>) -> Self {
        Self { promised, log, run: None }
    }

    /// The last of the contiguous slots from `first` on that are chosen, or accepted at `ballot`. The chosen prefix
    /// must reach `first`.
    fn run_up_to(&mut self, ballot: Ballot, first: Slot) -> Slot {
        assert!(self.log.chosen().next() >= first);
        let mut up_to = match self.run {
            Some(run) if run.ballot == ballot => run.up_to.max(self.log.chosen()),
            _ => self.log.chosen(),
        };
        // Stop at a slot that was accepted at an older ballot. Otherwise votes from two ballots could add up to one
        // quorum.
        while self.log.get(up_to.next()).is_some_and(|entry| entry.accepted == ballot) {
            up_to = up_to.next();
        }
        debug_assert!(self.log.chosen() <= up_to && up_to <= self.log.last(), "only stored slots are acknowledged");
        let is_gap_reported = self.run == Some(Run { ballot, up_to, is_gap_reported: true });
        self.run = Some(Run { ballot, up_to, is_gap_reported });
        up_to
    }

    /// Skips to a snapshot at `slot`. The promise and later votes are kept: other replicas may rely on them, and the
    /// next phase 1 could otherwise miss a chosen value.
    pub(crate) fn skip_to(&mut self, slot: Slot) {
        self.log.skip_to(slot);
        self.run = None;
    }

    /// Stores a value accepted at `ballot`, which also promises that ballot.
    #[inline(always)]
    pub(crate) fn accept(&mut self, ballot: Ballot, slot: Slot, value: Value<P>) {
        assert!(ballot >= self.promised, "never accept below the promise");
        debug_assert!(
            self.log.get(slot).is_none_or(|entry| entry.accepted <= ballot),
            "a slot's accepted ballot never decreases"
        );
        // This acceptor may have missed the Prepare. Without the promise, a lower ballot could overwrite the value.
        self.promised = ballot;
        self.log.put(slot, Entry { accepted: ballot, value });
    }
}

impl<P: Payload> Replica<P> {
    /// Phase 1b: promises `ballot` unless a higher one is promised, and reports every value above the chosen prefix.
    pub(crate) fn on_prepare(&mut self, from: MemberId, ballot: Ballot, attempt: u32, out: Out<'_, P>) {
        let is_valid_ballot = ballot.member() == from && !ballot.jumps_too_far_from(self.promised().round());
        // A witness never leads, so its Prepare is invalid.
        if !is_valid_ballot || self.electorate.is_witness(from) {
            return;
        }
        if ballot < self.promised() {
            mark(Mark::PrepareBelowPromise);
            self.reject(from, ballot, out);
            return;
        }
        self.round_seen = self.round_seen.max(ballot.round());
        if ballot > self.promised() {
            self.step_down_below(ballot, out);
            self.acceptor.promised = ballot;
            self.persist(Record::Promise { ballot }, out);
        } else {
            mark(Mark::PrepareAgain);
        }
        assert!(!self.leads(), "a replica that promises another's ballot does not lead");
        // The promise and the reported values may be in any WAL record appended so far. The response waits for the last
        // record, so a crash cannot undo anything that the candidate has counted.
        let seq = self.last_record();
        let chosen = self.log().chosen();
        let last = self.log().last();
        let reports = (last.0 - chosen.0) as u32;
        out.push(Action::SendAfter {
            to: from,
            vote: HeldVote::new(seq, Vote::Promise { ballot, attempt, chosen, reports }),
        });
        if reports > 0 {
            mark(Mark::PromiseReportsValues);
        }
        for slot in (chosen.0 + 1..=last.0).map(Slot) {
            let Entry { accepted, value } = self.log().get(slot).expect("the log is contiguous").clone();
            out.push(Action::SendAfter {
                to: from,
                vote: HeldVote::new(seq, Vote::Report { ballot, attempt, slot, accepted, value }),
            });
        }
        out.push(Action::RestartTimer);
    }

    /// Tells the sender of `ballot` that a higher ballot is promised here.
    pub(crate) fn reject(&self, to: MemberId, ballot: Ballot, out: Out<'_, P>) {
        out.push(Action::Send { to, message: Message::Reject { ballot, promised: self.promised() } });
    }

    /// Promises the followed leader's ballot, in case this voter missed the election. An idle leader sends no Accept
    /// that would raise the promise, and without it this voter can neither confirm a ReadIndex nor accept a leadership
    /// transfer.
    pub(crate) fn promise_followed(&mut self, ballot: Ballot, out: Out<'_, P>) {
        if ballot > self.promised() && self.is_following(ballot) {
            mark(Mark::FollowedPromised);
            assert!(matches!(self.role, Role::Follower), "only a follower has a leader");
            self.acceptor.promised = ballot;
            self.persist(Record::Promise { ballot }, out);
        }
    }

    /// Phase 2b: accepts a value unless a higher ballot is promised. Slots are accepted strictly in order, so that one
    /// cumulative acknowledgement covers them all.
    pub(crate) fn on_accept(
        &mut self,
        from: MemberId,
        ballot: Ballot,
        first: Slot,
        slot: Slot,
        value: Value<P>,
        out: Out<'_, P>,
    ) {
        let is_valid_ballot = ballot.member() == from && !ballot.jumps_too_far_from(self.promised().round());
        let is_valid_slot = first != Slot::ZERO && slot >= first;
        // A full voter's vote vouches for the payload, so a full voter never accepts a stub.
        if !is_valid_ballot || !is_valid_slot || value.origin > ballot || self.lacks_payload(&value) {
            return;
        }
        let value = self.stored_form(value);
        if ballot < self.promised() {
            // The higher ballot relies on the reports of its phase 1, which would not include this value.
            mark(Mark::AcceptBelowPromise);
            self.reject(from, ballot, out);
            return;
        }
        self.follow(from, ballot, first, out);
        debug_assert!(matches!(self.role, Role::Follower), "a valid Accept ends a campaign or leadership");
        if self.log().chosen().next() < first {
            // Slots chosen before this ballot are missing here, and the leader will not re-propose them.
            mark(Mark::AcceptBeforeLearning);
            self.learn(from, first.prev(), out);
            return;
        }
        let up_to = self.acceptor.run_up_to(ballot, first);
        if slot <= up_to {
            // The record of the earlier vote may not be durable yet, so the repeated vote waits for the last record.
            mark(Mark::AcceptAgain);
            let seq = self.last_record();
            self.acknowledge(ballot, first, seq, out);
        } else if slot == up_to.next() {
            if slot <= self.log().last() {
                mark(Mark::AcceptOverOlder);
            }
            let AcceptRecord { seq, header } = self.next_accept(ballot, first, slot);
            let value = header.persist(seq, value, out);
            self.acceptor.accept(ballot, slot, value);
            self.acknowledge(ballot, first, seq, out);
        } else if let Some(run) = &mut self.acceptor.run
            && !run.is_gap_reported
        {
            mark(Mark::AcceptLeavesGap);
            run.is_gap_reported = true;
            out.push(Action::Send { to: from, message: Message::Expected { ballot, next: up_to.next() } });
        }
    }

    /// Acknowledges the contiguous slots that are chosen or accepted at `ballot`, once WAL record `seq` is durable.
    pub(crate) fn acknowledge(&mut self, ballot: Ballot, first: Slot, seq: RecordSeq, out: Out<'_, P>) {
        if ballot < self.promised() || self.log().chosen().next() < first {
            return;
        }
        let up_to = self.acceptor.run_up_to(ballot, first);
        let mut chosen_unrecorded = (first.max(self.chosen_recorded.next()).0..=self.log().chosen().0).map(Slot);
        let is_accepted_at_ballot = |slot| self.log().get(slot).is_some_and(|entry| entry.accepted == ballot);
        let seq = if chosen_unrecorded.all(is_accepted_at_ballot) {
            seq
        } else {
            // Some acknowledged slots are only known to be chosen, and no WAL record says so yet. After a crash they
            // would count as accepted at their older ballots.
            self.persist(Record::Chosen, out)
        };
        // The last record carries this chosen prefix, so once that record is durable the prefix is too.
        let stable = self.chosen_recorded;
        debug_assert!(stable <= up_to, "the run covers the chosen prefix");
        debug_assert!(seq <= self.last_record(), "a vote waits for a record that exists");
        out.push(Action::SendAfter {
            to: ballot.member(),
            vote: HeldVote::new(seq, Vote::Accepted { ballot, up_to, stable }),
        });
    }

    /// Stops leading or campaigning below `ballot`, and stops following a lower leader.
    fn step_down_below(&mut self, ballot: Ballot, out: Out<'_, P>) {
        match &self.role {
            Role::Leader(leader) => {
                assert!(leader.ballot < ballot);
                mark(Mark::LeaderDeposed);
                out.push(Action::SteppedDown { ballot: leader.ballot });
                self.role = Role::Follower;
            }
            Role::Candidate(_) => {
                mark(Mark::CandidateDeposed);
                self.role = Role::Follower;
            }
            Role::Follower => {}
        }
        if self.following.is_some_and(|following| following.ballot < ballot) {
            self.following = None;
            self.learning = None;
        }
    }
}
