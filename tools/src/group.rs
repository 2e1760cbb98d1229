//! `synod group`: dynamic groups, replica moves, migration between shards, and log retention.

pub(crate) mod quorum;
mod rebuild;
mod saved;

use std::collections::BTreeSet;
use std::time::Duration;

use synod::admin::catalog_group;
use synod::client::protocol::MadeGroupV1;
use synod::client::{Client, ErrorKind};
use synod::placement::{GroupLayout, PlacementCommand, Policy, Replicas};
use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::holes::SilentCopies;
use crate::placement::{self, Where};
use crate::retry::retry_unknown;
use crate::room::explain_wait;
use crate::target::{ClusterFile, Target, check_node};
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod group create --cluster demo/cluster.toml --group 9
  synod group create --cluster demo/cluster.toml --group 9 --keep until_trimmed
  synod group create --cluster demo/cluster.toml --group 9 --phase-2 1
  synod group create --cluster demo/cluster.toml --group 9 --copies 3
  synod group place  --cluster demo/cluster.toml --group 9 --nodes 4,5,6
  synod group list   --cluster demo/cluster.toml
  synod group drop   --cluster demo/cluster.toml --group 9
  synod group rebuild --cluster demo/cluster.toml --group 9
  synod group move   --cluster demo/cluster.toml --group 2 --to-shard 1
  synod group keep   --cluster demo/cluster.toml --group 2 window

Static groups are numbered from 1 to `groups` in the node configs. `create` adds a dynamic group, with a higher \
number. It has a replica on every node, unless you pass --copies, --zones or --nodes. If several commands create the \
same group concurrently, one succeeds; the others fail and change nothing.

`place` moves the replicas of any group to other nodes, while the group stays available. The old replicas are \
deleted once all new ones have caught up and vote, and lack no entry that an old one may have. The move continues if \
this command or a node is killed. `synod balance` respects a group's --zones and --nodes. `synod status --placement` \
shows where the replicas are.

`drop` permanently deletes a group's log, checkpoints and sessions on all nodes. You can reuse the number for a new \
group, which gets a new uid.

A group that has lost its quorum can neither move nor take part in its drop. If its nodes are gone for good, \
`drop --accept-loss` drops it anyway. `rebuild` shows what a surviving replica has, and with --accept-loss continues \
from there as a new group: it saves the replica's entries, checkpoint and cursors in a directory, drops the old group, \
and restores them. If it is interrupted, keep that directory and run it again. A lost node that returns deletes its \
replica once it reaches the catalog.

`keep` sets the group's log retention on all nodes:
  until_trimmed  keep entries until `synod trim`; when the WAL is full,
                 proposals are rejected
  window         keep the newest entries, up to an equal share of `retain_mib`

By default, each node uses `keep` from its own config. Without that key, a log has `until_trimmed`, unless a state machine frees it. A group with an exclusive writer has `until_trimmed`. \
`synod status` shows the setting.

`move` relieves a busy shard (thread) by migrating a group to another shard, on every node. A node with fewer shards \
takes the shard's number modulo its own count. Nodes that are down migrate the group later. A replica is unavailable \
while its node copies its log. A group that would not fit into the shard's WAL is refused.

`synod status` shows each group's shard. The default is the group number modulo the shard count. A dynamic group's \
number is first reduced modulo the cluster's initial shard count.

Creating, listing, dropping and moving groups requires a quorum of their catalog, the replicated list of groups. \
`synod help member` explains catalogs and --phase-2.";

/// Create, drop, list and move groups, and set their log retention
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a group
    Create(Create),
    /// Move a group's replicas to other nodes
    Place(Place),
    /// Delete a dynamic or placed group, with all its entries
    Drop(DropGroup),
    /// Continue a group that has lost its quorum from a surviving replica
    Rebuild(rebuild::Args),
    /// List the dynamic groups (those created at run time)
    List(List),
    /// Migrate a group to another shard on every node
    Move(Move),
    /// Set a group's log retention
    Keep(SetKeep),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
enum Keep {
    /// Keep entries until `synod trim` deletes them
    UntilTrimmed,
    /// Keep only the newest entries
    Window,
}

impl From<Keep> for synod::config::Retention {
    fn from(keep: Keep) -> Self {
        match keep {
            Keep::UntilTrimmed => Self::UntilTrimmed,
            Keep::Window => Self::Window,
        }
    }
}

#[derive(clap::Args)]
struct SetKeep {
    #[command(flatten)]
    target: Target,
    /// The log retention
    #[arg(value_enum, value_name = "HOW_LONG")]
    keep: Keep,
}

#[derive(clap::Args)]
struct DropGroup {
    #[command(flatten)]
    target: Target,
    /// Drop a group that has lost its quorum, with all its entries, even those that its archive lacks
    #[arg(long)]
    accept_loss: bool,
}

#[derive(clap::Args)]
struct Move {
    #[command(flatten)]
    target: Target,
    /// The destination shard, numbered from 0
    #[arg(long, value_name = "SHARD")]
    to_shard: u32,
}

#[derive(clap::Args)]
struct Create {
    #[command(flatten)]
    target: Target,
    /// The commit quorum size; 0 means a majority
    #[arg(long, value_name = "VOTERS", default_value_t = 0)]
    phase_2: u16,
    /// The log retention [default: `keep` in each node's config]
    #[arg(long, value_enum, value_name = "HOW_LONG")]
    keep: Option<Keep>,
    #[command(flatten)]
    on: Where,
}

#[derive(clap::Args)]
#[command(mut_group("where", |group| group.required(true)))]
struct Place {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    on: Where,
    /// Replace a move that is in progress
    #[arg(long)]
    force: bool,
    /// Give up the copy of a leaving node that is down, even if only it may have some entries
    #[arg(long)]
    accept_loss: bool,
}

#[derive(clap::Args)]
struct List {
    #[command(flatten)]
    cluster: ClusterFile,
    /// Show this node's copy of the list, which needs no quorum but may be outdated
    #[arg(long)]
    node: Option<NodeId>,
    /// Timeout in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    match &args.action {
        Action::Create(args) => create(args)?,
        Action::Keep(SetKeep { target, keep }) => {
            set_keep(&mut target.client()?, target.group, *keep)?;
        }
        Action::Place(Place { target, on, force, accept_loss }) => {
            let mut client = target.client()?;
            let _waiting = waiting_for_catalog(&client, format!("to move group {}", target.group));
            quorum::check_move(&mut client, target.group)?;
            let replicas = on.replicas().expect("one of the flags must be given");
            let order = PlacementCommand::Place { group: target.group, replicas: replicas.clone(), force: *force };
            let wait = |client: &mut Client, version| {
                placement::wait(client, (target.group, version), target.timeout(), SilentCopies::new(*accept_loss))
            };
            let version = loop {
                match retry_unknown(target.timeout(), Some(ErrorKind::AlreadyMoving), || client.place_replicas(&order))?
                {
                    Some(version) => break version,
                    // The move in progress may be another client's, so wait for it and retry.
                    None => drop(wait(&mut client, 0)?),
                }
            };
            let layout = wait(&mut client, version)?;
            if layout.version != version && !satisfies(&layout, &replicas) {
                return Err(ToolError::Failed(format!(
                    "a concurrent command has replaced this move: group {} is on nodes {}",
                    target.group,
                    placement::list(&layout.nodes)
                )));
            }
            show_placed(&layout);
        }
        Action::Drop(DropGroup { target, accept_loss }) => {
            let mut client = target.client()?;
            let _waiting = waiting_for_catalog(&client, format!("to drop group {}", target.group));
            if *accept_loss {
                return quorum::abandon(&mut client, target.group);
            }
            quorum::check_drop(&mut client, target.group)?;
            let dropped = client.drop_group(target.group);
            if dropped.is_err() {
                // The quorum may have been lost since.
                quorum::check_drop(&mut client, target.group)?;
            }
            let MadeGroupV1 { group, uid, .. } =
                dropped.map_err(|error| explain_wait(&mut client, target.group, error))?;
            say(format_args!("group {group}, uid {uid:032x}, is dropped\n"));
        }
        Action::Move(Move { target, to_shard }) => {
            let mut client = target.client()?;
            let _waiting = waiting_for_catalog(&client, format!("to move group {}", target.group));
            retry_unknown(target.timeout(), None, || client.migrate_group(target.group, *to_shard))?;
            say(format_args!("group {} goes to shard {to_shard} on every node\n", target.group));
        }
        Action::Rebuild(args) => rebuild::run(args)?,
        Action::List(args) => show(&list(args)?),
    }
    Ok(())
}

/// The dynamic groups, from the confirmed leader of each catalog, or from `--node`.
fn list(List { cluster, node, timeout }: &List) -> Result<Vec<MadeGroupV1>, ToolError> {
    let (cluster, timeout) = (cluster.read()?, Duration::from_secs((*timeout).into()));
    let mut client = cluster.client();
    client.set_timeout(timeout);
    let party = node.map_or(WaitFor::Leader(catalog_group(0)), WaitFor::Node);
    let _waiting = Waiting::new(&cluster, party, "to list the dynamic groups");
    if let Some(node) = *node {
        check_node(&cluster, node)?;
        return Ok(client.dynamic_groups(node, timeout)?);
    }
    let unconfirmed = |error| ToolError::Failed(format!("{error}; `--node N` shows one node's copy of the list"));
    let mut leaders = vec![client.confirmed_leader(catalog_group(0)).map_err(unconfirmed)?];
    for number in 1..client.layout(leaders[0], timeout)?.directories {
        leaders.push(client.confirmed_leader(catalog_group(number)).map_err(unconfirmed)?);
    }
    let mut groups = Vec::new();
    for &leader in BTreeSet::from_iter(&leaders) {
        let is_led = |made: &MadeGroupV1| leaders[(made.group % leaders.len() as u64) as usize] == leader;
        groups.extend(client.dynamic_groups(leader, timeout)?.into_iter().filter(is_led));
    }
    groups.sort_by_key(|made| made.group);
    Ok(groups)
}

/// Creates a group. Only if this command created it, sets its retention, by unique id (group numbers can be reused).
fn create(Create { target, phase_2, keep, on }: &Create) -> Result<(), ToolError> {
    let (mut client, group, replicas) = (target.client()?, target.group, on.replicas());
    let _waiting = waiting_for_catalog(&client, format!("to create group {group}"));
    let created = match &replicas {
        Some(replicas) => client.create_group_on(group, *phase_2, replicas)?,
        None => client.create_group(group, *phase_2)?,
    };
    let keep = keep.map(synod::config::Retention::from);
    if let Some(keep) = keep {
        client.set_retention_of(created, keep).map_err(|error| {
            ToolError::Failed(format!(
                "group {group} was created, but setting its retention failed ({error}): if `synod group list` \
                 still shows uid {:032x}, run `synod group keep --cluster FILE --group {group} {keep}`",
                created.uid
            ))
        })?;
    }
    match replicas {
        Some(_) => show_placed(&placement::wait(&mut client, (group, 0), target.timeout(), SilentCopies::default())?),
        None => show(&[created]),
    }
    keep.into_iter().for_each(|keep| show_keep(group, keep));
    Ok(())
}

/// Whether a group is placed as requested. Balancing preserves a group's placement policy and replica count.
fn satisfies(layout: &GroupLayout, replicas: &Replicas) -> bool {
    let is = |policy, copies| layout.policy == Some(policy) && layout.nodes.len() == copies;
    match replicas {
        Replicas::Copies(copies) => is(Policy::Free, *copies),
        Replicas::Zones(zones) => is(Policy::Zones, zones.len()),
        Replicas::Nodes(nodes) => layout.nodes == *nodes,
        _ => false,
    }
}

fn show_placed(GroupLayout { group, nodes, .. }: &GroupLayout) {
    say(format_args!("group {group} is on nodes {}\n", placement::list(nodes)));
}

fn show_keep(group: GroupId, keep: synod::config::Retention) {
    say(format_args!("the log of group {group} keeps entries: {keep}\n"));
}

fn set_keep(client: &mut Client, group: GroupId, keep: Keep) -> Result<(), ToolError> {
    let keep = keep.into();
    let _waiting = Waiting::new(client.connector(), WaitFor::Leader(group), "to set the retention");
    client.set_retention(group, keep)?;
    show_keep(group, keep);
    Ok(())
}

/// Reports a slow admin command. The catalog's leader executes it, and may be any node.
fn waiting_for_catalog(client: &Client, what: String) -> Waiting {
    Waiting::new(client.connector(), WaitFor::All, what)
}

fn show(groups: &[MadeGroupV1]) {
    for MadeGroupV1 { group, uid, ending } in groups {
        let state = if *ending { ", is being dropped" } else { "" };
        say(format_args!("group {group}, uid {uid:032x}{state}\n"));
    }
}
