//! ReadIndex and lease reads: finds the index that a replica must have applied before it serves a read.
//!
//! A leader that holds a lease serves a linearizable read at once. Without a lease, it waits until a quorum has
//! confirmed its ballot in a round that started after the read arrived. One round serves all waiting groups and reads,
//! with one message per peer. A follower requests the read index from its leader, and waits until it has
//! applied that index.
//!
//! The way of a linearizable read, which must see every write that completed before the read arrived:
//!
//! 1. [`Reads::queue_index_read`] queues the read in its group.
//! 2. [`Reads::request_read_index`] labels the read with the number of the next round or request. That message has not
//!    been sent yet, so a response with this number or a higher one was produced after the read arrived.
//! 3. [`assign_read_indexes`] issues the read index at the leader. The lease or the confirmed round shows that no later
//!    leader had completed a write when the read arrived, so the leader's commit index covers all completed writes.
//! 4. `Shard::serve_index_reads` holds the read until the local state machine has applied the read index.
//!
//! Invariants:
//! - Reads are served after all inputs of a turn, using a clock sampled after the last input.
//! - A leader issues a read index only once its epoch start is chosen, and the index covers all slots it knows are
//!   chosen.
//! - A response counts only for reads that arrived before its request was sent.
//! - `waiting` counts the reads of all groups, and is at most `POINT_READS_MAX`.

use synod_core::Ballot;

use super::Reads;
use super::pacing::Pacing;
use crate::api::limits::POINT_READS_MAX;
use crate::api::reads::{Consistency, ReadError, ReadPoint};
use crate::codec::wire::read_index;
use crate::codec::wire::read_index::{LIST_ENTRIES_MAX, ListEntry, ListHeader};
use crate::marks::{Mark, mark};
use crate::shard::clients::ClientLiveness;
use crate::shard::context::Context;
use crate::shard::context::due::Part;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::group::apply_job::AtReadIndex;
use crate::shard::group::{Group, GroupKind};
use crate::shard::groups::Groups;
use crate::shard::leadership::Leadership;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// A ReadIndex or confirmation request without a response is resent after this long.
const RESEND_NS: u64 = 50_000_000;
/// How long a leader keeps a follower's ReadIndex request. The follower retries anyway.
const FOLLOWER_TIMEOUT_NS: u64 = 1_000_000_000;

/// The return address of a read.
pub(crate) enum IndexReadReply {
    /// A client's request.
    Client(RequestAddress),
    /// A follower's request.
    Peer(RequestAddress),
    /// A caller that needs only the read index.
    Callback(Box<dyn FnOnce(Result<ReadPoint, ReadError>) + Send>),
    /// A closure that reads the state machine.
    Query(Box<dyn FnOnce(AtReadIndex<'_>) + Send>),
    /// The shard itself, which checks that the group has committed its state machine's durable index.
    Audit(u64),
}

/// The request that a read is waiting on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadRequestSent {
    None,
    /// A round in which the voters confirm the leader's ballot. A resend changes only `sent_ns`.
    Voters {
        ballot: Ballot,
        round: u64,
        sent_ns: u64,
    },
    /// A ReadIndex request to the leader. A resend changes only `sent_ns`.
    Leader {
        number: u64,
        sent_ns: u64,
    },
}

/// A read index, and the ballot of the leader that issued it.
#[derive(Clone, Copy)]
pub(super) struct IssuedIndex {
    pub(super) index: u64,
    pub(super) ballot: Ballot,
}

/// A group's part in the next confirmation round.
#[derive(Debug)]
pub(super) struct RoundRequest {
    pub(super) group: GroupIdx,
    /// The leader also requests a lease promise.
    wants_promise: bool,
}

/// A ReadIndex request to a peer that may lead the group.
#[derive(Debug)]
pub(super) struct LeaderRequest {
    peer: PeerIdx,
    pub(super) group: GroupIdx,
    /// The leader must confirm its ballot with a quorum, even if it holds a lease.
    needs_quorum: bool,
}

/// A linearizable read that waits for its read index.
pub(crate) struct IndexRead {
    pub(super) consistency: Consistency,
    pub(super) until_ns: u64,
    pub(super) sent: ReadRequestSent,
    pub(super) read_index: Option<IssuedIndex>,
    pub(super) client: ClientLiveness,
    pub(super) reply: IndexReadReply,
}

impl IndexRead {
    pub(crate) fn new(consistency: Consistency, until_ns: u64, client: ClientLiveness, reply: IndexReadReply) -> Self {
        Self { consistency, until_ns, sent: ReadRequestSent::None, read_index: None, client, reply }
    }

    /// Whether the read's consistency level needs a read index, and no leader has issued one yet.
    fn lacks_read_index(&self) -> bool {
        self.read_index.is_none() && matches!(self.consistency, Consistency::Linearizable | Consistency::Quorum)
    }
}

/// All waiting linearizable reads of a shard.
#[derive(Debug)]
pub(crate) struct IndexReads {
    /// The groups with waiting reads.
    pub(super) groups: Vec<GroupIdx>,
    pub(super) waiting: usize,
    /// The number of the next confirmation round or ReadIndex request.
    pub(super) next: u64,
    /// The groups in the next confirmation round.
    pub(super) round: Vec<RoundRequest>,
    /// The ReadIndex requests to send.
    pub(super) forward: Vec<LeaderRequest>,
    pacing: Pacing,
}

impl Default for IndexReads {
    fn default() -> Self {
        Self {
            groups: Vec::new(),
            waiting: 0,
            next: 1,
            round: Vec::new(),
            forward: Vec::new(),
            pacing: Pacing::default(),
        }
    }
}

impl Reads {
    /// Adds a read to the group's waiting reads. The caller has checked the limit.
    pub(super) fn queue_index_read(
        &mut self,
        idx: GroupIdx,
        mut read: IndexRead,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        if cx.config.quorum_reads && read.consistency == Consistency::Linearizable {
            read.consistency = Consistency::Quorum;
        }
        let reads = &mut self.groups[idx].index_reads;
        if reads.is_empty() {
            self.read_index.groups.push(idx);
        }
        reads.push(read);
        cx.due.mark(Part::Reads);
        debug_assert!(self.read_index.waiting < POINT_READS_MAX);
        self.read_index.waiting += 1;
        self.subscribe_to_hints(idx, cx, groups, peers);
    }

    /// Starts a read for the shard's own use. Returns false if too many reads wait: half of the limit is left for callers.
    pub(crate) fn start_own_read(
        &mut self,
        idx: GroupIdx,
        until_ns: u64,
        reply: IndexReadReply,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) -> bool {
        let has_room = self.read_index.waiting < POINT_READS_MAX / 2;
        if has_room {
            let read = IndexRead::new(Consistency::Quorum, until_ns, ClientLiveness::default(), reply);
            self.queue_index_read(idx, read, cx, groups, peers);
        }
        has_room
    }

    /// A state machine may start ahead of its replica's log, after a power failure or a lost WAL, but not ahead of its group.
    pub(crate) fn audit_machine(&mut self, idx: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        if let Some(index) = groups[idx].machine_beyond_log() {
            self.start_own_read(idx, u64::MAX, IndexReadReply::Audit(index), cx, groups, peers);
        }
    }

    /// Schedules the requests that waiting reads need: a confirmation round on the leader, otherwise a ReadIndex
    /// request.
    pub(super) fn request_read_index(
        &mut self,
        group: &Group,
        reads: &mut [IndexRead],
        by_lease: bool,
        cx: &Context,
        peers: &Peers,
        leadership: &mut Leadership,
    ) {
        let Some(ballot) = group.replica.epoch() else {
            return self.request_from_leader(group, reads, cx, peers);
        };
        let mut is_due = false;
        let mut wants_promise = by_lease;
        for read in reads.iter_mut().filter(|read| read.lacks_read_index()) {
            wants_promise |= read.consistency == Consistency::Linearizable;
            match &mut read.sent {
                // Keep the round number: a later round also confirms an earlier read.
                ReadRequestSent::Voters { ballot: sent_ballot, sent_ns, .. } if *sent_ballot == ballot => {
                    is_due |= restart_if_overdue(sent_ns, cx.now_ns);
                }
                // The read waits for a round that is yet to be sent. A round in flight may predate the read.
                sent => {
                    *sent = ReadRequestSent::Voters { ballot, round: self.read_index.next, sent_ns: cx.now_ns };
                    self.read_index.pacing.add_read();
                    is_due = true;
                }
            }
        }
        wants_promise &= leadership.may_lease(group, peers);
        if wants_promise && let Some(lease) = leadership.lease_state(group, peers) {
            // Renew a lease in use before the voters' promises expire.
            is_due = lease.request_promises(is_due, cx.now_ns);
        }
        if is_due {
            self.read_index.round.push(RoundRequest { group: group.idx, wants_promise });
        }
    }

    /// On a replica that cannot issue a read index: schedules a ReadIndex request for the reads that need one.
    fn request_from_leader(&mut self, group: &Group, reads: &mut [IndexRead], cx: &Context, peers: &Peers) {
        let leaders = possible_leaders(group, peers);
        if leaders.is_empty() {
            return;
        }
        let mut is_due = false;
        let mut needs_quorum = false;
        for read in reads.iter_mut().filter(|read| read.lacks_read_index()) {
            if matches!(read.reply, IndexReadReply::Peer(..)) {
                // The requesting follower finds the new leader itself.
                continue;
            }
            needs_quorum |= read.consistency == Consistency::Quorum;
            match &mut read.sent {
                ReadRequestSent::Leader { sent_ns, .. } => is_due |= restart_if_overdue(sent_ns, cx.now_ns),
                // The read waits for a request that is yet to be sent. A request in flight may predate the read.
                sent => {
                    *sent = ReadRequestSent::Leader { number: self.read_index.next, sent_ns: cx.now_ns };
                    self.read_index.pacing.add_read();
                    is_due = true;
                }
            }
        }
        if is_due {
            mark(Mark::PointForwarded);
            let requests = leaders.into_iter().map(|peer| LeaderRequest { peer, group: group.idx, needs_quorum });
            self.read_index.forward.extend(requests);
        }
    }

    /// When the pending confirmation and ReadIndex requests are due; `u64::MAX` if there are none.
    pub(crate) fn read_index_requests_due_ns(&self) -> u64 {
        let IndexReads { round, forward, pacing, .. } = &self.read_index;
        if round.is_empty() && forward.is_empty() { u64::MAX } else { pacing.next_ns() }
    }

    /// Sends the pending confirmation and ReadIndex requests: one message per peer and kind.
    pub(crate) fn send_read_index_requests(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        if cx.now_ns < self.read_index_requests_due_ns() {
            return;
        }
        self.read_index.pacing.on_sent(cx.now_ns);
        let header = ListHeader { number: self.read_index.next, sent_ns: cx.now_ns, grant_id: 0 };
        // Reads that arrive from now on get a higher number, so the responses to these messages do not serve them.
        self.read_index.next += 1;
        // Each turn of a pause may have added a group again. The strongest request stays.
        let mut round = std::mem::take(&mut self.read_index.round);
        round.sort_unstable_by_key(|request| (request.group, !request.wants_promise));
        round.dedup_by_key(|request| request.group);
        let entry_if_leading = |request: &RoundRequest| {
            let group = &groups[request.group];
            let ballot = group.replica.epoch()?;
            Some((request.group, ListEntry { uid: group.ids.uid, ballot, number: u64::from(request.wants_promise) }))
        };
        let round: Vec<(GroupIdx, ListEntry)> = round.iter().filter_map(entry_if_leading).collect();
        for peer in peers.indexes() {
            let shared = round.iter().filter(|(idx, _)| peers.peer_has_replica(&groups[*idx], peer));
            let entries: Vec<ListEntry> = shared.map(|(_, entry)| *entry).collect();
            push_list(peer, read_index::ROUND, &header, &entries, peers);
        }
        let mut forward = std::mem::take(&mut self.read_index.forward);
        forward.sort_unstable_by_key(|request| (request.group, request.peer, !request.needs_quorum));
        forward.dedup_by_key(|request| (request.group, request.peer));
        for peer in peers.indexes() {
            let requests = forward.iter().filter(|request| request.peer == peer);
            let entry = |request: &LeaderRequest| ListEntry {
                uid: groups[request.group].ids.uid,
                ballot: Ballot::ZERO,
                number: u64::from(request.needs_quorum),
            };
            let entries: Vec<ListEntry> = requests.map(entry).collect();
            push_list(peer, read_index::READ_INDEX, &header, &entries, peers);
        }
    }

    /// Handles a follower's ReadIndex requests.
    pub(super) fn on_read_index_request(
        &mut self,
        peer: PeerIdx,
        header: ListHeader,
        entries: impl Iterator<Item = ListEntry>,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        // Respond on this connection only: a restarted peer reuses request numbers.
        let Some(connection) = peers[peer].connection else { return };
        for entry in entries {
            let Some(idx) = groups.find_uid(entry.uid) else { continue };
            // No response is needed: the follower retries, possibly with another node.
            if groups[idx].leader_node() != Some(cx.node) || self.read_index.waiting >= POINT_READS_MAX || cx.stopping {
                continue;
            }
            // The follower's request waits like a local read, so the same lease or round must cover it.
            let needs_quorum = entry.number == 1;
            let consistency = if needs_quorum { Consistency::Quorum } else { Consistency::Linearizable };
            let reply = IndexReadReply::Peer(RequestAddress { connection, request: header.number });
            let read = IndexRead::new(consistency, cx.now_ns + FOLLOWER_TIMEOUT_NS, ClientLiveness::default(), reply);
            self.queue_index_read(idx, read, cx, groups, peers);
        }
    }
}

/// Restarts the timer of an overdue request. Returns whether the request must be resent.
fn restart_if_overdue(sent_ns: &mut u64, now_ns: u64) -> bool {
    let is_overdue = *sent_ns + RESEND_NS <= now_ns;
    if is_overdue {
        *sent_ns = now_ns;
    }
    is_overdue
}

/// The last applied index. A catalog's commands have no indexes, so its reads count slots.
pub(super) fn read_position(group: &Group) -> u64 {
    if group.kind == GroupKind::Catalog { group.apply.slot.0 } else { group.apply.next_index - 1 }
}

/// On the leader, assigns a read index to reads covered by the lease or a confirmed round. Returns whether any read
/// used the lease.
pub(super) fn assign_read_indexes(
    group: &Group,
    reads: &mut [IndexRead],
    cx: &Context,
    peers: &Peers,
    leadership: &Leadership,
) -> bool {
    // A leader has an epoch only once its epoch start is chosen. Its chosen prefix then includes every slot that an
    // earlier leader has acknowledged.
    let Some(ballot) = group.replica.epoch() else { return false };
    // The read index is taken from the apply state, which must therefore include every chosen slot.
    if group.apply.slot != group.replica.log().chosen() {
        return false;
    }
    let leased = leadership.holds_lease(group, cx, peers);
    let confirmed = leadership.confirmed_round(group, peers);
    let mut by_lease = false;
    for read in reads.iter_mut().filter(|read| read.read_index.is_none()) {
        match (read.consistency, read.sent) {
            (Consistency::Stale | Consistency::AtLeast(_), _) => continue,
            // This leader was elected after its state machine was opened, and has not committed an entry yet.
            _ if matches!(read.reply, IndexReadReply::Audit(_)) => {}
            // While the lease holds, no other leader can be elected.
            (Consistency::Linearizable, _) if leased => {
                mark(Mark::LeaseRead);
                by_lease = true;
            }
            // After the read arrived, a phase-2 quorum still had not promised a higher ballot. Every election needs
            // one of these voters, so no later leader existed when the read arrived.
            (_, ReadRequestSent::Voters { ballot: sent_ballot, round, .. })
                if sent_ballot == ballot && round <= confirmed =>
            {
                mark(Mark::QuorumRead);
            }
            _ => continue,
        }
        read.read_index = Some(IssuedIndex { index: read_position(group), ballot });
    }
    by_lease
}

/// The peers to send a ReadIndex request to. A voter uses its leader. A non-voter follows no leader and asks all
/// replicas; only the leader responds.
pub(crate) fn possible_leaders(group: &Group, peers: &Peers) -> Vec<PeerIdx> {
    let replica = &group.replica;
    if replica.votes() {
        return replica.leader().and_then(|ballot| peers.peer_of(group, ballot.member())).into_iter().collect();
    }
    peers.replica_peers(group).into_iter().filter(|peer| peers[*peer].connection.is_some()).collect()
}

/// Queues ReadIndex or confirmation items for a peer, in as many wire frames as needed: none if there are no items.
pub(super) fn push_list(peer: PeerIdx, kind: u8, header: &ListHeader, entries: &[ListEntry], peers: &mut Peers) {
    for entries in entries.chunks(LIST_ENTRIES_MAX) {
        peers.push_wire_frame(peer, kind, &read_index::encode(header, entries));
    }
}

#[cfg(test)]
mod tests;
