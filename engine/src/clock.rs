//! The monotonic clock of Synod's timestamps and leases, and durations as its messages print them.

use std::sync::OnceLock;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::platform::{BOOT_CLOCK, COARSE_CLOCK};

static START: OnceLock<u64> = OnceLock::new();

/// Monotonic nanoseconds since the first call in this process; never 0. All timestamps in this crate use this clock.
///
/// The clock keeps running while the host is suspended, so that a lease never lasts longer than other nodes assume.
pub fn now_ns() -> u64 {
    // Read the start first: even if another thread sets it, it precedes the reading below.
    let start = *START.get_or_init(boot_time_ns);
    boot_time_ns() - start + 1
}

/// A monotonic time in nanoseconds that costs almost nothing to read, and advances only every few milliseconds.
pub(crate) fn coarse_ns() -> u64 {
    nanoseconds(COARSE_CLOCK)
}

/// The time since the host was started. Unlike `Instant`, it keeps running while the host is suspended, as leases do.
pub fn uptime() -> Duration {
    Duration::from_nanos(boot_time_ns())
}

fn boot_time_ns() -> u64 {
    nanoseconds(BOOT_CLOCK)
}

fn nanoseconds(clock: ClockId) -> u64 {
    let now = clock_gettime(clock);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Detects a pause during which the host's monotonic clock stopped, as when a virtual machine is paused or migrated.
/// The pause shows as a forward jump of the wall clock, once that is corrected.
pub(crate) struct PauseDetector {
    ahead_ns: i64,
}

impl PauseDetector {
    /// A jump of this size is too large to be drift correction.
    const STEP_NS: i64 = 500_000_000;

    pub(crate) fn new() -> Self {
        Self { ahead_ns: Self::ahead_ns() }
    }

    /// The wall clock's offset from the monotonic clock.
    fn ahead_ns() -> i64 {
        nanoseconds(ClockId::Realtime) as i64 - boot_time_ns() as i64
    }

    /// The length of the pause since the last call, if any. A heuristic: the wall clock may also have been set forward.
    pub(crate) fn check(&mut self) -> Option<Duration> {
        self.advance(Self::ahead_ns())
    }

    fn advance(&mut self, ahead_ns: i64) -> Option<Duration> {
        let step_ns = ahead_ns - std::mem::replace(&mut self.ahead_ns, ahead_ns);
        (Self::STEP_NS <= step_ns).then(|| Duration::from_nanos(step_ns as u64))
    }
}

/// Formats a duration for messages, rounded: `350 ms`, `1.5 s`, `31 s`, `4 min`, `2 h 30 min`, `3 days`.
pub fn time_text(time: Duration) -> String {
    let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX / 2);
    let tenths = (ms + 50) / 100;
    let seconds = (ms + 500) / 1000;
    let minutes = (ms + 30_000) / 60_000;
    let two = |whole: u64, unit: &str, rest: u64, small: &str| {
        if rest == 0 { format!("{whole} {unit}") } else { format!("{whole} {unit} {rest} {small}") }
    };
    if ms == 0 && !time.is_zero() {
        "less than 1 ms".into()
    } else if ms < 1000 {
        format!("{ms} ms")
    } else if tenths < 100 && tenths % 10 > 0 {
        format!("{}.{} s", tenths / 10, tenths % 10)
    } else if seconds < 120 && seconds != 60 {
        format!("{seconds} s")
    } else if seconds < 600 {
        two(seconds / 60, "min", seconds % 60, "s")
    } else if minutes < 120 && minutes != 60 {
        format!("{minutes} min")
    } else if minutes < 48 * 60 {
        two(minutes / 60, "h", minutes % 60, "min")
    } else {
        format!("{} days", (minutes + 720) / 1440)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_day_that_jumps_ahead_tells_of_a_standstill() {
        let mut standstill = PauseDetector { ahead_ns: 0 };
        let found = [1_000_000, 400_000_000, 3_400_000_000, -5, 10].map(|ahead_ns| standstill.advance(ahead_ns));
        assert_eq!(found, [None, None, Some(Duration::from_secs(3)), None, None]);
        assert_eq!(PauseDetector::new().check(), None);
    }

    #[test]
    fn times_are_written_as_people_do() {
        let texts = [
            (0, "0 ms"),
            (350, "350 ms"),
            (999, "999 ms"),
            (1000, "1 s"),
            (1540, "1.5 s"),
            (9960, "10 s"),
            (31_000, "31 s"),
            (60_000, "1 min"),
            (90_000, "90 s"),
            (150_400, "2 min 30 s"),
            (240_000, "4 min"),
            (1_799_000, "30 min"),
            (3_600_000, "1 h"),
            (9_000_000, "2 h 30 min"),
            (259_200_000, "3 days"),
        ];
        for (ms, text) in texts {
            assert_eq!(time_text(Duration::from_millis(ms)), text);
        }
        assert_eq!(time_text(Duration::from_micros(31_000_400)), "31 s");
        assert_eq!(time_text(Duration::from_micros(4)), "less than 1 ms");
    }
}
