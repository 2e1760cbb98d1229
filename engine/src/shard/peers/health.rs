//! A peer's fitness to lead, as reported in its heartbeats.

use crate::codec::wire::condition::{Condition, DiskSpeed, NodeFilter};

/// Each relapse of a peer's slow disk delays the return of its groups by this much more, so that a flapping disk does
/// not move leadership back and forth.
const RELAPSE_NS: u64 = 30_000_000_000;
const RELAPSES_MAX: u64 = 20;
/// Relapses are forgotten after this long without a slow disk.
const FORGET_NS: u64 = 3_600_000_000_000;

/// A peer's latest health report, and its history.
#[derive(Debug, Default)]
pub(crate) struct Fitness {
    /// `None` before the first heartbeat of a connection.
    condition: Option<Condition>,
    /// When the newest heartbeat of this connection was sent, on the peer's clock; 0 before the first.
    heartbeat_sent_ns: u64,
    /// Since when the peer has appeared healthy; in the future after a failed leadership transfer to the peer.
    healthy_since_ns: u64,
    /// When the peer last reported a slow disk.
    slow_ns: Option<u64>,
    relapses: u64,
    /// The peer is shutting down, and has been told that this shard no longer needs it.
    has_our_consent: bool,
}

impl Fitness {
    /// Forgets the report of the previous connection. The peer must prove healthy again.
    pub(super) fn on_connected(&mut self, now_ns: u64) {
        self.healthy_since_ns = now_ns;
        self.update(None, now_ns);
    }

    /// The next connection may be to another process, whose clock is unrelated.
    pub(super) fn on_disconnected(&mut self) {
        self.heartbeat_sent_ns = 0;
    }

    /// Records the send time of a heartbeat. Returns false if a later heartbeat has overtaken this one.
    pub(crate) fn accept_heartbeat(&mut self, sent_ns: u64) -> bool {
        if sent_ns < self.heartbeat_sent_ns {
            return false;
        }
        self.heartbeat_sent_ns = sent_ns;
        true
    }

    pub(crate) fn healthy_since_ns(&self) -> u64 {
        self.healthy_since_ns
    }

    pub(crate) fn set_healthy_since(&mut self, since_ns: u64) {
        self.healthy_since_ns = since_ns;
    }

    /// Restarts the peer's healthy time, unless that time starts in the future anyway.
    pub(crate) fn on_disk_full(&mut self, now_ns: u64) {
        self.healthy_since_ns = self.healthy_since_ns.max(now_ns);
    }

    pub(crate) fn update(&mut self, condition: Option<Condition>, now_ns: u64) {
        let was_slow = self.disk() == DiskSpeed::Slow;
        self.condition = condition;
        if !self.is_leaving() {
            self.has_our_consent = false;
        }
        if self.disk() == DiskSpeed::Slow {
            if !was_slow {
                let is_relapse = self.slow_ns.is_some_and(|slow_ns| now_ns < slow_ns + FORGET_NS);
                self.relapses = if is_relapse { (self.relapses + 1).min(RELAPSES_MAX) } else { 0 };
            }
            self.slow_ns = Some(now_ns);
        }
    }

    /// Until when the peer's disk counts as slow when returning groups to preferred leaders.
    pub(crate) fn distrusted_until_ns(&self) -> u64 {
        self.slow_ns.map_or(0, |slow_ns| slow_ns + self.relapses * RELAPSE_NS)
    }

    pub(crate) fn disk(&self) -> DiskSpeed {
        self.condition.map_or(DiskSpeed::Normal, |condition| condition.disk)
    }

    /// The sync time that the peer reports; 0 if unknown.
    pub(crate) fn sync_us(&self) -> u32 {
        self.condition.map_or(0, |condition| condition.sync_us)
    }

    pub(crate) fn refusals(&self) -> u8 {
        self.condition.map_or(0, |condition| condition.refusals)
    }

    pub(super) fn unreachable(&self) -> NodeFilter {
        self.condition.unwrap_or_default().unreachable
    }

    pub(crate) fn is_wal_full(&self) -> bool {
        self.condition.is_some_and(|condition| condition.wal_full)
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.condition.is_some_and(|condition| condition.leaving)
    }

    /// Whether the peer has yet to consent to this shard's shutdown. False before its first heartbeat.
    pub(crate) fn is_consent_pending(&self) -> bool {
        self.condition.is_some_and(|condition| !condition.consents_to_shutdown)
    }

    pub(crate) fn has_our_consent(&self) -> bool {
        self.has_our_consent
    }

    pub(crate) fn give_consent(&mut self) {
        self.has_our_consent = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_relapse_prolongs_the_distrust_until_it_is_forgotten() {
        let mut fitness = Fitness::default();
        let mut episode = |now_ns| {
            for disk in [DiskSpeed::Slow, DiskSpeed::Slow, DiskSpeed::Normal] {
                fitness.update(Some(Condition { disk, ..Condition::default() }), now_ns);
            }
            fitness.distrusted_until_ns() - now_ns
        };
        assert_eq!([1, 2, 3, 3 + FORGET_NS].map(&mut episode), [0, RELAPSE_NS, 2 * RELAPSE_NS, 0]);
    }
}
