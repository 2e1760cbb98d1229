//! Pacing: decides when a WAL frame starts, and whether it takes the queued proposals.
//!
//! A frame costs a write and some wake-ups on every replica, so a few bytes wait for more:
//!
//! - any record waits for the frame in flight, unless the [`disk`] is slow and takes two writes at once;
//! - proposals wait for the [round](rounds) in flight, unless the voters are distant;
//! - proposals wait for callers that are about to [propose again](refill).
//!
//! Invariant: no frame waits here once [`FRAME_WORTH_BYTES`] are queued.

mod disk;
mod refill;
mod rounds;

use synod_core::planted::{Bug, is};

use crate::metrics::SlotTimes;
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
    /// The number of unstarted frames up to the one with the newest proposal.
    filled_frames: usize,
}

/// Decisions.
impl Pacing {
    /// The time until which a frame of `bytes` waits, unless a write completes first.
    pub(super) fn delays_frame(&self, bytes: usize, now_ns: u64) -> Option<u64> {
        self.disk.next_frame_ns().filter(|due_ns| bytes < FRAME_WORTH_BYTES && now_ns < *due_ns)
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
    pub(super) fn is_disk_fast(&self) -> bool {
        self.disk.is_fast()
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
        self.disk.on_started(bytes < FRAME_WORTH_BYTES, now_ns);
    }

    /// The oldest frame in flight is durable.
    pub(crate) fn on_frame_durable(&mut self, now_ns: u64) {
        self.disk.on_durable(now_ns);
    }
}
