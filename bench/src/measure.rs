//! The warm-up and the measurement of `local` and `run`, and the writing of their reports.
//!
//! The loads know the measured time in advance, and keep their [account](crate::account) by their own clocks. The controller
//! only collects their samples, and decides how long to wait for late entries.
//!
//! Invariants: a measurement that ends early is marked as partial; results that were collected are shown, however the run ends.

mod interrupt;
mod results;

pub(crate) use interrupt::Interrupt;
pub(crate) use results::Results;

use std::collections::BTreeMap;
use std::io::Stderr;
use std::time::{Duration, Instant, SystemTime};

use crate::account::Timing;
use crate::args::Plan;
use crate::files::{FilesError, publish};
use crate::format::{decimal, duration, thousands};
use crate::histogram::LatencyHistogram;
use crate::live::{Live, Sample as Shown, Stage};
use crate::load_results::NodeFault;
use crate::messages::Sample;
use crate::report::{Event, EventKind, Finding, PhaseUs, PhasesUs, Report, Verification, round3};
use crate::stalls::StallMonitor;
use crate::trace::Traces;
use crate::verify::Verdict;

/// The sampling interval of the progress line.
const SECOND: Duration = Duration::from_secs(1);
/// The time for the loads to start their threads and tasks, before their first entry is due.
const START_DELAY: Duration = Duration::from_millis(20);
/// How long to wait after the measured time for its entries. Those that have not ended by then are unfinished.
const WAIT: Duration = Duration::from_secs(10);
const WAIT_POLL: Duration = Duration::from_millis(20);
/// The most elections and checkpoints in a report, each.
const EVENTS_MAX: usize = 100;
/// Events of one kind on one node are combined within this time.
const EVENT_SPAN_SECONDS: f64 = 0.25;

/// A cluster under load.
pub(crate) trait Target {
    type Error;

    /// Starts the load.
    fn start(&mut self, timing: Timing) -> Result<(), Self::Error>;

    /// Takes the nodes' statistics at the start of the measured time.
    fn begin(&mut self) -> Result<(), Self::Error>;

    /// The load's results since the last call.
    fn sample(&mut self) -> Result<Sample, Self::Error>;

    /// Stops the load, and returns its last results, with all that has not ended as unfinished.
    fn close(&mut self) -> Result<Sample, Self::Error>;

    /// After [`Target::close`]: the times of the sampled entries, from all processes.
    fn traces(&mut self) -> Result<Traces, Self::Error>;

    /// When to call [`Target::inject_fault`].
    fn next_fault(&self) -> Option<Instant> {
        None
    }

    /// Kills or restarts a node, and describes that.
    fn inject_fault(&mut self) -> Result<String, Self::Error> {
        unreachable!("no fault is scheduled")
    }
}

/// How a run ended, if it wrote its report: with the finding that makes it exit with status 1, or without one.
pub type Outcome = Result<(), Finding>;

/// Seconds since 1970.
pub(crate) fn unix_seconds() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// An election that a node won, or a checkpoint that it took.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeEvent {
    pub(crate) unix_seconds: f64,
    pub(crate) kind: EventKind,
    pub(crate) node: u64,
    pub(crate) group: u64,
}

/// A run in progress, and its report so far.
pub(crate) struct Measurement<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) report: Report,
    pub(crate) live: Live<Stderr>,
    pub(crate) interrupt: Interrupt,
    results: Results,
    traces: Traces,
    /// The start of the measured time, once it has begun.
    start: Option<Instant>,
    /// The time of the previous sample.
    sampled: Instant,
    /// The failed and refused entries of the warm-up and the measurement.
    errors: u64,
}

impl<'a> Measurement<'a> {
    pub(crate) fn new(plan: &'a Plan, mut report: Report) -> Self {
        report.label.clone_from(&plan.label);
        report.thresholds.clone_from(&plan.thresholds);
        let workload = &plan.conditions.workload;
        report.load_results.workload_settings = workload.settings();
        report.load_results.seeds.extend((!workload.is_plain()).then_some(plan.seed));
        let (live, interrupt) = (Live::stderr(), Interrupt::default());
        Self {
            plan,
            report,
            live,
            interrupt,
            results: Results::default(),
            traces: Traces::default(),
            start: None,
            sampled: Instant::now(),
            errors: 0,
        }
    }

    /// Shows the progress of a stage without load.
    pub(crate) fn idle(&mut self, stage: Stage, elapsed: Duration) {
        let errors = self.errors;
        self.live.show(&Shown { stage, elapsed, commits_per_second: None, p50_us: None, p99_us: None, errors });
    }

    /// Tells the user about a limit of the results, now and in the report.
    pub(crate) fn caveat(&mut self, text: String) {
        if !self.report.load_results.caveats.contains(&text) {
            self.live.note(&text);
            self.report.load_results.caveats.push(text);
        }
    }

    /// Tells the user about a node that was down or hung, now and in the report.
    pub(crate) fn node_fault(&mut self, fault: NodeFault) {
        let what = fault.what.clone();
        if self.report.load_results.add_fault(fault) {
            self.live.note(&what);
        }
    }

    /// The planned end of the measured time; `None` unless that time has begun.
    pub(crate) fn end(&self) -> Option<Instant> {
        Some(self.start? + self.plan.conditions.measured())
    }

    /// Samples the load, and shows the result. `since` is the start of the stage.
    fn sample<T: Target>(&mut self, target: &mut T, stage: Stage, since: Instant) -> Result<(), T::Error> {
        let recent = self.results.add(target.sample()?);
        let within = std::mem::replace(&mut self.sampled, Instant::now()).elapsed();
        self.errors += recent.errors.total();
        let commits = recent.commits;
        let times = recent.into_times();
        self.live.show(&Shown {
            stage,
            elapsed: since.elapsed(),
            commits_per_second: (stage != Stage::Wait).then(|| commits as f64 / within.as_secs_f64().max(1e-9)),
            p50_us: times.quantile_us(0.5),
            p99_us: times.quantile_us(0.99),
            errors: self.errors,
        });
        Ok(())
    }

    /// Starts the load, and returns at the end of the measured time. [`Self::close`] must follow.
    pub(crate) fn run<T: Target>(&mut self, target: &mut T) -> Result<(), T::Error> {
        let (warmup, measured) = (self.plan.conditions.warmup(), self.plan.conditions.measured());
        let load_start = Instant::now() + START_DELAY;
        let timing = Timing { uptime: synod::clock::uptime() + START_DELAY, warmup, measured };
        let start_unix_seconds = unix_seconds() + (START_DELAY + warmup).as_secs_f64();
        target.start(timing)?;
        self.sampled = load_start;
        let start = load_start + warmup;
        // The first sample costs the most, so even a short warm-up has one. None is taken at the very end, where a slow
        // response would delay `Target::begin`, and the leader's phases would lack the first entries.
        let interval = SECOND.min(warmup / 2);
        while self.sampled + interval * 3 / 2 < start && self.interrupt.sleep_until(self.sampled + interval) {
            self.sample(target, Stage::WarmUp, load_start)?;
        }
        if !self.interrupt.sleep_until(start) {
            return Ok(());
        }
        self.start = Some(start);
        self.report.started_unix_seconds = Some(start_unix_seconds);
        self.measure(target, start)
    }

    fn measure<T: Target>(&mut self, target: &mut T, start: Instant) -> Result<(), T::Error> {
        let monitor_delay = start.elapsed();
        let monitor = StallMonitor::start();
        target.begin()?;
        let end = start + self.plan.conditions.measured();
        loop {
            let next_second = end.min(start + Duration::from_secs(start.elapsed().as_secs() + 1));
            while let Some(time) = target.next_fault().filter(|time| *time <= next_second)
                && self.interrupt.sleep_until(time)
            {
                let what = target.inject_fault()?;
                self.fault(what);
            }
            if !self.interrupt.sleep_until(next_second) {
                break;
            }
            self.sample(target, Stage::Measure, start)?;
            if end <= next_second {
                break;
            }
        }
        let (stalls, pauses) = monitor.end();
        self.report.stalls = Some(stalls);
        for pause in pauses {
            let what = format!("the load generator's host paused for {}", duration(pause.length.as_secs_f64() * 1e6));
            self.event((monitor_delay + pause.start).as_secs_f64(), EventKind::Pause, what);
        }
        Ok(())
    }

    /// Waits for the entries of the measured time, stops the load, and puts its results into the report.
    pub(crate) fn close<T: Target>(&mut self, target: &mut T) -> Result<(), T::Error> {
        let Some(end) = self.end() else { return Ok(()) };
        let deadline = Instant::now() + WAIT;
        while self.results.has_pending()
            && Instant::now() < deadline
            && self.interrupt.sleep_until(Instant::now() + WAIT_POLL)
        {
            self.sample(target, Stage::Wait, end)?;
        }
        self.results.add(target.close()?);
        self.summarize(true);
        self.traces = target.traces()?;
        Ok(())
    }

    fn summarize(&mut self, is_closed: bool) {
        if let Some(start) = self.start {
            let time = start.elapsed().min(self.plan.conditions.measured());
            self.results.summarize(time, is_closed, &mut self.report);
        }
    }

    /// Records the error that ends the run, and keeps the results that were collected before it.
    pub(crate) fn fail(&mut self, error: &dyn std::error::Error) {
        self.report.load_results.error = error.to_string().lines().next().map(str::to_owned);
        if self.report.commits.is_none() {
            self.summarize(false);
        }
    }

    pub(crate) fn event(&mut self, at_seconds: f64, kind: EventKind, what: String) {
        self.report.events.push(Event { at_seconds: round3(at_seconds), what, kind });
    }

    /// Records a fault that was injected just now.
    pub(crate) fn fault(&mut self, what: String) {
        self.live.note(&what);
        let at_seconds = self.report.started_unix_seconds.map_or(0.0, |start| unix_seconds() - start);
        self.event(at_seconds, EventKind::Other, what);
    }

    /// Records the nodes' elections and checkpoints since the measurement began.
    pub(crate) fn node_events(&mut self, mut events: Vec<NodeEvent>) {
        let Some(start) = self.report.started_unix_seconds else { return };
        events.retain(|event| start <= event.unix_seconds);
        events.sort_by(|one, other| one.unix_seconds.total_cmp(&other.unix_seconds));
        for (kind, verb, noun) in
            [(EventKind::Election, "won", "election"), (EventKind::Checkpoint, "took", "checkpoint")]
        {
            let combined = combine(events.iter().filter(|event| event.kind == kind));
            if EVENTS_MAX < combined.len() {
                self.caveat(format!("only the first {EVENTS_MAX} {noun} events are listed"));
            }
            for (NodeEvent { unix_seconds, node, group, .. }, count) in combined.into_iter().take(EVENTS_MAX) {
                let what = match count {
                    1 => format!("node {node} {verb} the {noun} of group {group}"),
                    _ => format!("node {node} {verb} {} {noun}s", thousands(count)),
                };
                self.event(unix_seconds - start, kind, what);
            }
        }
    }

    /// Writes and prints the report. Without a verdict, the report says that the run was not verified.
    pub(crate) fn finish(self, verdict: Option<&Verdict>) -> Result<Outcome, FilesError> {
        let Self { plan, mut report, mut live, interrupt, results, traces, .. } = self;
        live.finish();
        report.phases_us.add_caller(&traces.into_parts(), &report.conditions);
        report.events.sort_by(|one, other| one.at_seconds.total_cmp(&other.at_seconds));
        report.verification = verdict.map(Verification::from).unwrap_or_default();
        if let Some(text) = results.total_failure() {
            report.verification.clean.take_if(|is_clean| *is_clean);
            report.load_results.caveats.push(text);
        }
        if let stale_reads @ 1.. = results.stale_reads() {
            report.verification.clean = Some(false);
            let text = format!("{} linearizable reads missed an acknowledged entry", thousands(stale_reads));
            report.verification.violations.push(text);
        }
        if interrupt.is_set() && verdict.is_none() {
            let (done, planned) = (decimal(report.measured_seconds.unwrap_or(0.0), 1), plan.conditions.seconds);
            let cause = interrupt.cause().map(|cause| format!(": {cause}")).unwrap_or_default();
            report.load_results.partial =
                Some(format!("interrupted after {done} of {planned} s, and not verified{cause}"));
        }
        report.conclude();
        publish(&report, &plan.outputs)?;
        Ok(report.failure().map_or(Ok(()), Err))
    }
}

/// Merges histograms of the phases, by name.
impl FromIterator<(String, LatencyHistogram)> for PhasesUs {
    fn from_iter<I: IntoIterator<Item = (String, LatencyHistogram)>>(phases: I) -> Self {
        let mut by_name: BTreeMap<String, LatencyHistogram> = BTreeMap::new();
        phases.into_iter().for_each(|(name, histogram)| by_name.entry(name).or_default().merge(&histogram));
        let phase = |name: &str| by_name.get(name).map_or_else(PhaseUs::default, PhaseUs::from);
        Self {
            queue: phase("queue"),
            batch: phase("batch"),
            wal: phase("wal"),
            remote: phase("remote"),
            remote_wal: phase("remote_wal"),
            network: phase("network"),
            quorum: phase("quorum"),
            apply: phase("apply"),
            complete: phase("complete"),
            total: phase("total"),
            ..Self::default()
        }
    }
}

/// Combines each node's events that are close in time. Returns the first of each set, and the set's size.
fn combine<'a>(events: impl Iterator<Item = &'a NodeEvent>) -> Vec<(NodeEvent, u64)> {
    let mut combined: Vec<(NodeEvent, u64)> = Vec::new();
    for event in events {
        let is_close =
            |(first, _): &&mut (NodeEvent, u64)| event.unix_seconds < first.unix_seconds + EVENT_SPAN_SECONDS;
        match combined.iter_mut().rev().take_while(is_close).find(|(first, _)| first.node == event.node) {
            Some((_, count)) => *count += 1,
            None => combined.push((*event, 1)),
        }
    }
    combined
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_events_of_one_node_are_combined() {
        let events = [(0.0, 1), (0.1, 2), (0.2, 1), (0.3, 1)].map(|(unix_seconds, node)| NodeEvent {
            unix_seconds,
            kind: EventKind::Election,
            node,
            group: 1,
        });
        let counts: Vec<_> = combine(events.iter()).into_iter().map(|(first, count)| (first.node, count)).collect();
        assert_eq!(counts, [(1, 2), (2, 1), (1, 1)]);
    }
}
