//! Changing who votes; and learners: how they catch up, and how they get a vote.
//!
//! The invariants are those of [`crate::configuration`]. A replica without a vote asks its peers in turn for what is
//! chosen. A leader that it has caught up with reports this to its caller, which may have it made a voter.

use alloc::boxed::Box;

use crate::action::{Action, Record};
use crate::configuration::{Configuration, Electorate, Voter};
use crate::ids::{Ballot, MemberId, Slot};
use crate::message::Message;
use crate::planted::{Bug, is};
use crate::replica::{Out, Replica, Role};
use crate::value::{Body, Payload, Value};

/// A replica that lags by no more slots than this counts as caught up: the pipeline alone can be as long.
const CAUGHT_UP_SLOTS: u64 = 256;
/// An answer with fewer slots, and with fewer bytes than [`LITTLE_BYTES`], may be all that its sender has.
const LITTLE_SLOTS: u64 = 32;
const LITTLE_BYTES: u64 = 64 << 10;
/// With large values, another peer is asked each time this many slots have come: the leader must hear that this replica
/// keeps up.
const ROUND_SLOTS: u64 = 16;

impl<P: Payload> Replica<P> {
    /// The configuration that governs the slot after the chosen prefix.
    pub fn configuration(&self) -> &Configuration {
        &self.configuration
    }

    /// The slot of the configuration that governs, or a later one when that is all that is known. Once anything above
    /// it is chosen, this configuration's voters have chosen something.
    pub fn configured_at(&self) -> Slot {
        self.configured_at
    }

    /// The voter with this number, in this configuration or the one before: a replica that lost its vote hears so under
    /// its old number.
    pub fn voter(&self, member: MemberId) -> Option<&Voter> {
        self.configuration.voter(member).or_else(|| self.former.iter().find(|voter| voter.member == member))
    }

    /// Whether this replica votes.
    pub fn votes(&self) -> bool {
        self.electorate.me.is_some()
    }

    /// Takes the group's first configuration, which has just become known.
    pub fn found(&mut self, genesis: Configuration, out: Out<'_, P>) {
        if self.configuration == Configuration::default() {
            self.govern(genesis, Slot::ZERO, out);
        }
    }

    /// Makes `next` govern once everything in flight is chosen. False when this replica does not lead or another change
    /// is in progress: the caller tries again.
    ///
    /// # Panics
    /// When `next` is not legal, or does not follow the configuration that governs.
    pub fn reconfigure(&mut self, next: Configuration, out: Out<'_, P>) -> bool {
        assert!(next.is_legal() && next.follows(&self.configuration) && !self.configuration.is_end());
        match &mut self.role {
            Role::Leader(leader) if leader.takes_proposals() => {
                leader.next = Some(Box::new(next));
                self.propose_configuration(out);
                true
            }
            _ => false,
        }
    }

    /// Proposes the next configuration once nothing is in flight.
    pub(crate) fn propose_configuration(&mut self, out: Out<'_, P>) {
        let drained = self.log().last() == self.log().chosen() || is(Bug::ConfigurationOvertakes);
        let Role::Leader(leader) = &mut self.role else { return };
        if drained && let Some(next) = leader.next.take() {
            leader.last = true;
            let origin = leader.ballot;
            let slot = self.log().last().next();
            self.propose_at(slot, Value { origin, body: Body::Configuration(next) }, out);
        }
    }

    /// Adopts the configurations in the slots after `before`, which have just been chosen.
    pub(crate) fn adopt_configurations(&mut self, before: Slot, out: Out<'_, P>) {
        let newest = (before.0 + 1..=self.log().chosen().0).rev().find_map(|slot| {
            match &self.log().get(Slot(slot)).expect("what was just chosen is in memory").value.body {
                Body::Configuration(configuration) => Some(((**configuration).clone(), Slot(slot))),
                _ => None,
            }
        });
        if let Some((configuration, slot)) = newest {
            self.govern(configuration, slot, out);
        }
    }

    /// Makes a chosen configuration govern. A leader continues under it, with a new ballot.
    fn govern(&mut self, configuration: Configuration, slot: Slot, out: Out<'_, P>) {
        let newer =
            configuration.version > self.configuration.version || self.configuration == Configuration::default();
        if !newer || !configuration.is_legal() {
            return;
        }
        if let Role::Leader(leader) = &self.role {
            // Whoever has accepted the configuration learns from this that it is chosen, and can promise under it at
            // once.
            let message = leader.commit_message(self.log().chosen(), self.low);
            self.broadcast(&message, out);
        }
        self.electorate = Electorate::new(&configuration, self.config.replica);
        self.configured_at = slot;
        self.former = core::mem::replace(&mut self.configuration, configuration).voters;
        let lost = |voter: &&Voter| !self.electorate.is_voter(voter.member) && voter.replica != self.config.replica;
        for to in self.former.iter().filter(lost).map(|voter| voter.member) {
            // Every replica that knows tells it: some may not reach it now, and it would follow a leader of the old
            // configuration for ever.
            out.push(Action::Send { to, message: self.behind_message() });
        }
        if matches!(self.role, Role::Leader(_)) {
            // A new voter does not know yet that it has a vote, and may be needed for the next election. It asks when it hears
            // that there is more.
            let is_new = |voter: &&Voter| !self.former.iter().any(|former| former.member == voter.member);
            for to in self.configuration.voters.iter().filter(is_new).map(|voter| voter.member) {
                let message = Message::Behind { chosen: self.log().chosen(), ballot: Ballot::ZERO };
                out.push(Action::Send { to, message });
            }
        }
        out.push(Action::Reconfigured);
        self.told_leader = None;
        if self.following.is_some_and(|f| !self.electorate.is_voter(f.ballot.member)) {
            self.following = None;
        }
        if self.learning.is_some_and(|l| l.from.learner_peer().is_none() && !self.electorate.is_voter(l.from)) {
            self.learning = None;
        }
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
        out.push(Action::RestartTimer);
    }

    /// Whether a replica that asks for a vote holds the same configuration. If its own is older, it is told so; if
    /// newer, this replica asks it.
    pub(crate) fn same_configuration(&mut self, from: MemberId, version: u64, out: Out<'_, P>) -> bool {
        if version < self.configuration.version {
            out.push(Action::Send { to: from, message: self.behind_message() });
        } else if version > self.configuration.version {
            self.learn(from, self.log().chosen().next(), out);
        }
        version == self.configuration.version || is(Bug::OldConfigurationsVote)
    }

    /// How far this replica has got, for one that has no vote or lacks a configuration.
    pub fn behind_message(&self) -> Message<P> {
        Message::Behind { chosen: self.log().chosen(), ballot: self.epoch().unwrap_or(Ballot::ZERO) }
    }

    /// A peer says how far it has got, and whether it leads: this replica lacks something, or has no vote.
    pub(crate) fn on_behind(&mut self, from: MemberId, chosen: Slot, ballot: Ballot, out: Out<'_, P>) {
        if !self.votes() && ballot.member == from && self.told_leader.is_none_or(|told| told < ballot) {
            self.told_leader = Some(ballot);
            out.push(Action::Follows { ballot });
        }
        if ballot != Ballot::ZERO {
            // This replica may have lost its vote without knowing. Witnesses serve voters only, and they may be the only other
            // voters that it knows.
            self.learning.take_if(|learning| self.electorate.is_witness(learning.from));
        }
        self.learn(from, chosen, out);
    }

    /// A message between two replicas of which at least one has no vote: only what is chosen counts.
    pub(crate) fn receive_without_vote(&mut self, from: MemberId, message: &Message<P>, out: Out<'_, P>) {
        match message {
            Message::PreVote { version, .. } => drop(self.same_configuration(from, *version, out)),
            Message::Accept { chosen, .. } | Message::Commit { chosen, .. } => self.learn(from, *chosen, out),
            _ => {}
        }
    }

    /// Lets a leader check whether a learner has caught up.
    pub(crate) fn note_progress(&mut self, from: MemberId, wants: Slot, out: Out<'_, P>) {
        if let Role::Leader(leader) = &self.role
            && leader.takes_proposals()
            && from.learner_peer().is_some()
            && wants.0.saturating_add(CAUGHT_UP_SLOTS) > self.log().chosen().0
        {
            out.push(Action::CaughtUp { learner: from });
        }
    }

    /// Whether [`Replica::install`] would take a state up to `slot`.
    pub fn can_install(&self, slot: Slot) -> bool {
        slot > self.log().chosen() && !matches!(self.role, Role::Leader(_))
    }

    /// Takes over the effects of the chosen slots up to `slot`, whose values are not available any more. The promise
    /// stays, and so does what is accepted above. False when this replica already knows more.
    pub fn install(&mut self, slot: Slot, configuration: Configuration, out: Out<'_, P>) -> bool {
        if !self.can_install(slot) {
            return false;
        }
        self.acceptor.skip_to(slot);
        self.persist(Record::Installed { slot }, out);
        self.govern(configuration, slot, out);
        if let Some(learning) = self.learning.take() {
            // The peer that was asked is up, and likely has what follows: a replica without a vote keeps asking it.
            let further = if self.votes() { Slot::ZERO } else { self.log().chosen().next() };
            self.learn(learning.from, learning.target.max(further), out);
        }
        if self.learning.is_none() {
            self.learn_on(out);
        }
        self.conclude_phase_1(out);
        true
    }

    /// A replica without a vote keeps asking: `learning` has ended, or its answer did not come.
    pub(crate) fn learn_on(&mut self, out: Out<'_, P>) {
        if !self.votes() && self.config.peers > 0 {
            self.learn_from_next(out);
        }
    }

    /// Asks the next peer for what is chosen.
    pub(crate) fn learn_from_next(&mut self, out: Out<'_, P>) {
        let source = self.sources.iter().filter(|peer| **peer >= self.peer_to_ask).min().or(self.sources.iter().min());
        let peer = source.copied().unwrap_or(self.peer_to_ask % self.config.peers.max(1));
        self.peer_to_ask = peer + 1;
        self.learn(MemberId::learner(peer), self.log().chosen().next(), out);
    }

    /// Makes a replica without a vote ask this peer now, which is known to have more.
    pub fn learn_now(&mut self, from: MemberId, out: Out<'_, P>) {
        if !self.votes() {
            self.learning = None;
            self.learn(from, self.log().chosen().next(), out);
        }
    }

    /// Says what the sender of the next [`Message::Learned`] knows to be chosen. Without it, a replica that has no vote
    /// guesses by the size of an answer whether there is more.
    pub fn sender_has(&mut self, chosen: Slot) {
        self.sender_chosen = chosen;
    }

    /// Whether to ask another peer after an answer that brought the slots after `since`: it was small, and its sender
    /// is not known to have much more. With large values even a full answer has few slots; then another peer is asked
    /// only when the answer passes a multiple of `ROUND_SLOTS`.
    pub(crate) fn asks_another(&self, since: Slot) -> bool {
        let chosen = self.log().chosen();
        let left = self.sender_chosen.0.saturating_sub(chosen.0);
        if chosen.0.saturating_sub(since.0) >= LITTLE_SLOTS || left > CAUGHT_UP_SLOTS {
            return false;
        }
        if chosen.0 / ROUND_SLOTS != since.0 / ROUND_SLOTS {
            return true;
        }
        // Values that have already left memory may have been large.
        let bytes = |slot| self.log().get(Slot(slot)).map_or(LITTLE_BYTES, |entry| entry.value.bytes());
        left == 0 && (since.0 + 1..=chosen.0).map(bytes).sum::<u64>() < LITTLE_BYTES
    }

    /// Which peer this replica is asking for chosen values, if any.
    pub fn asks(&self) -> Option<MemberId> {
        self.learning.map(|learning| learning.from)
    }
}

impl<P: Payload> Replica<P> {
    /// Begins a ballot without asking first whether it could win: the previous leader continues, or has ordered this.
    pub(crate) fn campaign(&mut self, order: Ballot, out: Out<'_, P>) {
        let round = self.round_seen.max(self.promised().round) + 1;
        if round <= Ballot::ROUND_MAX {
            self.begin_phase_1(Ballot { round, member: self.electorate.own() }, order, out);
        }
    }
}
