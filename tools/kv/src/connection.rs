//! One client: its commands in order, its replies in the same order.
//!
//! Clients are tasks on a few threads, which may be those of the shards: what blocks goes [aside](Connection::aside).
//! A command sees all those before it; those of a pipeline go to their groups together.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use synod::{Consistency, GroupId};
use tokio::task::yield_now;

use crate::across::{self, Plan};
use crate::command::{self, Command, Error};
use crate::machine::{Machine, Slices};
use crate::others::{Others, unknown};
use crate::reads::Reads;
use crate::reply::{Protocol, Reply};
use crate::request::{Requests, Words};
use crate::script::runner;
use crate::server::Shared;
use crate::slots::slot_of;
use crate::stream::Stream;
use crate::transaction::Chores;
use crate::waits::until;

mod own;
mod settle;

use settle::Writes;

const BUFFER_BYTES: usize = 16 << 10;
/// How much is written before replies go out.
pub(crate) const OUT_BYTES_MAX: usize = 1 << 20;
/// How many commands of a client are on their way at a time.
const PENDING_MAX: usize = 1024;
/// For how long the commands of a pipeline may keep a thread, and after how many of them the clock is read.
const TIME_SLICE: Duration = Duration::from_micros(200);
const CLOCK_EVERY: u32 = 8;
/// How long a client may take nothing of its replies.
const PATIENCE: Duration = Duration::from_secs(60);
/// The most that a transaction may hold.
const TRANSACTION_BYTES_MAX: usize = 32 << 20;
/// How long a read may wait for a leader.
pub(crate) const READ_PATIENCE: Duration = Duration::from_secs(5);
/// How long to wait before a locked key is tried again.
pub(crate) const LOCKED_PAUSE: Duration = Duration::from_millis(1);

/// Commands between `MULTI` and `EXEC`.
#[derive(Default)]
struct Transaction {
    commands: Vec<Words>,
    bytes: usize,
    /// One of them was refused.
    is_broken: bool,
}

/// Shares a thread: one read may bring thousands of commands that wait for nothing, and a shard must answer its peers meanwhile.
#[derive(Default)]
struct TimeSlice {
    commands: u32,
    since: Option<Instant>,
}

impl TimeSlice {
    /// Counts a command, and says whether it is time to let other tasks run.
    fn is_over(&mut self, now: impl FnOnce() -> Instant) -> bool {
        self.commands += 1;
        if !self.commands.is_multiple_of(CLOCK_EVERY) {
            return false;
        }
        let now = now();
        let is_over = now - *self.since.get_or_insert(now) > TIME_SLICE;
        if is_over {
            self.since = None;
        }
        is_over
    }
}

/// What the server knows about a client.
pub(crate) struct Connection {
    shared: Arc<Shared>,
    id: u64,
    protocol: Protocol,
    name: Vec<u8>,
    /// It takes what this node has, which may be old.
    takes_stale: bool,
    ends: bool,
    /// Since when the commands that were read last wait for the store to open, or for its clock.
    waits_since: Option<Instant>,
    transaction: Option<Transaction>,
    /// Keys, and their versions when the client said `WATCH`.
    watched: Vec<(Vec<u8>, u64)>,
    writes: Writes,
    others: Others,
    reads: Reads,
    reads_from: GroupId,
    out: Vec<u8>,
}

pub(crate) fn slices(words: &Words) -> Slices<'_> {
    words.iter().map(Vec::as_slice).collect()
}

impl Connection {
    pub(crate) fn new(shared: Arc<Shared>, id: u64) -> Self {
        Self {
            id,
            protocol: Protocol::Two,
            name: Vec::new(),
            takes_stale: false,
            ends: false,
            waits_since: None,
            transaction: None,
            watched: Vec::new(),
            writes: Writes::new(Arc::clone(&shared)),
            others: Others::default(),
            reads: Reads::default(),
            reads_from: 0,
            out: Vec::new(),
            shared,
        }
    }

    pub(crate) async fn serve(&mut self, stream: &mut impl Stream) -> io::Result<()> {
        let (mut requests, mut buffer) = (Requests::default(), vec![0; BUFFER_BYTES]);
        let shared = Arc::clone(&self.shared);
        while !self.ends {
            let read = stream.receive(&mut buffer).await?;
            if read == 0 {
                return Ok(());
            }
            let Some(_busy) = shared.busy() else { return Ok(()) };
            requests.push(&buffer[..read]);
            self.waits_since = None;
            let mut slice = TimeSlice::default();
            while !self.ends {
                match requests.next() {
                    Ok(Some(words)) if words.is_empty() => {}
                    Ok(Some(mut words)) => {
                        self.take(stream, &mut words).await;
                        requests.recycle(words);
                    }
                    Ok(None) => break,
                    Err(text) => {
                        self.settle(stream).await;
                        self.reply(&Reply::Error(format!("ERR Protocol error: {text}")));
                        self.ends = true;
                    }
                }
                if self.out.len() > OUT_BYTES_MAX {
                    self.send(stream).await?;
                }
                if slice.is_over(Instant::now) {
                    yield_now().await;
                }
            }
            self.settle(stream).await;
            self.send(stream).await?;
        }
        Ok(())
    }

    async fn send(&mut self, stream: &mut impl Stream) -> io::Result<()> {
        // Usually the socket takes it all, and no timer is needed.
        let sent = stream.try_send(&self.out)?;
        if sent < self.out.len() {
            let rest = stream.send_all(&self.out[sent..]);
            until(self.shared.waits.sleep(PATIENCE), rest).await.ok_or(io::ErrorKind::TimedOut)??;
        }
        self.out.clear();
        Ok(())
    }

    /// Does something that blocks. The connection goes to another thread for that long.
    async fn aside<T: Send + 'static>(&mut self, run: impl FnOnce(&mut Self) -> T + Send + 'static) -> T {
        let mut away = Box::new(std::mem::replace(self, Self::new(Arc::clone(&self.shared), self.id)));
        let (result, back) = self.shared.waits.blocking(move || (run(&mut away), away)).await;
        *self = *back;
        result
    }

    fn reply(&mut self, reply: &Reply) {
        reply.write(self.protocol, &mut self.out);
    }

    async fn take(&mut self, stream: &mut impl Stream, words: &mut Words) {
        let result = self.try_take(stream, words).await;
        if let Err(error) = result {
            if let Some(transaction) = &mut self.transaction {
                transaction.is_broken = true;
            }
            self.settle(stream).await;
            self.reply(&error.into());
        }
    }

    async fn try_take(&mut self, stream: &mut impl Stream, words: &mut Words) -> Result<(), Error> {
        let is_queued = self.transaction.is_some() && !own::is_at_once(&words[0]);
        if !self.shared.is_open() && (is_queued || own::needs_groups(words)) {
            // Those of a pipeline wait once, not one after the other.
            let since = *self.waits_since.get_or_insert_with(Instant::now);
            self.aside(move |client| client.shared.wait_open(since)).await?;
        }
        self.shared.scripts.resolve(words)?;
        if command::is(&words[0], "exec") {
            self.settle(stream).await;
            return self.execute_transaction(stream).await;
        }
        if is_queued {
            return self.queue(std::mem::take(words));
        }
        if let Some(run) = own::find(words)? {
            self.settle(stream).await;
            let reply = if own::waits(words) {
                let words = std::mem::take(words);
                self.aside(move |client| run(client, &slices(&words)[1..])).await?
            } else {
                run(self, &slices(words)[1..])?
            };
            self.reply(&reply);
            return Ok(());
        }
        let sliced = slices(words);
        let command = Command::of(&sliced)?;
        let mut keys = command.places_of(&sliced).map(|at| sliced[at]);
        let Some(first) = keys.next().or_else(|| command.may_lack_keys().then_some(&b""[..])) else {
            self.settle(stream).await;
            let words = words.clone();
            let reply = self.aside(move |client| client.everywhere(command, &words)).await;
            self.reply(&reply);
            return Ok(());
        };
        let slot = slot_of(first);
        let group = match self.common_group(slot, keys) {
            Ok(group) => group,
            Err(_) if self.shared.settings.forwards => {
                let mut plan = Plan::default();
                plan.add(&self.shared, words, true)?;
                self.settle(stream).await;
                self.execute_across(stream, plan, false).await;
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if command.may_lack_keys() {
            self.settle(stream).await;
            let reply = runner::submit(&self.shared, group, words.clone())?.await;
            self.reply(&reply.map_err(|_| Error(unknown(&"the server stops").into()))?);
        } else if command.writes() {
            if !self.reads.is_empty() || self.writes.len() >= PENDING_MAX {
                self.settle(stream).await;
            }
            let entry = Machine::entry(&sliced, self.protocol);
            if self.must_wait(&entry) {
                Box::pin(self.wait_turn(stream, &entry)).await?;
            }
            self.writes.push(slot, group, entry)?;
        } else {
            if !self.writes.is_empty() || self.reads_from != group || self.reads.len() >= PENDING_MAX {
                self.settle(stream).await;
            }
            self.reads_from = group;
            self.reads.push(&sliced);
        }
        Ok(())
    }

    /// Whether an entry may not be proposed yet.
    fn must_wait(&self, entry: &[u8]) -> bool {
        let Shared { clock, holds, .. } = &*self.shared;
        !clock.is_ready() || holds.is_any() && holds.has_any_of(&Machine::keys_of(entry))
    }

    async fn wait_turn(&mut self, stream: &mut impl Stream, entry: &[u8]) -> Result<(), Error> {
        self.settle(stream).await;
        let (since, entry) = (*self.waits_since.get_or_insert_with(Instant::now), entry.to_vec());
        self.aside(move |client| {
            client.shared.holds.wait(&Machine::keys_of(&entry));
            client.shared.wait_clock(since)
        })
        .await
    }

    /// The group that has this slot and all these keys.
    fn common_group<'k>(&self, slot: u16, keys: impl IntoIterator<Item = &'k [u8]>) -> Result<GroupId, Error> {
        let mut groups = keys.into_iter().map(|key| self.shared.group_of(slot_of(key)));
        let first = self.shared.group_of(slot);
        if groups.all(|group| group == first) { Ok(first) } else { Err(Error::CROSS_SLOT) }
    }

    fn consistency(&self) -> Consistency {
        if self.takes_stale { Consistency::Stale } else { Consistency::Linearizable }
    }

    fn read_now(&self, group: GroupId, words: Vec<Vec<u8>>) -> Reply {
        let read = move |machine: &Machine| machine.read(&slices(&words));
        let told = self.shared.handle.query(group, self.consistency(), READ_PATIENCE, read).wait();
        told.unwrap_or_else(|error| Reply::Error(format!("CLUSTERDOWN {error}")))
    }

    /// Executes a command that concerns all keys.
    fn everywhere(&mut self, command: &Command, words: &Words) -> Reply {
        let groups = 1..=self.shared.groups();
        if command.writes() {
            let entry = Machine::entry(&slices(words), Protocol::Two);
            for group in groups {
                let told = self.others.execute(&self.shared, self.shared.slots_of(group).start, group, &entry);
                match told.map(|answer| Reply::read(&answer).map(|(reply, _)| reply)) {
                    Ok(Some(Reply::Error(error))) | Err(error) => return Reply::Error(error),
                    Ok(_) => {}
                }
            }
            return Reply::OK;
        }
        if command.name == "scan" {
            return self.scan(words);
        }
        let mut all: Vec<Reply> = groups.map(|group| self.read_now(group, words.clone())).collect();
        if let Some(error) = all.iter().position(|reply| matches!(reply, Reply::Error(_))) {
            return all.swap_remove(error);
        }
        match command.name {
            "dbsize" => {
                Reply::Whole(all.iter().map(|reply| if let Reply::Whole(count) = reply { *count } else { 0 }).sum())
            }
            "keys" => Reply::List(
                all.into_iter()
                    .flat_map(|reply| if let Reply::List(keys) = reply { keys } else { Vec::new() })
                    .collect(),
            ),
            // A random key: of any group that has some.
            _ => all.into_iter().find(|reply| *reply != Reply::Nothing).unwrap_or(Reply::Nothing),
        }
    }

    /// Walks through the keys of one group after the other: a cursor is a place, which only one of them has.
    fn scan(&self, words: &Words) -> Reply {
        let from = crate::number::whole(&words[1]).unwrap_or(0) as u64;
        let group = self.shared.group_of(((from >> 32) as u16).min(crate::slots::SLOTS - 1));
        let mut reply = self.read_now(group, words.clone());
        if let Reply::List(parts) = &mut reply
            && parts[0] == Reply::bytes(b"0")
            && group < self.shared.groups()
        {
            let next = u64::from(self.shared.slots_of(group + 1).start) << 32;
            parts[0] = Reply::Bytes(next.to_string().into_bytes());
        }
        reply
    }

    // ---- transactions ----

    fn queue(&mut self, words: Words) -> Result<(), Error> {
        Plan::check(&self.shared, Command::of(&slices(&words))?)?;
        let transaction = self.transaction.as_mut().expect("it has begun");
        transaction.bytes += words.iter().map(|word| word.len() + 8).sum::<usize>();
        if transaction.bytes > TRANSACTION_BYTES_MAX {
            transaction.commands.clear();
            return Err(Error::new("ERR the transaction is too long"));
        }
        transaction.commands.push(words);
        self.reply(&Reply::Word("QUEUED"));
        Ok(())
    }

    async fn execute_transaction(&mut self, stream: &mut impl Stream) -> Result<(), Error> {
        let transaction = self.transaction.take().ok_or(Error::new("ERR EXEC without MULTI"))?;
        let watched = std::mem::take(&mut self.watched);
        if transaction.is_broken {
            return Err(Error::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let commands = transaction.commands;
        let mut plan = Plan::default();
        for (key, version) in &watched {
            plan.watch(self.shared.group_of(slot_of(key)), key, *version);
        }
        commands.iter().try_for_each(|words| plan.add(&self.shared, words, false))?;
        if commands.iter().any(runner::is_script) && (plan.only_group().is_some() || self.shared.settings.forwards) {
            if let Some(group) = plan.only_group() {
                self.aside(move |client| runner::check_leader(&client.shared, client.shared.slots_of(group).start))
                    .await?;
            }
            let execute = move |client: &mut Self| {
                let Self { shared, others, protocol, out, .. } = client;
                runner::execute_together(shared, others, (&commands, &watched), *protocol, out)
            };
            self.execute_with_chores(stream, execute).await;
            return Ok(());
        }
        let Some(group) = plan.only_group() else {
            if plan.is_empty() || self.shared.settings.forwards {
                self.execute_across(stream, plan, true).await;
            } else {
                return Err(Error::CROSS_SLOT);
            }
            return Ok(());
        };
        let conditions: Vec<(&[u8], u64)> = watched.iter().map(|(key, version)| (&key[..], *version)).collect();
        let entry = Machine::transaction(&commands, &conditions, self.protocol);
        if self.must_wait(&entry) {
            self.wait_turn(stream, &entry).await?;
        }
        self.writes.push(self.shared.slots_of(group).start, group, entry)
    }

    /// Executes commands whose keys are in several groups.
    async fn execute_across(&mut self, stream: &mut impl Stream, plan: Plan, together: bool) {
        let execute = move |client: &mut Self| {
            across::execute(&client.shared, &mut client.others, &plan, together, client.protocol, &mut client.out)
        };
        self.execute_with_chores(stream, execute).await;
    }

    async fn execute_with_chores(
        &mut self,
        stream: &mut impl Stream,
        execute: impl FnOnce(&mut Self) -> Chores + Send + 'static,
    ) {
        let chores = self.aside(execute).await;
        // The client need not wait for the rest.
        self.ends |= self.send(stream).await.is_err();
        self.aside(move |client| across::do_chores(&client.shared, &mut client.others, chores)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pipeline_that_takes_long_gives_way() {
        let begin = Instant::now();
        let yields = |each: Duration| {
            let mut slice = TimeSlice::default();
            (0..160).filter(|command| slice.is_over(|| begin + each * *command)).count()
        };
        assert_eq!((yields(Duration::from_micros(1)), yields(TIME_SLICE)), (0, 10));
    }
}
