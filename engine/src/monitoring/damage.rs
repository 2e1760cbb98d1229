//! Counts of the damage that a shard has found in its files.

use super::Metrics;

/// Damage in one kind of file. The unit is a WAL record, or a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DamageCounts {
    /// Found since startup: by recovery, a reader or the scrub.
    pub(crate) found: u64,
    /// Those of `found` that have a durable replacement, or are no longer needed.
    pub(crate) repaired: u64,
    /// Bytes that the scrub has read.
    pub(crate) scrubbed_bytes: u64,
}

impl DamageCounts {
    pub(crate) fn unrepaired(&self) -> u64 {
        self.found.saturating_sub(self.repaired)
    }
}

/// A shard's damage, by kind of file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Damage {
    pub(crate) wal: DamageCounts,
    pub(crate) checkpoint: DamageCounts,
}

impl Damage {
    /// The counts with their values of the label `kind`.
    pub(super) fn by_kind(&self) -> [(&'static str, DamageCounts); 2] {
        [("wal", self.wal), ("checkpoint", self.checkpoint)]
    }
}

impl Metrics {
    /// Describes the damage that awaits repair.
    pub(crate) fn unrepaired_damage(&self) -> Vec<String> {
        let kinds = self
            .shards
            .iter()
            .flat_map(|of| [(of.shard, "WAL records", of.damage.wal), (of.shard, "checkpoints", of.damage.checkpoint)]);
        let describe = |(shard, what, counts): (usize, &str, DamageCounts)| {
            format!("shard {shard} has damaged {what} that no good copy has replaced yet: {}", counts.unrepaired())
        };
        kinds.filter(|(.., counts)| counts.unrepaired() > 0).map(describe).collect()
    }
}
