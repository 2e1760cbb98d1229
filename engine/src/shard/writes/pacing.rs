//! Pacing: decides when a WAL frame starts, and whether it takes the queued proposals.
//!
//! A frame costs a write and some wake-ups on every replica, so a few bytes wait for more:
//!
//! - any record waits for the frame in flight, unless the [`disk`] is slow and takes two writes at once;
//! - proposals wait for the [round](rounds) in flight, unless the voters are distant;
//! - proposals wait for callers that are about to [propose again](refill).
//!
//! Beside a light group, a frame of any size on a fast disk stays open for light slots: until the previous frame is
//! durable, and for a slot that is [about to arrive](arrivals).
//!
//! Invariant: without an active light group, no frame waits here once [`FRAME_WORTH_BYTES`] are queued.

mod arrivals;
mod disk;
mod refill;
mod rounds;

use crate::metrics::SlotTimes;
use crate::planted::{Bug, is};
use crate::shard::storage::frames::WalFrames;
use arrivals::Arrivals;
use disk::DiskLatency;
use refill::Refill;
use rounds::Rounds;

/// With this many bytes queued, a WAL frame is worth starting at once.
const FRAME_WORTH_BYTES: usize = 64 << 10;

#[derive(Default, Debug)]
pub(crate) struct Pacing {
    disk: DiskLatency,
    rounds: Rounds,
    refill: Refill,
    arrivals: Arrivals,
    /// The number of unstarted frames up to the one with the newest proposal.
    filled_frames: usize,
}

/// Decisions.
impl Pacing {
    /// The time until which the next of the `frames` waits, unless another event comes first. It could take
    /// `queued_bytes` of proposals. `is_isolating`: light groups and bulk groups are active.
    pub(super) fn delays_frame(
        &self,
        frames: &WalFrames,
        queued_bytes: usize,
        is_isolating: bool,
        now_ns: u64,
    ) -> Option<u64> {
        if is_isolating && frames.open() <= 1 && self.writes_singly() {
            if frames.in_flight() > 0 {
                // A second frame would only queue at the disk, closed to the light slots that arrive meanwhile.
                return Some(u64::MAX);
            }
            if Self::is_filled(frames) && !is(Bug::BulkFramesIgnoreLightSlots) {
                return self.arrivals.delays_frame(now_ns);
            }
        }
        let is_small = || frames.open_bytes() + queued_bytes < FRAME_WORTH_BYTES;
        self.disk.next_frame_ns().filter(|due_ns| now_ns < *due_ns && is_small())
    }

    /// Whether the next frame was filled with bulk during the last write. A probe has one slot, and does not count.
    pub(super) fn is_filled(frames: &WalFrames) -> bool {
        frames.open_bytes() >= 2 * FRAME_WORTH_BYTES
    }

    /// The time until which `bytes` of queued proposals wait, unless an event ends the delay first.
    pub(super) fn delays_proposals(&self, bytes: usize, now_ns: u64) -> Option<u64> {
        let for_callers = self.refill.wait(now_ns).map(|(until_ns, _)| until_ns);
        for_callers
            .or_else(|| self.rounds.delay(self.disk.overlapping_ns(), now_ns))
            .filter(|_| bytes < FRAME_WORTH_BYTES)
    }

    /// Whether earlier proposals wait beyond the next of the `open` frames, so that new ones stay in their queues. Other
    /// records do not count: other leaders can keep the frames full for as long as they like.
    pub(super) fn has_backlog(&self, open: usize) -> bool {
        (if is(Bug::AcceptsStarveProposals) { open } else { self.filled_frames }) > 1
    }

    /// How many more proposals and submissions would end the delay; 0 if no number would.
    pub(super) fn awaited_proposals(&self, now_ns: u64) -> u32 {
        self.refill.wait(now_ns).map_or(0, |(_, missing)| missing)
    }

    /// Whether a write may block the shard's thread, which could then not start an overlapping frame.
    pub(super) fn may_block(&self) -> bool {
        self.disk.overlapping_ns().is_none()
    }

    /// Whether a small write is so short that a single frame in flight keeps the disk busy.
    fn writes_singly(&self) -> bool {
        self.disk.is_fast() && !is(Bug::BulkFramesQueueAtTheDisk)
    }

    /// The average interval of the light slots that frames wait for, or 0.
    pub(super) fn light_interval_ns(&self) -> u64 {
        self.arrivals.interval_ns()
    }

    /// The average and the recent shortest latency of a small write to the otherwise idle WAL.
    pub(super) fn write_ns(&self) -> (u64, u64) {
        self.disk.lone_ns()
    }
}

/// Events.
impl Pacing {
    pub(crate) fn on_proposals(&mut self, calls: u32) {
        self.refill.on_proposals(calls);
    }

    /// In this turn `callers` got responses, the last with a latency of `took_ns`.
    pub(super) fn on_responses(&mut self, callers: u32, took_ns: u64, now_ns: u64) {
        self.refill.on_responses(callers, took_ns, now_ns);
        self.refill.expire(now_ns);
    }

    pub(super) fn on_slot_proposed(&mut self, now_ns: u64) {
        self.rounds.add(now_ns);
    }

    /// A light slot enters the WAL beside bulk.
    pub(super) fn on_light_slot(&mut self, now_ns: u64) {
        self.arrivals.set_write_ns(if self.writes_singly() { self.disk.lone_ns().0 } else { 0 });
        self.arrivals.on_light_slot(now_ns);
    }

    pub(super) fn on_slot_applied(&mut self, times: &SlotTimes) {
        self.rounds.end(times);
    }

    pub(super) fn on_leadership_lost(&mut self) {
        self.rounds.abandon();
    }

    /// Proposals have entered the last of the `open` frames.
    pub(super) fn on_frames_filled(&mut self, open: usize) {
        self.filled_frames = open;
    }

    pub(super) fn on_frame_started(&mut self, bytes: usize, now_ns: u64) {
        self.filled_frames = self.filled_frames.saturating_sub(1);
        self.arrivals.on_frame_started();
        self.disk.on_started(bytes < FRAME_WORTH_BYTES, now_ns);
    }

    /// The oldest frame in flight is durable.
    pub(crate) fn on_frame_durable(&mut self, now_ns: u64) {
        self.disk.on_durable(now_ns);
    }
}
