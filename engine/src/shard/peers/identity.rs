//! Maps peers to group members.
//!
//! A connection belongs to one WAL of a peer, and thus to one replica of each group in that WAL. A group's
//! configuration maps replica ids to member ids. A replica outside the configuration is addressed as a learner, and its
//! votes do not count.

use rustc_hash::FxHashMap;
use synod_core::{Configuration, MemberId, ReplicaId, Value};

use super::Peers;
use super::peer::Peer;
use crate::api::shard_map::ReplicaIds;
use crate::codec::wire;
use crate::shard::context::Context;
use crate::shard::group::routes::VoterRoutes;
use crate::shard::group::{Group, GroupIds};
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::replica_in;

/// The replicas that a peer runs. Changes go through [`Peers::identity_mut`].
#[derive(Debug)]
pub(crate) struct Identity {
    /// The replica ids of the groups in the peer's WAL.
    pub(crate) replica_ids: ReplicaIds,
    /// The incarnations of replicas that have moved to the peer's node, by group uid.
    pub(crate) incarnations: FxHashMap<u128, u64>,
}

impl Peers {
    /// Gives write access to a peer's identity, and invalidates the cached routes of all groups.
    pub(crate) fn identity_mut(&mut self, peer: PeerIdx) -> &mut Identity {
        self.revision += 1;
        &mut self[peer].identity
    }

    /// The results of [`Self::peer_of`] for all voters.
    #[inline(always)]
    pub(crate) fn routes<'a>(&self, group: &'a mut Group) -> &'a VoterRoutes {
        let revision = self.revision_for(group);
        if group.routes.revision() != revision {
            group.routes = self.find_routes(group, revision);
        }
        debug_assert_eq!(group.routes, self.find_routes(group, revision), "cached routes are current");
        &group.routes
    }

    /// Both numbers only grow, so their sum changes whenever one does.
    fn revision_for(&self, group: &Group) -> u64 {
        self.revision.wrapping_add(group.replica.revision())
    }

    fn cached_routes<'a>(&self, group: &'a Group) -> Option<&'a VoterRoutes> {
        if group.routes.revision() == self.revision_for(group) { Some(&group.routes) } else { None }
    }

    #[cold]
    fn find_routes(&self, group: &Group, revision: u64) -> VoterRoutes {
        VoterRoutes::new(revision, group.replica.members().iter().map(|member| self.find_peer(group, *member)))
    }

    /// Like [`Self::member_id_of`], if the peer runs a voter.
    #[inline(always)]
    pub(crate) fn voter_on(&self, group: &mut Group, peer: PeerIdx) -> Option<MemberId> {
        self.routes(group).position_of(peer).map(|position| group.replica.members()[position])
    }

    /// The member id by which a group addresses a peer's replica.
    pub(crate) fn member_id_of(&self, group: &Group, peer: PeerIdx) -> MemberId {
        if let Some(routes) = self.cached_routes(group)
            && let Some(position) = routes.position_of(peer)
        {
            return group.replica.members()[position];
        }
        match group.replica.configuration().member_of(self.replica_of(group, peer)) {
            Some(voter) => voter,
            None => MemberId::learner(self[peer].node_idx),
        }
    }

    /// The id of a group's replica on a peer.
    pub(crate) fn replica_of(&self, group: &Group, peer: PeerIdx) -> ReplicaId {
        self.replica_on(group, &self[peer])
    }

    /// Like [`Self::replica_of`]. For a migrated group the id is unknown until the peer announces it: the handshake's
    /// rules cover only groups whose home is the peer's shard.
    pub(crate) fn replica_on(&self, group: &Group, peer: &Peer) -> ReplicaId {
        if !self.is_counterpart(group, peer) {
            return ReplicaId(0);
        }
        let GroupIds { uid, home, .. } = group.ids;
        let replica_ids = &peer.identity.replica_ids;
        let id = match replica_ids.override_of(uid) {
            Some(announced) => announced,
            None if peer.shard.is_some_and(|shard| shard.has_key(home)) => replica_ids.of(home),
            None => 0,
        };
        replica_in(ReplicaId(id), peer.incarnation_of(uid))
    }

    /// The peer that a group addresses as `member`, provided that the peer runs exactly that replica.
    pub(crate) fn peer_of(&self, group: &Group, member: MemberId) -> Option<PeerIdx> {
        if let Some(routes) = self.cached_routes(group)
            && let Some(position) = group.replica.members().iter().position(|voter| *voter == member)
        {
            return routes.peer_at(position);
        }
        self.find_peer(group, member)
    }

    fn find_peer(&self, group: &Group, member: MemberId) -> Option<PeerIdx> {
        if let Some(node_idx) = member.learner_peer() {
            return self.counterpart(group, node_idx);
        }
        let voter = group.replica.voter(member)?;
        // Another replica on the voter's node lacks the voter's promises and votes, so it must not stand in.
        self.peer_on(group, voter.node).filter(|peer| self.replica_of(group, *peer) == voter.replica)
    }

    /// How many of a configuration's voters are connected and respond, including this node.
    pub(crate) fn reachable(&self, group: &Group, configuration: &Configuration, cx: &Context) -> usize {
        self.count_voters(group, configuration, cx, |peer| peer.responds(cx))
    }

    /// How many of them have responded recently. A leader outlasts a connection that breaks and is dialled again.
    pub(crate) fn heard_from(&self, group: &Group, configuration: &Configuration, cx: &Context) -> usize {
        self.count_voters(group, configuration, cx, |peer| peer.has_responded(cx))
    }

    fn count_voters(
        &self,
        group: &Group,
        configuration: &Configuration,
        cx: &Context,
        counts: impl Fn(&Peer) -> bool,
    ) -> usize {
        let is_counted = |node: u64, replica: ReplicaId| {
            node == cx.node || self.peers_on(node).any(|peer| self.replica_on(group, peer) == replica && counts(peer))
        };
        configuration.voters.iter().filter(|voter| is_counted(voter.node, voter.replica)).count()
    }

    /// Whether the reachable voters of a configuration form both a phase-1 and a phase-2 quorum.
    pub(crate) fn has_quorums(&self, group: &Group, configuration: &Configuration, cx: &Context) -> bool {
        self.reachable(group, configuration, cx) >= configuration.quorums().both()
    }

    /// Announces this node's replica id in a migrated group.
    pub(crate) fn send_replica_id(&mut self, peer: PeerIdx, uid: u128, replica: u128) {
        self[peer].push_control(|out| wire::append_replica_id(out, uid, replica));
    }

    /// Whether a peer is known to have a replica of a group. Other peers get no messages for the group.
    pub(crate) fn peer_has_replica(&self, group: &Group, peer: PeerIdx) -> bool {
        let node = self[peer].node;
        self.is_counterpart(group, &self[peer])
            && group.placed.as_ref().is_none_or(|placed| {
                placed.assignment.incarnation_of(node).is_some()
                    || group.replica.configuration().voter_on(node).is_some()
            })
    }

    /// The peers that have a replica of a group.
    pub(crate) fn replica_peers(&self, group: &Group) -> Vec<PeerIdx> {
        self.indexes().filter(|peer| self.peer_has_replica(group, *peer)).collect()
    }

    /// Whether a peer's replica may be promoted: it is the incarnation in the catalog, and the catalog is not stale.
    pub(crate) fn is_current_incarnation(&self, group: &Group, peer: PeerIdx) -> bool {
        let peer = &self[peer];
        let followed = group.apply.catalog.followed();
        let Some(placed) = &group.placed else { return followed == 0 };
        let assignment = &placed.assignment;
        followed <= assignment.version
            && assignment.incarnation_of(peer.node) == Some(peer.incarnation_of(group.ids.uid))
    }

    /// The value to send to a peer: a witness gets no payload.
    pub(crate) fn value_for_peer(&self, group: &Group, peer: PeerIdx, value: &Value<Payload>) -> Value<Payload> {
        if self.replica_of(group, peer).is_witness() { value.stub() } else { value.clone() }
    }

    /// A group's other voters that are up and have not announced a stop.
    pub(crate) fn staying_voters(&self, group: &Group) -> impl Iterator<Item = PeerIdx> {
        let voters = group.replica.members().iter();
        let peers = voters.filter_map(move |member| self.peer_of(group, *member));
        peers.filter(|peer| self[*peer].is_up() && !self[*peer].fitness.is_leaving())
    }
}
