//! In-process load as a database would generate it: tokio tasks that each await one entry at a time.
//!
//! A shard's tasks share one thread and propose under one lock, so each group gets its entries in sequence order. A group's
//! tasks stay in their process when its leader changes.

mod calls;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use synod::{GroupId, Handle, ProposeError, SubmitError, now_ns};
use tokio::runtime::Runtime;

use self::calls::{CallId, Calls};
use crate::account::{Ledger, Timing};
use crate::bare_channel::BareChannel;
use crate::conditions::Load;
use crate::load::wait_for_outcomes;
use crate::messages::LoadPlan;
use crate::pace::Schedule;
use crate::stream::{Completion, Payloads};
use crate::verify::Acknowledged;

/// How long a task of a closed loop waits after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(10);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The API that the tasks call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// `Handle::propose`.
    Propose,
    /// A bare channel to a `Producer` on the shard.
    Bare,
    /// `Handle::submit`.
    Submit,
}

/// A node's load generator, made of tokio tasks.
pub struct TaskLoad {
    handle: Handle,
    plan: LoadPlan,
    api: Api,
    /// For each shard, until the load starts.
    payloads: Vec<Payloads>,
    shards: Vec<(Runtime, Arc<ShardTasks>)>,
}

/// The state shared by the tasks of one shard.
struct ShardTasks {
    handle: Handle,
    /// For [`Api::Bare`].
    bare: Option<BareChannel>,
    calls: Mutex<Calls>,
}

impl TaskLoad {
    /// Prepares the load of the plan's own groups: `window` tasks per group, or in an open loop one task per entry.
    ///
    /// # Errors
    /// When the samples are unreadable.
    pub fn new(handle: &Handle, plan: LoadPlan, api: Api) -> io::Result<Self> {
        let payloads = (0..plan.shards).map(|_| plan.payloads()).collect::<io::Result<_>>()?;
        Ok(Self { handle: handle.clone(), plan, api, payloads, shards: Vec::new() })
    }

    /// Starts the tasks.
    ///
    /// # Errors
    /// When a thread cannot be started, or the node is stopping.
    pub fn start(&mut self, timing: &Timing) -> io::Result<()> {
        let (plan, scope) = (&self.plan, timing.scope(self.plan.load));
        for (shard, payloads) in (0..).zip(self.payloads.drain(..)) {
            let groups = Vec::from_iter(plan.groups_of(shard).filter(|group| plan.is_own(*group)));
            let Some(&first) = groups.first() else { continue };
            let bare = match self.api {
                Api::Bare => {
                    Some(BareChannel::open(&self.handle, first, plan.groups as usize).map_err(io::Error::other)?)
                }
                Api::Propose | Api::Submit => None,
            };
            let calls = Mutex::new(Calls::new(plan, &groups, payloads, scope));
            let tasks = Arc::new(ShardTasks { handle: self.handle.clone(), bare, calls });
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build()?;
            match self.api {
                Api::Propose => tasks.spawn(&runtime, plan.load, ShardTasks::propose),
                Api::Bare => tasks.spawn(&runtime, plan.load, ShardTasks::propose_bare),
                Api::Submit => tasks.spawn(&runtime, plan.load, ShardTasks::submit),
            }?;
            self.shards.push((runtime, tasks));
        }
        Ok(())
    }

    fn calls(&self) -> impl Iterator<Item = MutexGuard<'_, Calls>> {
        self.shards.iter().map(|(_, tasks)| tasks.calls())
    }

    fn sum(&self, of_shard: fn(&mut Calls) -> Ledger) -> Ledger {
        let mut sum = Ledger::default();
        for (_, tasks) in &self.shards {
            let ledger = of_shard(&mut tasks.calls());
            sum.merge(&ledger);
        }
        sum
    }

    /// The records since the last call.
    #[must_use]
    pub fn sample(&self) -> Ledger {
        self.sum(Calls::sample)
    }

    /// Stops proposing, and returns the last records. Entries that have not ended count as unfinished.
    #[must_use]
    pub fn close(&self) -> Ledger {
        self.sum(|calls| calls.close(now_ns()))
    }

    /// After [`Self::close`]: waits for the entries in flight, and returns all outcomes.
    #[must_use]
    pub fn outcomes(&self) -> Vec<(GroupId, Acknowledged)> {
        wait_for_outcomes(|| self.calls().map(|calls| calls.in_flight()).sum());
        self.calls().flat_map(|calls| calls.outcomes()).collect()
    }
}

fn proposed<T>(outcome: Result<T, ProposeError>) -> Completion {
    match outcome {
        Ok(_) => Completion::Committed,
        Err(ProposeError::Unknown) => Completion::Unknown,
        Err(_) => Completion::Refused,
    }
}

fn submitted<T>(outcome: Result<T, SubmitError>) -> Completion {
    match outcome {
        Ok(_) | Err(SubmitError::AnswerLost(_)) => Completion::Committed,
        Err(SubmitError::Rejected(_) | SubmitError::NeedsUpgrade(_)) => Completion::Refused,
        Err(_) => Completion::Unknown,
    }
}

/// Makes a call at once. The future only waits for its outcome.
type Call<F> = fn(&ShardTasks, GroupId, &[u8]) -> F;

impl ShardTasks {
    fn calls(&self) -> MutexGuard<'_, Calls> {
        self.calls.lock().expect("no holder panics")
    }

    fn propose(&self, group: GroupId, entry: &[u8]) -> impl Future<Output = Completion> + use<> {
        let outcome = self.handle.propose(group, entry);
        async { proposed(outcome.await) }
    }

    fn propose_bare(&self, group: GroupId, entry: &[u8]) -> impl Future<Output = Completion> + use<> {
        let outcome = self.bare.as_ref().expect("this load has a channel").propose(group, entry);
        async { proposed(outcome.await) }
    }

    fn submit(&self, group: GroupId, entry: &[u8]) -> impl Future<Output = Completion> + use<> {
        let outcome = self.handle.submit(group, entry, SUBMIT_TIMEOUT);
        async { submitted(outcome.await) }
    }

    fn spawn<F>(self: &Arc<Self>, runtime: &Runtime, load: Load, call: Call<F>) -> io::Result<()>
    where
        F: Future<Output = Completion> + Send + 'static,
    {
        if let Load::Closed { window } = load {
            let ids = self.calls().fill_windows(window, now_ns());
            for id in ids {
                runtime.spawn(Arc::clone(self).repeat(id, call));
            }
            return Ok(());
        }
        let schedule = self.calls().schedule().expect("an open loop has a schedule");
        let (tasks, runtime) = (Arc::clone(self), runtime.handle().clone());
        // On a thread, because tokio's timers would be up to a millisecond late.
        std::thread::Builder::new().spawn(move || tasks.follow(schedule, &runtime, call)).map(drop)
    }

    /// A task of a closed loop.
    async fn repeat<F: Future<Output = Completion>>(self: Arc<Self>, id: CallId, call: Call<F>) {
        let mut has_committed = false;
        loop {
            let outcome = {
                let mut calls = self.calls();
                // Recorded here, so that a task takes the lock once per entry.
                if has_committed {
                    calls.complete(id, Completion::Committed, now_ns());
                }
                let Some((group, entry)) = calls.begin(id) else { return };
                call(&self, group, entry)
            };
            let completion = outcome.await;
            has_committed = completion == Completion::Committed;
            if !has_committed {
                self.calls().complete(id, completion, now_ns());
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Makes the calls of an open loop, and spawns a task to await each.
    fn follow<F>(self: Arc<Self>, schedule: Schedule, runtime: &tokio::runtime::Handle, call: Call<F>)
    where
        F: Future<Output = Completion> + Send + 'static,
    {
        crate::pace::sleep_precisely();
        let own_groups = self.calls().own_groups();
        for number in 0.. {
            let Some(due_ns) = schedule.due_ns(number) else { return };
            let Some(&idx) = own_groups.get(&schedule.group_of(number)) else { continue };
            std::thread::sleep(Duration::from_nanos(due_ns.saturating_sub(now_ns())));
            let mut calls = self.calls();
            let id = calls.add_scheduled(idx, due_ns);
            let Some((group, entry)) = calls.begin(id) else { return };
            let outcome = call(&self, group, entry);
            drop(calls);
            let tasks = Arc::clone(&self);
            runtime.spawn(async move {
                let completion = outcome.await;
                tasks.calls().complete(id, completion, now_ns());
            });
        }
    }
}
