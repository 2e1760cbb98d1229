//! Replays entries to a state machine that is behind the apply state: after a restart, a restore, or a full apply
//! queue.

use synod_core::Body;

use super::Applier;
use crate::api::limits::READ_BYTES_MAX;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::state::group_idx::GroupIdx;

impl Applier {
    /// Replays the log to the state machine until it has caught up with the group's applied index.
    pub(crate) fn replay_to_machine(
        &mut self,
        idx: GroupIdx,
        cx: &mut Context,
        groups: &mut Groups,
        peers: &Peers,
        storage: &mut Storage,
    ) {
        let group = &groups[idx];
        // With apply threads, a migrating group must keep replaying: outcomes are waiting for its state machine.
        let is_paused = group.frozen && !self.scheduler.has_threads();
        let must_wait = group.delivery.replaying || group.checkpoints.is_restore_pending() || is_paused;
        let is_caught_up = group.delivery.machine_next >= group.apply.next_index;
        if !group.role.has_machine() || must_wait || is_caught_up || cx.has_failed() {
            return;
        }
        if !self.has_apply_room(group) {
            return;
        }
        let group = &mut groups[idx];
        if storage.repairs.repair_of_entry(idx, group.delivery.machine_next, group).is_some() {
            group.retention.replay_awaits_repair = true;
            return;
        }
        if group.delivery.machine_next < group.first_index() {
            return on_needed_entries_trimmed(group, cx, peers);
        }
        let start = group.indexes.partition_point(|(_, first)| *first <= group.delivery.machine_next) - 1;
        let (slot, _) = group.indexes.at(start);
        if group.indexes.slots(slot) > 1 {
            return self.reassemble_for_machine(idx, start, groups);
        }
        if slot > group.replica.log().floor() {
            mark(Mark::MachineFromMemory);
            return self.replay_from_memory(idx, start, cx, groups);
        }
        mark(Mark::MachineFromLog);
        group.delivery.replaying = true;
        let (slots, locations) = storage.wal.locations_from(&groups[idx], start, READ_BYTES_MAX);
        storage.wal.read_disk(locations, ReadPurpose::StateMachine { group: idx, slots });
    }

    fn replay_from_memory(&mut self, idx: GroupIdx, start: usize, cx: &mut Context, groups: &mut Groups) {
        for position in start..groups[idx].indexes.len() {
            if !self.has_apply_room(&groups[idx]) {
                return;
            }
            let group = &groups[idx];
            let (slot, first) = group.indexes.at(position);
            if group.indexes.slots(slot) > 1 {
                return self.reassemble_for_machine(idx, position, groups);
            }
            let value = group.replica.log().get(slot).expect("slots above the floor are in memory").value.clone();
            let Body::Batch(payload) = &value.body else { unreachable!("only batches have indexes") };
            payload.with_body(|body| self.deliver_batch(&mut groups[idx], slot, first, body, cx));
        }
    }
}

/// Handles a state machine whose next entry is before the log's start. Skipping the gap would make the replica diverge,
/// so the group fetches a checkpoint. If it cannot, the shard stops, unless the group is ending anyway.
fn on_needed_entries_trimmed(group: &mut Group, cx: &mut Context, peers: &Peers) {
    let id = group.ids.id;
    let next = group.delivery.machine_next;
    let first = group.first_index();
    if group.role.has_checkpoints() && group.is_loading() {
        group.checkpoints.needs_fetch = true;
    } else if group.role.has_checkpoints() && !peers.is_empty() {
        mark(Mark::CheckpointLacks);
        tracing::error!(
            group = id,
            next,
            first,
            "entries that the state machine needs were trimmed, and there is no intact checkpoint: \
             requesting one from the other nodes"
        );
        group.checkpoints.needs_fetch = true;
    } else if group.dropping || group.replica.configuration().is_end() {
        // `dropped` may have deleted the data just before a crash.
    } else if group.role.has_checkpoints() {
        cx.fail(group.describe_missing_state());
    } else {
        cx.fail(format!(
            "the state machine of group {id} needs index {next}, but the log begins at {first}: restore its \
             data from a backup that holds index {} or later",
            first - 1
        ));
    }
}
