//! The target shard's side of a migration.

use synod_core::{Configuration, Recovered, ReplicaId, Slot};
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use super::{MigrationBody, RETRY_NS, meta_op, migration_message};
use crate::api::outcome::GroupId;
use crate::api::roster::RosterEntry;
use crate::api::shard_table::MigratedTo;
use crate::checkpoint::{CheckpointInfo, StoreOp};
use crate::codec::persist::Summary;
use crate::codec::wire::kind;
use crate::data_dir::meta::{Creation, MigratedGroup, MigrationUpdate};
use crate::marks::{Mark, mark};
use crate::shard::catalog::Catalog;
use crate::shard::catalog::placement::roster_writer::RosterWriter;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::GroupIds;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
use crate::shard::storage::wal::ledger::{Grant, Purpose};
use crate::state::catalog::InitialConfig;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// A dummy location, never read: an incoming group's records are indexed through the WAL frames that hold them.
const NO_LOCATION: RecordPlace = RecordPlace { generation: 0, offset: 0, bytes: 0 };

/// An incoming migration.
pub(crate) struct Arriving {
    pub(super) idx: GroupIdx,
    pub(super) from: usize,
    pub(super) number: u64,
    pub(super) ids: GroupIds,
    /// For a dynamic group: its creation slot and parameters.
    pub(super) creation: Option<(Slot, InitialConfig)>,
    pub(super) replica: ReplicaId,
    pub(super) roster_entry: Option<RosterEntry>,
    pub(super) initial_members: Option<Configuration>,
    /// The group's summary on the source shard.
    pub(super) summary: Summary,
    /// The [room](super::room) that the group needs.
    pub(super) needed_bytes: u64,
    /// The state that recovery would build from the records received so far.
    pub(super) recoverer: Recoverer,
    /// For the records that were last requested.
    pub(super) grant: Grant,
    /// The last WAL frame with a record of the incoming group.
    pub(super) frame: u64,
    /// The newest segment when the migration began. Older segments hold none of the group's records.
    pub(super) first_generation: u64,
    pub(super) stage: ArrivalStage,
    pub(super) checkpoint: Option<CheckpointInfo>,
    /// The group's checkpoint is being copied.
    pub(super) importing: bool,
}

pub(crate) enum ArrivalStage {
    /// The received records are being persisted.
    Persisting { last: bool },
    /// Waiting for more records.
    AwaitingRecords,
    /// The copy is durable, and the node's `meta` file is being updated.
    Committing {
        found: Box<VerifiedCopy>,
        /// When to retry a failed update of the `meta` file.
        retry_ns: Option<u64>,
    },
}

/// The state that recovery builds from the target shard's copy of a group.
pub(crate) struct VerifiedCopy {
    pub(super) replica: Recovered<Payload>,
    pub(super) group: RecoveredGroup,
}

impl Arriving {
    /// Whether recovery would reproduce the group's state on the source shard.
    fn matches_source(&self) -> bool {
        let Some(found) = self.recoverer.group(self.ids.uid) else { return false };
        let summary = found.summary();
        // After damage, the log may use an earlier incarnation's votes for chosen values. Their ballots raise the promise.
        let promised = summary.promised.min(self.summary.promised);
        let summary = Summary { apply: summary.apply.at_entry_boundary(), promised, ..summary };
        self.recoverer.malformed.is_none() && found.hole().is_none() && summary == self.summary
    }
}

impl Catalog {
    /// Appends a record of an incoming group to the WAL.
    pub(super) fn push_arriving(
        &mut self,
        id: GroupId,
        header: &RecordHeader,
        body: &[u8],
        groups: &mut Groups,
        storage: &mut Storage,
    ) {
        let arriving = self.migrations.arriving.get_mut(&id).expect("the group is arriving");
        arriving.frame = storage.wal.append_migrated(&arriving.grant, &mut groups[arriving.idx], header, body);
        // Pages are only for a restart: the table of requests arrives in memory. A value in a hole changes no state.
        if !matches!(header.kind, kind::REQUESTS | kind::KEPT) {
            arriving.recoverer.replay_unindexed(NO_LOCATION, header, body);
        }
    }

    pub(super) fn on_migration_records(
        &mut self,
        id: GroupId,
        number: u64,
        records: Vec<(RecordHeader, Vec<u8>)>,
        last: bool,
        groups: &mut Groups,
        storage: &mut Storage,
    ) {
        let Some(arriving) = self.migrations.arriving.get_mut(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        debug_assert!(matches!(arriving.stage, ArrivalStage::AwaitingRecords), "records are sent only on request");
        arriving.stage = ArrivalStage::Persisting { last };
        for (header, body) in records {
            self.push_arriving(id, &header, &body, groups, storage);
        }
    }

    /// Requests more records from the source shard, or commits the migration, once earlier records are durable.
    pub(super) fn step_arrivals(&mut self, cx: &mut Context, storage: &mut Storage, catch_up: &mut CatchUp) {
        let ids: Vec<GroupId> = self.migrations.arriving.keys().copied().collect();
        for id in ids {
            let arriving = self.migrations.arriving.get_mut(&id).expect("the group is arriving");
            if let ArrivalStage::Committing { retry_ns, .. } = &mut arriving.stage
                && retry_ns.take_if(|retry_ns| *retry_ns <= cx.now_ns).is_some()
            {
                self.persist_migration(id, cx, catch_up);
                continue;
            }
            let ArrivalStage::Persisting { last } = arriving.stage else { continue };
            // Recovery ignores the source's copy after the commit, so this shard's copy must be durable first.
            if !storage.wal.is_durable(arriving.frame) {
                continue;
            }
            let from = arriving.from;
            let number = arriving.number;
            if !last {
                // The source gives up if the room does not come.
                let Some(grant) = storage.wal.grant(Purpose::Value, || 0) else { continue };
                arriving.grant = grant;
                arriving.stage = ArrivalStage::AwaitingRecords;
                self.mail.post(from, migration_message(id, number, MigrationBody::More, cx));
            } else if !arriving.importing {
                self.commit_migration(id, cx, storage, catch_up);
            }
        }
    }

    /// Verifies the durable copy of the group, and starts to commit the migration.
    fn commit_migration(&mut self, id: GroupId, cx: &mut Context, storage: &mut Storage, catch_up: &mut CatchUp) {
        let arriving = self.migrations.arriving.get_mut(&id).expect("the group is arriving");
        let uid = arriving.ids.uid;
        let number = arriving.number;
        let recovered = if arriving.matches_source() { arriving.recoverer.finish(id, uid).ok() } else { None };
        let Some((replica, group)) = recovered else {
            let reason = "the copy does not recover to the source's state: this is a bug";
            return self.abort_arrival(id, number, reason, cx, storage, catch_up);
        };
        arriving.stage = ArrivalStage::Committing { found: Box::new(VerifiedCopy { replica, group }), retry_ns: None };
        self.persist_migration(id, cx, catch_up);
    }

    /// Updates the node's `meta` file to name this shard for the group.
    fn persist_migration(&self, id: GroupId, cx: &Context, catch_up: &mut CatchUp) {
        let arriving = &self.migrations.arriving[&id];
        assert!(matches!(arriving.stage, ArrivalStage::Committing { .. }), "only a verified copy is committed");
        let made =
            arriving.creation.as_ref().map(|(slot, initial)| Creation { slot: slot.0, initial: initial.clone() });
        let number = arriving.number;
        let shard = cx.shard as u32;
        let replica = arriving.replica.0;
        let moved = MigratedGroup { group: id, made, number, renewed: false, shard, replica };
        let update = MigrationUpdate::Moved(moved, arriving.roster_entry);
        catch_up.store_ops().push(meta_op(self.migrations.write_meta.as_ref(), arriving.idx, update));
    }

    fn arriving_at(&mut self, idx: GroupIdx) -> Option<(GroupId, &mut Arriving)> {
        let (id, arriving) = self.migrations.arriving.iter_mut().find(|(_, arriving)| arriving.idx == idx)?;
        Some((*id, arriving))
    }

    /// Completes the copy of an incoming group's checkpoint.
    pub(crate) fn on_imported(
        &mut self,
        idx: GroupIdx,
        result: Result<CheckpointInfo, String>,
        cx: &mut Context,
        storage: &mut Storage,
        catch_up: &mut CatchUp,
    ) {
        match (self.arriving_at(idx), result) {
            (Some((_, arriving)), Ok(kept)) => {
                arriving.checkpoint = Some(kept);
                arriving.importing = false;
            }
            (Some((id, arriving)), Err(reason)) => {
                let number = arriving.number;
                let reason = format!("its checkpoint cannot be copied: {reason}");
                self.abort_arrival(id, number, &reason, cx, storage, catch_up);
            }
            // The migration was aborted in the meantime.
            (None, _) => {}
        }
    }

    /// Completes an update of the `meta` file. After an error, the file may hold either version.
    pub(crate) fn on_meta_written(&mut self, idx: GroupIdx, result: Result<(), String>, cx: &mut Context) {
        if idx == RosterWriter::ticket() {
            return self.placing.roster_writer.finish(result, cx);
        }
        let Some((id, arriving)) = self.arriving_at(idx) else { return self.on_meta_deleted(idx, result, cx) };
        let from = arriving.from;
        let number = arriving.number;
        let created_slot = arriving.creation.as_ref().map_or(Slot::ZERO, |(slot, _)| *slot);
        if let Err(reason) = result {
            // Recovery might use either shard, so the only safe step is to retry. The group stays frozen until then.
            mark(Mark::MoveNotedAgain);
            tracing::error!(group = id, reason, "cannot record a migration in the `meta` file: retrying");
            if let ArrivalStage::Committing { retry_ns, .. } = &mut arriving.stage {
                *retry_ns = Some(cx.now_ns + RETRY_NS);
            }
            return;
        }
        cx.shard_table.advance_roster(arriving.roster_entry.map(|entry| ((id, created_slot), entry)));
        cx.shard_table.put(id, MigratedTo { created_slot, shard: cx.shard });
        self.mail.post(from, migration_message(id, number, MigrationBody::Committed, cx));
    }

    /// Aborts an incoming migration, unless the commit has begun.
    pub(super) fn abort_arrival(
        &mut self,
        id: GroupId,
        number: u64,
        reason: &str,
        cx: &mut Context,
        storage: &mut Storage,
        catch_up: &mut CatchUp,
    ) {
        let Some(arriving) = self.migrations.arriving.get(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        if matches!(arriving.stage, ArrivalStage::Committing { .. }) {
            return;
        }
        let Arriving { idx, from, ids, .. } = self.migrations.arriving.remove(&id).expect("the group is arriving");
        storage.forget_records(idx, ids.uid);
        catch_up.store_ops().push(StoreOp::RemoveGroup { uid: ids.uid });
        self.mail.post(from, migration_message(id, number, MigrationBody::Aborted { reason: reason.into() }, cx));
    }
}
