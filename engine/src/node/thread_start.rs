//! Starts a shard's thread, and retries if its executor hangs on startup.
//!
//! glommio 0.9 sleeps forever if its preemption timer fires before the first task runs, and nothing can wake it. This
//! happens when the thread is descheduled for a few milliseconds, as on a busy host. So the thread claims its work only
//! once its executor runs. If that takes too long, another thread is started.

use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use super::spawn;

/// How long a thread has to claim its work.
pub(super) const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Work that the first running thread claims.
pub(crate) struct Startup<T> {
    load: Arc<Mutex<Option<T>>>,
    taken: Sender<usize>,
    attempt: usize,
}

impl<T> Startup<T> {
    pub(crate) fn take(self) -> Option<T> {
        let load = self.load.lock().expect("no holder panics").take()?;
        let _ = self.taken.send(self.attempt);
        Some(load)
    }
}

/// Starts a thread, and returns once it has claimed `load`. If it has not done so `within` this time, it is abandoned
/// and another is started.
pub(super) fn start<T: Send + 'static>(
    name: &str,
    load: T,
    within: Duration,
    run: impl Fn(Startup<T>) + Clone + Send + 'static,
) -> JoinHandle<()> {
    let load = Arc::new(Mutex::new(Some(load)));
    let (taken, takes) = mpsc::channel();
    let mut threads = Vec::new();
    loop {
        let startup = Startup { load: Arc::clone(&load), taken: taken.clone(), attempt: threads.len() };
        let run = run.clone();
        threads.push(spawn(name, move || run(startup)));
        match takes.recv_timeout(within) {
            Ok(attempt) => return threads.swap_remove(attempt),
            // The thread failed before claiming the work. The caller finds out when it waits for the thread's result.
            Err(_) if threads.last().is_some_and(JoinHandle::is_finished) => return threads.remove(threads.len() - 1),
            Err(_) => tracing::warn!(thread = name, "a thread hangs on startup: starting another one"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_does_not_begin_is_replaced() {
        let (tx, rx) = mpsc::channel();
        let thread = start("test", 7, Duration::from_millis(10), move |startup| {
            if startup.attempt < 2 {
                // Like an executor that sleeps before its first task.
                loop {
                    std::thread::park();
                }
            }
            // On a busy host, several threads get here.
            if let (attempt, Some(load)) = (startup.attempt, startup.take()) {
                tx.send((attempt, load)).expect("the test waits");
            }
        });
        assert!(matches!(rx.recv(), Ok((2.., 7))));
        thread.join().expect("the thread that took it has ended");
    }

    #[test]
    fn only_one_thread_takes_over() {
        let (taken, takes) = mpsc::channel();
        let load = Arc::new(Mutex::new(Some(7)));
        let startup = |attempt| Startup { load: Arc::clone(&load), taken: taken.clone(), attempt };
        assert_eq!((startup(1).take(), startup(0).take()), (Some(7), None));
        assert_eq!(takes.try_iter().collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn a_thread_that_ends_before_it_begins_is_not_replaced() {
        let (load, ready) = mpsc::channel::<()>();
        let thread = start("test", load, Duration::from_millis(10), drop);
        thread.join().expect("it has ended");
        // On a busy host, an earlier attempt may still hold the load for a moment.
        assert_eq!(ready.recv_timeout(Duration::from_secs(60)), Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
