//! One replica of a group: the core's entry point.
//!
//! This file dispatches inputs to [`crate::acceptor`], [`crate::election`] and [`crate::leader`], advances a follower's
//! chosen prefix, and catches up on chosen values that the replica missed.
//!
//! Invariants, checked by `check_invariants`:
//! - the low watermark, the recorded prefix and the configuration's slot never exceed the chosen prefix;
//! - only a voter that stores payloads campaigns or leads, and it then follows nobody;
//! - a leader's ballot is its own, and equals its promise.

use alloc::vec::Vec;

use crate::acceptor::Acceptor;
use crate::action::{Action, Record};
use crate::configuration::{Configuration, Electorate, Quorums, Voter};
use crate::election::Candidate;
use crate::held_vote::HeldVote;
use crate::ids::{Ballot, MemberId, RecordSeq, ReplicaId, Slot};
use crate::leader::Leader;
use crate::log::{Entry, Log};
use crate::marks::{Mark, mark};
use crate::message::{Hint, Message, Vote};
use crate::steady::{AcceptHeader, Acceptance};
use crate::value::{Body, Payload, Value};

pub use crate::configuration::VOTERS_MAX;

pub mod acceptor;
pub mod election;
pub mod leader;
pub mod reconfigure;
pub mod steady;
pub mod transfer;

/// A replica's startup parameters.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Config {
    /// This replica's id.
    pub replica: ReplicaId,
    /// The limit on slots in flight: proposed but not yet chosen.
    pub window_slots: u64,
    /// The limit on bytes in flight. The last batch may overshoot it.
    pub window_bytes: u64,
    /// The initial configuration. Empty if it is unknown, or must not count for this replica: the replica then votes
    /// only once a chosen configuration includes it.
    pub genesis: Configuration,
    /// The number of peers that the caller connects to. Non-voters are addressed by [`MemberId::learner`].
    pub peers: usize,
}

/// A replica's state as recovered from the WAL.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Recovered<P> {
    /// The highest ballot promised, by a promise or by an accept.
    pub promised: Ballot,
    /// Slots up to here are chosen and applied, and are not in `entries`.
    pub floor: Slot,
    /// The last configuration chosen up to `floor`, if there was any.
    pub configuration: Option<Configuration>,
    /// The chosen prefix (commit index); at least `floor`.
    pub chosen: Slot,
    /// The values from `floor + 1` on, with the ballot at which each was accepted.
    pub entries: Vec<(Ballot, Value<P>)>,
}

impl<P> Default for Recovered<P> {
    fn default() -> Self {
        Self { promised: Ballot::ZERO, floor: Slot::ZERO, configuration: None, chosen: Slot::ZERO, entries: Vec::new() }
    }
}

/// The timer that the caller must arm. The caller chooses the durations, and randomizes [`Timer::Election`] so that
/// candidates do not keep colliding.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Timer {
    /// No timer.
    #[default]
    Off,
    /// There is no leader, or an election is in progress.
    Election,
    /// This replica leads and waits for its quorum.
    Progress,
    /// This replica waits for a catch-up response.
    Learn,
}

/// The leader that a follower follows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Following {
    pub(crate) ballot: Ballot,
    /// The first slot in which the leader proposes.
    pub(crate) first: Slot,
}

/// A catch-up request in flight.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Learning {
    pub(crate) from: MemberId,
    /// The highest slot known to be chosen elsewhere.
    pub(crate) target: Slot,
    /// The local chosen prefix when the request was sent.
    pub(crate) since: Slot,
}

/// The fields that every WAL record has.
pub(crate) struct RecordStamp {
    pub(crate) seq: RecordSeq,
    /// The chosen prefix (commit index) that the record persists.
    pub(crate) chosen: Slot,
}

/// The tag comes first, because a follower reads nothing else.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub(crate) enum Role<P> {
    Follower,
    Candidate(Candidate<P>),
    Leader(Leader),
}

/// One replica of one group.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[repr(C)]
pub struct Replica<P> {
    // Ordered by use: see `FOLLOWER_BYTES` and `LEADER_BYTES`.
    pub(crate) following: Option<Following>,
    pub(crate) learning: Option<Learning>,
    pub(crate) electorate: Electorate,
    /// The sequence number of the last WAL record.
    records: RecordSeq,
    /// The chosen prefix (commit index) stored in the last WAL record.
    pub(crate) chosen_recorded: Slot,
    pub(crate) acceptor: Acceptor<P>,
    /// The low watermark: see [`Replica::low`].
    pub(crate) low: Slot,
    pub(crate) role: Role<P>,
    pub(crate) config: Config,

    pub(crate) configuration: Configuration,
    /// The slot in which the current configuration was chosen.
    pub(crate) configured_at: Slot,
    /// The voters of the previous configuration.
    pub(crate) former: Vec<Voter>,
    /// The leader as known to a learner, which does not follow it.
    pub(crate) known_leader: Option<Ballot>,
    /// The peer to which a learner sends its next catch-up request.
    pub(crate) next_source: usize,
    /// The peers to which a learner may send catch-up requests; empty means all.
    pub(crate) sources: Vec<usize>,
    /// The commit index of the peer that sent the last catch-up response.
    pub(crate) sender_chosen: Slot,
    /// The highest ballot round seen since this replica last campaigned.
    pub(crate) round_seen: u64,
}

pub(crate) type Out<'a, P> = &'a mut Vec<Action<P>>;

impl<P: Payload> Replica<P> {
    /// For prefetching: the leading bytes of this struct that a slot touches in a follower.
    pub const FOLLOWER_BYTES: usize = core::mem::offset_of!(Self, role) + 1;
    /// Likewise, in a leader.
    pub const LEADER_BYTES: usize = core::mem::offset_of!(Self, role) + align_of::<Leader>() + Leader::HOT_BYTES;

    /// How many slots are known to be chosen elsewhere and not yet learned here.
    pub fn lag(&self) -> u64 {
        self.learning.map_or(0, |learning| learning.target.0.saturating_sub(self.log().chosen().0))
    }

    /// Restores a replica from its recovered state, as a follower without a leader.
    ///
    /// # Panics
    /// If `config` has an invalid genesis, or `recovered` is inconsistent: both are bugs in the caller.
    pub fn new(config: Config, recovered: Recovered<P>) -> Self {
        assert!(config.genesis.is_legal(), "at most {VOTERS_MAX} voters, each once");
        assert!(recovered.chosen >= recovered.floor);
        let mut log = Log::new(recovered.floor);
        for (accepted, value) in recovered.entries {
            assert!(accepted <= recovered.promised, "an accept at {accepted} promises it");
            assert!(config.replica.is_witness() || !value.is_stub(), "only a witness stores stubs");
            log.put(log.last().next(), Entry { accepted, value });
        }
        if recovered.chosen > log.chosen() {
            log.choose(recovered.chosen);
        }
        let configuration = recovered.configuration.unwrap_or_else(|| config.genesis.clone());
        let mut replica = Self {
            electorate: Electorate::new(&configuration, config.replica),
            configuration,
            configured_at: recovered.floor,
            former: Vec::new(),
            config,
            round_seen: recovered.promised.round(),
            chosen_recorded: log.chosen(),
            acceptor: Acceptor::new(recovered.promised, log),
            role: Role::Follower,
            following: None,
            known_leader: None,
            learning: None,
            next_source: 0,
            sources: Vec::new(),
            sender_chosen: Slot::ZERO,
            records: RecordSeq(0),
            low: Slot::ZERO,
        };
        // A new replica is not a leader, so the resulting actions can be discarded.
        replica.adopt_configurations(recovered.floor, &mut Vec::new());
        replica.check_invariants();
        replica
    }

    /// The in-memory tail of the log.
    pub fn log(&self) -> &Log<P> {
        &self.acceptor.log
    }

    /// Replaces the handle of a slot's batch by that of a copy, unless the slot has another value by now.
    ///
    /// # Panics
    /// If the copy differs.
    pub fn relocate(&mut self, slot: Slot, origin: Ballot, copy: P) {
        self.acceptor.log.relocate(slot, origin, copy);
    }

    /// The highest ballot promised here.
    pub fn promised(&self) -> Ballot {
        self.acceptor.promised
    }

    /// The ballot of the known leader, which may be this replica.
    pub fn leader(&self) -> Option<Ballot> {
        match &self.role {
            Role::Leader(leader) => Some(leader.ballot),
            Role::Follower if !self.votes() => self.known_leader,
            Role::Candidate(_) | Role::Follower => self.following.map(|following| following.ballot),
        }
    }

    /// Whether this replica is the leader. It may not accept proposals yet.
    pub fn leads(&self) -> bool {
        matches!(self.role, Role::Leader(_))
    }

    /// The leader's ballot, if this replica leads and its epoch start (initial no-op) is chosen.
    pub fn epoch(&self) -> Option<Ballot> {
        match &self.role {
            // Until the epoch start is chosen, the chosen prefix may lack slots that an earlier leader acknowledged.
            Role::Leader(leader) if leader.open => Some(leader.ballot),
            _ => None,
        }
    }

    /// The low watermark: every voter has persisted this commit index, and will not request earlier slots.
    pub fn low(&self) -> Slot {
        self.low
    }

    /// The timer that the caller must arm.
    pub fn timer(&self) -> Timer {
        match &self.role {
            Role::Leader(leader) if !leader.open || self.log().last() > self.log().chosen() => Timer::Progress,
            Role::Leader(_) => Timer::Off,
            _ if !self.votes() && self.config.peers == 0 => Timer::Off,
            _ if !self.votes() => Timer::Learn,
            Role::Candidate(_) => Timer::Election,
            Role::Follower if self.following.is_none() && !self.is_witness() => Timer::Election,
            Role::Follower if self.learning.is_some() => Timer::Learn,
            // A witness only sends a leader query, which can wait until its catch-up has ended.
            Role::Follower if self.following.is_none() => Timer::Election,
            Role::Follower => Timer::Off,
        }
    }

    /// Raises the number of peers. Existing peers keep their positions. [`Replica::timer`] may change.
    pub fn set_peer_count(&mut self, peers: usize) {
        assert!(self.config.peers <= peers, "peers keep their positions");
        self.config.peers = peers;
    }

    /// Makes the next campaign use a ballot above `epoch`. A new voter must be told the log's last epoch: if it
    /// replaced the only voter, no promise records that epoch, and all batches of a lower epoch would be void.
    pub fn campaign_above(&mut self, epoch: Ballot) {
        self.round_seen = self.round_seen.max(epoch.round());
    }

    /// Restricts a learner's catch-up requests to these peers, which host the group.
    pub fn learn_only_from(&mut self, peers: Vec<usize>) {
        self.sources = peers;
    }

    /// Handles a message from another replica of the group.
    pub fn receive(&mut self, from: MemberId, message: Message<P>, out: Out<'_, P>) {
        self.check_invariants();
        // Try the steady-state shortcut first. It takes only a batch, with its payload, that is new at this ballot.
        if let Message::Accept { ballot, first, slot, chosen, value: Value { origin, body: Body::Batch(ref batch) } } =
            message
            && origin == ballot
            && !batch.is_stub()
            && let Some(Acceptance { vote, chosen }) =
                self.accept_next(from, AcceptHeader { ballot, first, slot, chosen }, |seq, header| {
                    header.persist_batch(seq, batch, out)
                })
        {
            out.push(Action::SendAfter { to: from, vote });
            if let Some(up_to) = chosen {
                out.push(Action::Chosen { up_to });
            }
            return;
        }
        match message {
            Message::LearnRequest { from: slot, bytes } => self.on_learn_request(from, slot, bytes, out),
            Message::Learned { slot, through, value } => self.on_learned(from, slot, through, value, out),
            Message::Behind { chosen, ballot } => self.on_behind(from, chosen, ballot, out),
            // The arms below this one run only between two voters of the current configuration.
            message if !self.is_voting_peer(from) => self.receive_as_non_voter(from, &message, out),
            Message::PreVote { ballot, version } => {
                if self.reconcile_version(from, version, out) {
                    self.on_pre_vote(from, ballot, out);
                }
            }
            Message::PreVoteReply { ballot, granted, promised } => {
                self.on_pre_vote_reply(from, ballot, granted, promised, out);
            }
            Message::Accept { ballot, first, slot, chosen, value } => {
                self.on_accept(from, ballot, first, slot, value, out);
                self.apply_commit_index(ballot, first, chosen, out);
            }
            Message::Expected { ballot, next } => self.on_expected(from, ballot, next, out),
            Message::Reject { ballot, promised } => self.on_reject(ballot, promised, out),
            Message::Commit { ballot, first, chosen, low, .. } => self.on_commit(from, ballot, first, chosen, low, out),
            Message::Campaign { ballot, .. } => self.on_campaign(from, ballot, out),
            Message::Resign { ballot } => {
                if self.is_following(ballot) {
                    mark(Mark::ResignHeard);
                    self.leader_lost(out);
                }
            }
        }
    }

    /// Handles a commit index [`Hint`]. It triggers no catch-up: the Commit that follows does.
    pub fn receive_hint(&mut self, from: MemberId, hint: Hint, out: Out<'_, P>) {
        if self.is_voting_peer(from) {
            self.apply_commit_index(hint.ballot, hint.first, hint.chosen, out);
        }
    }

    /// Handles a Prepare, a promise, a phase-1b report or an acknowledgement from another replica.
    pub fn receive_vote(&mut self, from: MemberId, vote: Vote<P>, out: Out<'_, P>) {
        self.check_invariants();
        if let Vote::Prepare { version, .. } = &vote
            && !self.reconcile_version(from, *version, out)
        {
            return;
        }
        if !self.is_voting_peer(from) {
            return;
        }
        match vote {
            Vote::Prepare { ballot, attempt, .. } => self.on_prepare(from, ballot, attempt, out),
            Vote::Promise { ballot, attempt, chosen, reports } => {
                self.on_promise(from, ballot, attempt, chosen, reports, out);
            }
            Vote::Report { ballot, attempt, slot, accepted, value } => {
                self.on_report(from, ballot, attempt, slot, accepted, value, out);
            }
            Vote::Accepted { ballot, up_to, stable } => self.on_accepted(from, ballot, up_to, stable, out),
        }
    }

    /// Whether [`Replica::durable`] may have any effect now.
    pub fn awaits_durable(&self) -> bool {
        !matches!(self.role, Role::Follower)
    }

    /// Reports that WAL record `seq` and all earlier ones are durable.
    pub fn durable(&mut self, seq: RecordSeq, out: Out<'_, P>) {
        if let Some(tally) = self.count_own_votes(seq) {
            tally.emit(out);
            return;
        }
        match &mut self.role {
            Role::Leader(_) => self.on_own_votes_durable(seq, out),
            Role::Candidate(candidate) => {
                if candidate.record_own_promise(seq) {
                    self.conclude_phase_1(out);
                }
            }
            Role::Follower => {}
        }
    }

    /// Reports that the timer fired.
    pub fn timeout(&mut self, out: Out<'_, P>) {
        self.check_invariants();
        match self.timer() {
            Timer::Off => {}
            Timer::Election => self.on_election_timeout(out),
            Timer::Progress => self.on_progress_timeout(out),
            Timer::Learn => self.on_learn_timeout(out),
        }
    }

    /// Reports that the leader is gone: its node is silent or has restarted, or it resigned.
    pub fn leader_lost(&mut self, out: Out<'_, P>) {
        self.known_leader = None;
        if self.following.take().is_some() {
            mark(Mark::LeaderLost);
            self.learning = None;
            out.push(Action::RestartTimer);
        }
    }

    /// Reports that this node cannot reach a phase-2 quorum. A leader steps down.
    pub fn quorum_lost(&mut self, out: Out<'_, P>) {
        if let Role::Leader(leader) = &self.role {
            mark(Mark::QuorumLost);
            let ballot = leader.ballot;
            self.resign(ballot, out);
        }
    }

    /// Reports that the connection to `member` is up, or writable again. Earlier messages may have been lost.
    pub fn connected(&mut self, member: MemberId, out: Out<'_, P>) {
        if !self.is_voting_peer(member) {
            // A removed voter may not know of its removal, and would follow the old leader forever.
            out.push(Action::Send { to: member, message: self.behind_message() });
            return;
        }
        match &mut self.role {
            Role::Leader(_) => self.on_peer_connected(member, out),
            Role::Candidate(_) => self.on_candidate_connected(member, out),
            Role::Follower => {}
        }
    }

    /// Reports that the connection to `member` is down or full. A leader stops sending Accepts to it.
    pub fn disconnected(&mut self, member: MemberId) {
        if let Role::Leader(leader) = &mut self.role
            && self.electorate.is_voter(member)
        {
            leader.pause(self.electorate.index_of(member));
        }
    }

    /// Evicts the values up to `up_to` from memory. They must be applied; peers are then served from the WAL.
    #[inline(always)]
    pub fn release(&mut self, up_to: Slot) {
        self.acceptor.log.release(up_to);
    }

    /// All voters of the group.
    pub fn members(&self) -> &[MemberId] {
        &self.electorate.voters
    }

    /// A number that grows whenever the configuration changes.
    pub fn revision(&self) -> u64 {
        self.electorate.revision
    }

    /// The quorum sizes of the two Paxos phases.
    pub fn quorums(&self) -> Quorums {
        self.electorate.quorums
    }

    /// Asserts the invariants of the module docs, which hold between inputs.
    fn check_invariants(&self) {
        let chosen = self.log().chosen();
        debug_assert!(self.log().floor() <= chosen && chosen <= self.log().last());
        debug_assert!(self.low <= chosen, "only chosen slots may be trimmed");
        debug_assert!(self.chosen_recorded <= chosen, "the chosen prefix never shrinks");
        debug_assert!(self.configured_at <= chosen, "only a chosen configuration is in effect");
        if !matches!(self.role, Role::Follower) {
            debug_assert!(self.votes() && !self.is_witness(), "only a full voter campaigns or leads");
            debug_assert!(self.following.is_none(), "only a follower has a leader");
        }
        if let Role::Leader(leader) = &self.role {
            debug_assert_eq!(leader.ballot, self.promised(), "a higher promise deposes a leader");
            debug_assert_eq!(Some(leader.ballot.member()), self.electorate.me, "a leader uses its own ballot");
        }
    }

    /// Whether `from` is another replica, and both are voters.
    pub(crate) fn is_voting_peer(&self, from: MemberId) -> bool {
        self.electorate.me.is_some_and(|me| me != from) && self.electorate.is_voter(from)
    }

    /// Whether this replica follows the leader of exactly this ballot.
    #[inline(always)]
    pub(crate) fn is_following(&self, ballot: Ballot) -> bool {
        self.following.is_some_and(|following| following.ballot == ballot)
    }

    /// Appends a record to the WAL, and returns the sequence number for which a vote on that record must wait.
    pub(crate) fn persist(&mut self, record: Record<P>, out: Out<'_, P>) -> RecordSeq {
        let RecordStamp { seq, chosen } = self.next_record();
        out.push(Action::Persist { seq, chosen, record });
        seq
    }

    /// A new record's sequence number, and the chosen prefix that it carries.
    pub(crate) fn next_record(&mut self) -> RecordStamp {
        self.records.0 += 1;
        self.chosen_recorded = self.log().chosen();
        RecordStamp { seq: self.records, chosen: self.chosen_recorded }
    }

    /// The last WAL record's sequence number. Once that record is durable, so is everything appended so far.
    pub(crate) fn last_record(&self) -> RecordSeq {
        self.records
    }

    /// Sends a message to all other voters.
    pub(crate) fn broadcast(&self, message: &Message<P>, out: Out<'_, P>) {
        for to in self.electorate.peers() {
            out.push(Action::Send { to, message: message.clone() });
        }
    }

    /// Follows the leader of `ballot`, unless a higher ballot is promised here.
    pub(crate) fn follow(&mut self, from: MemberId, ballot: Ballot, first: Slot, out: Out<'_, P>) {
        let is_valid = ballot.member() == from && !ballot.jumps_too_far_from(self.promised().round());
        let follows_same_or_newer = self.following.is_some_and(|following| following.ballot >= ballot);
        if !is_valid || ballot < self.promised() || follows_same_or_newer {
            return;
        }
        match &self.role {
            Role::Leader(leader) if leader.ballot >= ballot => return,
            Role::Leader(leader) => {
                mark(Mark::LeaderFollows);
                out.push(Action::SteppedDown { ballot: leader.ballot });
            }
            Role::Candidate(_) | Role::Follower => {}
        }
        self.role = Role::Follower;
        self.round_seen = self.round_seen.max(ballot.round());
        self.following = Some(Following { ballot, first });
        out.push(Action::Follows { ballot });
        out.push(Action::RestartTimer);
    }

    /// Handles a [`Message::Commit`].
    fn on_commit(&mut self, from: MemberId, ballot: Ballot, first: Slot, chosen: Slot, low: Slot, out: Out<'_, P>) {
        if ballot < self.promised() && ballot.member() == from {
            // The sender is a stale leader. In an idle group, only this Reject tells it so.
            mark(Mark::CommitBelowPromise);
            self.reject(from, ballot, out);
        }
        self.follow(from, ballot, first, out);
        self.promise_followed(ballot, out);
        // Even a stale leader's commit index is true: a chosen slot stays chosen.
        self.apply_commit_index(ballot, first, chosen, out);
        if self.log().chosen() < chosen && !self.leads() {
            // The leader is idle, or no longer streams the missing slots.
            self.learn(from, chosen, out);
        }
        if self.is_following(ballot) {
            // The low watermark permits trimming, so it must not pass the local chosen prefix.
            self.low = self.low.max(low.min(self.log().chosen()));
            self.acknowledge_chosen(chosen, out);
        }
    }

    /// Advances the chosen prefix, given that slots `first..=chosen` were chosen by votes at `ballot`. Only values
    /// accepted here at `ballot` or above qualify; the others must be fetched.
    fn apply_commit_index(&mut self, ballot: Ballot, first: Slot, chosen: Slot, out: Out<'_, P>) {
        if matches!(self.role, Role::Leader(_)) {
            return;
        }
        let mut up_to = self.log().chosen();
        while up_to < chosen && up_to.next() >= first {
            match self.log().get(up_to.next()) {
                // Once a value is chosen at a ballot, that ballot and all higher ones propose no other value in the
                // slot. A value from a lower ballot may be a different one.
                Some(entry) if entry.accepted >= ballot => up_to = up_to.next(),
                _ => {
                    mark(Mark::CommitNotHeld);
                    break;
                }
            }
        }
        self.choose(up_to, out);
        if self.votes() && self.learning.is_some_and(|learning| learning.target <= self.log().chosen()) {
            // Catch-up has reached its target slot. A request for later slots would get no response.
            mark(Mark::LearnOvertaken);
            self.end_learning(out);
        }
    }

    /// Grows the chosen prefix to `up_to`, if that is higher, and activates any configuration in the new slots.
    pub(crate) fn choose(&mut self, up_to: Slot, out: Out<'_, P>) {
        if up_to > self.log().chosen() {
            let before = self.log().chosen();
            self.acceptor.log.choose(up_to);
            out.push(Action::Chosen { up_to });
            self.adopt_configurations(before, out);
        }
    }

    /// Sends `from` a catch-up request for the chosen values up to at least `target`. A witness can only identify them,
    /// which helps only a replica that holds their payloads.
    pub(crate) fn learn(&mut self, from: MemberId, target: Slot, out: Out<'_, P>) {
        if target <= self.log().chosen() {
            return;
        }
        let may_hold_payloads = !self.is_witness() && self.log().last() != self.log().chosen();
        if self.electorate.is_witness(from) && !may_hold_payloads {
            self.learn_after(from, target, out);
            return;
        }
        if let Some(learning) = &mut self.learning {
            learning.target = learning.target.max(target);
            return;
        }
        self.learning = Some(Learning { from, target, since: self.log().chosen() });
        let request = Message::LearnRequest { from: self.log().chosen().next(), bytes: 0 };
        out.push(Action::Send { to: from, message: request });
        out.push(Action::RestartTimer);
    }

    /// Handles a catch-up request for the chosen values from `slot` on.
    fn on_learn_request(&mut self, from: MemberId, slot: Slot, bytes: u32, out: Out<'_, P>) {
        self.report_caught_up(from, slot, bytes, out);
        // A witness serves only voters, which may hold the payloads. The exception is an ended group: it has no
        // voters, and the witness may be the only replica that knows of the end.
        let serves = !self.is_witness() || self.is_voting_peer(from) || self.configuration.is_end();
        // The requester takes the response as chosen, so only chosen slots may be served.
        let is_chosen = slot > Slot::ZERO && slot <= self.log().chosen();
        if serves && is_chosen {
            out.push(Action::ServeLearn { to: from, from: slot, bytes });
        }
    }

    /// Sends the catch-up request to another peer, because the current source may be down.
    fn on_learn_timeout(&mut self, out: Out<'_, P>) {
        mark(Mark::LearnElsewhere);
        let learning = self.learning.take();
        self.report_stable(out);
        match learning {
            Some(learning) if self.votes() => self.learn_after(learning.from, learning.target, out),
            _ => self.learn_from_next(out),
        }
    }

    /// Handles one value of a catch-up response that ends at slot `through`. Only the value that directly follows the
    /// chosen prefix is stored, so the prefix has no gaps.
    fn on_learned(&mut self, from: MemberId, slot: Slot, through: Slot, value: Value<P>, out: Out<'_, P>) {
        let Some(learning) = self.learning else { return };
        let next = self.log().chosen().next();
        // The sender does not matter: a chosen value is the same everywhere.
        if slot > next || matches!(self.role, Role::Leader(_)) {
            return;
        }
        if slot == next {
            // (slot, origin) identifies a value, so one that is already stored need not be written again.
            let is_missing = self.log().get(slot).is_none_or(|entry| entry.value.origin != value.origin);
            if self.lacks_payload(&value) {
                if is_missing {
                    // A witness has named a value that is not stored here. Only a full voter can send the payload.
                    mark(Mark::StubNotHeld);
                    self.learning = None;
                    self.learn_after(from, learning.target.max(slot), out);
                    return;
                }
                mark(Mark::StubLearned);
            }
            let value = self.stored_form(value);
            if is_missing {
                mark(Mark::LearnedWritten);
                debug_assert!(self.is_witness() || !value.is_stub(), "only a witness stores stubs");
                // Learning is not a vote: the entry has no ballot, and the promise is unchanged.
                self.acceptor.log.put(slot, Entry { accepted: Ballot::ZERO, value: value.clone() });
                self.persist(Record::Learned { slot, value }, out);
            } else {
                mark(Mark::LearnedHeld);
            }
            self.choose(slot, out);
        }
        // A late response to a retried request must not trigger a further request, or requests would multiply.
        let is_late = through <= learning.since;
        if slot < through || is_late {
            return;
        }
        self.learning = None;
        if !self.votes() && self.should_switch_source(learning.since) {
            // The sender may have nothing more. Only the leader can promote a learner, so ask all peers in turn.
            self.learn_from_next(out);
            return;
        }
        if self.log().chosen() < learning.target || !self.votes() {
            mark(Mark::LearnGoesOn);
            self.learn(from, learning.target.max(self.log().chosen().next()), out);
            return;
        }
        self.end_learning(out);
    }

    /// Ends a catch-up. A follower rejoins the stream of Accepts, and a candidate counts its promises again.
    fn end_learning(&mut self, out: Out<'_, P>) {
        self.learning = None;
        out.push(Action::RestartTimer);
        if let Some(Following { ballot, first }) = self.following {
            // Tell the leader where to resume: its Accepts were dropped during catch-up.
            let seq = self.persist(Record::Chosen, out);
            self.acknowledge(ballot, first, seq, out);
            let next = self.log().chosen().next();
            out.push(Action::Send { to: ballot.member(), message: Message::Expected { ballot, next } });
        }
        self.conclude_phase_1(out);
    }

    /// In an idle group: persists and acknowledges the chosen prefix, so that the log below it can be trimmed.
    fn acknowledge_chosen(&mut self, chosen: Slot, out: Out<'_, P>) {
        let Some(Following { ballot, first }) = self.following else { return };
        if self.chosen_recorded < self.log().chosen() {
            let seq = self.persist(Record::Chosen, out);
            self.acknowledge(ballot, first, seq, out);
        } else if self.log().chosen() == chosen && self.low < chosen {
            // The earlier acknowledgement may have been lost, and without it no voter could ever trim its log.
            mark(Mark::SettledAgain);
            let seq = self.last_record();
            self.acknowledge(ballot, first, seq, out);
        }
    }

    /// Tells the leader the persisted chosen prefix of a follower whose catch-up stalls. Its disk may be full of slots
    /// that it keeps until the low watermark passes them.
    fn report_stable(&self, out: Out<'_, P>) {
        let Some(Following { ballot, .. }) = self.following else { return };
        let stable = self.chosen_recorded;
        if self.low < stable {
            // The last record carries this chosen prefix, so the vote waits for that record.
            let seq = self.last_record();
            let vote = Vote::Accepted { ballot, up_to: stable, stable };
            out.push(Action::SendAfter { to: ballot.member(), vote: HeldVote::new(seq, vote) });
        }
    }

    /// Requests chosen values from the next voter after `member` that stores payloads.
    fn learn_after(&mut self, member: MemberId, target: Slot, out: Out<'_, P>) {
        if !self.votes() {
            self.learn_from_next(out);
        } else if let Some(next) = self.electorate.next_full_voter(member) {
            self.learn(next, target, out);
        }
    }

    /// Whether this replica stores votes but no payloads.
    pub fn is_witness(&self) -> bool {
        self.config.replica.is_witness()
    }

    /// Whether the value is a witness's stub (a header without payload), and this replica needs the payload.
    pub(crate) fn lacks_payload(&self, value: &Value<P>) -> bool {
        value.is_stub() && !self.is_witness()
    }

    /// The form in which this replica stores a Paxos value: on a witness, a stub without the payload.
    pub(crate) fn stored_form(&self, value: Value<P>) -> Value<P> {
        if self.is_witness() { value.stub() } else { value }
    }
}
