//! Replaces damaged checkpoints, whether a start, a restore, a read for a peer or the scrub has found them.
//!
//! A replica that has its state takes a new checkpoint, and any other fetches one.
//!
//! Invariant: a damaged checkpoint is never used, and stays on disk until an intact one of its slot or a later slot is
//! durable, or its group is removed. Until then it may be the last copy of the state, and mostly readable.

use std::collections::BTreeSet;

use synod_core::Slot;

use super::CatchUp;
use crate::checkpoint::StoreOp;
use crate::checkpoint::format::FormatError;
use crate::checkpoint::store::StartupDamage;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;

/// Identifies a checkpoint. Sorts by group, and then by slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CheckpointKey {
    uid: u128,
    slot: Slot,
}

/// The damage in a shard's checkpoints.
#[derive(Default)]
pub(super) struct CheckpointDamage {
    /// The checkpoints that await their replacement.
    checkpoints: BTreeSet<CheckpointKey>,
    /// The packs that hide a checkpoint of an unknown group.
    packs: usize,
    /// The findings so far.
    found: usize,
    /// The value of `found` when the damaged packs were last rewritten.
    rewritten: usize,
}

impl CheckpointDamage {
    /// A group's damaged checkpoints, up to and including slot `last`.
    fn through(&self, uid: u128, last: Slot) -> impl Iterator<Item = CheckpointKey> {
        self.checkpoints.range(CheckpointKey { uid, slot: Slot::ZERO }..=CheckpointKey { uid, slot: last }).copied()
    }
}

impl CatchUp {
    pub(crate) fn on_startup_damage(&mut self, StartupDamage { checkpoints, packs }: StartupDamage) {
        for name in &packs {
            tracing::error!(name, "a checkpoint pack is damaged: it is kept until every group has its state");
        }
        self.damage.packs = packs.len();
        self.damage.found = packs.len() + checkpoints.len();
        for (uid, slot) in checkpoints {
            self.damage.checkpoints.insert(CheckpointKey { uid, slot });
        }
    }

    /// Whether a checkpoint of slots that the replica has applied must be replaced before the group migrates. A state
    /// machine that is ahead of its log has its state on disk, and can take a checkpoint only after catching up.
    pub(crate) fn awaits_checkpoint_repair(&self, group: &Group) -> bool {
        let uid = group.ids.uid;
        group.delivery.machine_next <= group.apply.next_index
            && self.damage.through(uid, group.apply.entry_boundary()).next().is_some()
    }

    /// Replaces an unreadable checkpoint.
    pub(crate) fn replace_checkpoint(
        &mut self,
        idx: GroupIdx,
        slot: Slot,
        error: &FormatError,
        cx: &Context,
        groups: &mut Groups,
    ) {
        let group = &mut groups[idx];
        // Several reads can fail. A pending restore must not fall back to an older checkpoint, and verifies its own.
        if group.checkpoints.retained.iter().all(|kept| kept.slot() != slot) || group.checkpoints.restore.is_some() {
            return;
        }
        if error.is_damage() {
            self.retire_checkpoint(group, slot, error);
        } else {
            tracing::error!(group = group.ids.id, %slot, %error, "cannot read a checkpoint");
        }
        if group.checkpoints.slot() <= slot {
            self.schedule_checkpoint(&mut groups[idx], cx);
        }
    }

    /// Stops using a damaged checkpoint.
    pub(super) fn retire_checkpoint(&mut self, group: &mut Group, slot: Slot, error: &FormatError) {
        tracing::error!(group = group.ids.id, %slot, %error, "a checkpoint is damaged: it is kept until it is replaced");
        group.checkpoints.retained.retain(|kept| kept.slot() != slot);
        if self.damage.checkpoints.insert(CheckpointKey { uid: group.ids.uid, slot }) {
            self.damage.found += 1;
        }
        self.delete_damaged_checkpoints(group.ids.uid, group.checkpoints.slot());
    }

    /// Deletes the damaged checkpoints that the durable one at `intact` makes obsolete.
    pub(super) fn delete_damaged_checkpoints(&mut self, uid: u128, intact: Slot) {
        for CheckpointKey { slot, .. } in Vec::from_iter(self.damage.through(uid, intact)) {
            tracing::info!(uid = format_args!("{uid:032x}"), %slot, "a damaged checkpoint is no longer needed");
            self.damage.checkpoints.remove(&CheckpointKey { uid, slot });
            // A checkpoint of the same slot has taken the damaged one's place.
            if slot < intact {
                self.checkpoints.ops.push(StoreOp::Remove { uid, slot: slot.0 });
            }
        }
    }

    /// Retries the replacements, and updates the counters. Called about once a second.
    pub(super) fn repair_checkpoints(&mut self, cx: &mut Context, groups: &mut Groups) {
        for CheckpointKey { uid, slot } in self.damage.checkpoints.clone() {
            if let Some(idx) = groups.find_uid(uid).filter(|idx| groups[*idx].apply.entry_boundary() >= slot) {
                self.schedule_checkpoint(&mut groups[idx], cx);
            }
        }
        let damage = &mut self.damage;
        let survives_restart =
            |group: &Group| !group.role.has_checkpoints() || group.restored_index() + 1 >= group.first_index();
        if damage.rewritten < damage.found && damage.checkpoints.is_empty() && groups.iter().all(survives_restart) {
            damage.packs = 0;
            damage.rewritten = damage.found;
            self.checkpoints.ops.push(StoreOp::RewriteDamagedPacks);
        }
        let counters = &mut cx.counters.damage.checkpoint;
        counters.found = damage.found as u64;
        counters.repaired = (damage.found - damage.checkpoints.len() - damage.packs) as u64;
    }
}
