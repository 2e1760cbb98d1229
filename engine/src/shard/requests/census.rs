//! Reports the size and the limit of each of a shard's queues, so that the simulator can check the limits.

use synod_transport::frame::FRAME_BODY_BYTES_MAX;
use synod_wal::writer::FRAMES_IN_FLIGHT_MAX;

use crate::api::limits::*;
use crate::shard::Shard;
use crate::shard::catch_up::checkpoints::KEPT_MAX;
use crate::shard::catch_up::fetch::TRANSFER_READS_MAX;
use crate::shard::catch_up::limit::REQUESTS_MAX;
use crate::shard::group::Group;
use crate::shard::peers::flow::OUTBOX_EXTRA_BYTES_MAX;
use crate::shard::peers::peer::{CONTROL_BYTES_MAX, Peer};
use crate::shard::writes::proposals::CLOSED_PROPOSERS_MAX;
use crate::state::group_idx::GroupIdx;

/// Slots beyond the replication window: a new leader may adopt earlier unchosen slots and append an epoch start.
const ADOPTED_SLOTS_MAX: u64 = 64;

/// The current size of a queue, and its limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bound {
    /// The quantity measured.
    pub name: &'static str,
    /// The current value.
    pub value: u64,
    /// The highest permitted value.
    pub max: u64,
}

impl Shard {
    /// Measures all queues. The limits hold between event loop turns.
    pub(crate) fn census(&self) -> [Bound; 26] {
        let bound = |name, value: usize, max: usize| Bound { name, value: value as u64, max: max as u64 };
        let most = |measure: &dyn Fn(&Group) -> usize| self.groups.iter().map(measure).max().unwrap_or(0);
        let unchosen = |group: &Group| {
            let log = group.replica.log();
            (log.last().0 - log.chosen().0) as usize
        };
        let votes = self.storage.wal.frames().waiting_votes();
        let outbox = self.peers.iter().map(|peer| peer.outbox.queued_bytes()).max().unwrap_or(0);
        let unsent = self.peers.iter().map(Peer::unsent_bytes).max().unwrap_or(0);
        // One peer message may overshoot the memory limit by a wire frame's worth of records.
        let memory = self.storage.wal.memory().full_bytes()
            + self.storage.wal.memory().replaced_bytes
            + FRAME_BODY_BYTES_MAX as usize;
        let queue_bytes = self.cx.config.buffer_share(SHARD_QUEUE_BYTES_MAX);
        let is_replicating = self.writes.has_slots_in_flight() && self.next_tick_ns() <= self.maintenance_due_ns;
        // For slots in flight, the ticks of a replicating shard are enough.
        let needs_ticks = |idx: &GroupIdx| {
            let proposals = &self.writes[*idx];
            proposals.has_waiting()
                || !proposals.is_empty() && !is_replicating
                || self.reads.wait_in(*idx)
                || self.has_admin_command(*idx)
        };
        let [index_reads, tailing_reads] = self.reads.sizes();
        let [submitted, large, closed_proposers] = self.writes.sizes();
        [
            bound("outbox bytes", outbox, CONTROL_BYTES_MAX + PEER_OUTBOX_BYTES_MAX + OUTBOX_EXTRA_BYTES_MAX),
            bound("unsent bytes after a turn", unsent, FRAME_BODY_BYTES_MAX as usize),
            bound("log memory bytes", self.storage.wal.memory_bytes(), memory),
            bound("frames in flight", self.storage.wal.frames().in_flight(), FRAMES_IN_FLIGHT_MAX),
            bound(
                "votes awaiting durability",
                votes,
                VOTES_MIN + self.groups.len() * self.peers.len() * VOTES_PER_PEER,
            ),
            bound("unchosen slots", most(&unchosen), (WINDOW_SLOTS + ADOPTED_SLOTS_MAX) as usize),
            bound("slots in flight", most(&|group| self.writes[group.idx].in_flight().len()), WINDOW_SLOTS as usize),
            bound("open batch bytes", most(&|group| self.writes[group.idx].open_bytes), GROUP_QUEUE_BYTES_MAX),
            bound("open batch bytes of all groups", self.writes.queued_bytes(), queue_bytes),
            bound("submitted bytes", submitted, queue_bytes),
            bound("queued large entries", large, LARGE_ENTRIES_MAX),
            bound("reassemblies", self.applier.reassembly().jobs(), self.groups.len() + LARGE_READS_MAX),
            bound("timers", self.leadership.elections().timers(), self.groups.len()),
            bound("running elections", self.leadership.elections().running(), self.leadership.elections().max),
            bound("queued catch-up requests", self.catch_up.limit().waiting(), self.groups.len()),
            bound("catch-up requests in flight", self.catch_up.limit().in_flight(), REQUESTS_MAX),
            bound("checksums that differ", self.catch_up.most_peer_checksums(), self.peers.len()),
            bound("closed proposers", closed_proposers, CLOSED_PROPOSERS_MAX),
            bound("disk reads", self.storage.wal.reads().len(), READS_MAX),
            bound("ReadIndex reads", index_reads, POINT_READS_MAX),
            bound("reads that wait for entries", tailing_reads, LOG_READS_MAX),
            bound("reads of checkpoints", self.catch_up.checkpoint_reads_in_flight(), TRANSFER_READS_MAX),
            bound("checkpoints kept", most(&|group| group.checkpoints.retained.len()), KEPT_MAX + self.peers.len()),
            bound("undelivered outcomes", self.writes.completions(), 0),
            bound(
                "unfinished groups on an idle shard",
                if self.is_busy() { 0 } else { self.groups.indexes().filter(needs_ticks).count() },
                0,
            ),
            bound("index bytes", self.storage.wal.index_bytes(), 2 * self.storage.wal.index_bytes_max() + (1 << 20)),
        ]
    }
}

/// Votes per group and peer that may wait on four WAL frames (two in flight, two being filled): a promise with its
/// reports, an acknowledgement and a Prepare, doubled because superseded votes are dropped lazily.
const VOTES_PER_PEER: usize = 4 * 2 * (3 + (WINDOW_SLOTS + ADOPTED_SLOTS_MAX) as usize);
/// Short vote lists are not deduplicated.
const VOTES_MIN: usize = 4 * 256;

/// Disk reads that may pile up on a hung disk: one per group, catch-up timeout and peer.
const READS_MAX: usize = 4096;
