//! The latency and the throughput of each call that an embedding program makes, for one group.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use synod::Consistency::{Linearizable, Quorum};
use synod::client::AsyncClient;
use synod::clock::now_ns;
use synod::log::Log;
use synod::{GroupId, Handle, RequestId};

use super::nodes::{Nodes, Pages};
use super::{Figures, Result};
use crate::format::{decimal, micros};
use crate::histogram::LatencyHistogram;
use crate::output::print_line;

type CallResult<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Node 1 leads both. A log with an exclusive writer refuses other writes, so the writers have their own.
const GROUP: GroupId = 1;
const WRITERS_GROUP: GroupId = 2;
const TIMEOUT: Duration = Duration::from_secs(10);
const ENTRY: [u8; 128] = [7; 128];
const MANY_IN_FLIGHT: usize = 1024;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Call {
    Submit,
    SubmitAtFollower,
    SubmitOnce,
    Propose,
    AsyncSubmit,
    Query,
    QueryWithLease,
    QueryAtFollower,
    QueryBytes,
    AsyncQueryBytes,
    ReadIndex,
    /// From `submit` at the leader until a follower's subscription yields the entry.
    Subscribe,
    Append,
    AsyncAppend,
    Takeover,
    CreateAndDrop,
}

/// Each call with the name of its figures.
const CALLS: [(Call, &str); 16] = [
    (Call::Submit, "submit"),
    (Call::SubmitAtFollower, "submit_at_follower"),
    (Call::SubmitOnce, "submit_once"),
    (Call::Propose, "propose"),
    (Call::AsyncSubmit, "async_submit"),
    (Call::Query, "query"),
    (Call::QueryWithLease, "query_with_lease"),
    (Call::QueryAtFollower, "query_at_follower"),
    (Call::QueryBytes, "query_bytes"),
    (Call::AsyncQueryBytes, "async_query_bytes"),
    (Call::ReadIndex, "read_index"),
    (Call::Subscribe, "subscribe"),
    (Call::Append, "append"),
    (Call::AsyncAppend, "async_append"),
    (Call::Takeover, "takeover"),
    (Call::CreateAndDrop, "create_and_drop"),
];

/// The latencies of the calls that end within a period, after a warm-up.
struct Recorder {
    start_ns: u64,
    end_ns: u64,
    /// Not a histogram, which is too large to have one for each task.
    latencies_ns: Vec<u64>,
}

impl Recorder {
    fn new(load_ns: u64, time: Duration) -> Self {
        let time_ns = time.as_nanos() as u64;
        let start_ns = load_ns + time_ns / 5;
        Self { start_ns, end_ns: start_ns + time_ns, latencies_ns: Vec::new() }
    }

    /// Records a call that has just ended. Returns the time for the next call, unless the period is over.
    fn record(&mut self, called_ns: u64) -> Option<u64> {
        let now_ns = now_ns();
        if self.end_ns <= now_ns {
            return None;
        }
        if self.start_ns <= now_ns {
            self.latencies_ns.push(now_ns - called_ns);
        }
        Some(now_ns)
    }
}

struct Cluster {
    leader: Handle,
    follower: Handle,
    client: AsyncClient,
    /// For the ids of clients and of dynamic groups.
    next_id: AtomicU64,
    /// The length of a measurement.
    time: Duration,
}

impl Cluster {
    fn fresh_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    /// The latencies of a closed loop.
    async fn measure(self: &Arc<Self>, call: Call, in_flight: usize) -> CallResult<Vec<u64>> {
        match call {
            Call::Subscribe => self.follow(in_flight).await,
            Call::Append => self.append(self.leader.open_log(WRITERS_GROUP), in_flight).await,
            Call::AsyncAppend => self.append(self.client.open_log(WRITERS_GROUP), in_flight).await,
            _ => self.repeat_in_tasks(call, in_flight).await,
        }
    }

    async fn repeat_in_tasks(self: &Arc<Self>, call: Call, tasks: usize) -> CallResult<Vec<u64>> {
        let load_ns = now_ns();
        let spawn = |_| tokio::spawn(Arc::clone(self).repeat(call, load_ns));
        let mut latencies_ns = Vec::new();
        for task in Vec::from_iter((0..tasks).map(spawn)) {
            latencies_ns.extend(task.await??);
        }
        Ok(latencies_ns)
    }

    async fn repeat(self: Arc<Self>, call: Call, load_ns: u64) -> CallResult<Vec<u64>> {
        let mut recorder = Recorder::new(load_ns, self.time);
        let mut id = RequestId { client: self.fresh_id().into(), sequence: 0 }.remembered_for(Duration::ZERO);
        let mut next_ns = Some(now_ns());
        while let Some(called_ns) = next_ns {
            id.sequence += 1;
            self.call_once(call, id, called_ns).await?;
            next_ns = recorder.record(called_ns);
        }
        Ok(recorder.latencies_ns)
    }

    async fn call_once(&self, call: Call, id: RequestId, called_ns: u64) -> CallResult {
        let Self { leader, follower, client, .. } = self;
        match call {
            Call::Submit => _ = leader.submit(GROUP, &ENTRY, TIMEOUT).await?,
            Call::SubmitAtFollower => _ = follower.submit(GROUP, &ENTRY, TIMEOUT).await?,
            Call::SubmitOnce => _ = leader.submit_once(GROUP, id, &ENTRY, TIMEOUT).await?,
            Call::Propose => _ = leader.propose(GROUP, &ENTRY).await?,
            // Boxed, because these large futures would make every task large.
            Call::AsyncSubmit => _ = Box::pin(client.submit(GROUP, &ENTRY)).await?,
            Call::Query => _ = leader.query(GROUP, Quorum, TIMEOUT, Pages::applied).await?,
            Call::QueryWithLease => _ = leader.query(GROUP, Linearizable, TIMEOUT, Pages::applied).await?,
            Call::QueryAtFollower => _ = follower.query(GROUP, Quorum, TIMEOUT, Pages::applied).await?,
            Call::QueryBytes => _ = leader.query_bytes(GROUP, Quorum, TIMEOUT, b"applied").await?,
            Call::AsyncQueryBytes => _ = client.query_bytes(GROUP, Quorum, b"applied").await?,
            Call::ReadIndex => _ = leader.read_index(GROUP, Quorum, TIMEOUT).await?,
            Call::Subscribe => {
                let mut entry = ENTRY;
                entry[..8].copy_from_slice(&called_ns.to_le_bytes());
                leader.submit(GROUP, &entry, TIMEOUT).await?;
            }
            Call::Takeover => _ = Box::pin(leader.open_log(WRITERS_GROUP).exclusive_writer()).await?,
            Call::CreateAndDrop => {
                let group = self.fresh_id();
                leader.create_group(group, TIMEOUT).await?;
                leader.drop_group(group, TIMEOUT).await?;
            }
            Call::Append | Call::AsyncAppend => unreachable!("one task owns a writer"),
        }
        Ok(())
    }

    /// The times from the call until the delivery, while tasks submit entries that begin with the time of their call.
    async fn follow(self: &Arc<Self>, tasks: usize) -> CallResult<Vec<u64>> {
        let from = self.leader.submit(GROUP, &ENTRY, TIMEOUT).await?.committed.first_index + 1;
        let mut reads = self.follower.subscribe(GROUP, from).into_stream();
        let mut recorder = Recorder::new(now_ns(), self.time);
        let reader = tokio::spawn(async move {
            while let Some(read) = reads.next().await {
                for entry in read?.entries.iter() {
                    let called_ns = u64::from_le_bytes(*entry.first_chunk().ok_or("an entry has no time")?);
                    if recorder.record(called_ns).is_none() {
                        return Ok(recorder.latencies_ns);
                    }
                }
            }
            CallResult::Err("the subscription has ended".into())
        });
        self.repeat_in_tasks(Call::Subscribe, tasks).await?;
        // The reader stops at the first entry after the period.
        self.leader.submit(GROUP, &ENTRY, TIMEOUT).await?;
        reader.await?
    }

    async fn append(&self, log: Log, in_flight: usize) -> CallResult<Vec<u64>> {
        let mut writer = log.exclusive_writer().await?;
        let mut recorder = Recorder::new(now_ns(), self.time);
        let mut commits = VecDeque::new();
        let mut next_ns = Some(now_ns());
        while let Some(called_ns) = next_ns {
            commits.push_back((called_ns, writer.append(&ENTRY).await?));
            if in_flight <= commits.len()
                && let Some((oldest_ns, commit)) = commits.pop_front()
            {
                commit.await?;
                next_ns = recorder.record(oldest_ns);
            }
        }
        writer.flush().await?;
        Ok(recorder.latencies_ns)
    }
}

/// Measures each call alone, and with many in flight.
pub(super) fn measure(dir: &Path, time: Duration) -> Result<Figures> {
    let nodes = Nodes::start(dir, WRITERS_GROUP, 1024, |config| {
        config.retain_mib = 64;
        // For one row. The others ask for a quorum, as the default does.
        config.quorum_reads = false;
    })?;
    nodes.commit_one_each(GROUP..=WRITERS_GROUP)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let client = {
        let _context = runtime.enter();
        AsyncClient::on_tokio(nodes.connector())?
    };
    let next_id = AtomicU64::new(WRITERS_GROUP + 1);
    let cluster = Arc::new(Cluster { leader: nodes.handle(1), follower: nodes.handle(2), client, next_id, time });
    let run = |call, in_flight| -> Result<Vec<u64>> {
        let cluster = Arc::clone(&cluster);
        let measured = runtime.block_on(runtime.spawn(async move { cluster.measure(call, in_flight).await }))?;
        measured.map_err(|error| error as _)
    };

    print_line(format_args!("three nodes in one process, one group, entries of {} bytes\n", ENTRY.len()));
    print_line(format_args!("call                alone: p50, us  {MANY_IN_FLIGHT} in flight: calls/s"));
    let mut figures = Figures::new();
    for (call, name) in CALLS {
        let mut latencies = LatencyHistogram::new();
        for latency_ns in run(call, 1)? {
            latencies.record_n(latency_ns, 1);
        }
        let p50_us = latencies.quantile_us(0.5);
        if let Some(p50_us) = p50_us {
            figures.insert(format!("{name}_p50_ms"), p50_us / 1e3);
        }
        // Concurrent takeovers only fence each other, and a thousand groups at once are another benchmark.
        let mut rate = None;
        if !matches!(call, Call::Takeover | Call::CreateAndDrop) {
            let calls_per_second = run(call, MANY_IN_FLIGHT)?.len() as f64 / time.as_secs_f64();
            figures.insert(format!("{name}_per_second"), calls_per_second);
            rate = Some(calls_per_second);
        }
        print_line(format_args!("{name:<18}  {:>14}  {:>23}", micros(p50_us), decimal(rate, 0)));
    }
    Ok(figures)
}
