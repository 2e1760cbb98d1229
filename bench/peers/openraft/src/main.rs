//! openraft over the bare WAL: one tokio thread, a thread that writes for all groups, and pipelined replication.

mod log;
mod machine;
mod network;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures_util::future::{select, try_join_all};
use harness::{NODES, Replica, Wal};
use openraft::raft::WriteOption;
use openraft::{Config, EmptyNode, SnapshotPolicy};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

use crate::log::Log;
use crate::machine::{Shared, StateMachine};
use crate::network::Network;

#[derive(clap::Args)]
struct Settings {
    /// Set `broadcast_submitted_on_append`, which sends entries sooner and in smaller batches
    #[arg(long)]
    broadcast_on_append: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Data(Bytes);

impl fmt::Display for Data {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

openraft::declare_raft_types!(Types: D = Data, R = (), Node = EmptyNode);

type Raft = openraft::Raft<Types, StateMachine>;

/// Ends the replica from a background task or thread. The parent process then fails the run.
fn fail(error: impl Into<anyhow::Error>) -> ! {
    eprintln!("error: {:#}", error.into());
    std::process::exit(1)
}

async fn serve(replica: Replica, settings: Settings) -> Result<Infallible> {
    let config = Config {
        // Long, because openraft sends heartbeats for each group.
        heartbeat_interval: 1000,
        election_timeout_min: 30_000,
        election_timeout_max: 60_000,
        max_payload_entries: 4096,
        // Snapshots are empty; they only let openraft purge the log from memory.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(8192),
        max_in_snapshot_log_to_keep: 32_768,
        broadcast_submitted_on_append: Some(settings.broadcast_on_append),
        ..Config::default()
    };
    let config = Arc::new(config.validate()?);
    let writer = log::start_writer(Wal::create(&replica.dir())?);
    let (network, shared) = (Network::new(replica.id), Shared::new(replica.machine()));
    let mut groups = Vec::new();
    for group in 0..replica.groups() {
        let (log, machine) = (Log::new(group, writer.clone()), StateMachine::new(group, shared.clone()));
        groups.push(Raft::new(replica.id, config.clone(), network.for_group(group), log, machine).await?);
    }
    let groups: Arc<[Raft]> = groups.into();
    network.start(replica.connect()?, &groups)?;
    if replica.leads() {
        try_join_all(groups.iter().map(lead)).await?;
        // The thread that blocks on this future is woken at a higher cost than a task.
        return tokio::spawn(async move { generate(&groups, &shared).await }).await?;
    }
    std::future::pending().await
}

async fn lead(raft: &Raft) -> Result<()> {
    raft.initialize(BTreeSet::from(NODES)).await?;
    // Index 0 has the membership, and index 1 the new leader's blank entry.
    raft.wait(None).applied_index_at_least(Some(1), "the first commit").await?;
    Ok(())
}

/// Proposes the load. The state machine counts the entries, so nothing waits for their responses.
async fn generate(groups: &[Raft], shared: &Shared) -> Result<Infallible> {
    // tokio's timers round up to a millisecond, which an open loop would count as latency.
    let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK)?;
    // SAFETY: an `OwnedFd` keeps its one descriptor open until it is dropped.
    let timer = unsafe { AsyncFd::register(timer) }.map_err(std::io::Error::from)?;
    shared.machine().start_load();
    let tasks = shared.machine().wakeup();
    // SAFETY: the descriptor stays open until the process ends.
    let tasks = tasks.map(|wakeup| unsafe { AsyncFd::register(wakeup) }).transpose().map_err(std::io::Error::from)?;
    loop {
        let due = shared.machine().take_due();
        for (group, entries) in due {
            drop(groups[group].client_write_many(entries.into_iter().map(Data), WriteOption::default()).await?);
        }
        if let Some(tasks) = &tasks {
            tasks.readable().await?.clear_ready();
            continue;
        }
        let Some(idle) = shared.machine().idle_time() else {
            // The load is over, or a backlog waits for room.
            shared.applied.notified().await;
            continue;
        };
        // A time of zero would disarm the timer.
        let it_value = idle.max(Duration::from_nanos(1)).try_into()?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        rustix::time::timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
        let expired = async { timer.readable().await.map(|mut ready| ready.clear_ready()) };
        select(std::pin::pin!(expired), std::pin::pin!(shared.applied.notified())).await;
    }
}

fn main() -> ExitCode {
    harness::main(|replica, settings| {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve(replica, settings))
    })
}
