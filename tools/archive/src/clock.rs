//! The time of day, by the median of the archiver's and the nodes' clocks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use synod::NodeId;

use crate::format::Time;

/// Clocks agree if they differ by no more.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(1);
/// How often a node's clock is read, and how long a reading counts.
const READ_INTERVAL: Duration = Duration::from_secs(10);
const READING_AGE_MAX: Duration = Duration::from_secs(60);

/// A node's clock has shown this time between two instants.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) time: Time,
    pub(crate) asked: Instant,
    pub(crate) received: Instant,
}

#[derive(Default)]
pub(crate) struct Clocks(BTreeMap<NodeId, Reading>);

/// How far other clocks support a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Support {
    /// No node's clock has been read lately.
    Alone,
    Majority,
    Disputed,
}

#[derive(Clone, Copy)]
pub(crate) struct Now {
    pub(crate) time: Time,
    pub(crate) support: Support,
    at: Instant,
}

impl Clocks {
    pub(crate) fn is_due(&self, node: NodeId) -> bool {
        self.0.get(&node).is_none_or(|reading| reading.asked.elapsed() > READ_INTERVAL)
    }

    pub(crate) fn record(&mut self, node: NodeId, reading: Reading) {
        self.0.insert(node, reading);
    }

    /// Of two medians, the later one counts: no point may have a commit from after its time.
    pub(crate) fn now(&self, own: Time) -> Now {
        let at = Instant::now();
        let recent = self.0.values().filter(|reading| at - reading.asked < READING_AGE_MAX);
        let nearest = |&Reading { time, asked, received }| {
            let rounding = Duration::from_millis(2);
            own.clamp(time.plus(at - received), time.plus(at - asked + rounding))
        };
        let mut times = Vec::from_iter(recent.map(nearest).chain([own]));
        times.sort_unstable();
        let time = times[times.len() / 2];
        let agreeing = times.iter().filter(|other| (time.minus(TOLERANCE)..=time.plus(TOLERANCE)).contains(other));
        let support = match times.len() {
            1 => Support::Alone,
            all if 2 * agreeing.count() > all => Support::Majority,
            _ => Support::Disputed,
        };
        Now { time, support, at }
    }
}

impl Now {
    /// A time that is not later than an earlier instant.
    pub(crate) fn before(self, instant: Instant) -> Time {
        match self.support {
            Support::Disputed => Time(0),
            _ => self.time.minus(self.at - instant + Duration::from_millis(2)),
        }
    }

    /// The time for the manifest after one with the time `last`. It is earlier only if `last` is provably in the future.
    pub(crate) fn following(self, last: Time) -> Time {
        let present = self.time.plus(self.at.elapsed() + Duration::from_millis(1));
        let is_wrong = self.support == Support::Majority && last > present.plus(2 * TOLERANCE);
        if is_wrong { present } else { self.time.max(Time(last.0.saturating_add(1))) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_single_clock_decides() {
        const DAY: u64 = 86_400_000;
        for (own, nodes, day, support) in [
            (9, &[5, 5][..], 5, Support::Majority),
            (1, &[5, 5, 5], 5, Support::Majority),
            (5, &[5, 5, 9], 5, Support::Majority),
            (1, &[5], 5, Support::Disputed),
            (9, &[9, 5, 5], 9, Support::Disputed),
            (5, &[], 5, Support::Alone),
        ] {
            let at = Instant::now();
            let readings = nodes.iter().map(|day| Reading { time: Time(day * DAY), asked: at, received: at });
            let now = Clocks((1..).zip(readings).collect()).now(Time(own * DAY));
            assert_eq!((now.time.0 / DAY, now.support), (day, support));
            assert_eq!(now.following(Time(20 * DAY)).0 / DAY, if support == Support::Majority { day } else { 20 });
        }
    }
}
