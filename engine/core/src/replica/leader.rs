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
use crate::steady::AcceptHeader;
use crate::value::{Body, Payload, Value};

/// A leader steps down after more than this many consecutive timeouts without progress.
const STALLS_MAX: u32 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Flow {
    /// Accepts are sent as they are proposed.
    Streaming,
    /// The connection is down or full.
    Paused,
    /// The peer needs slots that precede this ballot or have left the leader's memory, and requests them itself.
    CatchingUp,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Peer {
    acked: Slot,
    stable: Slot,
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

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[repr(C)]
pub(crate) struct Leader {
    // Ordered by use: see `HOT_BYTES`.
    pub(crate) ballot: Ballot,
    /// Whether this leader's epoch start (its initial no-op) is chosen.
    pub(crate) open: bool,
    /// This leader has proposed a configuration, so it may propose nothing more at its ballot.
    pub(crate) configuration_proposed: bool,
    stalls: u32,
    /// The configuration to propose when nothing is in flight.
    pub(crate) next_configuration: Option<Box<Configuration>>,
    /// The last slot proposed at this ballot. While adopted values are being re-proposed, the log may hold later slots
    /// from older ballots, which must not be sent yet.
    proposed: Slot,
    unchosen_bytes: u64,
    peers: Peers,
    /// The leader's own votes that are not durable yet: record, slot, and the chosen prefix that the record carries.
    pending_votes: Queue<(RecordSeq, Slot, Slot)>,
    first: Slot,
    /// As in the [`Config`].
    window_slots: u64,
    window_bytes: u64,

    epoch_start: Slot,
    announced: (Slot, Slot),
    chosen_at_timeout: Slot,
}

impl Leader {
    /// The leading bytes of this struct that a slot touches.
    pub(crate) const HOT_BYTES: usize = core::mem::offset_of!(Self, epoch_start);

    pub(crate) fn new(ballot: Ballot, first: Slot, electorate: &Electorate, config: &Config) -> Self {
        let peer = |member: &MemberId| Peer {
            // Everything below `first` is chosen, so every peer counts as having acknowledged it.
            acked: first.prev(),
            stable: Slot::ZERO,
            next: first,
            flow: Flow::Streaming,
            witness: electorate.is_witness(*member),
            unavailable: false,
        };
        Self {
            ballot,
            open: false,
            first,
            epoch_start: first,
            next_configuration: None,
            configuration_proposed: false,
            proposed: first.prev(),
            peers: Vec::from_iter(electorate.voters.iter().map(peer))
                .try_into()
                .map_or_else(Peers::Other, Peers::Three),
            window_slots: config.window_slots,
            window_bytes: config.window_bytes,
            pending_votes: Queue::default(),
            unchosen_bytes: 0,
            announced: (Slot::ZERO, Slot::ZERO),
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
        for (index, peer) in self.peers.iter_mut().enumerate().filter(|(index, peer)| is_stream(*index, peer)) {
            peer.next = slot.next();
            streams |= 1 << index;
        }
        Some(streams)
    }

    pub(crate) fn pause(&mut self, index: usize) {
        self.peers[index].flow = Flow::Paused;
        self.peers[index].unavailable = true;
    }

    /// The highest slot that a quorum has acknowledged.
    #[inline(always)]
    fn quorum_acked(&self, quorum: usize, has_witnesses: bool) -> Slot {
        let acked = self.acked_by(quorum, |_| true);
        // Without witnesses, every acknowledgement implies a stored payload.
        if has_witnesses { acked.min(self.payloads_stored_through(quorum)) } else { acked }
    }

    /// The highest slot acknowledged by `voters` of the peers that `counts` selects.
    #[inline(always)]
    fn acked_by(&self, voters: usize, counts: impl Fn(&Peer) -> bool) -> Slot {
        let acked_by = |peers: &[Peer]| {
            let acked = || peers.iter().filter(|peer| counts(peer)).map(|peer| peer.acked);
            acked().filter(|slot| acked().filter(|other| other >= slot).count() >= voters).fold(Slot::ZERO, Slot::max)
        };
        // With a known length, the loops become a few comparisons.
        match &self.peers {
            Peers::Three(peers) => acked_by(peers),
            Peers::Other(peers) => acked_by(peers),
        }
    }

    /// The highest slot whose payload enough non-witness voters store (see the module docs). Nothing above it is chosen
    /// or sent to witnesses.
    fn payloads_stored_through(&self, quorum: usize) -> Slot {
        let available = self.peers.iter().filter(|peer| !peer.witness && !peer.unavailable).count();
        self.acked_by(available.clamp(1, quorum), |peer| !peer.witness)
    }

    /// The last proposed slot that a peer may be sent.
    fn to_send(&self, peer: &Peer, quorum: usize) -> Slot {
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
        let recipients = self.propose_next(|seq, record| record.persist_batch(seq, &payload, out));
        let value = Value { origin: ballot, body: Body::Batch(payload) };
        if let Some(recipients) = recipients {
            let message = Message::Accept { ballot, first, slot, chosen: self.log().chosen(), value };
            out.extend(
                recipients.map(|index| Action::Send { to: self.electorate.voters[index], message: message.clone() }),
            );
        } else {
            self.propose_at(slot, value, out);
        }
        slot
    }

    pub(crate) fn propose_at(&mut self, slot: Slot, value: Value<P>, out: Out<'_, P>) {
        self.accept_own(slot, |seq, record| record.persist(seq, value, out));
        for index in 0..self.electorate.voters.len() {
            self.send_accepts(index, out);
        }
    }

    #[inline(always)]
    pub(crate) fn accept_own(&mut self, slot: Slot, append: impl FnOnce(RecordSeq, AcceptHeader) -> Value<P>) {
        let Leader { ballot, first, proposed, .. } = *self.leader_mut();
        assert!(slot == proposed.next(), "slots are proposed in order");
        let (seq, record) = self.next_accept(ballot, first, slot);
        let value = append(seq, record);
        let chosen = self.log().chosen();
        debug_assert!(!value.is_stub(), "a value is proposed with its payload");
        let leader = self.leader_mut();
        leader.proposed = slot;
        leader.unchosen_bytes += value.bytes();
        leader.pending_votes.push_back((seq, slot, chosen));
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
        let to_send = leader.to_send(&leader.peers[index], quorum);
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
        while peer.next <= to_send {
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

    pub(crate) fn on_expected(&mut self, from: MemberId, ballot: Ballot, next: Slot, out: Out<'_, P>) {
        let index = self.electorate.index_of(from);
        let Role::Leader(leader) = &mut self.role else { return };
        let peer = &leader.peers[index];
        if leader.ballot == ballot && peer.flow != Flow::Paused && next < peer.next {
            mark(Mark::ExpectedRewinds);
            self.rewind(index, next, out);
        }
    }

    pub(crate) fn on_accepted(&mut self, from: MemberId, ballot: Ballot, up_to: Slot, stable: Slot, out: Out<'_, P>) {
        if let Some(tally) = self.count_vote(from, ballot, up_to, stable) {
            return out.extend(tally.action());
        }
        let index = self.electorate.index_of(from);
        if !self.record_vote(index, ballot, up_to, stable) {
            return;
        }
        let resume = self.leader_mut().is_catching_up(index);
        let next = self.leader_mut().peers[index].acked.next();
        self.count_votes(out);
        if resume && matches!(self.role, Role::Leader(_)) {
            mark(Mark::PeerResumes);
            self.rewind(index, next, out);
        }
    }

    /// Returns whether the vote is for this leader's proposals.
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
        peer.unavailable &= peer.acked < chosen;
        self.update_low();
        true
    }

    pub(crate) fn own_durable(&mut self, seq: RecordSeq, out: Out<'_, P>) {
        if self.record_own_votes(seq) {
            self.count_votes(out);
        }
    }

    /// Returns whether any vote has become durable.
    #[inline(always)]
    pub(crate) fn record_own_votes(&mut self, seq: RecordSeq) -> bool {
        let index = self.electorate.own_index();
        let leader = self.leader_mut();
        let mut advanced = false;
        while let Some((record, slot, chosen)) = leader.pending_votes.front().copied()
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

    fn choose_acknowledged(&mut self, out: Out<'_, P>) {
        let Some(up_to) = self.take_acknowledged() else { return };
        self.choose(up_to, out);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.open |= up_to >= leader.epoch_start && !leader.configuration_proposed;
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
        let full = |peer: &&Peer| !peer.witness && peer.acked >= up_to;
        if self.leader_mut().peers.iter().filter(full).count() < quorum {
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

    #[inline]
    fn update_low(&mut self) {
        let low = self.low;
        let mut stable = self.leader_mut().peers.iter().map(|peer| peer.stable);
        self.low = stable.try_fold(Slot(u64::MAX), |min, slot| (slot > low).then(|| min.min(slot))).unwrap_or(low);
    }

    pub(crate) fn on_reject(&mut self, ballot: Ballot, promised: Ballot, out: Out<'_, P>) {
        if promised <= ballot || promised.round() > self.round_seen.saturating_add(Ballot::ROUND_JUMP_MAX) {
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

    pub(crate) fn on_progress_timeout(&mut self, out: Out<'_, P>) {
        let chosen = self.log().chosen();
        let leader = self.leader_mut();
        let progress = leader.chosen_at_timeout != chosen;
        leader.chosen_at_timeout = chosen;
        leader.stalls = if progress { 0 } else { leader.stalls + 1 };
        out.push(Action::RestartTimer);
        if leader.stalls > STALLS_MAX {
            mark(Mark::LeaderGivesUp);
            let ballot = leader.ballot;
            self.resign(ballot, out);
        } else if !progress {
            mark(Mark::ProgressStalled);
            // Messages may have been lost: resend them, and stop waiting for unresponsive voters.
            let own = self.electorate.me;
            for (index, member) in self.electorate.voters.iter().enumerate() {
                let Role::Leader(leader) = &mut self.role else { break };
                let peer = &mut leader.peers[index];
                peer.unavailable |= Some(*member) != own && peer.acked <= chosen && !peer.witness;
            }
            self.count_votes(out);
            let chosen = self.log().chosen();
            let low = self.low;
            let Role::Leader(leader) = &self.role else { return };
            // The `stalled` flag lifts a lagging voter's catch-up rate limit.
            let message = leader.commit_message(chosen, low);
            self.broadcast(&message, out);
            for index in 0..self.electorate.voters.len() {
                let leader = self.leader_mut();
                let peer = leader.peers[index];
                if peer.flow != Flow::Paused && peer.acked < leader.proposed {
                    self.rewind(index, peer.acked.next(), out);
                }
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
        if again || leader.announced != (chosen, low) {
            leader.announced = (chosen, low);
            let message = leader.commit_message(chosen, low);
            self.broadcast(&message, out);
        }
        if self.chosen_recorded < chosen {
            let seq = self.persist(Record::Chosen, out);
            // Once this WAL record is durable, so are the leader's votes for all slots proposed so far.
            let leader = self.leader_mut();
            leader.pending_votes.push_back((seq, leader.proposed, chosen));
        }
        low == chosen && self.log().last() == chosen
    }

    /// Appends a vote to the WAL again, unchanged, because its segment is about to be reclaimed.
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
