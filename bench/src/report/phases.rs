//! The phases of a commit, from an entry's due time until its caller runs again.
//!
//! Invariant: the means of the top-level rows add up to the mean latency. The time that no phase explains is a row too.

use serde::{Deserialize, Serialize};

use super::{Report, round3};
use crate::conditions::{Client, Conditions, Machine};
use crate::format::ABSENT;
use crate::histogram::LatencyHistogram;
use crate::trace::CallParts;

/// A phase with a shorter mean does not apply to the load. The engine records "no wait" as 1 ns.
const SHOWN_US_MIN: f64 = 0.005;

/// One phase of a commit, in microseconds, weighted by entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct PhaseUs {
    /// The median.
    pub p50: Option<f64>,
    /// The 99th percentile.
    pub p99: Option<f64>,
    /// The mean.
    pub mean: Option<f64>,
}

impl From<&LatencyHistogram> for PhaseUs {
    fn from(histogram: &LatencyHistogram) -> Self {
        Self { p50: histogram.quantile_us(0.5), p99: histogram.quantile_us(0.99), mean: histogram.mean_us() }
    }
}

/// The phases of a commit. `late`, `inbound`, `total` and `return` follow each other; the others are parts of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct PhasesUs {
    /// From the entry's due time until the call.
    #[serde(default)]
    pub late: PhaseUs,
    /// From the call until the leader's shard admits the entry. Only the mean is known.
    #[serde(default)]
    pub inbound: PhaseUs,
    /// From the proposal until the shard dequeues it.
    pub queue: PhaseUs,
    /// From dequeuing the proposal until its batch is closed.
    pub batch: PhaseUs,
    /// From closing the batch until the leader's own WAL record is durable.
    pub wal: PhaseUs,
    /// From sending the batch to the followers until the acknowledgement that completes the quorum.
    pub remote: PhaseUs,
    /// The part of `remote` that the follower spent on its disk.
    pub remote_wal: PhaseUs,
    /// The part of `remote` that the follower did not spend on its disk.
    pub network: PhaseUs,
    /// From closing the batch until its slot is chosen.
    pub quorum: PhaseUs,
    /// From the slot being chosen until the entry is applied.
    pub apply: PhaseUs,
    /// From applying the entry until the proposer is notified.
    pub complete: PhaseUs,
    /// From the proposal at the leader until the entry is applied there.
    pub total: PhaseUs,
    /// From the leader applying the entry until the caller runs again.
    #[serde(default, rename = "return")]
    pub return_to_caller: PhaseUs,
}

/// A phase of the commit latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "each is explained at the field of PhasesUs that bears its name")]
pub enum Phase {
    Late,
    Inbound,
    Queue,
    Batch,
    Wal,
    Remote,
    RemoteWal,
    Network,
    Quorum,
    Apply,
    Complete,
    Total,
    Return,
}

impl Phase {
    /// All phases in reading order: a phase that is part of another follows it.
    pub const ALL: [Self; 13] = [
        Self::Late,
        Self::Inbound,
        Self::Total,
        Self::Queue,
        Self::Batch,
        Self::Quorum,
        Self::Wal,
        Self::Remote,
        Self::RemoteWal,
        Self::Network,
        Self::Apply,
        Self::Return,
        Self::Complete,
    ];

    /// The phase's JSON key.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Late => "late",
            Self::Inbound => "inbound",
            Self::Queue => "queue",
            Self::Batch => "batch",
            Self::Wal => "wal",
            Self::Remote => "remote",
            Self::RemoteWal => "remote_wal",
            Self::Network => "network",
            Self::Quorum => "quorum",
            Self::Apply => "apply",
            Self::Complete => "complete",
            Self::Total => "total",
            Self::Return => "return",
        }
    }

    /// The phase's name in tables and plots, where "total" would be taken for the whole latency.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Total => "leader",
            _ => self.name(),
        }
    }

    /// A short description of the phase.
    #[must_use]
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Late => "from due time to the call",
            Self::Inbound => "from the call to the leader's shard",
            Self::Queue => "waiting for the shard's turn",
            Self::Batch => "waiting for the batch to close",
            Self::Quorum => "until a quorum has accepted",
            Self::Wal => "the leader's own disk",
            Self::Remote => "the peers, in parallel with wal",
            Self::RemoteWal => "the peers' disks",
            Self::Network => "the rest of remote",
            Self::Apply => "applying the entry",
            Self::Complete => "the shard's turn that reports it",
            Self::Total => "on the leader's shard, until applied",
            Self::Return => "until the caller runs again",
        }
    }

    /// How deeply this phase is nested in other phases.
    #[must_use]
    pub const fn depth(self) -> usize {
        match self {
            Self::Late | Self::Inbound | Self::Total | Self::Return => 0,
            Self::Queue | Self::Batch | Self::Quorum | Self::Apply | Self::Complete => 1,
            Self::Wal | Self::Remote => 2,
            Self::RemoteWal | Self::Network => 3,
        }
    }
}

impl std::ops::Index<Phase> for PhasesUs {
    type Output = PhaseUs;

    fn index(&self, phase: Phase) -> &PhaseUs {
        match phase {
            Phase::Late => &self.late,
            Phase::Inbound => &self.inbound,
            Phase::Return => &self.return_to_caller,
            Phase::Queue => &self.queue,
            Phase::Batch => &self.batch,
            Phase::Wal => &self.wal,
            Phase::Remote => &self.remote,
            Phase::RemoteWal => &self.remote_wal,
            Phase::Network => &self.network,
            Phase::Quorum => &self.quorum,
            Phase::Apply => &self.apply,
            Phase::Complete => &self.complete,
            Phase::Total => &self.total,
        }
    }
}

impl PhasesUs {
    /// Adds the caller's phases to the leader's, which must be set before.
    pub(crate) fn add_caller(&mut self, parts: &CallParts, conditions: &Conditions) {
        self.late = PhaseUs::from(&parts.late);
        self.return_to_caller = PhaseUs::from(&parts.after_applied);
        // The leader's time begins at the call for `propose`. With classes, that time is not the main load's alone.
        if conditions.client != Client::Tasks
            && conditions.classes.is_empty()
            && let (Some(until_applied), Some(at_leader)) = (parts.until_applied.mean_us(), self.total.mean)
        {
            self.inbound.mean = Some(round3((until_applied - at_leader).max(0.0)));
        }
    }

    fn applies(&self, phase: Phase) -> bool {
        // A producer's latency ends with the start of the turn that reports it.
        if phase == Phase::Complete && !self.applies(Phase::Return) {
            return false;
        }
        self[phase].mean.is_some_and(|mean| SHOWN_US_MIN <= mean)
    }
}

/// A row of the table of phases.
pub(crate) struct PhaseRow {
    pub(crate) label: &'static str,
    pub(crate) meaning: &'static str,
    pub(crate) depth: usize,
    pub(crate) us: PhaseUs,
    /// Whether the row covers the same entries as the report's latency.
    pub(crate) is_of_main_load: bool,
}

impl PhaseRow {
    /// The p50, the p99, the mean, and the mean's share of the mean latency.
    pub(crate) fn cells(&self, report: &Report, time: fn(Option<f64>) -> String) -> [String; 4] {
        let mean = match self.us.mean {
            Some(mean) if mean < 0.0 => format!("-{}", time(Some(-mean))),
            mean => time(mean),
        };
        let share = match (self.us.mean, report.latency_us.mean) {
            (Some(part), Some(whole)) if self.is_of_main_load && 0.0 < whole => {
                format!("{}%", (100.0 * part / whole).round() as i64)
            }
            _ => ABSENT.to_owned(),
        };
        [time(self.us.p50), time(self.us.p99), mean, share]
    }
}

impl Report {
    /// The phases of the main load, the time that none of them explains, and the whole latency. The leader cannot tell
    /// classes apart, so with classes its phases follow the latency.
    pub(crate) fn phase_rows(&self) -> Vec<PhaseRow> {
        let mut rows = Vec::new();
        let mut of_all_classes = Vec::new();
        for phase in Phase::ALL.into_iter().filter(|phase| self.phases_us.applies(*phase)) {
            let is_of_main_load = self.is_of_main_load(phase);
            let (label, meaning, depth) = (phase.label(), phase.meaning(), phase.depth());
            let mut row = PhaseRow { label, meaning, depth, us: self.phases_us[phase], is_of_main_load };
            if phase == Phase::Total && !is_of_main_load {
                row.meaning = "of this load and all classes together";
            }
            let part = if is_of_main_load { &mut rows } else { &mut of_all_classes };
            part.push(row);
            if phase == Phase::Apply && self.conditions.state_machine == Machine::Threads {
                let meaning = "the apply thread, there and back";
                let us = PhaseUs { mean: self.apply_thread_us(), ..PhaseUs::default() };
                part.push(PhaseRow { label: "thread", meaning, depth, us, is_of_main_load });
            }
        }
        let top_level = |label, meaning, us| PhaseRow { label, meaning, depth: 0, us, is_of_main_load: true };
        rows.push(top_level("other", self.meaning_of_other(), PhaseUs { mean: self.other_us, ..PhaseUs::default() }));
        let whole = PhaseUs { p50: self.latency_us.p50, p99: self.latency_us.p99, mean: self.latency_us.mean };
        rows.push(top_level("latency", "the sum of the top-level rows", whole));
        rows.append(&mut of_all_classes);
        rows
    }

    /// The part of the mean latency that no phase explains.
    pub(super) fn unexplained_us(&self) -> Option<f64> {
        let top_level = Phase::ALL.into_iter().filter(|phase| phase.depth() == 0 && self.is_of_main_load(*phase));
        let explained_us: f64 = top_level.filter_map(|phase| self.phases_us[phase].mean).sum();
        Some(round3(self.latency_us.mean? - explained_us))
    }

    fn is_of_main_load(&self, phase: Phase) -> bool {
        self.conditions.classes.is_empty() || matches!(phase, Phase::Late | Phase::Inbound | Phase::Return)
    }

    fn meaning_of_other(&self) -> &'static str {
        if !self.conditions.classes.is_empty() {
            "this load's inbound and leader"
        } else if self.conditions.client == Client::Process && self.phases_us.return_to_caller.mean.is_none() {
            "inbound and return"
        } else {
            "not attributed"
        }
    }

    /// The rest of the leader's time. Its `apply` ends when the shard hands the entry to the thread.
    fn apply_thread_us(&self) -> Option<f64> {
        let PhasesUs { total, queue, batch, quorum, apply, .. } = self.phases_us;
        let on_shard_us: f64 = [queue, batch, quorum, apply].iter().filter_map(|phase| phase.mean).sum();
        Some(round3((total.mean? - on_shard_us).max(0.0)))
    }
}
