//! Tells the nodes that did not found the cluster who did.
//!
//! A group's first configuration is in no log. Without it, a learner cannot tell which node leads, or whether its own
//! node is missed as a voter.
//!
//! Invariant: this gives no replica a vote. An initial member votes only after [mutual
//! contact](crate::data_dir::peers), so it neither asks for a list nor accepts one.

use synod_core::{Configuration, ReplicaId};

use super::Catalog;
use crate::codec::wire::placement::PlacementMessage;
use crate::data_dir::peers::Genesis;
use crate::shard::context::Context;
use crate::shard::group::GroupKind;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::peer_idx::PeerIdx;

impl Catalog {
    /// Whether this shard has a group whose initial members it does not know.
    pub(super) fn lacks_initial_members(&self, cx: &Context, groups: &Groups) -> bool {
        let mut homes = groups.iter().filter(|group| group.kind != GroupKind::Vacant).map(|group| group.ids.home);
        self.dynamic.learns_initial_members
            && homes.any(|home| self.dynamic.initial_members_of(home % cx.shard_map.first_shards).is_none())
    }

    /// Sends a peer all known initial members, if it has asked for them on this connection.
    pub(crate) fn send_initial_members(&self, peer: PeerIdx, cx: &Context, peers: &mut Peers) {
        if !peers[peer].greeting.lacks_initial_members {
            return;
        }
        for first_shard in 0..cx.shard_map.first_shards {
            if let Some(initial) = self.dynamic.initial_members_of(first_shard) {
                let members = initial.voters.iter().map(|voter| (voter.node, voter.replica.0)).collect();
                peers.send_placement(peer, &PlacementMessage::InitialMembers { first_shard, members });
            }
        }
    }

    /// The initial configuration in a peer's list, if it is valid and new to this shard.
    pub(super) fn accept_initial_members(
        &self,
        first_shard: u64,
        members: Genesis,
        cx: &Context,
    ) -> Option<Configuration> {
        let initial = Configuration::genesis(members.into_iter().map(|(node, replica)| (node, ReplicaId(replica))));
        let is_valid = first_shard < cx.shard_map.first_shards
            && !initial.voters.is_empty()
            && initial.clone().with_phase_2(cx.config.phase_2).is_some();
        let is_new = self.dynamic.learns_initial_members && self.dynamic.initial_members_of(first_shard).is_none();
        (is_valid && is_new).then_some(initial)
    }
}
