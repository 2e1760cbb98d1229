//! Checks the retention guarantee (`keep`) on every running node.

use synod::GroupId;
use synod::config::Retention;

use super::load::PARTS;
use super::plan::Plan;
use super::world::World;

/// A WAL page: the largest overhead of a single record, and of each part of a large entry.
const PAGE_BYTES: u64 = 4096;
/// Retried batches and epoch-start records also take space in the retention window: at most this factor of the entries'
/// space.
const OVERHEAD: u64 = 8;

impl Plan {
    /// The plan's retention policy; `None` if it guarantees nothing.
    pub fn promise(&self) -> Option<Retention> {
        match self.keep {
            1 => Some(Retention::UntilTrimmed),
            2 => Some(Retention::Window),
            _ => None,
        }
    }

    /// A lower bound on the entries per group that fit in the retention window.
    fn window_entries(&self) -> u64 {
        let largest = self.entry_bytes_max.max((PARTS + 2) * self.part_bytes);
        let parts = largest.checked_div(self.part_bytes).unwrap_or(0) as u64 + 1;
        let entry_bytes = parts * PAGE_BYTES + largest as u64 + 256;
        (self.retain_mib << 20) / self.groups / entry_bytes / OVERHEAD
    }
}

impl World {
    /// Records that a trim of the group's log below `before` was requested.
    pub(super) fn record_trim(&mut self, group: GroupId, before: u64) {
        let trimmed = &mut self.trimmed[group as usize - 1];
        *trimmed = before.max(*trimmed);
    }

    /// Checks the first index of each group on a shard against the retention guarantee.
    pub(super) fn check_retention(&self, node: usize, shard: usize) -> Result<(), String> {
        let Some(promise) = self.plan.promise().filter(|_| !self.plan.is_witness(node)) else { return Ok(()) };
        if self.nodes[node].logs[shard].is_rotten {
            // The start of a log may await repair.
            return Ok(());
        }
        for group in (1..=self.plan.groups).filter(|group| self.shard_of(node, *group) == shard) {
            let Some(info) = self.shard(node, group).and_then(|shard| shard.info(group)) else { continue };
            let window_from = match promise {
                Retention::Window => info.next_index.saturating_sub(self.plan.window_entries()),
                _ => 1,
            };
            let promised = window_from.max(self.trimmed[group as usize - 1]).max(1);
            // If the window holds only a few entries, a run of no-op session batches can exceed `OVERHEAD`.
            let is_filled_by_sessions = || {
                let batches = self.load.session_batches_after(group, info.first_index - 1);
                promise == Retention::Window && batches >= self.plan.window_entries().max(1) * OVERHEAD
            };
            if info.first_index > promised && !is_filled_by_sessions() {
                return Err(format!(
                    "node {} has group {group} from index {} to {}, and has promised to keep all from {promised} on",
                    node + 1,
                    info.first_index,
                    info.next_index
                ));
            }
        }
        Ok(())
    }
}
