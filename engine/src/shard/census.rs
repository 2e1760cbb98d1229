//! Reports the size and the limit of each of a shard's queues, so that the simulator can check the limits.

use super::Shard;
use super::checkpoints::KEPT_MAX;
use super::group::UnderWay;
use super::proposals::CLOSED_HANDLES_MAX;
use crate::api::limits::*;
use synod_transport::frame::FRAME_BODY_BYTES_MAX;
use synod_wal::writer::FRAMES_IN_FLIGHT_MAX;

/// Allowance beyond the window: each new leader may adopt its predecessors' unchosen slots and append an epoch start.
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
    /// Measures all queues. The limits hold between turns.
    pub(crate) fn census(&self) -> [Bound; 26] {
        let bound = |name, value: usize, max: usize| Bound { name, value: value as u64, max: max as u64 };
        let most = |of: &dyn Fn(&super::Group) -> usize| self.groups.iter().map(of).max().unwrap_or(0);
        let unchosen = |group: &super::Group| {
            let log = group.replica.log();
            (log.last().0 - log.chosen().0) as usize
        };
        let votes = self.frames.filling.iter().map(|f| f.waits.votes.len()).sum::<usize>()
            + self.frames.flying.iter().map(|f| f.waits.votes.len()).sum::<usize>();
        let outbox = self.peers.iter().map(|peer| peer.outbox.queued_bytes()).max().unwrap_or(0);
        let unsent = self.peers.iter().map(super::links::Peer::unsent_bytes).max().unwrap_or(0);
        // One peer message may overshoot the memory limit by a wire frame's worth of records.
        let memory = self.memory.full_bytes() + self.memory.replaced_bytes + FRAME_BODY_BYTES_MAX as usize;
        [
            bound("outbox bytes", outbox, 2 * PEER_OUTBOX_BYTES_MAX),
            bound("unsent bytes after a turn", unsent, FRAME_BODY_BYTES_MAX as usize),
            bound("log memory bytes", self.frames.bytes_in_use(), memory),
            bound("frames in flight", self.frames.flying.len(), FRAMES_IN_FLIGHT_MAX),
            bound(
                "votes awaiting durability",
                votes,
                VOTES_MIN + self.groups.len() * self.peers.len() * VOTES_PER_PEER,
            ),
            bound("unchosen slots", most(&unchosen), (WINDOW_SLOTS + ADOPTED_SLOTS_MAX) as usize),
            bound("slots in flight", most(&|group| group.pending.len()), WINDOW_SLOTS as usize),
            bound("open batch bytes", most(&|group| group.open_bytes), GROUP_QUEUE_BYTES_MAX),
            bound("open batch bytes of all groups", self.proposals.dirty_bytes, SHARD_QUEUE_BYTES_MAX),
            bound("submitted bytes", self.forwarding.bytes(), SHARD_QUEUE_BYTES_MAX),
            bound("queued large entries", self.large.waiting(), LARGE_ENTRIES_MAX),
            bound("reassemblies", self.large.gathers(), self.groups.len() + LARGE_READS_MAX),
            bound("timers", self.elections.timers(), self.groups.len()),
            bound("running elections", self.elections.running(), self.elections.max),
            bound("queued catch-up requests", self.catch_up_limit.waiting(), self.groups.len()),
            bound("catch-up requests in flight", self.catch_up_limit.under_way(), super::catch_up_limit::REQUESTS_MAX),
            bound("checksums that differ", most(&|group| group.agreement.claims()), self.peers.len()),
            bound("closed proposers", self.proposals.closed_handles.len(), CLOSED_HANDLES_MAX),
            bound("disk reads", self.reads.under_way.len(), READS_MAX),
            bound("ReadIndex reads", self.points.waiting(), POINT_READS_MAX),
            bound("reads that wait for entries", self.reads.waiters, LOG_READS_MAX),
            bound("reads of checkpoints", self.transfers_under_way(), super::catch_up::TRANSFER_READS_MAX),
            bound("checkpoints kept", most(&|group| group.checkpoints.kept.len()), KEPT_MAX + self.peers.len()),
            bound("undelivered outcomes", self.proposals.completions.len(), 0),
            bound("unfinished groups on an idle shard", if self.is_busy() { 0 } else { self.unfinished_groups() }, 0),
            bound("index bytes", self.index_bytes(), 2 * self.retention.index_bytes_max + (1 << 20)),
        ]
    }

    /// The number of groups with unfinished work that needs ticks.
    fn unfinished_groups(&self) -> usize {
        let is_unfinished = |group: &&super::Group| {
            let UnderWay { proposals, reads, orders, state: _ } = group.under_way();
            proposals || reads || orders
        };
        self.groups.iter().filter(is_unfinished).count()
    }
}

/// Votes per group and peer that may wait on four WAL frames (two in flight, two being filled): a promise with its
/// reports, an acknowledgement and a Prepare, doubled because superseded votes are dropped lazily.
const VOTES_PER_PEER: usize = 4 * 2 * (3 + (WINDOW_SLOTS + ADOPTED_SLOTS_MAX) as usize);
/// Short vote lists are not deduplicated.
const VOTES_MIN: usize = 4 * 256;
impl Shard {
    /// Explains why a full WAL cannot reclaim its oldest segment, for the report of a failed simulation.
    pub(crate) fn why_kept(&self) -> Option<String> {
        if !self.writer.bytes_over_limit() && self.writer.starved().is_none() {
            return None;
        }
        let oldest = self.writer.oldest()?;
        let window = self.window();
        // Report one group per reason, since any of the reasons may be the stuck one.
        let mut reasons = Vec::new();
        let held = self.groups.indexed().filter_map(|(at, group)| {
            let why = self.keeps(at, oldest.generation, window).filter(|why| !reasons.contains(why))?;
            reasons.push(why);
            let (slot, begin) = (self.last_in(group, oldest.generation).0, self.begin_without(at, oldest.generation));
            let (low, consumed, covered) = (group.replica.low().0, group.consumed().0, group.checkpoints.slot().0);
            let (id, gone, progress) = (group.names.id, group.gone, group.replica.progress());
            let (leader, last, timer) = (group.replica.leader(), group.replica.log().last(), group.replica.timer());
            Some(format!(
                "group {id} {why:?} checkpoint {covered} {progress:?} {leader:?} {last} {timer:?} beats {:?} slot {slot} low \
                 {low} gone {gone} begin {begin:?} consumed {consumed}",
                group.beats
            ))
        });
        let held = held.collect::<Vec<_>>().join(", ");
        Some(format!(
            "refuses; segment {} sealed {}, {} bytes, {:?}, cleaning {:?}: {held}",
            oldest.generation,
            oldest.sealed,
            self.writer.bytes_live(),
            self.space,
            self.cleaning
        ))
    }
}

/// Disk reads that may pile up on a hung disk: one per group, learn timeout and peer.
const READS_MAX: usize = 4096;
