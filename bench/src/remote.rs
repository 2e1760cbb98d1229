//! `synod-bench run`: loads a running cluster in groups of its own, verifies them, drops them, and reports.
//!
//! Invariants: only groups that this run created are written to or dropped; no other group's entries are put at risk without
//! the user's consent; the end of the load waits for no query; the report states only settings that the nodes reported.

mod groups;
mod nodes;
mod verification;
mod watcher;
mod windows;

pub use groups::cleanup;
pub use windows::AtRisk;

use std::collections::BTreeSet;
use std::path::Path;
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use synod::GroupId;
use synod::client::{ClientError, Connector, ErrorKind};
use synod::config::ConfigError;

use crate::account::Timing;
use crate::args::{Plan, Remote, Verify};
use crate::conditions::{Durability, Leaders};
use crate::files::{FilesError, RunDir, prepare_reports};
use crate::generator::{Generator, Job, Prepared, Survey};
use crate::live::Stage;
use crate::load_results::NodeState;
use crate::measure::{Measurement, Outcome, Target, unix_seconds};
use crate::messages::Sample;
use crate::output;
use crate::report::{EventKind, Host, Report, round3};
use crate::trace::Traces;
use crate::verify::Verdict;
use crate::workload::SamplesError;
use groups::OwnGroups;
use nodes::{Nodes, Snapshots, Statistics};
use verification::Verifier;
use watcher::{Watched, Watcher};

/// The timeout of a query to one node.
const QUERY_TIMEOUT: Duration = NodeState::HANG_TIME_MIN;

/// A run on a cluster failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RemoteError {
    /// The cluster file or a certificate cannot be read.
    #[error("--cluster: {0}")]
    Config(#[from] ConfigError),
    /// The run directory or a report file cannot be used.
    #[error(transparent)]
    Files(#[from] FilesError),
    /// The sample entries cannot be read.
    #[error(transparent)]
    Samples(#[from] SamplesError),
    /// No node responds; has one line per node.
    #[error("no node of the cluster responds: check that it runs, and the addresses in the cluster file\n{0}")]
    Down(String),
    /// No node accepts this client; has one line per node.
    #[error("the cluster refuses this client: check the cluster file and its [tls] certificate\n{0}")]
    Refused(String),
    /// A request to the cluster failed.
    #[error("cannot {doing}: {source}{}", remedy(source))]
    Request {
        /// The purpose of the request.
        doing: String,
        /// The cause.
        source: ClientError,
    },
    /// The run could cost other groups their entries.
    #[error("{}", refusal(.0))]
    ShortensWindows(AtRisk),
    /// A node is down, and groups are not known to be empty.
    #[error(
        "cannot tell whether the run would cost {0} entries: a node is down, and could return during the run. Start it, or add \
         --accept-shorter-windows"
    )]
    WindowsUnseen(AtRisk),
    /// A node did not list its groups' logs.
    #[error(
        "cannot tell whether the run would cost other groups entries: {0}. To run anyway, add --accept-shorter-windows"
    )]
    WindowsUnknown(ClientError),
    /// Some groups got no leader, or lack replicas.
    #[error("group {0} was created, but has no leader or lacks replicas: see `synod status`")]
    NotReady(GroupId),
    /// The preparations ended after `--start-at`.
    #[error("the groups were ready {0:.1} s after --start-at: give all generators a later time")]
    Late(f64),
    /// The run's groups could not all be dropped.
    #[error("{left} groups of this run could not be dropped: {source}\nDrop them with: {command}")]
    Leftovers {
        /// The number of groups.
        left: usize,
        /// The command that drops them.
        command: String,
        /// The cause.
        source: ClientError,
    },
    /// `cleanup` was given a run that has no groups.
    #[error("the cluster has no groups of run {0}: without --run, this command lists the runs")]
    NoSuchRun(u64),
    /// `cleanup` was given a run that is still writing.
    #[error("the groups of run {0} are still being written, so nothing was dropped: stop that run, and try again")]
    StillRunning(u64),
}

fn refusal(groups: &AtRisk) -> String {
    format!(
        "{groups} could lose entries, because the run's groups shorten all retention windows. Keep the entries with `synod \
         group keep until_trimmed --group GROUP`, or accept the loss with --accept-shorter-windows"
    )
}

fn remedy(error: &ClientError) -> &'static str {
    match error.kind() {
        ErrorKind::Denied => "; the benchmark creates and drops groups, so give it a certificate with the role `admin`",
        ErrorKind::Unavailable => "; a quorum of the nodes must be up: see `synod status`",
        _ => "",
    }
}

/// Runs the benchmark and prints the report.
///
/// # Errors
/// When the run could not be carried out, or its groups could not be dropped.
pub fn run(plan: &Plan, remote: &Remote, command: String) -> Result<Outcome, RemoteError> {
    let nodes = Nodes::connect(&remote.cluster)?;
    let _dir = RunDir::open(&plan.dir)?;
    prepare_reports(&plan.outputs)?;
    if !remote.accept_shorter_windows {
        windows::check(&nodes)?;
    }
    let report = Report::unmeasured(plan.conditions.clone(), Durability::Unknown, Host::here(None), command);
    let mut run = Measurement::new(plan, report);
    run.report.load_results.allow_down = remote.allow_down;
    run.report.load_results.failover = remote.failover;
    nodes.describe(&mut run);
    run.interrupt.catch();
    let mut groups = OwnGroups::choose(&nodes, &remote.cluster)?;
    let interrupt = run.interrupt.clone();
    let give_way = |at_risk| {
        interrupt.raise(refusal(&at_risk));
        groups.drop_early();
    };
    let mut work = || match groups.create(&nodes, &mut run)? {
        Some(survey) => load(&mut run, remote, &nodes, groups.ids(), &survey),
        None => Ok(None),
    };
    let verdict = if remote.accept_shorter_windows { work() } else { windows::guard(&nodes.all, give_way, work) };
    let dropped = groups.drop_all(|elapsed| run.idle(Stage::CleanUp, elapsed));
    if let Err(error) = &dropped {
        run.fail(error);
    }
    run.live.finish();
    let outcome = verdict.and_then(|verdict| Ok(run.finish(verdict.as_ref())?));
    if let (Err(error), Err(_)) = (&outcome, &dropped) {
        output::error(error);
    }
    dropped.and(outcome)
}

/// Loads, measures and verifies the groups. There is no verdict after an interrupt, or if no replica responds.
fn load(
    run: &mut Measurement<'_>,
    remote: &Remote,
    nodes: &Nodes,
    groups: Vec<GroupId>,
    survey: &Survey,
) -> Result<Option<Verdict>, RemoteError> {
    let conditions = &mut run.report.conditions;
    let copies = groups.iter().map(|group| survey.replicas(*group).len() as u16).min();
    conditions.copies = copies.filter(|copies| conditions.copies.is_some() || *copies != conditions.replicas);

    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = remote.threads.unwrap_or_else(|| cpus.min(conditions.shards.into())).min(groups.len());
    let (payload, load, workload) = (conditions.payload, conditions.load, conditions.workload.clone());
    let job = Job { groups: groups.clone(), threads, payload, load, workload, seed: run.plan.seed };
    let prepared = Prepared::new(&nodes.all, job)?;
    if !wait_for_start(run, remote.start_at)? {
        return Ok(None);
    }
    let start_verifier = || Verifier::start(&nodes.all, &groups, survey, cpus, payload);
    let verifier = (remote.verify == Verify::During).then(start_verifier);
    let generator = measure(run, nodes, &groups, prepared);
    if run.interrupt.is_set() {
        return Ok(None);
    }
    let outcomes = generator.map(Generator::outcomes).unwrap_or_default();
    Ok(verifier.unwrap_or_else(start_verifier).finish(&outcomes, run))
}

/// Runs the load and closes it. Other threads query the nodes, since a node may hang.
fn measure(run: &mut Measurement<'_>, nodes: &Nodes, groups: &[GroupId], prepared: Prepared) -> Option<Generator> {
    let watcher = Watcher::start(nodes.cluster.clone(), groups);
    std::thread::scope(|scope| {
        let mut target = Loaded { scope, nodes, prepared: Some(prepared), generator: None, before: None };
        let Ok(()) = run.run(&mut target);
        let Some(before) = target.before.take() else {
            // The measured time has not begun, so there are no results.
            return None;
        };
        let at_end = scope.spawn(|| nodes.statistics());
        let survey = scope.spawn(|| Survey::take(&mut nodes.all.client()));
        let watched = scope.spawn(|| watcher.stop());
        let Ok(()) = run.close(&mut target);

        let closed = nodes.statistics();
        let Watched { mut events, faults, leader_failures, .. } = join(watched);
        let start = run.report.started_unix_seconds.unwrap_or(0.0);
        let measured = |unix_seconds: f64| round3((unix_seconds - start).max(0.0));
        run.report.load_results.leader_failed_at_seconds = leader_failures.into_iter().map(measured).reduce(f64::max);
        for (unix_seconds, fault) in faults {
            run.event(measured(unix_seconds), EventKind::Other, fault.what.clone());
            run.node_fault(fault);
        }
        Snapshots { at_start: join(before), at_end: join(at_end), closed }.report(run);
        run.report.conditions.leaders = leaders(&join(survey), groups);
        events.retain(|event| event.kind != EventKind::Election || groups.binary_search(&event.group).is_ok());
        let elections = events.iter().filter(|event| event.kind == EventKind::Election && start <= event.unix_seconds);
        run.report.elections = Some(elections.count() as u64);
        run.node_events(events);
        target.generator
    })
}

fn join<T>(query: ScopedJoinHandle<'_, T>) -> T {
    query.join().expect("no query panics")
}

/// How the groups' leaders are placed. Asked after the load, since new groups may still move to their preferred leaders.
fn leaders(survey: &Survey, groups: &[GroupId]) -> Leaders {
    let nodes: BTreeSet<_> = groups.iter().filter_map(|group| survey.leader(*group)).map(|(node, _)| node).collect();
    match nodes.len() {
        0 => Leaders::Unknown,
        1 => Leaders::One,
        _ => Leaders::Spread,
    }
}

/// Returns false if the wait was interrupted.
fn wait_for_start(run: &mut Measurement<'_>, start_at: Option<f64>) -> Result<bool, RemoteError> {
    let Some(ahead) = start_at.map(|time| time - unix_seconds()) else { return Ok(true) };
    let start = Instant::now() + Duration::try_from_secs_f64(ahead).map_err(|_| RemoteError::Late(-ahead))?;
    run.live.note(&format!("ready; the load starts in {ahead:.1} s"));
    Ok(run.interrupt.sleep_until(start))
}

/// The cluster while the load runs.
struct Loaded<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    nodes: &'env Nodes,
    /// The load before its start, and after it.
    prepared: Option<Prepared>,
    generator: Option<Generator>,
    /// The nodes' statistics at the start of the measurement.
    before: Option<ScopedJoinHandle<'scope, Statistics>>,
}

impl Target for Loaded<'_, '_> {
    type Error = std::convert::Infallible;

    fn start(&mut self, timing: Timing) -> Result<(), Self::Error> {
        self.generator = self.prepared.take().map(|prepared| prepared.start(&timing));
        Ok(())
    }

    fn begin(&mut self) -> Result<(), Self::Error> {
        let nodes = self.nodes;
        self.before = Some(self.scope.spawn(|| nodes.statistics()));
        Ok(())
    }

    fn sample(&mut self) -> Result<Sample, Self::Error> {
        Ok(self.generator.as_ref().map(Generator::sample).unwrap_or_default())
    }

    fn close(&mut self) -> Result<Sample, Self::Error> {
        Ok(self.generator.as_ref().map(Generator::close).unwrap_or_default())
    }

    fn traces(&mut self) -> Result<Traces, Self::Error> {
        Ok(self.generator.as_ref().map(Generator::traces).unwrap_or_default())
    }
}

/// A client whose calls retry for `timeout`.
fn client(cluster: &Connector, timeout: Duration) -> synod::client::Client {
    let mut client = cluster.client();
    client.set_timeout(timeout);
    client
}

fn cleanup_command(file: &Path, run: u64) -> String {
    format!("synod-bench cleanup --cluster {} --run {run}", crate::args::quote(&file.to_string_lossy()))
}
