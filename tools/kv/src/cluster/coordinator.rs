//! Cross-group commands: splits them among the groups, drives two-phase commit, and assembles the client's reply.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use synod::GroupId;

use super::requests::{Query, query_any};
use super::transaction::{Cleanup, Outcome, Part, Proposal, Step, Transaction};
use super::write::{self, Failure};
use super::{Cluster, LOCKED_PAUSE, TIMEOUT, channels, random};
use crate::command::blocking::is_blocking;
use crate::command::{Command, is};
use crate::machine::two_phase::{TransactionId, TxnResult};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Strings, slices};
use crate::script::sandbox::Effects;
use crate::store::Store;

/// A group, and the index of a command in that group's part.
type Position = (GroupId, usize);

/// How to assemble a command's reply from the groups' replies.
enum ReplyRecipe {
    Single(Position),
    Sum(Vec<Position>),
    /// Concatenates one-element arrays.
    List(Vec<Position>),
    Fixed(&'static str),
    /// A reply that is known without any group.
    Known(Vec<u8>),
}

/// A client's commands, split into one part per group.
#[derive(Default)]
pub(crate) struct Plan {
    parts: BTreeMap<GroupId, Part>,
    recipes: Vec<ReplyRecipe>,
    /// A failed command aborts the transaction.
    is_strict: bool,
    needs_sandbox: bool,
    /// Pub/sub messages to publish after the commit.
    messages: Vec<(Vec<u8>, Vec<u8>)>,
    /// The caller has a [hold](super::holds) on the keys, so the plan does not wait for holds.
    pub(super) is_holder: bool,
}

impl Plan {
    /// Plans a transaction. `watched` has the versions that the watched keys must still have.
    pub(crate) fn of(cluster: &Cluster, commands: &[Strings], watched: &[(Vec<u8>, u64)]) -> Result<Self, Error> {
        let mut plan = Self::default();
        for (key, version) in watched {
            plan.watch(cluster.group_of_key(key), key, *version);
        }
        for argv in commands {
            plan.add(cluster, argv, false)?;
        }
        Ok(plan)
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.parts.keys().copied().collect()
    }

    pub(crate) fn has_messages(&self) -> bool {
        !self.messages.is_empty()
    }

    /// Whether the plan has unlogged commands, and so must run [in a sandbox](super::runner::execute_transaction).
    pub(crate) fn needs_sandbox(&self) -> bool {
        self.needs_sandbox
    }

    /// Fails if the command is not allowed in a transaction.
    pub(crate) fn check(cluster: &Cluster, command: &Command) -> Result<(), Error> {
        if command.name.starts_with("lock.") {
            return Err(Error::new("ERR locks are no part of transactions"));
        }
        if command.keys.first == 0 && !command.is_constant() && !command.is_publish() && cluster.groups() > 1 {
            return Err(Error::new("ERR a transaction has commands for single keys only, as there are several groups"));
        }
        Ok(())
    }

    pub(crate) fn watch(&mut self, group: GroupId, key: &[u8], version: u64) {
        self.parts.entry(group).or_default().watched.push((key.to_vec(), version));
    }

    fn push(&mut self, group: GroupId, argv: Strings) -> Position {
        let commands = &mut self.parts.entry(group).or_default().commands;
        commands.push(argv);
        (group, commands.len() - 1)
    }

    /// Adds a command, or fails if it cannot be split among groups. `is_alone` means outside `MULTI`.
    pub(crate) fn add(&mut self, cluster: &Cluster, argv: &Strings, is_alone: bool) -> Result<(), Error> {
        let slices = slices(argv);
        let command = Command::for_client(&slices)?;
        Self::check(cluster, command)?;
        self.is_strict |= is_alone;
        self.needs_sandbox |= command.is_unlogged() && !command.is_publish();
        let mut groups = BTreeMap::<GroupId, Strings>::new();
        for at in command.key_indexes(&slices) {
            let with_value = argv[at..].iter().take(command.keys.step).cloned();
            groups.entry(cluster.group_of_key(&argv[at])).or_default().extend(with_value);
        }
        let recipe = match command.name {
            _ if command.is_constant() => {
                let reply = command.execute(&mut Store::default(), &slices[1..]);
                let mut out = Vec::new();
                // These replies are the same in RESP2 and RESP3.
                reply.unwrap_or_else(Reply::from).write(Protocol::Two, &mut out);
                ReplyRecipe::Known(out)
            }
            _ if command.is_publish() => {
                self.messages.push((argv[1].clone(), argv[2].clone()));
                ReplyRecipe::Known(Reply::count(cluster.channels.receivers(&argv[1])).encoded(Protocol::Two))
            }
            // The sandbox turns this into a pop from a single key, so only record the groups.
            _ if is_blocking(command) && command.keys.last < 0 => {
                for group in groups.keys() {
                    _ = self.parts.entry(*group).or_default();
                }
                ReplyRecipe::Known(Vec::new())
            }
            _ if groups.len() <= 1 => {
                ReplyRecipe::Single(self.push(groups.first_key_value().map_or(1, |(group, _)| *group), argv.clone()))
            }
            "del" | "unlink" | "exists" | "touch" => {
                let one = |(group, keys): (GroupId, Strings)| self.push(group, [vec![argv[0].clone()], keys].concat());
                ReplyRecipe::Sum(groups.into_iter().map(one).collect())
            }
            "mget" => {
                let one = |key: &Vec<u8>| self.push(cluster.group_of_key(key), vec![argv[0].clone(), key.clone()]);
                ReplyRecipe::List(argv[1..].iter().map(one).collect())
            }
            "mset" | "msetnx" if is_alone || is(&argv[0], "mset") => {
                let is_new = is(&argv[0], "msetnx");
                // `MSET` is all-or-nothing.
                self.is_strict = true;
                for (group, pairs) in groups {
                    if is_new {
                        for key in pairs.iter().step_by(2) {
                            self.watch(group, key, 0);
                        }
                    }
                    self.push(group, [vec![b"mset".to_vec()], pairs].concat());
                }
                ReplyRecipe::Fixed(if is_new { ":1\r\n" } else { "+OK\r\n" })
            }
            _ => return Err(Error::CROSS_SLOT),
        };
        self.recipes.push(recipe);
        Ok(())
    }

    /// Adds a sandbox's writes. Their replies are discarded, and a failure aborts the transaction.
    pub(crate) fn add_writes(&mut self, cluster: &Cluster, commands: &[Strings]) -> Result<(), Error> {
        self.is_strict = true;
        for argv in commands {
            self.add(cluster, argv, false)?;
            self.recipes.pop();
        }
        Ok(())
    }

    /// Adds a sandbox's watched keys, messages and remaining writes.
    pub(super) fn add_effects(&mut self, cluster: &Cluster, effects: Effects) -> Result<(), Error> {
        for (key, version) in &effects.watched {
            self.watch(cluster.group_of_key(key), key, *version);
        }
        self.messages.extend(effects.messages);
        self.add_writes(cluster, &effects.commands)
    }

    /// Adds a reply that is known already.
    pub(crate) fn add_reply(&mut self, reply: Vec<u8>) {
        self.recipes.push(ReplyRecipe::Known(reply));
    }

    /// Appends the client's replies, without an array header.
    fn assemble(&self, replies: &[Vec<Vec<u8>>], out: &mut Vec<u8>) {
        let by_group: BTreeMap<GroupId, &Vec<Vec<u8>>> = self.parts.keys().copied().zip(replies).collect();
        let reply = |(group, at): &Position| {
            by_group.get(group).and_then(|replies| replies.get(*at)).map_or(&[][..], Vec::as_slice)
        };
        let integer = |position: &Position| {
            let text = reply(position).strip_prefix(b":").unwrap_or_default();
            crate::resp::number::integer(text.trim_ascii_end()).unwrap_or(0)
        };
        for recipe in &self.recipes {
            match recipe {
                ReplyRecipe::Single(position) => out.extend_from_slice(reply(position)),
                ReplyRecipe::Sum(positions) => {
                    write!(out, ":{}\r\n", positions.iter().map(integer).sum::<i64>())
                        .expect("writes to memory succeed");
                }
                ReplyRecipe::List(positions) => {
                    write!(out, "*{}\r\n", positions.len()).expect("writes to memory succeed");
                    for position in positions {
                        let list = reply(position);
                        out.extend_from_slice(list.strip_prefix(b"*1\r\n").unwrap_or(list));
                    }
                }
                ReplyRecipe::Known(reply) => out.extend_from_slice(reply),
                ReplyRecipe::Fixed(text) => out.extend_from_slice(text.as_bytes()),
            }
        }
    }
}

/// Commits entries to several groups concurrently.
async fn propose_all(cluster: &Arc<Cluster>, proposals: Vec<Proposal>) -> Vec<write::WriteResult> {
    join_all(proposals.into_iter().map(|(group, entry)| write::once(cluster, group, entry)).collect::<Vec<_>>()).await
}

/// Runs a transaction to its outcome. Stores the last failure of an entry in `why`.
async fn drive(
    cluster: &Arc<Cluster>,
    plan: &Plan,
    transaction: &mut Transaction,
    begin: Instant,
    why: &mut Option<Failure>,
) -> Outcome {
    loop {
        let proposals = transaction.proposals();
        if proposals.is_empty() {
            return Outcome::Done(Vec::new());
        }
        if !plan.is_holder {
            for (_, entry) in &proposals {
                if let Err(error) = write::wait_writable(cluster, entry, begin).await {
                    *why = Some(Failure::Rejected(error));
                    return transaction.give_up();
                }
            }
        }
        let results = propose_all(cluster, proposals).await;
        *why = results.iter().find_map(|result| result.as_ref().err()).cloned().or(why.take());
        let read = |result: &write::WriteResult| match result {
            Ok(result) => TxnResult::decode(result),
            Err(failure) => matches!(failure, Failure::Rejected(_)).then_some(TxnResult::Aborted),
        };
        let step = match &results[..] {
            [Err(Failure::Rejected(_))] => Step::Wait,
            all => transaction.on_results(all.iter().map(read).collect()),
        };
        match step {
            Step::Continue => {}
            Step::Wait if begin.elapsed() < TIMEOUT => cluster.runtime.sleep(LOCKED_PAUSE).await,
            Step::Wait => return transaction.give_up(),
            Step::End(outcome) => return outcome,
        }
    }
}

/// The result of [`execute`].
pub(crate) struct Execution {
    /// The client's reply; `None` if a watched key has changed.
    pub(crate) reply: Option<Vec<u8>>,
    /// Runs after the reply is sent.
    pub(crate) cleanup: Cleanup,
}

/// Executes a plan. The client's reply is an array if `is_multi`.
pub(crate) async fn execute(cluster: &Arc<Cluster>, plan: &Plan, is_multi: bool, protocol: Protocol) -> Execution {
    let begin = Instant::now();
    let mut why = None;
    let failed = |error: Error| Some(Reply::from(error).encoded(protocol));
    for attempt in 0.. {
        if begin.elapsed() >= TIMEOUT {
            break;
        }
        let id = TransactionId::from(random()) << 64 | TransactionId::from(random());
        let parts = plan.parts.iter().map(|(group, part)| (*group, part.clone())).collect();
        let mut transaction = Transaction::new(id, cluster.clock.transaction_ms(), parts, plan.is_strict, protocol);
        if attempt == 0 {
            transaction.stage();
        }
        let outcome = drive(cluster, plan, &mut transaction, begin, &mut why).await;
        let cleanup = transaction.cleanup(&outcome);
        let reply = match outcome {
            Outcome::Done(replies) => {
                let mut out = if is_multi { format!("*{}\r\n", plan.recipes.len()).into_bytes() } else { Vec::new() };
                plan.assemble(&replies, &mut out);
                for (channel, message) in plan.messages.iter().cloned() {
                    channels::publish(cluster, channel, message);
                }
                Some(out)
            }
            Outcome::Changed => None,
            Outcome::Failed(reply) => Some(reply),
            Outcome::Unknown => failed(match why {
                Some(failure @ Failure::Unknown(_)) => failure.into(),
                _ => Failure::Unknown("a group has not answered in time".into()).into(),
            }),
            Outcome::Aborted => {
                run_cleanup(cluster, cleanup).await;
                // A group whose time has jumped ahead rejects every transaction as expired, so catch up with its time.
                if attempt > 0 {
                    for group in plan.parts.keys() {
                        let times: Result<(u64, u64), _> = query_any(cluster, *group, Query::Times).await;
                        if let Ok((_, latest_ms)) = times {
                            cluster.clock.observe(latest_ms);
                        }
                    }
                }
                continue;
            }
        };
        return Execution { reply, cleanup };
    }
    let error = match why {
        Some(Failure::Rejected(error)) => error,
        Some(_) => Error::new("TRYAGAIN a group has not answered in time"),
        None => Error::new("TRYAGAIN another transaction has locked a key"),
    };
    Execution { reply: failed(error), cleanup: Cleanup::default() }
}

pub(crate) async fn run_cleanup(cluster: &Arc<Cluster>, mut cleanup: Cleanup) {
    while let Some(next) = cleanup.proposal() {
        let finishes = cleanup.finishes();
        let proposals = if finishes.len() > 1 { finishes } else { vec![next] };
        for result in propose_all(cluster, proposals).await {
            let result = result.inspect_err(|failure| {
                tracing::debug!(?failure, "transaction cleanup failed; the leaders will recover it")
            });
            cleanup.on_result(result.ok().and_then(|result| TxnResult::decode(&result)).as_ref());
        }
    }
}
