//! A shard's part in sessions: what clients ask for goes into the log as commands, and the leader proposes to end sessions that
//! nobody uses.
//!
//! The leader notes now and then which slot it has applied. A session was idle for the whole idle time if its last use is not
//! after the slot noted that long ago; one entry ends all such sessions. A group gets at most one such entry per idle time, and
//! none when nothing is due, so idle groups stay silent. The clock only decides when the entry is proposed. Request ids are forgotten
//! in the same way, after a time of their own.

use std::collections::{BTreeSet, HashMap};

use synod_core::Slot;

use super::Shard;
use super::group::{Reply, Run};
use crate::api::batch::Entries;
use crate::api::keep::Keep;
use crate::api::limits::SESSION_BYTES;
use crate::api::outcome::{Overload, Rejection};
use crate::config::Config;
use crate::state::sessions::command::Command;

/// What a client asks for besides appending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Ask {
    /// To open a session.
    Open,
    /// To end a session.
    Close(u64),
    /// To change how long the group's log keeps its entries.
    Keep(Keep),
}

/// What was applied when a group's sessions were last looked at.
#[derive(Clone, Copy, Debug)]
struct Noted {
    slot: Slot,
    due_ns: u64,
}

/// When groups' idle sessions end, and when their request ids are forgotten.
#[derive(Debug)]
pub(crate) struct Expiry {
    sessions_max: u64,
    sessions: Periods,
    /// By the time of `running`.
    requests: Periods,
    running: RunningTime,
}

/// The time for which the shard has been seen to run. A request id that is forgotten early may take effect twice, so a clock that
/// jumps ahead, or a pause with repetitions waiting in the sockets, must not count.
#[derive(Debug, Default)]
struct RunningTime {
    ns: u64,
    last_tick_ns: u64,
}

impl RunningTime {
    /// Ticks are much more frequent than this.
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

    /// A group has applied a command about its sessions in `slot`.
    pub(super) fn note_session(&mut self, at: u32, slot: Slot, now_ns: u64) {
        self.sessions.note(at, slot, now_ns);
    }

    /// A group has applied a request with an id in `slot`.
    pub(super) fn note_request(&mut self, at: u32, slot: Slot, now_ns: u64) {
        self.requests.note(at, slot, self.running.tick(now_ns));
    }

    /// This node has become a group's leader.
    pub(super) fn begin(&mut self, at: u32, slot: Slot, now_ns: u64) {
        self.sessions.begin(at, slot, now_ns);
        self.requests.begin(at, slot, self.running.tick(now_ns));
    }

    pub(super) fn forget(&mut self, at: u32) {
        self.sessions.forget(at);
        self.requests.forget(at);
    }
}

/// For each group, the slot that was applied at the beginning of its current idle time.
#[derive(Debug)]
struct Periods {
    idle_ns: u64,
    noted: HashMap<u32, Noted>,
    /// The groups of `noted`, by the time at which they are due.
    due: BTreeSet<(u64, u32)>,
}

impl Periods {
    fn new(idle_seconds: u64) -> Self {
        Self { idle_ns: idle_seconds.saturating_mul(1_000_000_000), noted: HashMap::new(), due: BTreeSet::new() }
    }

    /// Begins a group's idle time, unless one runs.
    fn note(&mut self, at: u32, slot: Slot, now_ns: u64) {
        if !self.noted.contains_key(&at) {
            self.begin(at, slot, now_ns);
        }
    }

    /// A group's idle time counts from now on.
    fn begin(&mut self, at: u32, slot: Slot, now_ns: u64) {
        self.set(at, Noted { slot, due_ns: now_ns.saturating_add(self.idle_ns) });
    }

    fn set(&mut self, at: u32, noted: Noted) {
        self.forget(at);
        self.noted.insert(at, noted);
        self.due.insert((noted.due_ns, at));
    }

    fn forget(&mut self, at: u32) {
        if let Some(noted) = self.noted.remove(&at) {
            self.due.remove(&(noted.due_ns, at));
        }
    }

    /// The next group that is due, and the slot that was applied an idle time ago.
    fn first_due(&self, now_ns: u64) -> Option<(u32, Slot)> {
        let (_, at) = self.due.first().filter(|(due_ns, _)| *due_ns <= now_ns)?;
        Some((*at, self.noted[at].slot))
    }
}

impl Shard {
    /// Opens or closes a session for a client.
    pub(crate) fn ask(&mut self, at: u32, ask: Ask, run: Run) -> Result<(), (Run, Rejection)> {
        let group = &self.groups[at as usize];
        // At `sessions_max` a new session replaces another.
        let adds = ask == Ask::Open && (group.apply.sessions.len() as u64) < self.expiry.sessions_max;
        if adds && group.replica.epoch().is_some() && !self.admit_to_summary(SESSION_BYTES) {
            return Err((run, Overload::Log.rejection()));
        }
        let command = match ask {
            Ask::Open => Command::Open { sessions_max: self.expiry.sessions_max },
            Ask::Close(session) => Command::Close { session: session ^ self.groups[at as usize].kind.session_mark() },
            Ask::Keep(keep) => Command::Keep(keep),
        };
        self.propose(at, &Entries::one(b"").expect("nothing fits everywhere"), Some(command.header()), run)
    }

    /// Proposes to end idle sessions and to forget old request ids, in the groups that this node leads.
    pub(super) fn expire_sessions(&mut self) {
        while let Some((at, unused_since)) = self.expiry.sessions.first_due(self.now_ns) {
            let apply = &self.groups[at as usize].apply;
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
            let apply = &self.groups[at as usize].apply;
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

    /// If the command is refused, or lost with the leadership, another follows one idle time later.
    fn propose_expiry(&mut self, at: u32, command: Command) {
        if self.epoch_of(at).is_some() {
            let reply = Reply::Callback(Box::new(|_| ()));
            let run = Run { reply, tag: 0, count: 0, submitted_ns: self.now_ns, handle: None };
            let _ = self.propose(at, &Entries::one(b"").expect("nothing fits everywhere"), Some(command.header()), run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_due_once_in_an_idle_time() {
        let mut expiry = Periods::new(1);
        expiry.note(3, Slot(5), 100);
        expiry.note(3, Slot(6), 200);
        assert_eq!(expiry.first_due(1_000_000_099), None);
        assert_eq!(expiry.first_due(1_000_000_100), Some((3, Slot(5))));
        expiry.begin(3, Slot(9), 1_000_000_100);
        assert_eq!(expiry.first_due(2_000_000_099), None);
        assert_eq!(expiry.first_due(2_000_000_100), Some((3, Slot(9))));
        expiry.forget(3);
        assert_eq!(expiry.first_due(u64::MAX), None);
        assert!(expiry.due.is_empty());
    }

    #[test]
    fn a_change_of_leader_counts_anew() {
        let mut expiry = Periods::new(1);
        expiry.note(3, Slot(5), 100);
        expiry.begin(3, Slot(7), 900_000_000);
        assert_eq!(expiry.first_due(1_100_000_000), None);
        assert_eq!(expiry.first_due(1_900_000_000), Some((3, Slot(7))));
        assert_eq!(expiry.due.len(), 1);
    }
}
