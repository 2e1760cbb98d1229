//! Stops a node: transfers its leadership, ends its threads, and releases its data directory.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::handle::{self, Pending};
use super::mailbox::Mail;
use super::{Node, spawn};
use crate::data_dir::meta::DataDirLock;
use crate::shard::leadership::transfer::shutdown::LEAVE_TIME_MAX;

/// How long a node keeps redirecting clients after transferring leadership. A request that hits a closing connection
/// has an unknown outcome.
const REDIRECT_TIME: Duration = Duration::from_millis(50);
/// How long a stopping node waits for its state machines.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer a stopping node waits for its other threads.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    /// The first step of [`Node::shutdown`]: transfers leadership of this node's groups to other nodes, and waits until
    /// no in-flight proposal needs this node's vote. Call it before you close your own server, so that the server can
    /// still redirect its clients. The node keeps serving, but never campaigns again: shut it down next.
    ///
    /// A group with no eligible successor keeps its leader. The call gives up after 2.5 s without progress, and after
    /// 10 s in any case. It blocks on the shards: never call it on a shard's thread.
    pub fn prepare_shutdown(&self) {
        if !self.process.is_current() {
            return;
        }
        let was_leaving = self.shared.leaving.swap(true, Ordering::Relaxed);
        if was_leaving || !self.shared.started.load(Ordering::Relaxed) {
            return;
        }
        // A shard whose thread is stuck does not notice its own timeout.
        let deadline = Instant::now() + LEAVE_TIME_MAX;
        let (done, results) = mpsc::channel();
        for sender in &self.senders {
            let done = done.clone();
            let on_left = Box::new(move |groups| done.send(groups).unwrap_or_default());
            sender.send_until(Mail::Run(Box::new(move |local| local.shard.begin_leaving(on_left))), Some(deadline));
        }
        drop(done);
        let next = || results.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        let groups: usize = std::iter::from_fn(next).take(self.senders.len()).sum();
        if groups > 0 {
            std::thread::sleep(REDIRECT_TIME);
        }
    }

    /// Stops the node gracefully. It [transfers leadership](Node::prepare_shutdown), rejects new proposals, waits up to
    /// a second for in-flight proposals and WAL writes, resigns any remaining leadership, and closes everything.
    ///
    /// State machines get 10 s to return. If one still blocks a shard, a restore or the writing of a checkpoint then,
    /// this call returns, but the data directory stays locked until the state machine has returned.
    pub fn shutdown(mut self) {
        self.stop();
    }

    /// [`Node::shutdown`] for async callers. The node stops on a separate thread, even if the future is dropped.
    pub fn shutdown_async(self) -> Pending<()> {
        let (completer, pending) = handle::pending::pending(());
        spawn("synod-stop", move || {
            self.shutdown();
            completer.complete(());
        });
        pending
    }

    /// Simulates a crash: no leadership transfer, and no waiting for proposals. Each shard calls `on_fatal`.
    #[cfg(feature = "testing")]
    pub(crate) fn kill(self) {
        self.shared.leaving.store(true, Ordering::Relaxed);
        for sender in &self.senders {
            sender.send_wait(Mail::Failed("the node was killed".into()));
        }
    }

    fn stop(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        if !self.process.is_current() {
            return self.abandon();
        }
        self.prepare_shutdown();
        self.shared.stopping.store(true, Ordering::Relaxed);
        self.watch = None;
        if let Some(mut listener) = self.listener.take() {
            listener.stop();
        }
        self.dialers.stop();
        self.handle.calls.stop();
        self.shared.pins.stop();
        self.stop_threads(lock);
        self.event_logger.stop();
        self.server = None;
    }

    /// In a forked child: leaks the parts whose drop would reach the parent's sockets or threads.
    fn abandon(&mut self) {
        use std::mem::{forget, take};
        forget((self.listener.take(), self.server.take(), self.watch.take(), self.apply_threads.take()));
        forget((take(&mut self.threads), take(&mut self.shards)));
        self.event_logger.abandon();
    }

    /// Stops the threads that use the data directory. A state machine can block any of them, so a helper thread joins
    /// them, and keeps the directory locked for as long as that takes.
    fn stop_threads(&mut self, lock: DataDirLock) {
        let shared = Arc::clone(&self.shared);
        let dialers = Arc::clone(&self.dialers);
        let senders = self.senders.clone();
        let shards = std::mem::take(&mut self.shards);
        let threads = std::mem::take(&mut self.threads);
        let apply_threads = self.apply_threads.take();
        let registrar = self.registrar.clone();
        let deadline = Instant::now() + STOP_TIMEOUT;
        let (running, ended) = mpsc::channel::<()>();
        let helper = spawn("synod-stop", move || {
            // A full mailbox must not delay the other shards, so the blocking sends come last.
            let full = Vec::from_iter(senders.iter().filter(|sender| sender.send(Mail::Stop).is_err()));
            for sender in full {
                sender.send_wait(Mail::Stop);
            }
            for thread in shards {
                let _ = thread.join();
            }
            if let Some(threads) = apply_threads {
                threads.stop(deadline);
            }
            // The watchdog runs until the shards have exited.
            shared.ended.store(true, Ordering::Relaxed);
            registrar.stop();
            for thread in &threads {
                thread.thread().unpark();
            }
            for thread in threads {
                let _ = thread.join();
            }
            dialers.join();
            // The lock is released first, so the directory is free when the waiting caller returns.
            drop(lock);
            drop(running);
        });
        match ended.recv_timeout(STOP_TIMEOUT + JOIN_TIMEOUT) {
            Err(mpsc::RecvTimeoutError::Timeout) => tracing::error!(
                "a state machine or a disk is blocked: the node stops without waiting, and its data directory stays \
                 locked until the blocked call returns or the process exits"
            ),
            _ => drop(helper.join()),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}
