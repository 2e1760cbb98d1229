//! Answers queries about which nodes host which groups.

use crate::api::limits::GROUPS_TOLD_MAX;
use crate::api::outcome::{GroupId, NodeId, Rejection};
use crate::api::placement::{GroupLayout, Layout, NodeLayout};
use crate::shard::Shard;
use crate::state::directory::GroupDirectory;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Assignment, Stage};

/// The limit on node ids in one response, which must fit into a wire frame.
const NAMED_MAX: usize = 1 << 16;
/// How long clients are redirected to the same node, when this node cannot tell which are up.
const TURN_NS: u64 = 70_000_000;

impl Shard {
    /// Whether a node is not known to be down. A node that this shard does not need counts as up.
    pub(in crate::shard) fn is_up(&self, node: NodeId) -> bool {
        node == self.node || self.peers_on(node).any(|peer| peer.is_up() || !peer.needed)
    }

    /// All nodes, sorted by id.
    pub(in crate::shard) fn node_layouts(&self, place: GroupIdx) -> Vec<NodeLayout> {
        let group = &self.groups[place];
        // Only a catalog's voters are connected to all nodes.
        let (directory, decides) = (&group.apply.directory, group.replica.votes());
        let own = (self.node, Some(self.profile()), true, self.writer.starved().is_some());
        let peers =
            self.counterparts(place).map(|peer| (peer.node, peer.profile.clone(), peer.is_up(), peer.disk_full));
        let nodes = peers.chain([own]).map(|(node, profile, up, full)| {
            let known = directory.placements().and_then(|all| all.nodes.get(&node));
            let drained = known.is_some_and(|known| known.drained);
            let is_reached = up && profile.is_some() || !up && !drained && !decides && self.is_up(node);
            NodeLayout {
                node,
                up: is_reached && !self.is_fenced(node),
                capacity: profile.as_ref().map_or(0, |profile| profile.capacity),
                zone: profile.map_or_else(|| known?.zone.clone(), |profile| profile.zone),
                witness: self.made.maker.config.is_witness(node),
                full,
                drained,
            }
        });
        let mut nodes: Vec<NodeLayout> = nodes.collect();
        nodes.sort_unstable_by_key(|of| of.node);
        nodes
    }

    pub(super) fn group_layout(&self, directory: &GroupDirectory, group: GroupId) -> GroupLayout {
        let assignment = directory.assignment(group);
        let voters = || {
            let at = self.groups.find(group).filter(|_| !directory.is_ending(group));
            at.map(|at| self.membership(at).voters).unwrap_or_default()
        };
        let leaving = |of: &Assignment| match of.stage {
            Stage::Everywhere => self.made.maker.config.nodes().into_iter().filter(|node| !of.wants(*node)).collect(),
            Stage::Settled | Stage::Moving => of.leaving.iter().map(|of| of.node).collect(),
        };
        GroupLayout {
            group,
            version: directory.version_of(group),
            policy: assignment.map(|of| of.policy),
            nodes: assignment.map_or_else(voters, |of| of.nodes()),
            leaving: assignment.map(leaving).unwrap_or_default(),
            moving: assignment.is_some_and(|of| of.stage != Stage::Settled),
        }
    }

    /// The nodes, and up to `count` groups from id `from` on, in the catalog of group `key`.
    pub(crate) fn layout(&self, key: GroupId, from: GroupId, count: usize) -> Layout {
        let (place, directory) = self.directory_of(key).expect("it was sent to the directory's shard");
        let (map, number) = (self.shard_map, self.shard_map.directory(key));
        let configured = (from.max(1)..=map.groups).filter(|id| map.directory(*id) == number);
        let ids = configured.chain(directory.names_from(from)).take(count.min(GROUPS_TOLD_MAX));
        let mut named = 0;
        let fits = |of: &GroupLayout| {
            named += of.nodes.len() + of.leaving.len();
            named <= NAMED_MAX
        };
        let groups = ids.map(|id| self.group_layout(directory, id)).take_while(fits).collect();
        Layout { directories: map.first_shards, nodes: self.node_layouts(place), groups }
    }

    /// The redirect for a placed group with no local replica: to a node that has one, normally its preferred leader.
    pub(in crate::shard) fn elsewhere(&self, id: GroupId) -> Option<Rejection> {
        let assignment = self.assignment_of(id).filter(|of| !of.wanted.is_empty())?;
        let others = assignment.holders().filter(|of| of.node != self.node && self.is_up(of.node));
        // The target of a replica move in progress may have no data yet.
        let mut others: Vec<_> = others.collect();
        others.sort_by_key(|of| assignment.stage != Stage::Settled && of.stay == assignment.version);
        // Without a connection, this node cannot tell which nodes are down, so it rotates through them.
        let is_seen = |node| self.peers_on(node).any(|peer| peer.is_up());
        let in_turn = || others.get((self.now_ns / TURN_NS) as usize % others.len().max(1));
        Some(Rejection::NotLeader {
            leader: others.iter().find(|of| is_seen(of.node)).or_else(in_turn).map(|of| of.node),
        })
    }
}
