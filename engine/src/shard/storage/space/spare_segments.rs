//! Sizes the reserve and its spare segments, and handles a full disk.
//!
//! Invariant: the spare segments hold the *reserve*, which the [ledger](crate::shard::storage::wal::ledger) keeps from data.

use std::collections::BTreeMap;

use synod_core::Slot;

use super::Space;
use crate::api::limits::SUMMARY_SPACING;
use crate::api::outcome::Overload;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::shard::storage::account::state_overhead;
use crate::shard::storage::summaries::summaries_bytes;
use crate::shard::storage::wal::Wal;

/// How often preallocation is retried on a full disk.
const RETRY_PREALLOCATION_NS: u64 = 1_000_000_000;
/// After a restart, one spare segment is preallocated per this interval.
pub(crate) const SPARE_EVERY_NS: u64 = 1_000_000_000;

/// Spare segments and disk space state.
#[derive(Default, Debug)]
pub(super) struct SpareSegments {
    /// The target number of spare segments, the number requested so far, and when to request the next.
    target: usize,
    requested: usize,
    next_ns: u64,
    /// By segment, the size of the values that its summaries are the first to cover.
    summarized: BTreeMap<u64, u64>,
    /// The disk was last reported as full.
    is_reported_full: bool,
    /// When to retry preallocation on a full disk.
    retry_ns: u64,
    /// Whether other shards may lack a segment on this disk.
    is_contended: bool,
    /// Whether the WAL is about to take the space of the checkpoints that would shorten it.
    crowds_checkpoints: bool,
    /// Whether any peer was out of space at the last tick.
    any_peer_full: bool,
}

impl Space {
    /// Opens the WAL, with a `target` number of spare segments. Only a new WAL preallocates them all at once.
    pub(crate) fn open_wal(&mut self, target: usize, groups: &Groups, wal: &mut Wal) {
        for group in groups.iter() {
            let anchors = &group.retention.anchors;
            for (previous, anchor) in anchors.iter().zip(anchors.iter().skip(1)) {
                self.count_summarized(group, previous.slot, anchor.slot, anchor.location.generation, wal);
            }
        }
        self.size_reserve(groups, wal);
        let requested = if wal.recovered_end() == 0 { target } else { 0 };
        self.spares.target = target;
        self.spares.requested = requested;
        wal.start_writing();
        wal.prepare_ahead(requested);
    }

    /// Notes that a summary in a segment covers the slots after `from` up to `to`.
    pub(crate) fn count_summarized(&mut self, group: &Group, from: Slot, to: Slot, generation: u64, wal: &Wal) {
        *self.spares.summarized.entry(generation).or_default() += wal.value_bytes(group, from, to);
    }

    /// Adapts the reserve and the spare segments to the WAL's size.
    pub(crate) fn size_reserve(&mut self, groups: &Groups, wal: &mut Wal) {
        let capacity = wal.writer().segment_capacity();
        let size = wal.writer().bytes_live();
        // A segment is freed once the copies reach a summary of its last values. That is not the next summary if they
        // were in flight at the roll.
        self.spares.summarized = self.spares.summarized.split_off(&wal.oldest_generation());
        let overhang =
            self.spares.summarized.values().copied().fold(SUMMARY_SPACING * summaries_bytes(groups), u64::max);
        let overhang = overhang.min(size.saturating_sub(wal.writer().segment_bytes()));
        // All dead bytes may lie behind live segments, whose copies gain padding and apply states.
        let growth = size / wal.writer().segment_bytes() * (capacity / 32 + state_overhead(groups, wal));
        wal.reserve_for_compaction(capacity + overhang + growth);
    }

    /// Handles a report of free disk space, measured before and after a preallocation, and once a second.
    pub(crate) fn on_free_space(&mut self, bytes: u64, cx: &Context, groups: &Groups, wal: &mut Wal) {
        wal.enter_free_space(bytes, cx.shards);
        self.spares.crowds_checkpoints =
            bytes / 4 < wal.writer().bytes_live() && bytes < self.room_for_checkpoints(groups, wal) * cx.shards as u64;
        self.spares.is_contended = bytes < wal.writer().segment_bytes() * (cx.shards as u64 - 1);
        let crowds_shards = wal.ledger().is_low_on_space() && cx.shards > 1;
        if (crowds_shards || self.spares.crowds_checkpoints) && cx.started {
            wal.discard_surplus();
        }
    }

    /// The space for the next checkpoints, if the states grow with their logs, and for the WAL's growth meanwhile.
    fn room_for_checkpoints(&self, groups: &Groups, wal: &Wal) -> u64 {
        let next_bytes =
            |group: &Group| group.checkpoints.newest().map_or(0, |kept| kept.bytes) + group.retained_bytes();
        let sizes = groups.user_groups().filter(|group| group.role.has_checkpoints()).map(next_bytes);
        sizes.reduce(u64::saturating_add).map_or(0, |bytes| bytes + 2 * wal.writer().segment_bytes())
    }

    pub(crate) fn crowds_checkpoints(&self) -> bool {
        self.spares.crowds_checkpoints
    }

    /// Whether this shard should give its dead bytes back to a full disk, even if it has room itself.
    pub(crate) fn shares_full_disk(&self) -> bool {
        self.spares.is_contended
    }

    /// Adds spare segments one at a time after a restart. Writing them all at once would starve catch-up, and other
    /// shards' WALs on the same disk.
    pub(crate) fn replenish_spares(&mut self, cx: &Context, peers: &Peers, wal: &mut Wal) {
        wal.remember_full_disk(cx.now_ns);
        self.spares.any_peer_full = peers.iter().any(|peer| peer.lacks_room().is_some());
        assert!(self.spares.requested <= self.spares.target, "no more spare segments are requested than configured");
        if self.spares.requested < self.spares.target && cx.now_ns >= self.spares.next_ns {
            self.spares.requested += 1;
            self.spares.next_ns = cx.now_ns + SPARE_EVERY_NS;
            wal.prepare_ahead(self.spares.requested);
        }
    }

    /// The other voters' limit that leaves a group without a write quorum, if any.
    pub(crate) fn voters_overload(&self, group: &Group, peers: &Peers) -> Option<Overload> {
        if !self.spares.any_peer_full {
            return None;
        }
        let replica = &group.replica;
        let voters = &replica.configuration().voters;
        let is_voter =
            |peer: &&Peer| voters.iter().any(|voter| voter.node == peer.node) && peers.is_counterpart(group, peer);
        let up = || peers.iter().filter(is_voter).filter(|peer| peer.is_up());
        let with_room = 1 + up().filter(|peer| peer.lacks_room().is_none()).count();
        let overload = up().find_map(Peer::lacks_room)?;
        if with_room < replica.quorums().phase_2 { Some(overload) } else { None }
    }

    /// Whether the disk has become full, or has room again, since the last call.
    pub(crate) fn take_disk_change(&mut self, cx: &Context, wal: &mut Wal) -> bool {
        let is_full = wal.is_disk_full();
        if std::mem::replace(&mut self.spares.is_reported_full, is_full) == is_full {
            return false;
        }
        wal.remember_full_disk(cx.now_ns);
        self.spares.retry_ns = cx.now_ns + RETRY_PREALLOCATION_NS;
        true
    }

    /// Whether preallocation on a full disk should be retried now. If so, the retry counts as done.
    pub(crate) fn take_preallocation_retry(&mut self, cx: &Context, wal: &Wal) -> bool {
        let is_due = wal.is_disk_full() && cx.now_ns >= self.spares.retry_ns;
        if is_due {
            self.spares.retry_ns = cx.now_ns + RETRY_PREALLOCATION_NS;
        }
        is_due
    }
}
