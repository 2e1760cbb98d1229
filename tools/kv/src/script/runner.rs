//! Takes scripts from snapshot to commit, and runs them again while their keys change in between.
//!
//! All of this blocks, and needs a [deep stack](super::STACK_BYTES), as the threads of the server's runtime have.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use synod::{Consistency, GroupId};
use tokio::sync::oneshot::{Receiver, channel};

use super::lanes::{Job, LaneId, Lanes};
use super::running::Running;
use super::sandbox::{Effects, Sandbox, Snapshot};
use super::{Script, interpreter};
use crate::across::{self, Plan};
use crate::command::{Answer, Command, Error, is};
use crate::connection::{LOCKED_PAUSE, READ_PATIENCE, slices};
use crate::machine::{ENTRY_BYTES_MAX, Machine, REPLIES_BYTES_MAX};
use crate::others::Others;
use crate::reply::{Protocol, Reply};
use crate::request::Words;
use crate::server::{Shared, chance};
use crate::slots::slot_of;
use crate::transaction::Chores;

/// A batch takes no more scripts once it has run for so long, or has so many bytes of writes.
const BATCH_TIME: Duration = Duration::from_millis(20);
const BATCH_BYTES: usize = 1 << 20;
/// A script whose keys keep changing fails after this time, but not before it has run so often.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
const CONFLICTS_MIN: u32 = 4;
/// How many sets of connections to other nodes are kept for later lanes.
const IDLE_MAX: usize = 64;

/// Keys by their groups.
type Keys = BTreeMap<GroupId, Words>;

#[derive(Default)]
pub(crate) struct Runner {
    pub(crate) running: Running,
    lanes: Lanes,
    idle: Mutex<Vec<Others>>,
}

impl Runner {
    fn idle(&self) -> MutexGuard<'_, Vec<Others>> {
        self.idle.lock().expect("nobody panics with it")
    }
}

pub(crate) fn is_script(words: &Words) -> bool {
    is(&words[0], "eval")
}

/// `SCRIPT LOAD` refuses what does not compile.
pub(crate) fn check_syntax(shared: &Shared, text: &[u8]) -> Result<(), Error> {
    in_lua(|| {
        let _permit = shared.runner.running.begin();
        interpreter::check_syntax(text)
    })?
}

/// Runs an `EVAL` whose keys are in this group.
pub(crate) fn submit(shared: &Arc<Shared>, group: GroupId, words: Words) -> Result<Receiver<Reply>, Error> {
    let keys = Script::parse(&slices(&words)[1..])?.keys.iter().map(|key| key.to_vec()).collect();
    let (reply, replied) = channel();
    if let Some(lane) = shared.runner.lanes.add(Job { words, keys, reply }) {
        let of_lane = Arc::clone(shared);
        shared.waits.0.spawn_blocking(move || run_lane(&of_lane, group, lane));
    }
    Ok(replied)
}

fn run_lane(shared: &Shared, group: GroupId, lane: LaneId) {
    let runner = &shared.runner;
    let (mut others, mut jobs) = (runner.idle().pop().unwrap_or_default(), VecDeque::new());
    while runner.lanes.take(lane, &mut jobs) {
        let replies = run_batch(shared, &mut others, group, &mut jobs);
        let replies = replies.unwrap_or_else(|error| vec![error.into(); jobs.len()]);
        jobs.drain(..replies.len()).zip(replies).for_each(|(job, reply)| runner.lanes.answer(job, reply));
        others.release();
    }
    let mut idle = runner.idle();
    if idle.len() < IDLE_MAX {
        idle.push(others);
    }
}

/// Returns the replies to the first jobs, or an error for all.
fn run_batch(
    shared: &Shared,
    others: &mut Others,
    group: GroupId,
    jobs: &mut VecDeque<Job>,
) -> Result<Vec<Reply>, Error> {
    let keys = by_group(shared, jobs.iter().flat_map(|job| &job.keys).map(Vec::as_slice));
    if let Some(key) = jobs.iter().find_map(|job| job.keys.first()) {
        check_leader(shared, slot_of(key))?;
    }
    let mut attempts = Attempts::new(&keys);
    while !jobs.is_empty() {
        let mut sandbox = attempts.begin(shared)?;
        let (mut replies, begin) = (Vec::new(), Instant::now());
        let ended = in_lua(|| {
            for job in &*jobs {
                replies.push(run_script(shared, &mut sandbox, &job.words)?);
                if begin.elapsed() > BATCH_TIME || sandbox.effects_bytes() > BATCH_BYTES {
                    break;
                }
            }
            Ok(())
        });
        if let Err(error) = ended.and_then(|ended| ended) {
            // The others run again, without its writes.
            shared.runner.lanes.answer(jobs.remove(replies.len()).expect("it has run"), error.into());
            continue;
        }
        match commit(shared, others, group, sandbox.finish()) {
            Ok(true) => return Ok(replies),
            Ok(false) => attempts.conflict(shared, others)?,
            // The jobs that have not run know their outcome.
            Err(error) => return Ok(vec![error.into(); replies.len()]),
        }
    }
    Ok(Vec::new())
}

/// Sends the client of a script to the leader, unless this node forwards.
pub(crate) fn check_leader(shared: &Shared, slot: u16) -> Result<(), Error> {
    let leader = if shared.settings.forwards { None } else { shared.handle.leader(shared.group_of(slot)) };
    let address = leader.filter(|leader| *leader != shared.handle.node()).and_then(|of| shared.settings.nodes.get(&of));
    address.map_or(Ok(()), |address| Err(Error(format!("MOVED {slot} {address}").into())))
}

/// The bindings panic beyond 8,000 references. The caller throws the sandbox away then.
fn in_lua<T>(run: impl FnOnce() -> T) -> Result<T, Error> {
    catch_unwind(AssertUnwindSafe(run))
        .or(Err(Error::new("ERR the script has too many values at once: it has no effect")))
}

fn run_script(shared: &Shared, sandbox: &mut Sandbox, words: &Words) -> Answer {
    match Script::parse(&slices(words)[1..]) {
        Ok(script) => interpreter::run(sandbox, script, &shared.runner.running.begin().limit),
        Err(error) => Ok(error.into()),
    }
}

/// Whether the keys were unchanged, so that the writes have taken effect.
fn commit(shared: &Shared, others: &mut Others, group: GroupId, effects: Effects) -> Result<bool, Error> {
    // Without writes, the scripts took effect when the snapshot was taken.
    let Some((key, _)) = effects.watched.first().filter(|_| !effects.commands.is_empty()) else { return Ok(true) };
    let mut entry = Machine::effects(&effects);
    if entry.len() > ENTRY_BYTES_MAX {
        return Err(Error::new("ERR the script's writes are too long: it has no effect"));
    }
    let receipt = shared.numbers.next();
    Machine::number(&mut entry, receipt);
    let answer = others.execute(shared, slot_of(key), group, &entry);
    shared.numbers.settle([receipt.number]);
    is_committed(&answer.map_err(|error| Error(error.into()))?)
}

/// Reads the answer to an entry with [`Effects`].
pub(crate) fn is_committed(answer: &[u8]) -> Result<bool, Error> {
    match Reply::read(answer) {
        Some((Reply::NoList, _)) => Ok(false),
        // A leader of 3b0b169 that has just become full refuses some of the writes.
        Some((Reply::List(replies), _)) => replies.into_iter().try_fold(true, |_, reply| match reply {
            Reply::Error(error) => Err(Error(error.into())),
            _ => Ok(true),
        }),
        // A repeated entry whose replies were too long to keep.
        _ => Ok(true),
    }
}

/// Like [`across::execute`], for a transaction that has scripts among its commands.
pub(crate) fn execute_together(
    shared: &Shared,
    others: &mut Others,
    (commands, watched): (&[Words], &[(Vec<u8>, u64)]),
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Chores {
    let keys_of = |words| {
        let words = slices(words);
        Command::of(&words).map(|command| command.keys_of(&words)).unwrap_or_default()
    };
    let keys = by_group(shared, commands.iter().flat_map(keys_of).chain(watched.iter().map(|(key, _)| &key[..])));
    let (mut attempts, mut changed) = (Attempts::new(&keys), Vec::new());
    Reply::NoList.write(protocol, &mut changed);
    let mut until_done = || loop {
        let mut sandbox = attempts.begin(shared)?;
        if watched.iter().any(|(key, version)| sandbox.watch(key) != *version) {
            return Ok((changed.clone(), Chores::default()));
        }
        let (plan, mut reply) = (in_lua(|| plan(shared, sandbox, commands, protocol))??, Vec::new());
        let chores = across::execute(shared, others, &plan, true, protocol, &mut reply);
        if reply != changed {
            return Ok((reply, chores));
        }
        across::do_chores(shared, others, chores);
        attempts.conflict(shared, others)?;
    };
    let done: Result<_, Error> = until_done();
    others.release();
    match done {
        Ok((reply, chores)) => {
            out.extend_from_slice(&reply);
            chores
        }
        Err(error) => {
            Reply::from(error).write(protocol, out);
            Chores::default()
        }
    }
}

fn plan(shared: &Shared, mut sandbox: Sandbox, commands: &[Words], protocol: Protocol) -> Result<Plan, Error> {
    let (mut plan, mut bytes) = (Plan::default(), 0);
    for words in commands {
        let sliced = slices(words);
        let command = Command::of(&sliced)?;
        let reply = if is_script(words) {
            run_script(shared, &mut sandbox, words)?
        } else if command.keys.first == 0 && !command.writes() {
            // It may concern keys that the sandbox lacks: the group answers, after the writes so far.
            plan.add_writes(shared, &sandbox.take_commands())?;
            plan.add(shared, words, false)?;
            continue;
        } else {
            sandbox.check().map_err(|reason| Error(format!("ERR {reason}: it has no effect").into()))?;
            sandbox.execute(command, &sliced).unwrap_or_else(Reply::from)
        };
        let mut encoded = Vec::new();
        reply.write(protocol, &mut encoded);
        bytes += encoded.len();
        if bytes > REPLIES_BYTES_MAX {
            return Err(Error::new("ERR the replies are too long: the transaction has no effect"));
        }
        plan.add_reply(encoded);
    }
    let Effects { watched, commands } = sandbox.finish();
    watched.iter().for_each(|(key, version)| plan.watch(shared.group_of(slot_of(key)), key, *version));
    plan.add_writes(shared, &commands)?;
    Ok(plan)
}

fn by_group<'k>(shared: &Shared, keys: impl Iterator<Item = &'k [u8]>) -> Keys {
    let mut groups = Keys::new();
    for key in keys.collect::<BTreeSet<_>>() {
        groups.entry(shared.group_of(slot_of(key))).or_default().push(key.to_vec());
    }
    groups
}

/// The runs of scripts on some keys, until one finds them unchanged.
struct Attempts<'a> {
    keys: &'a Keys,
    first: Instant,
    last: Instant,
    conflicts: u32,
}

impl<'a> Attempts<'a> {
    fn new(keys: &'a Keys) -> Self {
        Self { keys, first: Instant::now(), last: Instant::now(), conflicts: 0 }
    }

    fn begin(&mut self, shared: &Shared) -> Result<Sandbox, Error> {
        self.last = Instant::now();
        shared.wait_clock(self.last)?;
        let snapshots = self.keys.iter().map(|(group, keys)| snapshot(shared, *group, keys));
        Ok(Sandbox::new(snapshots.collect::<Result<_, _>>()?, shared.clock.now_us(), chance()))
    }

    /// Has the leaders [hold](crate::holds) the keys for the next attempt, or gives up.
    fn conflict(&mut self, shared: &Shared, others: &mut Others) -> Result<(), Error> {
        self.conflicts += 1;
        if self.conflicts >= CONFLICTS_MIN && self.first.elapsed() > CONFLICT_TIMEOUT {
            return Err(Error::new("TRYAGAIN the script's keys keep changing while it runs: it has no effect"));
        }
        let time = 2 * self.last.elapsed() + Duration::from_secs(1);
        self.keys.iter().for_each(|(group, keys)| others.hold(shared, *group, keys, time));
        Ok(())
    }
}

fn snapshot(shared: &Shared, group: GroupId, keys: &Words) -> Result<Snapshot, Error> {
    let begin = Instant::now();
    while begin.elapsed() < READ_PATIENCE {
        let keys = keys.clone();
        let take = move |machine: &Machine| machine.snapshot(keys);
        let taken = shared.handle.query(group, Consistency::Linearizable, READ_PATIENCE, take).wait();
        if let Some(snapshot) = taken.map_err(|error| Error(format!("CLUSTERDOWN {error}").into()))? {
            return Ok(snapshot);
        }
        std::thread::sleep(LOCKED_PAUSE);
    }
    Err(Error::new("TRYAGAIN a transaction has locked the key"))
}
