//! A shard's commit latencies, and the settings that they depend on.
//!
//! Encoded with postcard: do not change the fields. More data needs another response kind.

use serde::{Deserialize, Serialize};

use crate::config::{Config, DiskBackend, Durability};
use crate::metrics::Phases;

/// One shard's cumulative statistics. Subtract two snapshots to get those of the time between them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardStatistics {
    /// The histogram of each of the [`Phases`], by name, over all groups that the shard has led: pairs of nanoseconds
    /// and a count of entries, ascending.
    pub phases: Vec<(String, Vec<(u64, u64)>)>,
    /// Whether the WAL is synced before an acknowledgement: see [`Config::sync`].
    pub syncs: bool,
    /// Whether the shard's thread writes the WAL itself: see [`Config::disk`].
    pub blocking_disk: bool,
    /// See [`Config::retain_mib`].
    pub retain_mib: u64,
    /// See [`Config::spin_us`].
    pub spin_us: u64,
    /// Whether the data directory's file system is in memory, such as tmpfs.
    pub in_memory: Option<bool>,
    /// The CPU time of the node's whole process, in nanoseconds.
    pub process_cpu_ns: Option<u64>,
}

impl ShardStatistics {
    /// The statistics that need no system call.
    pub(crate) fn new(phases: &Phases, config: &Config) -> Self {
        let phases = phases.named().map(|(name, histogram)| {
            let buckets = histogram.iter_recorded().map(|step| (step.value_iterated_to(), step.count_at_value()));
            (name.to_owned(), buckets.collect())
        });
        Self {
            phases: phases.into(),
            syncs: config.sync == Durability::Durable,
            blocking_disk: config.disk == DiskBackend::Blocking,
            retain_mib: config.retain_mib,
            spin_us: config.spin_us,
            in_memory: None,
            process_cpu_ns: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::log_requests::{LogReply, LogRequest};

    #[test]
    fn statistics_have_their_golden_bytes() {
        let request = LogRequest::Statistics { group: 7 };
        assert_eq!(request.encode(), [121, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(LogRequest::decode(&request.encode()), Some(request));
        let reply = LogReply::Statistics(ShardStatistics {
            phases: vec![("wal".into(), vec![(5, 2)])],
            syncs: true,
            blocking_disk: false,
            retain_mib: 64,
            spin_us: 9,
            in_memory: Some(false),
            process_cpu_ns: None,
        });
        assert_eq!(reply.encode(), b"SYNODLOG\x15\0\0\0\0\0\0\0\x01\x03wal\x01\x05\x02\x01\0\x40\x09\x01\0\0");
        assert_eq!(LogReply::decode(&reply.encode()), Some(reply));
    }
}
