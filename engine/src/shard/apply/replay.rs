//! Replays entries to a state machine that is behind the apply state: after a restart, a restore, or a full apply
//! queue.

use synod_core::Body;

use super::Applier;
use crate::api::limits::READ_BYTES_MAX;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::request::Purpose;
use crate::shard::storage::Storage;
use crate::state::group_idx::GroupIdx;

impl Applier {
    /// Replays the log to the state machine until it has caught up with the group's applied index.
    pub(crate) fn feed_machine(
        &mut self,
        at: GroupIdx,
        cx: &mut Context,
        groups: &mut Groups,
        peers: &Peers,
        storage: &mut Storage,
    ) {
        let group = &groups[at];
        // With apply threads, a frozen group must keep replaying: outcomes are waiting for its state machine.
        let is_paused = group.still && !self.feeding.has_threads();
        let waits =
            group.delivery.feeding || group.checkpoints.restore().is_some() || group.checkpoints.away || is_paused;
        let has_all = group.delivery.machine_next >= group.apply.next_index;
        if !group.has_machine() || waits || has_all || cx.has_failed() || !self.may_hand_over(at, groups) {
            return;
        }
        let group = &mut groups[at];
        if group.delivery.machine_next < group.first_index() {
            let (id, next, first) = (group.names.id, group.delivery.machine_next, group.first_index());
            if group.checkpoints.taken && !peers.is_empty() {
                mark(Mark::CheckpointLacks);
                tracing::error!(
                    group = id,
                    next,
                    first,
                    "entries that the state machine needs were trimmed, and there is no intact checkpoint: \
                     requesting one from the other nodes"
                );
                group.checkpoints.lacks = true;
            } else {
                cx.fail(format!(
                    "the state machine of group {id} needs index {next}, but the log begins at {first}: restore its data \
                     from a backup that holds index {} or later",
                    first - 1
                ));
            }
            return;
        }
        let start = group.indexes.partition_point(|(_, first)| *first <= group.delivery.machine_next) - 1;
        let (slot, _) = group.indexes[start];
        if group.indexes.slots(slot) > 1 {
            return self.gather_for_machine(at, start, groups);
        }
        if slot > group.replica.log().floor() {
            mark(Mark::MachineFromMemory);
            self.feed_from_memory(at, start, cx, groups);
            return;
        }
        mark(Mark::MachineFromLog);
        group.delivery.feeding = true;
        let (slots, places) = storage.places_from(&groups[at], start, READ_BYTES_MAX);
        storage.read_disk(places, Purpose::Machine { group: at, slots });
    }

    fn feed_from_memory(&mut self, at: GroupIdx, start: usize, cx: &mut Context, groups: &mut Groups) {
        for place in start..groups[at].indexes.len() {
            if !self.may_hand_over(at, groups) {
                return;
            }
            let group = &groups[at];
            let (slot, first) = group.indexes[place];
            if group.indexes.slots(slot) > 1 {
                return self.gather_for_machine(at, place, groups);
            }
            let value = group.replica.log().get(slot).expect("slots above the floor are in memory").value.clone();
            let Body::Batch(payload) = &value.body else { unreachable!("only batches have indexes") };
            payload.with_body(|body| self.hand_over(at, slot, first, body, cx, groups));
        }
    }
}
