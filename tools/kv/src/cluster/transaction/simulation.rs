//! Simulates cross-group transactions with lost responses, delayed or lost entries, coordinators that fail at any step,
//! group restarts, and recovery that races with a live coordinator.
//!
//! Runs are deterministic for a given seed.

use std::collections::{BTreeMap, BTreeSet};

use synod::StateMachine;

use super::*;
use crate::resp::reply::Reply;

const GROUPS: GroupId = 3;
const CLIENTS: u64 = 5;
const TRANSACTIONS: u64 = 60;
/// The sum of all balances.
const TOTAL: i64 = 300;

/// Injected bugs that the checks must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    None,
    /// Apparently abandoned locks are released without asking the home.
    HomeIsNotAsked,
    /// The home deletes its record before all participants have finished.
    HomeForgetsEarly,
    /// A part whose outcome is unknown is proposed again.
    PreparedTwice,
    /// Watched keys are not checked.
    NothingIsWatched,
    /// The home may commit a transaction that it has aborted.
    AbortsAreForgotten,
    /// The home commits a staged transaction without probing the participants.
    NobodyIsProbed,
    /// The home aborts a staged transaction, though the client may have its reply.
    StagedIsAborted,
    /// Staged parts are finished before the home has decided.
    DecidedLate,
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_F42D_4C95_7F2D).wrapping_add(0x1405_7B7E_F767_814F);
        (self.0 >> 33) % end
    }

    fn is(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

struct World {
    random: Random,
    groups: BTreeMap<GroupId, Machine>,
    index: u64,
    now_ms: u64,
    /// Entries that are chosen after their proposer has stopped waiting.
    late: Vec<Proposal>,
    flaw: Flaw,
}

enum Work {
    Nothing,
    /// A transaction, its operation, and the responses so far to its entries in flight.
    Transaction(Transaction, Operation, BTreeMap<usize, Option<TxnResult>>),
    Cleanup(Cleanup),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    /// Reads all balances.
    Sum,
    Transfer,
    /// Withdraws the combined balance of two accounts from one of them.
    Withdrawal,
}

fn argv(line: &str) -> Strings {
    line.split(' ').map(|word| word.as_bytes().to_vec()).collect()
}

/// Parses a balance from a reply.
fn parse_balance(reply: &[u8]) -> i64 {
    std::str::from_utf8(reply).unwrap().lines().nth(1).unwrap().parse().unwrap()
}

impl World {
    fn new(seed: u64, flaw: Flaw) -> Self {
        let groups = (1..=GROUPS).map(|group| (group, Machine::new(usize::MAX))).collect();
        let mut world = Self { random: Random(seed), groups, index: 0, now_ms: 1, late: Vec::new(), flaw };
        for group in 1..=GROUPS {
            world.command(group, &format!("set a{group} {}", TOTAL / GROUPS as i64));
            world.command(group, &format!("set w{group} 3"));
        }
        world
    }

    fn command(&mut self, group: GroupId, line: &str) {
        let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.apply(group, Machine::entry(&argv, Protocol::Two));
    }

    /// Applies the next entry of a group's log.
    fn apply(&mut self, group: GroupId, entry: Vec<u8>) -> Option<TxnResult> {
        self.index += 1;
        let entry = Machine::at(entry, self.now_ms);
        TxnResult::decode(&self.groups.get_mut(&group).unwrap().execute(self.index, &entry).expect("it is an entry"))
    }

    /// An account's balance, unless it is locked. The last digit of its name is its group.
    fn balance(&self, name: &str) -> Option<i64> {
        match self.read(name[1..].parse().unwrap(), &format!("get {name}")) {
            Reply::Bytes(text) => std::str::from_utf8(&text).ok()?.parse().ok(),
            _ => None,
        }
    }

    fn read(&self, group: GroupId, line: &str) -> Reply {
        let argv = argv(line);
        self.groups[&group].read(&argv.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    /// Proposes an entry. The response may be lost, and the entry may be lost or delayed.
    fn propose(&mut self, (group, entry): Proposal) -> Option<TxnResult> {
        match self.random.below(40) {
            0 => None,
            1 => {
                self.late.push((group, entry));
                None
            }
            2 => {
                self.apply(group, entry);
                None
            }
            _ => self.apply(group, entry),
        }
    }

    /// Advances time, delivers delayed entries, and restarts groups.
    fn happen(&mut self) {
        self.now_ms += if self.random.is(1) { 50_000 } else { 10 };
        if !self.late.is_empty() && self.random.is(10) {
            let (group, entry) = self.late.swap_remove(0);
            self.apply(group, entry);
        }
        if self.random.is(2) {
            let group = 1 + self.random.below(GROUPS);
            let mut bytes = Vec::new();
            self.groups.get_mut(&group).unwrap().checkpoint().unwrap().write(&mut bytes).unwrap();
            let mut again = Machine::new(usize::MAX);
            again.restore(self.index, &mut &bytes[..]).unwrap();
            self.groups.insert(group, again);
        }
    }

    fn begin(&mut self, id: TransactionId) -> (Transaction, Operation) {
        let mut parts = BTreeMap::<GroupId, Part>::new();
        let from = 1 + self.random.below(GROUPS);
        let to = 1 + self.random.below(GROUPS);
        let operation = match self.random.below(3) {
            0 => {
                for group in 1..=GROUPS {
                    parts.entry(group).or_default().commands.push(argv(&format!("get a{group}")));
                }
                Operation::Sum
            }
            1 => {
                for line in [format!("{from} decrby a{from} 7"), format!("{to} incrby a{to} 7")] {
                    let (group, line) = line.split_once(' ').unwrap();
                    parts.entry(group.parse().unwrap()).or_default().commands.push(argv(line));
                }
                Operation::Transfer
            }
            _ => {
                let mut sum = 0;
                for group in 1..=2 {
                    let name = format!("w{group}");
                    sum += self.balance(&name).unwrap_or(-100);
                    let watched = (name.clone().into_bytes(), self.groups[&group].version(name.as_bytes()));
                    let part = parts.entry(group).or_default();
                    part.watched.extend((self.flaw != Flaw::NothingIsWatched).then_some(watched));
                }
                let from = 1 + from % 2;
                if sum >= 1 {
                    parts.entry(from).or_default().commands.push(argv(&format!("decr w{from}")));
                }
                Operation::Withdrawal
            }
        };
        for (group, part) in &mut parts {
            part.commands.push(argv(&format!("rpush seen{group} {id}")));
        }
        let mut transaction = Transaction::new(id, self.now_ms, parts.into_iter().collect(), true, Protocol::Two);
        // Under this contention most tries are second ones, which take the groups in order.
        if self.random.is(25) {
            transaction.stage();
        }
        (transaction, operation)
    }

    /// Picks recovery work for an unfinished transaction in a group.
    fn look_after(&mut self, group: GroupId) -> Option<Cleanup> {
        let mut all = Cleanup::of(group, &self.groups[&group].txns);
        let at = self.random.below(all.len().max(1) as u64) as usize;
        let mut cleanup = (at < all.len()).then(|| all.swap_remove(at))?;
        if self.flaw == Flaw::HomeIsNotAsked && cleanup.steps[0].1 == Action::Resolve {
            cleanup.steps = [(group, Action::Finish { is_committed: false })].into();
        }
        if matches!(self.flaw, Flaw::NobodyIsProbed | Flaw::StagedIsAborted) && cleanup.steps[0].1 == Action::Probe {
            cleanup.steps = [(group, Action::Decide { is_committed: self.flaw == Flaw::NobodyIsProbed })].into();
        }
        Some(cleanup)
    }

    fn step(&mut self, work: Work, ends: &mut BTreeMap<TransactionId, Outcome>) -> Result<Work, String> {
        match work {
            Work::Nothing => Ok(Work::Nothing),
            Work::Cleanup(mut cleanup) => {
                if let count @ 2.. = cleanup.finishes().len() {
                    cleanup.steps.swap(0, self.random.below(count as u64) as usize);
                }
                let Some(next) = cleanup.proposal() else { return Ok(Work::Nothing) };
                let result = self.propose(next);
                cleanup.on_result(result.as_ref());
                Ok(Work::Cleanup(cleanup))
            }
            Work::Transaction(mut transaction, operation, mut results) => {
                if self.random.is(3) {
                    // The entry is refused.
                    return Ok(Work::Transaction(transaction, operation, results));
                }
                // Entries that are proposed together arrive in any order, with anything in between.
                let mut open: Vec<_> = transaction
                    .proposals()
                    .into_iter()
                    .enumerate()
                    .filter(|(at, _)| !results.contains_key(at))
                    .collect();
                let (at, proposal) = open.swap_remove(self.random.below(open.len() as u64) as usize);
                let mut result = self.propose(proposal.clone());
                if result.is_none() && self.flaw == Flaw::PreparedTwice {
                    result = self.propose(proposal);
                }
                results.insert(at, result);
                if !open.is_empty() {
                    return Ok(Work::Transaction(transaction, operation, results));
                }
                let outcome = match transaction.on_results(results.into_values().collect()) {
                    Step::End(outcome) => outcome,
                    Step::Wait if self.random.is(5) => transaction.give_up(),
                    _ => return Ok(Work::Transaction(transaction, operation, BTreeMap::new())),
                };
                if let (Outcome::Done(replies), Operation::Sum) = (&outcome, operation) {
                    let sum: i64 = replies.iter().map(|of_group| parse_balance(&of_group[0])).sum();
                    if sum != TOTAL {
                        return Err(format!("{sum} are in all accounts together"));
                    }
                }
                let mut cleanup = transaction.cleanup(&outcome);
                if self.flaw == Flaw::HomeForgetsEarly {
                    cleanup.steps.make_contiguous().reverse();
                }
                if self.flaw == Flaw::DecidedLate && transaction.is_staged && cleanup.steps.len() > 1 {
                    cleanup.steps.swap(0, 1);
                }
                ends.insert(transaction.id, outcome);
                Ok(Work::Cleanup(cleanup))
            }
        }
    }

    /// Which transactions each group has seen, in order.
    fn seen(&self) -> Vec<Vec<TransactionId>> {
        let of_group = |group| match self.read(group, &format!("lrange seen{group} 0 -1")) {
            Reply::List(ids) => ids
                .iter()
                .map(|id| match id {
                    Reply::Bytes(id) => std::str::from_utf8(id).unwrap().parse().unwrap(),
                    other => panic!("{other:?}"),
                })
                .collect(),
            other => panic!("{other:?}"),
        };
        (1..=GROUPS).map(of_group).collect()
    }
}

/// Whether these orders are consistent with one total order.
fn have_common_order(orders: &[Vec<TransactionId>]) -> bool {
    let mut fronts: Vec<&[TransactionId]> = orders.iter().map(Vec::as_slice).collect();
    loop {
        fronts.retain(|front| !front.is_empty());
        if fronts.is_empty() {
            return true;
        }
        // One that comes first wherever it still is.
        let first = fronts.iter().map(|front| front[0]).find(|id| fronts.iter().all(|front| !front[1..].contains(id)));
        let Some(first) = first else { return false };
        for front in fronts.iter_mut().filter(|front| front[0] == first) {
            *front = &front[1..];
        }
    }
}

fn run(seed: u64, flaw: Flaw) -> Result<usize, String> {
    let mut world = World::new(seed, flaw);
    let mut clients: Vec<Work> = (0..CLIENTS).map(|_| Work::Nothing).collect();
    let mut next = 1;
    let mut ends = BTreeMap::new();
    let mut groups_of = BTreeMap::new();
    while next <= TransactionId::from(TRANSACTIONS) || clients.iter().any(|work| !matches!(work, Work::Nothing)) {
        world.happen();
        let at = world.random.below(CLIENTS) as usize;
        let mut work = std::mem::replace(&mut clients[at], Work::Nothing);
        if world.random.is(2) {
            // This client is gone for ever.
            continue;
        }
        if matches!(work, Work::Nothing) {
            let group = 1 + world.random.below(GROUPS);
            work = match world.look_after(group).filter(|_| world.random.is(30)) {
                Some(cleanup) => Work::Cleanup(cleanup),
                None if next <= TransactionId::from(TRANSACTIONS) => {
                    let (transaction, operation) = world.begin(next);
                    groups_of.insert(next, transaction.parts.iter().map(|(group, _)| *group).collect::<BTreeSet<_>>());
                    next += 1;
                    Work::Transaction(transaction, operation, BTreeMap::new())
                }
                None => Work::Nothing,
            };
        }
        if flaw == Flaw::AbortsAreForgotten {
            for machine in world.groups.values_mut() {
                machine.txns.decided.retain(|_, of| !matches!(of, Decision::Aborted { .. }));
            }
        }
        clients[at] = world.step(work, &mut ends)?;
    }
    // Whatever is late arrives now, and others clean up: then nothing is left.
    for (group, entry) in std::mem::take(&mut world.late) {
        world.apply(group, entry);
    }
    for _ in 0..100 {
        for group in 1..=GROUPS {
            if let Some(mut cleanup) = world.look_after(group) {
                while let Some((group, entry)) = cleanup.proposal() {
                    cleanup.on_result(world.apply(group, entry).as_ref());
                }
            }
        }
    }
    if world.groups.values().any(|machine| machine.txns.has_locks()) {
        return Err("keys stay locked".into());
    }
    let seen = world.seen();
    for (id, groups) in &groups_of {
        let times: Vec<usize> =
            groups.iter().map(|group| seen[*group as usize - 1].iter().filter(|of| *of == id).count()).collect();
        let fits = match ends.get(id) {
            Some(Outcome::Done(_)) => times.iter().all(|times| *times == 1),
            Some(Outcome::Unknown) | None => times.iter().all(|of| *of == times[0] && *of <= 1),
            Some(_) => times.iter().all(|times| *times == 0),
        };
        if !fits {
            return Err(format!("{id} took effect {times:?} times in its groups, and was told {:?}", ends.get(id)));
        }
    }
    if !have_common_order(&seen) {
        return Err("groups have seen transactions in orders that do not agree".into());
    }
    let total: i64 = (1..=GROUPS).filter_map(|group| world.balance(&format!("a{group}"))).sum();
    let left: i64 = (1..=2).filter_map(|group| world.balance(&format!("w{group}"))).sum();
    if total != TOTAL || left < 0 {
        return Err(format!("at the end {total} are in all accounts together, and {left} in the two"));
    }
    Ok(ends.values().filter(|end| matches!(end, Outcome::Done(_))).count())
}

#[test]
fn transactions_take_effect_everywhere_or_nowhere_in_one_order() {
    let mut done = 0;
    for seed in 0..300 {
        done += run(seed, Flaw::None).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
    assert!(done > 300 * TRANSACTIONS as usize / 4, "only {done} took effect");
}

#[test]
fn the_checks_find_planted_bugs() {
    for flaw in [
        Flaw::NothingIsWatched,
        Flaw::HomeIsNotAsked,
        Flaw::HomeForgetsEarly,
        Flaw::PreparedTwice,
        Flaw::AbortsAreForgotten,
        Flaw::NobodyIsProbed,
        Flaw::StagedIsAborted,
        Flaw::DecidedLate,
    ] {
        let found = (0..2000).find_map(|seed| run(seed, flaw).err());
        assert!(found.is_some(), "{flaw:?}");
    }
}
