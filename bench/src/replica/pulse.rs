//! Notices that this process did not run, as after SIGSTOP. A quorum hides that from the load.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(250);

/// The time of the last beat, and the longest gap between two.
#[derive(Clone)]
pub(super) struct Pulse(Arc<Mutex<(Instant, Duration)>>);

impl Pulse {
    pub(super) fn start() -> Self {
        let pulse = Self(Arc::new(Mutex::new((Instant::now(), Duration::ZERO))));
        let beating = pulse.clone();
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(INTERVAL);
                beating.longest_gap();
            }
        });
        pulse
    }

    /// Beats, so that a gap which has just ended counts too.
    pub(super) fn longest_gap(&self) -> Duration {
        let (last, longest) = &mut *self.0.lock().expect("no holder panics");
        *longest = std::mem::replace(last, Instant::now()).elapsed().max(*longest);
        *longest
    }
}
