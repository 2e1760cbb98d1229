//! Each shard reports its room to its peers, and the sizes of its node's replicas to their catalogs' voters. From those
//! reports, a catalog's leader knows which moves fit.

use std::collections::BTreeSet;

use super::PlacementState;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::placement::room::{Bytes, Footprint, ReplicaSize, RoomMap, ShardSpace};
use crate::codec::wire::placement::{PlacementMessage, RoomReport, WalRoom};
use crate::shard::catalog::Catalog;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::Peer;
use crate::shard::peers::peer::greeting::SentRoom;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;
use crate::state::placements::{Command, Stage};

const REPORT_NS: u64 = 500_000_000;

#[derive(Default)]
pub(crate) struct RoomReports {
    due_ns: u64,
    own: RoomReport,
    /// Counts the changes of `own`.
    version: u64,
}

impl Catalog {
    /// This shard's room at its last report.
    pub(crate) fn reported_room(&self) -> WalRoom {
        self.placing.room.own.wal
    }

    /// Called on ticks. An idle shard sends nothing.
    pub(crate) fn report_room(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers, storage: &Storage) {
        if cx.now_ns < self.placing.room.due_ns {
            return;
        }
        let size = |group: &Group| ReplicaSize {
            group: group.ids.id,
            bytes: storage.replica_bytes(group, cx),
            is_settled: group.placed.as_ref().is_none_or(|placed| placed.assignment.stage == Stage::Settled),
        };
        let free = Bytes { wal: self.migrations.measure_room(cx, groups, storage), disk: storage.wal.disk_room() };
        // A group that is not placed has a replica on every node, so its first move copies nothing.
        let replicas = groups.user_groups().filter(|group| group.placed.is_some()).map(size).collect();
        cx.shard_table.publish_space(cx.shard, ShardSpace { free, replicas });

        let spaces = cx.shard_table.spaces();
        let replicas = self.placing.in_use.then(|| {
            let all = spaces.iter().flat_map(|space| &space.replicas).copied();
            let mut listed = Vec::from_iter(all.filter(|replica| groups.catalog_of(replica.group).is_some()));
            listed.sort_unstable_by_key(|replica| replica.group);
            listed
        });
        let shards = spaces.iter().map(|space| space.free).collect();
        let brief = RoomReport { wal: storage.wal_room(cx, groups), shards, replicas: None };
        let own = RoomReport { replicas, ..brief.clone() };
        let catalogs = cx.shard_map.catalogs(cx.shard).filter_map(|number| groups.catalog(number));
        let voters = catalogs.flat_map(|idx| &groups[idx].replica.configuration().voters);
        let voters = BTreeSet::from_iter(voters.map(|voter| voter.node));
        let version = self.placing.room.version + u64::from(own != self.placing.room.own);
        for peer in peers.indexes() {
            let sent = Some(SentRoom { version, has_replicas: voters.contains(&peers[peer].node) });
            let Peer { greeting, outbox_full, .. } = &mut peers[peer];
            if greeting.knows_holes && !*outbox_full && std::mem::replace(&mut greeting.sent_room, sent) != sent {
                let report = if sent.is_some_and(|sent| sent.has_replicas) { &own } else { &brief };
                peers.send_placement(peer, &PlacementMessage::Room(report.clone()));
            }
        }
        self.placing.room = RoomReports { due_ns: groups.next_sweep_ns(REPORT_NS, cx), own, version };
    }
}

fn replica_in(report: &RoomReport, group: GroupId) -> Option<&ReplicaSize> {
    let replicas = report.replicas.as_ref()?;
    replicas.binary_search_by_key(&group, |replica| replica.group).ok().map(|at| &replicas[at])
}

impl PlacementState {
    /// The room of a catalog's nodes after its moves, and the sizes of the `wanted` groups.
    pub(super) fn room_map(
        &self,
        idx: GroupIdx,
        wanted: impl Iterator<Item = GroupId>,
        cx: &Context,
        groups: &Groups,
        peers: &Peers,
    ) -> RoomMap {
        let others = peers.counterparts(&groups[idx]).filter(|peer| peer.is_up());
        let others = others.filter_map(|peer| Some((peer.node, peer.room.as_deref()?)));
        let mut reports = Vec::from_iter(others.chain([(cx.node, &self.room.own)]));
        reports.retain(|(node, _)| !cx.config.is_witness(*node));
        let footprint = |id: GroupId| {
            let sizes = reports.iter().filter_map(|(_, report)| Some(replica_in(report, id)?.bytes));
            let bytes = sizes.fold(Bytes::default(), |most, bytes| most.zip(bytes, u64::max));
            Footprint { key: peers.keys().get(&id).copied().unwrap_or_else(|| cx.shard_map.home(id)), bytes }
        };
        let mut map = RoomMap::default();
        map.groups.extend(wanted.map(|id| (id, footprint(id))).filter(|(_, of)| of.bytes != Bytes::default()));
        if map.groups.is_empty() {
            return map;
        }
        map.free.extend(reports.iter().map(|(node, report)| (*node, report.shards.clone())));

        // A report may be older than the end of a move, so the report says what has arrived, and not the catalog.
        let mut expect = |id: GroupId, node: NodeId, is_moving: bool| {
            // A new node lists no replicas until it has learned the catalog.
            let report =
                reports.iter().find(|(other, report)| *other == node && (is_moving || report.replicas.is_some()));
            let Some((_, report)) = report else { return };
            let arrived = replica_in(report, id);
            if !arrived.is_some_and(|replica| replica.is_settled) {
                let whole = footprint(id);
                let rest =
                    whole.bytes.zip(arrived.map(|replica| replica.bytes).unwrap_or_default(), u64::saturating_sub);
                map.expect(Footprint { bytes: rest, ..whole }, node);
            }
        };
        let catalog = &groups[idx].apply.catalog;
        for (id, assignment) in catalog.placements().iter().flat_map(|placements| &placements.groups) {
            for newcomer in assignment.wanted.iter().filter(|holder| holder.incarnation > 0) {
                expect(*id, newcomer.node, assignment.stage != Stage::Settled);
            }
        }
        for pending in self.commands.pending.iter().filter(|pending| pending.catalog == idx) {
            if let Command::Set { id, nodes, .. } = &pending.command
                && let Some(assignment) = catalog.assignment(*id)
            {
                for node in nodes.iter().filter(|node| !assignment.wants(**node)) {
                    expect(*id, *node, true);
                }
            }
        }
        map
    }
}
