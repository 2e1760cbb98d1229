//! Cross-group commands: splits them among the groups, drives two-phase commit, and assembles the client's reply.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::join_all;
use synod::GroupId;

use super::requests::{Query, ask};
use super::transaction::{Chores, Outcome, Part, Proposal, Step, Transaction};
use super::write::{self, Failure};
use super::{Cluster, LOCKED_PAUSE, TIMEOUT, channels, random};
use crate::command::blocking::is_blocking;
use crate::command::{Command, is};
use crate::machine::two_phase::{Told, TransactionId};
use crate::resp::Error;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::{Words, slices};
use crate::script::sandbox::Effects;
use crate::store::Store;

/// A group, and the index of a command in that group's part.
type Place = (GroupId, usize);

/// How to assemble a command's reply from the groups' replies.
enum Answer {
    Whole(Place),
    Sum(Vec<Place>),
    /// Concatenates one-element arrays.
    List(Vec<Place>),
    Fixed(&'static str),
    /// A reply that is known without any group.
    Known(Vec<u8>),
}

/// A client's commands, split into one part per group.
#[derive(Default)]
pub(crate) struct Plan {
    parts: BTreeMap<GroupId, Part>,
    answers: Vec<Answer>,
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
    pub(crate) fn of(cluster: &Cluster, commands: &[Words], watched: &[(Vec<u8>, u64)]) -> Result<Self, Error> {
        let mut plan = Self::default();
        watched.iter().for_each(|(key, version)| plan.watch(cluster.group_of_key(key), key, *version));
        commands.iter().try_for_each(|words| plan.add(cluster, words, false)).map(|()| plan)
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.parts.keys().copied().collect()
    }

    pub(crate) fn has_messages(&self) -> bool {
        !self.messages.is_empty()
    }

    /// Whether the plan has unlogged commands, so that only [its effects](super::runner::execute_together) can be
    /// logged.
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

    fn push(&mut self, group: GroupId, words: Words) -> Place {
        let commands = &mut self.parts.entry(group).or_default().commands;
        commands.push(words);
        (group, commands.len() - 1)
    }

    /// Adds a command, or fails if it cannot be split among groups. `is_alone` means outside `MULTI`.
    pub(crate) fn add(&mut self, cluster: &Cluster, words: &Words, is_alone: bool) -> Result<(), Error> {
        let slices = slices(words);
        let command = Command::for_client(&slices)?;
        Self::check(cluster, command)?;
        self.is_strict |= is_alone;
        self.needs_sandbox |= command.is_unlogged() && !command.is_publish();
        let mut groups = BTreeMap::<GroupId, Words>::new();
        for at in command.places_of(&slices) {
            let with_value = words[at..].iter().take(command.keys.step).cloned();
            groups.entry(cluster.group_of_key(&words[at])).or_default().extend(with_value);
        }
        let answer = match command.name {
            _ if command.is_constant() => {
                let (reply, mut out) = (command.execute(&mut Store::default(), &slices[1..]), Vec::new());
                // These replies are the same in RESP2 and RESP3.
                reply.unwrap_or_else(Reply::from).write(Protocol::Two, &mut out);
                Answer::Known(out)
            }
            _ if command.is_publish() => {
                self.messages.push((words[1].clone(), words[2].clone()));
                Answer::Known(Reply::count(cluster.channels.receivers(&words[1])).encoded(Protocol::Two))
            }
            // The sandbox turns this into a pop from a single key, so only record the groups.
            _ if is_blocking(command) && command.keys.last < 0 => {
                groups.keys().for_each(|group| _ = self.parts.entry(*group).or_default());
                Answer::Known(Vec::new())
            }
            _ if groups.len() <= 1 => {
                Answer::Whole(self.push(groups.first_key_value().map_or(1, |(group, _)| *group), words.clone()))
            }
            "del" | "unlink" | "exists" | "touch" => {
                let one = |(group, keys): (GroupId, Words)| self.push(group, [vec![words[0].clone()], keys].concat());
                Answer::Sum(groups.into_iter().map(one).collect())
            }
            "mget" => {
                let one = |key: &Vec<u8>| self.push(cluster.group_of_key(key), vec![words[0].clone(), key.clone()]);
                Answer::List(words[1..].iter().map(one).collect())
            }
            "mset" | "msetnx" if is_alone || is(&words[0], "mset") => {
                let is_new = is(&words[0], "msetnx");
                // `MSET` is all-or-nothing.
                self.is_strict = true;
                for (group, pairs) in groups {
                    if is_new {
                        pairs.iter().step_by(2).for_each(|key| self.watch(group, key, 0));
                    }
                    self.push(group, [vec![b"mset".to_vec()], pairs].concat());
                }
                Answer::Fixed(if is_new { ":1\r\n" } else { "+OK\r\n" })
            }
            _ => return Err(Error::CROSS_SLOT),
        };
        self.answers.push(answer);
        Ok(())
    }

    /// Adds a sandbox's writes. Their replies are discarded, and a failure aborts the transaction.
    pub(crate) fn add_writes(&mut self, cluster: &Cluster, commands: &[Words]) -> Result<(), Error> {
        self.is_strict = true;
        commands.iter().try_for_each(|words| self.add(cluster, words, false).map(|()| drop(self.answers.pop())))
    }

    /// Adds a sandbox's watched keys, messages and remaining writes.
    pub(super) fn add_effects(&mut self, cluster: &Cluster, effects: Effects) -> Result<(), Error> {
        effects.watched.iter().for_each(|(key, version)| self.watch(cluster.group_of_key(key), key, *version));
        self.messages.extend(effects.messages);
        self.add_writes(cluster, &effects.commands)
    }

    /// Adds a reply that is known already.
    pub(crate) fn add_reply(&mut self, reply: Vec<u8>) {
        self.answers.push(Answer::Known(reply));
    }

    /// Appends the client's replies, without an array header.
    fn answer(&self, replies: &[Vec<Vec<u8>>], out: &mut Vec<u8>) {
        let by_group: BTreeMap<GroupId, &Vec<Vec<u8>>> = self.parts.keys().copied().zip(replies).collect();
        let reply = |(group, at): &Place| by_group.get(group).and_then(|of| of.get(*at)).map_or(&[][..], Vec::as_slice);
        let whole = |place: &Place| {
            let text = reply(place).strip_prefix(b":").unwrap_or_default();
            crate::resp::number::whole(text.trim_ascii_end()).unwrap_or(0)
        };
        for answer in &self.answers {
            match answer {
                Answer::Whole(place) => out.extend_from_slice(reply(place)),
                Answer::Sum(places) => {
                    write!(out, ":{}\r\n", places.iter().map(whole).sum::<i64>()).expect("memory takes everything");
                }
                Answer::List(places) => {
                    write!(out, "*{}\r\n", places.len()).expect("memory takes everything");
                    for place in places {
                        let list = reply(place);
                        out.extend_from_slice(list.strip_prefix(b"*1\r\n").unwrap_or(list));
                    }
                }
                Answer::Known(reply) => out.extend_from_slice(reply),
                Answer::Fixed(text) => out.extend_from_slice(text.as_bytes()),
            }
        }
    }
}

/// Commits entries to several groups concurrently.
async fn propose_all(cluster: &Arc<Cluster>, proposals: Vec<Proposal>) -> Vec<write::Answer> {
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
        for (_, entry) in proposals.iter().filter(|_| !plan.is_holder) {
            if let Err(error) = write::wait_turn(cluster, entry, begin).await {
                *why = Some(Failure::Rejected(error));
                return transaction.give_up();
            }
        }
        let answers = propose_all(cluster, proposals).await;
        *why = answers.iter().find_map(|answer| answer.as_ref().err()).cloned().or(why.take());
        let read = |answer: &write::Answer| match answer {
            Ok(answer) => Told::decode(answer),
            Err(failure) => matches!(failure, Failure::Rejected(_)).then_some(Told::Aborted),
        };
        let step = match &answers[..] {
            [Err(Failure::Rejected(_))] => Step::Wait,
            all => transaction.told(all.iter().map(read).collect()),
        };
        match step {
            Step::Go => {}
            Step::Wait if begin.elapsed() < TIMEOUT => cluster.waits.sleep(LOCKED_PAUSE).await,
            Step::Wait => return transaction.give_up(),
            Step::End(outcome) => return outcome,
        }
    }
}

/// Executes a plan. Returns the client's reply (an array if `is_multi`; `None` if a watched key has changed), and the
/// cleanup to run after the reply is sent.
pub(crate) async fn execute(
    cluster: &Arc<Cluster>,
    plan: &Plan,
    together: bool,
    protocol: Protocol,
) -> (Option<Vec<u8>>, Chores) {
    let (begin, mut why) = (Instant::now(), None);
    let failed = |error: Error| Some(Reply::from(error).encoded(protocol));
    for attempt in (0..).take_while(|_| begin.elapsed() < TIMEOUT) {
        let id = TransactionId::from(random()) << 64 | TransactionId::from(random());
        let parts = plan.parts.iter().map(|(group, part)| (*group, part.clone())).collect();
        let mut transaction = Transaction::new(id, cluster.clock.transaction_ms(), parts, plan.is_strict, protocol);
        if attempt == 0 {
            transaction.stage();
        }
        let outcome = drive(cluster, plan, &mut transaction, begin, &mut why).await;
        let chores = transaction.chores(&outcome);
        let reply = match outcome {
            Outcome::Done(replies) => {
                let mut out = if together { format!("*{}\r\n", plan.answers.len()).into_bytes() } else { Vec::new() };
                plan.answer(&replies, &mut out);
                plan.messages
                    .iter()
                    .cloned()
                    .for_each(|(channel, message)| _ = channels::publish(cluster, channel, message));
                Some(out)
            }
            Outcome::Changed => None,
            Outcome::Failed(reply) => Some(reply),
            Outcome::Unknown => failed(match why {
                Some(failure @ Failure::Unknown(_)) => failure.into(),
                _ => Failure::Unknown("a group has not answered in time".into()).into(),
            }),
            Outcome::Aborted => {
                do_chores(cluster, chores).await;
                // A group whose time has jumped ahead rejects every transaction as expired, so catch up with its time.
                for group in plan.parts.keys().filter(|_| attempt > 0) {
                    let times: Result<(u64, u64), _> = ask(cluster, *group, Query::Times).await;
                    times.into_iter().for_each(|(_, latest_ms)| cluster.clock.observe(latest_ms));
                }
                continue;
            }
        };
        return (reply, chores);
    }
    let error = match why {
        Some(Failure::Rejected(error)) => error,
        Some(_) => Error::new("TRYAGAIN a group has not answered in time"),
        None => Error::new("TRYAGAIN another transaction has locked a key"),
    };
    (failed(error), Chores::default())
}

pub(crate) async fn do_chores(cluster: &Arc<Cluster>, mut chores: Chores) {
    while let Some(next) = chores.proposal() {
        let proposals = Some(chores.finishes()).filter(|finishes| finishes.len() > 1).unwrap_or_else(|| vec![next]);
        for answer in propose_all(cluster, proposals).await {
            let answer = answer.inspect_err(|failure| tracing::debug!(?failure, "a transaction is left to others"));
            chores.told(answer.ok().and_then(|answer| Told::decode(&answer)).as_ref());
        }
    }
}
