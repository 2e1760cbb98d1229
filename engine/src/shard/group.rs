//! The state of a group that all parts of a shard share: its replica, its state machine, and the extent of its log and
//! checkpoints. The parts keep the rest in [columns](super::groups::column) and in maps of their own.
//!
//! Invariant: the WAL keeps every slot after [`GroupRetention::reclaimed_to`] that is in no [hole](crate::state::holes).

pub(crate) mod apply_job;
pub(crate) mod apply_queue;
pub(crate) mod checkpoints;
pub(crate) mod delivery;
pub(crate) mod move_pacer;
pub(crate) mod peer_holdings;
mod requests;
pub(crate) mod role;
pub(crate) mod routes;
pub(crate) mod stored;

use std::collections::BTreeMap;

use synod_core::{Replica, Slot};
use synod_wal::record::RecordHeader;

use crate::api::limits::PREFIX_SHIFT;
use crate::api::machine::StateMachine;
use crate::api::outcome::{Epoch, GroupId, Overload, Rejection};
use crate::codec::persist::Summary;
use crate::state::apply::ApplyState;
use crate::state::backup::{Phase, RESTORER};
use crate::state::group_idx::GroupIdx;
use crate::state::indexes::Indexes;
use crate::state::kind::{BatchKind, KindFields, is_session};
use crate::state::payload::Payload;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::Assignment;
use crate::state::requests::table::RequestTable;
use checkpoints::{GroupCheckpoints, Restored};
use delivery::GroupDelivery;
use move_pacer::MovePacer;
use role::LogRole;
use routes::VoterRoutes;
use stored::{GroupRecords, GroupRetention, LogExtent};

/// How a group came to exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupKind {
    /// A static group, declared in the config.
    Static,
    /// A catalog: the replicated list of dynamic groups.
    Catalog,
    /// A dynamic group, created by the command in this slot of its catalog.
    Dynamic(Slot),
    /// The placeholder of an absent group in the [table](super::groups::Groups) of groups.
    Vacant,
}

impl GroupKind {
    /// The kind of a group created in this catalog slot; slot 0 means a static group.
    pub(crate) fn from_creation_slot(slot: Slot) -> Self {
        if slot == Slot::ZERO { Self::Static } else { Self::Dynamic(slot) }
    }

    /// The prefix of the group's session ids, so that a group re-created under the same id rejects its predecessor's
    /// sessions. A session id is the slot that opened it, with the group's creation slot in the upper bits.
    pub(crate) fn session_id_prefix(self) -> u64 {
        match self {
            Self::Dynamic(slot) => (slot.0 & ((1 << 22) - 1)) << PREFIX_SHIFT,
            Self::Static | Self::Catalog | Self::Vacant => 0,
        }
    }

    /// Whether this is a user group: static or dynamic.
    pub(crate) fn is_user_group(self) -> bool {
        matches!(self, Self::Static | Self::Dynamic(_))
    }
}

/// A group's immutable identifiers.
#[derive(Clone, Debug)]
pub(crate) struct GroupIds {
    /// The group's number, or a catalog's reserved id.
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
    /// The key that maps the group to a shard: see [`crate::api::shard_map`].
    pub(crate) home: u64,
}

/// A replica's view of its group's placement.
pub(crate) struct ReplicaPlacement {
    pub(crate) assignment: Assignment,
    /// When to take the next step of a replica move.
    pub(crate) due_ns: u64,
    /// The commit index that new voters must reach: this leader's, when it began to wait for them.
    pub(crate) goal: Option<Slot>,
    /// The peers that have reached the commit index in `goal`.
    pub(crate) caught_up: Vec<PeerIdx>,
    /// When each voter has last said that it needs no leaving replica's copy.
    pub(crate) released_ns: BTreeMap<PeerIdx, u64>,
    /// This leader is being removed, and has already attempted a leadership transfer.
    pub(crate) transfer_attempted: bool,
    pub(crate) pacer: MovePacer,
}

/// A group's local replica.
///
/// Fields are ordered by use, so that a loop over many groups [prefetches](super::groups::prefetch) only part of each.
#[repr(C, align(64))]
pub(crate) struct Group {
    // Used by every event.
    pub(crate) ids: GroupIds,
    pub(crate) records: GroupRecords,
    /// Set when the group enters the table.
    pub(crate) idx: GroupIdx,
    pub(crate) kind: GroupKind,
    pub(crate) role: LogRole,
    /// The group is being dropped and rejects proposals.
    pub(crate) dropping: bool,
    /// Frozen for migration to another shard: the group neither sends nor receives.
    pub(crate) frozen: bool,
    /// Checksums of peers await comparison.
    pub(crate) has_peer_checksums: bool,
    /// In the shard's list of groups with chosen slots to apply.
    pub(crate) has_chosen_slots: bool,
    /// Read through [`Peers::routes`](super::peers::Peers::routes).
    pub(crate) routes: VoterRoutes,
    pub(crate) replica: Replica<Payload>,

    // Used when applying.
    pub(crate) apply: ApplyState,
    pub(crate) delivery: GroupDelivery,
    /// Maps slots to indexes, for entries that took effect and are still in the WAL.
    pub(crate) indexes: Indexes,
    pub(crate) checkpoints: GroupCheckpoints,

    // Rarely used.
    pub(crate) retention: GroupRetention,
    /// The remembered requests that shared a slot.
    pub(crate) requests: RequestTable,
    /// The number of the migration that brought the group into this WAL; 0 if it never migrated.
    pub(crate) migration: u64,
    /// The replica's [incarnation](crate::state::placements) on this node.
    pub(crate) incarnation: u64,
    /// The group's placement on specific nodes; `None` if it is on all nodes.
    pub(crate) placed: Option<Box<ReplicaPlacement>>,
}

impl Group {
    /// Whether records are not yet durable, entries not yet applied, or a checkpoint is in progress.
    pub(crate) fn has_unsaved_state(&self) -> bool {
        self.has_chosen_slots
            || !self.records.are_durable()
            || self.delivery.is_in_progress()
            || self.checkpoints.is_in_progress()
    }

    /// Whether the group has begun from a checkpoint that too few replicas may have.
    pub(crate) fn is_loading(&self) -> bool {
        self.apply.backup().phase() == Phase::Loading
    }

    /// The missing state, and the remedy.
    pub(crate) fn describe_missing_state(&self) -> String {
        let id = self.ids.id;
        let next = self.delivery.machine_next;
        let first = self.first_index();
        let gap = if next < first { format!("the log begins at {first}") } else { "that entry is damaged".into() };
        format!(
            "the state machine of group {id} needs index {next}, but {gap}, and no intact \
             checkpoint covers the gap: unless another replica can send one, stop the node, and restore the checkpoint \
             or the state machine's data from a copy that holds index {} or later",
            next.max(first - 1)
        )
    }

    /// A replica with the given log and state machine.
    pub(crate) fn new(
        ids: GroupIds,
        kind: GroupKind,
        replica: Replica<Payload>,
        apply: ApplyState,
        log: LogExtent,
        machine: Option<Box<dyn StateMachine>>,
        Restored { newest, index: restored }: Restored,
    ) -> Self {
        Self {
            checkpoints: GroupCheckpoints::new(ids.uid, newest),
            ids,
            idx: GroupIdx::new(0),
            kind,
            role: LogRole::of(kind, replica.is_witness(), machine.as_deref()),
            dropping: false,
            frozen: false,
            has_peer_checksums: false,
            has_chosen_slots: false,
            routes: VoterRoutes::default(),
            records: GroupRecords::new(replica.log().last(), machine.as_deref()),
            delivery: GroupDelivery::new(machine, apply.next_index, restored),
            replica,
            apply,
            indexes: log.indexes,
            retention: GroupRetention::new(log.reclaimed_to, log.holes, log.floor),
            requests: RequestTable::default(),
            migration: 0,
            incarnation: 0,
            placed: None,
        }
    }

    /// The group's summary (its state for recovery), encoded as a WAL record's header and body.
    pub(crate) fn summary_record(&self) -> (RecordHeader, Vec<u8>) {
        self.to_summary().encode(self.ids.uid)
    }

    /// The group's summary: promise, commit index, apply state and unchosen slots.
    pub(crate) fn to_summary(&self) -> Summary {
        let log = self.replica.log();
        let accepted = (log.chosen().0 + 1..=log.last().0)
            .map(Slot)
            .filter_map(|slot| log.get(slot).map(|entry| (slot, entry.accepted, entry.value.origin)));
        Summary {
            // The WAL segment with the record of the promise may be deleted, so the summary must carry the promise.
            promised: self.replica.promised(),
            chosen: log.chosen(),
            apply: self.apply.at_entry_boundary(),
            arrival: self.migration,
            stay: self.incarnation,
            accepted: accepted.collect(),
            holes: self.retention.holes.to_record(self.retention.peers.floor(), self.retention.kept),
        }
    }

    /// Whether the group is placed on specific nodes, according to this node's catalog or the group's own log.
    pub(crate) fn is_placed(&self) -> bool {
        self.placed.is_some() || self.apply.catalog.followed() > 0
    }

    /// The first index that this node still stores.
    pub(crate) fn first_index(&self) -> u64 {
        self.indexes.get(0).map_or(self.apply.next_index, |(_, index)| index)
    }

    /// The first index that is stored and not truncated.
    pub(crate) fn visible_first_index(&self) -> u64 {
        self.first_index().max(self.apply.control().first_index())
    }

    /// Fails if a proposal could not take effect: the log is sealed, has an exclusive writer, or is being restored.
    #[inline]
    pub(crate) fn check_writer(&self, kind_fields: Option<KindFields>, entries: usize) -> Result<(), Rejection> {
        if !self.apply.has_control() {
            return Ok(());
        }
        let kind = BatchKind::of(self.convert_session_id(kind_fields).unwrap_or(KindFields::PLAIN));
        if self.apply.refusal(kind, entries).is_some() {
            return Err(Rejection::Refused);
        }
        if self.apply.backup().is_restoring() && !is_restored(kind_fields) {
            return Err(Overload::Machine.rejection());
        }
        Ok(())
    }

    /// The last index that survives a restart without the WAL: in the state machine's storage or in a checkpoint.
    pub(crate) fn restored_index(&self) -> u64 {
        self.durable_index().max(self.checkpoints.index())
    }

    /// When the last periodic checkpoint was taken (0 if before startup); `None` if nothing was applied since.
    pub(crate) fn checkpoint_outdated_since_ns(&self) -> Option<u64> {
        (self.role.checkpoints_periodically() && self.checkpoints.entries > 0).then_some(self.checkpoints.taken_ns)
    }

    /// The node that leads the group, if known.
    pub(crate) fn leader_node(&self) -> Option<u64> {
        Some(self.replica.configuration().voter(self.replica.leader()?.member())?.node)
    }

    /// The epoch of the leader that this replica knows, or 0.
    pub(crate) fn term(&self) -> u64 {
        self.replica.leader().map_or(0, synod_core::Ballot::pack)
    }

    /// Converts a session id between the client's form and the log's. An id from an earlier group with the same number
    /// maps to no existing session.
    pub(crate) fn convert_session_id(&self, kind_fields: Option<KindFields>) -> Option<KindFields> {
        kind_fields.map(|KindFields { client, sequence }| {
            let prefix = if is_session(client) { self.kind.session_id_prefix() } else { 0 };
            KindFields { client: client ^ prefix, sequence }
        })
    }

    /// Whether this index holds a tombstone: its group was deleted, has left, or has yet to arrive.
    pub(crate) fn is_vacant(&self) -> bool {
        matches!(self.kind, GroupKind::Vacant)
    }

    /// Whether the replica takes events.
    pub(crate) fn is_live(&self) -> bool {
        !self.is_vacant() && !self.frozen
    }

    pub(crate) fn live_replica(&mut self) -> Option<&mut Replica<Payload>> {
        self.is_live().then_some(&mut self.replica)
    }

    /// The epoch at which this node accepts proposals for the group.
    pub(crate) fn epoch(&self) -> Option<Epoch> {
        self.replica.epoch().map(Epoch)
    }

    /// Whether neither the log nor a checkpoint has the group's first entries. As leader, this replica could not bring
    /// a lagging follower up to date and might never commit, whereas another replica could. But a group that
    /// waits for its first checkpoint needs a leader to receive it.
    pub(crate) fn lacks_state(&self) -> bool {
        self.checkpoints.needs_fetch && !self.is_loading()
    }

    /// Whether the state machine must restore a checkpoint before it can go on.
    pub(crate) fn awaits_restore(&self) -> bool {
        let is_behind = self.checkpoints.is_restore_pending() || self.delivery.machine_next < self.first_index();
        self.role.has_checkpoints() && is_behind
    }
}

/// Whether a batch of this kind comes from a backup.
pub(crate) fn is_restored(kind_fields: Option<KindFields>) -> bool {
    matches!(kind_fields.map(BatchKind::of), Some(BatchKind::Exclusive { writer_epoch: RESTORER, .. }))
}
