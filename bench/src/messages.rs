//! The protocol between the controller and its child processes: one JSON value per line, over stdin and stdout.
//!
//! Invariant: every request gets exactly one response, in order. Only [`Response::Ready`] and [`Response::Failed`] may be
//! unsolicited.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::account::{Ledger, Timing};
use crate::conditions::{Client, Load};
use crate::histogram::LatencyHistogram;
use crate::load_results::ReaderResults;
use crate::stream::Payloads;
use crate::trace::Traces;
use crate::verify::{Acknowledged, Observer};
use crate::workload::Workload;

/// A request from the benchmark's controller to a child process.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Prepare a load: first the main one, then each class. Response: [`Response::Done`].
    Load(Box<LoadPlan>),
    /// Start all loads. Response: [`Response::Done`].
    Start(Timing),
    /// Reset a replica's statistics, at the start of the measured time. Response: [`Response::Done`].
    Measure,
    /// Report the results since the last sample. Response: [`Response::Sample`].
    Sample,
    /// Stop proposing, and count all that has not ended as unfinished. Response: the last [`Response::Sample`].
    Close,
    /// After `Close`, or before a kill: report the times of the sampled entries. Response: [`Response::Traces`].
    Traces,
    /// After `Close`, wait for the entries in flight. Response: [`Response::Outcomes`].
    Outcomes,
    /// Report the commit phase latencies of the measurement. Response: [`Response::Phases`].
    Phases,
    /// Report each group's progress. Response: [`Response::Status`].
    Status,
    /// Report the applied entries. Response: [`Response::Evidence`].
    Evidence,
}

/// The parameters of a load generator.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LoadPlan {
    /// The first group to propose to.
    pub first_group: u64,
    /// The last group to propose to.
    pub groups: u64,
    /// Shards of each node; a group's shard is its number modulo this.
    pub shards: u64,
    /// Bytes of one entry.
    pub payload: u32,
    /// How proposals are paced.
    #[serde(flatten)]
    pub load: Load,
    /// The upper 32 bits of this load generator's producer ids; unique within a run.
    pub origin: u32,
    /// How the entries are proposed.
    pub client: Client,
    /// The shape of the load; plain, unless the client is a separate process.
    pub workload: Workload,
    /// The seed of the workload's random choices.
    pub seed: u64,
    /// For a load inside a replica: the groups with which this replica begins. Each group is in one replica's plan.
    pub own_groups: BTreeSet<u64>,
    /// The run's directory. It has the cluster file, and there the loads of [`Client::Inside`] hand a group over to its next
    /// leader. Without it, a group waits for this node.
    pub shared_dir: Option<PathBuf>,
}

impl LoadPlan {
    pub(crate) const fn group_count(&self) -> u64 {
        self.groups + 1 - self.first_group
    }

    pub(crate) fn is_own(&self, group: u64) -> bool {
        self.own_groups.contains(&group)
    }

    pub(crate) fn payloads(&self) -> std::io::Result<Payloads> {
        Payloads::new(&self.workload, self.payload).map_err(std::io::Error::other)
    }

    /// The groups of one shard, ascending.
    pub fn groups_of(&self, shard: u64) -> impl Iterator<Item = u64> + use<> {
        let shards = self.shards;
        (self.first_group..=self.groups).filter(move |group| group % shards == shard)
    }
}

/// A child's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The child has started and accepts requests.
    Ready,
    /// A fatal error.
    Failed {
        /// The error message.
        text: String,
    },
    /// The request succeeded.
    Done,
    /// The load generator's counts and latencies since the last sample.
    Sample(Box<Sample>),
    /// The times of the sampled entries.
    Traces(Traces),
    /// The outcomes of all proposals, by group.
    Outcomes(Vec<(u64, Acknowledged)>),
    /// Commit phase latencies.
    Phases(PhaseTimes),
    /// Each group's progress.
    Status(Vec<GroupStatus>),
    /// The applied entries, by group.
    Evidence(Vec<Applied>),
}

/// A load generator's results since its previous sample.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The entries of the main load.
    pub entries: Ledger,
    /// The entries of each [`Class`](crate::workload::Class).
    pub classes: Vec<Ledger>,
    /// The linearizable reads. Only the [`generator`](crate::generator) sets this and the following fields.
    pub reads: Ledger,
    /// Reads that missed an entry that was acknowledged before they began.
    pub stale_reads: u64,
    /// Bytes of the entries that were committed in the measured time.
    pub bytes: u64,
    /// The results of the readers of logs.
    pub readers: ReaderResults,
    /// The CPU time of the load generator's busiest thread, in nanoseconds.
    pub busiest_thread_ns: u64,
    /// Operations of an open loop that became due.
    pub scheduled: u64,
    /// The sum of the times by which the load generator noticed those too late, in nanoseconds.
    pub late_ns: u64,
    /// Whether the generator has work left, which its ledgers may not show yet.
    pub is_busy: bool,
}

impl Sample {
    /// Joins the samples of the main load and of the classes.
    pub(crate) fn of_loads(mut loads: impl Iterator<Item = Self>) -> Self {
        let mut main = loads.next().unwrap_or_default();
        for class in loads {
            main.is_busy |= class.is_busy;
            main.classes.push(class.entries);
        }
        main
    }

    /// Adds another load generator's results for the same period.
    pub fn merge(&mut self, other: &Self) {
        self.entries.merge(&other.entries);
        self.classes.resize_with(self.classes.len().max(other.classes.len()), Ledger::default);
        for (class, other) in self.classes.iter_mut().zip(&other.classes) {
            class.merge(other);
        }
        self.reads.merge(&other.reads);
        self.stale_reads += other.stale_reads;
        self.bytes += other.bytes;
        self.readers.merge(&other.readers);
        self.busiest_thread_ns = self.busiest_thread_ns.max(other.busiest_thread_ns);
        self.scheduled += other.scheduled;
        self.late_ns = self.late_ns.saturating_add(other.late_ns);
        self.is_busy |= other.is_busy;
    }
}

impl From<Ledger> for Sample {
    fn from(entries: Ledger) -> Self {
        Self { entries, ..Self::default() }
    }
}

/// One replica's statistics since the measurement started.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct PhaseTimes {
    /// The latencies of the commits that this replica led, by phase name.
    pub phases: Vec<(String, LatencyHistogram)>,
    /// The number of elections that this replica won.
    pub elections: u64,
    /// When this replica became a leader, in seconds since 1970, and of which group.
    pub takeovers: Vec<(f64, u64)>,
    /// The longest time for which the process did not run, since its start.
    pub longest_pause: std::time::Duration,
}

/// One group's progress on one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// The group.
    pub group: u64,
    /// Whether this replica is the leader and accepts proposals.
    pub leads: bool,
    /// The last slot applied.
    pub slot: u64,
    /// Entries applied.
    pub applied: u64,
    /// Entries recorded for verification; fewer than `applied` while a restarted replica replays its log.
    pub observed: u64,
}

/// The entries that one replica applied in one group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Applied {
    /// The group.
    pub group: u64,
    /// The state machine's record of the applied entries, for verification.
    pub observer: Observer,
    /// The engine's own count of applied entries.
    pub applied: u64,
    /// The last applied slot.
    pub slot: u64,
    /// The engine's running checksum over the slots up to that one.
    pub chain: u32,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::account::{Ending, Reason, Scope};

    #[test]
    fn orders_and_answers_survive_their_line() {
        let plan = LoadPlan {
            first_group: 1,
            groups: 8,
            shards: 2,
            payload: 128,
            load: Load::Open { rate: 7 },
            origin: 3,
            client: Client::Tasks,
            workload: Workload { zipf: Some(0.5), ..Workload::default() },
            seed: 1,
            own_groups: [2, 3].into(),
            shared_dir: None,
        };
        assert_eq!(plan.groups_of(0).collect::<Vec<_>>(), [2, 4, 6, 8]);
        for request in [Request::Load(plan.into()), Request::Measure, Request::Evidence] {
            let line = serde_json::to_string(&request).unwrap();
            assert!(!line.contains('\n'));
            assert_eq!(serde_json::from_str::<Request>(&line).unwrap(), request);
        }
        let mut sample = Sample::default();
        let scope = Scope::new(Load::Closed { window: 3 }, 0, Duration::ZERO, Duration::from_secs(1));
        sample.entries.record(&scope, Ending::Committed, 0, 7, 3);
        sample.entries.record(&scope, Ending::Error(Reason::ConnectionLost), 0, 9, 1);
        for response in [Response::Ready, Response::Sample(sample.into()), Response::Failed { text: "a\nb".into() }] {
            let line = serde_json::to_string(&response).unwrap();
            assert!(!line.contains('\n'));
            assert_eq!(serde_json::from_str::<Response>(&line).unwrap(), response);
        }
    }
}
