//! Paces the [scrub](crate::checkpoint::scrub) of a shard's checkpoints.
//!
//! Invariant: at most one step is in flight.

use synod_core::Slot;
use synod_wal::PAGE_BYTES;

use super::CatchUp;
use crate::api::limits::MIB;
use crate::checkpoint::StoreOp;
use crate::checkpoint::scrub::{STEP_BYTES, ScrubStep};
use crate::shard::context::Context;
use crate::shard::groups::Groups;

/// The pause before each pass, so that a few small checkpoints are not read incessantly.
const PAUSE_NS: u64 = 10_000_000_000;
/// Unused time under the rate limit accumulates for at most this long: the tick of an idle shard.
const BURST_NS: u64 = 100_000_000;

#[derive(Default)]
pub(super) struct CheckpointScrub {
    /// When the next step may begin; `None` before the first tick.
    due_ns: Option<u64>,
    is_in_flight: bool,
}

impl CatchUp {
    /// Starts the next step if it is due. Called on ticks.
    pub(super) fn scrub_checkpoints(&mut self, cx: &Context) {
        let is_due = *self.scrub.due_ns.get_or_insert(cx.now_ns + PAUSE_NS) <= cx.now_ns;
        if is_due && !self.scrub.is_in_flight && cx.config.scrub_mib_per_second > 0 && !cx.stopping {
            self.scrub.is_in_flight = true;
            self.checkpoints.ops.push(StoreOp::Scrub);
        }
    }

    pub(super) fn on_scrubbed(&mut self, step: ScrubStep, cx: &mut Context, groups: &mut Groups) {
        let rate = cx.config.scrub_mib_per_second.saturating_mul(MIB);
        // A small checkpoint costs whole pages, for itself and for its header.
        let time_for = |bytes: u64| (bytes + 2 * PAGE_BYTES as u64).saturating_mul(1_000_000_000) / rate;
        let wait_ns = match step {
            ScrubStep::Verified { bytes } => {
                cx.counters.damage.checkpoint.scrubbed_bytes += bytes;
                time_for(bytes)
            }
            ScrubStep::Failed { uid, slot, error } => {
                if let Some(idx) = groups.find_uid(uid) {
                    self.replace_checkpoint(idx, Slot(slot), &error, cx, groups);
                }
                time_for(STEP_BYTES)
            }
            ScrubStep::PassEnded => PAUSE_NS,
        };
        let from_ns = self.scrub.due_ns.unwrap_or(0).max(cx.now_ns.saturating_sub(BURST_NS));
        self.scrub = CheckpointScrub { due_ns: Some(from_ns + wait_ns), is_in_flight: false };
        self.scrub_checkpoints(cx);
    }
}
