//! Checks that what groups have promised to keep is there, on every node that is up.

use synod::{GroupId, Keep};

use super::load::PARTS;
use super::plan::Plan;
use super::world::World;

/// A page of the log: the most overhead that a lone record has, and each part of an entry has as much.
const PAGE_BYTES: u64 = 4096;
/// Repeated batches, and what leaders write at the start of an epoch, take room in a window too: at most this many times
/// the room that entries take.
const OVERHEAD: u64 = 8;

impl Plan {
    /// How the groups' logs keep their entries; `None` where nothing is promised.
    pub fn promise(&self) -> Option<Keep> {
        match self.keep {
            1 => Some(Keep::UntilTrimmed),
            2 => Some(Keep::Window),
            _ => None,
        }
    }

    /// The least number of entries that each group has in its window.
    fn window_entries(&self) -> u64 {
        let largest = self.entry_bytes_max.max((PARTS + 2) * self.part_bytes);
        let parts = largest.checked_div(self.part_bytes).unwrap_or(0) as u64 + 1;
        let entry_bytes = parts * PAGE_BYTES + largest as u64 + 256;
        (self.retain_mib << 20) / self.groups / entry_bytes / OVERHEAD
    }
}

impl World {
    /// A group's log may have been trimmed up to before this index.
    pub(super) fn note_trim(&mut self, group: GroupId, before: u64) {
        let trimmed = &mut self.trimmed[group as usize - 1];
        *trimmed = before.max(*trimmed);
    }

    /// Compares where the groups' logs begin on a shard with what was promised.
    pub(super) fn check_kept(&self, node: usize, shard: usize) -> Result<(), String> {
        let Some(promise) = self.plan.promise().filter(|_| !self.plan.is_witness(node)) else { return Ok(()) };
        for group in (1..=self.plan.groups).filter(|group| self.shard_of(node, *group) == shard) {
            let Some(info) = self.shard(node, group).and_then(|shard| shard.info(group)) else { continue };
            let window_from = match promise {
                Keep::Window => info.next_index.saturating_sub(self.plan.window_entries()),
                _ => 1,
            };
            let promised = window_from.max(self.trimmed[group as usize - 1]).max(1);
            // With a window of a few entries, a run of batches without effect can exceed the allowance for them.
            let is_filled_by_sessions = || {
                let batches = self.load.session_batches_after(group, info.first_index - 1);
                promise == Keep::Window && batches >= self.plan.window_entries().max(1) * OVERHEAD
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
