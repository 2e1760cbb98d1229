//! Phase 2: the leader proposes values, counts cumulative acknowledgements and announces the chosen prefix.
//!
//! Invariants:
//! - slots from `first` on are proposed in order, at one ballot, and with their payloads;
//! - only slots proposed at this ballot are sent, acknowledged or chosen at it;
//! - batches are accepted only once the adopted values and the epoch start are chosen at this ballot;
//! - nothing is proposed after a configuration;
//! - the leader's own vote counts only once its record is durable.
//!
//! *Witnesses* vote but store only stubs. They act only as substitutes, so that losing one voter never leaves a stub
//! without its payload: a slot is sent to witnesses, or chosen, only after enough *full voters* (non-witnesses) have
//! acknowledged it. Enough is a phase-2 quorum, or all available full voters, and at least one.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::{Deref, DerefMut};

use crate::action::{Action, Record};
use crate::configuration::{Configuration, Electorate};
use crate::ids::{Ballot, MemberId, RecordSeq, Slot};
use crate::log::Entry;
use crate::marks::{Mark, mark};
use crate::message::{Hint, Message};
use crate::queue::Queue;
use crate::replica::{Config, Out, Replica, Role};
use crate::steady::{AcceptHeader, AcceptRecord};
use crate::value::{Body, Payload, Value};

/// A leader steps down after more than this many consecutive timeouts without progress.
const STALLS_MAX: u32 = 4;

/// Whether the leader sends Accepts to a voter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Flow {
    /// Accepts are sent as they are proposed.
    Streaming,
    /// The connection is down or full.
    Paused,
    /// The peer needs slots that precede this ballot or have left the leader's memory, and requests them itself.
    CatchingUp,
}

/// One voter's progress. The leader has an entry for itself too.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Peer {
    /// The voter has durably accepted at this ballot, or knows to be chosen, every slot from `first` up to here.
    acked: Slot,
    /// The chosen prefix that the voter has persisted.
    stable: Slot,
    /// The next slot to send.
    next: Slot,
    flow: Flow,
    witness: bool,
    /// The leader does not wait for this non-witness voter: witnesses vote in its place.
    unavailable: bool,
}

/// The voters' progress. Inline for the usual three, because every vote reads it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Peers {
    Three([Peer; 3]),
    Other(Vec<Peer>),
}

impl Deref for Peers {
    type Target = [Peer];

    #[inline(always)]
    fn deref(&self) -> &[Peer] {
        match self {
            Self::Three(peers) => peers,
            Self::Other(peers) => peers,
        }
    }
}

impl DerefMut for Peers {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut [Peer] {
        match self {
            Self::Three(peers) => peers,
            Self::Other(peers) => peers,
        }
    }
}

/// A vote of the leader itself, which counts once its WAL record is durable.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct PendingVote {
    record: RecordSeq,
    /// The last slot that the vote covers.
    slot: Slot,
    /// The chosen prefix that the record carries.
    chosen: Slot,
}

/// The commit index and low watermark that [`Replica::heartbeat`] announces.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Announcement {
    chosen: Slot,
    low: Slot,
}

/// A leader's state, for one ballot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[repr(C)]
pub(crate) struct Leader {
    // Ordered by use: see `HOT_BYTES`.
    pub(crate) ballot: Ballot,
    /// Whether this leader's epoch start (its initial no-op) is chosen.
    pub(crate) open: bool,
    /// This leader has proposed a configuration, so it may propose nothing more at its ballot.
    pub(crate) configuration_proposed: bool,
    /// The number of consecutive timeouts without progress.
    stalls: u32,
    /// The configuration to propose when nothing is in flight.
    pub(crate) next_configuration: Option<Box<Configuration>>,
    /// The last slot proposed at this ballot. While adopted values are being re-proposed, the log may hold later slots
    /// from older ballots, which must not be sent yet.
    proposed: Slot,
    unchosen_bytes: u64,
    peers: Peers,
    /// The leader's own votes that are not durable yet, oldest first.
    pending_votes: Queue<PendingVote>,
    /// The first slot proposed at this ballot. All earlier slots were chosen before the election.
    first: Slot,
    /// As in the [`Config`].
    window_slots: u64,
    window_bytes: u64,

    /// The slot of the epoch start. Meaningless if this leader has adopted a configuration, and so proposes none.
    epoch_start: Slot,
    announced: Announcement,
    /// The chosen prefix at the last timeout, or at the election.
    chosen_at_timeout: Slot,
}

impl Leader {
    /// The leading bytes of this struct that a slot touches.
    pub(crate) const HOT_BYTES: usize = core::mem::offset_of!(Self, epoch_start);

    pub(crate) fn new(ballot: Ballot, first: Slot, electorate: &Electorate, config: &Config) -> Self {
        let new_peer = |member: &MemberId| Peer {
            // Everything below `first` is chosen, so every peer counts as having acknowledged it.
            acked: first.prev(),
            stable: Slot::ZERO,
            next: first,
            flow: Flow::Streaming,
            witness: electorate.is_witness(*member),
            unavailable: false,
        };
        let peers: Vec<Peer> = electorate.voters.iter().map(new_peer).collect();
        let peers = match peers.try_into() {
            Ok(three) => Peers::Three(three),
            Err(other) => Peers::Other(other),
        };
        Self {
            ballot,
            open: false,
            first,
            epoch_start: first,
            next_configuration: None,
            configuration_proposed: false,
            proposed: first.prev(),
            peers,
            window_slots: config.window_slots,
            window_bytes: config.window_bytes,
            pending_votes: Queue::default(),
            unchosen_bytes: 0,
            announced: Announcement { chosen: Slot::ZERO, low: Slot::ZERO },
            chosen_at_timeout: first.prev(),
            stalls: 0,
        }
    }

    pub(crate) fn commit_message<P>(&self, chosen: Slot, low: Slot) -> Message<P> {
        Message::Commit { ballot: self.ballot, first: self.first, chosen, low, stalled: self.stalls > 0 }
    }

    /// Whether the epoch start (initial no-op) is chosen and no configuration change is in progress.
    pub(crate) fn takes_proposals(&self) -> bool {
        self.open && self.next_configuration.is_none() && !self.configuration_proposed
    }

    pub(crate) fn is_catching_up(&self, index: usize) -> bool {
        self.peers[index].flow == Flow::CatchingUp
    }

    /// Counts `slot` as sent to all streaming peers, unless one lacks an earlier slot. Returns a bit for each.
    #[inline]
    pub(crate) fn advance_streams(&mut self, slot: Slot, own: usize) -> Option<u16> {
        let is_stream = |index, peer: &Peer| index != own && peer.flow == Flow::Streaming;
        if self.peers.iter().enumerate().any(|(index, peer)| is_stream(index, peer) && peer.next != slot) {
            return None;
        }
        let mut streams = 0;
        for (index, peer) in self.peers.iter_mut().enumerate() {
            if is_stream(index, peer) {
                peer.next = slot.next();
                streams |= 1 << index;
            }
        }
        Some(streams)
    }

    pub(crate) fn pause(&mut self, index: usize) {
        self.peers[index].flow = Flow::Paused;
        self.peers[index].unavailable = true;
    }

    /// The highest slot that a quorum has acknowledged, and whose payload enough full voters store.
    #[inline(always)]
    fn quorum_acked(&self, quorum: usize, has_witnesses: bool) -> Slot {
        let acked = self.acked_by(quorum, |_| true);
        // Without witnesses, every acknowledgement implies a stored payload.
        if has_witnesses { acked.min(self.payloads_stored_through(quorum)) } else { acked }
    }

    /// The highest slot acknowledged by `voters` of the peers that `counts` selects. Each voter has one entry, so a
    /// repeated acknowledgement cannot count twice.
    #[inline(always)]
    fn acked_by(&self, voters: usize, counts: impl Fn(&Peer) -> bool) -> Slot {
        let highest_among = |peers: &[Peer]| {
            let acks = || peers.iter().filter(|peer| counts(peer)).map(|peer| peer.acked);
            // An acknowledgement is cumulative: it is also a vote for every earlier slot.
            let has_enough_votes = |slot: &Slot| acks().filter(|acked| acked >= slot).count() >= voters;
            acks().filter(has_enough_votes).fold(Slot::ZERO, Slot::max)
        };
        // With a known length, the loops become a few comparisons.
        match &self.peers {
            Peers::Three(peers) => highest_among(peers),
            Peers::Other(peers) => highest_among(peers),
        }
    }

    /// The highest slot whose payload enough non-witness voters store (see the module docs). Nothing above it is chosen
    /// or sent to witnesses.
    fn payloads_stored_through(&self, quorum: usize) -> Slot {
        let available = self.peers.iter().filter(|peer| !peer.witness && !peer.unavailable).count();
        self.acked_by(available.clamp(1, quorum), |peer| !peer.witness)
    }

    /// The last proposed slot that a peer may be sent.
    fn last_sendable(&self, peer: &Peer, quorum: usize) -> Slot {
        if peer.witness { self.proposed.min(self.payloads_stored_through(quorum)) } else { self.proposed }
    }
}

impl<P: Payload> Replica<P> {
    /// Becomes leader: re-proposes the values found in phase 1, then proposes the epoch start (a no-op).
    pub(crate) fn lead(&mut self, leader: Leader, adopted: Vec<Value<P>>, out: Out<'_, P>) {
        assert!(matches!(self.role, Role::Candidate(_)), "only a candidate is elected");
        assert_eq!(leader.proposed, self.log().chosen(), "a ballot starts right after the chosen prefix");
        let ballot = leader.ballot;
        self.following = None;
        self.role = Role::Leader(leader);
        out.push(Action::Elected { ballot });
        out.push(Action::RestartTimer);
        let mut slot = self.log().chosen();
        for value in adopted {
            slot = slot.next();
            self.leader_mut().configuration_proposed = matches!(value.body, Body::Configuration(_));
            self.propose_at(slot, value, out);
        }
        if self.leader_mut().configuration_proposed {
            // The epoch start (initial no-op) is proposed under the new configuration, once that is chosen.
            return;
        }
        slot = slot.next();
        self.leader_mut().epoch_start = slot;
        self.propose_at(slot, Value { origin: ballot, body: Body::EpochStart }, out);
        assert!(slot == self.log().last(), "the epoch start is the last slot of the log");
    }

    /// For a leader: each voter's last acknowledged slot and persisted chosen prefix, in the order of
    /// [`Replica::members`].
    pub fn progress(&self) -> Vec<(Slot, Slot)> {
        match &self.role {
            Role::Leader(leader) => leader.peers.iter().map(|peer| (peer.acked, peer.stable)).collect(),
            Role::Candidate(_) | Role::Follower => Vec::new(),
        }
    }

    /// Whether this replica leads, and a voter has not acknowledged `slot`. Its Accept may have to be sent again.
    #[inline]
    pub fn awaits_votes_for(&self, slot: Slot) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.peers.iter().any(|peer| peer.acked < slot))
    }

    /// The size of the values that this replica has accepted, and does not know to be chosen.
    pub fn unchosen_bytes(&self) -> u64 {
        match &self.role {
            Role::Leader(leader) => leader.unchosen_bytes,
            Role::Candidate(_) | Role::Follower => self.unchosen_bytes_through(self.log().last()),
        }
    }

    fn unchosen_bytes_through(&self, last: Slot) -> u64 {
        (self.log().chosen().0 + 1..=last.0)
            .map(|slot| self.log().get(Slot(slot)).expect("the log is contiguous").value.bytes())
            .sum()
    }

    /// Whether [`Replica::propose`] would accept a batch now.
    pub fn can_propose(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let unchosen = self.log().last().0 - self.log().chosen().0;
        leader.takes_proposals() && unchosen < leader.window_slots && leader.unchosen_bytes < leader.window_bytes
    }

    /// Proposes a batch in the next slot.
    ///
    /// # Panics
    /// When [`Replica::can_propose`] is false.
    pub fn propose(&mut self, payload: P, out: Out<'_, P>) -> Slot {
        assert!(self.can_propose(), "the caller checks `can_propose` first");
        debug_assert!(self.log().chosen() >= self.leader_mut().epoch_start, "batches follow a chosen epoch start");
        let slot = self.log().last().next();
        let Leader { ballot, first, .. } = *self.leader_mut();
        let recipients = self.propose_next(|seq, header| header.persist_batch(seq, &payload, out));
        let value = Value { origin: ballot, body: Body::Batch(payload) };
        if let Some(recipients) = recipients {
            let message = Message::Accept { ballot, first, slot, chosen: self.log().chosen(), value };
            for index in recipients {
                out.push(Action::Send { to: self.electorate.voters[index], message: message.clone() });
            }
        } else {
            self.propose_at(slot, value, out);
        }
        slot
    }

    /// Phase 2a: accepts a value in the next slot of this ballot, and sends the Accepts that are due.
    pub(crate) fn propose_at(&mut self, slot: Slot, value: Value<P>, out: Out<'_, P>) {
        self.accept_own(slot, |seq, header| header.persist(seq, value, out));
        for index in 0..self.electorate.voters.len() {
            self.send_accepts(index, out);
        }
    }

    /// The leader accepts its own proposal. `append` writes the WAL record, and returns the value to keep in the log.
    #[inline(always)]
    pub(crate) fn accept_own(&mut self, slot: Slot, append: impl FnOnce(RecordSeq, AcceptHeader) -> Value<P>) {
        let Leader { ballot, first, proposed, .. } = *self.leader_mut();
        // Each slot is proposed once, so this ballot has at most one value per slot.
        assert!(slot == proposed.next(), "slots are proposed in order");
        let AcceptRecord { seq, header } = self.next_accept(ballot, first, slot);
        let value = append(seq, header);
        let chosen = self.log().chosen();
        debug_assert!(!value.is_stub(), "a value is proposed with its payload");
        let leader = self.leader_mut();
        leader.proposed = slot;
        leader.unchosen_bytes += value.bytes();
        // A crash could still undo this vote, so it counts only in `record_own_votes`, once the record is durable.
        leader.pending_votes.push_back(PendingVote { record: seq, slot, chosen });
        self.acceptor.accept(ballot, slot, value);
    }

    /// Sends a peer its unsent Accepts.
    fn send_accepts(&mut self, index: usize, out: Out<'_, P>) {
        let to = self.electorate.voters[index];
        if Some(to) == self.electorate.me {
            return;
        }
        let log = &self.acceptor.log;
        let chosen = self.acceptor.log.chosen();
        let low = self.low;
        let quorum = self.electorate.quorums.phase_2;
        let Role::Leader(leader) = &mut self.role else { return };
        let ballot = leader.ballot;
        let first = leader.first;
        let last_sendable = leader.last_sendable(&leader.peers[index], quorum);
        let peer = &mut leader.peers[index];
        if peer.flow != Flow::Streaming {
            return;
        }
        if peer.next < first || peer.next <= log.floor() {
            mark(Mark::PeerCatchesUp);
            // Send the commit index; the peer then requests the missing slots.
            peer.flow = Flow::CatchingUp;
            peer.unavailable = true;
            out.push(Action::Send { to, message: leader.commit_message(chosen, low) });
            return;
        }
        while peer.next <= last_sendable {
            let slot = peer.next;
            let Entry { accepted, value } = log.get(slot).expect("the log is contiguous");
            debug_assert!(*accepted == ballot, "only this ballot's proposals are sent");
            let value = if peer.witness { value.stub() } else { value.clone() };
            peer.next = slot.next();
            out.push(Action::Send { to, message: Message::Accept { ballot, first, slot, chosen, value } });
        }
    }

    /// Resumes sending to a peer, from slot `next` on.
    fn rewind(&mut self, index: usize, next: Slot, out: Out<'_, P>) {
        let leader = self.leader_mut();
        let proposed = leader.proposed;
        let peer = &mut leader.peers[index];
        peer.next = next.min(proposed.next());
        peer.flow = Flow::Streaming;
        self.send_accepts(index, out);
    }

    /// Resends everything that the peer has not acknowledged.
    pub(crate) fn on_peer_connected(&mut self, member: MemberId, out: Out<'_, P>) {
        let index = self.electorate.index_of(member);
        // The peer may not know the leader.
        let chosen = self.log().chosen();
        let low = self.low;
        let message = self.leader_mut().commit_message(chosen, low);
        out.push(Action::Send { to: member, message });
        let next = self.leader_mut().peers[index].acked.next();
        self.rewind(index, next, out);
    }

    /// Handles a follower's report of a gap: resends the Accepts from `next` on.
    pub(crate) fn on_expected(&mut self, from: MemberId, ballot: Ballot, next: Slot, out: Out<'_, P>) {
        let index = self.electorate.index_of(from);
        let Role::Leader(leader) = &mut self.role else { return };
        let peer = &leader.peers[index];
        if leader.ballot == ballot && peer.flow != Flow::Paused && next < peer.next {
            mark(Mark::ExpectedRewinds);
            self.rewind(index, next, out);
        }
    }

    /// Handles a voter's cumulative acknowledgement.
    pub(crate) fn on_accepted(&mut self, from: MemberId, ballot: Ballot, up_to: Slot, stable: Slot, out: Out<'_, P>) {
        if let Some(tally) = self.count_vote(from, ballot, up_to, stable) {
            tally.emit(out);
            return;
        }
        let index = self.electorate.index_of(from);
        if !self.record_vote(index, ballot, up_to, stable) {
            return;
        }
        let was_catching_up = self.leader_mut().is_catching_up(index);
        let next = self.leader_mut().peers[index].acked.next();
        self.count_votes(out);
        // Counting may have chosen a configuration, which ends this leadership.
        if was_catching_up && self.leads() {
            mark(Mark::PeerResumes);
            self.rewind(index, next, out);
        }
    }

    /// Records a voter's acknowledgement. Ignores it and returns false unless it is for this leader's proposals.
    #[inline]
    pub(crate) fn record_vote(&mut self, index: usize, ballot: Ballot, up_to: Slot, stable: Slot) -> bool {
        let chosen = self.log().chosen();
        let Role::Leader(leader) = &mut self.role else { return false };
        // An acknowledgement of another ballot says nothing about this one.
        if leader.ballot != ballot || up_to > leader.proposed {
            mark(Mark::AckStale);
            return false;
        }
        let peer = &mut leader.peers[index];
        peer.acked = peer.acked.max(up_to);
        peer.stable = peer.stable.max(stable.min(chosen));
        if peer.acked >= chosen {
            // The voter has caught up, so the leader waits for it again.
            peer.unavailable = false;
        }
        self.update_low();
        true
    }

    pub(crate) fn on_own_votes_durable(&mut self, seq: RecordSeq, out: Out<'_, P>) {
        if self.record_own_votes(seq) {
            self.count_votes(out);
        }
    }

    /// Records the leader's own votes whose WAL records are durable, up to `seq`. Returns whether there were any.
    #[inline(always)]
    pub(crate) fn record_own_votes(&mut self, seq: RecordSeq) -> bool {
        let index = self.electorate.own_index();
        let leader = self.leader_mut();
        let mut advanced = false;
        while let Some(PendingVote { record, slot, chosen }) = leader.pending_votes.front().copied()
            && record <= seq
        {
            leader.pending_votes.pop_front();
            debug_assert!(slot <= leader.proposed, "a leader votes only for its proposals");
            let own = &mut leader.peers[index];
            own.acked = own.acked.max(slot);
            own.stable = own.stable.max(chosen);
            advanced = true;
        }
        if advanced {
            self.update_low();
        }
        advanced
    }

    /// Advances the chosen prefix, and sends witnesses the slots that enough non-witness voters now store.
    fn count_votes(&mut self, out: Out<'_, P>) {
        self.choose_acknowledged(out);
        if !self.electorate.has_witnesses() {
            return;
        }
        for index in 0..self.electorate.voters.len() {
            let Role::Leader(leader) = &self.role else { return };
            if leader.peers[index].witness {
                self.send_accepts(index, out);
            }
        }
    }

    /// Chooses the slots that a quorum has acknowledged. That may open the epoch, or let a configuration be proposed.
    fn choose_acknowledged(&mut self, out: Out<'_, P>) {
        let Some(up_to) = self.take_acknowledged() else { return };
        self.choose(up_to, out);
        let Role::Leader(leader) = &mut self.role else { return };
        // The epoch start follows all adopted values, so they are chosen too. A leader that has adopted a
        // configuration has proposed no epoch start, and never opens.
        if up_to >= leader.epoch_start && !leader.configuration_proposed {
            leader.open = true;
        }
        self.propose_configuration(out);
    }

    /// Takes the slots that a quorum has acknowledged out of the window. The caller must choose them.
    #[inline(always)]
    pub(crate) fn take_acknowledged(&mut self) -> Option<Slot> {
        debug_assert_eq!(
            self.leader_mut().peers.len(),
            self.electorate.voters.len(),
            "votes are counted in one configuration"
        );
        let quorum = self.electorate.quorums.phase_2;
        let chosen = self.log().chosen();
        let has_witnesses = self.electorate.has_witnesses();
        let up_to = self.leader_mut().quorum_acked(quorum, has_witnesses);
        if up_to <= chosen {
            return None;
        }
        if quorum * 2 <= self.electorate.voters.len() {
            mark(Mark::ChosenByFew);
        }
        let stores_payload = |peer: &&Peer| !peer.witness && peer.acked >= up_to;
        if self.leader_mut().peers.iter().filter(stores_payload).count() < quorum {
            mark(Mark::ChosenWithWitness);
        }
        let Leader { proposed, unchosen_bytes, .. } = *self.leader_mut();
        let bytes = if up_to == proposed { unchosen_bytes } else { self.unchosen_bytes_through(up_to) };
        debug_assert_eq!(bytes, self.unchosen_bytes_through(up_to), "the window counts exactly the unchosen slots");
        let leader = self.leader_mut();
        debug_assert!(up_to <= leader.proposed, "only this ballot's proposals are chosen at it");
        leader.unchosen_bytes -= bytes;
        Some(up_to)
    }

    /// Raises the low watermark to the lowest chosen prefix that any voter has persisted. The watermark never falls.
    #[inline]
    fn update_low(&mut self) {
        let low = self.low;
        let mut lowest = Slot(u64::MAX);
        for peer in self.leader_mut().peers.iter() {
            if peer.stable <= low {
                return;
            }
            lowest = lowest.min(peer.stable);
        }
        self.low = lowest;
    }

    /// Gives up leading or campaigning at `ballot`, because a voter has promised a higher one.
    pub(crate) fn on_reject(&mut self, ballot: Ballot, promised: Ballot, out: Out<'_, P>) {
        if promised <= ballot || promised.jumps_too_far_from(self.round_seen) {
            return;
        }
        self.round_seen = self.round_seen.max(promised.round());
        match &self.role {
            Role::Leader(leader) if leader.ballot == ballot => {
                mark(Mark::LeaderRejected);
                self.resign(ballot, out);
            }
            Role::Candidate(_) if self.promised() == ballot => {
                mark(Mark::CandidateRejected);
                self.role = Role::Follower;
                out.push(Action::RestartTimer);
            }
            _ => {}
        }
    }

    /// Stops leading, and tells all voters.
    pub(crate) fn resign(&mut self, ballot: Ballot, out: Out<'_, P>) {
        assert_eq!(self.leader_mut().ballot, ballot, "a leader resigns its own ballot");
        self.role = Role::Follower;
        self.broadcast(&Message::Resign { ballot }, out);
        out.push(Action::SteppedDown { ballot });
        out.push(Action::RestartTimer);
    }

    /// If nothing was chosen since the last timeout, retries; after too many such timeouts, resigns.
    pub(crate) fn on_progress_timeout(&mut self, out: Out<'_, P>) {
        let chosen = self.log().chosen();
        let leader = self.leader_mut();
        let has_progressed = leader.chosen_at_timeout != chosen;
        leader.chosen_at_timeout = chosen;
        leader.stalls = if has_progressed { 0 } else { leader.stalls + 1 };
        out.push(Action::RestartTimer);
        if leader.stalls > STALLS_MAX {
            mark(Mark::LeaderGivesUp);
            let ballot = leader.ballot;
            self.resign(ballot, out);
        } else if !has_progressed {
            mark(Mark::ProgressStalled);
            self.stop_waiting_for_silent_voters();
            self.count_votes(out);
            self.resend_unacknowledged(out);
        }
    }

    /// Lets witnesses substitute for the other full voters that have acknowledged no slot in flight.
    fn stop_waiting_for_silent_voters(&mut self) {
        let chosen = self.log().chosen();
        let Role::Leader(leader) = &mut self.role else { return };
        for (index, member) in self.electorate.voters.iter().enumerate() {
            let peer = &mut leader.peers[index];
            let is_other_full_voter = Some(*member) != self.electorate.me && !peer.witness;
            if is_other_full_voter && peer.acked <= chosen {
                peer.unavailable = true;
            }
        }
    }

    /// Resends the commit index and the unacknowledged Accepts, which may have been lost.
    fn resend_unacknowledged(&mut self, out: Out<'_, P>) {
        let Role::Leader(leader) = &self.role else { return };
        // The `stalled` flag lifts a lagging voter's catch-up rate limit.
        let message = leader.commit_message(self.log().chosen(), self.low);
        self.broadcast(&message, out);
        for index in 0..self.electorate.voters.len() {
            let leader = self.leader_mut();
            let peer = leader.peers[index];
            if peer.flow != Flow::Paused && peer.acked < leader.proposed {
                self.rewind(index, peer.acked.next(), out);
            }
        }
    }

    /// The commit index for followers' [`Replica::receive_hint`], if this replica leads and has nothing in flight.
    pub fn hint(&self) -> Option<Hint> {
        self.hint_in_flight().filter(|hint| hint.chosen == self.log().last())
    }

    /// Like [`Replica::hint`], also while values are in flight.
    pub fn hint_in_flight(&self) -> Option<Hint> {
        let Role::Leader(leader) = &self.role else { return None };
        Some(Hint { ballot: leader.ballot, first: leader.first, chosen: self.log().chosen() })
    }

    /// For an idle group: announces a changed commit index or low watermark, and persists the leader's own chosen
    /// prefix. `again` repeats the last announcement, in case it was lost. Returns true once the group is quiescent:
    /// all voters have persisted the whole chosen prefix.
    pub fn heartbeat(&mut self, again: bool, out: Out<'_, P>) -> bool {
        if self.electorate.has_witnesses() && matches!(self.role, Role::Leader(_)) {
            // A voter may have become unavailable, and witnesses must substitute for it.
            self.count_votes(out);
        }
        let chosen = self.log().chosen();
        let low = self.low;
        let Role::Leader(leader) = &mut self.role else { return true };
        if again {
            mark(Mark::AnnouncedAgain);
        }
        let announcement = Announcement { chosen, low };
        if again || leader.announced != announcement {
            leader.announced = announcement;
            let message = leader.commit_message(chosen, low);
            self.broadcast(&message, out);
        }
        if self.chosen_recorded < chosen {
            let seq = self.persist(Record::Chosen, out);
            // Once this WAL record is durable, so are the leader's votes for all slots proposed so far.
            let leader = self.leader_mut();
            leader.pending_votes.push_back(PendingVote { record: seq, slot: leader.proposed, chosen });
        }
        low == chosen && self.log().last() == chosen
    }

    /// Appends a vote to the WAL again, unchanged, because its segment is about to be reclaimed, or so that a WAL
    /// that is closing has two copies.
    ///
    /// # Panics
    /// If the slot is chosen or empty.
    pub fn append_again(&mut self, slot: Slot, out: Out<'_, P>) {
        assert!(slot > self.log().chosen(), "a chosen slot needs no vote");
        let entry = self.log().get(slot).expect("the caller checked that the slot is in memory");
        let ballot = entry.accepted;
        let value = entry.value.clone();
        assert!(ballot <= self.promised(), "an accept at {ballot} promises it");
        let first = match &self.role {
            // The record may later be sent from its new location. With a different `first`, the receiver would
            // acknowledge the earlier slots too.
            Role::Leader(leader) if leader.ballot == ballot => leader.first,
            // Only the leader of a ballot sends its Accepts.
            _ => slot,
        };
        self.persist(Record::Accept { slot, ballot, first, value }, out);
    }

    pub(crate) fn leader_mut(&mut self) -> &mut Leader {
        match &mut self.role {
            Role::Leader(leader) => leader,
            Role::Candidate(_) | Role::Follower => unreachable!("only a leader gets here"),
        }
    }
}
