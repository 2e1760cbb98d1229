//! Measures stalls of the host itself, such as a virtual machine that gets no CPU.
//!
//! A thread sleeps for a millisecond at a time and records how late it wakes, like Gil Tene's jHiccup. Such a stall
//! delays every other thread too, and an open loop counts it for every entry that was due meanwhile.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The sleep time, and the lateness that counts as a stall.
const SLEEP: Duration = Duration::from_millis(1);

/// The shortest stall that is listed as a pause, and the most pauses listed.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSES_MAX: usize = 32;

/// A long stall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pause {
    /// The time from the monitor's start to the pause's.
    pub start: Duration,
    /// The length of the pause.
    pub length: Duration,
}

/// How often and for how long the host stalled.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Stalls {
    /// Stalls of more than a millisecond.
    pub count: u64,
    /// The share of time spent stalled, in percent.
    pub percent: f64,
    /// The longest stall, in milliseconds.
    pub max_ms: f64,
}

/// A thread that measures the host's scheduling stalls until it is ended or dropped.
#[derive(Debug)]
pub struct StallMonitor {
    /// The thread ends when this is dropped.
    until: Sender<()>,
    thread: JoinHandle<(Stalls, Vec<Pause>)>,
}

impl StallMonitor {
    /// Starts the measuring thread.
    #[must_use]
    pub fn start() -> Self {
        let (until, over) = channel();
        Self { until, thread: std::thread::spawn(move || watch(&over)) }
    }

    /// Stops the thread and returns its measurements, and the longest pauses.
    ///
    /// # Panics
    /// If the thread has panicked.
    #[must_use]
    pub fn end(self) -> (Stalls, Vec<Pause>) {
        drop(self.until);
        self.thread.join().expect("the monitor does not panic")
    }
}

fn watch(over: &Receiver<()>) -> (Stalls, Vec<Pause>) {
    let (start, mut pauses) = (Instant::now(), Vec::new());
    let (mut last, mut count, mut total, mut longest) = (start, 0, Duration::ZERO, Duration::ZERO);
    while over.recv_timeout(SLEEP) == Err(RecvTimeoutError::Timeout) {
        let now = Instant::now();
        let late = (now - last).saturating_sub(SLEEP);
        if SLEEP < late {
            (count, total, longest) = (count + 1, total + late, longest.max(late));
        }
        if PAUSE_MIN <= late {
            let position = pauses.partition_point(|pause: &Pause| late <= pause.length);
            pauses.insert(position, Pause { start: last + SLEEP - start, length: late });
            pauses.truncate(PAUSES_MAX);
        }
        last = now;
    }
    let percent = 100.0 * total.as_secs_f64() / start.elapsed().as_secs_f64().max(f64::MIN_POSITIVE);
    (Stalls { count, percent, max_ms: 1e3 * longest.as_secs_f64() }, pauses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalls_are_part_of_the_time() {
        let monitor = StallMonitor::start();
        std::thread::sleep(10 * SLEEP);
        let (seen, pauses) = monitor.end();
        assert_eq!(pauses.is_empty(), seen.max_ms < 5.0, "{seen:?}");
        assert!((0.0..=100.0).contains(&seen.percent), "{seen:?}");
        assert_eq!(0 < seen.count, 1.0 < seen.max_ms, "{seen:?}");
    }
}
