//! The task scheduler of a shard's thread, and its sleep when no task is ready.
//!
//! glommio's own loop makes about eight system calls per sleep. This one makes a single call for sockets, disk, mailbox
//! and timers. glommio runs only the tasks that embedders spawn on this thread: see [`EmbedderTasks`].

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt};
use synod_transport::net::reactor::{Event, Reactor};

use crate::clock::now_ns;
use crate::node::mailbox::{MailSender, Mailbox};
use crate::platform::executor::Executor;
use crate::shard::driver::ProposalsWake;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Tasks that were spawned and have not run yet.
#[derive(Default)]
pub(super) struct Spawner(RefCell<Vec<Task>>);

impl Spawner {
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.borrow_mut().push(Box::pin(task));
    }

    /// Drops the tasks that will never run.
    pub(super) fn clear(&self) {
        let tasks = std::mem::take(&mut *self.0.borrow_mut());
        drop(tasks);
    }
}

/// A flag that wakes one task on this thread.
#[derive(Default)]
pub(super) struct Signal {
    set: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Signal {
    pub(super) fn set(&self) {
        if !self.set.replace(true)
            && let Some(waker) = self.waker.borrow_mut().take()
        {
            waker.wake();
        }
    }

    /// Sets the signal only for a task that already waits.
    pub(super) fn set_if_awaited(&self) {
        if self.waker.borrow().is_some() {
            self.set();
        }
    }

    /// Waits until the signal is set, and clears it.
    pub(super) async fn wait(&self) {
        poll_fn(|context| {
            if self.set.replace(false) {
                return Poll::Ready(());
            }
            *self.waker.borrow_mut() = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// The scheduler's waker. Streams of custom transports may call it from any thread.
struct Woken {
    is_woken: AtomicBool,
    sender: MailSender,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The flag comes first: a thread that is not yet marked as asleep gets no signal, but checks the flag again.
        self.is_woken.store(true, Ordering::SeqCst);
        self.sender.wake_thread();
    }
}

/// All tasks of a shard's thread.
pub(super) struct Tasks {
    running: FuturesUnordered<Task>,
    woken: Arc<Woken>,
    waker: Waker,
    reactor: Rc<Reactor>,
    /// How long to busy-poll before sleeping.
    spin: Duration,
}

impl Tasks {
    /// `sender` posts to this thread's own mailbox, to wake the thread.
    pub(super) fn new(reactor: Rc<Reactor>, sender: MailSender, spin: Duration) -> Self {
        let woken = Arc::new(Woken { is_woken: AtomicBool::new(false), sender });
        Self { running: FuturesUnordered::new(), waker: Waker::from(Arc::clone(&woken)), woken, reactor, spin }
    }

    /// Runs every task that is ready, once or twice.
    pub(super) fn run(&mut self, spawner: &Spawner) {
        // Cleared before the tasks are polled, so that a wake-up during the polls prevents the next sleep.
        self.woken.is_woken.store(false, Ordering::SeqCst);
        if !spawner.0.borrow().is_empty() {
            self.running.extend(spawner.0.take());
        }
        let mut context = Context::from_waker(&self.waker);
        while let Poll::Ready(Some(())) = self.running.poll_next_unpin(&mut context) {}
        if !spawner.0.borrow().is_empty() {
            self.woken.is_woken.store(true, Ordering::SeqCst);
        }
    }

    /// Polls the reactor. If no task is ready and the mailbox is empty, sleeps until that changes, for at most `time`.
    ///
    /// # Errors
    /// When the reactor fails.
    pub(super) fn wait(
        &self,
        mailbox: &Mailbox,
        mail: &Event<'_>,
        mut time: Duration,
        proposals: ProposalsWake,
    ) -> io::Result<()> {
        let is_idle = || !self.woken.is_woken.load(Ordering::SeqCst);
        if !self.spin.is_zero() {
            self.reactor.enter(Duration::ZERO)?;
            let begin = Instant::now();
            while is_idle() && mailbox.is_empty() && !self.reactor.is_ready() && begin.elapsed() < self.spin.min(time) {
                std::hint::spin_loop();
            }
            time = if self.reactor.is_ready() { Duration::ZERO } else { time.saturating_sub(begin.elapsed()) };
        }
        // After `Mailbox::may_sleep`, senders and wakers raise the signal. It may still be raised from an earlier
        // sleep. The second `is_idle` sees a wake-up that came too early to raise the signal.
        let may_sleep = is_idle()
            && mailbox.may_sleep(proposals)
            && mail.poll(&Context::from_waker(&self.waker)).is_pending()
            && is_idle();
        let entered = self.reactor.enter(if may_sleep { time } else { Duration::ZERO });
        mailbox.stay_awake();
        self.reactor.wake();
        entered
    }
}

/// How often glommio runs while it has active tasks.
const ACTIVE_POLL_NS: u64 = 1_000_000;
/// How often glommio runs otherwise.
const IDLE_POLL_NS: u64 = 100_000_000;
/// Embedder tasks count as idle after this long without running.
const IDLE_AFTER_NS: u64 = 10_000_000_000;

/// The tasks on this thread's glommio executor. Embedders may spawn them wherever their code runs on the thread: in
/// [`Handle::on_shard`](crate::Handle::on_shard), producers and state machines.
#[derive(Default)]
pub(super) struct EmbedderTasks {
    polled_ns: u64,
    /// When an embedder task last ran.
    seen_ns: Option<u64>,
}

impl EmbedderTasks {
    fn are_idle(&self) -> bool {
        self.seen_ns.is_none_or(|seen_ns| seen_ns + IDLE_AFTER_NS < self.polled_ns)
    }

    /// When the thread must wake for embedder tasks. For idle tasks, the regular tick is frequent enough.
    pub(super) fn due_ns(&self) -> u64 {
        if self.are_idle() { u64::MAX } else { self.polled_ns + ACTIVE_POLL_NS }
    }

    /// Yields to glommio if it is time, or if there `may_be_new` tasks.
    pub(super) async fn run(&mut self, mailbox: &Mailbox, may_be_new: bool) {
        let now_ns = now_ns();
        let every_ns = if self.are_idle() { IDLE_POLL_NS } else { ACTIVE_POLL_NS };
        if now_ns < self.polled_ns + every_ns && !may_be_new {
            return;
        }
        mailbox.lend_thread();
        // Tasks that run after this one are counted only at the next yield, so detecting a new task takes two.
        let yields = if may_be_new { 2 } else { 1 };
        for _ in 0..yields {
            if Executor::run_other_tasks().await {
                self.seen_ns = Some(now_ns);
            }
        }
        mailbox.reclaim_thread();
        self.polled_ns = now_ns;
    }
}

#[cfg(all(feature = "uring", target_os = "linux"))]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::yielding::yield_now;
    use crate::node::mailbox::mailbox;

    #[test]
    fn only_other_tasks_keep_an_idle_thread_awake() {
        if let Err(why) = crate::platform::uring::probe() {
            return eprintln!("skipped: {why}");
        }
        // Without preemption, the executor cannot miss a wakeup: see `MailSender::rescue`.
        let builder = glommio::LocalExecutorBuilder::default().preempt_timer(Duration::from_secs(3600));
        builder.io_memory(64 << 10).make().unwrap().run(async {
            let ((_post, mailbox), mut embedder_tasks) = (mailbox().unwrap(), EmbedderTasks::default());
            for _ in 0..30 {
                embedder_tasks.run(&mailbox, true).await;
            }
            assert_eq!(embedder_tasks.due_ns(), u64::MAX, "there are none");
            glommio::spawn_local(yield_now()).detach();
            embedder_tasks.run(&mailbox, true).await;
            assert_eq!(embedder_tasks.due_ns(), embedder_tasks.polled_ns + ACTIVE_POLL_NS);
        });
    }
}
