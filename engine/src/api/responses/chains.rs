//! Wakes many tasks of another thread with few transfers between cores.
//!
//! Waking a task from another thread costs several times more than from its own. So a shard wakes only the first task
//! of a *chain*, which passes the wake-up on to the others when it polls or drops its future. A chain has the order of the
//! commits, so callers of one group stay together, and their next calls can be merged.
//!
//! Invariant: while its shard runs, no task depends on another for longer than [`CHAIN_NS`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::Waker;

/// The tasks of a shorter chain are woken directly, which keeps their latency independent of each other.
const CHAIN_MIN: usize = 16;
/// Half of the local queue of a tokio worker.
const CHAIN_MAX: usize = 128;
/// Tasks of further threads are woken directly.
const THREADS_MAX: usize = 16;
pub(super) const CHAIN_NS: u64 = 2_000_000;

/// The memory that a chain's first task shares with the shard.
pub(super) trait ChainHead {
    /// Has the caller with this number wake other tasks.
    fn entrust(&self, number: usize, wakers: Vec<Waker>);
    /// Wakes the tasks that no caller has woken.
    fn finish(&self);
}

/// A call: its shared memory, and its number there.
type Call = (Arc<dyn ChainHead>, usize);

struct Chain {
    thread: usize,
    first: (Waker, Call),
    others: Vec<Waker>,
}

#[derive(Default)]
struct Chains {
    is_collecting: bool,
    open: Vec<Chain>,
    /// The chains that have begun since the last [`ChainTimeouts::step`].
    begun: Vec<Weak<dyn ChainHead>>,
}

thread_local! {
    static CHAINS: RefCell<Chains> = RefCell::default();
    static THREAD: u8 = const { 0 };
}

/// Identifies the current thread among the running ones, at less cost than its `ThreadId`.
#[inline]
pub(super) fn this_thread() -> usize {
    THREAD.with(|mark| std::ptr::from_ref(mark).addr())
}

impl Chain {
    fn wake(self) {
        let Self { first: (waker, (head, number)), others, .. } = self;
        if others.len() < CHAIN_MIN {
            drop(head);
            waker.wake();
            for other in others {
                other.wake();
            }
            return;
        }
        head.entrust(number, others);
        CHAINS.with_borrow_mut(|chains| chains.begun.push(Arc::downgrade(&head)));
        waker.wake();
    }
}

impl Chains {
    /// Takes the waker if it can join a chain, and returns the chain once that is full.
    fn add(&mut self, waker: &mut Option<Waker>, thread: usize, call: impl FnOnce() -> Call) -> Option<Chain> {
        let Some(position) = self.open.iter().position(|chain| chain.thread == thread) else {
            let may_begin = self.is_collecting && thread != this_thread() && self.open.len() < THREADS_MAX;
            if !may_begin {
                return None;
            }
            let waker = waker.take()?;
            self.open.push(Chain { thread, first: (waker, call()), others: Vec::new() });
            return None;
        };
        let others = &mut self.open[position].others;
        others.reserve_exact(CHAIN_MAX - others.len());
        others.push(waker.take()?);
        let is_full = others.len() + 1 == CHAIN_MAX;
        if is_full { Some(self.open.swap_remove(position)) } else { None }
    }
}

/// Wakes a task that waits on `thread`: at once, or before the current [`collect`] returns.
pub(super) fn wake(waker: Waker, thread: usize, call: impl FnOnce() -> Call) {
    let mut waker = Some(waker);
    if let Ok(Some(full)) = CHAINS.try_with(|chains| chains.borrow_mut().add(&mut waker, thread, call)) {
        full.wake();
    }
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// Chains the wake-ups of the responses that `respond` gives. The thread must have [`ChainTimeouts`].
pub(crate) fn collect<R>(respond: impl FnOnce() -> R) -> R {
    CHAINS.with_borrow_mut(|chains| chains.is_collecting = true);
    let result = respond();
    stop_collecting();
    result
}

/// Ends a [`collect`], and wakes the chains that are still open.
fn stop_collecting() {
    let has_open_chains = CHAINS.with_borrow_mut(|chains| {
        chains.is_collecting = false;
        !chains.open.is_empty()
    });
    if !has_open_chains {
        return;
    }
    // `Chain::wake` borrows `CHAINS` itself, so each chain is taken out first.
    while let Some(chain) = CHAINS.with_borrow_mut(|chains| chains.open.pop()) {
        chain.wake();
    }
}

/// Finishes the chains of this thread whose first task does not poll in time.
pub(crate) struct ChainTimeouts(VecDeque<(u64, Weak<dyn ChainHead>)>);

impl ChainTimeouts {
    pub(crate) fn on_this_thread() -> Self {
        Self(VecDeque::new())
    }

    /// Returns when to call this again, at the latest.
    pub(crate) fn step(&mut self, now_ns: u64) -> u64 {
        if self.0.is_empty() && CHAINS.with_borrow(|chains| chains.begun.is_empty()) {
            return u64::MAX;
        }
        let due_ns = now_ns.saturating_add(CHAIN_NS);
        CHAINS.with_borrow_mut(|chains| self.0.extend(chains.begun.drain(..).map(|head| (due_ns, head))));
        let over = self.0.iter().take_while(|(due_ns, head)| *due_ns <= now_ns || head.strong_count() == 0).count();
        for head in self.0.drain(..over).filter_map(|(_, head)| head.upgrade()) {
            head.finish();
        }
        self.0.front().map_or(u64::MAX, |(due_ns, _)| *due_ns)
    }
}

impl Drop for ChainTimeouts {
    /// Also covers a panic inside [`collect`].
    fn drop(&mut self) {
        stop_collecting();
        self.step(u64::MAX);
    }
}
