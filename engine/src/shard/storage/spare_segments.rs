//! Preallocates spare WAL segments, and handles a full or stalled disk.
//!
//! Invariants:
//! - No more spare segments are requested than configured.
//! - On a nearly full disk, user values never consume the space reserved for reclaiming space.

use synod_core::{Body, Message};

use super::Storage;
use super::retention::largest_group;
use crate::marks::{Mark, mark};
use crate::planted::{Bug, is};
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::state::kind::releases_entries;
use crate::state::payload::Payload;

/// If a WAL write stalls this long, the shard stops sending heartbeats so that other nodes take over leadership.
const WAL_STUCK_NS: u64 = 500_000_000;
/// How often preallocation is retried on a full disk.
pub(super) const RETRY_PREALLOCATION_NS: u64 = 1_000_000_000;
/// How long disk space stays reserved after the disk was full, regardless of free space, which ignores quotas.
const RESERVE_AFTER_FULL_NS: u64 = 60_000_000_000;
/// After a restart, one spare segment is preallocated per this interval.
pub(crate) const SPARE_EVERY_NS: u64 = 1_000_000_000;

/// Spare segments and disk space state.
#[derive(Default, Debug)]
pub(super) struct SpareSegments {
    /// The target number of spare segments, the number requested so far, and when to request the next.
    target: usize,
    requested: usize,
    next_ns: u64,
    /// When to retry preallocation on a full disk.
    pub(super) retry_ns: u64,
    /// Since when the WAL has had no open segment.
    closed_since_ns: Option<u64>,
    /// The disk counts as nearly full until this time.
    reserve_until_ns: u64,
    /// Whether the disk might not hold all the WAL frames that fit in memory.
    is_low_on_space: bool,
    /// Whether any peer's disk was full at the last tick.
    any_peer_full: bool,
}

impl Storage {
    /// Opens the WAL, with a `target` number of spare segments. Only a new WAL preallocates them all at once.
    pub(crate) fn open_wal(&mut self, target: usize) {
        let requested = if self.wal_end.recovered_end == 0 { target } else { 0 };
        (self.spares.target, self.spares.requested) = (target, requested);
        self.writer.start(&mut self.disk_ops);
        self.writer.prepare_ahead(requested, &mut self.disk_ops);
    }

    /// Handles a report of free disk space, measured after a preallocation. A follower can fill its spare segments
    /// before the next preallocation fails, so it must start enforcing the reserve earlier.
    pub(crate) fn on_free_space(&mut self, bytes: u64, cx: &Context) {
        let segments = (self.memory.pool_bytes() as u64).div_ceil(self.writer.segment_capacity()) + 1;
        let needed = segments * self.writer.segment_bytes() * cx.shards as u64;
        self.spares.is_low_on_space = bytes < needed && !is(Bug::FreeSpaceIsIgnored);
    }

    /// Whether the WAL has stalled. Such a node must not remain leader.
    pub(crate) fn wal_stuck(&self, cx: &Context) -> bool {
        self.frames.in_flight.front().is_some_and(|f| cx.now_ns > f.submitted_ns + WAL_STUCK_NS)
            || self.spares.closed_since_ns.is_some_and(|since| cx.now_ns > since + WAL_STUCK_NS)
    }

    /// Adds spare segments one at a time after a restart. Writing them all at once would starve catch-up, and other
    /// shards' WALs on the same disk.
    pub(crate) fn replenish_spares(&mut self, cx: &Context, peers: &Peers) {
        self.spares.any_peer_full = peers.iter().any(|peer| peer.disk_full);
        self.spares.closed_since_ns = match self.writer.open_generation() {
            Some(_) => None,
            None => self.spares.closed_since_ns.or(Some(cx.now_ns)),
        };
        assert!(self.spares.requested <= self.spares.target, "no more spare segments are requested than configured");
        if self.spares.requested < self.spares.target && cx.now_ns >= self.spares.next_ns {
            (self.spares.requested, self.spares.next_ns) = (self.spares.requested + 1, cx.now_ns + SPARE_EVERY_NS);
            self.writer.prepare_ahead(self.spares.requested, &mut self.disk_ops);
        }
    }

    /// Whether to leave leadership of a group to a peer, because this node's disk is full and the peer's is not.
    pub(crate) fn yields_leadership(&self, group: &Group, cx: &Context, peers: &Peers) -> bool {
        let may_lead = |peer: &Peer| !cx.config.is_witness(peer.node) && peer.connection.is_some() && !peer.lost;
        let has_room = |peer: &Peer| may_lead(peer) && !peer.disk_full;
        self.writer.out_of_space().is_some()
            && peers.replica_peers(group).into_iter().any(|peer| has_room(&peers[peer]))
    }

    /// Whether other leaders' values must leave the reserve free. With ample space, queueing them for the next segment is
    /// cheaper than retransmission.
    pub(crate) fn keeps_reserve(&self, cx: &Context) -> bool {
        self.spares.is_low_on_space || cx.now_ns < self.spares.reserve_until_ns
    }

    /// Whether the disk has space for a message's value; if not, the sender retransmits it. The last segment of a full
    /// disk is reserved for records that free space: catalog commands, truncations, membership changes, summaries, and the
    /// next startup.
    pub(crate) fn has_disk_for(&self, group: &Group, message: &Message<Payload>, cx: &Context) -> bool {
        if !self.keeps_reserve(cx) || is(Bug::FollowersTakeTheReserve) {
            return true;
        }
        let (Message::Accept { slot, value, .. } | Message::Learned { slot, value, .. }) = message else { return true };
        let Body::Batch(batch) = &value.body else { return true };
        if !group.kind.is_user_group() || releases_entries(batch.header().client) || *slot <= group.replica.log().last()
        {
            return true;
        }
        // The spare segment is opened as soon as the current one fills, so part of the current one is reserved too.
        let reserve = self.writer.segment_capacity() + self.writer.frame_bytes_max() as u64 / 4;
        let needed = self.frames.open_bytes() as u64 + u64::from(batch.header().bytes);
        let has_room = self.writer.room_bytes() >= reserve + needed;
        if !has_room {
            mark(Mark::ValueLeftForReserve);
        }
        has_room
    }

    /// Whether full disks leave a group without a write quorum.
    pub(crate) fn voters_are_full(&self, group: &Group, peers: &Peers) -> bool {
        if !self.spares.any_peer_full {
            return false;
        }
        let replica = &group.replica;
        let voters = &replica.configuration().voters;
        let is_voter =
            |peer: &&Peer| voters.iter().any(|voter| voter.node == peer.node) && peers.is_counterpart(group, peer);
        let up = || peers.iter().filter(is_voter).filter(|peer| peer.is_up());
        up().any(|peer| peer.disk_full) && 1 + up().filter(|peer| !peer.disk_full).count() < replica.quorums().phase_2
    }

    /// Reports transitions into and out of the disk-full state.
    pub(super) fn report_disk_full(&mut self, was_full: bool, cx: &Context, groups: &Groups) {
        match self.writer.out_of_space() {
            Some(cause) if !was_full => {
                (self.spares.retry_ns, self.spares.reserve_until_ns) = (cx.now_ns + RETRY_PREALLOCATION_NS, u64::MAX);
                let (largest, bytes) = largest_group(groups).unwrap_or_default();
                tracing::error!(
                    %cause,
                    largest_group = largest,
                    holds_mib = bytes >> 20,
                    "disk full: no room for a further segment of the WAL. Proposals are rejected until you free disk \
                     space or trim entries that are no longer needed (`synod trim`)"
                );
                cx.emit_event(Event::DiskFull { shard: cx.shard });
            }
            None if was_full => {
                self.spares.reserve_until_ns = cx.now_ns + RESERVE_AFTER_FULL_NS;
                tracing::info!("there is room for the log again");
                cx.emit_event(Event::DiskHasRoom { shard: cx.shard });
            }
            _ => {}
        }
    }
}
