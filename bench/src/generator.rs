//! The load generator that uses the client protocol, for `run` and for `local --client process`.
//!
//! Each thread is an event loop that owns its connections: a wake-up reads the responses, and sends all due requests
//! with one write per connection. `writer` threads propose and make linearizable reads, `reader` threads read logs,
//! and each has a `discovery` thread for the work that blocks.
//!
//! Invariants: an unknown outcome is never retried; an open loop's latency counts from the due time.

mod discovery;
mod links;
mod reader;
mod writer;

pub(crate) use discovery::Survey;
pub(crate) use reader::{Cursor, LogRecord, Purpose, Readers};

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use rustix::time::{ClockId, clock_gettime};
use synod::client::Connector;
use synod::{GroupId, now_ns};

use crate::child::{log, requests, respond};
use crate::conditions::Load;
use crate::messages::{LoadPlan, Request, Response, Sample};
use crate::verify::{Acknowledged, Positions};
use crate::workload::{EntrySource, SamplesError, Workload};

use writer::Writer;

/// How often a thread reads its CPU time, which takes a system call.
const CPU_READING_NS: u64 = 20_000_000;

/// The parameters of a [`Generator`].
#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub(crate) groups: Vec<GroupId>,
    /// The number of writer threads, and the most reader threads.
    pub(crate) threads: usize,
    pub(crate) payload: u32,
    pub(crate) load: Load,
    pub(crate) workload: Workload,
    pub(crate) seed: u64,
}

/// The outcomes of the proposals to one group.
#[derive(Debug)]
pub(crate) struct GroupOutcome {
    pub(crate) group: GroupId,
    pub(crate) acknowledged: Acknowledged,
    pub(crate) positions: Positions,
}

/// The state that one thread shares with its owner.
#[derive(Debug, Default)]
struct Shared {
    /// Locked once per wake-up.
    sample: Mutex<Sample>,
    stop: AtomicBool,
}

impl Shared {
    fn sample(&self) -> MutexGuard<'_, Sample> {
        self.sample.lock().expect("no holder panics")
    }

    fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

/// Threads that are stopped when this is dropped.
#[derive(Debug)]
struct Threads<T>(Vec<(Arc<Shared>, JoinHandle<Vec<T>>)>);

impl<T: Send + 'static> Threads<T> {
    fn spawn(&mut self, name: &str, run: impl FnOnce(&Shared) -> Vec<T> + Send + 'static) {
        let shared = Arc::new(Shared::default());
        let theirs = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || run(&theirs));
        self.0.push((shared, thread.expect("the host can start a thread")));
    }

    /// Moves the threads' results since the last call into `sum`.
    fn add_samples(&self, sum: &mut Sample) {
        for (shared, _) in &self.0 {
            // Allocated first, so that the thread does not wait for it.
            let empty = Sample::default();
            let sample = std::mem::replace(&mut *shared.sample(), empty);
            sum.merge(&sample);
        }
    }

    fn join(mut self) -> Vec<T> {
        self.stop();
        self.0.drain(..).flat_map(|(_, thread)| thread.join().expect("no thread panics")).collect()
    }
}

impl<T> Threads<T> {
    fn stop(&self) {
        self.0.iter().for_each(|(shared, _)| shared.stop.store(true, Ordering::Relaxed));
    }
}

impl<T> Drop for Threads<T> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Measures the calling thread's CPU time.
#[derive(Debug, Default)]
struct CpuMeter {
    next_reading_ns: u64,
    used_ns: u64,
}

impl CpuMeter {
    fn record(&mut self, now_ns: u64, sample: &mut Sample) {
        if self.next_reading_ns <= now_ns {
            let time = clock_gettime(ClockId::ThreadCPUTime);
            let used_ns = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
            sample.busiest_thread_ns += used_ns - self.used_ns;
            *self = Self { next_reading_ns: now_ns + CPU_READING_NS, used_ns };
        }
    }
}

/// A load generator that has connected to the groups' leaders.
pub(crate) struct Prepared {
    cluster: Connector,
    job: Job,
    writers: Vec<Writer>,
    cursors: Vec<Cursor>,
}

impl Prepared {
    /// Connects to the leaders that it finds now; the others are found during the run.
    pub(crate) fn new(cluster: &Connector, job: Job) -> Result<Self, SamplesError> {
        let source = Arc::new(EntrySource::new(&job.workload, job.payload)?);
        let survey = Survey::take(&mut cluster.client());
        let writers = (0..job.threads).map(|thread| Writer::new(cluster, &job, thread, &source, &survey)).collect();
        Ok(Self { cluster: cluster.clone(), cursors: reader::cursors(&job, &survey), job, writers })
    }

    /// Starts the load.
    pub(crate) fn start(self) -> Generator {
        let readers = Readers::start(&self.cluster, self.cursors, self.job.threads, self.job.payload);
        let (mut writers, start_ns) = (Threads(Vec::new()), now_ns());
        for writer in self.writers {
            writers.spawn("writer", move |shared| writer.run(start_ns, shared));
        }
        Generator { writers, readers }
    }
}

/// A running load. Dropping it stops the load without waiting.
pub(crate) struct Generator {
    writers: Threads<GroupOutcome>,
    readers: Readers,
}

impl Generator {
    /// The results since the last call.
    pub(crate) fn sample(&self) -> Sample {
        let mut sum = Sample::default();
        self.writers.add_samples(&mut sum);
        self.readers.add_samples(&mut sum);
        sum
    }

    /// Stops the load without waiting.
    pub(crate) fn stop_proposing(&self) {
        self.writers.stop();
    }

    /// Stops the load, and waits for the requests in flight.
    pub(crate) fn stop(self) -> Vec<GroupOutcome> {
        drop(self.readers);
        self.writers.join()
    }
}

/// The load process of `local`. Runs until the controller exits, and returns only if the cluster file is unreadable.
pub fn run_child(cluster: &Path) {
    log();
    let cluster = match Connector::read(cluster) {
        Ok(cluster) => cluster,
        Err(error) => return respond(&Response::Failed { text: error.to_string() }),
    };
    respond(&Response::Ready);
    let mut generators = Vec::new();
    for request in requests() {
        respond(&match request {
            Request::Load(LoadPlan { first_group, groups, shards, payload, load, workload, seed, .. }) => {
                let groups = Vec::from_iter(first_group..=groups);
                let job = Job { threads: groups.len().min(shards as usize), groups, payload, load, workload, seed };
                match Prepared::new(&cluster, job) {
                    Ok(prepared) => {
                        generators.push(prepared.start());
                        Response::Done
                    }
                    Err(error) => Response::Failed { text: error.to_string() },
                }
            }
            Request::Measure => {
                generators.iter().map(Generator::sample).for_each(drop);
                Response::Done
            }
            Request::Sample => Response::Sample(Sample::of_loads(generators.iter().map(Generator::sample)).into()),
            Request::StopLoad => {
                let outcomes = generators.drain(..).flat_map(Generator::stop);
                Response::Outcomes(outcomes.map(|outcome| (outcome.group, outcome.acknowledged)).collect())
            }
            Request::Phases | Request::Status | Request::Evidence => {
                Response::Failed { text: "bug: a replica's request was sent to the client process".to_owned() }
            }
        });
    }
}
