//! Changes the shard count of a stopped node.

use synod::simulation::SimVolume;
use synod::{Config, NodeId};

use super::Shards;

impl Shards {
    /// Reshards a stopped node whose WALs were never replaced. It cannot get more shards than it was created with.
    ///
    /// # Errors
    /// If the node would refuse.
    pub fn reshard(&mut self, node: NodeId, shards: usize) -> Result<(), String> {
        let mut all = Vec::from_iter(self.nodes.iter_mut().filter(|shard| shard.config.node == node));
        assert!(shards <= all.len() && all.iter().all(|shard| !shard.is_up()));
        let mut volumes = Vec::new();
        for shard in all.iter().filter(|shard| shard.exists()) {
            volumes.push(SimVolume { log: shard.replica, disk: shard.disk.clone(), files: shard.files.clone() });
        }
        let config = Config { shards, ..all[0].config.clone() };
        // Each resharding's ids differ from the last one's in their upper half.
        let logs = Vec::from_iter((0..shards).map(|shard| all[0].replica + (1 << 64) + ((shard as u128) << 48)));
        let volumes = all[0].moves.reshard(&config, &mut volumes, &logs, self.setup.segment_bytes)?;

        let boot = all[0].boot;
        for shard in &mut all {
            shard.config.shards = shards;
            shard.boot = boot;
        }
        for (shard, SimVolume { log, disk, files }) in all.into_iter().zip(volumes) {
            shard.replica = log;
            shard.copied_log = Some(log);
            shard.disk = disk;
            shard.files = files;
        }
        Ok(())
    }
}
