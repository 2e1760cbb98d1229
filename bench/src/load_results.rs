//! The part of a report that covers more than the commits: reads, readers, and the limits of the run.

use serde::{Deserialize, Serialize};

use crate::account::Account;
use crate::format::{decimal, duration, plural, thousands};
use crate::histogram::LatencyHistogram;
use crate::report::{LatencyUs, Second};
use crate::workload::Class;

/// The results of a load beside its commits.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadResults {
    /// Why the run ended early, if it did.
    pub partial: Option<String>,
    /// The error with which the run ended, if it had one.
    pub error: Option<String>,
    /// Why the load generator, not the cluster, limited the results, if it did.
    pub generator_limit: Option<String>,
    /// The CPU time of the load generator's busiest thread, in percent of the time; `None` for a load inside a replica.
    pub generator_cpu_percent: Option<f64>,
    /// The workload's settings beyond the plain load, as the lines of a workload file.
    pub workload_settings: Vec<String>,
    /// The seed of each load generator's random choices, if the workload has any.
    pub seeds: Vec<u64>,
    /// Acknowledged entries that could not be read back from every replica, because they were trimmed first.
    pub trimmed_unread: u64,
    /// The fewest replicas of a group that `run` could verify.
    pub verified_replicas: Option<u16>,
    /// The nodes that were down or hung, each once.
    pub node_faults: Vec<NodeFault>,
    /// How many such nodes the user accepts.
    pub allow_down: u16,
    /// Whether the run is to show the failover of a leader.
    pub failover: bool,
    /// When a node last failed while it led some of the run's groups, in seconds of the measurement; 0 in the warm-up.
    pub leader_failed_at_seconds: Option<f64>,
    /// The parts of verification and of the nodes' statistics that were skipped, and why.
    pub caveats: Vec<String>,
    /// The results of the groups beside the main load.
    pub class_results: Vec<ClassResults>,
    /// The results of reads and readers.
    #[serde(flatten)]
    pub readers: ReaderResults,
}

/// A node that did not take part in the whole run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeFault {
    /// The node id.
    pub node: u64,
    /// The worst state that the node was seen in.
    pub state: NodeState,
    /// A description that names the node.
    pub what: String,
}

/// The state of a faulty node, from the milder to the worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// It did not respond to a query, or did not run.
    Hung,
    /// It was down at some time, or could not be verified.
    Down,
}

impl NodeState {
    /// How long a node is silent before it counts as hung.
    pub(crate) const HANG_TIME_MIN: std::time::Duration = std::time::Duration::from_secs(3);
}

/// The results of one `--class`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClassResults {
    /// The class's settings.
    pub class: Class,
    /// Entries committed per second.
    pub commits_per_second: f64,
    /// Proposals that were rejected, or have an unknown outcome.
    pub errors: u64,
    /// The latency of the committed entries, and the age of the unfinished ones.
    pub latency_us: LatencyUs,
    /// The histogram behind `latency_us`.
    #[serde(default)]
    pub latencies: Option<LatencyHistogram>,
    /// Entries committed within the measured time.
    #[serde(default)]
    pub commits: Option<u64>,
    /// How the entries of the measurement ended.
    #[serde(default)]
    pub account: Option<Account>,
}

impl ClassResults {
    fn row(&self) -> (&'static str, String) {
        let (Self { class, commits_per_second: rate, latency_us: us, .. }, errors) = (self, thousands(self.errors));
        let (rate, megabytes) = (decimal(*rate, 0), decimal(rate * f64::from(class.payload) / 1e6, 1));
        let [p50, p99] = [us.p50, us.p99].map(duration);
        let failed = format!("{errors} failed{}", error_waits(self.account.as_ref()));
        ("class", format!("{class}: {rate} commits/s, {megabytes} MB/s, p50 {p50}, p99 {p99}; {failed}"))
    }
}

/// The results of reads and readers; `None` for those that the workload lacks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReaderResults {
    /// Linearizable reads.
    pub reads: Option<Reads>,
    /// Tailing readers.
    pub tailers: Option<Tailers>,
    /// Readers that catch up.
    pub catch_up: Option<CatchUps>,
}

/// The results of linearizable reads.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Reads {
    /// The latency of each successful read, and the age of each unfinished one.
    pub latencies: LatencyHistogram,
    /// Reads that were rejected, or got no response.
    pub failed: u64,
    /// Reads that missed an entry that was acknowledged before they began: violations.
    pub stale: u64,
    /// How the reads of the measurement ended.
    pub account: Option<Account>,
    /// Reads answered within the measured time.
    pub answered: Option<u64>,
    /// Reads answered per second.
    pub per_second: Option<f64>,
    /// The percentiles of `latencies`.
    pub latency_us: LatencyUs,
    /// The times of all reads, with the waits of those that failed or were refused.
    pub all_due_us: LatencyUs,
    /// The reads of each second. Their `commits` are the answers.
    pub timeline: Vec<Second>,
}

/// The results of tailing readers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Tailers {
    /// The time from proposal to delivery, for each entry and reader.
    pub latencies: LatencyHistogram,
    /// Entries that were trimmed before a reader got them.
    pub trimmed: u64,
    /// Requests that failed, and were repeated.
    pub failed: u64,
    /// Acknowledged entries that a reader lacked when the wait ended. In `latencies`, they count with the time of the wait.
    #[serde(default)]
    pub unfinished: u64,
}

/// The results of readers that catch up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CatchUps {
    /// The time from the end of each pause until the reader reached the end of the log.
    pub durations: LatencyHistogram,
    /// Entries read.
    pub entries: u64,
    /// Bytes of entries read.
    pub bytes: u64,
    /// The time that all readers together spent reading, in nanoseconds.
    pub reading_ns: u64,
    /// Entries that were trimmed before a reader got them.
    pub trimmed: u64,
    /// Requests that failed, and were repeated.
    pub failed: u64,
    /// The readers that were still catching up at the end of the measured time.
    #[serde(default)]
    pub unfinished: u64,
    /// The longest time for which one of them had been reading, in nanoseconds.
    #[serde(default)]
    pub unfinished_ns_max: u64,
}

impl ReaderResults {
    /// Adds the results of another period or generator, except for the timeline.
    pub fn merge(&mut self, other: &Self) {
        let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
        match (&mut self.reads, &other.reads) {
            (Some(reads), Some(other)) => {
                reads.latencies.merge(&other.latencies);
                add(&mut reads.failed, other.failed);
                add(&mut reads.stale, other.stale);
                reads.answered = reads.answered.zip(other.answered).map(|(own, more)| own.saturating_add(more));
                reads.account = Account::sum(reads.account.take(), other.account.as_ref());
            }
            (None, other) => self.reads.clone_from(other),
            (Some(_), None) => {}
        }
        if let Some(other) = &other.tailers {
            let tailers = self.tailers.get_or_insert_default();
            tailers.latencies.merge(&other.latencies);
            add(&mut tailers.trimmed, other.trimmed);
            add(&mut tailers.failed, other.failed);
            add(&mut tailers.unfinished, other.unfinished);
        }
        if let Some(other) = &other.catch_up {
            let catch_up = self.catch_up.get_or_insert_default();
            catch_up.durations.merge(&other.durations);
            add(&mut catch_up.entries, other.entries);
            add(&mut catch_up.bytes, other.bytes);
            add(&mut catch_up.reading_ns, other.reading_ns);
            add(&mut catch_up.trimmed, other.trimmed);
            add(&mut catch_up.failed, other.failed);
            add(&mut catch_up.unfinished, other.unfinished);
            catch_up.unfinished_ns_max = catch_up.unfinished_ns_max.max(other.unfinished_ns_max);
        }
    }

    fn rows(&self) -> impl Iterator<Item = (&'static str, String)> {
        let tailers = self.tailers.as_ref().map(|tailers| ("tailers", tailers.text()));
        let catch_up = self.catch_up.as_ref().map(|catch_up| ("catch-up", catch_up.text()));
        [tailers, catch_up].into_iter().flatten()
    }
}

impl Tailers {
    fn text(&self) -> String {
        let (count, times) = (thousands(self.latencies.count()), percentiles(&self.latencies));
        format!("{count} entries, from proposal to delivery: {times}{}", missed(self.trimmed, self.failed))
    }
}

impl CatchUps {
    fn text(&self) -> String {
        let speed = decimal((0 < self.reading_ns).then(|| self.bytes as f64 * 1e3 / self.reading_ns as f64), 1);
        let mut text = format!("{} entries at {speed} MB/s per reader; ", thousands(self.entries));
        text += &match self.durations.max_us() {
            None => "no reader reached the end".to_owned(),
            Some(us) => {
                format!("caught up {}, in {} at most", plural(self.durations.count(), "time"), duration(us))
            }
        };
        if 0 < self.unfinished {
            let longest = duration(self.unfinished_ns_max as f64 / 1e3);
            text += &format!("; {} still reading at the end, for up to {longest}", thousands(self.unfinished));
        }
        text + &missed(self.trimmed, self.failed)
    }
}

fn percentiles(latencies: &LatencyHistogram) -> String {
    let [p50, p99, max] = [latencies.quantile_us(0.5), latencies.quantile_us(0.99), latencies.max_us()].map(duration);
    format!("p50 {p50}, p99 {p99}, max {max}")
}

/// How long the failed and refused operations had waited, if there were any.
fn error_waits(account: Option<&Account>) -> String {
    match account {
        Some(account) if 0 < account.errors() => format!(" (after {})", percentiles(&account.error_waits)),
        _ => String::new(),
    }
}

fn missed(trimmed: u64, failed: u64) -> String {
    let counts = [(trimmed, "entries trimmed first"), (failed, "requests failed")].into_iter();
    counts.filter(|(count, _)| 0 < *count).map(|(count, noun)| format!("; {} {noun}", thousands(count))).collect()
}

impl LoadResults {
    /// The lines of the text and HTML reports, as (name, value).
    #[must_use]
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = Vec::new();
        if !self.workload_settings.is_empty() {
            let seeds = self.seeds.iter().map(|seed| format!("seed = {seed}"));
            rows.push(("workload", Vec::from_iter(self.workload_settings.iter().cloned().chain(seeds)).join(", ")));
        }
        rows.extend(self.class_results.iter().map(ClassResults::row));
        rows.extend(self.readers.rows());
        let cpu = self.generator_cpu_percent.map(|percent| format!("its busiest thread used {percent:.0}% of a CPU"));
        rows.extend(self.generator_limit.clone().or(cpu).map(|text| ("generator", text)));
        rows.extend(self.node_faults.iter().map(|fault| ("fault", fault.what.clone())));
        rows.extend(self.caveats.iter().map(|text| ("caveat", text.clone())));
        rows
    }

    /// Whether more nodes were down or hung than the user accepts.
    pub(crate) fn has_unexpected_faults(&self) -> bool {
        usize::from(self.allow_down) < self.node_faults.len()
    }

    /// The limits of the results that are no findings.
    pub(crate) fn limits(&self) -> impl Iterator<Item = &String> {
        let expected = if self.has_unexpected_faults() { &[] } else { &self.node_faults[..] };
        let faults = expected.iter().map(|fault| &fault.what).filter(|what| !self.caveats.contains(what));
        self.generator_limit.iter().chain(faults).chain(&self.caveats)
    }

    /// Records a node's fault, unless the node already has one that is as bad. Returns whether it did.
    pub(crate) fn add_fault(&mut self, fault: NodeFault) -> bool {
        if self.node_faults.iter().any(|known| known.node == fault.node && fault.state <= known.state) {
            return false;
        }
        self.node_faults.retain(|known| known.node != fault.node);
        self.node_faults.push(fault);
        true
    }

    /// Adds the results of another generator of the same run.
    pub fn merge(&mut self, other: &Self) {
        self.partial = self.partial.take().or_else(|| other.partial.clone());
        self.error = self.error.take().or_else(|| other.error.clone());
        self.generator_limit = self.generator_limit.take().or_else(|| other.generator_limit.clone());
        self.generator_cpu_percent =
            self.generator_cpu_percent.into_iter().chain(other.generator_cpu_percent).reduce(f64::max);
        if self.workload_settings.is_empty() {
            self.workload_settings.clone_from(&other.workload_settings);
        }
        self.verified_replicas = self.verified_replicas.into_iter().chain(other.verified_replicas).min();
        for fault in &other.node_faults {
            self.add_fault(fault.clone());
        }
        self.allow_down = self.allow_down.min(other.allow_down);
        self.failover |= other.failover;
        self.leader_failed_at_seconds =
            self.leader_failed_at_seconds.into_iter().chain(other.leader_failed_at_seconds).reduce(f64::max);
        self.seeds.extend(&other.seeds);
        self.class_results.extend_from_slice(&other.class_results);
        self.trimmed_unread = self.trimmed_unread.saturating_add(other.trimmed_unread);
        let new: Vec<_> = other.caveats.iter().filter(|text| !self.caveats.contains(text)).cloned().collect();
        self.caveats.extend(new);
        self.readers.merge(&other.readers);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_results_of_two_generators_add_up() {
        let results = |latency_ns, percent| {
            let mut results = LoadResults { generator_cpu_percent: Some(percent), ..LoadResults::default() };
            results.readers.tailers.get_or_insert_default().latencies.record_n(latency_ns, 3);
            results.caveats.push("node 3 is down".to_owned());
            serde_json::from_str::<LoadResults>(&serde_json::to_string(&results).unwrap()).unwrap()
        };
        let mut sum = results(1000, 20.0);
        sum.merge(&results(2000, 40.0));
        let rows = sum.rows();
        assert_eq!(rows.iter().map(|(name, _)| *name).collect::<Vec<_>>(), ["tailers", "generator", "caveat"]);
        assert!(rows[0].1.starts_with("6 entries") && rows[1].1.contains("40%"), "{rows:?}");
    }
}
