//! The first phase of a graceful shutdown, in which a shard is *leaving* but still serves requests.
//!
//! The shard announces the shutdown in its heartbeats, transfers its leaderships, and keeps voting until every peer has
//! consented. A peer pauses proposals in groups whose quorum is leaving, and consents once their in-flight proposals
//! are chosen. So no proposal loses its quorum midway, even if all nodes stop at once.
//!
//! Invariant: the phase ends after [`STALL_NS`] without a successful transfer, and after [`LEAVE_NS_MAX`] in any case.

use std::time::Duration;

use super::evacuation::{Evacuation, TRANSFER_TIMEOUT_NS};
use crate::codec::wire::condition::Condition;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::leadership::Leadership;
use crate::shard::peers::Peers;
use crate::state::peer_idx::PeerIdx;

/// Shutdown proceeds after this long without a successful leadership transfer: enough to try a second successor.
const STALL_NS: u64 = 5 * TRANSFER_TIMEOUT_NS / 2;
const LEAVE_NS_MAX: u64 = 10_000_000_000;
/// The maximum duration of the first phase of a graceful shutdown.
pub(crate) const LEAVE_TIME_MAX: Duration = Duration::from_nanos(LEAVE_NS_MAX);
/// A shutdown announcement expires after this long: either leaders have noticed that the peer is gone, or it kept
/// running.
const ANNOUNCED_NS: u64 = LEAVE_NS_MAX + 3_000_000_000;

/// Receives the number of groups whose leadership was transferred.
pub(crate) type OnLeft = Box<dyn FnOnce(usize) + Send>;

/// The progress of a shard in the first phase of a graceful shutdown.
pub(crate) struct Leaving {
    began_ns: u64,
    progress_ns: u64,
    transferred: usize,
    /// Called when the first phase of shutdown ends; `None` afterwards.
    on_left: Option<OnLeft>,
}

impl Leaving {
    pub(super) fn count_transfer(&mut self, now_ns: u64) {
        self.progress_ns = now_ns;
        self.transferred += 1;
    }
}

impl Leadership {
    pub(crate) fn is_leaving(&self) -> bool {
        self.transfers.leaving.is_some()
    }

    /// Starts the first phase of shutdown. Leadership transfers begin in the next event loop turn.
    pub(crate) fn start_leaving(&mut self, on_left: OnLeft, now_ns: u64) {
        let leaving = Leaving { began_ns: now_ns, progress_ns: now_ns, transferred: 0, on_left: Some(on_left) };
        self.transfers.leaving = Some(leaving);
        self.transfers.evacuation = Evacuation::default();
    }

    /// Ends shutdown's first phase once leaderships are transferred and no peer needs this shard, or on timeout.
    pub(crate) fn step_leaving(&mut self, is_evacuated: bool, cx: &Context, peers: &Peers) {
        let Some(leaving) = &mut self.transfers.leaving else { return };
        if leaving.on_left.is_none() {
            return; // The first phase has ended already.
        }
        let is_needed = peers.iter().any(|peer| peer.is_up() && peer.fitness.is_consent_pending());
        let is_done = is_evacuated && !is_needed;
        let is_late = cx.now_ns >= (leaving.progress_ns + STALL_NS).min(leaving.began_ns + LEAVE_NS_MAX);
        if !is_done && !is_late {
            return;
        }
        let shard = cx.shard;
        let groups = leaving.transferred;
        if !is_evacuated && self.transfers.groups.len() + self.transfers.evacuation.waiting() > 0 {
            tracing::warn!(shard, groups, "leadership transfers timed out: the remaining groups will elect leaders");
        } else if groups > 0 {
            tracing::info!(shard, groups, "transferred leadership before shutdown");
        }
        if let Some(on_left) = leaving.on_left.take() {
            on_left(groups);
        }
    }

    /// Handles the health report in a peer's heartbeat.
    pub(crate) fn on_condition(&mut self, peer: PeerIdx, condition: Condition, cx: &Context, peers: &mut Peers) {
        let fitness = &mut peers[peer].fitness;
        let was_leaving = fitness.is_leaving();
        fitness.update(Some(condition), cx.now_ns);
        if fitness.is_leaving() && !was_leaving {
            self.transfers.peers_leave_until_ns = cx.now_ns + ANNOUNCED_NS;
        }
    }

    /// Whether a group's proposals are paused because its quorum depends on nodes that are stopping or down.
    pub(crate) fn quorum_is_leaving(&self, group: &Group, cx: &Context, peers: &Peers) -> bool {
        cx.now_ns < self.transfers.peers_leave_until_ns
            && peers.staying_voters(group).count() + 1 < group.replica.quorums().phase_2
    }
}
