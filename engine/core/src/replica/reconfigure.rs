//! Membership changes, learner catch-up, and snapshot installation.
//!
//! A learner requests chosen values from its peers in turn. The leader reports a learner that has caught up to its
//! caller, which may promote it.
//!
//! Invariants, besides those of [`crate::configuration`]:
//! - only a chosen, valid and newer configuration takes effect, and it ends any ballot begun under the old one;
//! - a leader never installs a snapshot, and a snapshot never moves the chosen prefix back.

use alloc::boxed::Box;

use crate::action::{Action, Record};
use crate::configuration::{Configuration, Electorate, Voter};
use crate::ids::{Ballot, MemberId, Slot};
use crate::message::Message;
use crate::replica::{Learning, Out, Replica, Role};
use crate::value::{Body, Payload, Value};

/// A learner that lags by fewer slots counts as caught up: the pipeline alone can be this long.
const CAUGHT_UP_SLOTS: u64 = 256;
/// A catch-up response below both of these sizes may be all that its sender has.
const SMALL_RESPONSE_SLOTS: u64 = 32;
const SMALL_RESPONSE_BYTES: u64 = 64 << 10;
/// With large values, a learner catches up from a new peer at multiples of this slot, so the leader sees its progress.
const SOURCE_SWITCH_SLOTS: u64 = 16;

impl<P: Payload> Replica<P> {
    /// The configuration in effect for the slot after the chosen prefix.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The slot of the current configuration, or an upper bound if the exact slot is unknown. Any chosen slot above it
    /// was chosen by this configuration's voters.
    pub fn configured_at(&self) -> Slot {
        self.configured_at
    }

    /// The voter with this id in the current or previous configuration: a removed voter is notified under its old id.
    pub fn voter(&self, member: MemberId) -> Option<&Voter> {
        self.configuration.voter(member).or_else(|| self.former.iter().find(|voter| voter.member == member))
    }

    /// Whether this replica is a voter, and not a learner.
    pub fn votes(&self) -> bool {
        self.electorate.me.is_some()
    }

    /// Sets the group's initial configuration, unless the replica already has one.
    pub fn set_genesis(&mut self, genesis: Configuration, out: Out<'_, P>) {
        if self.configuration == Configuration::default() {
            self.activate_configuration(genesis, Slot::ZERO, out);
        }
    }

    /// Proposes `next` once all slots in flight are chosen. Returns false if this replica is not an established leader
    /// or another change is in progress: the caller retries.
    ///
    /// # Panics
    /// If `next` is invalid, or cannot follow the current configuration.
    pub fn reconfigure(&mut self, next: Configuration, out: Out<'_, P>) -> bool {
        assert!(next.is_legal() && next.follows(&self.configuration) && !self.configuration.is_end());
        match &mut self.role {
            Role::Leader(leader) if leader.takes_proposals() => {
                leader.next_configuration = Some(Box::new(next));
                self.propose_configuration(out);
                true
            }
            _ => false,
        }
    }

    /// Proposes the next configuration once nothing is in flight.
    pub(crate) fn propose_configuration(&mut self, out: Out<'_, P>) {
        // With all earlier slots chosen, no leader change can leave a hole before the configuration.
        let drained = self.log().last() == self.log().chosen();
        let Role::Leader(leader) = &mut self.role else { return };
        if drained && let Some(next) = leader.next_configuration.take() {
            assert!(
                leader.open && !leader.configuration_proposed,
                "one configuration per ballot, after its epoch start"
            );
            // This ballot proposes nothing more: its phase 1 says nothing about the new configuration's voters.
            leader.configuration_proposed = true;
            let origin = leader.ballot;
            let slot = self.log().last().next();
            self.propose_at(slot, Value { origin, body: Body::Configuration(next) }, out);
        }
    }

    /// Activates the newest configuration in the newly chosen slots after `before`.
    pub(crate) fn adopt_configurations(&mut self, before: Slot, out: Out<'_, P>) {
        for slot in (before.0 + 1..=self.log().chosen().0).rev().map(Slot) {
            let entry = self.log().get(slot).expect("newly chosen slots are in memory");
            if let Body::Configuration(configuration) = &entry.value.body {
                let configuration = Configuration::clone(configuration);
                self.activate_configuration(configuration, slot, out);
                return;
            }
        }
    }

    /// Puts a chosen configuration into effect. A leader that remains a voter campaigns under it with a new ballot.
    fn activate_configuration(&mut self, configuration: Configuration, slot: Slot, out: Out<'_, P>) {
        let newer =
            configuration.version > self.configuration.version || self.configuration == Configuration::default();
        if !newer || !configuration.is_legal() {
            return;
        }
        assert!(slot <= self.log().chosen(), "only a chosen configuration takes effect");
        if let Role::Leader(leader) = &self.role {
            // Voters that accepted the configuration learn that it is chosen, and can promise under it immediately.
            let message = leader.commit_message(self.log().chosen(), self.low);
            self.broadcast(&message, out);
        }
        self.electorate = Electorate::new(&configuration, self.config.replica);
        self.configured_at = slot;
        self.former = core::mem::replace(&mut self.configuration, configuration).voters;
        self.notify_changed_voters(out);
        out.push(Action::Reconfigured);
        self.forget_removed_voters();
        // Promises and votes were counted among the old voters, so a ballot must not outlive its configuration.
        match &self.role {
            Role::Leader(leader) => {
                out.push(Action::SteppedDown { ballot: leader.ballot });
                self.role = Role::Follower;
                if self.votes() {
                    self.campaign(Ballot::ZERO, out);
                }
            }
            Role::Candidate(_) => self.role = Role::Follower,
            Role::Follower => {}
        }
        assert!(!self.leads(), "a ballot ends with its configuration");
        out.push(Action::RestartTimer);
    }

    /// After a configuration change: tells the removed voters, and on the leader also the added ones, to catch up.
    fn notify_changed_voters(&self, out: Out<'_, P>) {
        // Every replica notifies a removed voter, since some may not reach it. That voter would otherwise follow the
        // old leader forever.
        for voter in &self.former {
            let is_removed = !self.electorate.is_voter(voter.member);
            if is_removed && voter.replica != self.config.replica {
                out.push(Action::Send { to: voter.member, message: self.behind_message() });
            }
        }
        if !self.leads() {
            return;
        }
        // A new voter does not know of its promotion yet, and the next election may need its vote.
        for voter in &self.configuration.voters {
            let is_new = !self.former.iter().any(|former| former.member == voter.member);
            if is_new {
                let message = Message::Behind { chosen: self.log().chosen(), ballot: Ballot::ZERO };
                out.push(Action::Send { to: voter.member, message });
            }
        }
    }

    /// After a configuration change: stops following, or catching up from, a replica that is no longer a voter.
    fn forget_removed_voters(&mut self) {
        self.known_leader = None;
        if self.following.is_some_and(|following| !self.electorate.is_voter(following.ballot.member())) {
            self.following = None;
        }
        let Some(learning) = self.learning else { return };
        let source_is_removed = learning.from.learner_peer().is_none() && !self.electorate.is_voter(learning.from);
        if !source_is_removed {
            return;
        }
        self.learning = None;
        if self.votes() && learning.target > self.log().chosen() {
            // The remaining slots may remove this voter too, and then no leader would tell it of them again.
            self.learning = self.electorate.next_full_voter(learning.from).map(|from| Learning { from, ..learning });
        }
    }

    /// Returns whether a candidate has the same configuration version. If not, whichever side is behind starts catching
    /// up, and the candidate gets no vote: quorums of different configurations need not intersect.
    pub(crate) fn reconcile_version(&mut self, from: MemberId, version: u64, out: Out<'_, P>) -> bool {
        if version < self.configuration.version {
            out.push(Action::Send { to: from, message: self.behind_message() });
        } else if version > self.configuration.version {
            // Candidates address only voters, so a learner has been promoted. If it had caught up, its last poll may
            // never get a response.
            let is_polling = !self.votes() && self.sender_chosen <= self.log().chosen();
            if is_polling {
                self.learning = None;
            }
            self.learn(from, self.log().chosen().next(), out);
        }
        version == self.configuration.version
    }

    /// The message that tells a learner, or a replica with an outdated configuration, to catch up.
    pub fn behind_message(&self) -> Message<P> {
        Message::Behind { chosen: self.log().chosen(), ballot: self.epoch().unwrap_or(Ballot::ZERO) }
    }

    /// Handles a [`Message::Behind`]: catches up to `chosen`. A learner also records the leader, if the sender leads.
    pub(crate) fn on_behind(&mut self, from: MemberId, chosen: Slot, ballot: Ballot, out: Out<'_, P>) {
        if !self.votes() && ballot.member() == from && self.known_leader.is_none_or(|known| known < ballot) {
            self.known_leader = Some(ballot);
            out.push(Action::Follows { ballot });
        }
        let learns_from_witness = self.learning.is_some_and(|learning| self.electorate.is_witness(learning.from));
        if ballot != Ballot::ZERO && learns_from_witness {
            // This replica may have been removed without knowing it. Witnesses serve only voters, and may be the only
            // other voters that it knows. So catch up from the sender instead, which leads.
            self.learning = None;
        }
        self.learn(from, chosen, out);
    }

    /// Handles a message when the sender or this replica is not a voter: it affects no vote.
    pub(crate) fn receive_as_non_voter(&mut self, from: MemberId, message: &Message<P>, out: Out<'_, P>) {
        match message {
            Message::PreVote { version, .. } => {
                // The pre-vote gets no reply, but shows which side must catch up.
                self.reconcile_version(from, *version, out);
            }
            Message::Accept { chosen, .. } | Message::Commit { chosen, .. } => self.learn(from, *chosen, out),
            Message::Resign { ballot } if self.known_leader.is_some_and(|known| known <= *ballot) => {
                self.known_leader = None;
            }
            _ => {}
        }
    }

    /// On the leader: emits [`Action::CaughtUp`] if a learner's catch-up request shows that it has caught up.
    pub(crate) fn report_caught_up(&mut self, from: MemberId, requested: Slot, bytes: u32, out: Out<'_, P>) {
        if let Role::Leader(leader) = &self.role
            && leader.takes_proposals()
            && from.learner_peer().is_some()
            && requested.0.saturating_add(CAUGHT_UP_SLOTS) > self.log().chosen().0
        {
            out.push(Action::CaughtUp {
                learner: from,
                lags: requested <= self.log().chosen(),
                from: requested,
                bytes,
            });
        }
    }

    /// Whether [`Replica::install`] would accept a snapshot at `slot`.
    pub fn can_install(&self, slot: Slot) -> bool {
        slot > self.log().chosen() && !matches!(self.role, Role::Leader(_))
    }

    /// Installs a snapshot that covers the chosen slots up to `slot`, whose values were trimmed. The promise and the
    /// votes above `slot` are kept. Returns false if [`Replica::can_install`] does.
    pub fn install(&mut self, slot: Slot, configuration: Configuration, out: Out<'_, P>) -> bool {
        if !self.can_install(slot) {
            return false;
        }
        self.acceptor.skip_to(slot);
        assert_eq!(
            (self.log().floor(), self.log().chosen()),
            (slot, slot),
            "a snapshot replaces the log up to its slot"
        );
        self.persist(Record::Installed { slot }, out);
        self.activate_configuration(configuration, slot, out);
        if let Some(learning) = self.learning.take() {
            // The catch-up source is up and likely has the following slots, so a learner keeps asking it.
            let further = if self.votes() { Slot::ZERO } else { self.log().chosen().next() };
            self.learn(learning.from, learning.target.max(further), out);
        }
        if self.learning.is_none() {
            self.resume_learning(out);
        }
        self.conclude_phase_1(out);
        true
    }

    /// A learner never stops catching up: starts its next request.
    pub(crate) fn resume_learning(&mut self, out: Out<'_, P>) {
        if !self.votes() && self.config.peers > 0 {
            self.learn_from_next(out);
        }
    }

    /// Requests chosen values from the next peer, round-robin.
    pub(crate) fn learn_from_next(&mut self, out: Out<'_, P>) {
        let next_source = self.sources.iter().filter(|peer| **peer >= self.next_source).min();
        let first_source = self.sources.iter().min();
        let peer = match next_source.or(first_source) {
            Some(peer) => *peer,
            // Without a list of sources, every peer is one.
            None => self.next_source % self.config.peers.max(1),
        };
        self.next_source = peer + 1;
        self.learn(MemberId::learner(peer), self.log().chosen().next(), out);
    }

    /// Redirects a learner's catch-up to `from`, which is known to be ahead.
    pub fn learn_now(&mut self, from: MemberId, out: Out<'_, P>) {
        if !self.votes() {
            self.learning = None;
            self.learn(from, self.log().chosen().next(), out);
        }
    }

    /// Reports the chosen prefix of the sender of the next [`Message::Learned`]. Without it, a learner guesses from the
    /// size of a response whether the sender has more.
    pub fn set_sender_chosen(&mut self, chosen: Slot) {
        self.sender_chosen = chosen;
    }

    /// Makes a catch-up in progress continue at least to `target`, which must be chosen elsewhere.
    pub fn extend_learning(&mut self, target: Slot) {
        if let Some(learning) = &mut self.learning {
            learning.target = learning.target.max(target);
        }
    }

    /// Whether to switch peers after a response with the slots after `since`: it was small, and its sender is not known
    /// to have much more. With large values even a full response has few slots, so the learner then switches only when
    /// it crosses a multiple of `SOURCE_SWITCH_SLOTS`.
    pub(crate) fn should_switch_source(&self, since: Slot) -> bool {
        let chosen = self.log().chosen();
        let received = chosen.0.saturating_sub(since.0);
        let remaining = self.sender_chosen.0.saturating_sub(chosen.0);
        if received >= SMALL_RESPONSE_SLOTS || remaining > CAUGHT_UP_SLOTS {
            return false;
        }
        if chosen.0 / SOURCE_SWITCH_SLOTS != since.0 / SOURCE_SWITCH_SLOTS {
            return true;
        }
        // Values that have already left memory may have been large.
        let bytes = |slot| self.log().get(Slot(slot)).map_or(SMALL_RESPONSE_BYTES, |entry| entry.value.bytes());
        remaining == 0 && (since.0 + 1..=chosen.0).map(bytes).sum::<u64>() < SMALL_RESPONSE_BYTES
    }

    /// The peer to which a catch-up request is in flight, if any.
    pub fn learning_source(&self) -> Option<MemberId> {
        self.learning.map(|learning| learning.from)
    }

    /// Starts phase 1 without a pre-vote: after a configuration change, or in a leadership transfer.
    pub(crate) fn campaign(&mut self, order: Ballot, out: Out<'_, P>) {
        let round = self.round_seen.max(self.promised().round()) + 1;
        if round <= Ballot::ROUND_MAX {
            self.begin_phase_1(Ballot::new(round, self.electorate.own()), order, out);
        }
    }
}
