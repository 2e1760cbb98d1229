//! The balancer: a pure function from a layout to replica moves.
//!
//! Mandatory moves come first. Then replica counts are balanced; then bytes and commit rates, by swaps that preserve
//! the counts; then leaders. Each step lowers a sum of squares without changing the earlier sums. So planning
//! terminates, and a plan without load data does not undo a plan that had it.

use std::collections::{BTreeMap, BTreeSet};

use super::room::{RoomMap, Shortage};
use super::{GroupLayout, Layout, Move, NodeLayout, Policy};
use crate::api::outcome::GroupId;

/// A node may carry up to this multiple of its fair share of bytes or commits.
const TOLERANCE: f64 = 1.1;
/// Below these per-node means (bytes, commits per second), an imbalance is not worth a move.
const NEGLIGIBLE: [f64; 2] = [64.0 * 1024.0 * 1024.0, 100.0];
/// The minimum reduction of the sum of squared node loads that justifies swapping two replicas; the mean load is 1.
const SWAP_GAIN_MIN: f64 = 1e-3;
/// How many of a node's lightest groups are candidates for a swap with a heavy one.
const SWAP_CANDIDATES_MAX: usize = 8;

/// The load that a group puts on each of its nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// The size of the group's log.
    pub bytes: u64,
    /// Entries per second.
    pub commits: u64,
}

/// The replica moves that balance a layout.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Plan {
    /// At most one move per group; they can run in any order.
    pub moves: Vec<Move>,
    /// Groups that should move but cannot, each with the reason.
    pub obstacles: Vec<(GroupId, String)>,
    /// Whether the obstacle of some group is that no node has room for it.
    pub lacks_room: bool,
}

/// Plans the moves that empty drained nodes, spread replicas across zones, and fill nodes in proportion to capacity.
///
/// `copies` sets the replication factor, except for groups with explicitly assigned nodes or zones. A group that was
/// never placed gets placed if that changes anything, or if `copies` is given. A group that is moving, or has a node
/// down, is moved only by a drain. Groups missing from `loads` count as zero load. No node gets more than it has
/// reported room for.
pub fn plan(layout: &Layout, loads: &BTreeMap<GroupId, Load>, copies: Option<usize>) -> Plan {
    let mut planner = Planner::new(layout, loads);
    let mut obstacles = Vec::new();
    for at in 0..planner.groups.len() {
        let before = planner.groups[at].on.clone();
        if let Err(why) = planner.plan_required_moves(at, copies) {
            planner.put(at, before);
            planner.groups[at].fixed = true;
            obstacles.push((planner.groups[at].was.group, why));
        }
    }
    while planner.balance_replicas() || planner.balance_loads() {}
    // The groups that stay unplaced take no part from here on: their ids spread their leaders.
    planner.groups.retain(|Planned { was, on, fixed, .. }| {
        was.policy.is_some() || !fixed && (copies.is_some() || on.len() < layout.nodes.len())
    });
    planner.balance_leaders();
    let moves = planner.groups.iter().filter_map(|Planned { was, on, .. }| {
        let nodes: Vec<_> = on.iter().map(|node| layout.nodes[*node].node).collect();
        let changes = was.policy.is_none() || nodes != was.nodes;
        changes.then_some(Move { group: was.group, version: was.version, nodes })
    });
    Plan { moves: moves.collect(), obstacles, lacks_room: planner.lacks_room }
}

/// Bytes and commit rate, as fractions of the per-node mean.
type Weight = [f64; 2];

struct Planned<'a> {
    was: &'a GroupLayout,
    /// Indexes into `Planner::nodes`.
    on: Vec<usize>,
    weight: Weight,
    /// Whether the group is exempt from balancing moves.
    fixed: bool,
}

/// An overloaded node gives the group `heavy` to the node `to`, and takes the group `light` from there.
struct Swap {
    heavy: usize,
    to: usize,
    light: usize,
}

struct Planner<'a> {
    nodes: &'a [NodeLayout],
    groups: Vec<Planned<'a>>,
    /// The groups on each node; `weights` has their total load.
    hosted: Vec<BTreeSet<usize>>,
    weights: Vec<Weight>,
    /// Each node's capacity relative to the mean.
    sizes: Vec<f64>,
    /// With the planned moves. The room that a move frees does not count, since the moves run in any order.
    room: RoomMap,
    lacks_room: bool,
}

impl<'a> Planner<'a> {
    fn new(layout: &'a Layout, loads: &BTreeMap<GroupId, Load>) -> Self {
        let nodes = &layout.nodes[..];
        let load = |group: &GroupLayout| {
            loads.get(&group.group).map_or([0.0; 2], |load| [load.bytes as f64, load.commits as f64])
        };
        let sum =
            |kind: usize| layout.groups.iter().map(|group| load(group)[kind] * group.nodes.len() as f64).sum::<f64>();
        let eligible = || nodes.iter().filter(|node| node.is_eligible());
        let count = eligible().count().max(1) as f64;
        let capacity = |node: &NodeLayout| f64::from(node.capacity.max(1));
        let means = [0, 1].map(|kind| sum(kind) / count);
        let mean_capacity = eligible().map(capacity).sum::<f64>().max(1.0) / count;
        let sizes = nodes.iter().map(|node| capacity(node) / mean_capacity).collect();
        let hosted = vec![BTreeSet::new(); nodes.len()];
        let weights = vec![[0.0; 2]; nodes.len()];
        let room = layout.room.clone();
        let mut planner = Self { nodes, groups: Vec::new(), hosted, weights, sizes, room, lacks_room: false };
        for was in layout.groups.iter().filter(|group| !group.nodes.is_empty()) {
            let on = was.nodes.iter().map(|node| nodes.binary_search_by_key(node, |listed| listed.node).ok());
            let Some(on) = on.collect() else { continue };
            let share = |kind: usize| if means[kind] < NEGLIGIBLE[kind] { 0.0 } else { load(was)[kind] / means[kind] };
            planner.groups.push(Planned { was, on: Vec::new(), weight: [0, 1].map(share), fixed: false });
            planner.put(planner.groups.len() - 1, on);
        }
        planner
    }

    fn put(&mut self, at: usize, on: Vec<usize>) {
        let group = &mut self.groups[at];
        for node in std::mem::replace(&mut group.on, on) {
            self.hosted[node].remove(&at);
            if !group.was.is_on(self.nodes[node].node) {
                self.room.cancel(group.was.group, self.nodes[node].node);
            }
            for kind in 0..2 {
                self.weights[node][kind] -= group.weight[kind];
            }
        }
        for node in &group.on {
            self.hosted[*node].insert(at);
            if !group.was.is_on(self.nodes[*node].node) {
                self.room.book(group.was.group, self.nodes[*node].node);
            }
            for kind in 0..2 {
                self.weights[*node][kind] += group.weight[kind];
            }
        }
    }

    fn shift(&mut self, at: usize, from: usize, to: usize) {
        self.put(at, self.groups[at].on.iter().map(|node| if *node == from { to } else { *node }).collect());
    }

    /// Whether node `to` may get a replica of a group, either replacing the one on `from` or in addition.
    fn allows(&self, at: usize, from: Option<usize>, to: usize) -> bool {
        self.suits(at, from, to) && self.shortage(at, to).is_none()
    }

    fn shortage(&self, at: usize, to: usize) -> Option<Shortage> {
        let group = self.groups[at].was;
        let node = self.nodes[to].node;
        if group.is_on(node) { None } else { self.room.shortage(group.group, node) }
    }

    /// The node for a replica that a group must get. If none suits, the error is `otherwise`.
    fn target(&mut self, at: usize, from: Option<usize>, otherwise: impl FnOnce() -> String) -> Result<usize, String> {
        if let Some(to) = self.emptiest(|to| self.allows(at, from, to)) {
            return Ok(to);
        }
        let suitable = (0..self.nodes.len()).filter(|to| self.suits(at, from, *to));
        let least = suitable.filter_map(|to| self.shortage(at, to)).min_by_key(Shortage::size);
        self.lacks_room |= least.is_some();
        Err(least.map_or_else(otherwise, |shortage| shortage.to_string()))
    }

    /// Like [`Self::allows`], whatever the node's room.
    fn suits(&self, at: usize, from: Option<usize>, to: usize) -> bool {
        let group = &self.groups[at];
        let target = &self.nodes[to];
        let stays_in_zone = from.is_some_and(|from| self.nodes[from].shares_zone(target));
        let is_alone = || group.on.iter().all(|other| Some(*other) == from || !self.nodes[*other].shares_zone(target));
        let is_same_kind = target.witness == from.is_some_and(|from| self.nodes[from].witness);
        if target.obstacle().is_some() || !is_same_kind || group.on.contains(&to) {
            return false;
        }
        stays_in_zone || (group.was.policy != Some(Policy::Zones) && is_alone())
    }

    /// The marginal cost of adding a replica to a node.
    fn next_cost(&self, node: usize) -> u64 {
        self.nodes[node].cost(self.hosted[node].len())
    }

    /// The marginal cost of a node's last replica. The node must have one.
    fn last_cost(&self, node: usize) -> u64 {
        self.nodes[node].cost(self.hosted[node].len() - 1)
    }

    /// A node's bytes or commit rate, normalized so that its fair share is 1.
    fn load(&self, node: usize, kind: usize) -> f64 {
        self.weights[node][kind] / self.sizes[node]
    }

    fn emptiest(&self, allows: impl Fn(usize) -> bool) -> Option<usize> {
        (0..self.nodes.len()).filter(|to| allows(*to)).min_by_key(|to| self.next_cost(*to))
    }

    /// Whether a group has another replica in the zone of the one on `node`.
    fn is_crowded(&self, at: usize, node: usize) -> bool {
        self.groups[at].on.iter().any(|other| *other != node && self.nodes[*other].shares_zone(&self.nodes[node]))
    }

    /// Plans a group's mandatory moves: replication factor, zone spread and drains.
    fn plan_required_moves(&mut self, at: usize, copies: Option<usize>) -> Result<(), String> {
        let nodes = self.nodes;
        let was = self.groups[at].was;
        let on = self.groups[at].on.clone();
        let is_free = was.policy.is_none_or(|policy| policy == Policy::Free);
        let has_witness = on.iter().any(|node| nodes[*node].witness);
        let may_resize = is_free && !was.moving && !has_witness;
        let copies = if may_resize { copies.unwrap_or(on.len()) } else { on.len() };
        let down = on.iter().map(|node| &nodes[*node]).find(|node| !node.up && !node.drained);
        self.groups[at].fixed = was.moving || down.is_some() || was.policy == Some(Policy::Pinned);
        if copies != on.len() || on.iter().any(|node| nodes[*node].drained) {
            let up = on.iter().filter(|node| nodes[**node].up).count();
            // During a move, the voters may differ from these nodes.
            if 2 * up <= on.len() && !was.moving {
                return Err(format!(
                    "only {up} of its {} nodes are up, which is not a quorum: bring others back, or see `synod help \
                     group`",
                    on.len()
                ));
            }
            if let Some(NodeLayout { node, .. }) = down {
                return Err(format!("its node {node} is down: restart that node, or drain it too"));
            }
        }
        self.resize(at, copies)?;
        for from in self.groups[at].on.clone() {
            if is_free && !self.groups[at].fixed && self.is_crowded(at, from) {
                let apart = |to| self.allows(at, Some(from), to) && !nodes[from].shares_zone(&nodes[to]);
                if let Some(to) = self.emptiest(apart) {
                    self.shift(at, from, to);
                    continue;
                }
            }
            if nodes[from].drained {
                let to = self.target(at, Some(from), || {
                    let zone = nodes[from].zone.as_ref().map_or(String::new(), |zone| format!(" in zone {zone:?}"));
                    format!("no node can take its copy from node {}: add a node{zone}", nodes[from].node)
                })?;
                self.shift(at, from, to);
            }
        }
        Ok(())
    }

    fn resize(&mut self, at: usize, copies: usize) -> Result<(), String> {
        while self.groups[at].on.len() != copies.max(1) {
            let mut on = self.groups[at].on.clone();
            if on.len() < copies {
                let to = self.target(at, None, || format!("there are nodes or zones for only {} copies", on.len()))?;
                on.push(to);
            } else {
                let rank =
                    |node: &usize| (self.nodes[*node].drained, self.is_crowded(at, *node), self.last_cost(*node));
                let spare = on.iter().copied().max_by_key(rank);
                on.retain(|node| Some(*node) != spare);
            }
            self.put(at, on);
        }
        Ok(())
    }

    fn movable(&self, node: usize) -> Vec<usize> {
        self.hosted[node].iter().copied().filter(|at| !self.groups[*at].fixed).collect()
    }

    /// Balances replica counts, fullest node first, so that no move has to be undone. Returns whether anything moved.
    fn balance_replicas(&mut self) -> bool {
        let mut untried: Vec<Vec<usize>> = (0..self.nodes.len()).map(|node| self.movable(node)).collect();
        // Prefer replicas that are being moved anyway.
        for (node, groups) in self.nodes.iter().zip(&mut untried) {
            groups.sort_by_key(|at| !self.groups[*at].was.nodes.contains(&node.node));
        }
        let mut moved = false;
        loop {
            let givers = (0..self.nodes.len()).filter(|node| !untried[*node].is_empty());
            let Some(from) = givers.max_by_key(|node| self.last_cost(*node)) else { return moved };
            let at = untried[from].pop().expect("it has one");
            let helps = |to: usize| self.next_cost(to) < self.last_cost(from) && self.allows(at, Some(from), to);
            if let Some(to) = self.emptiest(helps) {
                self.shift(at, from, to);
                moved = true;
            }
        }
    }

    /// Swaps heavy groups of overloaded nodes for light ones. Returns whether anything moved.
    fn balance_loads(&mut self) -> bool {
        let mut moved = false;
        for (from, kind) in (0..self.nodes.len()).flat_map(|node| [(node, 0), (node, 1)]) {
            while self.load(from, kind) > TOLERANCE
                && let Some(Swap { heavy, to, light }) = self.best_swap(from, kind)
            {
                self.shift(heavy, from, to);
                self.shift(light, to, from);
                moved = true;
            }
        }
        moved
    }

    /// The best replica swap between the node `from` and the least loaded node that allows one.
    fn best_swap(&self, from: usize, kind: usize) -> Option<Swap> {
        let mut others: Vec<usize> = (0..self.nodes.len()).filter(|to| self.load(*to, kind) < 1.0).collect();
        others.sort_by(|one, other| self.load(*one, kind).total_cmp(&self.load(*other, kind)));
        others.into_iter().find_map(|to| {
            let mut heavy = self.movable(from);
            let mut light = self.movable(to);
            heavy.retain(|at| self.allows(*at, Some(from), to));
            light.retain(|at| self.allows(*at, Some(to), from));
            light.sort_by(|one, other| self.groups[*one].weight[kind].total_cmp(&self.groups[*other].weight[kind]));
            light.truncate(SWAP_CANDIDATES_MAX);
            let gain = |&Swap { heavy, light, .. }: &Swap| -> f64 {
                let of_kind = |kind: usize| {
                    let shifted = self.groups[heavy].weight[kind] - self.groups[light].weight[kind];
                    let gap = self.load(from, kind) - self.load(to, kind);
                    shifted * (2.0 * gap - shifted / self.sizes[from] - shifted / self.sizes[to])
                };
                of_kind(0) + of_kind(1)
            };
            let swaps =
                heavy.iter().flat_map(|heavy| light.iter().map(|light| Swap { heavy: *heavy, to, light: *light }));
            swaps.max_by(|one, other| gain(one).total_cmp(&gain(other))).filter(|best| gain(best) > SWAP_GAIN_MIN)
        })
    }

    fn balance_leaders(&mut self) {
        let mut leads = vec![0_usize; self.nodes.len()];
        for group in &self.groups {
            leads[group.on[0]] += 1;
        }
        let mut changed = true;
        while changed {
            changed = false;
            for Planned { on, .. } in self.groups.iter_mut().filter(|group| !group.fixed) {
                let may_lead = (1..on.len()).filter(|at| self.nodes[on[*at]].is_eligible());
                let cost = |at: &usize| self.nodes[on[*at]].cost(leads[on[*at]]);
                let best = may_lead.min_by_key(cost);
                if let Some(best) = best.filter(|best| cost(best) < self.nodes[on[0]].cost(leads[on[0]] - 1)) {
                    leads[on[0]] -= 1;
                    leads[on[best]] += 1;
                    on.swap(0, best);
                    changed = true;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
