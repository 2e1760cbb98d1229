//! Spreads placed dynamic groups over the shards. They start on their catalogs' shards, which leaves cores idle in a
//! cluster that has more shards than it began with.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use synod::client::{Client, ClientError};
use synod::placement::{Layout, Load};
use synod::{GroupId, NodeId};

use super::layouts::LayoutReader;
use super::{Args, NODE_TIMEOUT};
use crate::error::ToolError;
use crate::placement::PAUSE;
use crate::retry::retry_unknown;
use crate::terminal::{complain, say};

#[derive(Clone, PartialEq, Eq, Debug)]
struct Hosted {
    group: GroupId,
    shard: u32,
    nodes: Vec<NodeId>,
    may_migrate: bool,
}

/// A shard takes one group of this size at a time, so that the check of its room sees the previous one.
const LARGE_BYTES: u64 = 1 << 20;

/// Migrates groups, `--at-once` at a time, until the shards are even. Returns those groups.
pub(super) fn spread(
    client: &mut Client,
    layouts: &mut LayoutReader,
    loads: &BTreeMap<GroupId, Load>,
    args: &Args,
) -> Result<Vec<GroupId>, ToolError> {
    let layout = layouts.read(|| client.current_layout())?;
    let Some((shards, groups)) = survey(client, &layout) else { return Ok(Vec::new()) };
    let is_large = |of: &Hosted| loads.get(&of.group).is_some_and(|load| load.bytes >= LARGE_BYTES);
    let (mut migrated, mut in_flight) = (Vec::new(), Vec::new());
    for target in plan(shards, groups) {
        let Hosted { group, shard, .. } = target;
        let competes = |other: &Hosted| other.shard == shard && is_large(other) && is_large(&target);
        if in_flight.len() >= args.at_once.into() || in_flight.iter().any(competes) {
            in_flight.drain(..).try_for_each(|other| wait(client, &other, args))?;
        }
        if !args.dry_run {
            match retry_unknown(args.timeout(), None, || client.migrate_group(group, shard)) {
                // The nodes are balanced, and a cluster that is full can do no more.
                Err(ClientError::Failed(why)) => {
                    complain(format_args!("the remaining groups stay on their shards: {why}"));
                    break;
                }
                outcome => _ = outcome?,
            }
            in_flight.push(target);
        }
        say(format_args!("group {group} goes to shard {shard}\n"));
        migrated.push(group);
    }
    in_flight.iter().try_for_each(|target| wait(client, target, args))?;
    Ok(migrated)
}

/// The shard count and all groups. `None` unless the nodes that are up respond, with one count above the initial one.
fn survey(client: &mut Client, layout: &Layout) -> Option<(u32, Vec<Hosted>)> {
    let up = || layout.nodes.iter().filter(|entry| entry.up).map(|entry| entry.node);
    let mut counts = up().map(|node| client.statistics(node, NODE_TIMEOUT).ok().map(|shards| shards.len()));
    let shards = counts.next()??;
    if shards as u64 <= layout.directories || counts.any(|count| count != Some(shards)) {
        return None;
    }
    let dynamic = client.dynamic_groups(up().next()?, NODE_TIMEOUT).ok()?;
    let dynamic: BTreeSet<GroupId> = dynamic.iter().map(|entry| entry.group).collect();
    let mut groups = BTreeMap::new();
    for node in up() {
        for info in client.info(node, NODE_TIMEOUT).ok()?.groups {
            let (group, shard) = (info.group, info.shard);
            // A replica that is about to be deleted does not count.
            let Some(entry) = layout.group(group).filter(|entry| entry.is_on(node)) else { continue };
            let may_migrate = dynamic.contains(&group) && entry.policy.is_some() && !entry.moving;
            groups.entry(group).or_insert(Hosted { group, shard, nodes: Vec::new(), may_migrate }).nodes.push(node);
        }
    }
    Some((shards as u32, groups.into_values().collect()))
}

/// The groups to migrate, each with the shard that has the fewest replicas on its nodes.
fn plan(shards: u32, mut groups: Vec<Hosted>) -> Vec<Hosted> {
    let mut counts = BTreeMap::<(NodeId, u32), i64>::new();
    let count = |counts: &mut BTreeMap<_, i64>, of: &Hosted, change| {
        of.nodes.iter().for_each(|node| *counts.entry((*node, of.shard)).or_default() += change);
    };
    groups.iter().for_each(|of| count(&mut counts, of, 1));
    groups.retain(|of| of.may_migrate);
    groups.retain_mut(|of| {
        count(&mut counts, of, -1);
        let from = of.shard;
        let load = |shard| of.nodes.iter().filter_map(|node| counts.get(&(*node, shard))).sum::<i64>();
        of.shard = (0..shards).min_by_key(|shard| (load(*shard), *shard != from)).unwrap_or(from);
        count(&mut counts, of, 1);
        of.shard != from
    });
    groups
}

/// Waits until each node has migrated its replica, or no longer has one.
fn wait(client: &mut Client, Hosted { group, shard, nodes, .. }: &Hosted, args: &Args) -> Result<(), ToolError> {
    let start = Instant::now();
    for node in nodes {
        while !client.group_info(*node, *group, NODE_TIMEOUT).is_ok_and(|of| of.is_none_or(|of| of.shard == *shard)) {
            if start.elapsed() >= args.timeout() {
                return Err(ToolError::Failed(format!(
                    "node {node} has not migrated group {group} to shard {shard} yet, and keeps trying: see its log"
                )));
            }
            std::thread::sleep(PAUSE);
        }
    }
    Ok(())
}
