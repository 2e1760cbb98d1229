//! `synod-bench local`: runs replicas on this host under load, verifies them, and reports.
//!
//! Invariants: no child outlives the run, however it ends; the report is written only after the verdict, an
//! interrupt or an error; the replicas' data is removed after their end.

pub(crate) mod cluster;
mod delay;
pub(crate) mod process;

pub use cluster::ClusterError;
pub use process::ProcessError;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use synod::config::{ConfigError, IoDriver};

use crate::account::Timing;
use crate::args::Plan;
use crate::conditions::{Conditions, Io};
use crate::files::{FilesError, RunDir, prepare_reports};
use crate::live::Stage;
use crate::load_results::{NodeFault, NodeState};
use crate::measure::{Measurement, NodeEvent, Outcome, Target};
use crate::messages::{Request, Sample};
use crate::output;
use crate::report::{Event, EventKind, FindingKind, Host, ReplicaMemory, Report};
use crate::trace::Traces;
use crate::verify::{Acknowledged, GroupEvidence, ReplicaEvidence, Verdict, verdict};
use cluster::Cluster;

/// How long a killed replica stays down.
const RESTART_AFTER: Duration = Duration::from_secs(1);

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

/// Runs the benchmark and prints the report.
///
/// # Errors
/// When the run could not be carried out.
pub fn run(plan: &Plan, command: String) -> Result<Outcome, LocalError> {
    let conditions = &Conditions { io: resolve_io(&plan.conditions)?, ..plan.conditions.clone() };
    let dir = RunDir::open(&plan.dir)?;
    prepare_reports(&plan.outputs)?;
    let durability = dir.durability(conditions.sync);
    let report = Report::unmeasured(conditions.clone(), durability, Host::here(Some(dir.path())), command);
    let outcome = run_cluster(&dir, conditions, Measurement::new(plan, report));
    // After a violation, the data is the evidence.
    if plan.keep_data || matches!(&outcome, Ok(Err(finding)) if finding.kind == FindingKind::Violation) {
        output::progress(format_args!("the replicas' data stays in {}", plan.dir.display()));
    } else if let Err(error) = dir.remove_replicas(conditions.replicas) {
        output::error(error);
    }
    outcome
}

/// Starts the replicas, measures and verifies them, writes the report, and ends them.
fn run_cluster(dir: &RunDir, conditions: &Conditions, mut run: Measurement<'_>) -> Result<Outcome, LocalError> {
    run.interrupt.catch();
    run.idle(Stage::Start, Duration::ZERO);
    let mut cluster = Cluster::start(dir, conditions, run.interrupt.clone())?;
    run.report.node_settings = cluster.settings();
    if let Some(copies) = conditions.copies {
        cluster.place(conditions.all_groups(), copies.into(), |elapsed| run.idle(Stage::Start, elapsed))?;
    }
    cluster.wait_until_ready(conditions.all_groups(), |elapsed| run.idle(Stage::Start, elapsed))?;
    cluster.prepare_load(conditions, run.plan.seed)?;
    let loaded = Loaded { cluster, conditions, kill: Kill::None, cpu_before: None, written_before: None };
    match loaded.measure_and_verify(&mut run) {
        Ok(verdict) => Ok(run.finish(verdict.as_ref())?),
        Err(error) if run.end().is_none() => Err(error.into()),
        Err(error) => {
            run.fail(&error);
            if let Err(also) = run.finish(None) {
                output::error(also);
            }
            Err(error.into())
        }
    }
}

/// Chooses one I/O driver for all replicas, so that the report can name it. The reason for a fallback goes to stderr.
fn resolve_io(conditions: &Conditions) -> Result<Io, ConfigError> {
    let shards = usize::from(conditions.replicas) * usize::from(conditions.shards);
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).without_time().with_target(false);
    // Otherwise a closed stderr would be a panic.
    let log = log.log_internal_errors(false);
    let driver = tracing::subscriber::with_default(log.finish(), || IoDriver::from(conditions.io).resolve(shards))?;
    Ok(if driver == IoDriver::Uring { Io::Uring } else { Io::Portable })
}

/// The cluster while the load runs.
struct Loaded<'a> {
    cluster: Cluster,
    conditions: &'a Conditions,
    kill: Kill,
    /// The replicas' CPU time at the start of the measurement.
    cpu_before: Option<f64>,
    written_before: Option<u64>,
}

/// The state of the leader kill that `--kill-leader-after` schedules.
#[derive(Clone, Copy)]
enum Kill {
    None,
    At(Instant),
    RestartAt(Instant, u64),
}

impl Target for Loaded<'_> {
    type Error = ClusterError;

    fn start(&mut self, timing: Timing) -> Result<(), ClusterError> {
        self.cluster.start_load(timing)
    }

    fn begin(&mut self) -> Result<(), ClusterError> {
        self.cluster.measure()?;
        let kill_after = self.conditions.kill_leader_after();
        self.kill = kill_after.map_or(Kill::None, |after| Kill::At(Instant::now() + after));
        self.cpu_before = self.cluster.cpu_seconds();
        self.written_before = self.cluster.written_bytes().filter(|_| kill_after.is_none());
        Ok(())
    }

    fn sample(&mut self) -> Result<Sample, ClusterError> {
        self.cluster.check()?;
        self.cluster.sample(&Request::Sample)
    }

    fn close(&mut self) -> Result<Sample, ClusterError> {
        self.cluster.sample(&Request::Close)
    }

    fn traces(&mut self) -> Result<Traces, ClusterError> {
        self.cluster.traces()
    }

    fn next_fault(&self) -> Option<Instant> {
        match self.kill {
            Kill::None => None,
            Kill::At(time) | Kill::RestartAt(time, _) => Some(time),
        }
    }

    fn inject_fault(&mut self) -> Result<String, ClusterError> {
        if let Kill::RestartAt(_, node) = std::mem::replace(&mut self.kill, Kill::None) {
            self.cluster.restart(node)?;
            return Ok(format!("restarted node {node}"));
        }
        let node = self.cluster.kill_leader(self.conditions.all_groups())?;
        self.kill = Kill::RestartAt(Instant::now() + RESTART_AFTER, node);
        Ok(format!("{} {node}, the leader of group 1", Event::KILLED))
    }
}

impl Loaded<'_> {
    /// There is no verdict after an interrupt. Ends the child processes.
    fn measure_and_verify(mut self, run: &mut Measurement<'_>) -> Result<Option<Verdict>, ClusterError> {
        run.run(&mut self)?;
        if run.end().is_none() {
            // Interrupted in the warm-up.
            return Ok(None);
        }
        self.report_costs(run)?;
        run.close(&mut self)?;
        self.report_phases(run)?;
        if run.interrupt.is_set() { Ok(None) } else { verify(&mut self.cluster, run).map(Some) }
    }

    /// Puts the replicas' resource usage into the report. Restarts a replica that is still down.
    fn report_costs(&mut self, run: &mut Measurement<'_>) -> Result<(), ClusterError> {
        let (cluster, report) = (&self.cluster, &mut run.report);
        report.cpu_seconds = cluster.cpu_seconds().zip(self.cpu_before).map(|(after, before)| after - before);
        report.written_bytes = cluster.written_bytes().zip(self.written_before).map(|(after, before)| after - before);
        let memory = |(node, rss_bytes, rss_peak_bytes)| ReplicaMemory { node, rss_bytes, rss_peak_bytes };
        report.memory = cluster.memory().map(memory).collect();
        if let Kill::RestartAt(time, _) = self.kill
            && run.interrupt.sleep_until(time)
        {
            run.fault(self.inject_fault()?);
        }
        Ok(())
    }

    /// Puts the replicas' phases and elections into the report. The load must be closed, or its slowest entries are missing.
    fn report_phases(&mut self, run: &mut Measurement<'_>) -> Result<(), ClusterError> {
        let replicas = self.cluster.phases()?;
        run.report.elections = Some(replicas.iter().map(|(_, times)| times.elections).sum());
        let mut events = Vec::new();
        for &(node, ref times) in &replicas {
            let event = |&(unix_seconds, group)| NodeEvent { unix_seconds, kind: EventKind::Election, node, group };
            events.extend(times.takeovers.iter().map(event));
            if NodeState::HANG_TIME_MIN <= times.longest_pause {
                let what = format!("node {node} did not run for {:.1} s", times.longest_pause.as_secs_f64());
                run.node_fault(NodeFault { node, state: NodeState::Hung, what });
            }
        }
        run.node_events(events);
        run.report.phases_us = replicas.into_iter().flat_map(|(_, times)| times.phases).collect();
        Ok(())
    }
}

/// Compares the load's outcomes with the replicas' entries.
fn verify(cluster: &mut Cluster, run: &mut Measurement<'_>) -> Result<Verdict, ClusterError> {
    let (outcomes, conditions) = (cluster.outcomes()?, &run.plan.conditions);
    if !cluster.catch_up(|elapsed| run.idle(Stage::Verify, elapsed))? {
        run.live.note("the replicas did not catch up in time; verifying their current state");
    }
    let mut acknowledged_by_group: BTreeMap<u64, Acknowledged> = BTreeMap::new();
    for (group, outcomes) in &outcomes {
        acknowledged_by_group.entry(*group).or_default().absorb(outcomes);
    }
    let evidence = cluster.evidence()?;
    let mut groups: BTreeMap<u64, GroupEvidence<'_>> = BTreeMap::new();
    let nothing = Acknowledged::new();
    for group in 1..=u64::from(conditions.all_groups()) {
        let acknowledged = acknowledged_by_group.get(&group).unwrap_or(&nothing);
        groups.insert(group, GroupEvidence { group, acknowledged, replicas: Vec::new() });
    }
    for (node, applied) in &evidence {
        for one in applied {
            let replica = ReplicaEvidence {
                node: *node,
                observer: &one.observer,
                trimmed: None,
                applied: one.applied,
                slot: one.slot,
                chain: one.chain,
            };
            if let Some(group) = groups.get_mut(&one.group) {
                group.replicas.push(replica);
            }
        }
    }
    let groups: Vec<GroupEvidence<'_>> = groups.into_values().collect();
    Ok(verdict(&groups, usize::from(conditions.copies.unwrap_or(conditions.replicas))))
}
