//! Ranges and files of a WAL that vanish, under a running process or between two. The budget is that of
//! [lost WALs](super::lost).

use synod_wal::PAGE_BYTES;
use synod_wal::recover::recover;

use super::plan::pick;
use super::world::World;

impl World {
    pub(super) fn lose_part_of_log(&mut self, node: usize) {
        if !self.may_lose(node) {
            return;
        }
        self.lost.log = true;
        let shard = self.dice.below(self.shards_of(node));
        match self.dice.below(8) {
            0 => {
                self.mark("superblock lost");
                self.crash_for_a_while(node, false);
                self.nodes[node].disks[shard].lose_superblock();
            }
            1..4 => self.delete_while_running(node, shard),
            _ => self.lose_while_down(node, shard),
        }
    }

    /// Deletes the open segment or a sealed one, if a start after a crash would handle it within the budget.
    fn delete_while_running(&mut self, node: usize, shard: usize) {
        let mut disk = self.nodes[node].disks[shard].clone();
        let (extent, is_open) = (disk.extent(), self.dice.below(2) == 0);
        if extent.oldest == extent.newest || is_open && !disk.unlink_open_segment() {
            return;
        }
        if !is_open {
            disk.lose_file(extent.oldest + self.dice.below((extent.newest - extent.oldest) as usize) as u64);
        }
        let mut crashed = disk.clone();
        crashed.crash(&mut false);
        if !self.has_arrivals(node, shard) && self.keeps_vote(node, shard, crashed) != is_open {
            self.mark(if is_open { "open segment deleted" } else { "sealed segment deleted" });
            self.nodes[node].disks[shard] = disk;
            self.nodes[node].logs[shard].is_rotten = true;
        }
    }

    /// Deletes a segment, or zeroes a range of one; half of the time at the WAL's end.
    fn lose_while_down(&mut self, node: usize, shard: usize) {
        self.crash_for_a_while(node, true);
        let mut disk = self.nodes[node].disks[shard].clone();
        let found = recover(&mut disk, self.expect(node, shard), &mut |_, _, _, _| ());
        let segments = found.map(|found| found.segments).unwrap_or_default();
        let Some(&newest) = segments.last() else { return };
        let is_at_end = self.dice.below(2) == 0;
        let segment = if is_at_end { newest } else { pick(&mut self.dice, &segments) };
        // A node without any segment refuses to start.
        let has_others = segments.len() > 1;
        if has_others && self.dice.below(3) == 0 {
            self.mark("segment lost");
            disk.lose_file(segment.generation);
        } else {
            self.mark("range zeroed");
            let pages = segment.bytes_used as usize / PAGE_BYTES;
            let end = if is_at_end { pages } else { 1 + self.dice.below(pages) };
            let start = end.saturating_sub(pick(&mut self.dice, &[1, 2, 16, 200])).max(usize::from(!has_others));
            disk.overwrite(segment.generation, (start * PAGE_BYTES) as u64, &vec![0; (end - start) * PAGE_BYTES]);
        }
        self.corrupt(node, shard, disk);
    }

    /// Lets a shard notice its deleted segments.
    pub(super) fn check_segments(&mut self, node: usize, shard: usize) {
        let state = &mut self.nodes[node];
        if let Some(process) = state.process.as_mut().filter(|_| state.logs[shard].is_rotten && self.dice.below(4) == 0)
        {
            process.shards[shard].check_segments(&state.disks[shard]);
        }
    }
}
