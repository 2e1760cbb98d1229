//! Commit index announcements. The leader of an idle group sends its commit index until every voter has persisted it.
//! The group is then *quiescent* and sends nothing.
//!
//! Quiescing costs one WAL record per replica and three messages per follower: more than the entries themselves, if
//! many groups are rarely written. Such groups first send only a [`Hint`](synod_core::Hint), and quiesce if they stay
//! idle.
//!
//! While a node is down, none of its groups can quiesce. If there are many, they *linger*: they repeat their
//! announcements round-robin, so the cost does not grow with their number.

use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use super::pulse::BEAT_NS;
use crate::codec::wire;
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;

/// Maintenance ticks between announcements of a group that is not quiescent.
const ANNOUNCE_AGAIN_BEATS: u32 = 25;
/// Maintenance ticks without a chosen slot before the leader sends its commit index.
const PAUSE_BEATS: u32 = 2;
/// Idle maintenance ticks before a group quiesces, on a shard with many active groups.
const SETTLE_BEATS: u32 = 12;
/// A shard with more non-quiescent groups than this counts as having many.
pub(super) const UNSETTLED_MAX: usize = 250;

impl Shard {
    /// Schedules a group for maintenance ticks until it is quiescent, and resets its idle time.
    pub(super) fn beat(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        match &mut group.beats {
            Some(beats) => *beats = 0,
            None => {
                group.beats = Some(0);
                self.beating.push(at);
            }
        }
    }

    /// Called on each maintenance tick.
    pub(super) fn announce(&mut self) {
        let are_many = self.beating.len() + self.lingering.len() > self.unsettled_max;
        let settle_beats = if are_many && !is_any(AnyBug::PausesAreRecorded) { SETTLE_BEATS } else { PAUSE_BEATS };
        let rolled = std::mem::take(&mut self.rolled);
        self.prefetch_beating();
        let mut beating = std::mem::take(&mut self.beating);
        beating.retain(|at| {
            let group = &mut self.groups[*at];
            let Some(beats) = &mut group.beats else { return false };
            *beats += 1;
            let (beats, pauses) = (*beats, *beats == PAUSE_BEATS);
            if beats >= PAUSE_BEATS && !group.replica.leads() {
                group.beats = None;
                return false;
            }
            if beats < settle_beats {
                // A busy group's Accepts carry the commit index, but not the watermark that all voters have persisted.
                // The voters need that watermark to trim their logs.
                group.busy_beats += 1;
                // Staggered by group: announcing all at once would delay commits.
                let turn = group.busy_beats.wrapping_add(if are_many { at.position() as u32 } else { 0 });
                let due = rolled || turn.is_multiple_of(ANNOUNCE_AGAIN_BEATS);
                if due && !is(Bug::BusyGroupsAreNotTold) {
                    self.act(*at, &[], |r, out| {
                        r.heartbeat(false, out);
                    });
                    self.tell_learners(*at);
                } else if pauses && !group.dirty {
                    self.send_hint(*at);
                }
                return true;
            }
            let again = beats.is_multiple_of(ANNOUNCE_AGAIN_BEATS);
            let is_drained = group.replica.log().last() == group.replica.log().chosen();
            if again && are_many && is_drained && !is_any(AnyBug::GroupsNeverLinger) {
                group.beats = None;
                self.linger(*at);
                return false;
            }
            let mut settled = false;
            self.act(*at, &[], |r, out| settled = r.heartbeat(again, out));
            if pauses || beats == settle_beats {
                self.tell_learners(*at);
            }
            if settled {
                self.groups[*at].beats = None;
                self.tell_last_chain(*at);
            }
            !settled
        });
        beating.append(&mut self.beating);
        self.beating = beating;
        self.announce_lingering();
    }

    fn send_hint(&mut self, at: GroupIdx) {
        let group = &self.groups[at];
        let Some(hint) = group.replica.hint().filter(|_| !group.still) else { return };
        mark(Mark::HintSent);
        let (uid, now_us) = (group.names.uid, self.now_us());
        for voter in 0..group.replica.members().len() {
            if let Some(peer) = self.peer_of(at, self.groups[at].replica.members()[voter]) {
                self.peers[peer].push_control(|out| wire::append_hint(out, uid, hint), now_us);
            }
        }
        self.tell_learners(at);
    }

    fn linger(&mut self, at: GroupIdx) {
        if !std::mem::replace(&mut self.groups[at].lingers, true) {
            self.lingering.push_back((self.now_ns + u64::from(ANNOUNCE_AGAIN_BEATS) * BEAT_NS, at));
        }
    }

    fn announce_lingering(&mut self) {
        for _ in 0..UNSETTLED_MAX / ANNOUNCE_AGAIN_BEATS as usize {
            let Some(&(_, at)) = self.lingering.front().filter(|(due_ns, _)| *due_ns <= self.now_ns) else { return };
            self.lingering.pop_front();
            let group = &mut self.groups[at];
            // The group was removed or is active again.
            if !std::mem::take(&mut group.lingers) || group.beats.is_some() {
                continue;
            }
            let mut settled = false;
            self.act(at, &[], |r, out| settled = r.heartbeat(true, out));
            if settled { self.tell_last_chain(at) } else { self.linger(at) }
        }
    }

    /// Called on a voter's response: a lingering group that can now quiesce skips the queue.
    pub(super) fn end_lingering(&mut self, at: GroupIdx) {
        let group = &self.groups[at];
        if group.lingers && group.beats.is_none() && group.replica.low() == group.replica.log().chosen() {
            self.beat(at);
        }
    }
}
