//! Checks that full disks are no dead end: trims alone get the cluster writing again.

use super::plan::{MS, S};
use super::world::{Event, LIVENESS_NS, World};

/// The limit on the load that fills the disks.
const FILL_NS: u64 = S;

impl World {
    /// Another program takes all free space of the healed cluster, clients write until a shard is full, and a node
    /// loses power. Then an operator trims.
    pub(super) fn escape_full_disks(&mut self) -> Result<(), String> {
        let end = self.now_ns + LIVENESS_NS;
        // A disk that was full a moment ago has yet to get its reserve back.
        while self.has_full_shard() || self.is_preallocating() {
            if self.now_ns > end {
                return Err(format!("a WAL stays full after trims: {}", self.describe(1)));
            }
            self.trim_all();
            self.run_for(50 * MS)?;
        }
        self.nodes.iter_mut().flat_map(|node| &mut node.disks).for_each(|disk| disk.limit_bytes(disk.bytes()));
        self.load.probe(&self.plan);
        self.load_on = true;
        let filled_ns = self.now_ns + FILL_NS;
        while self.now_ns < filled_ns && !self.has_full_shard() {
            self.run_for(MS)?;
        }
        if self.has_full_shard() {
            self.mark("trims after a full disk");
        }
        let (node, end) = (self.dice.below(self.plan.nodes), self.now_ns + LIVENESS_NS);
        self.crash(node, true);
        self.start(node)?;
        let before: Vec<_> = (1..=self.plan.groups).map(|group| (group, self.observer.log_len(group))).collect();
        while let Some((group, _)) = before.iter().find(|(group, len)| !self.is_live(*group, *len)) {
            if self.now_ns > end {
                return Err(format!("trims do not get group {group} writing again: {}", self.describe(*group)));
            }
            self.trim_all();
            self.load.probe_only(*group);
            // Clients only add cost while a node reconnects.
            for (load_on, ns) in [(true, 50 * MS), (false, 200 * MS)] {
                self.load_on = load_on;
                self.run_for(ns)?;
            }
        }
        self.load_on = false;
        (0..self.plan.nodes).for_each(|node| self.after(1, Event::Room { node }));
        Ok(())
    }

    /// The ledger counts on no byte that the files lack, and on all of them while the disk is idle.
    pub(super) fn check_account(&self, node: usize, shard: usize) -> Result<(), String> {
        let state = &self.nodes[node];
        let Some(process) = state.process.as_ref().filter(|_| !self.plan.loses_wals()) else { return Ok(()) };
        let disk = &state.disks[shard];
        let (counted, files) = (process.shards[shard].allocated_bytes(), disk.bytes());
        if counted > files || counted < files && disk.pending().is_empty() && process.shards[shard].are_files_settled()
        {
            return Err(format!("shard {shard} of node {} counts {counted} bytes, its files have {files}", node + 1));
        }
        Ok(())
    }

    fn has_full_shard(&self) -> bool {
        self.nodes
            .iter()
            .flat_map(|node| &node.process)
            .flat_map(|process| &process.shards)
            .any(|shard| shard.is_full())
    }

    fn is_preallocating(&self) -> bool {
        self.nodes
            .iter()
            .flat_map(|node| &node.disks)
            .any(|disk| disk.pending().iter().any(|op| matches!(op.kind, crate::disk::OpKind::Prepare { .. })))
    }

    /// Unpins and trims the logs of the full shards.
    fn trim_all(&mut self) {
        for node in 0..self.plan.nodes {
            for group in 1..=self.plan.groups {
                let full = self.shard(node, group).filter(|shard| shard.is_full());
                let Some(info) = full.and_then(|shard| shard.info(group)) else { continue };
                self.record_trim(group, info.next_index);
                self.with_shard(node, self.shard_of(node, group), |shard| {
                    let _ = shard.pin(group, "reader", None);
                    shard.trim(group, info.next_index, 100 * MS);
                });
            }
        }
    }
}
