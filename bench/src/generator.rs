//! The load generator that uses the client protocol, for `run` and for `local --client process`.
//!
//! Each thread is an event loop that owns its connections: a wake-up reads the responses, and sends all due requests
//! with one write per connection. `writer` threads propose and make linearizable reads, `reader` threads read logs,
//! and each has a `discovery` thread for the work that blocks.
//!
//! Invariants: an unknown outcome is never retried; latency counts from the due time.

mod backlog;
mod discovery;
mod links;
mod reader;
mod writer;

pub(crate) use discovery::Survey;
pub(crate) use reader::{Cursor, LogRecord, Purpose, Readers};

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use synod::GroupId;
use synod::client::Connector;
use synod::clock::now_ns;

use crate::account::Timing;
use crate::child::{log, requests, respond};
use crate::conditions::Load;
use crate::messages::{LoadPlan, Request, Response, Sample};
use crate::trace::{CallTimes, Sampled, Traces};
use crate::verify::{Acknowledged, Positions};
use crate::workload::{EntrySource, SamplesError, Workload};

use writer::Writer;

/// How often a thread reads its CPU time, which takes a system call.
const CPU_READING_NS: u64 = 20_000_000;

/// The parameters of a [`Generator`].
#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// Ascending.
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
    /// Set by a writer before it closes its account.
    call_times: OnceLock<Sampled<CallTimes>>,
    stop: AtomicBool,
    /// Whether the thread has made its last record in `sample`.
    is_closed: AtomicBool,
}

impl Shared {
    fn sample(&self) -> MutexGuard<'_, Sample> {
        self.sample.lock().expect("no holder panics")
    }

    fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn close_account(&self) {
        self.is_closed.store(true, Ordering::Release);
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
            let sample = std::mem::take(&mut *shared.sample());
            sum.merge(&sample);
        }
    }

    /// Whether all threads have made their last records.
    fn are_closed(&self) -> bool {
        self.0.iter().all(|(shared, thread)| shared.is_closed.load(Ordering::Acquire) || thread.is_finished())
    }

    /// Stops the threads, and waits for their last records.
    fn close(&self) {
        self.stop();
        while !self.are_closed() {
            std::thread::sleep(Duration::from_millis(1));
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
    fn record(&mut self, now_ns: u64, is_measured: bool, sample: &mut Sample) {
        if self.next_reading_ns <= now_ns {
            let time = clock_gettime(ClockId::ThreadCPUTime);
            let used_ns = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;
            if is_measured {
                sample.busiest_thread_ns += used_ns - self.used_ns;
            }
            *self = Self { next_reading_ns: now_ns + CPU_READING_NS, used_ns };
        }
    }
}

/// How far a tailing reader is behind its group's writer.
struct Tail {
    /// The highest index that the writer has seen acknowledged.
    acknowledged: Arc<AtomicU64>,
    next_index: Arc<AtomicU64>,
}

impl Tail {
    fn undelivered(&self) -> u64 {
        (self.acknowledged.load(Ordering::Relaxed) + 1).saturating_sub(self.next_index.load(Ordering::Relaxed))
    }
}

/// A load generator that has connected to the groups' leaders.
pub(crate) struct Prepared {
    cluster: Connector,
    job: Arc<Job>,
    writers: Vec<Writer>,
    cursors: Vec<Cursor>,
    tails: Vec<Tail>,
}

impl Prepared {
    /// Connects to the leaders that it finds now; the others are found during the run.
    pub(crate) fn new(cluster: &Connector, job: Job) -> Result<Self, SamplesError> {
        let job = Arc::new(job);
        let source = Arc::new(EntrySource::new(&job.workload, job.payload)?);
        let survey = Survey::take(&mut cluster.client());
        let tailed_groups = if job.workload.tailers == 0 { 0 } else { job.groups.len() };
        let acknowledged: Vec<Arc<AtomicU64>> = (0..tailed_groups).map(|_| Arc::default()).collect();
        let writer = |thread| Writer::new(cluster, &job, thread, &source, &survey, &acknowledged);
        let writers = (0..job.threads).map(writer).collect();
        let cursors = reader::cursors(&job, &survey);
        let mut tails = Vec::new();
        for cursor in cursors.iter().filter(|cursor| matches!(cursor.purpose, Purpose::Tail)) {
            let position = job.groups.binary_search(&cursor.group).expect("the job's groups are sorted");
            tails.push(Tail { acknowledged: Arc::clone(&acknowledged[position]), next_index: cursor.progress() });
        }
        Ok(Self { cluster: cluster.clone(), job, writers, cursors, tails })
    }

    /// Starts the load. It ends by itself after the measured time.
    pub(crate) fn start(self, timing: &Timing) -> Generator {
        let scope = timing.scope(self.job.load);
        let measured = scope.start_ns..scope.end_ns;
        let readers = Readers::start(&self.cluster, self.cursors, self.job.threads, self.job.payload, measured);
        let mut writers = Threads(Vec::new());
        for writer in self.writers {
            writers.spawn("writer", move |shared| writer.run(scope, shared));
        }
        Generator { writers, readers, tails: self.tails, end_ns: scope.end_ns }
    }
}

/// A running load. Dropping it stops the load without waiting.
pub(crate) struct Generator {
    writers: Threads<GroupOutcome>,
    readers: Readers,
    tails: Vec<Tail>,
    /// The end of the measured time.
    end_ns: u64,
}

impl Generator {
    /// The results since the last call.
    pub(crate) fn sample(&self) -> Sample {
        // Asked first, so that the sample which says that the work is done has all of its records.
        let is_busy = !self.writers.are_closed() || 0 < self.undelivered();
        let mut sum = Sample { is_busy, ..Sample::default() };
        self.writers.add_samples(&mut sum);
        self.readers.add_samples(&mut sum);
        sum
    }

    /// The acknowledged entries that tailing readers have not got, counted for each reader.
    fn undelivered(&self) -> u64 {
        self.tails.iter().map(Tail::undelivered).sum()
    }

    /// Stops the load, and returns its last results. All that has not ended counts as unfinished.
    pub(crate) fn close(&self) -> Sample {
        self.writers.close();
        let undelivered = self.undelivered();
        self.readers.close();
        let mut sample = self.sample();
        if 0 < undelivered {
            let tailers = sample.readers.tailers.get_or_insert_default();
            tailers.unfinished = undelivered;
            // Only the entries carry their due times, but none was due after the measured time.
            if let Some(age_ns) = now_ns().checked_sub(self.end_ns) {
                tailers.latencies.record_n(age_ns, undelivered);
            }
        }
        sample
    }

    /// After [`Self::close`]: the times of the sampled calls.
    pub(crate) fn traces(&self) -> Traces {
        let calls = self.writers.0.iter().filter_map(|(shared, _)| shared.call_times.get().cloned()).collect();
        Traces { calls, ..Traces::default() }
    }

    /// After [`Self::close`]: waits for the requests in flight, and returns all outcomes.
    pub(crate) fn outcomes(self) -> Vec<GroupOutcome> {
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
    let (mut prepared, mut generators) = (Vec::new(), Vec::new());
    for request in requests() {
        respond(&match request {
            Request::Load(plan) => {
                let LoadPlan { first_group, groups, shards, payload, load, workload, seed, .. } = *plan;
                let groups = Vec::from_iter(first_group..=groups);
                let job = Job { threads: groups.len().min(shards as usize), groups, payload, load, workload, seed };
                match Prepared::new(&cluster, job) {
                    Ok(load) => {
                        prepared.push(load);
                        Response::Done
                    }
                    Err(error) => Response::Failed { text: error.to_string() },
                }
            }
            Request::Start(timing) => {
                generators.extend(prepared.drain(..).map(|load| load.start(&timing)));
                Response::Done
            }
            Request::Sample => Response::Sample(Sample::of_loads(generators.iter().map(Generator::sample)).into()),
            Request::Close => Response::Sample(Sample::of_loads(generators.iter().map(Generator::close)).into()),
            Request::Traces => Response::Traces(generators.first().map(Generator::traces).unwrap_or_default()),
            Request::Outcomes => {
                let outcomes = generators.drain(..).flat_map(Generator::outcomes);
                Response::Outcomes(outcomes.map(|outcome| (outcome.group, outcome.acknowledged)).collect())
            }
            Request::Measure | Request::Phases | Request::Status | Request::Evidence => {
                Response::Failed { text: "bug: a replica's request was sent to the client process".to_owned() }
            }
        });
    }
}
