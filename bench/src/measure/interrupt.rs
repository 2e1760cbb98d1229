//! Ends a run early, on a signal or at the request of another thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const POLL: Duration = Duration::from_millis(50);

/// Whether the run must end early.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interrupt {
    is_signalled: Arc<AtomicBool>,
    cause: Arc<OnceLock<String>>,
}

impl Interrupt {
    /// From now on the first SIGINT or SIGTERM only interrupts the run; a second one ends the process. SIGHUP only
    /// ever interrupts, because a lost terminal sends it more than once.
    pub(crate) fn catch(&self) {
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&self.is_signalled))
                .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&self.is_signalled)))
                .expect("these signals can be caught");
        }
        if is_hangup_fatal() {
            signal_hook::flag::register(SIGHUP, Arc::clone(&self.is_signalled)).expect("this signal can be caught");
        }
    }

    /// Interrupts the run without a signal.
    pub(crate) fn raise(&self, cause: String) {
        self.cause.get_or_init(|| cause);
    }

    /// The cause that [`Self::raise`] was given.
    pub(crate) fn cause(&self) -> Option<&str> {
        self.cause.get().map(String::as_str)
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_signalled.load(Ordering::Relaxed) || self.cause().is_some()
    }

    /// Returns false if the sleep was interrupted.
    pub(crate) fn sleep_until(&self, time: Instant) -> bool {
        while !self.is_set() && Instant::now() < time {
            std::thread::sleep(time.saturating_duration_since(Instant::now()).min(POLL));
        }
        !self.is_set()
    }
}

/// Whether SIGHUP is known to end the process. Under `nohup` it is ignored, and must stay so.
fn is_hangup_fatal() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.is_some_and(|mask| mask & 1 << (SIGHUP - 1) == 0)
}
