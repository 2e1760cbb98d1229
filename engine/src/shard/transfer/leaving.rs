//! The first phase of a graceful shutdown, in which a shard is *leaving* but still serves requests.
//!
//! The shard announces the shutdown in its heartbeats, transfers its leaderships, and keeps voting until every peer has
//! released it. A peer pauses proposals in groups whose quorum is leaving, and releases the shard once their in-flight
//! proposals are chosen. So no proposal loses its quorum midway, even if all nodes stop at once.
//!
//! Invariant: the phase ends after [`STALL_NS`] without a successful transfer, and after [`LEAVE_NS_MAX`] in any case.

use std::time::Duration;

use synod_core::planted::{AnyBug, is_any};

use super::evacuation::TRY_NS;
use crate::api::outcome::Rejection;
use crate::codec::wire::condition::Condition;
use crate::shard::{STOP_NS, Shard};
use crate::state::group_idx::GroupIdx;

/// Long enough to try a second successor.
const STALL_NS: u64 = 5 * TRY_NS / 2;
const LEAVE_NS_MAX: u64 = 10_000_000_000;
/// The maximum duration of this phase.
pub(crate) const LEAVE_TIME_MAX: Duration = Duration::from_nanos(LEAVE_NS_MAX);
/// A shutdown announcement expires after this long: either leaders have noticed that the peer is gone, or it kept
/// running.
const ANNOUNCED_NS: u64 = LEAVE_NS_MAX + 3_000_000_000;

/// Receives the number of groups that were transferred.
pub(crate) type OnLeft = Box<dyn FnOnce(usize) + Send>;

/// The progress of a shard that is leaving.
pub(super) struct Leaving {
    began_ns: u64,
    progress_ns: u64,
    transferred: usize,
    /// `None` once the phase has ended.
    on_left: Option<OnLeft>,
}

impl Leaving {
    pub(super) fn count_transfer(&mut self, now_ns: u64) {
        self.progress_ns = now_ns;
        self.transferred += 1;
    }
}

impl Shard {
    /// Starts a graceful shutdown. `on_left` is called when the phase ends.
    pub(crate) fn begin_leaving(&mut self, on_left: OnLeft) {
        let now_ns = self.now_ns;
        self.transfers.leaving =
            Some(Leaving { began_ns: now_ns, progress_ns: now_ns, transferred: 0, on_left: Some(on_left) });
        self.transfers.evacuation.restart();
        if self.started {
            (0..self.peers.len()).for_each(|peer| self.send_heartbeat(peer));
        }
    }

    pub(in crate::shard) fn is_leaving(&self) -> bool {
        self.transfers.leaving.is_some()
    }

    /// Ends the phase once the groups are transferred and the peers have released this shard, or on timeout.
    pub(super) fn step_leaving(&mut self, is_evacuated: bool) {
        let Some(leaving) = self.transfers.leaving.as_mut().filter(|leaving| leaving.on_left.is_some()) else { return };
        let is_needed = self.peers.iter().any(|peer| peer.is_up() && peer.fitness.is_consent_due());
        let is_done = is_evacuated && (!is_needed || is_any(AnyBug::VotersLeaveUnasked));
        let is_late = self.now_ns >= (leaving.progress_ns + STALL_NS).min(leaving.began_ns + LEAVE_NS_MAX);
        if !is_done && (!is_late || is_any(AnyBug::StopsWaitForEver)) {
            return;
        }
        let (shard, groups) = (self.shard.0, leaving.transferred);
        if !is_evacuated && self.transfers.groups.len() + self.transfers.evacuation.waiting() > 0 {
            tracing::warn!(shard, groups, "not all groups were handed over in time: the others will elect a leader");
        } else if groups > 0 {
            tracing::info!(shard, groups, "groups were handed over before the stop");
        }
        leaving.on_left.take().into_iter().for_each(|on_left| on_left(groups));
    }

    // ---- peers that are leaving ----

    /// Handles the health report in a peer's heartbeat.
    pub(in crate::shard) fn on_condition(&mut self, peer: usize, condition: Option<Condition>) {
        let fitness = &mut self.peers[peer].fitness;
        let was_leaving = fitness.is_leaving();
        fitness.update(condition, self.now_ns);
        if fitness.is_leaving() && !was_leaving {
            self.transfers.peers_leave_until_ns = self.now_ns + ANNOUNCED_NS;
        }
    }

    /// A group's other voters that are up and have not announced a stop.
    pub(super) fn staying_voters(&self, at: GroupIdx) -> impl Iterator<Item = usize> {
        let voters = self.groups[at].replica.members().iter();
        let peers = voters.filter_map(move |member| self.peer_of(at, *member));
        peers.filter(|peer| self.peers[*peer].is_up() && !self.peers[*peer].fitness.is_leaving())
    }

    /// Whether a group's proposals are paused because its quorum depends on nodes that are leaving or down.
    pub(in crate::shard) fn quorum_is_leaving(&self, at: GroupIdx) -> bool {
        self.now_ns < self.transfers.peers_leave_until_ns
            && self.staying_voters(at).count() + 1 < self.groups[at].replica.quorums().phase_2
    }

    /// Releases leaving peers once no in-flight proposal or transfer needs them. Called once a turn.
    pub(super) fn release_peers(&mut self) {
        if self.now_ns >= self.transfers.peers_leave_until_ns {
            return;
        }
        for peer in 0..self.peers.len() {
            let fitness = &self.peers[peer].fitness;
            if !fitness.is_leaving() || fitness.is_released() || !self.peers[peer].is_up() {
                continue;
            }
            let is_successor = |at: &GroupIdx| self.groups[*at].transfer.as_ref().is_some_and(|of| of.peer == peer);
            let needs_vote = |at: GroupIdx| !self.groups[at].pending.is_empty() && self.quorum_is_leaving(at);
            if !self.transfers.groups.iter().any(is_successor) && !self.groups.indexes().any(needs_vote) {
                self.peers[peer].fitness.release();
                self.send_heartbeat(peer);
            }
        }
    }

    /// Rejects a stopping shard's queued proposals that might not be chosen before the shutdown times out: once
    /// proposed, their outcomes would be unknown. Called once a turn.
    pub(super) fn reject_late_proposals(&mut self) {
        if self.stopping {
            let is_late =
                |at: &GroupIdx| self.now_ns >= self.stop.began_ns + STOP_NS / 2 || self.quorum_is_leaving(*at);
            let late: Vec<GroupIdx> = self.proposals.dirty.iter().copied().filter(is_late).collect();
            late.into_iter().for_each(|at| self.reject_open(at, Rejection::Stopping));
        }
    }
}
