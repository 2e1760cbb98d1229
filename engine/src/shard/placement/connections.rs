//! Decides which peers a shard connects to: those that share one of its groups, and those needed for its catalogs.
//!
//! Either end dials if it needs the other. A connection closes only after both ends have reported it unneeded for a
//! while, so two nodes with different catalog states never alternate between closing and dialing.

use crate::codec::wire::placement::PlacementMessage;
use crate::shard::group::{Group, GroupKind};
use crate::shard::{Notice, Shard};
use crate::state::group_idx::GroupIdx;
use crate::state::placements::Stage;

const LOOK_NS: u64 = 1_000_000_000;
/// How long an unneeded connection stays open.
const LINGER_NS: u64 = 5_000_000_000;

impl Shard {
    pub(super) fn step_connections(&mut self) {
        if !self.placing.in_use || self.now_ns < self.placing.connections_due_ns {
            return;
        }
        self.placing.connections_due_ns = self.next_sweep_ns(LOOK_NS);
        let mut needed = vec![false; self.nodes.len()];
        if !self.groups.iter().all(|group| self.mark_needed(group, &mut needed)) {
            needed.fill(true);
        }
        let holders = self.forwarding.groups().flat_map(|group| self.holders_of(group));
        holders.filter_map(|node| self.nodes.place(node)).for_each(|place| needed[place] = true);
        needed.into_iter().enumerate().for_each(|(place, needed)| self.need(place, needed));
        for peer in &mut self.peers {
            if peer.needed || peer.needs {
                peer.needed_ns = self.now_ns;
            } else if let Some(connection) = peer.connection.filter(|_| peer.needed_ns + LINGER_NS <= self.now_ns) {
                self.notices.push(Notice::Close(connection));
            }
        }
        for number in self.shard_map.directories(self.shard.0) {
            self.note_directory_voters(self.groups.catalog(number).expect("it is one of this shard's"));
        }
    }

    /// Records whether this shard needs a node, and notifies that node and the driver of a change.
    pub(in crate::shard) fn need(&mut self, place: usize, needed: bool) {
        for peer in self.nodes.peers(place).to_vec() {
            if std::mem::replace(&mut self.peers[peer].needed, needed) != needed {
                self.placing.needed.push((self.peers[peer].node, needed));
                self.tell(peer, &PlacementMessage::Needs(needed));
            }
        }
    }

    /// Marks the nodes that a group needs. Returns false if it needs all.
    fn mark_needed(&self, group: &Group, needed: &mut [bool]) -> bool {
        let mut mark = |node| self.nodes.place(node).into_iter().for_each(|place| needed[place] = true);
        let voters = &group.replica.configuration().voters;
        voters.iter().for_each(|voter| mark(voter.node));
        match (group.kind, &group.placed) {
            (GroupKind::Gone, _) => true,
            (GroupKind::Directory, _) if group.replica.votes() => {
                let known = |node| group.apply.directory.placements()?.nodes.get(&node);
                // A drained node may be gone permanently. If not, it dials this node.
                let nodes = self.peers.iter().map(|peer| peer.node);
                nodes.filter(|node| known(*node).is_none_or(|known| !known.drained)).for_each(mark);
                true
            }
            (GroupKind::Directory, _) => !voters.is_empty(),
            (_, None) => false,
            (_, Some(placed)) => {
                placed.assignment.holders().for_each(|holder| mark(holder.node));
                placed.assignment.stage != Stage::Everywhere
            }
        }
    }

    /// Points a catalog's learners at its voters. The initial members are in no log, so the leader also writes them as
    /// a configuration, for nodes that join later.
    fn note_directory_voters(&mut self, at: GroupIdx) {
        let configuration = self.groups[at].replica.configuration();
        let voters = configuration.voters.iter().filter_map(|voter| self.peer_on(at, voter.node));
        // A peer that needs this node may be a newer voter.
        let callers = (0..self.peers.len()).filter(|peer| {
            let peer = &self.peers[*peer];
            peer.is_up() && peer.needs && !peer.needed
        });
        let is_any_up = voters.clone().any(|peer| self.peers[peer].is_up());
        let sources = voters.chain(callers).filter(|_| is_any_up).map(|peer| self.peers[peer].place).collect();
        let same = configuration.resize(configuration.phase_2).filter(|next| next.version == 1 && self.works(at, next));
        let group = &mut self.groups[at];
        group.replica.learn_only_from(sources);
        if let Some(same) = same.filter(|_| group.replica.leads() && group.change.is_none() && group.open.is_empty()) {
            self.reconfigure(at, same);
        }
    }
}
