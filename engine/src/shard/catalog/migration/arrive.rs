//! The target shard's side of a migration.

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, Recovered, ReplicaId, Slot};
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use super::{MigrationBody, RETRY_NS, migration_message, post_pass};
use crate::api::outcome::GroupId;
use crate::api::shard_map::MigratedTo;
use crate::checkpoint::{Kept, StoreOp};
use crate::codec::persist::Summary;
use crate::data_dir::meta::{MigratedGroup, MigrationUpdate};
use crate::marks::{Mark, mark};
use crate::shard::catalog::Catalog;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::GroupIds;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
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
    pub(super) names: GroupIds,
    /// For a dynamic group: its creation slot and parameters.
    pub(super) creation: Option<(Slot, InitialConfig)>,
    pub(super) replica: ReplicaId,
    pub(super) initial_members: Option<Configuration>,
    /// The group's summary on the source shard.
    pub(super) summary: Summary,
    /// The state that recovery would build from the records received so far.
    pub(super) recoverer: Recoverer,
    /// The last WAL frame with one of these records.
    pub(super) frame: u64,
    /// The newest segment when the migration began. Older segments hold none of its records.
    pub(super) first_generation: u64,
    pub(super) stage: ArrivalStage,
    pub(super) checkpoint: Option<Kept>,
    /// The checkpoint is being copied.
    pub(super) importing: bool,
}

pub(crate) enum ArrivalStage {
    /// The received records are being persisted.
    Persisting { last: bool },
    /// Waiting for more records.
    AwaitingRecords,
    /// The copy is durable, and the node's `meta` file is being updated.
    Committing {
        found: Box<(Recovered<Payload>, RecoveredGroup)>,
        /// When to retry a failed update.
        again_ns: Option<u64>,
    },
}

impl Arriving {
    /// Whether recovery would reproduce the group's state on the source shard.
    fn matches_source(&self) -> bool {
        let Some(found) = self.recoverer.group(self.names.uid) else { return false };
        let votes = found.summary();
        let settled = Summary { apply: votes.apply.at_entry_boundary(), ..votes };
        self.recoverer.malformed.is_none() && found.hole().is_none() && settled == self.summary
    }
}

impl Catalog {
    /// Appends a record of an incoming group to the WAL.
    pub(super) fn push_arriving(
        &mut self,
        id: GroupId,
        header: &RecordHeader,
        body: &[u8],
        groups: &Groups,
        storage: &mut Storage,
    ) {
        let arriving = self.migrations.arriving.get_mut(&id).expect("the caller has seen it");
        arriving.frame = storage.append_migrated(arriving.idx, header, body, groups);
        arriving.recoverer.replay_unindexed(NO_LOCATION, header, body);
    }

    pub(super) fn on_migration_records(
        &mut self,
        id: GroupId,
        number: u64,
        records: Vec<(RecordHeader, Vec<u8>)>,
        last: bool,
        groups: &Groups,
        storage: &mut Storage,
    ) {
        let Some(arriving) = self.migrations.arriving.get_mut(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        arriving.stage = ArrivalStage::Persisting { last };
        for (header, body) in records {
            self.push_arriving(id, &header, &body, groups, storage);
        }
    }

    pub(super) fn step_arrivals(&mut self, cx: &mut Context, storage: &mut Storage, catch_up: &mut CatchUp) {
        let ids: Vec<GroupId> = self.migrations.arriving.keys().copied().collect();
        for id in ids {
            let arriving = self.migrations.arriving.get_mut(&id).expect("it is one of them");
            if let ArrivalStage::Committing { again_ns, .. } = &mut arriving.stage
                && again_ns.take_if(|again_ns| *again_ns <= cx.now_ns).is_some()
            {
                self.persist_migration(id, cx, catch_up);
                continue;
            }
            let ArrivalStage::Persisting { last } = arriving.stage else { continue };
            if !storage.is_durable(arriving.frame) && !is(Bug::GroupsMoveEarly) {
                continue;
            }
            let (from, number) = (arriving.from, arriving.number);
            if !last {
                arriving.stage = ArrivalStage::AwaitingRecords;
                let pass = migration_message(id, number, MigrationBody::More, cx);
                post_pass(from, pass, cx);
            } else if !arriving.importing {
                self.commit_migration(id, cx, storage, catch_up);
            }
        }
    }

    /// Verifies the durable copy and starts the commit.
    fn commit_migration(&mut self, id: GroupId, cx: &mut Context, storage: &mut Storage, catch_up: &mut CatchUp) {
        let arriving = self.migrations.arriving.get_mut(&id).expect("the caller has seen it");
        let (uid, number) = (arriving.names.uid, arriving.number);
        let whole = arriving.matches_source().then(|| arriving.recoverer.finish(id, uid).ok()).flatten();
        let Some(found) = whole else {
            return self.abort_arrival(
                id,
                number,
                "what was copied is not the same group: this is a bug",
                cx,
                storage,
                catch_up,
            );
        };
        arriving.stage = ArrivalStage::Committing { found: Box::new(found), again_ns: None };
        self.persist_migration(id, cx, catch_up);
    }

    /// Updates the node's `meta` file to name this shard for the group.
    fn persist_migration(&self, id: GroupId, cx: &Context, catch_up: &mut CatchUp) {
        let arriving = &self.migrations.arriving[&id];
        let made = arriving.creation.as_ref().map(|(slot, birth)| (slot.0, birth.clone()));
        let (number, shard, replica) = (arriving.number, cx.shard as u32, arriving.replica.0);
        let moved = MigratedGroup { group: id, made, number, renewed: false, shard, replica };
        let note = std::sync::Arc::clone(self.migrations.write_meta.as_ref().expect("the driver has set it"));
        let note = Box::new(move || note(MigrationUpdate::Moved(moved)));
        catch_up.store_ops().push(StoreOp::Note { group: arriving.idx, note });
    }

    fn arriving_at(&mut self, idx: GroupIdx) -> Option<(GroupId, &mut Arriving)> {
        self.migrations
            .arriving
            .iter_mut()
            .find(|(_, arriving)| arriving.idx == idx)
            .map(|(id, arriving)| (*id, arriving))
    }

    pub(crate) fn on_imported(
        &mut self,
        idx: GroupIdx,
        result: Result<Kept, String>,
        cx: &mut Context,
        groups: &Groups,
        storage: &mut Storage,
        catch_up: &mut CatchUp,
    ) {
        let uid = groups[idx].ids.uid;
        match (self.arriving_at(idx), result) {
            (Some((_, arriving)), Ok(kept)) => (arriving.checkpoint, arriving.importing) = (Some(kept), false),
            (Some((id, arriving)), Err(reason)) => {
                let number = arriving.number;
                self.abort_arrival(
                    id,
                    number,
                    &format!("its checkpoint cannot be copied: {reason}"),
                    cx,
                    storage,
                    catch_up,
                );
            }
            // The migration was aborted in the meantime.
            (None, Ok(kept)) => catch_up.store_ops().push(StoreOp::Remove { uid, slot: kept.slot().0 }),
            (None, Err(_)) => {}
        }
    }

    /// Completes an update of the `meta` file. After an error, the file may hold either version.
    pub(crate) fn on_meta_written(&mut self, idx: GroupIdx, result: Result<(), String>, cx: &mut Context) {
        let now_ns = cx.now_ns;
        let Some((id, arriving)) = self.arriving_at(idx) else { return self.on_meta_deleted(idx, result, cx) };
        let (from, number) = (arriving.from, arriving.number);
        let made = arriving.creation.as_ref().map_or(Slot::ZERO, |(slot, _)| *slot);
        if let Err(reason) = result {
            // Recovery might use either shard, so the only safe step is to retry. The group stays frozen until then.
            mark(Mark::MoveNotedAgain);
            tracing::error!(group = id, reason, "it cannot be noted on which shard a group is: this is tried again");
            if let ArrivalStage::Committing { again_ns, .. } = &mut arriving.stage {
                *again_ns = Some(now_ns + RETRY_NS);
            }
            return;
        }
        cx.placement.put(id, MigratedTo { created_slot: made, shard: cx.shard });
        let pass = migration_message(id, number, MigrationBody::Committed, cx);
        post_pass(from, pass, cx);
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
        let Arriving { idx, from, names, checkpoint, .. } = self.migrations.arriving.remove(&id).expect("it is there");
        storage.forget_records(idx, names.uid);
        if let Some(kept) = checkpoint {
            catch_up.store_ops().push(StoreOp::Remove { uid: names.uid, slot: kept.slot().0 });
        }
        let pass = migration_message(id, number, MigrationBody::Aborted { reason: reason.into() }, cx);
        post_pass(from, pass, cx);
    }
}
