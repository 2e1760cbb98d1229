//! Who leads and who votes: elections, heartbeats, leases, leadership transfer and membership changes.
//!
//! Invariants:
//! - A replica neither campaigns nor promises another candidate's ballot while its [lease promise](leases) holds,
//!   unless the leader transfers leadership, for which it first gives up its lease.
//! - A group has at most one timer, one leadership transfer and one membership change.
//! - A quiescent group is not checked on maintenance ticks, and its leader sends no announcements.

pub(crate) mod announcements;
pub(crate) mod elections;
pub(crate) mod heartbeats;
pub(crate) mod leases;
pub(crate) mod membership;
pub(crate) mod new_leaders;
pub(crate) mod refusals;
pub(crate) mod resignations;
pub(crate) mod steps;
pub(crate) mod transfer;

use std::collections::{BTreeMap, VecDeque};

use synod_core::{Ballot, Timer};

use super::context::Context;
use super::context::events::Event;
use super::group::Group;
use super::groups::column::Column;
use crate::api::outcome::Epoch;
use crate::state::group_idx::GroupIdx;
use announcements::{ACTIVE_GROUPS_MAX, CommitAnnouncer};
use elections::{Elections, GroupElection, LeaderHistory};
use leases::{ClockDrift, GroupLease};
use membership::PendingChange;
use new_leaders::NewLeaders;
use refusals::Refusals;
use resignations::Resignations;
use transfer::{LeaderTransfer, LeaderTransfers, Preference};

/// A group's entry in a queue of timed work. Entries sort by time first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Wakeup {
    due_ns: u64,
    idx: GroupIdx,
}

/// A shard's state for elections, leases, transfers and membership changes.
#[derive(Default)]
pub(crate) struct Leadership {
    elections: Elections,
    timers: Column<GroupElection>,
    announcers: Column<CommitAnnouncer>,
    histories: Column<LeaderHistory>,
    leases: Column<GroupLease>,
    preferences: Column<Preference>,
    /// Groups that are not [quiescent](announcements) (idle and silent): checked on every maintenance tick.
    active_groups: Vec<GroupIdx>,
    /// Non-quiescent groups that send their commit index round-robin, each with its earliest next time.
    lingering: VecDeque<Wakeup>,
    /// Above this many non-quiescent groups, [`announcements`] uses its policy for many groups.
    active_groups_max: usize,
    changes: BTreeMap<GroupIdx, PendingChange>,
    transfers: LeaderTransfers,
    drift: ClockDrift,
    /// No promise is sent before this time: a lease granted before the restart may still be valid.
    promises_from_ns: u64,
    refusals: Refusals,
    resignations: Resignations,
    pub(crate) new_leaders: NewLeaders,
}

impl Leadership {
    pub(crate) fn new(clock_drift_percent: u64) -> Self {
        Self {
            active_groups_max: ACTIVE_GROUPS_MAX,
            drift: ClockDrift::from_percent(clock_drift_percent),
            ..Self::default()
        }
    }

    /// Drops the state of a removed group, whose election, transfer and membership change are cancelled.
    pub(crate) fn forget_group(&mut self, idx: GroupIdx) {
        self.active_groups.retain(|other| *other != idx);
        self.timers.reset(idx);
        self.announcers.reset(idx);
        self.histories.reset(idx);
        self.leases.reset(idx);
        self.preferences.reset(idx);
    }

    /// Prefetches the state that a leader's slot touches.
    #[inline(always)]
    pub(crate) fn prefetch(&self, idx: GroupIdx) {
        self.timers.prefetch(idx, size_of::<GroupElection>());
        self.announcers.prefetch(idx, 0);
    }

    /// The kind of the timer that was armed last, even if that timer has fired since.
    pub(crate) fn timer(&self, idx: GroupIdx) -> Timer {
        self.timers[idx].timer.kind
    }

    pub(crate) fn has_change(&self, idx: GroupIdx) -> bool {
        self.changes.contains_key(&idx)
    }

    pub(crate) fn transfer(&self, idx: GroupIdx) -> Option<&LeaderTransfer> {
        self.transfers.groups.get(&idx)
    }

    /// Records how long the latest WAL frame took to become durable.
    pub(crate) fn record_sync_time(&mut self, sync_ns: u64) {
        self.elections.sync_ns = sync_ns;
    }

    /// The next election timer or commit announcement. The latter waits for the maintenance tick at `tick_due_ns`.
    pub(crate) fn next_deadline_ns(&self, tick_due_ns: u64) -> u64 {
        let lingering_ns = self.lingering.front().map_or(u64::MAX, |next| tick_due_ns.max(next.due_ns));
        self.elections.next_ns().unwrap_or(u64::MAX).min(lingering_ns)
    }

    /// Whether a group's commit index may still have to be announced.
    pub(crate) fn has_active_groups(&self) -> bool {
        !self.active_groups.is_empty()
    }

    /// Whether leadership work is in progress that needs timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_leaving() || self.elections.has_due() || !self.changes.is_empty() || self.transfers.is_busy()
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn elections(&self) -> &Elections {
        &self.elections
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn limit_elections(&mut self, max: usize) {
        self.elections.max = max;
    }

    /// Forces the commit announcement policy for many active groups, whatever their number.
    #[cfg(feature = "simulation")]
    pub(crate) fn force_many_groups(&mut self) {
        self.active_groups_max = 0;
    }

    /// Reports a leader change to the event listener, if there is one.
    pub(crate) fn report_leader(&mut self, group: &Group, cx: &mut Context) {
        let Some(listener) = &cx.listener else { return };
        // Fast path: no change.
        if self.timers[group.idx].reported_leader == group.replica.leader() {
            return;
        }
        let epoch = leading_ballot(group, cx);
        if self.timers[group.idx].reported_leader == epoch || !group.kind.is_user_group() {
            return;
        }
        let leader = epoch.and_then(|ballot| Some(group.replica.configuration().voter(ballot.member())?.node));
        listener(&Event::LeaderChanged { group: group.ids.id, leader, epoch: epoch.map(Epoch) });
        self.timers[group.idx].reported_leader = epoch;
        self.new_leaders.on_leader_changed(group);
        if leader.is_some() {
            cx.counters.leader_changes += 1;
        }
    }
}

/// The ballot of the group's leader. This node counts as leader only once it accepts proposals.
fn leading_ballot(group: &Group, cx: &Context) -> Option<Ballot> {
    let replica = &group.replica;
    let ballot = replica.leader()?;
    let is_own = replica.configuration().voter(ballot.member()).is_some_and(|voter| voter.node == cx.node);
    if is_own { replica.epoch() } else { Some(ballot) }
}

fn report_configuration(group: &Group, cx: &Context) {
    let Some(listener) = &cx.listener else { return };
    let configuration = group.replica.configuration();
    if !group.kind.is_user_group() {
        return;
    }
    listener(&Event::ConfigurationChanged {
        group: group.ids.id,
        version: configuration.version,
        voters: configuration.voters.iter().map(|voter| voter.node).collect(),
        votes: group.replica.votes(),
    });
}

#[cfg(test)]
mod tests;
