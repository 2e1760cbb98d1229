//! Timers that decide when idle sessions expire.
//!
//! Once per idle timeout, the leader records its applied slot. A session whose last use is no later than the slot
//! recorded one timeout ago has been idle throughout; a single log entry expires all such sessions. A group gets at
//! most one such entry per timeout, and none if nothing is due, so idle groups stay quiescent.
//!
//! A session that meets backpressure is not idle, but leaves no trace in the log. So the leader lowers the recorded slot
//! below that session's last use.
//!
//! Invariants:
//! - Only log entries end sessions. The clock decides only when such an entry is proposed.
//! - A group has at most one expiry timer, and that timer is in both `timers` and `due`.

use std::collections::{BTreeSet, HashMap};

use synod_core::Slot;

use super::request_expiry::RequestExpiry;
use crate::api::keep::Retention;
use crate::config::Config;
use crate::shard::group::Group;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::{BatchKind, KindFields};
use crate::state::sessions::ids::SessionId;

/// A session or retention command from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SessionRequest {
    Open,
    Close(SessionId),
    /// Sets the log's retention.
    Keep(Retention),
}

/// The applied slot when a group's expiry timer started, and when the timer fires.
#[derive(Clone, Copy, Debug)]
struct ExpiryTimer {
    slot: Slot,
    due_ns: u64,
}

/// Expiry timers for sessions and request ids.
#[derive(Debug)]
pub(crate) struct Expiry {
    pub(super) sessions_max: u64,
    pub(super) sessions: ExpiryTimers,
    pub(crate) requests: RequestExpiry,
}

impl Expiry {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            sessions_max: config.sessions_max as u64,
            sessions: ExpiryTimers::new(config.session_idle_seconds),
            requests: RequestExpiry::new(config.request_id_seconds),
        }
    }

    /// Called when a group applies a session command in `slot`.
    pub(crate) fn on_session_command(&mut self, idx: GroupIdx, slot: Slot, now_ns: u64) {
        self.sessions.start_if_stopped(idx, slot, now_ns);
    }

    /// Called when this node becomes a group's leader.
    pub(crate) fn on_leadership(&mut self, idx: GroupIdx, state: &ApplyState, now_ns: u64) {
        self.sessions.restart(idx, state.slot, now_ns);
        self.requests.cover(idx, state, now_ns);
    }

    /// Keeps the session of a rejected batch from the group's next expiry. Its id has the client's form.
    pub(super) fn spare_session(&mut self, group: &Group, kind_fields: Option<KindFields>) {
        if let Some(BatchKind::Session { session, .. } | BatchKind::Conditional { session, .. }) =
            group.convert_session_id(kind_fields).map(BatchKind::of)
            && let Some(used) = group.apply.sessions.last_use(session)
            && let Some(timer) = self.sessions.timers.get_mut(&group.idx)
        {
            timer.slot = timer.slot.min(used.prev());
        }
    }

    pub(crate) fn forget(&mut self, idx: GroupIdx) {
        self.sessions.forget(idx);
        self.requests.forget(idx);
    }
}

/// One expiry timer per group.
#[derive(Debug)]
pub(crate) struct ExpiryTimers {
    idle_ns: u64,
    timers: HashMap<GroupIdx, ExpiryTimer>,
    /// The groups in `timers`, ordered by deadline.
    due: BTreeSet<(u64, GroupIdx)>,
}

impl ExpiryTimers {
    pub(crate) fn new(idle_seconds: u64) -> Self {
        Self { idle_ns: idle_seconds.saturating_mul(1_000_000_000), timers: HashMap::new(), due: BTreeSet::new() }
    }

    /// Starts the group's expiry timer, unless it is running.
    pub(super) fn start_if_stopped(&mut self, idx: GroupIdx, slot: Slot, now_ns: u64) {
        if !self.timers.contains_key(&idx) {
            self.restart(idx, slot, now_ns);
        }
    }

    /// Starts or restarts the group's expiry timer.
    pub(crate) fn restart(&mut self, idx: GroupIdx, slot: Slot, now_ns: u64) {
        let timer = ExpiryTimer { slot, due_ns: now_ns.saturating_add(self.idle_ns) };
        self.forget(idx);
        self.timers.insert(idx, timer);
        self.due.insert((timer.due_ns, idx));
        assert_eq!(self.timers.len(), self.due.len());
    }

    pub(crate) fn forget(&mut self, idx: GroupIdx) {
        if let Some(timer) = self.timers.remove(&idx) {
            debug_assert!(self.due.contains(&(timer.due_ns, idx)));
            self.due.remove(&(timer.due_ns, idx));
        }
    }

    /// The first group whose timer has fired, and its applied slot when that timer started.
    pub(super) fn first_due(&self, now_ns: u64) -> Option<(GroupIdx, Slot)> {
        let (_, idx) = self.due.first().filter(|(due_ns, _)| *due_ns <= now_ns)?;
        Some((*idx, self.timers[idx].slot))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_due_once_in_an_idle_time() {
        let mut expiry = ExpiryTimers::new(1);
        expiry.start_if_stopped(GroupIdx::new(3), Slot(5), 100);
        expiry.start_if_stopped(GroupIdx::new(3), Slot(6), 200);
        assert_eq!(expiry.first_due(1_000_000_099), None);
        assert_eq!(expiry.first_due(1_000_000_100), Some((GroupIdx::new(3), Slot(5))));
        expiry.restart(GroupIdx::new(3), Slot(9), 1_000_000_100);
        assert_eq!(expiry.first_due(2_000_000_099), None);
        assert_eq!(expiry.first_due(2_000_000_100), Some((GroupIdx::new(3), Slot(9))));
        expiry.forget(GroupIdx::new(3));
        assert_eq!(expiry.first_due(u64::MAX), None);
        assert!(expiry.due.is_empty());
    }

    #[test]
    fn a_change_of_leader_counts_anew() {
        let mut expiry = ExpiryTimers::new(1);
        expiry.start_if_stopped(GroupIdx::new(3), Slot(5), 100);
        expiry.restart(GroupIdx::new(3), Slot(7), 900_000_000);
        assert_eq!(expiry.first_due(1_100_000_000), None);
        assert_eq!(expiry.first_due(1_900_000_000), Some((GroupIdx::new(3), Slot(7))));
        assert_eq!(expiry.due.len(), 1);
    }
}
