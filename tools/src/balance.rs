//! `synod balance`: plans and executes the replica moves that balance the cluster or drain a node.

mod catalogs;
mod drain_flags;
mod layouts;
mod obstacles;
mod shards;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use synod::admin::catalog_group;
use synod::client::Client;
use synod::placement::{Layout, Load, Move, NodeLayout, PlacementCommand, Plan, plan};
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::group::quorum;
use crate::holes::SilentCopies;
use crate::placement::{PAUSE, list, moved, still_moving};
use crate::retry::{may_have_taken_effect, retry_unknown};
use crate::target::ClusterFile;
use crate::terminal::{Progress, say};
use crate::waiting::{WaitFor, Waiting};
use catalogs::Groups;
use drain_flags::{DrainFlags, drained_nodes};
use layouts::LayoutReader;
use obstacles::{Stalled, advances_drain};

const EXAMPLES: &str = "\
Examples:
  synod balance --cluster demo/cluster.toml --dry-run
  synod balance --cluster demo/cluster.toml
  synod balance --cluster demo/cluster.toml --copies 3
  synod balance --cluster demo/cluster.toml --drain 4

Gives all nodes the same number of replicas and of leaders, as far as zones allow. If a node's log size or commit rate \
is 10% above the mean, its heavy groups are swapped for light ones. The catalogs' voters are spread over the zones \
too. Groups stay available while they move. You can \
interrupt the command and run it again: the cluster finishes the moves in progress.

A group that still has a replica on every node keeps as many replicas as it has voters; the other replicas are \
deleted. A group placed with --zones stays in those zones. A group placed with --nodes moves only off a drained node.

If all nodes have the same number of shards, and more than the cluster began with, placed dynamic groups are then \
spread over the shards, except with --drain. Such a group is unavailable while its nodes copy it.

--drain removes all replicas and votes from a node, whether it is up or down. The node gets no new replicas until \
--undrain. If some groups cannot move, it moves the others, names the rest, and fails. If the node is up, and the others have no room for all of its groups, nothing moves. A command that fails reverts \
--drain and --undrain, but not completed moves. Of two concurrent drains that conflict, one proceeds.

To balance automatically, by replica and leader counts only, set `balance_seconds` in the node configs.";

const NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// Retries of a rejected admin command while the placement is unchanged: a concurrent command may be in flight.
const RETRIES: u32 = 2;
/// When no move has completed for this long, the moving groups are asked whether they have a quorum.
const STALL: Duration = Duration::from_secs(10);
/// The sampling period for commit rates.
const SAMPLING_PERIOD: Duration = Duration::from_secs(1);

/// Balance replicas and leaders across the nodes, or drain a node
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// Only print the planned moves
    #[arg(long)]
    dry_run: bool,
    /// Give each group N replicas, unless it was placed with --nodes or --zones
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=15))]
    copies: Option<u8>,
    /// Move all replicas and votes off these nodes
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    drain: Vec<NodeId>,
    /// Allow replicas on these nodes again
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    undrain: Vec<NodeId>,
    /// Give up the copies of leaving nodes that are down, even if only they may have some entries
    #[arg(long)]
    accept_loss: bool,
    /// Maximum number of concurrent moves
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=128))]
    at_once: u8,
    /// Pace the moves to copy at most this much log per second, on average
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..))]
    mib_per_second: u32,
    /// Fail if no move completes for this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    timeout: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    if let Some(node) = args.drain.iter().find(|node| args.undrain.contains(node)) {
        return Err(ToolError::Usage(format!("node {node} is in both --drain and --undrain: choose one")));
    }
    let cluster = args.cluster.read()?;
    let mut client = cluster.client();
    let mut waiting = Waiting::new(&cluster, WaitFor::Leader(catalog_group(0)), "to report the placement");
    let mut layouts = LayoutReader::new(&args.drain);
    let layout = with_flags(&layouts.read(|| client.current_layout())?, args)?;
    let layout = with_voters(&mut client, layout)?;
    waiting.update(true, false);
    let loads = measure(&mut client, &layout);
    let first_plan = planned(&layout, &loads, args)?;
    let moves = &first_plan.moves;
    // A drain is often urgent, and must not fail for a migration.
    let spread = |client: &mut Client, layouts: &mut LayoutReader| {
        if args.drain.is_empty() { shards::spread(client, layouts, &loads, args) } else { Ok(Vec::new()) }
    };
    if args.dry_run {
        moves.iter().for_each(|step| show(&layout, step));
        catalogs::show_plan(&mut client, &layout)?;
        let groups = BTreeSet::from_iter(moves.iter().map(|step| step.group).chain(spread(&mut client, &mut layouts)?));
        say(format_args!("groups that would move: {}\n", groups.len()));
        return Stalled::default().check(&first_plan);
    }
    let mut flags = DrainFlags::default();
    let outcome = set_flags(&mut client, &mut layouts, &mut flags, args)
        .and_then(|()| balance(&mut client, &mut layouts, loads.clone(), args));
    let mut groups = outcome.map_err(|error| flags.undo(&mut client, error))?;
    groups.extend(spread(&mut client, &mut layouts)?);
    say(format_args!("groups that have moved: {}\n", groups.len()));
    args.drain.iter().for_each(|node| say(format_args!("node {node} is drained: you can stop it\n")));
    Ok(())
}

/// Applies `--drain` and `--undrain`, if the replicas can still be placed afterwards.
fn set_flags(
    client: &mut Client,
    layouts: &mut LayoutReader,
    flags: &mut DrainFlags,
    args: &Args,
) -> Result<(), ToolError> {
    let (mut refusals, mut tried) = (0, None);
    while args.flags().next().is_some() {
        let before = layouts.read(|| client.current_layout())?;
        let layout = with_voters(client, with_flags(&before, args)?)?;
        planned(&layout, &BTreeMap::new(), args)?;
        let Err(error) = args.flags().try_for_each(|flag| flags.set(client, (&before, &layout), flag, args.timeout()))
        else {
            break;
        };
        let drained = Some(drained_nodes(&layout));
        refusals = if std::mem::replace(&mut tried, drained) == tried { refusals + 1 } else { 1 };
        if refusals > RETRIES || may_have_taken_effect(&error) {
            return Err(error.into());
        }
        std::thread::sleep(SAMPLING_PERIOD / 2);
    }
    Ok(())
}

/// Plans and executes moves until none is left. Returns the groups whose moves it has started.
fn balance(
    client: &mut Client,
    layouts: &mut LayoutReader,
    mut loads: BTreeMap<GroupId, Load>,
    args: &Args,
) -> Result<BTreeSet<GroupId>, ToolError> {
    let mut moved = BTreeSet::new();
    let mut stalled = Stalled::default();
    loop {
        let layout = layouts.read(|| client.current_layout())?;
        if let Some(node) = args.drain.iter().find(|node| layout.node(**node).is_some_and(|entry| !entry.drained)) {
            return Err(ToolError::Failed(format!("another command has undrained node {node}")));
        }
        let mut layout = with_voters(client, layout)?;
        stalled.leave_out(&mut layout);
        let next = plan(&layout, &loads, args.copies.map(usize::from));
        let is_emptying = advances_drain(&layout, &next) || moves_in_progress(&layout).next().is_some();
        if args.drain.is_empty() || !is_emptying {
            stalled.check(&next)?;
        }
        let moves = next.moves;
        let is_done = moves.is_empty() && moves_in_progress(&layout).next().is_none();
        catalogs::move_votes(client, &layout, if is_done { Groups::Settled } else { Groups::Moving })?;
        if is_done {
            return Ok(moved);
        }
        // The first plan omits groups that were already moving. Only that plan uses the measured loads, which go stale.
        moved.extend(execute(client, (&layout, &std::mem::take(&mut loads)), moves.into(), &mut stalled, args)?);
    }
}

impl Args {
    fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }

    /// Each node from `--undrain` and `--drain`, with its new drain flag.
    fn flags(&self) -> impl Iterator<Item = (NodeId, bool)> {
        self.undrain.iter().map(|node| (*node, false)).chain(self.drain.iter().map(|node| (*node, true)))
    }
}

/// The cluster's replica layout with `--drain` and `--undrain` applied.
fn with_flags(layout: &Layout, args: &Args) -> Result<Layout, ToolError> {
    let mut layout = layout.clone();
    for (node, drained) in args.flags() {
        let known = list(&layout.nodes.iter().map(|entry| entry.node).collect::<Vec<_>>());
        let unknown = || {
            ToolError::Failed(format!(
                "there is no node {node}: the cluster's nodes are {known}. If it still votes, list it among their \
                 `members` (SYNOD_MEMBERS) again, or use `synod member replace`"
            ))
        };
        layout.nodes.iter_mut().find(|entry| entry.node == node).ok_or_else(unknown)?.drained = drained;
    }
    Ok(layout)
}

/// Fills in the voters of the groups that have no explicit placement.
fn with_voters(client: &mut Client, mut layout: Layout) -> Result<Layout, ToolError> {
    for entry in layout.groups.iter_mut().filter(|entry| entry.policy.is_none() && entry.nodes.is_empty()) {
        entry.nodes = client.membership(entry.group)?.voters;
    }
    Ok(layout)
}

fn measure(client: &mut Client, layout: &Layout) -> BTreeMap<GroupId, Load> {
    let mut sample = || {
        let mut logs = BTreeMap::<GroupId, (u64, u64)>::new();
        for node in layout.nodes.iter().filter(|entry| entry.up) {
            for log in client.logs(node.node, NODE_TIMEOUT).unwrap_or_default() {
                let (next_index, bytes) = logs.entry(log.group).or_default();
                (*next_index, *bytes) = (log.next_index.max(*next_index), log.bytes.max(*bytes));
            }
        }
        (logs, Instant::now())
    };
    let (before, start) = sample();
    std::thread::sleep(SAMPLING_PERIOD);
    let (after, end) = sample();
    let load = |(group, (next_index, bytes)): (GroupId, (u64, u64))| {
        let entries = before.get(&group).map_or(0, |(earlier, _)| next_index.saturating_sub(*earlier));
        (group, Load { bytes, commits: (entries as f64 / (end - start).as_secs_f64()) as u64 })
    };
    after.into_iter().map(load).collect()
}

/// Fails if a group cannot move, unless a drain can move others first. A drain that does not fit would only fill the other
/// nodes, so it begins only if it restores the copies of a node that is down.
fn planned(layout: &Layout, loads: &BTreeMap<GroupId, Load>, args: &Args) -> Result<Plan, ToolError> {
    let plan = plan(layout, loads, args.copies.map(usize::from));
    let are_up = args.drain.iter().filter_map(|node| layout.node(*node)).all(|entry| entry.up);
    if args.drain.is_empty() || !advances_drain(layout, &plan) || plan.lacks_room && are_up {
        Stalled::default().check(&plan)?;
    }
    Ok(plan)
}

/// The moving groups, with their placement versions. A move to a node that is down counts only if it blocks a drain.
fn moves_in_progress(layout: &Layout) -> impl Iterator<Item = (GroupId, u64)> {
    let any =
        |nodes: &[NodeId], is: fn(&NodeLayout) -> bool| nodes.iter().filter_map(|node| layout.node(*node)).any(is);
    let moving = layout.groups.iter().filter(|entry| entry.moving && !entry.is_dropped());
    moving
        .filter(move |entry| !any(&entry.nodes, |entry| !entry.up) || any(&entry.leaving, |entry| entry.drained))
        .map(|entry| (entry.group, entry.version))
}

fn show(layout: &Layout, Move { group, nodes, .. }: &Move) {
    let from =
        layout.group(*group).filter(|entry| entry.policy.is_some()).map_or("all".into(), |entry| list(&entry.nodes));
    say(format_args!("group {group}: {from} -> {}\n", list(nodes)));
}

/// Executes the replica moves, `--at-once` at a time. Returns the groups whose moves it has started.
fn execute(
    client: &mut Client,
    (layout, loads): (&Layout, &BTreeMap<GroupId, Load>),
    mut moves: VecDeque<Move>,
    stalled: &mut Stalled,
    args: &Args,
) -> Result<Vec<GroupId>, ToolError> {
    let mut moving: BTreeMap<GroupId, u64> = moves_in_progress(layout).collect();
    moving.retain(|group, _| moves.iter().all(|step| step.group != *group));
    let mut waiting = Waiting::new(client.connector(), WaitFor::All, "to finish a move");
    let (mut started, mut free, mut progressed, mut progress) =
        (Vec::new(), Instant::now(), Instant::now(), Progress::new());
    let mut surveyed = Instant::now();
    let mut copies = SilentCopies::new(args.accept_loss);
    while !moves.is_empty() || !moving.is_empty() {
        while moving.len() < args.at_once.into()
            && free <= Instant::now()
            && let Some(step) = moves.pop_front()
        {
            let Some(version) = start_move(client, layout, &step, args.timeout())? else {
                // A concurrent move or drain has made the plan stale.
                moves.clear();
                break;
            };
            progress = Progress::new();
            show(layout, &step);
            let new =
                step.nodes.iter().filter(|node| layout.group(step.group).is_some_and(|entry| !entry.is_on(**node)));
            let mib =
                (new.count() as u64 * loads.get(&step.group).map_or(0, |load| load.bytes)) as f64 / f64::from(1 << 20);
            started.push(step.group);
            progressed = Instant::now();
            free = progressed + Duration::from_secs_f64(mib / f64::from(args.mib_per_second));
            moving.insert(step.group, version);
        }
        std::thread::sleep(PAUSE);
        let before = moving.len();
        moving.retain(|group, version| {
            moved(client, *group, *version).is_none() && !matches!(client.locate(*group), Ok(None))
        });
        if progressed.max(surveyed).elapsed() >= STALL.min(args.timeout() / 2) {
            for (group, _) in moving.extract_if(.., |group, _| quorum::lost(client, *group).is_some()) {
                stalled.add(group, "it has lost its quorum: bring its nodes back, or see `synod help group`".into());
            }
            surveyed = Instant::now();
        }
        for group in Vec::from_iter(moving.keys().copied()) {
            if let Some(obstacle) = copies.obstacle(client, group)? {
                stalled.add(group, obstacle);
                moving.remove(&group);
            }
        }
        if moving.len() < before {
            progressed = Instant::now();
        }
        waiting.update(moving.len() < before, !moving.is_empty());
        progress.update(|| format!("{} moving, {} to go", moving.len(), moves.len()));
        if let Some(group) = moving.keys().next().filter(|_| progressed.elapsed() >= args.timeout()) {
            return Err(still_moving(client, *group));
        }
    }
    Ok(started)
}

/// Starts a replica move and returns the group's new placement version, or `None` if the plan is stale.
fn start_move(client: &mut Client, layout: &Layout, step: &Move, limit: Duration) -> Result<Option<u64>, ToolError> {
    let order = PlacementCommand::Move(step.clone());
    // The version check makes retries safe, for example after a leader change.
    let mut place = || retry_unknown(limit, None, || client.place_replicas(&order));
    let placed = place().or_else(|_| {
        std::thread::sleep(SAMPLING_PERIOD);
        place()
    });
    match placed {
        Ok(version) => Ok(version),
        Err(error) => {
            let now = client.current_layout()?;
            let is_moved = now.group(step.group).is_none_or(|entry| entry.version != step.version);
            if is_moved || drained_nodes(&now) != drained_nodes(layout) { Ok(None) } else { Err(error.into()) }
        }
    }
}
