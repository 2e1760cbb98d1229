//! `synod-bench local`: runs replicas on this host under load, verifies them, and reports.
//!
//! Invariants: no child outlives the run, however it ends; the report is written only after the verdict.

pub(crate) mod cluster;
pub(crate) mod process;

pub use cluster::ClusterError;
pub use process::ProcessError;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use synod::{ConfigError, IoDriver};

use crate::args::Plan;
use crate::conditions::{Conditions, Io};
use crate::files::{FilesError, RunDir, prepare_reports, write_reports};
use crate::histogram::LatencyHistogram;
use crate::live::{Live, Sample as Shown, Stage};
use crate::messages::{PhaseTimes, Sample};
use crate::report::{
    Event, EventKind, Host, LatencyUs, PhaseUs, PhasesUs, ReplicaMemory, Report, Second, Verification,
};
use crate::stalls::StallMonitor;
use crate::verify::{Acknowledged, GroupEvidence, ReplicaEvidence, Verdict, verdict};
use cluster::Cluster;

/// How long a killed replica stays down.
const RESTART_AFTER: Duration = Duration::from_secs(1);
/// The sampling interval of the progress line and the timeline.
const SECOND: Duration = Duration::from_secs(1);

/// A benchmark run failed before verification.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// The I/O driver cannot be used.
    #[error("--io: {0}")]
    Io(#[from] ConfigError),
    /// The run directory or a report file cannot be used.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// A child process or the cluster failed.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

/// Runs the benchmark and prints the report. Returns true if verification passed.
///
/// # Errors
/// When the run could not be carried out.
pub fn run(plan: &Plan, command: String) -> Result<bool, LocalError> {
    let conditions = &Conditions { io: resolve_io(&plan.conditions)?, ..plan.conditions.clone() };
    let dir = RunDir::open(&plan.dir)?;
    prepare_reports(&plan.outputs)?;
    let durability = dir.durability(conditions.sync);
    let report = Report::unmeasured(conditions.clone(), durability, Host::here(), command);
    let mut run = Run { plan, report, live: Live::stderr(), latencies: LatencyHistogram::new(), errors: 0 };

    run.idle(Stage::Start, Duration::ZERO);
    let mut cluster = Cluster::start(&dir, conditions)?;
    if let Some(copies) = conditions.copies {
        cluster.place(conditions.groups, copies.into(), |elapsed| run.idle(Stage::Start, elapsed))?;
    }
    cluster.wait_until_ready(conditions.groups, |elapsed| run.idle(Stage::Start, elapsed))?;
    cluster.load(conditions)?;
    run.warm_up(&mut cluster)?;
    run.measure(&mut cluster)?;
    let outcomes = cluster.stop_load()?;
    let verdict = run.verify(&mut cluster, outcomes)?;
    drop(cluster);
    run.live.finish();

    let Run { mut report, latencies, .. } = run;
    report.latency_us = LatencyUs::from(&latencies);
    report.histogram = Some(latencies.clone());
    report.verification = Verification::from(&verdict);
    write_reports(&report, &latencies, &plan.outputs)?;
    let files = plan.outputs.named().map(|(_, path)| path);
    print!("{}", report.text(&files));
    Ok(verdict.is_clean())
}

/// Chooses one I/O driver for all replicas, so that the report can name it. The reason for a fallback goes to stderr.
fn resolve_io(conditions: &Conditions) -> Result<Io, ConfigError> {
    let shards = usize::from(conditions.replicas) * usize::from(conditions.shards);
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).without_time().with_target(false);
    let driver = tracing::subscriber::with_default(log.finish(), || IoDriver::from(conditions.io).resolve(shards))?;
    Ok(if driver == IoDriver::Uring { Io::Uring } else { Io::Portable })
}

struct Run<'a> {
    plan: &'a Plan,
    report: Report,
    live: Live<std::io::Stderr>,
    /// The commit latencies, excluding the warm-up.
    latencies: LatencyHistogram,
    errors: u64,
}

/// The state of the leader kill that `--kill-leader-after` schedules.
#[derive(Clone, Copy)]
enum Kill {
    None,
    At(Instant),
    RestartAt(Instant, u64),
}

impl Run<'_> {
    fn idle(&mut self, stage: Stage, elapsed: Duration) {
        let errors = self.errors;
        self.live.show(&Shown { stage, elapsed, commits_per_second: None, p50_us: None, p99_us: None, errors });
    }

    fn show(&mut self, stage: Stage, elapsed: Duration, sample: &Sample, within: Duration) {
        self.errors += sample.unknown + sample.refused;
        self.live.show(&Shown {
            stage,
            elapsed,
            commits_per_second: Some(sample.commits as f64 / within.as_secs_f64().max(1e-9)),
            p50_us: sample.latencies.quantile_us(0.5),
            p99_us: sample.latencies.quantile_us(0.99),
            errors: self.errors,
        });
    }

    fn warm_up(&mut self, cluster: &mut Cluster) -> Result<(), LocalError> {
        let start = Instant::now();
        let end = start + self.plan.conditions.warmup();
        let mut last = start;
        while Instant::now() < end {
            sleep_until(end.min(last + SECOND));
            cluster.check()?;
            let sample = cluster.sample()?;
            let now = Instant::now();
            self.show(Stage::WarmUp, now - start, &sample, now - last);
            last = now;
        }
        Ok(())
    }

    fn measure(&mut self, cluster: &mut Cluster) -> Result<(), LocalError> {
        cluster.measure()?;
        let start = Instant::now();
        let end = start + self.plan.conditions.measured();
        let cpu_before = cluster.cpu_seconds();
        let written_before = cluster.written_bytes().filter(|_| self.plan.conditions.kill_leader_after.is_none());
        let monitor = StallMonitor::start();
        let mut cpu_of_the_dead = 0.0;
        let mut kill = self.plan.conditions.kill_leader_after().map_or(Kill::None, |after| Kill::At(start + after));
        let (mut commits, mut refused, mut second) = (0, 0, 0);
        let mut last = start;
        loop {
            let next_second = end.min(start + SECOND * (second + 1));
            match kill {
                Kill::At(at) if at <= next_second => {
                    sleep_until(at);
                    kill = Kill::None;
                    match cluster.kill_leader()? {
                        Some((node, cpu_seconds)) => {
                            cpu_of_the_dead += cpu_seconds;
                            kill = Kill::RestartAt(Instant::now() + RESTART_AFTER, node);
                            self.event(start, format!("killed node {node}, the leader of group 1"));
                        }
                        None => self.event(start, "group 1 had no leader to kill".to_owned()),
                    }
                    continue;
                }
                Kill::RestartAt(at, node) if at <= next_second => {
                    sleep_until(at);
                    cluster.restart(node)?;
                    kill = Kill::None;
                    self.event(start, format!("restarted node {node}"));
                    continue;
                }
                _ => {}
            }
            sleep_until(next_second);
            cluster.check()?;
            let sample = cluster.sample()?;
            let now = Instant::now();
            self.show(Stage::Measure, now - start, &sample, now - last);
            self.latencies.merge(&sample.latencies);
            (commits, refused) = (commits + sample.commits, refused + sample.refused);
            self.report.timeline.push(Second {
                second,
                commits: sample.commits,
                p50_us: sample.latencies.quantile_us(0.5),
                p99_us: sample.latencies.quantile_us(0.99),
                errors: sample.unknown + sample.refused,
                histogram: Some(sample.latencies.into()),
            });
            (second, last) = (second + 1, now);
            if end <= next_second {
                break;
            }
        }
        self.report.stalls = monitor.end();
        self.report.measured(commits, last - start);
        self.report.refused = Some(refused);
        self.report.cpu_seconds =
            cluster.cpu_seconds().zip(cpu_before).map(|(after, before)| after + cpu_of_the_dead - before);
        self.report.written_bytes = cluster.written_bytes().zip(written_before).map(|(after, before)| after - before);
        self.report.memory = cluster
            .memory()
            .map(|(node, rss_bytes, rss_peak_bytes)| ReplicaMemory { node, rss_bytes, rss_peak_bytes })
            .collect();
        if let Kill::RestartAt(at, node) = kill {
            sleep_until(at);
            cluster.restart(node)?;
            self.event(start, format!("restarted node {node}"));
        }
        self.phases(cluster)
    }

    fn event(&mut self, start: Instant, what: String) {
        self.live.note(&what);
        let at_seconds = (start.elapsed().as_secs_f64() * 1e3).round() / 1e3;
        self.report.events.push(Event { at_seconds, what, kind: EventKind::Other });
    }

    fn phases(&mut self, cluster: &mut Cluster) -> Result<(), LocalError> {
        let mut by_name: BTreeMap<String, LatencyHistogram> = BTreeMap::new();
        let mut elections = 0;
        for PhaseTimes { phases, elections: won } in cluster.phases()? {
            elections += won;
            for (name, histogram) in phases {
                by_name.entry(name).or_default().merge(&histogram);
            }
        }
        let phase = |name: &str| by_name.get(name).map_or_else(PhaseUs::default, PhaseUs::from);
        self.report.phases_us = PhasesUs {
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
        };
        self.report.elections = Some(elections);
        Ok(())
    }

    fn verify(&mut self, cluster: &mut Cluster, outcomes: Vec<(u64, Acknowledged)>) -> Result<Verdict, LocalError> {
        if !cluster.catch_up(|elapsed| self.idle(Stage::Verify, elapsed))? {
            self.live.note("the replicas did not catch up in time; verifying their current state");
        }
        let mut acknowledged_by_group: BTreeMap<u64, Acknowledged> = BTreeMap::new();
        for (group, outcomes) in &outcomes {
            acknowledged_by_group.entry(*group).or_default().absorb(outcomes);
        }
        let evidence = cluster.evidence()?;
        let mut groups: BTreeMap<u64, GroupEvidence<'_>> = BTreeMap::new();
        let nothing = Acknowledged::new();
        for group in 1..=u64::from(self.plan.conditions.groups) {
            let acknowledged = acknowledged_by_group.get(&group).unwrap_or(&nothing);
            groups.insert(group, GroupEvidence { group, acknowledged, replicas: Vec::new() });
        }
        for (node, applied) in &evidence {
            for one in applied {
                let replica =
                    ReplicaEvidence { node: *node, observer: &one.observer, applied: one.applied, chain: one.chain };
                if let Some(group) = groups.get_mut(&one.group) {
                    group.replicas.push(replica);
                }
            }
        }
        let groups: Vec<GroupEvidence<'_>> = groups.into_values().collect();
        Ok(verdict(&groups, self.plan.conditions.copies.unwrap_or(self.plan.conditions.replicas).into()))
    }
}

fn sleep_until(time: Instant) {
    std::thread::sleep(time.saturating_duration_since(Instant::now()));
}
