//! Proposes session commands for clients, and expires idle sessions and old request ids.
//!
//! Once per idle timeout, the leader records its applied slot. A session whose last use is no later than the slot
//! recorded one timeout ago has been idle throughout; a single log entry expires all such sessions. A group gets at
//! most one such entry per timeout, and none if nothing is due, so idle groups stay quiescent. Request ids expire in
//! the same way, with their own timeout.
//!
//! Invariants:
//! - Only log entries end sessions. The clock decides only when such an entry is proposed.
//! - A group has at most one expiry timer of each kind, and that timer is in both `timers` and `due`.

use std::collections::{BTreeSet, HashMap};

use synod_core::Slot;

use super::Shard;
use super::group::{Reply, Run};
use crate::api::batch::Entries;
use crate::api::keep::Keep;
use crate::api::limits::SESSION_BYTES;
use crate::api::outcome::{Overload, Rejection};
use crate::config::Config;
use crate::state::group_idx::GroupIdx;
use crate::state::sessions::command::Command;

/// A session or retention command from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    Open,
    Close(u64),
    /// Sets the log's retention.
    Keep(Keep),
}

/// The applied slot when a group's timer started, and when the timer fires.
#[derive(Clone, Copy, Debug)]
struct Noted {
    slot: Slot,
    due_ns: u64,
}

/// Expiry timers for sessions and request ids.
#[derive(Debug)]
pub(crate) struct Expiry {
    sessions_max: u64,
    sessions: Periods,
    /// Uses the clock in `running`.
    requests: Periods,
    running: RunningTime,
}

/// A clock that advances only while the shard is running. A request whose id expires early may be applied twice, so
/// neither a clock jump nor a process pause (with retries waiting in the sockets) may count.
#[derive(Debug, Default)]
struct RunningTime {
    ns: u64,
    last_tick_ns: u64,
}

impl RunningTime {
    /// Far longer than the tick interval.
    const STEP_NS_MAX: u64 = 500_000_000;

    fn tick(&mut self, now_ns: u64) -> u64 {
        self.ns += now_ns.saturating_sub(self.last_tick_ns).min(Self::STEP_NS_MAX);
        self.last_tick_ns = now_ns;
        self.ns
    }
}

impl Expiry {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            sessions_max: config.sessions_max as u64,
            sessions: Periods::new(config.session_idle_seconds),
            requests: Periods::new(config.request_id_seconds),
            running: RunningTime::default(),
        }
    }

    /// Called when a group applies a session command in `slot`.
    pub(super) fn note_session(&mut self, at: GroupIdx, slot: Slot, now_ns: u64) {
        self.sessions.note(at, slot, now_ns);
    }

    /// Called when a group applies a request with an id in `slot`.
    pub(super) fn note_request(&mut self, at: GroupIdx, slot: Slot, now_ns: u64) {
        self.requests.note(at, slot, self.running.tick(now_ns));
    }

    /// Restarts a group's timers when this node becomes its leader.
    pub(super) fn begin(&mut self, at: GroupIdx, slot: Slot, now_ns: u64) {
        self.sessions.begin(at, slot, now_ns);
        self.requests.begin(at, slot, self.running.tick(now_ns));
    }

    pub(super) fn forget(&mut self, at: GroupIdx) {
        self.sessions.forget(at);
        self.requests.forget(at);
    }
}

/// One expiry timer per group.
#[derive(Debug)]
struct Periods {
    idle_ns: u64,
    noted: HashMap<GroupIdx, Noted>,
    /// The groups in `timers`, ordered by deadline.
    due: BTreeSet<(u64, GroupIdx)>,
}

impl Periods {
    fn new(idle_seconds: u64) -> Self {
        Self { idle_ns: idle_seconds.saturating_mul(1_000_000_000), noted: HashMap::new(), due: BTreeSet::new() }
    }

    /// Starts the group's timer, unless it is running.
    fn note(&mut self, at: GroupIdx, slot: Slot, now_ns: u64) {
        if !self.noted.contains_key(&at) {
            self.begin(at, slot, now_ns);
        }
    }

    /// Starts or restarts the group's timer.
    fn begin(&mut self, at: GroupIdx, slot: Slot, now_ns: u64) {
        self.set(at, Noted { slot, due_ns: now_ns.saturating_add(self.idle_ns) });
    }

    fn set(&mut self, at: GroupIdx, noted: Noted) {
        self.forget(at);
        self.noted.insert(at, noted);
        self.due.insert((noted.due_ns, at));
        assert_eq!(self.noted.len(), self.due.len());
    }

    fn forget(&mut self, at: GroupIdx) {
        if let Some(noted) = self.noted.remove(&at) {
            debug_assert!(self.due.contains(&(noted.due_ns, at)));
            self.due.remove(&(noted.due_ns, at));
        }
    }

    /// The first group whose timer has fired, and its applied slot when that timer started.
    fn first_due(&self, now_ns: u64) -> Option<(GroupIdx, Slot)> {
        let (_, at) = self.due.first().filter(|(due_ns, _)| *due_ns <= now_ns)?;
        Some((*at, self.noted[at].slot))
    }
}

impl Shard {
    /// Proposes a session or retention command for a client.
    pub(crate) fn ask(&mut self, at: GroupIdx, ask: Ask, run: Run) -> Result<(), (Run, Rejection)> {
        let group = &self.groups[at];
        // At `sessions_max` a new session replaces another.
        let adds = ask == Ask::Open && (group.apply.sessions.len() as u64) < self.expiry.sessions_max;
        if adds && group.replica.epoch().is_some() && !self.admit_to_summary(SESSION_BYTES) {
            return Err((run, Overload::Log.rejection()));
        }
        let command = match ask {
            Ask::Open => Command::Open { sessions_max: self.expiry.sessions_max },
            Ask::Close(session) => Command::Close { session: session ^ self.groups[at].kind.session_mark() },
            Ask::Keep(keep) => Command::Keep(keep),
        };
        self.propose(at, &Entries::one(b"").expect("an empty entry always fits"), Some(command.header()), run)
    }

    /// Proposes the expiry of idle sessions and old request ids, in the groups that this node leads.
    pub(super) fn expire_sessions(&mut self) {
        while let Some((at, unused_since)) = self.expiry.sessions.first_due(self.now_ns) {
            let apply = &self.groups[at].apply;
            match apply.sessions.len() {
                0 => self.expiry.sessions.forget(at),
                _ => self.expiry.sessions.begin(at, apply.slot, self.now_ns),
            }
            if apply.sessions.any_idle_since(unused_since) {
                self.propose_expiry(at, Command::Expire { unused_since });
            }
        }
        let running_ns = self.expiry.running.tick(self.now_ns);
        while let Some((at, through)) = self.expiry.requests.first_due(running_ns) {
            let apply = &self.groups[at].apply;
            let oldest = apply.requests.as_ref().and_then(|requests| requests.oldest());
            match oldest {
                None => self.expiry.requests.forget(at),
                Some(_) => self.expiry.requests.begin(at, apply.slot, running_ns),
            }
            if oldest.is_some_and(|(slot, _)| slot <= through) {
                self.propose_expiry(at, Command::ForgetRequests { through });
            }
        }
    }

    /// If the command is rejected, or lost in a leader change, it is retried one timeout later.
    fn propose_expiry(&mut self, at: GroupIdx, command: Command) {
        if self.epoch_of(at).is_some() {
            let reply = Reply::Callback(Box::new(|_| ()));
            let run = Run { reply, tag: 0, count: 0, submitted_ns: self.now_ns, handle: None };
            let _ =
                self.propose(at, &Entries::one(b"").expect("an empty entry always fits"), Some(command.header()), run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_due_once_in_an_idle_time() {
        let mut expiry = Periods::new(1);
        expiry.note(GroupIdx::new(3), Slot(5), 100);
        expiry.note(GroupIdx::new(3), Slot(6), 200);
        assert_eq!(expiry.first_due(1_000_000_099), None);
        assert_eq!(expiry.first_due(1_000_000_100), Some((GroupIdx::new(3), Slot(5))));
        expiry.begin(GroupIdx::new(3), Slot(9), 1_000_000_100);
        assert_eq!(expiry.first_due(2_000_000_099), None);
        assert_eq!(expiry.first_due(2_000_000_100), Some((GroupIdx::new(3), Slot(9))));
        expiry.forget(GroupIdx::new(3));
        assert_eq!(expiry.first_due(u64::MAX), None);
        assert!(expiry.due.is_empty());
    }

    #[test]
    fn a_change_of_leader_counts_anew() {
        let mut expiry = Periods::new(1);
        expiry.note(GroupIdx::new(3), Slot(5), 100);
        expiry.begin(GroupIdx::new(3), Slot(7), 900_000_000);
        assert_eq!(expiry.first_due(1_100_000_000), None);
        assert_eq!(expiry.first_due(1_900_000_000), Some((GroupIdx::new(3), Slot(7))));
        assert_eq!(expiry.due.len(), 1);
    }
}
