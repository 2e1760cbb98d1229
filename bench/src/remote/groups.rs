//! Creates and drops the groups of a run, and finds those that a killed run left behind.
//!
//! A run has a random number, and its groups have the ids `FIRST_ID + number * IDS_PER_RUN + 0, 1, ...`.
//!
//! Invariant: a run drops only the groups that it created, or may have created when a response was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use synod::GroupId;
use synod::client::protocol::{ReplyV1, Request};
use synod::client::{Client, ClientError, Connector, ErrorKind};
use synod::config::Retention;
use synod::placement::Replicas;

use super::nodes::Nodes;
use super::{QUERY_TIMEOUT, RemoteError, cleanup_command, client};
use crate::args::CleanupArgs;
use crate::format::{plural, thousands};
use crate::generator::Survey;
use crate::live::Stage;
use crate::measure::Measurement;
use crate::output;

/// Far above any counted id, and with all runs below 2^53, so that readers of JSON keep the ids exact.
const FIRST_ID: GroupId = 9_000_000_000_000_000;
const IDS_PER_RUN: u64 = 100_000;
const RUNS: std::ops::Range<u64> = 1_000_000..10_000_000;
/// The most admin commands in flight.
const COMMANDS_IN_FLIGHT: usize = 8;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(15);
/// A client waits at a node that hangs for a share of its timeout, so the first attempt of a drop gets little time.
const DROP_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// `cleanup` drops only groups that got no entry for this long.
const QUIET_TIME: Duration = Duration::from_millis(1500);

/// The run to which a group's id belongs, if any.
pub(super) fn run_of(group: GroupId) -> Option<u64> {
    Some(group.checked_sub(FIRST_ID)? / IDS_PER_RUN).filter(|run| RUNS.contains(run))
}

/// The cluster's groups that have the ids of a run, by run.
fn runs(cluster: &Connector) -> Result<BTreeMap<u64, BTreeSet<GroupId>>, RemoteError> {
    let (mut client, mut runs) = (cluster.client(), BTreeMap::<_, BTreeSet<_>>::new());
    for member in &cluster.members {
        let listed = client.dynamic_groups(member.node, QUERY_TIMEOUT);
        for made in listed.map_err(|source| RemoteError::Request { doing: "list the groups".to_owned(), source })? {
            run_of(made.group).map(|run| runs.entry(run).or_default().insert(made.group));
        }
    }
    Ok(runs)
}

/// The groups of one run. They are dropped from the cluster when this is dropped, as after a panic.
pub(super) struct OwnGroups {
    cluster: Connector,
    run: u64,
    ids: Mutex<BTreeSet<GroupId>>,
    cleanup_command: String,
}

impl OwnGroups {
    /// Chooses a run number that no group has.
    pub(super) fn choose(nodes: &Nodes, file: &Path) -> Result<Self, RemoteError> {
        let taken = runs(&nodes.cluster)?;
        let run = std::iter::repeat_with(|| fastrand::u64(RUNS)).find(|run| !taken.contains_key(run));
        Ok(Self::new(nodes, file, run.expect("the iterator is endless"), BTreeSet::new()))
    }

    fn new(nodes: &Nodes, file: &Path, run: u64, ids: BTreeSet<GroupId>) -> Self {
        Self { cluster: nodes.all.clone(), run, ids: ids.into(), cleanup_command: cleanup_command(file, run) }
    }

    /// The groups, ascending.
    pub(super) fn ids(&self) -> Vec<GroupId> {
        self.ids.lock().expect("no holder panics").iter().copied().collect()
    }

    /// Creates the groups, and waits for their leaders and replicas. Returns `None` after an interrupt.
    pub(super) fn create(&self, nodes: &Nodes, run: &mut Measurement<'_>) -> Result<Option<Survey>, RemoteError> {
        let (conditions, interrupt) = (&run.plan.conditions, run.interrupt.clone());
        let ids: Vec<_> = (FIRST_ID + self.run * IDS_PER_RUN..).take(conditions.groups as usize).collect();
        run.live.note(&format!("run {}: creating groups {} to {}", self.run, ids[0], ids[ids.len() - 1]));
        run.live.note(&format!("if this process is killed, drop them with: {}", self.cleanup_command));
        let create = |client: &mut Client, group| {
            if interrupt.is_set() {
                return Ok(());
            }
            let made = match conditions.copies {
                Some(copies) => client.create_group_on(group, 0, &Replicas::Copies(copies.into())),
                None => client.create_group(group, 0),
            };
            let may_exist =
                |error: &ClientError| matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::Disconnected);
            if made.as_ref().map_or_else(may_exist, |_| true) {
                self.ids.lock().expect("no holder panics").insert(group);
            }
            // With the nodes' default of `until_trimmed`, the load would fill the WAL and block other groups' writes.
            client.set_retention_of(made?, Retention::Window)
        };
        let start = Instant::now();
        let created = self.for_each(&ids, create, |elapsed| run.idle(Stage::Start, elapsed));
        if interrupt.is_set() {
            // A command may have failed because its group was dropped early.
            return Ok(None);
        }
        created.map_err(|source| RemoteError::Request { doing: "create the groups".to_owned(), source })?;

        let (mut client, deadline) = (nodes.all.client(), Instant::now() + READY_TIMEOUT);
        while !interrupt.is_set() {
            let survey = Survey::take(&mut client);
            match ids.iter().find(|group| !is_ready(&mut client, nodes, &survey, **group)) {
                None => return Ok(Some(survey)),
                Some(group) if deadline < Instant::now() => return Err(RemoteError::NotReady(*group)),
                Some(_) => std::thread::sleep(POLL),
            }
            run.idle(Stage::Start, start.elapsed());
        }
        Ok(None)
    }

    /// Drops the groups while the run may still use them. [`Self::drop_all`] must follow, and reports those that are left.
    pub(super) fn drop_early(&self) {
        let _ = self.for_each(&self.ids(), drop_group, |_| ());
    }

    /// Drops the groups. Calls `alive` while it waits.
    pub(super) fn drop_all(&mut self, alive: impl FnMut(Duration)) -> Result<(), RemoteError> {
        let drop_one = |client: &mut Client, group| {
            drop_group(client, group)?;
            self.ids.lock().expect("no holder panics").remove(&group);
            Ok(())
        };
        let dropped = self.for_each(&self.ids(), drop_one, alive);
        let left = std::mem::take(self.ids.get_mut().expect("no holder panics")).len();
        dropped.map_err(|source| RemoteError::Leftovers { left, command: self.cleanup_command.clone(), source })
    }

    /// Runs a command for each group, several at a time, until one fails.
    fn for_each(
        &self,
        groups: &[GroupId],
        command: impl Fn(&mut Client, GroupId) -> Result<(), ClientError> + Sync,
        mut alive: impl FnMut(Duration),
    ) -> Result<(), ClientError> {
        let (next, start) = (AtomicUsize::new(0), Instant::now());
        let work = || {
            let mut client = client(&self.cluster, COMMAND_TIMEOUT);
            while let Some(group) = groups.get(next.fetch_add(1, Ordering::Relaxed)) {
                command(&mut client, *group).inspect_err(|_| next.store(groups.len(), Ordering::Relaxed))?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..COMMANDS_IN_FLIGHT.min(groups.len())).map(|_| scope.spawn(work)).collect();
            while !threads.iter().all(|thread| thread.is_finished()) {
                alive(start.elapsed());
                std::thread::sleep(POLL);
            }
            threads.into_iter().try_for_each(|thread| thread.join().expect("no command panics"))
        })
    }
}

impl Drop for OwnGroups {
    fn drop(&mut self) {
        if let Err(error) = self.drop_all(|_| ()) {
            output::error(error);
        }
    }
}

/// Drops a group if it exists. The attempts' timeouts double, and add up to about `COMMAND_TIMEOUT`.
fn drop_group(client: &mut Client, group: GroupId) -> Result<(), ClientError> {
    let mut timeout = DROP_TIMEOUT_MIN;
    loop {
        client.set_timeout(timeout);
        timeout *= 2;
        match client.drop_group(group) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) if COMMAND_TIMEOUT < timeout => return Err(error),
            Err(_) => {}
        }
    }
}

/// Whether a group has a leader, and a voting replica on each responding node that should store its entries.
fn is_ready(client: &mut Client, nodes: &Nodes, survey: &Survey, group: GroupId) -> bool {
    let Some((leader, _)) = survey.leader(group) else { return false };
    let request = Request::Membership { group };
    let Ok(ReplyV1::Membership { voters, witnesses, .. }) = client.call(*leader, &request, QUERY_TIMEOUT) else {
        return false;
    };
    let responding = nodes.cluster.members.iter().map(|member| member.node);
    let mut expected = responding.filter(|node| voters.contains(node) && !witnesses.contains(node));
    expected.all(|node| survey.replicas(group).iter().any(|(host, info)| *host == node && info.votes))
}

/// `synod-bench cleanup`: lists the runs whose groups exist, or drops those of one run.
///
/// # Errors
/// If the cluster does not respond, the run has no groups or is still writing, or a group cannot be dropped.
pub fn cleanup(args: &CleanupArgs) -> Result<(), RemoteError> {
    let nodes = Nodes::connect(&args.cluster)?;
    let mut runs = runs(&nodes.cluster)?;
    let mut client = nodes.cluster.client();
    let mut entries = |groups: &BTreeSet<GroupId>| -> u64 {
        let survey = Survey::take(&mut client);
        let next_index = |group: &GroupId| survey.replicas(*group).iter().map(|(_, info)| info.next_index).max();
        groups.iter().filter_map(next_index).map(|index| index.saturating_sub(1)).sum()
    };
    let Some(run) = args.run else {
        if runs.is_empty() {
            output::print_line("the cluster has no groups of synod-bench");
        }
        for (run, groups) in &runs {
            let (count, entries) = (plural(groups.len() as u64, "group"), thousands(entries(groups)));
            output::print_line(format_args!(
                "run {run}: {count}, {entries} entries; to drop them: {}",
                cleanup_command(&args.cluster, *run)
            ));
        }
        return Ok(());
    };
    let groups = runs.remove(&run).ok_or(RemoteError::NoSuchRun(run))?;
    let before = entries(&groups);
    std::thread::sleep(QUIET_TIME);
    if before < entries(&groups) {
        return Err(RemoteError::StillRunning(run));
    }
    let count = plural(groups.len() as u64, "group");
    OwnGroups::new(&nodes, &args.cluster, run, groups).drop_all(|_| ())?;
    output::print_line(format_args!("dropped {count} of run {run}"));
    Ok(())
}
