//! Detects that this shard's WAL has lost votes, by comparing its end with what peers have seen.
//!
//! Invariants:
//! - After startup no vote is sent until every peer has connected or [`VOTE_WAIT_NS`] has passed.
//! - The WAL is durable at least up to `recovered_end`.

use std::collections::BTreeMap;

use synod_core::Message;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use crate::state::payload::Payload;

/// How long votes are withheld after startup, unless all peers connect sooner.
pub(super) const VOTE_WAIT_NS: u64 = 1_000_000_000;
/// A marker frame is appended after the WAL has been idle this long.
const QUIET_NS: u64 = 100_000_000;

#[derive(Debug)]
pub(crate) struct OwnLog {
    /// The WAL has lost votes: its replicas must never vote again under their current ids.
    pub(crate) suspect: bool,
    /// The sequence number of the WAL's last frame at startup.
    pub(super) recovered_end: u64,
    /// Votes are withheld until this time, or until all peers have connected.
    pub(super) votes_from_ns: Option<u64>,
    /// When the last frame was submitted, and whether it was a marker.
    pub(super) quiet_since: (u64, bool),
    /// Each group's last commit announcement received while votes were withheld, by uid, with its connection.
    deferred: BTreeMap<u128, (u64, Message<Payload>)>,
}

impl OwnLog {
    pub(super) fn ending_at(recovered_end: u64) -> Self {
        Self { suspect: false, recovered_end, votes_from_ns: None, quiet_since: (0, true), deferred: BTreeMap::new() }
    }
}

impl Shard {
    /// Whether votes may be sent. After startup they are withheld briefly, because a peer may know that this WAL lost
    /// votes.
    pub(super) fn may_vote(&mut self) -> bool {
        let Some(from) = self.own_log.votes_from_ns else { return true };
        if self.now_ns >= from || self.peers.iter().all(|peer| peer.met || peer.shard.is_none()) {
            self.own_log.votes_from_ns = None;
        }
        self.own_log.votes_from_ns.is_none()
    }

    /// Saves a commit announcement received while votes are withheld. An idle leader announces itself only once per
    /// connection. Other voters would discover it by campaigning, but a witness never campaigns.
    pub(super) fn defer_announcement(&mut self, uid: u128, peer: usize, message: Message<Payload>) {
        let is_needed = self.is_witness() && !is_any(AnyBug::WitnessesMissTheirLeader);
        if let (true, Message::Commit { .. }, Some(connection)) = (is_needed, &message, self.peers[peer].connection) {
            self.own_log.deferred.insert(uid, (connection, message));
        }
    }

    /// Delivers the deferred announcements once votes may be sent.
    pub(super) fn take_announcements(&mut self) {
        if self.own_log.deferred.is_empty() || !self.may_vote() {
            return;
        }
        for (uid, (connection, message)) in std::mem::take(&mut self.own_log.deferred) {
            let peer = self.peers.iter().position(|peer| peer.connection == Some(connection));
            if let Some((at, peer)) = self.groups.find_uid(uid).zip(peer) {
                let member = self.address(at, peer);
                self.act(at, &[], |r, out| r.receive(member, message, out));
            }
        }
    }

    pub(super) fn wait_before_voting(&mut self) {
        self.own_log.votes_from_ns = Some(self.now_ns + VOTE_WAIT_NS);
    }

    /// Stops the shard if a peer has seen votes that depend on WAL frame `seen` and the WAL ends earlier. On `first`
    /// contact the peer reports on earlier processes, so frames written since startup do not count.
    pub(super) fn check_own_log(&mut self, node: u64, seen: u64, first: bool) {
        let end = if first { self.own_log.recovered_end } else { self.writer.durable_through() };
        if seen > end && !is(Bug::LogEndIsNotChecked) {
            self.own_log.suspect = true;
            self.fatal = Some(format!(
                "this WAL ends with frame {end}, but node {node} has seen votes that depend on frame {seen}: the tail \
                 of the WAL is damaged, or the data directory is an older copy. These replicas must not vote again. \
                 After a restart they rejoin as new replicas, and become voters once they have caught up"
            ));
        }
    }

    /// Stops the shard if a peer has seen votes from before a resharding that were not copied into this WAL.
    pub(super) fn check_past_log(&mut self, node: u64, lost: Option<(u64, u64)>) {
        if let Some((end, seen)) = lost {
            self.own_log.suspect = true;
            self.fatal = Some(format!(
                "this log was copied from one that ended with frame {end}, but node {node} has seen votes that depend \
                 on frame {seen}: the tail of that WAL was damaged, or the data directory was an older copy. These \
                 replicas must not vote again. After a restart they rejoin as new replicas, and become voters once \
                 they have caught up"
            ));
        }
    }

    /// Records that a peer's votes depend on its WAL up to frame `log_end`: that WAL must never come back shorter.
    pub(super) fn note_log_end(&mut self, peer: usize, log_end: u64) {
        let peer = &mut self.peers[peer];
        if let Some(shard) = peer.shard.filter(|_| log_end > peer.log_end) {
            peer.log_end = log_end;
            self.seen.note(self.shard.0, (peer.node, shard), peer.log, log_end);
        }
    }

    /// Appends a marker frame once the shard is idle. The marker proves that the previous frame was durable, so
    /// recovery can distinguish corruption of that frame from a torn write.
    pub(super) fn mark_quiet_log(&mut self) {
        let due = self.quiet_mark_ns().is_some_and(|due| self.now_ns >= due);
        if due && self.frames.flying.is_empty() && self.frames.filling.is_empty() {
            self.frames.push_mark();
        }
    }

    /// When the marker frame is due, unless another frame is written first.
    pub(super) fn quiet_mark_ns(&self) -> Option<u64> {
        let (since, marked) = self.own_log.quiet_since;
        (!marked).then_some(since + QUIET_NS + 1)
    }
}
