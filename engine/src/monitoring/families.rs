//! The node's metrics as Prometheus metric families.

use hdrhistogram::Histogram;

use super::{GroupMetrics, GroupState, Metrics, ShardMetrics};
use crate::config::IoDriver;

/// The first bucket's upper bound, in nanoseconds. Each further bound doubles it, up to 10 s.
const FIRST_BUCKET_NS: u64 = 10_000;
const BUCKETS: usize = 21;
/// The commit phases that are exported.
pub(super) const PHASES: [&str; 8] = ["queue", "batch", "wal", "remote", "network", "quorum", "apply", "total"];

/// A metric family: all series with one name.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Family {
    /// The metric name; a counter's ends with `_total`.
    pub name: &'static str,
    /// The help text.
    pub help: &'static str,
    /// The series, all of the same type.
    pub samples: Vec<Sample>,
}

/// One series: its labels, and its value.
pub type Sample = (Vec<(&'static str, String)>, Value);

/// The value of a series.
#[derive(Clone, PartialEq, Debug)]
pub enum Value {
    /// A counter, which only increases until the next restart.
    Counter(f64),
    /// A gauge, which can go up and down.
    Gauge(f64),
    /// A latency histogram.
    Histogram(Buckets),
}

/// A latency histogram with exponential buckets.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Buckets {
    /// The last bucket has no upper bound.
    counts: [u64; BUCKETS + 1],
    sum: f64,
}

impl Buckets {
    pub(super) fn of<'a>(histograms: impl IntoIterator<Item = &'a Histogram<u64>>) -> Self {
        let mut buckets = Self::default();
        for recorded in histograms.into_iter().flat_map(Histogram::iter_recorded) {
            let ns = recorded.value_iterated_to();
            let count = recorded.count_at_value();
            buckets.counts[(0..BUCKETS).find(|at| ns <= FIRST_BUCKET_NS << at).unwrap_or(BUCKETS)] += count;
            buckets.sum += ns as f64 / 1e9 * count as f64;
        }
        buckets
    }

    /// Each bucket's upper bound in seconds, and its non-cumulative count. The last bound is infinite.
    pub fn iter(&self) -> impl Iterator<Item = (f64, u64)> {
        (0..BUCKETS).map(|at| (FIRST_BUCKET_NS << at) as f64 / 1e9).chain([f64::INFINITY]).zip(self.counts)
    }

    /// The number of observations.
    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// The sum of the observations in seconds, to within 1 %.
    pub fn sum(&self) -> f64 {
        self.sum
    }
}

/// Histogram arithmetic for the status page.
#[cfg(any(test, feature = "metrics"))]
impl Buckets {
    /// The observations added since `earlier`.
    pub(super) fn since(&self, earlier: &Self) -> Self {
        let counts = std::array::from_fn(|at| self.counts[at].saturating_sub(earlier.counts[at]));
        Self { counts, sum: (self.sum - earlier.sum).max(0.0) }
    }

    pub(super) fn mean(&self) -> Option<f64> {
        (self.count() > 0).then(|| self.sum / self.count() as f64)
    }

    /// The upper bound of the bucket that contains a quantile.
    pub(super) fn bound(&self, quantile: f64) -> Option<f64> {
        let wanted = (quantile * self.count() as f64).max(1.0);
        let mut seen = 0;
        self.iter().find_map(|(end, count)| {
            seen += count;
            (seen as f64 >= wanted).then_some(end)
        })
    }
}

pub(super) fn family(name: &'static str, help: &'static str, samples: impl IntoIterator<Item = Sample>) -> Family {
    Family { name, help, samples: samples.into_iter().collect() }
}

pub(super) fn gauge(value: impl Into<u64>) -> Value {
    Value::Gauge(value.into() as f64)
}

fn counter(value: u64) -> Value {
    Value::Counter(value as f64)
}

pub(super) fn plain(value: Value) -> Sample {
    (Vec::new(), value)
}

fn by(label: &'static str, text: impl ToString, value: Value) -> Sample {
    (vec![(label, text.to_string())], value)
}

impl ShardMetrics {
    pub(super) fn phase(&self, name: &str) -> Option<&Histogram<u64>> {
        self.phases.named().into_iter().find(|(of, _)| *of == name).map(|(_, histogram)| histogram)
    }
}

impl Metrics {
    /// The metrics of `/metrics`, except `process_*`, for export through an application's own registry.
    pub fn families(&self) -> Vec<Family> {
        let info = vec![
            ("version", env!("CARGO_PKG_VERSION").into()),
            ("cluster", self.cluster.clone()),
            ("node", self.node.to_string()),
        ];
        let stuck = self
            .shards
            .iter()
            .map(|of| (of.shard, of.log_stuck))
            .chain(self.stuck_shards.iter().map(|shard| (*shard, true)));
        let peers = || self.peers.iter();
        let certificate = self.certificate.as_ref();
        let mut all = vec![
            family("synod_build_info", "The release, cluster and node id.", [(info, gauge(true))]),
            family(
                "synod_io_driver_info",
                "The I/O driver in use.",
                (self.io != IoDriver::Auto).then(|| by("driver", self.io, gauge(true))),
            ),
            family(
                "synod_ready",
                "Whether clients can read and write here.",
                [plain(gauge(self.unready().is_empty()))],
            ),
            family(
                "synod_ready_for_reads",
                "Whether clients can read here.",
                [plain(gauge(self.unready_for_reads().is_empty()))],
            ),
            family(
                "synod_witness",
                "Whether the node is a witness, which serves no clients.",
                [plain(gauge(self.witness))],
            ),
            family(
                "synod_groups_refusing_writes",
                "Groups that reject proposals because this node or their leader is out of space.",
                [plain(gauge(self.shards.iter().map(|shard| shard.groups_refusing_writes).sum::<u64>()))],
            ),
            family(
                "synod_groups_at_risk",
                "Groups and catalogs that have lost their quorum, or would with one more failure.",
                [plain(gauge(self.groups_at_risk()))],
            ),
            family(
                "synod_shard_stuck",
                "Whether a shard's thread or WAL is stalled.",
                stuck.map(|(shard, is)| by("shard", shard, gauge(is))),
            ),
            family(
                "synod_groups_without_leader",
                "Groups for which this node knows no leader.",
                [plain(gauge(self.groups_in(GroupState::NoLeader)))],
            ),
            family(
                "synod_peer_connected",
                "Whether all shards receive a peer's heartbeats.",
                peers().map(|of| by("peer", of.node, gauge(of.round_trip.is_ok()))),
            ),
            family(
                "synod_peer_round_trip_seconds",
                "The latest heartbeat round-trip time of the slowest shard.",
                peers().filter_map(|of| {
                    Some(by("peer", of.node, Value::Gauge(of.round_trip.as_ref().ok()?.as_secs_f64())))
                }),
            ),
            family(
                "synod_peer_socket_limited",
                "Whether net.ipv4.tcp_wmem limits the throughput to a distant peer.",
                peers().map(|of| by("peer", of.node, gauge(of.is_socket_limited))),
            ),
            family(
                "synod_disk_free_bytes",
                "Free space on the node's fullest file system.",
                self.disk.map(|(free, _)| plain(gauge(free))),
            ),
            family(
                "synod_disk_size_bytes",
                "The size of the node's fullest file system.",
                self.disk.map(|(_, size)| plain(gauge(size))),
            ),
            family(
                "synod_connections_refused_total",
                "Connections rejected because of the peer's identity or type.",
                [plain(counter(self.refused_connections))],
            ),
            family(
                "synod_certificate_expiry_seconds",
                "Time until the certificate in use expires.",
                certificate.map(|of| by("file", &of.file, Value::Gauge(of.seconds_left as f64))),
            ),
            family(
                "synod_tls_file_error",
                "Whether a file of [tls] is currently unusable.",
                certificate.into_iter().flat_map(|of| &of.files).map(|(file, is)| by("file", file, gauge(*is))),
            ),
        ];
        all.extend(self.shard_families());
        all.extend_from_slice(&self.report.families);
        all
    }

    /// Labeled by shard, so that no counter decreases while a shard is unresponsive.
    fn shard_families(&self) -> [Family; 16] {
        let several = |name, help, samples: fn(&ShardMetrics) -> Vec<Sample>| {
            let samples = self.shards.iter().flat_map(|of| {
                samples(of)
                    .into_iter()
                    .map(|(labels, value)| ([vec![("shard", of.shard.to_string())], labels].concat(), value))
            });
            family(name, help, samples)
        };
        let one = |name, help, value: fn(&ShardMetrics) -> Value| {
            family(name, help, self.shards.iter().map(|of| by("shard", of.shard, value(of))))
        };
        [
            several("synod_commit_phase_seconds", "Commit latency at the leader, by phase.", |of| {
                PHASES.map(|phase| by("phase", phase, Value::Histogram(Buckets::of(of.phase(phase))))).into()
            }),
            several("synod_proposals_failed_total", "Proposed entries that were not acknowledged.", |of| {
                of.failed.iter().map(|(reason, count)| by("reason", reason, counter(*count))).collect()
            }),
            several("synod_groups", "Groups by this node's state in them.", |of| {
                of.states.iter().map(|(state, count)| by("state", state.name(), gauge(*count))).collect()
            }),
            several("synod_damage_found_total", "Damaged WAL records and checkpoints that were found.", |of| {
                of.damage.by_kind().map(|(kind, counts)| by("kind", kind, counter(counts.found))).into()
            }),
            several("synod_damage_unrepaired", "Damage that no good copy has replaced yet.", |of| {
                of.damage.by_kind().map(|(kind, counts)| by("kind", kind, gauge(counts.unrepaired()))).into()
            }),
            several("synod_scrubbed_bytes_total", "Bytes that the scrub has read.", |of| {
                of.damage.by_kind().map(|(kind, counts)| by("kind", kind, counter(counts.scrubbed_bytes))).into()
            }),
            one("synod_log_sync_seconds", "Time until a WAL frame is durable.", |of| {
                Value::Histogram(Buckets::of([&of.log_sync]))
            }),
            one("synod_proposals_total", "Proposed entries that have completed.", |of| counter(of.proposals)),
            one("synod_leader_changes_total", "How often a group got a leader.", |of| counter(of.leader_changes)),
            one("synod_slow_applies_total", "How often a state machine blocked the shard.", |of| {
                counter(of.slow_applies)
            }),
            one("synod_disk_slow", "Whether the disk is far slower than those of the peers.", |of| {
                gauge(of.slow_disk.is_some())
            }),
            one("synod_log_bytes", "The size of the WAL.", |of| gauge(of.log_bytes)),
            one("synod_log_live_bytes", "The size of the WAL records that are still needed.", |of| {
                gauge(of.log_live_bytes)
            }),
            one("synod_log_limit_bytes", "The WAL size at which proposals are rejected.", |of| gauge(of.log_bytes_max)),
            one("synod_archive_lag_seconds", "The age of the oldest entry that waits to be archived.", |of| {
                Value::Gauge(of.archive_lag.as_secs_f64())
            }),
            one("synod_checkpoint_age_seconds", "The age of the oldest outdated checkpoint.", |of| {
                Value::Gauge(of.checkpoint_age.as_secs_f64())
            }),
        ]
    }

    /// The metrics of `/metrics/groups`: see [`Node::group_metrics`](crate::Node::group_metrics).
    pub fn group_families(&self) -> Vec<Family> {
        let each = |name, help, value: fn(&GroupMetrics) -> u64| {
            let groups = self.shards.iter().flat_map(|shard| &shard.groups);
            family(name, help, groups.map(|of| by("group", of.group, gauge(value(of)))))
        };
        vec![
            each("synod_group_leader", "The leader's node id, or 0.", |of| of.leader.unwrap_or(0)),
            each("synod_group_first_index", "The first index in the log.", |of| of.first_index),
            each("synod_group_next_index", "The index that the next entry gets.", |of| of.next_index),
            each("synod_group_lag_slots", "Slots that this node knows it is behind.", |of| of.lag),
            each("synod_group_log_bytes", "The group's share of the WAL.", |of| of.log_bytes),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_fall_into_their_buckets() {
        let mut times = crate::metrics::histogram();
        times.record_n(9_000, 98).unwrap();
        let before = Buckets::of([&times]);
        [30_000, 60_000_000_000].into_iter().for_each(|ns| times.record(ns).unwrap());
        let all = Buckets::of([&times]);
        assert_eq!([0.5, 0.99, 1.0].map(|quantile| all.bound(quantile).unwrap()), [1e-5, 4e-5, f64::INFINITY]);
        assert!((30.0..30.3).contains(&all.since(&before).mean().unwrap()));
        assert_eq!((before.since(&all).mean(), before.since(&all).bound(0.5)), (None, None));
    }
}
