//! Resharding: an operator restarts nodes with another shard count.

use synod::simulation::SimVolume;
use synod_core::ReplicaId;

use super::lost::LogState;
use super::world::World;

/// The largest shard count of a simulated node.
pub(super) const SHARDS_MAX: usize = 4;

impl World {
    /// A node's current shard count.
    pub(super) fn shards_of(&self, node: usize) -> usize {
        self.nodes[node].config.shards
    }

    /// Gives a node, or sometimes all nodes, a random shard count.
    pub(super) fn reshard(&mut self, node: usize) -> Result<(), String> {
        let shards = 1 + self.dice.below(SHARDS_MAX);
        let nodes = if self.dice.below(3) == 0 { 0..self.plan.nodes } else { node..node + 1 };
        for node in nodes {
            let state = &self.nodes[node];
            let is_sound = state.logs.iter().all(|log| log.corruption.is_none() && !log.is_rotten)
                && !state.disks.iter().any(|disk| disk.has_unlinked_segment());
            if state.process.is_none() || state.full || !is_sound || shards == self.shards_of(node) {
                continue;
            }
            let is_power_cut = self.dice.below(2) == 0;
            self.crash(node, is_power_cut);
            // A start shows the observer the votes that have become durable in the crash. It writes nothing yet.
            self.start(node)?;
            self.crash(node, false);
            self.copy_to(node, shards);
            self.start_later(node);
        }
        Ok(())
    }

    /// Copies a stopped node's WALs and checkpoints into `shards` new ones.
    fn copy_to(&mut self, node: usize, shards: usize) {
        let is_witness = self.plan.is_witness(node);
        let mut new_id = || ReplicaId(u128::from(self.dice.roll()) << 64 | 1).of_kind(is_witness).0;
        let logs = Vec::from_iter((0..shards).map(|_| new_id()));
        let state = &mut self.nodes[node];
        let volume = |shard: usize| SimVolume {
            log: state.replicas[shard],
            disk: state.disks[shard].clone(),
            files: state.files[shard].clone(),
        };
        let mut volumes = Vec::from_iter((0..state.config.shards).map(volume));
        let config = synod::Config { shards, ..state.config.clone() };
        let Ok(volumes) = state.moves.reshard(&config, &mut volumes, &logs, self.plan.segment_bytes) else {
            return self.mark("resharding refused");
        };
        state.moves = state.moves.started(&config);
        state.config = config;
        state.replicas = logs;
        (state.disks, state.files) = volumes.into_iter().map(|volume| (volume.disk, volume.files)).unzip();
        state.logs = vec![LogState::copied_from(&state.logs); shards];
        // The observer knows all votes in the copies.
        state.acknowledged = vec![u64::MAX; shards];
        for link in self.network.set_shards(node, shards) {
            self.redial(link);
        }
        self.mark("node resharded");
    }
}
