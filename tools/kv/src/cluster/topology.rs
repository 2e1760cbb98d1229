//! This node's cached view of the groups' replicas and leaders, and of which nodes are up.
//!
//! The view may be a second out of date. It only routes requests; correctness rests on the engine.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use synod::admin::GroupInfo;
use synod::client::protocol::GroupInfoV1;
use synod::placement::Layout;
use synod::{GroupId, NodeId};
use tokio::sync::Notify;

use crate::machine::Usage;
use crate::store::slots::SLOTS;

/// A node that has been unresponsive for this long is reported to clients as failed.
const FAILED_AFTER: Duration = Duration::from_secs(2);

const LEADS: u8 = 1;
/// This node has a voting, non-witness replica.
const IS_LOCAL: u8 = 2;
/// The group has a placement policy, and one of its replicas is at its memory limit.
const IS_FULL: u8 = 4;
/// This node leads the group, and other nodes have replicas.
const HAS_FOLLOWERS: u8 = 8;

/// The state that a node reports in heartbeat responses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Status {
    /// The node's client address.
    pub(super) address: String,
    /// The groups that the node leads, with their epochs.
    pub(super) leads: BTreeMap<GroupId, u64>,
    /// The groups that are at their memory limit on the node, sorted.
    pub(super) full: Vec<GroupId>,
}

#[derive(Default)]
struct Peer {
    status: Status,
    heard: Option<Instant>,
    /// The peer missed the last heartbeat.
    is_silent: bool,
    /// A witness or a drained node: it need not serve clients.
    is_optional: bool,
}

impl Peer {
    fn is_up(&self) -> bool {
        self.heard.is_some_and(|heard| heard.elapsed() < FAILED_AFTER)
    }
}

#[derive(Clone, Default)]
struct Route {
    /// The nodes with a non-witness replica; empty if unknown.
    replicas: Vec<NodeId>,
    is_placed: bool,
    /// According to the local replica.
    leader: Option<NodeId>,
    /// The last epoch in which this node has reported to lead; 0 if there is none.
    led_epoch: u64,
    has_copy: bool,
    votes: bool,
}

#[derive(Default)]
struct State {
    own: Status,
    peers: BTreeMap<NodeId, Peer>,
    routes: BTreeMap<GroupId, Route>,
    usage: Usage,
}

pub(crate) struct Topology {
    node: NodeId,
    /// Fallback client addresses, for nodes that have not reported theirs.
    configured: BTreeMap<NodeId, String>,
    state: RwLock<State>,
    /// Indexed by group. Lock-free, because every command reads them.
    flags: Vec<AtomicU8>,
    fell_silent: Notify,
}

/// The state of this node's replica of a group.
pub(super) struct LocalReplica {
    leader: Option<NodeId>,
    /// 0 unless this node leads and accepts proposals.
    epoch: u64,
    votes: bool,
    is_witness: bool,
}

impl From<GroupInfo> for LocalReplica {
    fn from(info: GroupInfo) -> Self {
        let GroupInfoV1 { leader, epoch, votes, witness, .. } = *info;
        Self { leader: (leader != 0).then_some(leader), epoch, votes, is_witness: witness }
    }
}

/// A node, as Redis Cluster clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeView {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    pub(crate) is_up: bool,
    /// Sorted, like `holds`.
    pub(crate) leads: Vec<GroupId>,
    pub(crate) holds: Vec<GroupId>,
}

/// Formats an address as Redis does: without brackets around an IPv6 host.
pub(crate) fn address_text(address: SocketAddr) -> String {
    format!("{}:{}", address.ip(), address.port())
}

impl State {
    fn leader(&self, group: GroupId) -> Option<NodeId> {
        let claims = self.peers.iter().filter(|(_, peer)| !peer.is_silent);
        let claims = claims.filter_map(|(node, peer)| Some((*peer.status.leads.get(&group)?, *node)));
        match self.routes.get(&group) {
            Some(route) if route.votes || route.leader.is_some() => route.leader,
            _ => claims.max().map(|(_, node)| node),
        }
    }

    fn is_silent(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.is_silent)
    }
}

impl Topology {
    pub(super) fn new(node: NodeId, address: String, configured: &BTreeMap<NodeId, SocketAddr>) -> Self {
        Self {
            node,
            configured: configured.iter().map(|(node, address)| (*node, address_text(*address))).collect(),
            state: RwLock::new(State { own: Status { address, ..Status::default() }, ..State::default() }),
            flags: (0..=SLOTS).map(|_| AtomicU8::new(0)).collect(),
            fell_silent: Notify::new(),
        }
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().expect("no holder panics")
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().expect("no holder panics")
    }

    fn has(&self, group: GroupId, flag: u8) -> bool {
        self.flags[group as usize].load(Ordering::Relaxed) & flag != 0
    }

    pub(crate) fn leads(&self, group: GroupId) -> bool {
        self.has(group, LEADS)
    }

    /// Whether this node has a voting, non-witness replica of the group.
    pub(super) fn is_local(&self, group: GroupId) -> bool {
        self.has(group, IS_LOCAL)
    }

    pub(super) fn has_followers(&self, group: GroupId) -> bool {
        self.has(group, HAS_FOLLOWERS)
    }

    pub(super) fn is_full(&self, group: GroupId) -> bool {
        self.has(group, IS_FULL)
    }

    /// Whether this node has a non-witness replica of the group, voting or not.
    pub(crate) fn has_copy(&self, group: GroupId) -> bool {
        self.is_local(group) || self.state().routes.get(&group).is_some_and(|route| route.has_copy)
    }

    /// Whether the placement has been loaded from the engine.
    pub(super) fn is_known(&self) -> bool {
        !self.state().routes.is_empty()
    }

    /// Whether a group was dropped.
    pub(super) fn is_gone(&self, group: GroupId) -> bool {
        self.is_known()
            && self.state().routes.get(&group).is_none_or(|route| route.is_placed && route.replicas.is_empty())
    }

    pub(super) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.state().leader(group)
    }

    /// Whether `node` has reported that it leads the group, in a later epoch than this node ever has. Along redirects
    /// to such nodes the epoch rises, so they form no cycle, however stale each node's view is.
    pub(super) fn is_newer_leader(&self, node: NodeId, group: GroupId) -> bool {
        let state = self.state();
        let led_epoch = state.routes.get(&group).map_or(0, |route| route.led_epoch);
        let claim = state.peers.get(&node).and_then(|peer| peer.status.leads.get(&group));
        claim.is_some_and(|epoch| *epoch > led_epoch)
    }

    /// The nodes that can serve the group's reads, best first: this node if it votes, then the leader.
    pub(super) fn replicas(&self, group: GroupId) -> Vec<NodeId> {
        let state = self.state();
        let Some(route) = state.routes.get(&group) else { return vec![self.node] };
        let leader = state.leader(group);
        let mut nodes: Vec<NodeId> =
            route.replicas.iter().copied().chain(leader).filter(|node| *node != self.node).collect();
        nodes.extend(route.has_copy.then_some(self.node));
        nodes.sort_by_key(|node| {
            let is_own = *node == self.node;
            (!(is_own && route.votes), state.is_silent(*node), Some(*node) != leader, is_own, *node)
        });
        nodes.dedup();
        nodes
    }

    pub(super) fn is_silent(&self, node: NodeId) -> bool {
        self.state().is_silent(node)
    }

    /// Resolves once `node` is unresponsive while another replica of the group is responsive.
    pub(super) async fn better_replica(&self, node: NodeId, group: GroupId) {
        loop {
            let changed = self.fell_silent.notified();
            if self.is_silent(node) && self.replicas(group).into_iter().any(|other| !self.is_silent(other)) {
                return;
            }
            changed.await;
        }
    }

    /// A node's client address.
    pub(crate) fn address(&self, node: NodeId) -> Option<String> {
        self.address_in(&self.state(), node)
    }

    fn address_in(&self, state: &State, node: NodeId) -> Option<String> {
        let said = if node == self.node { Some(&state.own) } else { state.peers.get(&node).map(|peer| &peer.status) };
        said.map(|status| &status.address).filter(|address| !address.is_empty()).or(self.configured.get(&node)).cloned()
    }

    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.state().peers.keys().copied().collect()
    }

    /// The other nodes that serve clients, or should.
    pub(super) fn servers(&self) -> Vec<NodeId> {
        self.state().peers.iter().filter(|(_, peer)| peer.is_up() || !peer.is_optional).map(|(node, _)| *node).collect()
    }

    /// This node, and the others whose addresses are known.
    pub(crate) fn nodes(&self) -> Vec<NodeView> {
        let state = self.state();
        let peers = state.peers.iter().filter(|(_, peer)| peer.is_up() || !peer.is_optional);
        let view = |(node, is_up)| {
            let address = self.address_in(&state, node)?;
            Some((node, NodeView { node, address, is_up, leads: Vec::new(), holds: Vec::new() }))
        };
        let all = peers.map(|(node, peer)| (*node, peer.is_up())).chain([(self.node, true)]);
        let mut nodes: BTreeMap<NodeId, NodeView> = all.filter_map(view).collect();
        for (group, route) in &state.routes {
            if let Some(leader) = state.leader(*group).and_then(|leader| nodes.get_mut(&leader)) {
                leader.leads.push(*group);
                // The node may have become leader before its first heartbeat.
                leader.is_up |= route.leader.is_some();
            }
            let holders = nodes.values_mut().filter(|view| !route.is_placed || route.replicas.contains(&view.node));
            for view in holders {
                view.holds.push(*group);
            }
        }
        nodes.into_values().collect()
    }

    /// The total usage of this node's replicas.
    pub(crate) fn usage(&self) -> Usage {
        self.state().usage
    }

    pub(super) fn own_status(&self) -> Status {
        self.state().own.clone()
    }

    pub(super) fn set_status(&self, node: NodeId, status: Option<Status>) {
        if let Some(peer) = self.state_mut().peers.get_mut(&node) {
            peer.is_silent = status.is_none();
            if let Some(status) = status {
                peer.status = status;
                peer.heard = Some(Instant::now());
            }
        }
        self.fell_silent.notify_waiters();
    }

    pub(super) fn set_usage(&self, groups: &[(GroupId, Usage)]) {
        let mut state = self.state_mut();
        state.own.full = groups.iter().filter(|(_, usage)| usage.is_full).map(|(group, _)| *group).collect();
        state.usage = Usage::total(groups.iter().map(|(_, usage)| *usage));
    }

    /// Updates the set of nodes, and the replicas of groups `1..=groups`.
    pub(super) fn set_layout(&self, layout: &Layout, groups: u64) {
        let state = &mut *self.state_mut();
        state.peers.retain(|node, _| layout.node(*node).is_some());
        for node in layout.nodes.iter().filter(|node| node.node != self.node) {
            state.peers.entry(node.node).or_default().is_optional = node.witness || node.drained;
        }
        state.routes.retain(|group, _| layout.group(*group).is_some());
        for group in layout.groups.iter().filter(|group| group.group <= groups) {
            let route = state.routes.entry(group.group).or_default();
            let nodes = group.nodes.iter().chain(&group.leaving).copied();
            route.replicas = nodes.filter(|node| layout.node(*node).is_some_and(|node| !node.witness)).collect();
            route.is_placed = group.policy.is_some();
        }
    }

    /// Updates leaders and flags from the local replicas.
    pub(super) fn set_replicas(&self, replicas: &[(GroupId, Option<LocalReplica>)]) {
        let State { own, peers, routes, .. } = &mut *self.state_mut();
        for (group, replica) in replicas {
            let mut gone = Route::default();
            let route = routes.get_mut(group).unwrap_or(&mut gone);
            route.leader = replica.as_ref().and_then(|replica| replica.leader);
            route.has_copy = replica.as_ref().is_some_and(|replica| !replica.is_witness);
            route.votes = replica.as_ref().is_some_and(|replica| !replica.is_witness && replica.votes);
            let leads = route.leader == Some(self.node);
            own.leads.remove(group);
            if leads && let Some(replica) = replica {
                own.leads.insert(*group, replica.epoch);
                route.led_epoch = route.led_epoch.max(replica.epoch);
            }
            let statuses = route.replicas.iter().filter_map(|node| match peers.get(node) {
                Some(peer) => peer.is_up().then_some(&peer.status),
                None => (*node == self.node).then_some(&*own),
            });
            // If a group is on all nodes, its replicas are equally full, so the leader's own check is enough.
            let is_full = route.is_placed && { statuses }.any(|status| status.full.binary_search(group).is_ok());
            let has_followers = leads && route.replicas.len() > 1;
            let flags = [(leads, LEADS), (route.votes, IS_LOCAL), (is_full, IS_FULL), (has_followers, HAS_FOLLOWERS)];
            let bits = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, bit)| bit).sum();
            self.flags[*group as usize].store(bits, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = 1;

    fn topology(node: NodeId, peer: NodeId) -> Topology {
        let topology = Topology::new(node, format!("db-{node}:7"), &BTreeMap::new());
        topology.state_mut().peers.insert(peer, Peer::default());
        topology.state_mut().routes.insert(GROUP, Route::default());
        topology
    }

    /// `leader` leads in `epoch`, and reports that to `peer` before its replica is removed.
    fn lead_and_leave(leader: &Topology, epoch: u64, peer: &Topology) {
        let replica = LocalReplica { leader: Some(leader.node), epoch, votes: true, is_witness: false };
        leader.set_replicas(&[(GROUP, Some(replica))]);
        peer.set_status(leader.node, Some(leader.own_status()));
        leader.set_replicas(&[(GROUP, None)]);
    }

    #[test]
    fn former_leaders_do_not_redirect_to_each_other() {
        let (first, second) = (topology(1, 2), topology(2, 1));
        let redirects = || [first.is_newer_leader(2, GROUP), second.is_newer_leader(1, GROUP)];
        assert_eq!(redirects(), [false, false]);
        lead_and_leave(&first, 5, &second);
        assert_eq!(redirects(), [false, true]);
        lead_and_leave(&second, 6, &first);
        assert_eq!((first.leader(GROUP), second.leader(GROUP)), (Some(2), Some(1)), "both views are stale");
        assert_eq!(redirects(), [true, false]);
        lead_and_leave(&first, 7, &second);
        assert_eq!(redirects(), [false, true]);
    }
}
