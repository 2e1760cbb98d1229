//! Commit index announcements. The leader of an idle group sends its commit index until every voter has persisted it.
//! The group is then *quiescent* and sends nothing.
//!
//! Quiescing costs one WAL record per replica and three messages per follower: more than the entries themselves, if
//! many groups are rarely written. Such groups first send only a [`Hint`](synod_core::Hint), and quiesce if they stay
//! idle.
//!
//! While a node is down, none of its groups can quiesce. If there are many, they *linger*: they repeat their
//! announcements round-robin, so the cost does not grow with their number.

use super::heartbeats::MAINTENANCE_TICK_NS;
use super::{Leadership, Wakeup};
use crate::codec::wire;
use crate::marks::{Mark, mark};
use crate::shard::catch_up::learners::notify_learners;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::state::group_idx::GroupIdx;

/// Maintenance ticks between commit index announcements of a group that is not quiescent.
pub(super) const REANNOUNCE_TICKS: u32 = 25;
/// Maintenance ticks without a chosen slot before the leader sends its commit index.
pub(super) const IDLE_TICKS: u32 = 2;
/// Idle maintenance ticks before a group quiesces, on a shard with many active groups.
pub(super) const QUIESCE_TICKS: u32 = 12;
/// A shard that leads more non-quiescent groups than this counts as having many.
pub(super) const ACTIVE_GROUPS_MAX: usize = 100;
/// How many lingering groups announce in one maintenance tick.
pub(super) const LINGERING_PER_TICK: usize = 10;

/// How far a group is from being quiescent: idle, with its commit index persisted by every voter.
#[derive(Default)]
pub(crate) struct CommitAnnouncer {
    /// If the next maintenance tick checks the group: the number of ticks since it was listed.
    pub(super) idle_ticks: Option<u32>,
    /// The number of maintenance ticks that found the group busy.
    pub(super) busy_ticks: u32,
    /// In the shard's list of groups that [linger](self): repeat their commit index round-robin.
    pub(super) lingers: bool,
}

impl Leadership {
    /// Schedules a group for maintenance ticks until it is quiescent, and resets its idle time.
    #[inline]
    pub(crate) fn mark_active(&mut self, idx: GroupIdx) {
        if self.announcers[idx].idle_ticks.replace(0).is_none() {
            self.active_groups.push(idx);
        }
    }

    /// Queues the group's next round-robin commit index announcement.
    pub(super) fn linger(&mut self, idx: GroupIdx, cx: &Context) {
        if self.announcers[idx].lingers {
            return;
        }
        self.announcers[idx].lingers = true;
        let due_ns = cx.now_ns + u64::from(REANNOUNCE_TICKS) * MAINTENANCE_TICK_NS;
        self.lingering.push_back(Wakeup { due_ns, idx });
    }

    /// Called on a voter's response: a group that can now quiesce skips the round-robin announcement queue.
    pub(crate) fn end_lingering(&mut self, idx: GroupIdx, groups: &Groups) {
        let group = &groups[idx];
        if self.announcers[idx].lingers
            && self.announcers[idx].idle_ticks.is_none()
            && group.replica.low() == group.replica.log().chosen()
        {
            self.mark_active(idx);
        }
    }
}

/// Sends the commit index as a hint, which followers do not persist.
pub(crate) fn send_hint(group: &Group, peers: &mut Peers) {
    let Some(hint) = group.replica.hint() else { return };
    if group.frozen {
        return;
    }
    mark(Mark::HintSent);
    let uid = group.ids.uid;
    for member in group.replica.members() {
        if let Some(peer) = peers.peer_of(group, *member) {
            peers[peer].push_control(|out| wire::append_hint(out, uid, hint));
        }
    }
    notify_learners(group, peers);
}
