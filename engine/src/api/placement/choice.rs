//! Selects the nodes for one group's replicas, or explains why that is impossible.

use std::collections::{BTreeMap, BTreeSet};

use synod_core::Quorums;
use synod_core::replica::VOTERS_MAX;

use super::{NodeLayout, Replicas};
use crate::api::limits::ZONE_BYTES_MAX;
use crate::api::outcome::NodeId;
use crate::api::shard_map::gcd;

#[derive(Clone, Copy, Default, Debug)]
struct NodeCounts {
    replicas: usize,
    leaderships: usize,
}

/// The marginal cost to a node of one more replica, and of one more leadership. The replica's cost compares first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Costs {
    replica: u64,
    leadership: u64,
}

/// Each node's number of replicas and of preferred leaderships.
#[derive(Default, Debug)]
pub(crate) struct Counts(BTreeMap<NodeId, NodeCounts>);

impl Counts {
    /// Adds a group that has replicas on these nodes to the counts.
    pub(crate) fn add(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for (at, node) in nodes.into_iter().enumerate() {
            let counts = self.0.entry(node).or_default();
            counts.replicas += 1;
            if at == 0 {
                counts.leaderships += 1;
            }
        }
    }

    pub(crate) fn replicas(&self, node: NodeId) -> usize {
        self.0.get(&node).map_or(0, |counts| counts.replicas)
    }

    fn costs(&self, layout: &NodeLayout) -> Costs {
        let counts = self.0.get(&layout.node).copied().unwrap_or_default();
        Costs { replica: layout.cost(counts.replicas), leadership: layout.cost(counts.leaderships) }
    }
}

/// Validates a zone name.
pub(crate) fn check_zone(zone: &str) -> Result<(), String> {
    if (1..=ZONE_BYTES_MAX).contains(&zone.len())
        && zone.trim() == zone
        && !zone.contains(|c: char| c == ',' || c.is_control())
    {
        return Ok(());
    }
    Err(format!(
        "a `zone` has 1 to {ZONE_BYTES_MAX} bytes, with no comma, no control character and no space at either end"
    ))
}

/// Fails if there would be fewer replicas than the phase 2 quorum.
pub(crate) fn check_quorum(copies: usize, phase_2: usize) -> Result<(), String> {
    if copies < phase_2 {
        return Err(format!("{phase_2} voters choose an entry, so the group needs at least {phase_2} copies"));
    }
    Ok(())
}

/// The position among `nodes` nodes that a catalog prefers if their counts are equal.
///
/// Each catalog counts only its own groups. So each starts after the nodes of its predecessor's first group, and one node
/// further whenever that would repeat an earlier catalog's leader.
pub(crate) fn first_choice(catalog: u64, copies: usize, nodes: usize) -> usize {
    let copies = copies.clamp(1, VOTERS_MAX) as u64;
    let nodes = nodes as u64;
    let period = nodes / gcd(nodes, copies);
    ((catalog * copies + catalog / period) % nodes) as usize
}

/// Selects nodes for a group that is currently on the nodes `now`. The first is the preferred leader.
pub(crate) fn choose(
    nodes: &[NodeLayout],
    counts: &Counts,
    (now, phase_2): (&[NodeId], u16),
    replicas: &Replicas,
) -> Result<Vec<NodeId>, String> {
    let copies = replicas.copies();
    if !(1..=VOTERS_MAX).contains(&copies) {
        return Err(format!("a group has 1 to {VOTERS_MAX} copies, not {copies}"));
    }
    check_quorum(copies, phase_2.into())?;
    let mut free: Vec<&NodeLayout> = nodes.iter().filter(|layout| layout.is_eligible()).collect();
    free.sort_by_key(|layout| (!now.contains(&layout.node), counts.costs(layout)));
    let mut chosen = Vec::new();
    match replicas {
        Replicas::Nodes(named) => return check_named(nodes, now, phase_2, named).map(|()| named.clone()),
        Replicas::Copies(_) => {
            while chosen.len() < copies
                && let Some(&next) = free.first()
            {
                chosen.push(next);
                free.retain(|other| !other.shares_zone(next));
            }
            if chosen.len() < copies {
                let what = if nodes.iter().any(|layout| layout.zone.is_some()) { "zones" } else { "nodes" };
                let most = chosen.len();
                let possible = possible(nodes);
                return Err(format!("{copies} copies need {copies} {what}, and only {most} can take one: {possible}"));
            }
        }
        Replicas::Zones(zones) => {
            for zone in zones {
                check_zone(zone)?;
                let at = free.iter().position(|layout| layout.zone.as_ref() == Some(zone));
                let at = at.ok_or_else(|| format!("zone {zone:?} has too few nodes for that: {}", possible(nodes)))?;
                chosen.push(free.remove(at));
            }
        }
    }
    chosen.sort_by_key(|layout| counts.costs(layout).leadership);
    Ok(chosen.iter().map(|layout| layout.node).collect())
}

fn check_named(nodes: &[NodeLayout], now: &[NodeId], phase_2: u16, named: &[NodeId]) -> Result<(), String> {
    let mut witnesses = 0;
    for (at, node) in named.iter().enumerate() {
        let found = nodes.iter().find(|layout| layout.node == *node);
        let found = found.ok_or_else(|| format!("there is no node {node}: {}", possible(nodes)))?;
        if named[..at].contains(node) {
            return Err(format!("node {node} is named twice, and can hold only one copy"));
        }
        // An obstacle only stops a node from taking a new replica.
        if let Some(obstacle) = found.obstacle()
            && !now.contains(node)
        {
            return Err(format!("node {node} {obstacle}: {}", possible(nodes)));
        }
        if found.witness {
            witnesses += 1;
        }
    }
    if witnesses >= Quorums::of(named.len(), phase_2).phase_2 {
        return Err(
            "witnesses alone could choose an entry, but they store no entries: add more nodes that are not witnesses"
                .into(),
        );
    }
    Ok(())
}

/// Describes the eligible nodes and zones, for error messages.
fn possible(nodes: &[NodeLayout]) -> String {
    let free = || nodes.iter().filter(|layout| layout.is_eligible());
    let numbers: Vec<String> = free().map(|layout| layout.node.to_string()).collect();
    let zones: BTreeSet<String> = free().filter_map(|layout| Some(format!("{:?}", layout.zone.as_ref()?))).collect();
    match (numbers.join(", "), Vec::from_iter(zones).join(", ")) {
        (numbers, _) if numbers.is_empty() => "no node can accept replicas now".into(),
        (numbers, zones) if zones.is_empty() => format!("replicas can go to nodes {numbers}"),
        (numbers, zones) => format!("replicas can go to nodes {numbers}, in zones {zones}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_catalogs_first_groups_have_different_leaders() {
        for (nodes, copies) in (1..=12).flat_map(|nodes| (1..=5).map(move |copies| (nodes, copies))) {
            let leaders = BTreeSet::from_iter((0..nodes).map(|catalog| first_choice(catalog as u64, copies, nodes)));
            assert_eq!(leaders.len(), nodes, "{copies} copies on {nodes} nodes");
        }
        assert_eq!([0, 1, 2, 3].map(|catalog| first_choice(catalog, 3, 9)), [0, 3, 6, 1]);
    }
}
