//! In-process load as a database would generate it: tokio tasks that each await one entry at a time.
//!
//! A shard's tasks share one thread and propose under one lock, so each group gets its entries in sequence order.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use synod::{GroupId, Handle, ProposeError, SubmitError};
use tokio::runtime::Runtime;

use crate::bare_channel::BareChannel;
use crate::load::DRAIN_TIMEOUT;
use crate::messages::{LoadPlan, Sample};
use crate::pace::{Chunk, Completion, Pace, Payloads, Stream};
use crate::verify::Acknowledged;

/// How long a task waits after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(10);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The API that the tasks call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// `propose`, for the groups that this node leads.
    Propose,
    /// Like `Propose`, but through a bare channel to a `Producer` on the shard.
    Bare,
    /// `submit`, for the groups that this node leads.
    SubmitAtLeader,
    /// `submit`, for the groups led by the preceding node (by id, wrapping around).
    Submit {
        /// The number of nodes in the cluster.
        nodes: u64,
    },
}

/// A node's load generator, made of tokio tasks.
pub struct TaskLoad {
    shards: Vec<(Runtime, Arc<ShardTasks>)>,
}

/// The state shared by the tasks of one shard.
struct ShardTasks {
    handle: Handle,
    /// For [`Call::Bare`].
    bare: Option<BareChannel>,
    pace: Pace,
    state: Mutex<State>,
}

struct State {
    streams: Vec<Stream>,
    payloads: Payloads,
    sample: Sample,
    stopping: bool,
}

impl TaskLoad {
    /// Loads the groups that `call` selects, based on the current leaders: with `window` tasks per group, or in an open
    /// loop with one task per entry.
    ///
    /// # Errors
    /// When a thread cannot be started.
    pub fn start(handle: &Handle, plan: &LoadPlan, call: Call) -> std::io::Result<Self> {
        let is_ours = |group: &GroupId| match (handle.leader(*group), call) {
            (Some(leader), Call::Propose | Call::Bare | Call::SubmitAtLeader) => leader == handle.node(),
            (Some(leader), Call::Submit { nodes }) => leader % nodes + 1 == handle.node(),
            (None, _) => false,
        };
        let mut shards = Vec::new();
        for shard in 0..plan.shards {
            let streams = Vec::from_iter(
                plan.groups_of(shard)
                    .filter(is_ours)
                    .map(|group| Stream::new(group, plan.origin).counted_from(plan.first_group)),
            );
            let bare = streams.first().filter(|_| call == Call::Bare);
            let bare = bare.map(|stream| BareChannel::open(handle, stream.group, plan.groups as usize));
            let state =
                Mutex::new(State { streams, payloads: plan.payloads()?, sample: Sample::default(), stopping: false });
            let (bare, pace) = (bare.transpose().map_err(std::io::Error::other)?, plan.pace());
            let tasks = Arc::new(ShardTasks { handle: handle.clone(), bare, pace, state });
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build()?;
            tasks.start(&runtime, call)?;
            shards.push((runtime, tasks));
        }
        Ok(Self { shards })
    }

    fn states(&self) -> impl Iterator<Item = MutexGuard<'_, State>> {
        self.shards.iter().map(|(_, tasks)| tasks.state())
    }

    /// The counts and latencies since the last call.
    #[must_use]
    pub fn sample(&self) -> Sample {
        let mut sum = Sample::default();
        self.states().for_each(|mut state| sum.merge(&std::mem::take(&mut state.sample)));
        sum
    }

    /// Stops proposing, waits for entries in flight, and returns all outcomes.
    ///
    /// # Errors
    /// When some entries have no outcome after 30 seconds.
    pub fn stop(&self) -> Result<Vec<(GroupId, Acknowledged)>, String> {
        let start = Instant::now();
        self.states().for_each(|mut state| state.stopping = true);
        while self.states().any(|state| state.streams.iter().any(|stream| stream.outstanding() > 0)) {
            if start.elapsed() > DRAIN_TIMEOUT {
                return Err(format!("some entries have no outcome {} s after the load", DRAIN_TIMEOUT.as_secs()));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let outcomes = |state: MutexGuard<'_, State>| {
            Vec::from_iter(state.streams.iter().map(|stream| (stream.group, stream.outcomes().clone())))
        };
        Ok(self.states().flat_map(outcomes).collect())
    }
}

impl ShardTasks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    fn start(self: &Arc<Self>, runtime: &Runtime, call: Call) -> std::io::Result<()> {
        let proposed = |error| if error == ProposeError::Unknown { Completion::Unknown } else { Completion::Refused };
        let submitted = |error| match error {
            SubmitError::Rejected(_) | SubmitError::NeedsUpgrade(_) => Completion::Refused,
            SubmitError::AnswerLost(_) => Completion::Committed,
            _ => Completion::Unknown,
        };
        match call {
            Call::Propose => self.spawn(runtime, |tasks, group, entry| tasks.handle.propose(group, entry), proposed),
            Call::Bare => self.spawn(
                runtime,
                |tasks, group, entry| {
                    tasks.bare.as_ref().expect("a shard with groups has a channel").propose(group, entry)
                },
                proposed,
            ),
            Call::SubmitAtLeader | Call::Submit { .. } => {
                self.spawn(runtime, |tasks, group, entry| tasks.handle.submit(group, entry, SUBMIT_TIMEOUT), submitted)
            }
        }
    }

    fn spawn<T: Send, E: 'static, F: Future<Output = Result<T, E>> + Send + 'static>(
        self: &Arc<Self>,
        runtime: &Runtime,
        call: fn(&Self, GroupId, &[u8]) -> F,
        completion: fn(E) -> Completion,
    ) -> std::io::Result<()> {
        let numbers: HashMap<u64, usize> = self.state().streams.iter().map(Stream::number).zip(0..).collect();
        match self.pace {
            _ if numbers.is_empty() => {}
            Pace::Closed { window } => {
                for idx in (0..numbers.len()).flat_map(|idx| std::iter::repeat_n(idx, window as usize)) {
                    let tasks = Arc::clone(self);
                    runtime.spawn(async move {
                        tasks.repeat(idx, |group, entry| call(&tasks, group, entry), completion).await
                    });
                }
            }
            // On a thread, because tokio's timers would be up to a millisecond late.
            Pace::Open(schedule) => {
                let (tasks, runtime) = (Arc::clone(self), runtime.handle().clone());
                std::thread::Builder::new().spawn(move || {
                    crate::pace::sleep_precisely();
                    for number in 0.. {
                        let Some(&idx) = numbers.get(&schedule.stream_of(number)) else { continue };
                        std::thread::sleep(Duration::from_nanos(
                            schedule.due_ns(number).saturating_sub(synod::now_ns()),
                        ));
                        let Some((chunk, pending)) = tasks.next(idx, None, |group, entry| call(&tasks, group, entry))
                        else {
                            return;
                        };
                        let tasks = Arc::clone(&tasks);
                        runtime.spawn(async move {
                            tasks.complete(idx, chunk, pending.await.map_or_else(completion, |_| Completion::Committed))
                        });
                    }
                })?;
            }
        }
        Ok(())
    }

    async fn repeat<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        idx: usize,
        call: impl Fn(GroupId, &[u8]) -> F,
        completion: impl Fn(E) -> Completion,
    ) {
        let mut last = None;
        while let Some((chunk, pending)) = self.next(idx, last.take(), &call) {
            match pending.await.map_err(&completion) {
                Ok(_) => last = Some(chunk),
                Err(completion) => {
                    self.complete(idx, chunk, completion);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Records the `committed` entry, and proposes the next one unless the load generator is stopping.
    fn next<F>(&self, idx: usize, committed: Option<Chunk>, call: impl Fn(GroupId, &[u8]) -> F) -> Option<(Chunk, F)> {
        let (State { streams, payloads, sample, stopping }, now_ns) = (&mut *self.state(), synod::now_ns());
        let stream = &mut streams[idx];
        committed
            .into_iter()
            .for_each(|chunk| stream.complete(chunk, Completion::Committed, &self.pace, now_ns, sample));
        let chunk = (!*stopping).then(|| stream.take(1, &self.pace, now_ns))?;
        Some((chunk, call(stream.group, payloads.entry(chunk.first))))
    }

    fn complete(&self, idx: usize, chunk: Chunk, completion: Completion) {
        let State { streams, sample, .. } = &mut *self.state();
        streams[idx].complete(chunk, completion, &self.pace, synod::now_ns(), sample);
    }
}
