//! Migration: moving a group between the shards of a running node.
//!
//! The catalog ([`crate::state::catalog`]) assigns a group a sharding key ([`assignments`]). Each node migrates its
//! replica to that key's shard independently, by messages between the two shards:
//!
//! 1. The source shard ([`depart`]) freezes the group: it steps down, stops sending and receiving, and waits until its
//!    records are durable.
//! 2. The target shard ([`arrive`]) copies the group's summary, WAL records and newest checkpoint.
//! 3. Once the copy is durable and recovers to the same state, the node's `meta` file is updated to name the target.
//!    **This is the commit point.** Recovery uses the shard named in `meta` and ignores the other copy.
//! 4. The source passes the state machine to the target, and the group resumes as the same replica.
//!
//! A migrated dynamic group is still dropped through its catalog. The catalog's shard keeps notifying the hosting
//! shard, which reports when the group's final slot is chosen. The group's `meta` entry is deleted last.
//!
//! A connection serves only the groups that both of its shards host, so replicas that have migrated are briefly cut off
//! from those that have not. A migrated group's replica id does not follow from the handshake, so it is announced on
//! each connection (`NAMED`).
//!
//! Invariants:
//! - A group votes on at most one shard of a node, and on none between the freeze and the commit point.
//! - Before the commit point, the target's WAL holds all of the group's records and the migration number (counted per
//!   group and node). A WAL that lacks the migration named in `meta` is damaged.
//! - A lease promise made on the source shard binds the voter for just as long on the target.

pub(crate) mod arrive;
pub(crate) mod assignments;
pub(crate) mod depart;
pub(crate) mod repair_traffic;
pub(crate) mod room;
pub(crate) mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use synod_core::{Configuration, ReplicaId, Slot};
use synod_wal::record::RecordHeader;

use super::Catalog;
use super::dynamic_groups::CreationKey;
use super::lookups::WaitingCall;
use super::placement::layout::redirect;
use crate::api::machine::StateMachine;
use crate::api::outcome::{GroupId, NodeId, Rejection};
use crate::api::reads::ReadError;
use crate::api::roster::RosterEntry;
use crate::checkpoint::StoreOp;
use crate::checkpoint::export::Exported;
use crate::codec::persist::Summary;
use crate::codec::wire::placement::PlacementMessage;
use crate::data_dir::meta::MigrationUpdate;
use crate::marks::{Mark, mark};
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::delivery::CachedResponses;
use crate::shard::group::stored::Pins;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::writes::forwarding::submitter::Submitter;
use crate::state::apply::ApplyState;
use crate::state::catalog::InitialConfig;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;
use crate::state::placements::Assignment;
use crate::state::requests::table::RequestTable;
use arrive::Arriving;
use depart::Departing;

/// The limit on concurrent migrations out of a shard.
const MIGRATIONS_MAX: usize = 4;
/// The limit on record bytes per message between shards.
const RECORDS_BYTES_MAX: u64 = 128 << 10;
/// How often to check that each group is on its assigned shard.
const CHECK_NS: u64 = 500_000_000;
/// The backoff after a failed migration.
const RETRY_NS: u64 = 5_000_000_000;
/// A migration that makes no progress for this long is aborted.
const STUCK_NS: u64 = 10_000_000_000;
/// The limit on replica ids that a peer may announce for migrated groups.
const REPLICA_IDS_MAX: usize = 1 << 16;

/// Persists in the node's `meta` file which shard hosts a group, or that the group no longer exists.
pub(crate) type MetaWriter = Arc<dyn Fn(MigrationUpdate) -> Result<(), String> + Send + Sync>;

/// A migration message between two shards of a node.
pub(crate) struct MigrationMessage {
    pub(crate) group: GroupId,
    /// The group's migration number on this node; 0 if the message is not part of a migration.
    pub(crate) number: u64,
    /// The sending shard.
    pub(crate) from: usize,
    pub(crate) body: MigrationBody,
}

/// The body of a migration message.
pub(crate) enum MigrationBody {
    /// To the source shard: migrate the group to shard `to`. `created_slot` is 0 for a static group.
    Start { created_slot: Slot, to: usize },
    /// To the target shard: the migrating group's state.
    Begin(Box<Handoff>),
    /// To the source shard: everything sent so far is durable.
    More,
    /// To the target shard: the group's next WAL records, in order.
    Records { records: Vec<(RecordHeader, Vec<u8>)>, last: bool },
    /// To the source shard: the migration is committed.
    Committed,
    /// To the target shard: the group's in-memory state.
    HandoffMemory(Box<HandoffMemory>),
    /// To the target shard: abort the migration, unless its commit has begun.
    Abort { reason: String },
    /// To the source shard: the migration is aborted.
    Aborted { reason: String },
    /// Catalog's shard to hosting shard: the status of a migrated dynamic group.
    DropStatus { created_slot: Slot, status: DropStatus },
    /// To the catalog's shard: a dropped group's final slot is chosen.
    FinalSlotChosen { created_slot: Slot },
    /// To the group's new shard: entries that were submitted on its old shard.
    Submitter(Box<Submitter>),
    /// To the shard that has the group's id now: a request that has waited for a [lookup](super::lookups).
    Request(Box<WaitingCall>),
    /// To the hosting shard: another node's record for a [repair](repair_traffic).
    Relayed { node: NodeId, uid: u128, record: Vec<u8> },
    /// From the catalog's shard: a placed group's creation slot and assignment, or their withdrawal.
    Listing(Option<Box<(Slot, Assignment)>>),
    /// To the catalog's shard: a message of a placed group's leader for the catalog's leader.
    ToCatalog(Box<PlacementMessage>),
}

/// How far the drop of a dynamic group has progressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DropStatus {
    /// The group is being dropped.
    Dropping,
    /// The catalog no longer lists the group.
    Dropped,
}

/// The durable state of a group that is frozen for migration.
pub(crate) struct Handoff {
    uid: u128,
    home: u64,
    /// For a dynamic group: its creation slot and parameters.
    creation: Option<(Slot, InitialConfig)>,
    replica: ReplicaId,
    /// Only for a placed group.
    roster_entry: Option<RosterEntry>,
    /// The initial members of the group's original shard.
    initial_members: Option<Configuration>,
    summary: Summary,
    /// The [`room`] that the group needs.
    needed_bytes: u64,
    checkpoint: Option<Exported>,
}

/// The state of a migrating group that is not in the WAL.
pub(crate) struct HandoffMemory {
    machine: Option<Box<dyn StateMachine>>,
    /// The next index to apply to the state machine.
    machine_next: u64,
    responses: CachedResponses,
    pins: Pins,
    requests: RequestTable,
    /// The group is being dropped.
    dropping: bool,
    /// The voter must promise no ballot before this time.
    promises_from_ns: u64,
}

/// A shard's migrations and migrated groups.
#[derive(Default)]
pub(crate) struct Migrations {
    departing: BTreeMap<GroupId, Departing>,
    arriving: BTreeMap<GroupId, Arriving>,
    check_due_ns: u64,
    /// When each failed migration may be retried.
    pub(super) retry_ns: BTreeMap<GroupId, u64>,
    blocked: Option<room::Blocked>,
    meta_deletions: Vec<MetaDeletion>,
    /// Migrated groups that a local catalog no longer lists, and the WAL frame that records this.
    dropped_frames: BTreeMap<CreationKey, u64>,
    pub(super) write_meta: Option<MetaWriter>,
}

/// A dropped group whose entry in the node's `meta` file has yet to be deleted.
struct MetaDeletion {
    /// The group index that identifies the completion of the `meta` file update.
    idx: GroupIdx,
    group: GroupId,
    created_slot: Slot,
    /// The `meta` file's entry is kept until this WAL frame is durable.
    after: u64,
    submitted: bool,
}

impl Migrations {
    /// Whether a group is migrating to or from this shard.
    pub(super) fn is_migrating(&self, group: GroupId) -> bool {
        self.departing.contains_key(&group) || self.arriving.contains_key(&group)
    }

    /// Whether any migration is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        !self.departing.is_empty() || !self.arriving.is_empty()
    }

    /// Makes the next tick check that each group is on its assigned shard.
    pub(crate) fn check_soon(&mut self) {
        self.check_due_ns = 0;
    }
}

impl Catalog {
    /// Whether a local catalog has dropped a group that has migrated to another shard.
    fn drop_status(
        &mut self,
        id: GroupId,
        created_slot: Slot,
        cx: &Context,
        groups: &Groups,
        storage: &mut Storage,
    ) -> Option<DropStatus> {
        let number = cx.shard_map.catalog(id);
        let idx = groups.catalog(number)?;
        let ApplyState { slot: applied, catalog, .. } = &groups[idx].apply;
        if let Some(group) = catalog.get(created_slot) {
            return group.dropping.then_some(DropStatus::Dropping);
        }
        // A catalog that lost its log knows nothing about creations that it has not relearned yet.
        if created_slot > *applied {
            return None;
        }
        // Persist the catalog first. Otherwise recovery would look for the deleted group on its home shard.
        let frame = self.migrations.dropped_frames.entry(CreationKey::new(number, created_slot));
        let frame = *frame.or_insert_with(|| storage.wal.push_summary(&groups[idx]));
        storage.wal.is_durable(frame).then_some(DropStatus::Dropped)
    }

    /// Schedules the deletion of a dropped group's entry in the `meta` file, once the WAL has made the drop durable.
    pub(super) fn schedule_meta_deletion(&mut self, idx: GroupIdx, group: GroupId, created_slot: Slot) {
        let after = self.dynamic.deleting.unwrap_or(0);
        self.migrations.meta_deletions.push(MetaDeletion { idx, group, created_slot, after, submitted: false });
        self.migrations.check_soon();
    }

    fn submit_meta_deletions(&mut self, storage: &mut Storage, catch_up: &mut CatchUp) {
        for deletion in &mut self.migrations.meta_deletions {
            if !deletion.submitted && storage.wal.is_durable(deletion.after) {
                deletion.submitted = true;
                let update = MigrationUpdate::Gone { group: deletion.group, made: deletion.created_slot };
                catch_up.store_ops().push(meta_op(self.migrations.write_meta.as_ref(), deletion.idx, update));
            }
        }
    }

    /// Completes the deletion of a dropped group's entry in the `meta` file.
    fn on_meta_deleted(&mut self, idx: GroupIdx, result: Result<(), String>, cx: &Context) {
        let deletions = &mut self.migrations.meta_deletions;
        let Some(position) = deletions.iter().position(|deletion| deletion.idx == idx && deletion.submitted) else {
            return;
        };
        let MetaDeletion { group, created_slot, .. } = deletions[position];
        if let Err(reason) = result {
            tracing::error!(group, reason, "cannot remove a dropped group from the `meta` file: retrying");
            deletions[position].submitted = false;
            return;
        }
        deletions.remove(position);
        mark(Mark::MovedGroupForgotten);
        cx.shard_table.forget(group, created_slot);
    }

    /// The rejection for a group that is not on this shard. It is retryable if the group may be migrating or opening.
    pub(crate) fn absent_rejection(&self, id: GroupId, cx: &Context, groups: &Groups, peers: &Peers) -> Rejection {
        let is_elsewhere = cx.shard_table.shard(id) != cx.shard;
        let exists = (1..=cx.shard_map.groups).contains(&id) || cx.shard_table.route(id).is_some();
        let awaits_listing = groups.catalog_of(id).is_none() && groups.assignment_of(id).is_none();
        let may_be_migrating = exists && (is_elsewhere || awaits_listing);
        if self.migrations.arriving.contains_key(&id) || may_be_migrating {
            Rejection::NotLeader { leader: None }
        } else {
            let starts_soon = self.is_opening(id) && groups.is_listed(id);
            let here = if starts_soon { Rejection::NotLeader { leader: None } } else { Rejection::UnknownGroup };
            redirect(id, cx, groups, peers).unwrap_or(here)
        }
    }

    /// Like [`Self::absent_rejection`], for reads.
    pub(crate) fn absent_read_error(&self, id: GroupId, cx: &Context, groups: &Groups, peers: &Peers) -> ReadError {
        match self.absent_rejection(id, cx, groups, peers) {
            Rejection::UnknownGroup => ReadError::UnknownGroup(id),
            _ if redirect(id, cx, groups, peers).is_some() && !self.migrations.is_migrating(id) => {
                ReadError::UnknownGroup(id)
            }
            _ => ReadError::Moving,
        }
    }

    /// Sends a peer this node's replica ids that do not follow from the handshake.
    pub(crate) fn send_replica_ids(&self, peer: PeerIdx, peers: &mut Peers) {
        for (uid, replica) in self.dynamic.factory.replica_ids.named() {
            peers.send_replica_id(peer, uid, replica);
        }
    }

    /// Forgets this node's replica id in a migrated group that leaves the shard, and has the peers forget it too.
    pub(super) fn withdraw_replica_id(&mut self, uid: u128, peers: &mut Peers) {
        let replica_ids = &mut self.dynamic.factory.replica_ids;
        if replica_ids.override_of(uid).is_some() {
            replica_ids.forget(uid);
            for peer in peers.indexes() {
                peers.send_replica_id(peer, uid, 0);
            }
        }
    }

    /// Whether a group's deletion or migration is not durable yet.
    pub(crate) fn needs_old_segments(&self) -> bool {
        self.dynamic.deleting.is_some()
            || !self.dynamic.lingering.is_empty()
            || self.is_migrating()
            || !self.migrations.meta_deletions.is_empty()
    }

    /// Whether this index is reserved for a group that migrates here.
    pub(crate) fn is_arriving(&self, idx: GroupIdx) -> bool {
        self.migrations.arriving.values().any(|arriving| arriving.idx == idx)
    }

    /// Whether any group is migrating to this shard.
    #[cfg(feature = "simulation")]
    pub(crate) fn has_arrivals(&self) -> bool {
        !self.migrations.arriving.is_empty()
    }

    /// Whether any group is migrating to or from this shard.
    pub(crate) fn is_migrating(&self) -> bool {
        self.migrations.is_busy()
    }
}

/// The store operation that updates the `meta` file off the shard's thread. `idx` identifies its completion.
pub(super) fn meta_op(write_meta: Option<&MetaWriter>, idx: GroupIdx, update: MigrationUpdate) -> StoreOp {
    let write_meta = Arc::clone(write_meta.expect("the driver has set the `meta` writer"));
    StoreOp::PersistMigration { group: idx, note: Box::new(move || write_meta(update)) }
}

fn migration_message(group: GroupId, number: u64, body: MigrationBody, cx: &Context) -> MigrationMessage {
    MigrationMessage { group, number, from: cx.shard, body }
}

/// Messages to other shards, each with its destination, until the driver takes them.
#[derive(Default)]
pub(crate) struct ShardMail(pub(crate) Vec<(usize, MigrationMessage)>);

impl ShardMail {
    /// Sends a message about a group outside of a migration, such as calls that follow the group.
    pub(crate) fn forward(&mut self, group: GroupId, to: usize, body: MigrationBody, cx: &Context) {
        self.post(to, migration_message(group, 0, body, cx));
    }

    fn post(&mut self, to: usize, message: MigrationMessage) {
        assert_ne!(to, message.from, "a group migrates between two shards");
        self.0.push((to, message));
    }
}
