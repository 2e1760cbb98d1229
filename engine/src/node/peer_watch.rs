//! Decides when to log that a peer is lost, unreachable or back, with rate limiting. Pure: the caller passes the time.
//!
//! Invariants:
//! - A disconnected peer is logged once, again when the reason changes, then hourly, and once more when it reconnects.
//! - Brief disconnections are logged only if they recur.
//! - Each peer gets a burst of [`LOG_BURST`] lines, then one per [`LOG_INTERVAL_NS`]. Suppressed lines are replaced
//!   by one that gives the current state.

const SECOND_NS: u64 = 1_000_000_000;
/// How long a peer must be down after a failed dial before it is logged. A restart takes less.
const DOWN_DELAY_NS: u64 = SECOND_NS;
/// How long a peer that has not been dialed yet must be down before it is logged.
const UNDIALED_DELAY_NS: u64 = 6 * SECOND_NS;
/// How often to repeat that a peer is down.
const REMINDER_NS: u64 = 3600 * SECOND_NS;
const LOG_BURST: u64 = 6;
const LOG_INTERVAL_NS: u64 = 600 * SECOND_NS;
/// How many brief interruptions, each within [`LOG_INTERVAL_NS`] of the last, are needed before they are logged.
const FLAPS_MIN: u32 = 5;

/// What to log about a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Line {
    /// The peer is down. `met`: it was connected at some time since this node started.
    Away { met: bool, reason: String, for_ns: u64 },
    /// The peer has reconnected after this time.
    Back { after_ns: u64 },
    /// The peer is connected but flapping: the number of disconnections, and the last reason.
    Flapping { times: u32, reason: String },
}

/// A peer's disconnections since the last log message.
#[derive(Debug, Default)]
struct Breaks {
    count: u32,
    latest_ns: u64,
}

/// One peer's connection state, and what was last logged about it.
#[derive(Debug)]
pub(crate) struct Watch {
    /// Since when the peer is down; `None` while it is connected.
    away_ns: Option<u64>,
    /// Whether the peer has been connected since this node started.
    met: bool,
    /// The reason for the current or last disconnection.
    reason: String,
    /// How long the peer must be down before it is logged. Longer until a dial has failed.
    delay_ns: u64,
    /// If the last log message reported the peer as down: the reason, the message's time, and the outage's start.
    logged: Option<(String, u64, u64)>,
    breaks: Breaks,
    /// Rate limiter state: the log messages so far have used up the budget until this time.
    budget_used_ns: u64,
}

impl Watch {
    /// The state of a peer that is not connected yet.
    pub(crate) fn new(now_ns: u64) -> Self {
        let reason = "no contact yet".into();
        let logged = None;
        let breaks = Breaks::default();
        let delay_ns = UNDIALED_DELAY_NS;
        Self { away_ns: Some(now_ns), met: false, reason, delay_ns, logged, breaks, budget_used_ns: 0 }
    }

    /// Since when the peer is down, and why.
    pub(crate) fn away(&self) -> Option<(u64, &str)> {
        self.away_ns.map(|since_ns| (since_ns, &*self.reason))
    }

    /// One of the peer's connections broke.
    pub(crate) fn lost(&mut self, now_ns: u64, reason: String) {
        if self.away_ns.is_none() {
            let recent = now_ns < self.breaks.latest_ns + LOG_INTERVAL_NS;
            self.breaks = Breaks { count: if recent { self.breaks.count + 1 } else { 1 }, latest_ns: now_ns };
            self.away_ns = Some(now_ns);
            self.delay_ns = UNDIALED_DELAY_NS;
            self.reason = reason;
        }
    }

    /// A dial failed. `permanent`: retrying will not help.
    pub(crate) fn failed(&mut self, reason: String, permanent: bool) {
        self.reason = reason;
        self.delay_ns = if permanent { 0 } else { DOWN_DELAY_NS };
    }

    /// The peer has no connection, and none was needed until now.
    pub(crate) fn needed(&mut self, now_ns: u64) {
        *self = Self { budget_used_ns: self.budget_used_ns, ..Self::new(now_ns) };
    }

    /// All connections to the peer are up.
    pub(crate) fn found(&mut self) {
        self.away_ns = None;
        self.met = true;
    }

    /// The message to log now, if any.
    pub(crate) fn line(&mut self, now_ns: u64) -> Option<Line> {
        if self.due_ns()? > now_ns {
            return None;
        }
        self.budget_used_ns = self.budget_used_ns.max(now_ns) + LOG_INTERVAL_NS;
        let times = std::mem::take(&mut self.breaks).count;
        Some(match (self.away_ns, self.logged.take()) {
            (Some(since_ns), _) => {
                self.logged = Some((self.reason.clone(), now_ns, since_ns));
                Line::Away { met: self.met, reason: self.reason.clone(), for_ns: now_ns - since_ns }
            }
            (None, Some((_, _, since_ns))) => Line::Back { after_ns: now_ns - since_ns },
            (None, None) => Line::Flapping { times, reason: self.reason.clone() },
        })
    }

    /// When the next log message is due if the peer's state does not change.
    pub(crate) fn due_ns(&self) -> Option<u64> {
        let due_ns = match (self.away_ns, &self.logged) {
            (Some(since_ns), None) => since_ns + self.delay_ns,
            (Some(_), Some((reason, logged_ns, _))) if self.delay_ns == UNDIALED_DELAY_NS || *reason == self.reason => {
                logged_ns + REMINDER_NS
            }
            (Some(_), Some(_)) | (None, Some(_)) => 0,
            (None, None) if self.breaks.count >= FLAPS_MIN => 0,
            (None, None) => return None,
        };
        Some(due_ns.max(self.budget_used_ns.saturating_sub((LOG_BURST - 1) * LOG_INTERVAL_NS)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All lines up to `to_ns`, polling the watch whenever it is due.
    fn until(watch: &mut Watch, from_ns: u64, to_ns: u64) -> Vec<(u64, Line)> {
        let mut lines = Vec::new();
        while let Some(due_ns) = watch.due_ns().map(|due_ns| due_ns.max(from_ns)).filter(|due_ns| *due_ns < to_ns) {
            lines.push((due_ns / SECOND_NS, watch.line(due_ns).expect("it is due")));
        }
        lines
    }

    fn away(met: bool, reason: &str, seconds: u64) -> Line {
        Line::Away { met, reason: reason.into(), for_ns: seconds * SECOND_NS }
    }

    #[test]
    fn a_peer_that_stays_away_is_told_of_once_for_each_reason_and_each_hour() {
        let mut watch = Watch::new(0);
        watch.failed("refused".into(), false);
        assert_eq!(until(&mut watch, 0, 100 * SECOND_NS), [(1, away(false, "refused", 1))]);
        watch.failed("refused".into(), false);
        watch.failed("timed out".into(), false);
        let hours = 3 * REMINDER_NS;
        let times = [100, 3700, 7300].map(|seconds| (seconds, away(false, "timed out", seconds)));
        assert_eq!(until(&mut watch, 100 * SECOND_NS, hours), times);
        watch.found();
        assert_eq!(until(&mut watch, hours, u64::MAX), [(hours / SECOND_NS, Line::Back { after_ns: hours })]);
        watch.lost(2 * hours, "it closed the connection".into());
        // No one dials it.
        let logged = until(&mut watch, 2 * hours, 2 * hours + REMINDER_NS);
        assert_eq!(logged, [(2 * hours / SECOND_NS + 6, away(true, "it closed the connection", 6))]);
    }

    #[test]
    fn a_moment_is_not_told_unless_it_comes_again_and_again() {
        let mut watch = Watch::new(0);
        watch.found();
        for at in 1..FLAPS_MIN as u64 {
            watch.lost(at * SECOND_NS, "reset".into());
            assert_eq!(watch.line(at * SECOND_NS), None);
            watch.found();
            assert_eq!(watch.due_ns(), None);
        }
        watch.lost(9 * SECOND_NS, "reset".into());
        watch.found();
        let unsteady = Line::Flapping { times: FLAPS_MIN, reason: "reset".into() };
        assert_eq!(until(&mut watch, 9 * SECOND_NS, u64::MAX), [(9, unsteady)]);
        // An interruption now and then is not logged.
        for at in 1..50 {
            watch.lost(at * 2 * LOG_INTERVAL_NS, "reset".into());
            watch.found();
        }
        assert_eq!(watch.due_ns(), None);
    }

    #[test]
    fn a_peer_that_comes_and_goes_is_no_flood() {
        let mut watch = Watch::new(0);
        let mut lines = Vec::new();
        let day = 24 * REMINDER_NS / SECOND_NS;
        for at in (0..day).step_by(10) {
            watch.lost(at * SECOND_NS, "it closed the connection".into());
            watch.failed(format!("reason {}", at % 3), false);
            lines.extend(until(&mut watch, at * SECOND_NS, (at + 5) * SECOND_NS));
            watch.found();
            lines.extend(until(&mut watch, (at + 5) * SECOND_NS, (at + 10) * SECOND_NS));
        }
        let most = LOG_BURST + day * SECOND_NS / LOG_INTERVAL_NS;
        assert!((most - 2..=most).contains(&(lines.len() as u64)), "{} lines, {most} are allowed", lines.len());
    }
}
