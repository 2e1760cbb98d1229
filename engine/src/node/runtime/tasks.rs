//! The tasks of a shard's thread, and how it sleeps when none of them is ready.
//!
//! They run in this loop and not on glommio's own one, which makes some eight system calls for each sleep: here it is one, for
//! sockets, disk, mailbox and clock alike. glommio runs what embedders start on this thread: see [`Guests`].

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
use crate::node::mailbox::{Mailbox, Post, ProposalsWake};
use crate::platform::uring::Executor;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// Tasks that were spawned and have not run yet.
#[derive(Default)]
pub(super) struct Spawner(RefCell<Vec<Task>>);

impl Spawner {
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.0.borrow_mut().push(Box::pin(task));
    }

    /// Drops what will never run.
    pub(super) fn clear(&self) {
        let tasks = std::mem::take(&mut *self.0.borrow_mut());
        drop(tasks);
    }
}

/// Wakes one task of this thread.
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

/// Notes that a task is ready. Streams of other transports may wake one from any thread.
struct Woken {
    is_woken: AtomicBool,
    post: Post,
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.store(true, Ordering::SeqCst);
        self.post.rouse();
    }
}

/// All tasks of a shard's thread.
pub(super) struct Tasks {
    running: FuturesUnordered<Task>,
    woken: Arc<Woken>,
    waker: Waker,
    reactor: Rc<Reactor>,
    /// How long to look for work before a sleep.
    spin: Duration,
}

impl Tasks {
    /// `post` leads to the mailbox of this thread.
    pub(super) fn new(reactor: Rc<Reactor>, post: Post, spin: Duration) -> Self {
        let woken = Arc::new(Woken { is_woken: AtomicBool::new(false), post });
        Self { running: FuturesUnordered::new(), waker: Waker::from(Arc::clone(&woken)), woken, reactor, spin }
    }

    /// Runs every task that is ready, once or twice.
    pub(super) fn run(&mut self, spawner: &Spawner) {
        self.woken.is_woken.store(false, Ordering::SeqCst);
        self.running.extend(spawner.0.borrow_mut().drain(..));
        let mut context = Context::from_waker(&self.waker);
        while let Poll::Ready(Some(())) = self.running.poll_next_unpin(&mut context) {}
        if !spawner.0.borrow().is_empty() {
            self.woken.is_woken.store(true, Ordering::SeqCst);
        }
    }

    /// Finds out which tasks are ready. If none is, and there is no mail, sleeps until that changes, for at most `time`.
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
        // From `Mailbox::may_sleep` on, posts and wakes raise its signal. It may have been raised for an earlier sleep too.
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

/// How often glommio gets a turn while it has tasks.
const GUESTS_NS: u64 = 1_000_000;
/// How often it is asked whether it has any.
const GUESTS_IDLE_NS: u64 = 100_000_000;
/// Tasks that did nothing for so long are looked after less often.
const GUESTS_QUIET_NS: u64 = 10_000_000_000;

/// The tasks of glommio's executor on this thread. Embedders may start some wherever their code runs on it: in
/// [`Handle::on_shard`](crate::Handle::on_shard), in producers and in state machines.
#[derive(Default)]
pub(super) struct Guests {
    looked_ns: u64,
    /// When one of them last ran.
    seen_ns: Option<u64>,
}

impl Guests {
    fn are_quiet(&self) -> bool {
        self.seen_ns.is_none_or(|seen_ns| seen_ns + GUESTS_QUIET_NS < self.looked_ns)
    }

    /// When to wake this thread for them. It wakes often enough for quiet ones.
    pub(super) fn due_ns(&self) -> u64 {
        if self.are_quiet() { u64::MAX } else { self.looked_ns + GUESTS_NS }
    }

    /// Gives them a turn if it is time, or if there `may_be_new` ones.
    pub(super) async fn run(&mut self, mailbox: &Mailbox, may_be_new: bool) {
        let now_ns = now_ns();
        let every_ns = if self.are_quiet() { GUESTS_IDLE_NS } else { GUESTS_NS };
        if now_ns < self.looked_ns + every_ns && !may_be_new {
            return;
        }
        mailbox.lend(true);
        // Tasks that run after this one are counted at its next turn, so new ones take two to be seen.
        for _ in 0..=u8::from(may_be_new) {
            if Executor::run_other_tasks().await {
                self.seen_ns = Some(now_ns);
            }
        }
        mailbox.lend(false);
        self.looked_ns = now_ns;
    }
}

#[cfg(all(feature = "uring", target_os = "linux"))]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::mailbox::mailbox;
    use crate::node::yielding::yield_now;

    #[test]
    fn only_other_tasks_keep_an_idle_thread_awake() {
        if let Err(why) = crate::platform::uring::probe() {
            return eprintln!("skipped: {why}");
        }
        // It is never preempted, so it cannot fall asleep: see `Post::rescue`.
        let builder = glommio::LocalExecutorBuilder::default().preempt_timer(Duration::from_secs(3600));
        builder.io_memory(64 << 10).make().unwrap().run(async {
            let ((_post, mailbox), mut guests) = (mailbox().unwrap(), Guests::default());
            for _ in 0..30 {
                guests.run(&mailbox, true).await;
            }
            assert_eq!(guests.due_ns(), u64::MAX, "there are none");
            glommio::spawn_local(yield_now()).detach();
            guests.run(&mailbox, true).await;
            assert_eq!(guests.due_ns(), guests.looked_ns + GUESTS_NS);
        });
    }
}
