//! Commands whose keys lie in several groups: which group does what, and what the client reads in the end.

use std::collections::BTreeMap;
use std::io::Write;
use std::thread::sleep;
use std::time::{Duration, Instant};

use synod::GroupId;

use crate::command::{Command, Error, is};
use crate::connection::{LOCKED_PAUSE, slices};
use crate::ledger::Told;
use crate::others::{Others, is_not_done, unknown};
use crate::reply::{Protocol, Reply};
use crate::request::Words;
use crate::server::Shared;
use crate::slots::slot_of;
use crate::store::Store;
use crate::transaction::{Chores, Outcome, Part, Step, Transaction};

/// How long a transaction waits for keys that others have locked.
const PATIENCE: Duration = Duration::from_secs(5);

/// The place of a command among those of its group.
type Place = (GroupId, usize);

/// How a reply is made of those of the groups.
enum Answer {
    Whole(Place),
    Sum(Vec<Place>),
    /// Each of them is a list of one.
    List(Vec<Place>),
    Fixed(&'static str),
    /// No group is asked.
    Known(Vec<u8>),
}

/// What the groups have to do for a client's commands.
#[derive(Default)]
pub(crate) struct Plan {
    parts: BTreeMap<GroupId, Part>,
    answers: Vec<Answer>,
    /// One command that fails undoes all.
    is_strict: bool,
}

impl Plan {
    /// Whether a command may be part of a transaction.
    ///
    /// # Errors
    /// If not.
    pub(crate) fn check(shared: &Shared, command: &Command) -> Result<(), Error> {
        if command.name.starts_with("lock.") {
            return Err(Error::new("ERR locks are no part of transactions"));
        }
        if command.keys.first == 0 && !command.is_constant() && shared.groups() > 1 {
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

    /// Adds a command. Without a transaction around it, it `is_alone`.
    ///
    /// # Errors
    /// If it cannot be divided among groups.
    pub(crate) fn add(&mut self, shared: &Shared, words: &Words, is_alone: bool) -> Result<(), Error> {
        let slices = slices(words);
        let command = Command::of(&slices)?;
        Self::check(shared, command)?;
        self.is_strict |= is_alone;
        let mut groups = BTreeMap::<GroupId, Words>::new();
        for at in command.places_of(&slices) {
            let with_value = words[at..].iter().take(command.keys.step).cloned();
            groups.entry(shared.group_of(slot_of(&words[at]))).or_default().extend(with_value);
        }
        let answer = match command.name {
            _ if command.is_constant() => {
                let (reply, mut out) = (command.execute(&mut Store::default(), &slices[1..]), Vec::new());
                // Such replies are the same in both protocols.
                reply.unwrap_or_else(Reply::from).write(Protocol::Two, &mut out);
                Answer::Known(out)
            }
            _ if groups.len() <= 1 => {
                Answer::Whole(self.push(groups.first_key_value().map_or(1, |(group, _)| *group), words.clone()))
            }
            "del" | "unlink" | "exists" | "touch" => {
                let one = |(group, keys): (GroupId, Words)| self.push(group, [vec![words[0].clone()], keys].concat());
                Answer::Sum(groups.into_iter().map(one).collect())
            }
            "mget" => {
                let one = |key: &Vec<u8>| self.push(shared.group_of(slot_of(key)), vec![words[0].clone(), key.clone()]);
                Answer::List(words[1..].iter().map(one).collect())
            }
            "mset" | "msetnx" if is_alone || is(&words[0], "mset") => {
                let is_new = is(&words[0], "msetnx");
                // Its parts take effect together or not at all.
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

    /// Adds writes of a sandbox: the client does not read their replies, and one that fails undoes all.
    pub(crate) fn add_writes(&mut self, shared: &Shared, commands: &[Words]) -> Result<(), Error> {
        self.is_strict = true;
        commands.iter().try_for_each(|words| self.add(shared, words, false).map(|()| drop(self.answers.pop())))
    }

    /// Adds a reply that no group is asked for.
    pub(crate) fn add_reply(&mut self, reply: Vec<u8>) {
        self.answers.push(Answer::Known(reply));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The group that does everything, if there is only one.
    pub(crate) fn only_group(&self) -> Option<GroupId> {
        self.parts.first_key_value().filter(|_| self.parts.len() == 1).map(|(group, _)| *group)
    }

    /// Appends what the client reads, without the head of a list.
    fn answer(&self, replies: &[Vec<Vec<u8>>], out: &mut Vec<u8>) {
        let by_group: BTreeMap<GroupId, &Vec<Vec<u8>>> = self.parts.keys().copied().zip(replies).collect();
        let reply = |(group, at): &Place| by_group.get(group).and_then(|of| of.get(*at)).map_or(&[][..], Vec::as_slice);
        let whole = |place: &Place| {
            let text = reply(place).strip_prefix(b":").unwrap_or_default();
            crate::number::whole(text.trim_ascii_end()).unwrap_or(0)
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

/// Executes a plan, and appends what the client reads: for commands `together`, a list. Returns what remains to be done once the
/// client has it.
pub(crate) fn execute(
    shared: &Shared,
    others: &mut Others,
    plan: &Plan,
    together: bool,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Chores {
    let begin = Instant::now();
    let mut why = "TRYAGAIN another transaction has locked a key".to_owned();
    let mut is_first = true;
    while begin.elapsed() < PATIENCE {
        let id = shared.next_transaction();
        let parts = plan.parts.iter().map(|(group, part)| (*group, part.clone())).collect();
        let mut transaction = Transaction::new(id, shared.clock.transaction_ms(), parts, plan.is_strict, protocol);
        if std::mem::take(&mut is_first) {
            transaction.stage();
        }
        let outcome = loop {
            let step = match &transaction.proposals()[..] {
                [] => break Outcome::Done(Vec::new()),
                [(group, entry)] => match propose(shared, others, *group, entry) {
                    Ok(told) => transaction.told(vec![told]),
                    Err(error) => {
                        let step = if is_not_done(&error) { Step::Wait } else { transaction.told(vec![None]) };
                        why = error;
                        step
                    }
                },
                all => {
                    let read = |told: Result<Vec<u8>, String>| match told {
                        Ok(answer) => Told::decode(&answer),
                        Err(error) => {
                            why = error;
                            is_not_done(&why).then_some(Told::Aborted)
                        }
                    };
                    transaction.told(others.execute_all(shared, all).into_iter().map(read).collect())
                }
            };
            match step {
                Step::Go => {}
                Step::Wait if begin.elapsed() < PATIENCE => sleep(LOCKED_PAUSE),
                Step::Wait => break transaction.give_up(),
                Step::End(outcome) => break outcome,
            }
        };
        if outcome == Outcome::Aborted && !is_not_done(&why) {
            why = "TRYAGAIN a group has not answered in time".into();
        }
        let chores = transaction.chores(&outcome);
        match &outcome {
            Outcome::Done(replies) => {
                if together {
                    write!(out, "*{}\r\n", plan.answers.len()).expect("memory takes everything");
                }
                plan.answer(replies, out);
                return chores;
            }
            Outcome::Changed if together => Reply::NoList.write(protocol, out),
            Outcome::Changed => Reply::Whole(0).write(protocol, out),
            Outcome::Failed(reply) => out.extend_from_slice(reply),
            Outcome::Aborted => {
                do_chores(shared, others, chores);
                // A group whose time has jumped takes every transaction for late.
                shared.observe_times(plan.parts.keys().copied());
                continue;
            }
            Outcome::Unknown => {
                Reply::Error(if why.starts_with("ERR ") { why } else { unknown(&why) }).write(protocol, out);
            }
        }
        return chores;
    }
    Reply::Error(why).write(protocol, out);
    Chores::default()
}

fn propose(shared: &Shared, others: &mut Others, group: GroupId, entry: &[u8]) -> Result<Option<Told>, String> {
    others.execute(shared, shared.slots_of(group).start, group, entry).map(|answer| Told::decode(&answer))
}

pub(crate) fn do_chores(shared: &Shared, others: &mut Others, mut chores: Chores) {
    while let Some((group, entry)) = chores.proposal() {
        let finishes = chores.finishes();
        if finishes.len() > 1 {
            let done = others.execute_all(shared, &finishes).iter().take_while(|told| told.is_ok()).count();
            (0..done).for_each(|_| chores.told(Some(&Told::Done(Vec::new()))));
            if done > 0 {
                continue;
            }
        }
        let told = propose(shared, others, group, &entry).unwrap_or_else(|error| {
            tracing::debug!(group, error, "a transaction is left to others");
            None
        });
        chores.told(told.as_ref());
    }
}
