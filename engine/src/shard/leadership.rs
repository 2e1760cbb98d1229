//! Who leads and who votes: elections, heartbeats, leases, leadership transfer and membership changes.

pub(crate) mod announcements;
pub(crate) mod elections;
pub(crate) mod heartbeats;
pub(crate) mod leases;
pub(crate) mod membership;
pub(crate) mod refusals;
pub(crate) mod steps;
pub(crate) mod transfer;

use std::collections::VecDeque;

use synod_core::Ballot;

use super::context::Context;
use super::context::events::Event;
use super::group::Group;
use crate::api::outcome::Epoch;
use crate::state::group_idx::GroupIdx;
use announcements::UNSETTLED_MAX;
use elections::Elections;
use leases::Drift;
use refusals::Refusals;
use transfer::Transfers;

pub(crate) struct Leadership {
    elections: Elections,
    /// Groups that are not [quiescent](announcements): those checked on every maintenance tick, and those with a
    /// deadline.
    beating: Vec<GroupIdx>,
    lingering: VecDeque<(u64, GroupIdx)>,
    /// Above this many non-quiescent groups, [`announcements`] uses its policy for many groups.
    unsettled_max: usize,
    /// Groups with a membership change in progress.
    changing: Vec<GroupIdx>,
    transfers: Transfers,
    drift: Drift,
    /// No promise is sent before this time: a lease granted before the restart may still be valid.
    promises_from_ns: u64,
    refusals: Refusals,
}

impl Leadership {
    pub(crate) fn new(clock_drift_percent: u64) -> Self {
        Self {
            elections: Elections::default(),
            transfers: Transfers::default(),
            beating: Vec::new(),
            lingering: VecDeque::new(),
            unsettled_max: UNSETTLED_MAX,
            changing: Vec::new(),
            promises_from_ns: 0,
            drift: Drift::of_percent(clock_drift_percent),
            refusals: Refusals::default(),
        }
    }

    /// Records how long the latest WAL frame took to become durable.
    pub(crate) fn note_sync(&mut self, sync_ns: u64) {
        self.elections.write_ns = sync_ns;
    }

    /// The next election timer or announcement. Announcements wait for the maintenance tick at `beat_due_ns`.
    pub(crate) fn next_deadline_ns(&self, beat_due_ns: u64) -> impl Iterator<Item = u64> {
        self.elections.next_ns().into_iter().chain(self.lingering.front().map(|(due_ns, _)| beat_due_ns.max(*due_ns)))
    }

    /// Whether work is in progress that needs the shard's clock.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_leaving()
            || !self.beating.is_empty()
            || self.elections.is_any_due()
            || !self.changing.is_empty()
            || self.transfers.is_any()
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn elections(&self) -> &Elections {
        &self.elections
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn limit_elections(&mut self, max: usize) {
        self.elections.max = max;
    }

    /// Treats any number of groups that are not quiescent as many.
    #[cfg(feature = "simulation")]
    pub(crate) fn crowd(&mut self) {
        self.unsettled_max = 0;
    }
}

/// Reports a leader change to the listener, if there is one.
pub(crate) fn tell_leader(group: &mut Group, cx: &mut Context) {
    let Some(listener) = &cx.events else { return };
    // Fast path: no change.
    if group.election.told_leader == group.replica.leader() {
        return;
    }
    let epoch = leading_ballot(group, cx);
    if group.election.told_leader == epoch || !group.kind.is_visible() {
        return;
    }
    let leader = epoch.and_then(|ballot| Some(group.replica.configuration().voter(ballot.member)?.node));
    listener(&Event::LeaderChanged { group: group.names.id, leader, epoch: epoch.map(Epoch) });
    group.election.told_leader = epoch;
    cx.measures.leader_changes += u64::from(leader.is_some());
}

/// The ballot of the group's leader. This node counts as leader only once it accepts proposals.
fn leading_ballot(group: &Group, cx: &Context) -> Option<Ballot> {
    let replica = &group.replica;
    let ballot = replica.leader()?;
    let own = replica.configuration().voter(ballot.member).is_some_and(|voter| voter.node == cx.node);
    if own { replica.epoch() } else { Some(ballot) }
}

fn tell_configuration(group: &Group, cx: &Context) {
    let Some(listener) = &cx.events else { return };
    let configuration = group.replica.configuration();
    if !group.kind.is_visible() {
        return;
    }
    listener(&Event::ConfigurationChanged {
        group: group.names.id,
        version: configuration.version,
        voters: configuration.voters.iter().map(|voter| voter.node).collect(),
        votes: group.replica.votes(),
    });
}
