//! In-process load generator: one producer per shard, which replaces completed entries in the same event loop turn.
//!
//! Every replica runs this load, and a group's entries follow its leader. Each shard's state is thread-local, and is
//! accessed through `Handle::on_shard`.

mod handover;
mod shard_load;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use synod::error::ProposeError;
use synod::propose::Outcome;
use synod::shard_local::{LocalShard, Producer};
use synod::{GroupId, Handle};

use self::shard_load::ShardLoad;
use crate::account::{Ledger, Timing};
use crate::messages::LoadPlan;
use crate::stream::{Completion, Payloads};
use crate::trace::{CallTimes, Sampled};
use crate::verify::Acknowledged;

thread_local! {
    /// The loads of this shard, by their first groups.
    static LOADS: RefCell<BTreeMap<GroupId, Rc<RefCell<ShardLoad>>>> = const { RefCell::new(BTreeMap::new()) };
}

/// How long a load whose account is closed waits for its entries in flight, so that the logs hold still for verification.
pub(crate) const OUTCOME_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits until `in_flight` returns 0, for at most [`OUTCOME_TIMEOUT`].
pub(crate) fn wait_for_outcomes(in_flight: impl Fn() -> u64) {
    let start = Instant::now();
    while 0 < in_flight() && start.elapsed() < OUTCOME_TIMEOUT {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A node's in-process load generator, usable from any thread.
pub struct InsideLoad {
    handle: Handle,
    plan: LoadPlan,
    /// For each shard, until the load starts.
    payloads: Vec<Payloads>,
}

impl InsideLoad {
    /// Prepares the load.
    ///
    /// # Errors
    /// When the samples are unreadable.
    pub fn new(handle: &Handle, plan: LoadPlan) -> io::Result<Self> {
        let payloads = (0..plan.shards).map(|_| plan.payloads()).collect::<io::Result<_>>()?;
        Ok(Self { handle: handle.clone(), plan, payloads })
    }

    /// Starts proposing.
    ///
    /// # Errors
    /// When the node is stopping, or the shared directory cannot be written.
    pub fn start(&mut self, timing: &Timing) -> io::Result<()> {
        let scope = timing.scope(self.plan.load);
        for (shard, payloads) in (0..).zip(self.payloads.drain(..)) {
            let plan = self.plan.clone();
            let attach = move |local: &mut LocalShard<'_>| {
                let load = Rc::new(RefCell::new(ShardLoad::new(&plan, shard, payloads, scope, local.now_ns())?));
                LOADS.with_borrow_mut(|loads| loads.insert(plan.first_group, Rc::clone(&load)));
                local.attach(Box::new(ShardProducer(load)));
                io::Result::Ok(())
            };
            self.handle.on_shard(shard, attach).map_err(io::Error::other)??;
        }
        Ok(())
    }

    fn on_all<T: Send + 'static>(&self, run: fn(&mut ShardLoad) -> T) -> impl Iterator<Item = T> {
        let first_group = self.plan.first_group;
        let on_shard = move |_: &mut LocalShard<'_>| {
            let load = LOADS.with_borrow(|loads| Rc::clone(&loads[&first_group]));
            run(&mut load.borrow_mut())
        };
        (0..self.plan.shards).filter_map(move |shard| self.handle.on_shard(shard, on_shard).ok())
    }

    fn sum(&self, of_shard: fn(&mut ShardLoad) -> Ledger) -> Ledger {
        let mut sum = Ledger::default();
        for ledger in self.on_all(of_shard) {
            sum.merge(&ledger);
        }
        sum
    }

    /// The records since the last call.
    #[must_use]
    pub fn sample(&self) -> Ledger {
        self.sum(ShardLoad::sample)
    }

    pub(crate) fn call_times(&self) -> Sampled<CallTimes> {
        self.on_all(|load| load.call_times().clone()).collect()
    }

    /// Runs `during`, and returns the commits per second and the p99 latency in microseconds over that time. Entries that
    /// have not ended by then count with their age.
    pub(crate) fn measure<T>(&self, during: impl FnOnce() -> T) -> ([f64; 2], T) {
        drop(self.sample());
        let start = Instant::now();
        let result = during();
        let seconds = start.elapsed().as_secs_f64();
        let seen = self.sum(|load| load.sample_with_rest(synod::clock::now_ns())).all_periods();
        ([seen.commits as f64 / seconds, seen.into_times().quantile_us(0.99).unwrap_or(f64::NAN)], result)
    }

    /// Stops proposing, and returns the last records. Entries that have not ended count as unfinished.
    #[must_use]
    pub fn close(&self) -> Ledger {
        self.sum(|load| load.close(synod::clock::now_ns()))
    }

    /// After [`Self::close`]: waits for the entries in flight, and returns all outcomes.
    #[must_use]
    pub fn outcomes(&self) -> Vec<(GroupId, Acknowledged)> {
        wait_for_outcomes(|| self.on_all(|load| load.in_flight()).sum());
        self.on_all(|load| load.outcomes()).flatten().collect()
    }

    /// Ends a load whose results are not needed.
    pub(crate) fn stop(&self) {
        drop(self.close());
        drop(self.outcomes());
    }
}

struct ShardProducer(Rc<RefCell<ShardLoad>>);

impl Producer for ShardProducer {
    fn completed(&mut self, group: GroupId, tag: u64, count: u32, outcome: Outcome, now_ns: u64) {
        let completion = match outcome {
            Ok(_) => Completion::Committed,
            Err(error @ (ProposeError::Rejected(_) | ProposeError::Superseded)) => Completion::refused(error.kind()),
            Err(_) => Completion::UNKNOWN,
        };
        self.0.borrow_mut().completed(group, tag, count.into(), completion, now_ns);
    }

    fn wake(&mut self, shard: &mut LocalShard<'_>) {
        let now_ns = shard.now_ns();
        self.0.borrow_mut().wake(shard, now_ns);
    }
}

#[cfg(test)]
mod tests;
