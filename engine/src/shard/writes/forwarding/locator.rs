//! Finds a group's leader, for submissions and for log calls. A voter knows its leader; any other node asks the replicas.

use std::collections::BTreeMap;

use super::{replica_peers, send_forwarding};
use crate::api::outcome::{GroupId, NodeId};
use crate::client::flow::RETRY_NS;
use crate::codec::wire::forwarding::ForwardMessage;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::{PeerConnection, Peers};
use crate::state::peer_idx::PeerIdx;

/// How long a lookup, and the connections to the group's nodes, outlive the last call.
const IDLE_NS: u64 = 10_000_000_000;

#[derive(Clone, Copy)]
struct KnownLeader {
    node: NodeId,
    epoch: u64,
}

#[derive(Default)]
struct Lookup {
    leader: Option<KnownLeader>,
    /// When the replicas may be asked again.
    repeat_ns: u64,
    used_ns: u64,
}

#[derive(Default)]
pub(crate) struct Locator {
    lookups: BTreeMap<GroupId, Lookup>,
    sweep_ns: u64,
}

impl Locator {
    /// The peer that leads a group, the connection to it, and its epoch.
    pub(crate) fn leader(
        &mut self,
        id: GroupId,
        now_ns: u64,
        groups: &Groups,
        peers: &mut Peers,
    ) -> Option<(PeerConnection, u64)> {
        let (peer, epoch) = match groups.find(id).map(|idx| &groups[idx]).filter(|group| group.replica.votes()) {
            Some(group) => {
                let ballot = group.replica.leader()?;
                (peers.peer_of(group, ballot.member())?, ballot.pack())
            }
            None => self.look_up(id, now_ns, groups, peers)?,
        };
        let connection = peers[peer].connection?;
        if !peers[peer].is_up() {
            return None;
        }
        Some((PeerConnection { peer, connection }, epoch))
    }

    fn look_up(&mut self, id: GroupId, now_ns: u64, groups: &Groups, peers: &mut Peers) -> Option<(PeerIdx, u64)> {
        let lookup = self.lookups.entry(id).or_default();
        let replicas = replica_peers(id, groups, peers);
        lookup.used_ns = now_ns;
        if let Some(KnownLeader { node, epoch }) = lookup.leader
            && let Some(peer) = replicas.iter().find(|peer| peers[**peer].node == node && peers[**peer].is_up())
        {
            return Some((*peer, epoch));
        }
        if now_ns >= lookup.repeat_ns {
            lookup.leader = None;
            lookup.repeat_ns = now_ns + RETRY_NS;
            for peer in replicas {
                peers.set_needed(peers[peer].node_idx, true);
                send_forwarding(peer, id, &ForwardMessage::Locate, peers);
            }
        }
        None
    }

    pub(super) fn on_leads(&mut self, id: GroupId, node: NodeId, epoch: u64) {
        if let Some(lookup) = self.lookups.get_mut(&id)
            && lookup.leader.is_none_or(|known| known.epoch <= epoch)
        {
            lookup.leader = Some(KnownLeader { node, epoch });
        }
    }

    /// The supposed leader has not served a call.
    pub(crate) fn on_miss(&mut self, id: GroupId) {
        if let Some(lookup) = self.lookups.get_mut(&id) {
            lookup.leader = None;
        }
    }

    /// The groups whose nodes this shard needs connections to.
    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.lookups.keys().copied()
    }

    pub(super) fn forget_idle(&mut self, now_ns: u64) {
        if now_ns >= self.sweep_ns {
            self.sweep_ns = now_ns + IDLE_NS / 10;
            self.lookups.retain(|_, lookup| now_ns < lookup.used_ns + IDLE_NS);
        }
    }
}

/// Asks the replicas who leads, if a learner does not know. In an idle group, no notification tells it.
pub(crate) fn ask_for_leader(group: &Group, peers: &mut Peers) {
    let knows_voters = !group.replica.configuration().voters.is_empty();
    if group.replica.votes() || !knows_voters || group.replica.leader().is_some() {
        return;
    }
    for peer in peers.replica_peers(group) {
        send_forwarding(peer, group.ids.id, &ForwardMessage::Locate, peers);
    }
}
