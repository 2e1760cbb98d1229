//! In-process load as a database would generate it: tokio tasks that each await one entry at a time.
//!
//! A shard's tasks share one thread and make their calls under one lock, whichever [`Api`] they call. A group's tasks stay
//! in their process when its leader changes.

mod api;
mod calls;
mod open_loop;

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use synod::client::{AsyncClient, Connector};
use synod::clock::now_ns;
use synod::{GroupId, Handle};
use tokio::runtime::Runtime;

pub use self::api::{Api, Ids};
use self::calls::{Call, CallId, Calls, Outcome};
use crate::account::{Ledger, Timing};
use crate::bare_channel::BareChannel;
use crate::conditions::Load;
use crate::files::CLUSTER_FILE;
use crate::load::wait_for_outcomes;
use crate::messages::LoadPlan;
use crate::stream::{Completion, Payloads};
use crate::trace::{CallTimes, Sampled};
use crate::verify::Acknowledged;

/// How long a task of a closed loop waits after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// A node's load generator, made of tokio tasks.
pub struct TaskLoad {
    handle: Handle,
    plan: LoadPlan,
    api: Api,
    /// For each shard, until the load starts.
    payloads: Vec<Payloads>,
    shards: Vec<ShardTasks>,
}

/// The tasks of one shard's groups.
struct ShardTasks {
    runtime: Runtime,
    calls: Arc<Mutex<Calls>>,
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
    /// When a thread cannot be started, the cluster file is unreadable, or the node is stopping.
    pub fn start(&mut self, timing: &Timing) -> io::Result<()> {
        let scope = timing.scope(self.plan.load);
        for (shard, payloads) in (0..).zip(std::mem::take(&mut self.payloads)) {
            let groups = Vec::from_iter(self.plan.groups_of(shard).filter(|group| self.plan.is_own(*group)));
            let Some(&first) = groups.first() else { continue };
            let calls = Calls::new(&self.plan, &groups, payloads, scope, self.api.order());
            let runtime = runtime(self.plan.load)?;
            let tasks = ShardTasks { runtime, calls: Arc::new(Mutex::new(calls)) };
            self.spawn(&tasks, first)?;
            self.shards.push(tasks);
        }
        Ok(())
    }

    /// Starts the tasks of the shard that has `group`.
    fn spawn(&self, tasks: &ShardTasks, group: GroupId) -> io::Result<()> {
        let (handle, load) = (self.handle.clone(), self.plan.load);
        match self.api {
            Api::Propose => tasks.spawn(load, move |call| api::propose(&handle, call)),
            Api::Bare => {
                let channel = BareChannel::open(&handle, group, self.plan.groups as usize).map_err(io::Error::other)?;
                tasks.spawn(load, move |call| api::propose_bare(&channel, call))
            }
            Api::Submit => tasks.spawn(load, move |call| api::submit(&handle, call)),
            Api::SubmitOnce(ids) => tasks.spawn(load, move |call| api::submit_once(&handle, ids, call)),
            Api::AsyncSubmit => {
                let client = self.client(&tasks.runtime)?;
                tasks.spawn(load, move |call| api::async_submit(&client, call))
            }
            Api::AsyncSubmitOnce(ids) => {
                let client = self.client(&tasks.runtime)?;
                tasks.spawn(load, move |call| api::async_submit_once(&client, ids, call))
            }
        }
    }

    /// A client whose connections run on the tasks' thread.
    fn client(&self, runtime: &Runtime) -> io::Result<Arc<AsyncClient>> {
        let dir = self.plan.shared_dir.as_ref().ok_or_else(|| io::Error::other("the load has no cluster file"))?;
        let connector = Connector::read(&dir.join(CLUSTER_FILE)).map_err(io::Error::other)?;
        let _context = runtime.enter();
        Ok(Arc::new(AsyncClient::on_tokio(connector)?.with_timeout(api::SUBMIT_TIMEOUT)))
    }

    fn calls(&self) -> impl Iterator<Item = MutexGuard<'_, Calls>> {
        self.shards.iter().map(|tasks| lock(&tasks.calls))
    }

    fn sum(&self, of_shard: fn(&mut Calls) -> Ledger) -> Ledger {
        let mut sum = Ledger::default();
        for tasks in &self.shards {
            let ledger = of_shard(&mut lock(&tasks.calls));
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

    pub(crate) fn call_times(&self) -> Sampled<CallTimes> {
        self.calls().map(|calls| calls.call_times().clone()).collect()
    }

    /// After [`Self::close`]: waits for the entries in flight, and returns all outcomes.
    #[must_use]
    pub fn outcomes(&self) -> Vec<(GroupId, Acknowledged)> {
        wait_for_outcomes(|| self.calls().map(|calls| calls.in_flight()).sum());
        self.calls().flat_map(|calls| calls.outcomes()).collect()
    }
}

fn runtime(load: Load) -> io::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if matches!(load, Load::Open { .. }) {
        // Responses arrive in tokio's global queue. By default, a backlog of new calls would starve them.
        builder.global_queue_interval(1);
    }
    builder.worker_threads(1).enable_all().build()
}

fn lock(calls: &Mutex<Calls>) -> MutexGuard<'_, Calls> {
    calls.lock().expect("no holder panics")
}

impl ShardTasks {
    /// `make` is called under the lock, so a call that takes its entry at once keeps the entries' order.
    fn spawn<F>(&self, load: Load, make: impl Fn(Call<'_>) -> F + Send + Sync + 'static) -> io::Result<()>
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        if let Load::Closed { window } = load {
            let ids = lock(&self.calls).fill_windows(window, now_ns());
            let make = Arc::new(make);
            for id in ids {
                let (calls, make) = (Arc::clone(&self.calls), Arc::clone(&make));
                self.runtime.spawn(async move { repeat(&calls, id, &*make).await });
            }
            return Ok(());
        }
        open_loop::start(&self.runtime, &self.calls, make)
    }
}

/// A task of a closed loop.
async fn repeat<F: Future<Output = Outcome>>(calls: &Mutex<Calls>, id: CallId, make: impl Fn(Call<'_>) -> F) {
    let mut committed = None;
    loop {
        let outcome = {
            let mut calls = lock(calls);
            let now_ns = now_ns();
            // Recorded here, so that a task takes the lock once per entry.
            if let Some(outcome) = committed.take() {
                calls.complete(id, outcome, now_ns);
            }
            let Some(call) = calls.begin(id, now_ns) else { return };
            make(call)
        };
        let outcome = outcome.await;
        if outcome.completion == Completion::Committed {
            committed = Some(outcome);
        } else {
            lock(calls).complete(id, outcome, now_ns());
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
