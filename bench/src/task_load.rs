//! In-process load as a database would generate it: tokio tasks that each await one entry at a time.
//!
//! A shard's tasks share one thread and propose under one lock, so each group gets its entries in stamp order.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use synod::{GroupId, Handle, ProposeError, SubmitError};
use tokio::runtime::Runtime;

use crate::bare_channel::BareChannel;
use crate::conditions::Load;
use crate::load::DRAIN_MAX;
use crate::messages::{LoadPlan, Sample};
use crate::pace::{Chunk, Lane, Noise, Pace, Settled};
use crate::verify::Acknowledged;

/// How long a task waits after a failure.
const PAUSE: Duration = Duration::from_millis(10);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The API that the tasks call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// `propose`, for the groups that this node leads.
    Propose,
    /// The same through a bare channel to a producer.
    Bare,
    /// `submit`, for the groups led by the preceding node (by id, wrapping around).
    Submit {
        /// How many nodes there are.
        nodes: u64,
    },
}

/// The tasks of a node.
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
    lanes: Vec<Lane>,
    noise: Noise,
    sample: Sample,
    stopping: bool,
}

impl TaskLoad {
    /// Starts `window` tasks for each group that `call` selects, based on the current leaders.
    ///
    /// # Errors
    /// When a thread cannot be started, or the load is an open loop.
    pub fn start(handle: &Handle, plan: &LoadPlan, call: Call) -> std::io::Result<Self> {
        let Load::Closed { window } = plan.load else { return Err(std::io::Error::other("tasks make a closed loop")) };
        let is_ours = |group: &GroupId| match (handle.leader(*group), call) {
            (Some(leader), Call::Propose | Call::Bare) => leader == handle.node(),
            (Some(leader), Call::Submit { nodes }) => leader % nodes + 1 == handle.node(),
            (None, _) => false,
        };
        let mut shards = Vec::new();
        for shard in 0..plan.shards {
            let lanes =
                Vec::from_iter(plan.groups_of(shard).filter(is_ours).map(|group| Lane::new(group, plan.origin)));
            let places = 0..lanes.len();
            let bare = lanes.first().filter(|_| call == Call::Bare);
            let bare = bare.map(|lane| BareChannel::open(handle, lane.group, plan.groups as usize));
            let state = Mutex::new(State {
                lanes,
                noise: Noise::new(plan.payload),
                sample: Sample::default(),
                stopping: false,
            });
            let (bare, pace) = (bare.transpose().map_err(std::io::Error::other)?, Pace::new(plan.load, plan.groups, 0));
            let tasks = Arc::new(ShardTasks { handle: handle.clone(), bare, pace, state });
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build()?;
            for place in places.flat_map(|place| std::iter::repeat_n(place, window as usize)) {
                runtime.spawn(Arc::clone(&tasks).run(place, call));
            }
            shards.push((runtime, tasks));
        }
        Ok(Self { shards })
    }

    fn states(&self) -> impl Iterator<Item = MutexGuard<'_, State>> {
        self.shards.iter().map(|(_, tasks)| tasks.state())
    }

    /// The results since the last call.
    #[must_use]
    pub fn sample(&self) -> Sample {
        let mut sum = Sample::default();
        self.states().for_each(|mut state| sum.merge(&std::mem::take(&mut state.sample)));
        sum
    }

    /// Stops proposing, waits for entries in flight, and returns all outcomes.
    ///
    /// # Errors
    /// When some have no outcome after half a minute.
    pub fn stop(&self) -> Result<Vec<(GroupId, Acknowledged)>, String> {
        let start = Instant::now();
        self.states().for_each(|mut state| state.stopping = true);
        while self.states().any(|state| state.lanes.iter().any(|lane| lane.outstanding() > 0)) {
            if start.elapsed() > DRAIN_MAX {
                return Err(format!("some entries have no outcome {} s after the load", DRAIN_MAX.as_secs()));
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let told =
            |state: MutexGuard<'_, State>| Vec::from_iter(state.lanes.iter().map(|of| (of.group, of.told().clone())));
        Ok(self.states().flat_map(told).collect())
    }
}

impl ShardTasks {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    async fn run(self: Arc<Self>, place: usize, call: Call) {
        let handle = &self.handle;
        match call {
            Call::Propose | Call::Bare => {
                let settled = |error| if error == ProposeError::Unknown { Settled::Unknown } else { Settled::Refused };
                match &self.bare {
                    Some(bare) => self.repeat(place, |group, entry| bare.propose(group, entry), settled).await,
                    None => self.repeat(place, |group, entry| handle.propose(group, entry), settled).await,
                }
            }
            Call::Submit { .. } => {
                let settled = |error| match error {
                    SubmitError::Rejected(_) | SubmitError::NeedsUpgrade(_) => Settled::Refused,
                    SubmitError::AnswerLost(_) => Settled::Committed,
                    _ => Settled::Unknown,
                };
                self.repeat(place, |group, entry| handle.submit(group, entry, SUBMIT_TIMEOUT), settled).await;
            }
        }
    }

    async fn repeat<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        place: usize,
        call: impl Fn(GroupId, &[u8]) -> F,
        settled: impl Fn(E) -> Settled,
    ) {
        let mut last = None;
        while let Some((chunk, pending)) = self.next(place, last.take(), &call) {
            match pending.await.map_err(&settled) {
                Ok(_) => last = Some(chunk),
                Err(settled) => {
                    self.fail(place, chunk, settled);
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }

    /// Records the `committed` entry, and makes the next call unless the load is stopping.
    fn next<F>(
        &self,
        place: usize,
        committed: Option<Chunk>,
        call: impl Fn(GroupId, &[u8]) -> F,
    ) -> Option<(Chunk, F)> {
        let (State { lanes, noise, sample, stopping }, now_ns) = (&mut *self.state(), synod::now_ns());
        let lane = &mut lanes[place];
        committed.into_iter().for_each(|chunk| lane.settle(chunk, Settled::Committed, &self.pace, now_ns, sample));
        let chunk = (!*stopping).then(|| lane.take(1, &self.pace, now_ns))?;
        Some((chunk, call(lane.group, noise.entry(chunk.first))))
    }

    fn fail(&self, place: usize, chunk: Chunk, settled: Settled) {
        let State { lanes, sample, .. } = &mut *self.state();
        lanes[place].settle(chunk, settled, &self.pace, synod::now_ns(), sample);
    }
}
