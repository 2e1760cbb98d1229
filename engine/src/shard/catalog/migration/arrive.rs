//! The target shard's side of a migration.

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, Recovered, ReplicaId, Slot};
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use super::{AGAIN_NS, Passing, pass, post_pass};
use crate::api::outcome::GroupId;
use crate::api::shard_map::Away;
use crate::checkpoint::{Kept, StoreOp};
use crate::codec::persist::Summary;
use crate::data_dir::meta::{MovedGroup, Noted};
use crate::marks::{Mark, mark};
use crate::shard::catalog::Catalog;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::GroupNames;
use crate::shard::groups::Groups;
use crate::shard::storage::Storage;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
use crate::state::directory::Birth;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// A dummy location, never read: an incoming group's records are indexed through the WAL frames that hold them.
const NO_PLACE: RecordPlace = RecordPlace { generation: 0, offset: 0, bytes: 0 };

/// An incoming migration.
pub(crate) struct Arriving {
    pub(super) at: GroupIdx,
    pub(super) from: usize,
    pub(super) number: u64,
    pub(super) names: GroupNames,
    /// For a dynamic group: its creation slot and parameters.
    pub(super) made: Option<(Slot, Birth)>,
    pub(super) replica: ReplicaId,
    pub(super) founders: Option<Configuration>,
    /// The group's summary on the source shard.
    pub(super) votes: Summary,
    /// The state that recovery would build from the records received so far.
    pub(super) taken: Recoverer,
    /// The last WAL frame with one of these records.
    pub(super) frame: u64,
    /// The newest segment when the migration began. Older segments hold none of its records.
    pub(super) begins: u64,
    pub(super) stage: ArrivalStage,
    pub(super) checkpoint: Option<Kept>,
    /// The checkpoint is being copied.
    pub(super) importing: bool,
}

pub(crate) enum ArrivalStage {
    /// The received records are being persisted.
    Taking { last: bool },
    /// Waiting for more records.
    Asked,
    /// The copy is durable, and the node's `meta` file is being updated.
    Switching {
        found: Box<(Recovered<Payload>, RecoveredGroup)>,
        /// When to retry a failed update.
        again_ns: Option<u64>,
    },
}

impl Arriving {
    /// Whether recovery would reproduce the group's state on the source shard.
    fn is_whole(&self) -> bool {
        let Some(found) = self.taken.group(self.names.uid) else { return false };
        let votes = found.summary();
        let settled = Summary { apply: votes.apply.settled(), ..votes };
        self.taken.malformed.is_none() && found.hole().is_none() && settled == self.votes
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
        let arriving = self.moves.arriving.get_mut(&id).expect("the caller has seen it");
        arriving.frame = storage.append_migrated(arriving.at, header, body, groups);
        arriving.taken.note(NO_PLACE, header, body);
    }

    pub(super) fn take_records(
        &mut self,
        id: GroupId,
        number: u64,
        records: Vec<(RecordHeader, Vec<u8>)>,
        last: bool,
        groups: &Groups,
        storage: &mut Storage,
    ) {
        let Some(arriving) = self.moves.arriving.get_mut(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        arriving.stage = ArrivalStage::Taking { last };
        for (header, body) in records {
            self.push_arriving(id, &header, &body, groups, storage);
        }
    }

    pub(super) fn step_arrivals(&mut self, cx: &mut Context, storage: &mut Storage, catch_up: &mut CatchUp) {
        let ids: Vec<GroupId> = self.moves.arriving.keys().copied().collect();
        for id in ids {
            let arriving = self.moves.arriving.get_mut(&id).expect("it is one of them");
            if let ArrivalStage::Switching { again_ns, .. } = &mut arriving.stage
                && again_ns.take_if(|again_ns| *again_ns <= cx.now_ns).is_some()
            {
                self.note_arrival(id, cx, catch_up);
                continue;
            }
            let ArrivalStage::Taking { last } = arriving.stage else { continue };
            if !storage.is_durable(arriving.frame) && !is(Bug::GroupsMoveEarly) {
                continue;
            }
            let (from, number) = (arriving.from, arriving.number);
            if !last {
                arriving.stage = ArrivalStage::Asked;
                let pass = pass(id, number, Passing::More, cx);
                post_pass(from, pass, cx);
            } else if !arriving.importing {
                self.switch_group(id, cx, storage, catch_up);
            }
        }
    }

    /// Verifies the durable copy and starts the commit.
    fn switch_group(&mut self, id: GroupId, cx: &mut Context, storage: &mut Storage, catch_up: &mut CatchUp) {
        let arriving = self.moves.arriving.get_mut(&id).expect("the caller has seen it");
        let (uid, number) = (arriving.names.uid, arriving.number);
        let whole = arriving.is_whole().then(|| arriving.taken.finish(id, uid).ok()).flatten();
        let Some(found) = whole else {
            return self.turn_away(
                id,
                number,
                "what was copied is not the same group: this is a bug",
                cx,
                storage,
                catch_up,
            );
        };
        arriving.stage = ArrivalStage::Switching { found: Box::new(found), again_ns: None };
        self.note_arrival(id, cx, catch_up);
    }

    /// Updates the node's `meta` file to name this shard for the group.
    fn note_arrival(&self, id: GroupId, cx: &Context, catch_up: &mut CatchUp) {
        let arriving = &self.moves.arriving[&id];
        let made = arriving.made.as_ref().map(|(slot, birth)| (slot.0, birth.clone()));
        let (number, shard, replica) = (arriving.number, cx.shard as u32, arriving.replica.0);
        let moved = MovedGroup { group: id, made, number, anew: false, shard, replica };
        let note = std::sync::Arc::clone(self.moves.note.as_ref().expect("the driver has set it"));
        let note = Box::new(move || note(Noted::Moved(moved)));
        catch_up.store_ops().push(StoreOp::Note { group: arriving.at, note });
    }

    fn arriving_at(&mut self, at: GroupIdx) -> Option<(GroupId, &mut Arriving)> {
        self.moves.arriving.iter_mut().find(|(_, arriving)| arriving.at == at).map(|(id, arriving)| (*id, arriving))
    }

    pub(crate) fn on_imported(
        &mut self,
        at: GroupIdx,
        result: Result<Kept, String>,
        cx: &mut Context,
        groups: &Groups,
        storage: &mut Storage,
        catch_up: &mut CatchUp,
    ) {
        let uid = groups[at].names.uid;
        match (self.arriving_at(at), result) {
            (Some((_, arriving)), Ok(kept)) => (arriving.checkpoint, arriving.importing) = (Some(kept), false),
            (Some((id, arriving)), Err(reason)) => {
                let number = arriving.number;
                self.turn_away(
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
    pub(crate) fn on_noted(&mut self, at: GroupIdx, result: Result<(), String>, cx: &mut Context) {
        let now_ns = cx.now_ns;
        let Some((id, arriving)) = self.arriving_at(at) else { return self.on_forgotten(at, result, cx) };
        let (from, number) = (arriving.from, arriving.number);
        let made = arriving.made.as_ref().map_or(Slot::ZERO, |(slot, _)| *slot);
        if let Err(reason) = result {
            // Recovery might use either shard, so the only safe step is to retry. The group stays frozen until then.
            mark(Mark::MoveNotedAgain);
            tracing::error!(group = id, reason, "it cannot be noted on which shard a group is: this is tried again");
            if let ArrivalStage::Switching { again_ns, .. } = &mut arriving.stage {
                *again_ns = Some(now_ns + AGAIN_NS);
            }
            return;
        }
        cx.placement.put(id, Away { made, shard: cx.shard });
        let pass = pass(id, number, Passing::Switched, cx);
        post_pass(from, pass, cx);
    }

    /// Aborts an incoming migration, unless the commit has begun.
    pub(super) fn turn_away(
        &mut self,
        id: GroupId,
        number: u64,
        reason: &str,
        cx: &mut Context,
        storage: &mut Storage,
        catch_up: &mut CatchUp,
    ) {
        let Some(arriving) = self.moves.arriving.get(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        if matches!(arriving.stage, ArrivalStage::Switching { .. }) {
            return;
        }
        let Arriving { at, from, names, checkpoint, .. } = self.moves.arriving.remove(&id).expect("it is there");
        storage.forget_records(at, names.uid);
        if let Some(kept) = checkpoint {
            catch_up.store_ops().push(StoreOp::Remove { uid: names.uid, slot: kept.slot().0 });
        }
        let pass = pass(id, number, Passing::GivenUp { reason: reason.into() }, cx);
        post_pass(from, pass, cx);
    }
}
