//! Reports when a new leader's state machine has applied the entries of all earlier leaders.
//!
//! Invariant: an epoch is reported at most once, and only while this node leads in it.

use crate::api::outcome::Epoch;
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::groups::Groups;

struct NewLeader {
    uid: u128,
    epoch: Epoch,
    /// Follows the earlier leaders' entries. It is fixed, since under load a state machine never reaches the log's end.
    next_index: Option<u64>,
}

/// The leaderships whose [`Event::LeaderReady`] is still to come.
#[derive(Default)]
pub(crate) struct NewLeaders(Vec<NewLeader>);

impl NewLeaders {
    pub(super) fn on_leader_changed(&mut self, group: &Group) {
        if let Some(epoch) = group.epoch() {
            self.0.push(NewLeader { uid: group.ids.uid, epoch, next_index: None });
        }
    }

    /// Emits the events that are due. Called once per event loop turn.
    pub(crate) fn report_ready(&mut self, cx: &Context, groups: &Groups) {
        self.0.retain_mut(|NewLeader { uid, epoch, next_index }| {
            let Some(idx) = groups.find_uid(*uid) else { return false };
            let group = &groups[idx];
            if group.epoch() != Some(*epoch) {
                return false;
            }
            if group.has_chosen_slots {
                return true;
            }
            let ready_at = *next_index.get_or_insert(group.apply.next_index);
            let is_behind = group.applied_next() < ready_at;
            let waits = group.role.has_machine() && (is_behind || group.checkpoints.restoring || group.lacks_state());
            if !waits {
                cx.emit_event(Event::LeaderReady { group: group.ids.id, epoch: *epoch });
            }
            waits
        });
    }
}
