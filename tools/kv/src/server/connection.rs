//! A client connection: executes its commands and replies in order.
//!
//! Each connection is a task, on a server thread or a shard's thread. A command sees the effects of all earlier ones.
//! Pipelined commands are sent to their groups in batches.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use synod::GroupId;
use synod::tls::Access;
use tokio::task::yield_now;

use super::service::GaugeGuard;
use super::session::Session;
use super::socket::Socket;
use super::wire::{OUT_BYTES, UNSENT_BYTES_MAX, Wire};
use super::{all_keys, builtin, subscriptions};
use crate::cluster::blocking::Blocked;
use crate::cluster::channels::INBOX_BYTES_MAX;
use crate::cluster::coordinator::{self, Execution, Plan};
use crate::cluster::runtime::until;
use crate::cluster::write::{self, Pipeline};
use crate::cluster::{read, runner};
use crate::command::Command;
use crate::command::blocking::{Pop, is_blocking};
use crate::machine::Machine;
use crate::machine::reads::Reads;
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, slices};
use crate::store::slots::slot_of;

/// The maximum number of commands in flight per client.
const PENDING_MAX: usize = 1024;
/// How long a pipeline may run before it yields the thread. The clock is read every `CLOCK_EVERY` commands.
const TIME_SLICE: Duration = Duration::from_micros(200);
const CLOCK_EVERY: u32 = 8;
/// The maximum size of the commands queued after `MULTI`.
const TRANSACTION_BYTES_MAX: usize = 32 << 20;
/// How long a client may stay connected without authenticating.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Cooperative scheduling: one read may bring thousands of commands that never wait, while the shard must serve peers.
#[derive(Default)]
struct TimeSlice {
    commands: u32,
    since: Option<Instant>,
}

impl TimeSlice {
    /// Counts a command, and returns whether to yield.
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

fn access_for(command: &Command) -> Access {
    match command.name {
        "flushall" | "flushdb" | "lock.end" => Access::Admin,
        _ if command.writes() || command.is_publish() => Access::Write,
        _ => Access::Read,
    }
}

pub(super) struct Connection<S> {
    session: Session,
    wire: Wire<S>,
    /// Set while commands are in progress, so that a shutdown waits for them.
    busy: Option<GaugeGuard>,
    /// When the pipeline began to wait for the store to open or for the cluster clock. Its commands share a timeout.
    waits_since: Option<Instant>,
    writes: Pipeline,
    reads: Reads,
    reads_from: GroupId,
}

impl<S: Socket> Connection<S> {
    pub(super) fn new(session: Session, wire: Wire<S>) -> Self {
        Self {
            session,
            wire,
            busy: None,
            waits_since: None,
            writes: Pipeline::default(),
            reads: Reads::default(),
            reads_from: 0,
        }
    }

    pub(super) async fn serve(&mut self) -> io::Result<()> {
        let mut login_deadline = Instant::now() + LOGIN_TIMEOUT;
        loop {
            self.busy = self.session.service.busy();
            self.session.renew_login();
            self.session.ends |= self.busy.is_none();
            self.handle_all().await;
            if !self.session.ends && self.session.subscriber.is_some() {
                self.deliver();
            }
            self.send().await;
            self.busy = None;
            if self.session.ends || self.wire.has_ended() {
                return Box::pin(self.wire.close()).await;
            }
            let Session { subscriber, cluster, .. } = &self.session;
            if let Some((subscriber, _)) = subscriber {
                if self.wire.backlog() > 0 || !subscriber.has_messages() {
                    until(subscriber.arrival(), self.wire.progress()).await.transpose()?;
                } else {
                    yield_now().await;
                }
            } else if self.session.is_authenticated() {
                self.wire.progress().await?;
                if self.session.service.has_users() {
                    login_deadline = Instant::now() + LOGIN_TIMEOUT;
                }
            } else {
                let late = Box::pin(cluster.runtime.sleep(login_deadline.saturating_duration_since(Instant::now())));
                match until(late, self.wire.progress()).await {
                    Some(progress) if Instant::now() < login_deadline => progress?,
                    _ => return Err(io::ErrorKind::TimedOut.into()),
                }
            }
        }
    }

    /// Executes the commands that have arrived.
    async fn handle_all(&mut self) {
        let mut slice = TimeSlice::default();
        let mut count = 0;
        self.waits_since = None;
        while !self.session.ends {
            self.wire.requests.set_unauthenticated(!self.session.is_authenticated());
            match self.wire.requests.next() {
                Ok(Some(argv)) if argv.is_empty() => {}
                Ok(Some(mut argv)) => {
                    if let Err(error) = self.handle(&mut argv).await {
                        if let Some(transaction) = &mut self.session.transaction {
                            transaction.is_broken = true;
                        }
                        self.flush_pending().await;
                        self.reply(&error.into());
                    }
                    self.wire.requests.recycle(argv);
                    count += 1;
                }
                Ok(None) => break,
                Err(text) => {
                    self.flush_pending().await;
                    self.reply(&Reply::Error(format!("ERR Protocol error: {text}")));
                    self.session.ends = true;
                }
            }
            if self.wire.out.len() > OUT_BYTES {
                self.send().await;
            }
            if slice.is_over(Instant::now) {
                yield_now().await;
            }
        }
        self.flush_pending().await;
        self.session.service.stats.commands.fetch_add(count, Ordering::Relaxed);
    }

    fn reply(&mut self, reply: &Reply) {
        reply.write(self.session.protocol, &mut self.wire.out);
    }

    /// Sends the buffered replies. Closes the connection if the client does not read them.
    async fn send(&mut self) {
        match self.wire.make_room().await {
            Ok(true) => {}
            Ok(false) => self.overflow(&format!("replies are beyond the limit of {} MiB", UNSENT_BYTES_MAX >> 20)),
            Err(_) => self.session.ends = true,
        }
    }

    /// Disconnects a slow client. It still gets the buffered replies, followed by the reason.
    fn overflow(&mut self, what: &str) {
        if !self.wire.is_cut_off() {
            tracing::warn!(client = self.session.id, "disconnecting a slow client: its unread {what}");
            self.session.service.stats.overflows.fetch_add(1, Ordering::Relaxed);
            self.reply(
                &Error::coded("ERR", format_args!("the connection is closed: this client's unread {what}")).into(),
            );
            self.wire.cut_off();
        }
        self.session.ends = true;
        self.session.subscriber = None;
    }

    fn deliver(&mut self) {
        if self.session.subscriber.as_ref().is_some_and(|(subscriber, _)| subscriber.has_overflowed()) {
            return self.overflow(&format!("messages are beyond the limit of {} MiB", INBOX_BYTES_MAX >> 20));
        }
        if self.wire.backlog() == self.wire.out.len() {
            subscriptions::deliver(&self.session, &mut self.wire.out, OUT_BYTES / 4);
        }
    }

    /// Executes the pending writes and reads, and buffers their replies.
    async fn flush_pending(&mut self) {
        let Session { cluster, protocol, .. } = &self.session;
        if self.writes.len() > 0 {
            let out = &mut self.wire.out;
            let on_reply = |reply: Result<Vec<u8>, Error>| match reply {
                Ok(reply) => out.extend_from_slice(&reply),
                Err(error) => Reply::from(error).write(*protocol, out),
            };
            self.writes.flush(cluster, on_reply).await;
        }
        // Replies may be large, so produce them in bounded batches.
        while !self.reads.is_empty() && !self.wire.is_cut_off() {
            let Session { cluster, protocol, allows_stale, .. } = &self.session;
            let count = self.reads.len();
            match read::at_least_one(
                cluster,
                self.reads_from,
                std::mem::take(&mut self.reads),
                *protocol,
                *allows_stale,
            )
            .await
            {
                Ok((replies, rest)) => {
                    self.wire.out.extend_from_slice(&replies);
                    self.reads = rest;
                }
                Err(error) => {
                    for _ in 0..count {
                        self.reply(&error.clone().into());
                    }
                }
            }
            if self.wire.out.len() > OUT_BYTES {
                self.send().await;
            }
        }
    }

    fn waits_since(&mut self) -> Instant {
        *self.waits_since.get_or_insert_with(Instant::now)
    }

    async fn wait_open(&mut self) -> Result<(), Error> {
        let since = self.waits_since();
        Box::pin(self.session.cluster.wait_open(since)).await
    }

    /// Rejects most commands from a RESP2 subscriber, which could not tell their replies from messages.
    fn check_subscribed(&self, name: &str) -> Result<(), Error> {
        let is_allowed = || name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset");
        if self.session.subscriber.is_none() || self.session.protocol == Protocol::Three || is_allowed() {
            return Ok(());
        }
        let allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
        Err(Error::coded("ERR", format_args!("Can't execute '{name}': {allowed}")))
    }

    async fn handle(&mut self, argv: &mut Strings) -> Result<(), Error> {
        if let Some(builtin) = builtin::find(&argv[0]) {
            builtin.check(argv.len())?;
            builtin.access.map_or(Ok(()), |access| self.session.authorize(builtin.name, access))?;
            self.check_subscribed(builtin.name)?;
            if self.session.transaction.is_none() || builtin.bypasses_multi() {
                return Box::pin(self.handle_builtin(&builtin, &slices(argv)[1..])).await;
            }
            if crate::command::find(builtin.name.as_bytes()).is_none() {
                return Err(Error::new("ERR Command not allowed inside a transaction"));
            }
        }
        if self.session.service.has_users() && crate::script::cache::is_script(argv) {
            self.session.authorize("eval", Access::Write)?;
        }
        self.session.service.scripts.resolve(argv)?;
        let sliced = slices(argv);
        let command = Command::for_client(&sliced)?;
        if self.session.service.has_users() {
            self.session.authorize(command.name, access_for(command))?;
        }
        self.check_subscribed(command.name)?;
        if !self.session.cluster.is_open() {
            self.wait_open().await?;
        }
        if self.session.transaction.is_some() {
            return Box::pin(self.queue(command, argv)).await;
        }
        let mut keys = command.key_indexes(&sliced).map(|at| sliced[at]);
        let Some(slot) = keys.next().map(slot_of) else { return Box::pin(self.handle_keyless(command, argv)).await };
        if command.writes() && command.is_unlogged() {
            return Box::pin(self.handle_unlogged(command, argv)).await;
        }
        let group = match self.session.common_group(slot, keys) {
            Err(_) if self.session.forwards => return Box::pin(self.handle_cross_group(argv)).await,
            group => group?,
        };
        let cluster = &self.session.cluster;
        let forwards = self.session.forwards;
        if command.writes() {
            if !forwards && !cluster.topology.leads(group) {
                Box::pin(cluster.redirect(slot)).await?;
            }
            return self.write(group, Machine::entry(&sliced, self.session.protocol)).await;
        }
        if !forwards && !cluster.topology.has_copy(group) {
            Box::pin(cluster.redirect(slot)).await?;
        }
        if self.writes.len() > 0
            || !self.reads.is_empty() && self.reads_from != group
            || self.reads.len() >= PENDING_MAX
        {
            self.flush_pending().await;
        }
        self.reads_from = group;
        self.reads.push(&sliced);
        Ok(())
    }

    async fn write(&mut self, group: GroupId, entry: Vec<u8>) -> Result<(), Error> {
        let must_wait = write::must_wait(&self.session.cluster, &entry);
        if must_wait
            || !self.reads.is_empty()
            || self.writes.len() >= PENDING_MAX
            || !self.writes.has_room(group, &entry)
        {
            self.flush_pending().await;
        }
        if must_wait {
            let since = self.waits_since();
            Box::pin(write::wait_writable(&self.session.cluster, &entry, since)).await?;
        }
        // Skip the write if the client was disconnected meanwhile: it would never see the reply.
        if self.session.ends { Ok(()) } else { self.writes.push(&self.session.cluster, group, entry) }
    }

    async fn handle_builtin(&mut self, builtin: &builtin::Builtin, args: &[&[u8]]) -> Result<(), Error> {
        self.flush_pending().await;
        if builtin.needs_groups(args) {
            self.wait_open().await?;
        }
        if builtin.name == "exec" {
            return self.execute_transaction().await;
        }
        if builtin.changes_subscriptions() {
            subscriptions::change(&mut self.session, builtin.name, args, &mut self.wire.out);
        } else {
            let reply = builtin::run(&mut self.session, builtin.name, args).await?;
            self.reply(&reply);
        }
        Ok(())
    }

    async fn handle_keyless(&mut self, command: &Command, argv: &Strings) -> Result<(), Error> {
        self.flush_pending().await;
        if command.may_lack_keys() {
            let replied = runner::submit(&self.session.cluster, 1, argv.clone(), self.session.protocol);
            self.wire.out.extend(replied.await);
            return Ok(());
        }
        let reply = match command.is_publish() {
            true => builtin::publish(&self.session, &slices(argv)[1..]),
            false => all_keys::execute(&self.session, command, &slices(argv)).await?,
        };
        self.reply(&reply);
        Ok(())
    }

    async fn handle_unlogged(&mut self, command: &Command, argv: &Strings) -> Result<(), Error> {
        let sliced = slices(argv);
        let keys = command.keys_of(&sliced);
        self.session.check_leader(&keys).await?;
        self.flush_pending().await;
        let group = self.session.common_group(slot_of(keys[0]), keys.iter().copied());
        if !is_blocking(command) {
            let replied = runner::submit(&self.session.cluster, group?, argv.clone(), self.session.protocol);
            self.wire.out.extend(replied.await);
            return Ok(());
        }
        let pop = Pop::parse(command.name, &sliced[1..])?;
        // A move is a single entry, so both keys must be in one group.
        if pop.sources.len() < keys.len() {
            group?;
        }
        self.send().await;
        self.block(&pop).await
    }

    /// Executes a blocking pop: waits for an element, the timeout or a disconnect.
    async fn block(&mut self, pop: &Pop<'_, '_>) -> Result<(), Error> {
        let service = Arc::clone(&self.session.service);
        let begin = Instant::now();
        let mut blocked = Blocked::new(&service.cluster, pop);
        let _counted = service.stats.blocked.count();
        while !self.session.ends {
            self.busy = None;
            let timeout = async {
                match pop.timeout {
                    Some(timeout) => service.cluster.runtime.sleep(timeout.saturating_sub(begin.elapsed())).await,
                    None => pending().await,
                }
            };
            let grant = until(self.wire.disconnected(), until(timeout, blocked.wait_for_grant())).await;
            self.busy = service.busy();
            self.session.renew_login();
            if self.busy.is_none() || self.session.ends {
                break;
            }
            let Some(grant) = grant else { break };
            let is_last = grant.is_none();
            let key = if let Some(key) = grant { Some(key?) } else { blocked.first_existing_key().await? };
            let watch = async {
                self.wire.disconnected().await;
                pending().await
            };
            let popped = async { if let Some(key) = key { blocked.pop(&key).await } else { Ok(None) } };
            let Some(reply) =
                until(watch, popped).await.expect("`watch` never resolves")?.or(is_last.then_some(Reply::NoList))
            else {
                continue;
            };
            self.reply(&reply);
            if !self.wire.has_ended() && self.wire.flush().is_ok() {
                return Ok(());
            }
            self.wire.out.clear();
            blocked.put_back(&reply).await;
            break;
        }
        self.session.ends = true;
        Ok(())
    }

    async fn queue(&mut self, command: &Command, argv: &Strings) -> Result<(), Error> {
        Plan::check(&self.session.cluster, command)?;
        self.session.check_leader(&command.keys_of(&slices(argv))).await?;
        let transaction = self.session.transaction.as_mut().expect("MULTI is active");
        transaction.bytes += argv.iter().map(|arg| arg.len() + 8).sum::<usize>();
        if transaction.bytes > TRANSACTION_BYTES_MAX {
            transaction.commands.clear();
            return Err(Error::new("ERR the transaction is too long"));
        }
        transaction.commands.push(argv.clone());
        self.reply(&Reply::Word("QUEUED"));
        Ok(())
    }

    async fn execute_transaction(&mut self) -> Result<(), Error> {
        let transaction = self.session.transaction.take().ok_or(Error::new("ERR EXEC without MULTI"))?;
        let commands = transaction.commands;
        let watched = std::mem::take(&mut self.session.watched);
        if transaction.is_broken {
            return Err(Error::new("EXECABORT Transaction discarded because of previous errors."));
        }
        let Session { cluster, protocol, forwards, .. } = &self.session;
        let plan = Plan::of(cluster, &commands, &watched)?;
        if !forwards && plan.groups().len() > 1 {
            return Err(Error::CROSS_SLOT);
        }
        if plan.needs_sandbox() {
            let done = runner::execute_transaction(cluster, commands, &watched, *protocol).await?;
            self.finish(done, &Reply::NoList).await;
        } else if let [group] = plan.groups()[..]
            && !plan.has_messages()
        {
            let conditions: Vec<(&[u8], u64)> = watched.iter().map(|(key, version)| (&key[..], *version)).collect();
            self.write(group, Machine::transaction(&commands, &conditions, *protocol)).await?;
        } else {
            let done = coordinator::execute(cluster, &plan, true, *protocol).await;
            self.finish(done, &Reply::NoList).await;
        }
        Ok(())
    }

    /// Executes a command whose keys are in several groups.
    async fn handle_cross_group(&mut self, argv: &Strings) -> Result<(), Error> {
        let mut plan = Plan::default();
        plan.add(&self.session.cluster, argv, true)?;
        self.flush_pending().await;
        let done = coordinator::execute(&self.session.cluster, &plan, false, self.session.protocol).await;
        self.finish(done, &Reply::Whole(0)).await;
        Ok(())
    }

    async fn finish(&mut self, execution: Execution, if_changed: &Reply) {
        let Execution { reply, cleanup } = execution;
        self.wire.out.extend(reply.unwrap_or_else(|| if_changed.encoded(self.session.protocol)));
        // Reply first: the client need not wait for the cleanup.
        self.session.ends |= self.wire.flush().is_err();
        coordinator::run_cleanup(&self.session.cluster, cleanup).await;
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
