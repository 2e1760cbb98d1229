//! Runs scripts and other [unlogged](Command::is_unlogged) commands optimistically: executes them on a snapshot,
//! commits their writes if the keys are unchanged, and retries on conflict.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use synod::GroupId;
use tokio::sync::oneshot::channel;

use super::coordinator::{self, Execution, Plan};
use super::holds::Hold;
use super::read::keys_here;
use super::requests::{Query, query_any};
use super::script_queues::{Job, QueueId};
use super::transaction::Cleanup;
use super::write::{self, Failure};
use super::{Cluster, LOCKED_PAUSE, LOCKED_TOO_LONG, TIMEOUT, channels, random};
use crate::command::{Command, Response};
use crate::lua::Script;
use crate::machine::{REPLIES_BYTES_MAX, Snapshot};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, owned, slices};
use crate::script::interpreter;
use crate::script::sandbox::{Effects, Sandbox, is_committed};

/// A batch accepts no more scripts once it exceeds this run time, or this size of writes.
const BATCH_TIME: Duration = Duration::from_millis(20);
const BATCH_BYTES: usize = 512 << 10;
/// A script that keeps conflicting fails after the timeout, but gets at least this many attempts.
const CONFLICTS_MIN: u32 = 4;

/// The result of running a batch of jobs in a sandbox.
#[derive(Serialize, Deserialize)]
pub(super) enum Run {
    /// The replies and effects of a prefix of the jobs.
    Done(Vec<Vec<u8>>, Effects),
    /// The job at this index was killed or hit a limit. The others must run again without its writes.
    Stopped(usize, Error),
}

/// The distinct keys of these commands.
fn keys_of<'a>(commands: impl IntoIterator<Item = &'a Strings>) -> BTreeSet<&'a [u8]> {
    let of_command = |argv| {
        let argv = slices(argv);
        Command::for_client(&argv).map(|command| command.keys_of(&argv)).unwrap_or_default()
    };
    commands.into_iter().flat_map(of_command).collect()
}

/// Catches the panic of mlua beyond 8,000 references. The caller must then discard the sandbox.
fn in_lua<T>(run: impl FnOnce() -> T) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(run))
        .or(Err(Error::new("ERR the script has too many values at once: it has no effect")))
}

/// Compiles a script for `SCRIPT LOAD`, which rejects syntax errors.
pub(crate) async fn check_syntax(cluster: &Arc<Cluster>, text: Vec<u8>) -> Result<(), Error> {
    let shared = Arc::clone(cluster);
    let check = move || {
        let _permit = shared.running.begin();
        in_lua(|| interpreter::check_syntax(&text))?
    };
    cluster.runtime.blocking(check).await
}

/// Runs one command. A script needs a [large stack](crate::lua::STACK_BYTES), which the server's Tokio threads have.
/// After an error, the sandbox must be discarded.
fn run_command(cluster: &Cluster, sandbox: &mut Sandbox, argv: &Strings) -> Response {
    let argv = slices(argv);
    let command = Command::for_client(&argv)?;
    if !command.may_lack_keys() {
        sandbox.check().map_err(|reason| Error::coded("ERR", format_args!("{reason}: it has no effect")))?;
        return Ok(sandbox.execute(command, &argv).unwrap_or_else(Reply::from));
    }
    match Script::parse(&argv[1..]) {
        Ok(script) => in_lua(|| interpreter::run(sandbox, script, &cluster.running.begin().limit))?,
        Err(error) => Ok(error.into()),
    }
}

/// Takes a snapshot of `keys`, retrying while a transaction has locked one of them.
async fn snapshot(cluster: &Arc<Cluster>, group: GroupId, keys: &Strings, is_local: bool) -> Result<Snapshot, Error> {
    let begin = Instant::now();
    while begin.elapsed() < TIMEOUT {
        let keys = keys.clone();
        let taken = match is_local {
            true => keys_here(Arc::clone(cluster), group, move |machine| machine.snapshot(keys.clone())).await?,
            false => query_any(cluster, group, Query::Snapshot(keys)).await?,
        };
        if let Some(snapshot) = taken {
            return Ok(snapshot);
        }
        cluster.runtime.sleep(LOCKED_PAUSE).await;
    }
    Err(LOCKED_TOO_LONG)
}

/// Runs jobs on a snapshot of the local replica, without committing their effects.
pub(super) async fn run_here(
    cluster: Arc<Cluster>,
    group: GroupId,
    jobs: Vec<(Strings, Protocol)>,
) -> Result<Run, Error> {
    cluster.wait_clock(Instant::now()).await?;
    let keys = owned(&Vec::from_iter(keys_of(jobs.iter().map(|(argv, _)| argv))));
    let snapshot = snapshot(&cluster, group, &keys, true).await?;
    let shared = Arc::clone(&cluster);
    let run = move || {
        let mut sandbox = Sandbox::new(vec![snapshot], shared.clock.now_us(), random());
        let mut replies = Vec::new();
        let begin = Instant::now();
        for (argv, protocol) in &jobs {
            match run_command(&shared, &mut sandbox, argv) {
                Ok(reply) => replies.push(reply.encoded(*protocol)),
                Err(error) => return Run::Stopped(replies.len(), error),
            }
            if begin.elapsed() > BATCH_TIME || sandbox.effects_bytes() > BATCH_BYTES {
                break;
            }
        }
        Run::Done(replies, sandbox.finish())
    };
    Ok(cluster.runtime.blocking(run).await)
}

/// Enqueues an unlogged command whose keys are in `group`. Commands with a common key run in call order.
pub(crate) fn submit(
    cluster: &Arc<Cluster>,
    group: GroupId,
    argv: Strings,
    protocol: Protocol,
) -> impl Future<Output = Vec<u8>> + use<> {
    let keys = owned(&Vec::from_iter(keys_of([&argv])));
    let (reply, replied) = channel();
    if let Some(queue) = cluster.script_queues.add(Job { argv, keys, protocol, reply }) {
        cluster.runtime.spawn(run_queue(Arc::clone(cluster), group, queue));
    }
    let stopped = move |_| Reply::from(Error::from(Failure::Unknown("the server stops".into()))).encoded(protocol);
    async move { replied.await.unwrap_or_else(stopped) }
}

fn fail(cluster: &Cluster, job: Job, error: &Error) {
    let reply = Reply::from(error.clone()).encoded(job.protocol);
    cluster.script_queues.complete(job, reply);
}

async fn run_queue(cluster: Arc<Cluster>, group: GroupId, queue: QueueId) {
    let mut jobs = VecDeque::new();
    while cluster.script_queues.take(queue, &mut jobs) {
        if let Err(error) = run_batch(&cluster, group, &mut jobs).await {
            for job in jobs.drain(..) {
                fail(&cluster, job, &error);
            }
        }
    }
}

/// Completes a prefix of the jobs. After an error, none of the remaining jobs has had an effect.
async fn run_batch(cluster: &Arc<Cluster>, group: GroupId, jobs: &mut VecDeque<Job>) -> Result<(), Error> {
    let mut attempts = Attempts::new(cluster, keys_of(jobs.iter().map(|job| &job.argv)));
    while !jobs.is_empty() {
        let query = Query::Run(jobs.iter().map(|job| (job.argv.clone(), job.protocol)).collect());
        let (replies, effects) = match query_any(cluster, group, query).await? {
            Run::Done(replies, effects) => (replies, effects),
            Run::Stopped(index, error) => {
                fail(cluster, jobs.remove(index).ok_or_else(|| error.clone())?, &error);
                continue;
            }
        };
        match commit(cluster, group, &effects, attempts.is_holder()).await {
            Ok(false) => attempts.conflict().await?,
            outcome => {
                if outcome.is_ok() {
                    for (channel, message) in effects.messages {
                        channels::publish(cluster, channel, message);
                    }
                }
                for (job, reply) in jobs.drain(..replies.len().min(jobs.len())).zip(replies) {
                    match &outcome {
                        Ok(_) => cluster.script_queues.complete(job, reply),
                        Err(error) => fail(cluster, job, error),
                    }
                }
                break;
            }
        }
    }
    Ok(())
}

/// Commits the effects. Returns false if a watched key has changed.
async fn commit(cluster: &Arc<Cluster>, group: GroupId, effects: &Effects, is_holder: bool) -> Result<bool, Error> {
    // Read-only scripts are linearized at the snapshot.
    if effects.commands.is_empty() {
        return Ok(true);
    }
    let entry = effects.entry();
    if !is_holder {
        write::wait_writable(cluster, &entry, Instant::now()).await?;
    }
    is_committed(&write::execute(cluster, group, &entry).await?)
}

/// Like [`coordinator::execute`], for a transaction that has unlogged commands.
pub(crate) async fn execute_transaction(
    cluster: &Arc<Cluster>,
    commands: Vec<Strings>,
    watched: &[(Vec<u8>, u64)],
    protocol: Protocol,
) -> Result<Execution, Error> {
    let commands = Arc::new(commands);
    let mut keys = keys_of(commands.iter());
    keys.extend(watched.iter().map(|(key, _)| &key[..]));
    let mut attempts = Attempts::new(cluster, keys);
    loop {
        cluster.wait_clock(Instant::now()).await?;
        let mut snapshots = Vec::new();
        for (group, keys) in &attempts.keys {
            snapshots.push(snapshot(cluster, *group, keys, cluster.topology.is_local(*group)).await?);
        }
        let mut sandbox = Sandbox::new(snapshots, cluster.clock.now_us(), random());
        if watched.iter().any(|(key, version)| sandbox.watch(key) != *version) {
            return Ok(Execution { reply: None, cleanup: Cleanup::default() });
        }
        let shared = Arc::clone(cluster);
        let commands = Arc::clone(&commands);
        let mut plan = cluster.runtime.blocking(move || plan(&shared, sandbox, &commands, protocol)).await?;
        plan.is_holder = attempts.is_holder();
        match coordinator::execute(cluster, &plan, true, protocol).await {
            Execution { reply: None, cleanup } => coordinator::run_cleanup(cluster, cleanup).await,
            done => return Ok(done),
        }
        attempts.conflict().await?;
    }
}

fn plan(cluster: &Cluster, mut sandbox: Sandbox, commands: &[Strings], protocol: Protocol) -> Result<Plan, Error> {
    let mut plan = Plan::default();
    let mut bytes = 0;
    for argv in commands {
        let command = Command::for_client(&slices(argv))?;
        if command.keys.first == 0 && !command.writes() && !command.is_publish() {
            // A keyless read may need keys outside the sandbox, so the group executes it after the writes so far.
            plan.add_writes(cluster, &sandbox.take_commands())?;
            plan.add(cluster, argv, false)?;
            continue;
        }
        let reply = run_command(cluster, &mut sandbox, argv)?.encoded(protocol);
        bytes += reply.len();
        if bytes > REPLIES_BYTES_MAX {
            return Err(Error::new("ERR the replies are too long: the transaction has no effect"));
        }
        plan.add_reply(reply);
    }
    plan.add_effects(cluster, sandbox.finish())?;
    Ok(plan)
}

/// The retry state of scripts that conflict with other writes.
struct Attempts<'a> {
    cluster: &'a Arc<Cluster>,
    keys: BTreeMap<GroupId, Strings>,
    holds: BTreeMap<GroupId, Hold>,
    first: Instant,
    last: Instant,
    conflicts: u32,
}

impl<'a> Attempts<'a> {
    fn new(cluster: &'a Arc<Cluster>, keys: BTreeSet<&[u8]>) -> Self {
        let now = Instant::now();
        Self { cluster, keys: cluster.by_group(keys), holds: BTreeMap::new(), first: now, last: now, conflicts: 0 }
    }

    fn is_holder(&self) -> bool {
        self.conflicts > 0
    }

    /// Records a conflict, and [holds](super::holds) the keys for the next attempt. Fails after the timeout.
    async fn conflict(&mut self) -> Result<(), Error> {
        self.conflicts += 1;
        if self.conflicts >= CONFLICTS_MIN && self.first.elapsed() > TIMEOUT {
            return Err(Error::new("TRYAGAIN the script's keys keep changing while it runs: it has no effect"));
        }
        let time = 2 * self.last.elapsed() + Duration::from_secs(1);
        for (group, keys) in &self.keys {
            self.holds.entry(*group).or_insert_with(|| Hold::new(self.cluster, *group)).queue(keys, time).await;
        }
        self.last = Instant::now();
        Ok(())
    }
}
