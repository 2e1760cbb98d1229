//! Whether this shard's own log can be trusted: a peer may know of votes that it has lost.

use std::collections::BTreeMap;

use synod_core::Message;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use crate::state::payload::Payload;

/// After a start no vote leaves for this long, unless all peers were met before then.
pub(super) const VOTE_WAIT_NS: u64 = 1_000_000_000;
/// A log to which nothing was written for this long gets a mark at its end.
const QUIET_NS: u64 = 100_000_000;

/// What a shard knows about the end of its log.
#[derive(Debug)]
pub(crate) struct OwnLog {
    /// The log has lost votes: no replica in it may vote again under its id.
    pub(crate) suspect: bool,
    /// Where it ended when this process started.
    pub(super) recovered_end: u64,
    /// Before this time no vote leaves unless all peers have been met: one of them may know that votes were lost.
    pub(super) votes_from_ns: Option<u64>,
    /// When the last frame was started, and whether it was a mark.
    pub(super) quiet_since: (u64, bool),
    /// The last announcement of each group that came before votes could leave, by uid, with its connection.
    deferred: BTreeMap<u128, (u64, Message<Payload>)>,
}

impl OwnLog {
    pub(super) fn ending_at(recovered_end: u64) -> Self {
        Self { suspect: false, recovered_end, votes_from_ns: None, quiet_since: (0, true), deferred: BTreeMap::new() }
    }
}

impl Shard {
    /// Whether votes may leave. After a start they may only once all peers were met or some time has passed, since a peer may
    /// know of votes that this log has lost.
    pub(super) fn may_vote(&mut self) -> bool {
        let Some(from) = self.own_log.votes_from_ns else { return true };
        if self.now_ns >= from || self.peers.iter().all(|peer| peer.met || peer.shard.is_none()) {
            self.own_log.votes_from_ns = None;
        }
        self.own_log.votes_from_ns.is_none()
    }

    /// A message came before votes could leave. An idle group's leader announces itself once per connection: another voter would
    /// find the leader by campaigning, but a witness never does that.
    pub(super) fn defer_announcement(&mut self, uid: u128, peer: usize, message: Message<Payload>) {
        let is_needed = self.is_witness() && !is_any(AnyBug::WitnessesMissTheirLeader);
        if let (true, Message::Commit { .. }, Some(connection)) = (is_needed, &message, self.peers[peer].connection) {
            self.own_log.deferred.insert(uid, (connection, message));
        }
    }

    /// Passes the deferred announcements on, once votes may leave.
    pub(super) fn take_announcements(&mut self) {
        if self.own_log.deferred.is_empty() || !self.may_vote() {
            return;
        }
        for (uid, (connection, message)) in std::mem::take(&mut self.own_log.deferred) {
            let peer = self.peers.iter().position(|peer| peer.connection == Some(connection));
            if let Some((at, peer)) = self.find_uid(uid, None).zip(peer) {
                let member = self.address(at, peer);
                self.act(at, &[], |r, out| r.receive(member, message, out));
            }
        }
    }

    pub(super) fn wait_before_voting(&mut self) {
        self.own_log.votes_from_ns = Some(self.now_ns + VOTE_WAIT_NS);
    }

    /// A peer has seen votes of this replica that rest on its log up to `seen`. What it says at the first contact is about
    /// earlier processes, so what this one has written since does not count.
    pub(super) fn check_own_log(&mut self, node: u64, seen: u64, first: bool) {
        let end = if first { self.own_log.recovered_end } else { self.writer.durable_through() };
        if seen > end && !is(Bug::LogEndIsNotChecked) {
            self.own_log.suspect = true;
            self.fatal = Some(format!(
                "this log ends with frame {end}, and node {node} has seen votes that rest on frame {seen}: the end of \
                 the log is damaged, or the directory is an older copy. These replicas must not vote any more; at the \
                 next start they come back as new ones, and get their votes back from the others"
            ));
        }
    }

    /// A peer has seen votes that rest on a log of an earlier era, beyond what was copied from it.
    pub(super) fn check_past_log(&mut self, node: u64, lost: Option<(u64, u64)>) {
        if let Some((end, seen)) = lost {
            self.own_log.suspect = true;
            self.fatal = Some(format!(
                "this log was copied from one that ended with frame {end}, and node {node} has seen votes that rest on its \
                 frame {seen}: the end of that log was damaged, or the directory was an older copy. These replicas must not \
                 vote any more; at the next start they come back as new ones, and get their votes back from the others"
            ));
        }
    }

    /// A peer's votes rest on its log up to `log_end`: that log must never come back shorter.
    pub(super) fn note_log_end(&mut self, peer: usize, log_end: u64) {
        let peer = &mut self.peers[peer];
        if let Some(shard) = peer.shard.filter(|_| log_end > peer.log_end) {
            peer.log_end = log_end;
            self.seen.note(self.shard.0, (peer.node, shard), peer.log, log_end);
        }
    }

    /// Writes one more frame once the shard has gone quiet. It says that the frame before it is durable, so that a last frame
    /// that has rotted can be told from a torn one.
    pub(super) fn mark_quiet_log(&mut self) {
        let due = self.quiet_mark_ns().is_some_and(|due| self.now_ns >= due);
        if due && self.frames.flying.is_empty() && self.frames.filling.is_empty() {
            self.frames.push_mark();
        }
    }

    /// When that is due, if nothing else is written first.
    pub(super) fn quiet_mark_ns(&self) -> Option<u64> {
        let (since, marked) = self.own_log.quiet_since;
        (!marked).then_some(since + QUIET_NS + 1)
    }
}
