//! Wakes async callers at their deadlines, on any executor, without help from a shard.
//!
//! Nearly every alarm is cancelled within a commit's time, so setting and cancelling must be cheap: each takes one
//! uncontended lock. One thread per process scans the alarms, and is parked while there are none.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::thread::{self, Thread};
use std::time::Duration;

use rustc_hash::FxHashMap;

use crate::clock::now_ns;
use crate::platform::process::PerProcess;

const SCAN_INTERVAL: Duration = Duration::from_millis(100);
const STRIPES: usize = 256;

#[derive(Default)]
struct Alarms {
    last_key: u64,
    /// By key.
    pending: FxHashMap<u64, PendingAlarm>,
}

struct PendingAlarm {
    deadline_ns: u64,
    waker: Waker,
}

#[derive(Default)]
#[repr(align(128))]
struct Stripe(Mutex<Alarms>);

impl Stripe {
    fn lock(&self) -> MutexGuard<'_, Alarms> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Scanner {
    stripes: [Stripe; STRIPES],
    /// Cleared before each scan, so that an alarm which the scan misses unparks the thread.
    is_notified: AtomicBool,
    thread: Thread,
}

static SCANNER: PerProcess<Scanner> = PerProcess::new(|| Scanner {
    stripes: std::array::from_fn(|_| Stripe::default()),
    is_notified: false.into(),
    thread: crate::node::spawn("synod-alarms", scan).thread().clone(),
});
static NEXT_STRIPE: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_ALARMS: AlarmSet = AlarmSet::default();
}

/// The alarms of one thread or one mailbox. Each set has a lock of its own, until there are more sets than stripes.
#[derive(Clone, Copy)]
pub(crate) struct AlarmSet {
    stripe: usize,
}

impl Default for AlarmSet {
    fn default() -> Self {
        Self { stripe: NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) % STRIPES }
    }
}

/// A wake-up soon after a deadline. Dropping the alarm cancels it.
pub(in crate::node) struct Alarm {
    stripe: &'static Stripe,
    key: u64,
}

impl Alarm {
    pub(in crate::node) fn set(deadline_ns: u64, waker: Waker) -> Self {
        Self::set_in(THREAD_ALARMS.with(|set| *set), deadline_ns, waker)
    }

    pub(in crate::node) fn set_in(set: AlarmSet, deadline_ns: u64, waker: Waker) -> Self {
        let Scanner { stripes, is_notified, thread } = SCANNER.get();
        let stripe = &stripes[set.stripe];
        let mut alarms = stripe.lock();
        alarms.last_key += 1;
        let key = alarms.last_key;
        alarms.pending.insert(key, PendingAlarm { deadline_ns, waker });
        drop(alarms);
        if !is_notified.load(Ordering::SeqCst) && !is_notified.swap(true, Ordering::SeqCst) {
            thread.unpark();
        }
        Self { stripe, key }
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // Dropped after the lock is released: a waker may own a task that has alarms.
        let _alarm = self.stripe.lock().pending.remove(&self.key);
    }
}

fn scan() {
    let Scanner { stripes, is_notified, .. } = SCANNER.get();
    loop {
        thread::sleep(SCAN_INTERVAL);
        is_notified.store(false, Ordering::SeqCst);
        let now_ns = now_ns();
        let mut due = Vec::new();
        let mut is_idle = true;
        for mut alarms in stripes.iter().map(Stripe::lock) {
            due.extend(alarms.pending.extract_if(|_, alarm| alarm.deadline_ns <= now_ns).map(|(_, alarm)| alarm.waker));
            if !alarms.pending.is_empty() {
                is_idle = false;
            }
        }
        for waker in due {
            waker.wake();
        }
        if is_idle {
            thread::park();
        }
    }
}
