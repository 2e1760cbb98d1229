//! Detects that this shard's WAL has lost votes, by comparing its end with what peers have seen.
//!
//! Invariants:
//! - After startup no vote is sent until every peer has connected or [`VOTE_WAIT_NS`] has passed.
//! - The WAL is durable at least up to `recovered_end`.

use super::Wal;
use crate::shard::context::Context;
use crate::shard::peers::Peers;

/// How long votes are withheld after startup, unless all peers connect sooner.
pub(crate) const VOTE_WAIT_NS: u64 = 1_000_000_000;
/// After the WAL has been idle this long, an empty marker frame is appended to prove the previous frame durable.
const IDLE_MARKER_NS: u64 = 100_000_000;

/// The end of the WAL at startup, and the votes that wait for peers to confirm it.
#[derive(Debug)]
pub(super) struct WalEnd {
    /// The WAL has lost votes: its replicas must never vote again under their current ids.
    pub(super) lost_votes: bool,
    /// The sequence number of the WAL's last frame at startup.
    pub(super) recovered_end: u64,
    /// The last durable frame with more than a marker or interim summaries. No vote depends on a later one.
    pub(super) essential: u64,
    /// Votes are withheld until this time, or until all peers have connected.
    pub(super) votes_from_ns: Option<u64>,
    /// When the last WAL frame was submitted, if that frame is essential and so needs a marker after it.
    pub(super) unmarked_since_ns: Option<u64>,
}

impl WalEnd {
    pub(super) fn ending_at(recovered_end: u64) -> Self {
        Self {
            lost_votes: false,
            recovered_end,
            essential: recovered_end,
            votes_from_ns: None,
            unmarked_since_ns: None,
        }
    }
}

impl Wal {
    /// Whether the wait after startup is over, in which a peer may report that this WAL lost votes.
    pub(crate) fn has_waited_for_peers(&mut self, cx: &Context, peers: &Peers) -> bool {
        let Some(from) = self.wal_end.votes_from_ns else { return true };
        if cx.now_ns >= from || peers.iter().all(|peer| peer.liveness.has_connected || peer.shard.is_none()) {
            self.wal_end.votes_from_ns = None;
        }
        self.wal_end.votes_from_ns.is_none()
    }

    pub(crate) fn waits_for_peers(&self) -> bool {
        self.wal_end.votes_from_ns.is_some()
    }

    /// Starts withholding votes: see [`Self::has_waited_for_peers`].
    pub(crate) fn wait_before_voting(&mut self, cx: &Context) {
        self.wal_end.votes_from_ns = Some(cx.now_ns + VOTE_WAIT_NS);
    }

    /// Stops the shard if a peer has seen votes that depend on WAL frame `seen` and the WAL ends earlier. On `first`
    /// contact the peer reports on earlier processes, so frames written since startup do not count.
    pub(crate) fn check_own_log(&mut self, node: u64, seen: u64, first: bool, cx: &mut Context) {
        let end = if first { self.wal_end.recovered_end } else { self.writer.durable_through() };
        if seen > end {
            self.wal_end.lost_votes = true;
            cx.fail(format!(
                "this WAL ends with frame {end}, but node {node} has seen votes that depend on frame {seen}: the tail \
                 of the WAL is damaged, or the data directory is an older copy. These replicas must not vote again. \
                 After a restart they rejoin as new replicas, and become voters once they have caught up"
            ));
        }
    }

    /// Stops the shard if a peer has seen votes from before a resharding that were not copied into this WAL.
    pub(crate) fn check_resharded_log(&mut self, node: u64, lost: Option<(u64, u64)>, cx: &mut Context) {
        if let Some((end, seen)) = lost {
            self.wal_end.lost_votes = true;
            cx.fail(format!(
                "this log was copied from one that ended with frame {end}, but node {node} has seen votes that depend \
                 on frame {seen}: the tail of that WAL was damaged, or the data directory was an older copy. These \
                 replicas must not vote again. After a restart they rejoin as new replicas, and become voters once \
                 they have caught up"
            ));
        }
    }

    /// Appends a marker frame once the shard is idle. The marker proves that the previous frame was durable, so
    /// recovery can distinguish corruption of that frame from a torn write.
    pub(crate) fn append_idle_marker(&mut self, cx: &Context) {
        let due = self.idle_marker_due_ns().is_some_and(|due| cx.now_ns >= due);
        if due && self.frames.is_idle() {
            self.frames.push_marker(&self.ledger.grant_sequel());
        }
    }

    /// When the empty marker frame is due, unless another WAL frame is written first.
    pub(crate) fn idle_marker_due_ns(&self) -> Option<u64> {
        self.wal_end.unmarked_since_ns.map(|since_ns| since_ns + IDLE_MARKER_NS + 1)
    }

    #[cfg(test)]
    pub(crate) fn set_recovered_end(&mut self, end: u64) {
        self.wal_end.recovered_end = end;
    }
}
