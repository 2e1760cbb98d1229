//! The warm-up and the measurement of `local` and `run`, and the writing of their reports.
//!
//! Invariant: only samples from the measurement reach the report; a measurement that ends early is marked as partial.

use std::collections::BTreeMap;
use std::io::Stderr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::args::Plan;
use crate::conditions::Client;
use crate::files::{FilesError, write_reports};
use crate::format::{decimal, micros, thousands};
use crate::histogram::LatencyHistogram;
use crate::live::{Live, Sample as Shown, Stage};
use crate::load_results::ClassResults;
use crate::messages::Sample;
use crate::report::{Event, EventKind, LatencyUs, PhaseUs, PhasesUs, Report, Second, Verification, round3};
use crate::stalls::StallMonitor;
use crate::verify::Verdict;

/// The sampling interval of the progress line and the timeline.
const SECOND: Duration = Duration::from_secs(1);
const INTERRUPT_POLL: Duration = Duration::from_millis(50);
/// The most elections and checkpoints in a report, each.
const EVENTS_MAX: usize = 100;
/// Events of one kind on one node are combined within this time.
const EVENT_SPAN_SECONDS: f64 = 0.25;
/// A thread with this share of a CPU delays the load.
const BUSY_PERCENT: f64 = 85.0;
/// The load generator distorts the results if its lateness is this share of the latency, and at least `LATE_US_MIN`.
const LATE_SHARE: f64 = 0.25;
const LATE_US_MIN: f64 = 200.0;

/// A cluster under load.
pub(crate) trait Target {
    type Error;

    /// Starts the measurement, and discards the load's earlier results.
    fn begin(&mut self) -> Result<(), Self::Error>;

    /// The load's results since the last call.
    fn sample(&mut self) -> Result<Sample, Self::Error>;

    /// When to call [`Target::inject_fault`].
    fn next_fault(&self) -> Option<Instant> {
        None
    }

    /// Kills or restarts a node, and describes that.
    fn inject_fault(&mut self) -> Result<String, Self::Error> {
        unreachable!("no fault is scheduled")
    }
}

/// How a run ended, if it wrote its report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Verification passed.
    Verified,
    /// Verification found violations.
    Violated,
    /// The run was interrupted, all of its entries failed, or no replica could be verified.
    Unverified,
}

/// Whether SIGINT or SIGTERM has arrived.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// From now on the first signal only sets the flag; a second one ends the process.
    pub(crate) fn catch(&self) {
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&self.0))
                .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&self.0)))
                .expect("these signals can be caught");
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns false if the sleep was interrupted.
    pub(crate) fn sleep_until(&self, time: Instant) -> bool {
        while !self.is_set() && Instant::now() < time {
            std::thread::sleep(time.saturating_duration_since(Instant::now()).min(INTERRUPT_POLL));
        }
        !self.is_set()
    }
}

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
    /// The sum of the measurement's samples.
    total: Sample,
    /// The failed operations of the warm-up and the measurement.
    errors: u64,
    stale_reads: u64,
}

impl<'a> Measurement<'a> {
    pub(crate) fn new(plan: &'a Plan, mut report: Report) -> Self {
        report.label.clone_from(&plan.label);
        let workload = &plan.conditions.workload;
        report.load_results.workload_settings = workload.settings();
        report.load_results.seeds.extend((!workload.is_plain()).then_some(plan.seed));
        let (live, interrupt) = (Live::stderr(), Interrupt::default());
        Self { plan, report, live, interrupt, total: Sample::default(), errors: 0, stale_reads: 0 }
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

    /// Samples the load, and shows the result. `last` is the time of the previous sample.
    fn sample<T: Target>(
        &mut self,
        target: &mut T,
        stage: Stage,
        start: Instant,
        last: &mut Instant,
    ) -> Result<Sample, T::Error> {
        let sample = target.sample()?;
        let within = std::mem::replace(last, Instant::now()).elapsed();
        self.errors += sample.errors();
        self.stale_reads += sample.readers.reads.as_ref().map_or(0, |reads| reads.stale);
        self.live.show(&Shown {
            stage,
            elapsed: *last - start,
            commits_per_second: Some(sample.commits as f64 / within.as_secs_f64().max(1e-9)),
            p50_us: sample.latencies.quantile_us(0.5),
            p99_us: sample.latencies.quantile_us(0.99),
            errors: self.errors,
        });
        Ok(sample)
    }

    /// Runs the warm-up and the measurement of a load that has just started.
    pub(crate) fn run<T: Target>(&mut self, target: &mut T) -> Result<(), T::Error> {
        let start = Instant::now();
        let (end, mut last) = (start + self.plan.conditions.warmup(), start);
        while last < end && self.interrupt.sleep_until(end.min(last + SECOND)) {
            self.sample(target, Stage::WarmUp, start, &mut last)?;
        }
        if self.interrupt.is_set() { Ok(()) } else { self.measure(target) }
    }

    fn measure<T: Target>(&mut self, target: &mut T) -> Result<(), T::Error> {
        target.begin()?;
        let (start, monitor) = (Instant::now(), StallMonitor::start());
        self.report.started_unix_seconds = Some(unix_seconds());
        let (end, mut last) = (start + self.plan.conditions.measured(), start);
        for second in 0.. {
            let next_second = end.min(start + SECOND * (second + 1));
            while let Some(time) = target.next_fault().filter(|time| *time <= next_second)
                && self.interrupt.sleep_until(time)
            {
                let what = target.inject_fault()?;
                self.fault(what);
            }
            let is_complete = self.interrupt.sleep_until(next_second);
            let sample = self.sample(target, Stage::Measure, start, &mut last)?;
            self.total.extend(&sample);
            self.report.timeline.push(Second {
                second,
                commits: sample.commits,
                p50_us: sample.latencies.quantile_us(0.5),
                p99_us: sample.latencies.quantile_us(0.99),
                errors: sample.errors(),
                histogram: Some(sample.latencies.into()),
            });
            if end <= next_second || !is_complete {
                break;
            }
        }
        let (stalls, pauses) = monitor.end();
        self.report.stalls = Some(stalls);
        for pause in pauses {
            let what =
                format!("the load generator's host paused for {} ms", decimal(pause.length.as_secs_f64() * 1e3, 1));
            self.event(pause.start.as_secs_f64(), EventKind::Pause, what);
        }
        self.summarize(last - start);
        Ok(())
    }

    fn summarize(&mut self, time: Duration) {
        let (report, total) = (&mut self.report, &self.total);
        report.measured(total.commits, time);
        report.refused = Some(total.refused);
        report.latency_us = LatencyUs::from(&total.latencies);
        report.histogram = Some(total.latencies.clone());
        report.load_results.readers = total.readers.clone();
        let classes = report.conditions.classes.iter().zip(&total.classes).map(|(&class, sample)| ClassResults {
            class,
            commits_per_second: round3(sample.commits as f64 / time.as_secs_f64()),
            errors: sample.errors(),
            latency_us: LatencyUs::from(&sample.latencies),
        });
        report.load_results.class_results = classes.collect();
        if report.conditions.client == Client::Process {
            report.megabytes_per_second = Some(round3(total.bytes as f64 / time.as_secs_f64() / 1e6));
            let percent = (100.0 * total.busiest_thread_ns as f64 / time.as_nanos() as f64).round().min(100.0);
            report.load_results.generator_cpu_percent = Some(percent);
            report.load_results.generator_limit = generator_limit(percent, total);
        }
    }

    fn event(&mut self, at_seconds: f64, kind: EventKind, what: String) {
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
        let Self { plan, mut report, mut live, interrupt, total, stale_reads, .. } = self;
        live.finish();
        report.events.sort_by(|one, other| one.at_seconds.total_cmp(&other.at_seconds));
        report.verification = verdict.map(Verification::from).unwrap_or_default();
        if let Some(text) = total_failure(&total) {
            report.verification.clean.take_if(|is_clean| *is_clean);
            report.load_results.caveats.push(text);
        }
        if 0 < stale_reads {
            report.verification.clean = Some(false);
            let text = format!("{} linearizable reads missed an acknowledged entry", thousands(stale_reads));
            report.verification.violations.push(text);
        }
        if interrupt.is_set() && verdict.is_none() {
            let (done, planned) = (decimal(report.measured_seconds.unwrap_or(0.0), 1), plan.conditions.seconds);
            report.load_results.partial = Some(format!("interrupted after {done} of {planned} s, and not verified"));
        }
        write_reports(&report, &total.latencies, &plan.outputs)?;
        print!("{}", report.text(&plan.outputs.named().map(|(_, path)| path)));
        Ok(match report.verification.clean {
            Some(true) => Outcome::Verified,
            Some(false) => Outcome::Violated,
            None => Outcome::Unverified,
        })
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

/// Why nothing was measured, if all entries failed. Empty logs would pass the verification.
fn total_failure(total: &Sample) -> Option<String> {
    let cause = if 0 < total.refused_by_machine {
        "the nodes' state machine refuses the benchmark's entries, as that of `synod kv` does; load nodes of `synod serve`"
    } else {
        "all entries were rejected or have an unknown outcome; see `synod status` and the nodes' logs"
    };
    (total.commits == 0 && 0 < total.errors()).then(|| format!("nothing was committed: {cause}"))
}

/// Why the load generator limited the results, if it did.
fn generator_limit(cpu_percent: f64, total: &Sample) -> Option<String> {
    const REMEDY: &str = "use more threads, or more generators on other hosts";
    if BUSY_PERCENT <= cpu_percent {
        return Some(format!("the load generator was the limit: a thread used {cpu_percent:.0}% of a CPU; {REMEDY}"));
    }
    let (late_us, latency_us) = (total.late_ns.checked_div(total.scheduled)? as f64 / 1e3, total.latencies.mean_us()?);
    (LATE_US_MIN.max(LATE_SHARE * latency_us) <= late_us).then(|| {
        let [late, latency] = [late_us, latency_us].map(micros);
        format!(
            "the load generator was the limit: it was {late} us late on average, of a mean latency of {latency} us; \
             give it a CPU of its own"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_or_late_generator_is_named_as_the_limit() {
        let late = |late_us: u64| {
            let mut sample = Sample { scheduled: 10, late_ns: 10_000 * late_us, ..Sample::default() };
            sample.latencies.record_n(2_000_000, 10);
            sample
        };
        assert_eq!(generator_limit(50.0, &late(400)), None);
        assert_eq!(generator_limit(50.0, &Sample::default()), None);
        assert!(generator_limit(50.0, &late(900)).unwrap().contains("900 us late"));
        assert!(generator_limit(97.0, &late(0)).unwrap().contains("97% of a CPU"));
    }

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
