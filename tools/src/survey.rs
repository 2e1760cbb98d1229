//! Queries all nodes of a cluster for their status.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use synod::admin::catalog_group;
use synod::client::protocol::GroupInfoV1;
use synod::client::{ClientError, NodeInfo};
use synod::config::Cluster;
use synod::placement::Layout;
use synod::{GroupId, NodeId};

use crate::clients::Clients;

/// A running node responds immediately, so this only limits the wait for a hung one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Each node's status: first the nodes in the cluster file, in order, then those added later or hosting a replica.
#[derive(Default)]
pub(crate) struct Survey {
    pub(crate) nodes: Vec<(NodeId, Result<NodeInfo, ClientError>)>,
    /// Where the replicas are, for the groups placed on specific nodes.
    pub(crate) layout: Layout,
}

impl Survey {
    pub(crate) fn take(clients: &mut Clients, cluster: &Cluster) -> Self {
        let members = cluster.members.iter().map(|member| member.node);
        let mut nodes = clients.ask(members, |client, node| client.info(node, TIMEOUT));
        let up = nodes.iter().filter(|(_, answer)| answer.is_ok()).map(|(node, _)| *node);
        let mut up = clients.ask(up, |client, node| {
            let catalog = client.group_info(node, catalog_group(0), TIMEOUT).ok().flatten();
            (catalog.map(|info| (info.applied_slot, info.epoch)), client.forgotten(node, TIMEOUT).unwrap_or_default())
        });
        // The cluster file may still name a permanently removed node, and that node may still run.
        let forgotten: BTreeSet<NodeId> = up.iter().flat_map(|(_, (_, forgotten))| forgotten).copied().collect();
        nodes.retain(|(node, _)| !forgotten.contains(node));
        up.retain(|(node, _)| !forgotten.contains(node));
        // Prefer the layout from the node with the most up-to-date catalog.
        up.sort_by_key(|(_, (catalog, _))| Reverse(*catalog));
        let mut layout =
            up.into_iter().find_map(|(node, _)| clients.of(node).layout(node, TIMEOUT).ok()).unwrap_or_default();
        layout.groups.retain(|entry| entry.policy.is_some());
        let holders =
            layout.groups.iter().flat_map(|entry| entry.nodes.iter().chain(&entry.leaving)).copied().collect();
        let mut survey = Self { nodes, layout };
        survey.add(clients, holders);
        survey
    }

    /// Queries the status of the `nodes` that were not queried yet.
    pub(crate) fn add(&mut self, clients: &mut Clients, mut nodes: BTreeSet<NodeId>) {
        nodes.retain(|node| self.nodes.iter().all(|(asked, _)| asked != node));
        self.nodes.extend(clients.ask(nodes, |client, node| client.info(node, TIMEOUT)));
    }

    /// The replicas of a group on the nodes that are up.
    pub(crate) fn replicas(&self, group: GroupId) -> impl Iterator<Item = (NodeId, &GroupInfoV1)> {
        self.answers().filter_map(move |up| {
            let at = up.groups.binary_search_by_key(&group, |info| info.group).ok()?;
            Some((up.node, &up.groups[at]))
        })
    }

    /// The nodes that have, or should have, a replica of a group.
    pub(crate) fn holders(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        let placed = self.layout.group(group);
        let holds = move |node: &NodeId| {
            placed.is_none_or(|entry| entry.is_on(*node) || entry.moving && self.group(*node, group).is_some())
        };
        self.nodes.iter().map(|(node, _)| *node).filter(holds)
    }

    /// How many replicas are down or not voting, for a group placed on specific nodes.
    pub(crate) fn copies_lacking(&self, group: GroupId) -> usize {
        let voting = self.holders(group).filter(|node| self.group(*node, group).is_some_and(|info| info.votes));
        self.layout.group(group).map_or(0, |entry| entry.nodes.len().saturating_sub(voting.count()))
    }

    /// One replica's status; `None` if the node is down or does not have the group.
    pub(crate) fn group(&self, node: NodeId, group: GroupId) -> Option<&GroupInfoV1> {
        let (_, info) = self.nodes.iter().find(|(id, _)| *id == node)?;
        let groups = &info.as_ref().ok()?.groups;
        let at = groups.binary_search_by_key(&group, |info| info.group).ok()?;
        Some(&groups[at])
    }

    /// A group's leader. A deposed leader may still claim leadership, so the highest epoch wins.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        let leads = |(node, _): &(NodeId, _)| {
            let info = self.group(*node, group)?;
            (info.leader == *node && info.epoch > 0).then_some((info.epoch, *node))
        };
        self.nodes.iter().filter_map(leads).max().map(|(_, node)| node)
    }

    /// The static groups and all other known groups, except dropped ones.
    pub(crate) fn groups(&self, cluster: &Cluster) -> BTreeSet<GroupId> {
        let known = self.answers().flat_map(|node| node.groups.iter().map(|info| info.group));
        let all = (1..=cluster.groups).chain(known).chain(self.layout.groups.iter().map(|entry| entry.group));
        all.filter(|group| self.layout.group(*group).is_none_or(|entry| !entry.is_dropped())).collect()
    }

    /// The first group without a leader. A dynamic group counts only if most running nodes have it and one of its
    /// replicas votes; otherwise it is being created or dropped.
    pub(crate) fn leaderless(&self, cluster: &Cluster) -> Option<GroupId> {
        let is_there = |group: GroupId| {
            let known: Vec<_> = self.nodes.iter().filter_map(|(node, _)| self.group(*node, group)).collect();
            2 * known.len() > self.answers().count() && known.iter().any(|info| info.votes)
        };
        let groups = self.groups(cluster).into_iter();
        groups
            .filter(|group| *group <= cluster.groups || self.layout.group(*group).is_some() || is_there(*group))
            .find(|group| self.leader(*group).is_none())
    }

    pub(crate) fn answers(&self) -> impl Iterator<Item = &NodeInfo> {
        self.nodes.iter().filter_map(|(_, answer)| answer.as_ref().ok())
    }
}
