//! When to scan the groups for reclaimable WAL segments.

use crate::shard::context::Context;
use crate::shard::groups::Groups;

/// The minimum interval between retention scans, per group scanned. Without it, scanning thousands of groups would
/// monopolize the shard.
const SCAN_NS_PER_GROUP: u64 = 10_000;
/// Multiplies the scan interval if no relevant change is known, and again if nothing was written.
const SCAN_IDLE_FACTOR: u64 = 10;

#[derive(Default, Debug)]
pub(crate) struct RetentionScan {
    /// When the last scan ran, and the last durable WAL frame at that time.
    at_ns: u64,
    durable: u64,
    /// The last WAL frame with a summary or a page. Once it is durable, segments may become reclaimable, and their files
    /// reusable.
    last_summary_frame: u64,
}

impl RetentionScan {
    /// Makes a scan due at the next maintenance tick.
    pub(crate) fn schedule(&mut self) {
        self.at_ns = 0;
    }

    pub(super) fn on_summary(&mut self, sequence: u64) {
        self.last_summary_frame = sequence;
    }

    pub(super) fn last_ns(&self) -> u64 {
        self.at_ns
    }

    /// Whether a scan is due. If so, it counts as done. A segment needs the summaries of all groups, so new ones count
    /// only once `are_all_summarized`.
    pub(super) fn take(
        &mut self,
        durable: u64,
        are_all_summarized: bool,
        may_compact_again: bool,
        cx: &Context,
        groups: &Groups,
    ) -> bool {
        let has_new_summary = (self.durable + 1..=durable).contains(&self.last_summary_frame) && are_all_summarized;
        let factor = if has_new_summary || may_compact_again {
            1
        } else if self.durable < durable {
            SCAN_IDLE_FACTOR
        } else {
            SCAN_IDLE_FACTOR * SCAN_IDLE_FACTOR
        };
        let is_due = cx.now_ns >= self.at_ns + SCAN_NS_PER_GROUP * factor * groups.len() as u64;
        if is_due {
            self.at_ns = cx.now_ns;
            self.durable = durable;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::started_with;

    #[test]
    fn the_retention_scan_interval_grows_with_the_number_of_groups() {
        for groups in [1, 1000] {
            let mut shard = started_with(groups);
            let all = shard.groups.len() as u64;
            let mut scan_at = |ns: u64| {
                shard.cx.now_ns = ns;
                shard.scan_retention();
                shard.storage.scan.at_ns
            };
            let start = 1 << 60;
            let interval = SCAN_NS_PER_GROUP * SCAN_IDLE_FACTOR * SCAN_IDLE_FACTOR * all;
            assert_eq!(scan_at(start), start);
            assert_eq!(scan_at(start + interval - 1), start, "{groups} groups are scanned too soon");
            assert_eq!(scan_at(start + interval), start + interval);
        }
    }
}
