//! An open loop of tasks: one task makes the calls that are due, and spawns a task to await each.
//!
//! tokio's timers would be up to a millisecond late, so a thread wakes that task. The thread does nothing else: a sleep and a
//! spawn across threads for each entry would take more CPU time than the commit, and so delay it.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::task::Poll;
use std::time::Duration;

use synod::clock::now_ns;
use tokio::runtime::Runtime;
use tokio::sync::Notify;

use super::calls::{Call, Calls, Outcome};
use super::lock;
use crate::pace::{Schedule, sleep_precisely};

/// The timer fires at most this often. The delay counts as latency, in the phase `late`.
const TIMER_INTERVAL_MIN_NS: u64 = 50_000;
/// After this many calls, the tasks that have responses get to run.
const CALLS_PER_POLL: usize = 128;

/// The entries of a schedule that belong to this shard's tasks.
#[derive(Clone)]
struct OwnEntries {
    schedule: Schedule,
    /// Each group's index in [`Calls`], by its distance from the load's first group.
    groups: HashMap<u64, usize>,
    next_number: u64,
}

impl OwnEntries {
    /// The next entry's group and due time; `None` after the last one.
    fn peek(&mut self) -> Option<(usize, u64)> {
        loop {
            if let Some(&idx) = self.groups.get(&self.schedule.group_of(self.next_number)) {
                return Some((idx, self.schedule.due_ns(self.next_number)?));
            }
            self.next_number += 1;
        }
    }
}

pub(super) fn start<F>(
    runtime: &Runtime,
    calls: &Arc<Mutex<Calls>>,
    make: impl Fn(Call<'_>) -> F + Send + Sync + 'static,
) -> io::Result<()>
where
    F: Future<Output = Outcome> + Send + 'static,
{
    let schedule = lock(calls).schedule().expect("an open loop has a schedule");
    let entries = OwnEntries { schedule, groups: lock(calls).own_groups(), next_number: 0 };
    let due = Arc::new(Notify::new());
    let timer = Arc::downgrade(&due);
    runtime.spawn(make_calls(Arc::clone(calls), entries.clone(), due, make));
    std::thread::Builder::new().name("bench-timer".to_owned()).spawn(move || notify_when_due(entries, &timer))?;
    Ok(())
}

fn notify_when_due(mut entries: OwnEntries, due: &Weak<Notify>) {
    sleep_precisely();
    let mut notified_ns = 0;
    while let Some((_, due_ns)) = entries.peek() {
        let wake_ns = due_ns.max(notified_ns + TIMER_INTERVAL_MIN_NS);
        std::thread::sleep(Duration::from_nanos(wake_ns.saturating_sub(now_ns())));
        notified_ns = now_ns();
        let Some(due) = due.upgrade() else { return };
        due.notify_one();
        entries.next_number = entries.schedule.count_before(notified_ns + 1);
    }
}

async fn make_calls<F>(
    shared: Arc<Mutex<Calls>>,
    mut entries: OwnEntries,
    due: Arc<Notify>,
    make: impl Fn(Call<'_>) -> F,
) where
    F: Future<Output = Outcome> + Send + 'static,
{
    let mut calls_since_poll = 0;
    while let Some((idx, due_ns)) = entries.peek() {
        let now_ns = now_ns();
        if now_ns < due_ns {
            due.notified().await;
            calls_since_poll = 0;
            continue;
        }
        entries.next_number += 1;
        let (id, outcome) = {
            let mut calls = lock(&shared);
            let id = calls.add_scheduled(idx, due_ns);
            let Some(call) = calls.begin(id, now_ns) else { return };
            (id, make(call))
        };
        let shared = Arc::clone(&shared);
        tokio::spawn(async move {
            let outcome = outcome.await;
            lock(&shared).complete(id, outcome, synod::clock::now_ns());
        });
        calls_since_poll += 1;
        if calls_since_poll == CALLS_PER_POLL {
            yield_to_ready_tasks().await;
            calls_since_poll = 0;
        }
    }
}

/// Resumes behind all tasks that are ready. After tokio's `yield_now`, new calls would outpace the responses under overload.
async fn yield_to_ready_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
