//! Decides when proposals get their slots, and when a WAL frame starts. `docs/internals/flow_control.md` lists the rules.
//!
//! A frame costs a write and some wake-ups on every replica, so a few bytes wait for more: for the frame in flight on
//! the [`disk`], for the [round](rounds) in flight, and for callers that are about to [propose again](refill).
//! [`sharing`] and the [`window`] decide which groups fill the frame, and the [`pace`] how much is in flight.
//!
//! Invariant: without an active light group, no frame waits here once [`FRAME_WORTH_BYTES`] are queued.

pub(super) mod budget;
mod bursts;
mod disk;
mod overtaking;
pub(super) mod pace;
mod refill;
mod rounds;
pub(super) mod sharing;
mod window;

use super::batches::InFlightBatch;
use crate::marks::{Mark, mark};
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use disk::DiskLatency;
use pace::Pace;
use refill::Refill;
use rounds::Rounds;
use sharing::Sharing;
use window::Window;

/// With this many bytes queued, a WAL frame is worth starting at once.
const FRAME_WORTH_BYTES: usize = 64 << 10;

pub(super) enum Step {
    Wait,
    /// Propose into a frame that cannot start yet, and send the Accepts ahead of it.
    SendAhead {
        takes_bulk: bool,
    },
    /// Propose, and write the oldest open frame. With `overtakes`, light slots miss that frame and are sent ahead.
    Fill {
        overtakes: bool,
    },
    /// Write the oldest open frame as it is.
    Write,
}

#[derive(Default, Debug)]
pub(crate) struct Scheduler {
    disk: DiskLatency,
    rounds: Rounds,
    refill: Refill,
    pub(super) sharing: Sharing,
    pub(super) window: Window,
    pub(super) pace: Pace,
    /// The number of unstarted frames up to the one with the newest proposal.
    filled_frames: usize,
}

/// Decisions, given the bytes of the `queued` proposals.
impl Scheduler {
    /// `has_light` tells whether a light group has any of the proposals.
    pub(super) fn next_step(
        &mut self,
        queued: usize,
        has_light: impl FnOnce() -> bool,
        storage: &Storage,
        now_ns: u64,
    ) -> Step {
        let open = storage.wal.frames().open();
        let is_due = self.next_frame_ns(queued, storage, now_ns) <= now_ns;
        let proposes = queued > 0 && self.delays_proposals(queued, now_ns).is_none();
        // Only this shard's proposals count: other leaders can keep the frames full for as long as they like.
        let has_backlog = self.filled_frames > 1;
        let overtakes = proposes && (open > 1 || !is_due) && self.sharing.may_overtake(open, now_ns);
        let takes_bulk = self.sharing.is_isolating(now_ns) && !self.sharing.holds_bulk(now_ns) && !has_backlog;
        let wants_pass = overtakes && (takes_bulk || has_light());
        if self.sharing.overtaking.begin_pass(wants_pass, now_ns) {
            Step::SendAhead { takes_bulk }
        } else if !is_due {
            Step::Wait
        } else if proposes && !has_backlog {
            Step::Fill { overtakes }
        } else if open > 0 {
            Step::Write
        } else {
            mark(Mark::RoundAwaited);
            Step::Wait
        }
    }

    /// When the next WAL frame may start; `u64::MAX` if that takes another event.
    #[inline]
    pub(super) fn next_frame_ns(&self, queued: usize, storage: &Storage, now_ns: u64) -> u64 {
        let frames = storage.wal.frames();
        // On a fast disk, a second frame would only queue, closed to the light slots that arrive meanwhile.
        let stays_open =
            || self.sharing.is_isolating(now_ns) && frames.open() <= 1 && frames.in_flight() > 0 && self.disk.is_fast();
        let has_nothing = queued == 0 && frames.open() == 0;
        if has_nothing || !storage.wal.writer().may_start_frame() || stays_open() {
            return u64::MAX;
        }
        // A second frame without the bulk would take the place of the one that keeps the disk busy.
        let queued = if self.sharing.holds_bulk(now_ns) { 0 } else { queued };
        let is_small = || frames.open_bytes() + queued < FRAME_WORTH_BYTES;
        self.disk.next_frame_ns().filter(|due_ns| now_ns < *due_ns && is_small()).unwrap_or(now_ns)
    }

    /// The time until which the proposals wait, unless an event ends the delay first.
    pub(super) fn delays_proposals(&self, queued: usize, now_ns: u64) -> Option<u64> {
        if queued >= FRAME_WORTH_BYTES {
            return None;
        }
        match self.refill.wait(now_ns) {
            Some(wait) => Some(wait.until_ns),
            None => self.rounds.delay(self.disk.overlapping_ns(), now_ns),
        }
    }

    /// The size up to which proposals are merged into one batch.
    pub(super) fn batch_bytes_max(&self, now_ns: u64) -> usize {
        self.sharing.batch_bytes_max(now_ns).min(self.pace.batch_bytes_max())
    }

    /// When a batch that waits only for the spacing of slots, bursts or overtaking is due.
    pub(crate) fn next_slot_ns(&self, now_ns: u64) -> u64 {
        let pass_ns = self.sharing.overtaking.due_ns().unwrap_or(u64::MAX).max(now_ns);
        let slot_ns = self.window.next_slot_ns(now_ns).map_or(pass_ns, |window_ns| window_ns.min(pass_ns));
        let burst_ns = self.sharing.budget.next_slot_ns();
        if burst_ns > now_ns { slot_ns.min(burst_ns) } else { slot_ns }
    }

    /// How many more proposals and submissions would end the delay; 0 if no number would.
    pub(crate) fn awaited_proposals(&self, now_ns: u64) -> u32 {
        self.refill.wait(now_ns).map_or(0, |wait| wait.missing)
    }

    /// Whether a write may block the shard's thread, which could then not start an overlapping frame.
    pub(super) fn may_block(&self) -> bool {
        self.disk.overlapping_ns().is_none()
    }
}

/// Events.
impl Scheduler {
    pub(crate) fn on_tick(&mut self, peers: &Peers, now_ns: u64) {
        self.sharing.adapt(self.disk.lone_ns(), self.disk.shortest_ns(), peers, now_ns);
        let round_trips = peers.iter().filter(|peer| peer.is_up()).map(|peer| peer.link.latest_ns());
        self.pace.set_path(round_trips.max().unwrap_or(0), self.disk.shortest_ns());
    }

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

    pub(super) fn on_slot_applied(&mut self, batch: &InFlightBatch, now_ns: u64) {
        self.window.on_committed(batch.bytes);
        self.rounds.end(&batch.times);
        self.pace.on_chosen(batch.place, batch.bytes, &batch.times, now_ns);
        self.sharing.budget.on_chosen(batch.ticket, batch.bytes, now_ns.saturating_sub(batch.times.closed), now_ns);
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
        self.sharing.overtaking.on_frame_started(now_ns);
    }

    /// The oldest frame in flight is durable.
    pub(crate) fn on_frame_durable(&mut self, now_ns: u64) {
        self.disk.on_durable(now_ns);
    }
}
