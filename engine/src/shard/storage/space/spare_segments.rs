//! Preallocates spare WAL segments, and handles a full disk.
//!
//! Invariants:
//! - The spare segments hold the *reserve*: the room that compaction needs to pass over the whole WAL.
//! - On a nearly full disk, user values never consume the reserve.

use std::collections::BTreeMap;

use synod_core::{Body, Message, Slot};
use synod_wal::PAGE_BYTES;

use super::Space;
use crate::api::limits::SUMMARY_SPACING;
use crate::api::outcome::Overload;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::role::LogRole;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::shard::storage::account::state_overhead;
use crate::shard::storage::summaries::summaries_bytes;
use crate::shard::storage::wal::Wal;
use crate::state::kind::releases_entries;
use crate::state::payload::Payload;

/// How often preallocation is retried on a full disk.
const RETRY_PREALLOCATION_NS: u64 = 1_000_000_000;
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
    reserve_bytes: u64,
    /// By segment, the size of the values that its summaries are the first to cover.
    summarized: BTreeMap<u64, u64>,
    /// The disk was last reported as full.
    is_reported_full: bool,
    /// When to retry preallocation on a full disk.
    retry_ns: u64,
    /// The disk counts as nearly full until this time.
    reserve_until_ns: u64,
    /// Whether the disk might not hold all the WAL frames that fit in memory.
    is_low_on_space: bool,
    /// Whether other shards may lack a segment on this disk.
    is_contended: bool,
    /// Whether the WAL is about to take the space of the checkpoints that would shorten it.
    crowds_checkpoints: bool,
    /// The last measurement of the disk's free space.
    free_bytes: Option<u64>,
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
        self.spares.reserve_bytes = capacity + overhang + growth + self.margin_bytes(wal);
        let segments = (self.spares.reserve_bytes + self.margin_bytes(wal)).div_ceil(capacity);
        wal.set_spare_segments(segments as usize);
    }

    /// The reserve's room for votes and commands. Leaders stop as much earlier, for their values in flight.
    fn margin_bytes(&self, wal: &Wal) -> u64 {
        wal.writer().segment_capacity() / 4
    }

    /// Whether only the room for a start and for a trim's summaries is left. Elections and installed checkpoints have no
    /// bound, so they must stop somewhere.
    pub(crate) fn is_reserve_spent(&self, wal: &Wal) -> bool {
        self.may_get_no_segment(wal)
            && wal.writer().room_bytes() < 2 * self.margin_bytes(wal) + wal.frames().open_bytes() as u64
    }

    /// Whether the disk is full, or so nearly full that the preallocations in flight may fail.
    fn may_get_no_segment(&self, wal: &Wal) -> bool {
        wal.writer().out_of_space().is_some() || self.disk_lacks(wal.writer().segment_bytes())
    }

    /// Whether redundant records of this size leave a full shard the room that it needs to vote.
    pub(crate) fn has_room_for_redundancy(&self, bytes: impl FnOnce() -> u64, wal: &Wal) -> bool {
        !wal.is_full()
            || wal.writer().room_bytes() >= 3 * self.margin_bytes(wal) + wal.frames().open_bytes() as u64 + 2 * bytes()
    }

    /// Whether the pending frames leave the reserve and `extra` bytes free.
    fn has_reserve_and(&self, extra: u64, wal: &Wal) -> bool {
        wal.writer().room_bytes() >= self.spares.reserve_bytes + extra + wal.frames().open_bytes() as u64
    }

    /// Whether this shard may propose entries beside `unchosen` bytes, which the next leader would write again.
    /// `is_contended`: waiting would only leave the room to other leaders' bulk.
    pub(crate) fn has_room_to_propose(&self, unchosen: u64, is_contended: bool, cx: &Context, wal: &Wal) -> bool {
        if self.keeps_reserve(cx) {
            self.has_reserve_and(self.margin_bytes(wal) + unchosen, wal)
        } else {
            is_contended || wal.writer().has_reserve(wal.frames().open_bytes() as u64)
        }
    }

    /// Whether records of this size can be copied out of the oldest segment.
    pub(crate) fn has_room_to_copy(&self, bytes: impl FnOnce() -> u64, wal: &Wal) -> bool {
        // The segments of a full disk are filled to their ends.
        wal.writer().out_of_space().is_none()
            || bytes()
                <= wal.writer().room_bytes() + (wal.writer().spares_ready() * wal.writer().frame_bytes_max()) as u64
    }

    /// Whether values for holes may be appended. Like other users' values, they leave the reserve free.
    pub(crate) fn has_room_to_fill(&self, wal: &Wal) -> bool {
        !self.spares.is_low_on_space || self.has_reserve_and(0, wal)
    }

    /// Handles a report of free disk space, measured before and after a preallocation, and once a second. A follower can
    /// fill its spare segments before the next preallocation fails, so it must start enforcing the reserve earlier.
    pub(crate) fn on_free_space(&mut self, bytes: u64, cx: &Context, groups: &Groups, wal: &mut Wal) {
        self.spares.free_bytes = Some(bytes);
        self.spares.crowds_checkpoints =
            bytes / 4 < wal.writer().bytes_live() && bytes < self.room_for_checkpoints(groups, wal) * cx.shards as u64;
        let segments = (wal.memory().pool_bytes() as u64).div_ceil(wal.writer().segment_capacity()) + 1;
        let needed = segments * wal.writer().segment_bytes() * cx.shards as u64;
        self.spares.is_low_on_space = bytes < needed;
        self.spares.is_contended = bytes < wal.writer().segment_bytes() * (cx.shards as u64 - 1);
        let crowds_shards = self.spares.is_low_on_space && cx.shards > 1;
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

    /// Whether the disk is known to have less free space.
    pub(crate) fn disk_lacks(&self, bytes: u64) -> bool {
        self.spares.free_bytes.is_some_and(|free| free < bytes)
    }

    /// The bytes that the disk has for new replicas, beside the reserve. Rounded down to six bits, so that other programs'
    /// files seldom change it.
    pub(crate) fn disk_room(&self, wal: &Wal) -> u64 {
        let free = self.spares.free_bytes.unwrap_or(u64::MAX).saturating_add(wal.writer().room_bytes());
        let room = free.saturating_sub(self.spares.reserve_bytes + self.margin_bytes(wal));
        room & u64::MAX << room.checked_ilog2().unwrap_or(0).saturating_sub(5)
    }

    /// Whether this shard should give its dead bytes back to a full disk, even if it has room itself.
    pub(crate) fn shares_full_disk(&self) -> bool {
        self.spares.is_contended
    }

    /// Adds spare segments one at a time after a restart. Writing them all at once would starve catch-up, and other
    /// shards' WALs on the same disk.
    pub(crate) fn replenish_spares(&mut self, cx: &Context, peers: &Peers, wal: &mut Wal) {
        self.spares.any_peer_full = peers.iter().any(|peer| peer.lacks_room().is_some());
        assert!(self.spares.requested <= self.spares.target, "no more spare segments are requested than configured");
        if self.spares.requested < self.spares.target && cx.now_ns >= self.spares.next_ns {
            self.spares.requested += 1;
            self.spares.next_ns = cx.now_ns + SPARE_EVERY_NS;
            wal.prepare_ahead(self.spares.requested);
        }
    }

    /// Whether to leave leadership of a group to a peer, because this node's disk is full and the peer's is not,
    /// or because an election would write the unchosen values again into the room for compaction.
    pub(crate) fn yields_leadership(&self, group: &Group, cx: &Context, peers: &Peers, wal: &Wal) -> bool {
        let voters = &group.replica.configuration().voters;
        let votes = |peer: &Peer| voters.iter().any(|voter| voter.replica == peers.replica_on(group, peer));
        let may_lead = |peer: &Peer| {
            votes(peer) && !cx.config.is_witness(peer.node) && peer.connection.is_some() && !peer.liveness.lost
        };
        let has_room = |peer: &Peer| may_lead(peer) && !peer.disk_full;
        // Only a leader learns that the voters no longer need such a log, so compaction waits for the election.
        let frees_log = group.role == LogRole::Replayed && group.replica.low() <= group.retention.reclaimed_to;
        let needed = if frees_log { 3 * self.margin_bytes(wal) } else { self.spares.reserve_bytes };
        let is_too_costly =
            |bytes| bytes > PAGE_BYTES as u64 && wal.writer().room_bytes() + self.margin_bytes(wal) < needed + bytes;
        if wal.writer().out_of_space().is_none() {
            return false;
        }
        let peer_has_room = peers.replica_peers(group).into_iter().any(|peer| has_room(&peers[peer]));
        peer_has_room || !group.replica.leads() && is_too_costly(wal.unchosen_bytes(group))
    }

    /// Whether other leaders' values must leave the reserve free. With ample space, queueing them for the next segment is
    /// cheaper than retransmission.
    fn keeps_reserve(&self, cx: &Context) -> bool {
        self.spares.is_low_on_space || cx.now_ns < self.spares.reserve_until_ns
    }

    /// Whether [`Self::has_disk_for`] holds for any message.
    pub(crate) fn has_disk_for_all(&self, cx: &Context, wal: &Wal) -> bool {
        !self.keeps_reserve(cx) && !wal.is_beyond_limit()
    }

    /// Whether the disk and the WAL have space for a message's value; if not, the sender retransmits it. Values that
    /// free space are exempt: catalog commands, truncations and membership changes.
    pub(crate) fn has_disk_for(&self, group: &Group, message: &Message<Payload>, cx: &Context, wal: &Wal) -> bool {
        let lacks_reserve = self.keeps_reserve(cx) && !self.has_reserve_and(wal.unchosen_bytes(group), wal);
        if !lacks_reserve && !wal.is_beyond_limit() {
            return true;
        }
        let (Message::Accept { slot, value, .. } | Message::Learned { slot, value, .. }) = message else { return true };
        let Body::Batch(batch) = &value.body else { return true };
        // Half of a large entry could never be trimmed.
        let first_part =
            batch.header().part.filter(|part| part.number > 0).map(|part| slot.0.saturating_sub(part.number.into()));
        let is_oldest = |first| !wal.is_stored_after(group, Slot(first), wal.oldest_generation());
        let completes_entry = first_part.is_some_and(|first| !lacks_reserve || is_oldest(first));
        // Otherwise the election fails, and its candidate writes the value again in each attempt.
        let is_adopted = matches!(message, Message::Accept { ballot, .. } if *ballot != value.origin);
        let is_exempt = !group.kind.is_user_group()
            || releases_entries(batch.header().client)
            || *slot <= group.replica.log().last()
            || completes_entry
            || is_adopted;
        if !is_exempt {
            mark(Mark::ValueLeftForReserve);
        }
        is_exempt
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
    pub(crate) fn take_disk_change(&mut self, cx: &Context, wal: &Wal) -> bool {
        let is_full = wal.writer().out_of_space().is_some();
        if std::mem::replace(&mut self.spares.is_reported_full, is_full) == is_full {
            return false;
        }
        if is_full {
            self.spares.retry_ns = cx.now_ns + RETRY_PREALLOCATION_NS;
            self.spares.reserve_until_ns = u64::MAX;
        } else {
            self.spares.reserve_until_ns = cx.now_ns + RESERVE_AFTER_FULL_NS;
        }
        true
    }

    /// Whether preallocation on a full disk should be retried now. If so, the retry counts as done.
    pub(crate) fn take_preallocation_retry(&mut self, cx: &Context, wal: &Wal) -> bool {
        let is_due = wal.writer().out_of_space().is_some() && cx.now_ns >= self.spares.retry_ns;
        if is_due {
            self.spares.retry_ns = cx.now_ns + RETRY_PREALLOCATION_NS;
        }
        is_due
    }
}
