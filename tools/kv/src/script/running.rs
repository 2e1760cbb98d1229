//! The scripts running on this node: the concurrency limit, the time limit, and `SCRIPT KILL`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::resp::Error;

/// Bounds memory: each script may use up to the limits of the interpreter and the sandbox.
const RUNNING_MAX: usize = 4;
const TIME_LIMIT_MS: u64 = 5_000;

pub(crate) struct Running {
    time_limit_ms: AtomicU64,
    /// The kill flags of the running scripts, in start order.
    kills: Mutex<BTreeMap<u64, Arc<AtomicBool>>>,
    ended: Condvar,
}

/// A script's time limit and kill flag.
#[derive(Clone)]
pub(crate) struct Limit {
    since: Instant,
    time: Duration,
    is_killed: Arc<AtomicBool>,
}

impl Limit {
    pub(crate) fn new(time: Duration) -> Self {
        Self { since: Instant::now(), time, is_killed: Arc::default() }
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        if self.is_killed.load(Ordering::Relaxed) {
            return Err("Script killed by user with SCRIPT KILL".into());
        }
        if self.since.elapsed() > self.time {
            return Err(format!("the script has run for more than {} ms", self.time.as_millis()));
        }
        Ok(())
    }
}

pub(crate) struct Permit<'a> {
    running: &'a Running,
    number: u64,
    pub(crate) limit: Limit,
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.running.kills().remove(&self.number);
        self.running.ended.notify_one();
    }
}

impl Default for Running {
    fn default() -> Self {
        Self { time_limit_ms: TIME_LIMIT_MS.into(), kills: Mutex::default(), ended: Condvar::new() }
    }
}

impl Running {
    fn kills(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<AtomicBool>>> {
        self.kills.lock().expect("no holder panics")
    }

    pub(crate) fn set_time_limit(&self, limit: Duration) {
        self.time_limit_ms.store(u64::try_from(limit.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Blocks until another script may run.
    pub(crate) fn begin(&self) -> Permit<'_> {
        let is_full = |kills: &mut BTreeMap<_, _>| kills.len() >= RUNNING_MAX;
        let mut kills = self.ended.wait_while(self.kills(), is_full).expect("no holder panics");
        let limit = Limit::new(Duration::from_millis(self.time_limit_ms.load(Ordering::Relaxed)));
        let number = kills.last_key_value().map_or(0, |(last, _)| last + 1);
        kills.insert(number, Arc::clone(&limit.is_killed));
        Permit { running: self, number, limit }
    }

    /// Kills the longest-running script that is not killed yet.
    pub(crate) fn kill(&self) -> Result<(), Error> {
        let is_found = self.kills().values().any(|is_killed| !is_killed.swap(true, Ordering::Relaxed));
        if is_found { Ok(()) } else { Err(Error::new("NOTBUSY No scripts in execution right now.")) }
    }
}
