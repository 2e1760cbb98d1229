//! The workloads and checks of the simulated clients and servers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use synod::{Consistency, GroupId};
use synod_sim::check::porcupine::{Event, Kind, Operation};

use super::{Flaw, GROUPS, NOW_MS, World, hear, sleep};
use crate::cluster::transaction::{Cleanup, Outcome, Part, Step, Transaction};
use crate::lua::Script;
use crate::machine::Machine;
use crate::machine::dedup::RequestIds;
use crate::machine::two_phase::TxnResult;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::strings::Strings;
use crate::resp::strings::slices;
use crate::script::interpreter;
use crate::script::running::Limit;
use crate::script::sandbox::{Sandbox, is_committed};
use crate::store::locks::{LeaseTimers, usable_ms};

const LEASE_MS: u64 = 400;

/// What the clients have seen.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) wrong: Vec<String>,
    pub(super) register: Vec<Event>,
    /// When each kind of work last succeeded.
    pub(super) last_ms: BTreeMap<&'static str, u64>,
    pub(super) queue: super::queue::Jobs,
    /// The last lock holder's token, and until when it relies on its lease.
    holder: (i64, u64),
    /// The counter values that scripts have returned.
    counted: BTreeSet<i64>,
}

pub(super) fn argv(line: &str) -> Strings {
    line.split(' ').map(Vec::from).collect()
}

pub(super) fn entry(line: &str) -> Vec<u8> {
    Machine::entry(&slices(&argv(line)), Protocol::Two)
}

/// The first number in a reply.
fn number(reply: &Reply) -> Option<i64> {
    match reply {
        Reply::Whole(number) => Some(*number),
        Reply::Bytes(text) => crate::resp::number::integer(text),
        Reply::List(list) => number(list.first()?),
        _ => None,
    }
}

impl World {
    pub(super) fn check(&self, work: &'static str, holds: bool) {
        let mut seen = self.seen.borrow_mut();
        seen.last_ms.insert(work, NOW_MS.get());
        seen.wrong.extend((!holds).then(|| format!("the {work} at {} ms", NOW_MS.get())));
    }

    /// Retries a command until it gets a reply.
    pub(super) async fn commit(&self, request_ids: &RequestIds, group: GroupId, mut entry: Vec<u8>) -> Vec<u8> {
        let request_id = request_ids.next(group);
        if self.flaw != Flaw::NoRequestIds {
            Machine::add_request_id(&mut entry, request_id);
        }
        loop {
            if let Some(answer) = hear(self.send(group, &entry)).await {
                request_ids.acknowledge(group, request_id.number);
                return answer;
            }
        }
    }

    pub(super) async fn execute(&self, request_ids: &RequestIds, group: GroupId, line: &str) -> Option<i64> {
        number(&Reply::read(&self.commit(request_ids, group, entry(line)).await)?.0)
    }

    /// One of two clients that increment a counter with a script, on any node. Each value must occur exactly once.
    pub(super) async fn script(&self, client: u32) {
        let request_ids = RequestIds::new(300 + u64::from(client));
        let text = b"local n = (redis.call('get', KEYS[1]) or 0) + 1 redis.call('set', KEYS[1], n) return n";
        loop {
            sleep(self.below(150)).await;
            let at = self.any_replica(1);
            let take = |machine: &Machine| machine.snapshot(vec![b"s".into()]);
            let Some(Some(snapshot)) = hear(self.look(at, 1, Consistency::Linearizable, take)).await else { continue };
            let mut sandbox = Sandbox::new(vec![snapshot], 1000 * self.time_at(at).unwrap_or(0), self.below(u64::MAX));
            let script = Script { text, keys: &[b"s"], args: &[] };
            let count = number(&interpreter::run(&mut sandbox, script, &Limit::new(Duration::MAX)).unwrap()).unwrap();
            let mut effects = sandbox.finish();
            effects.watched.retain(|_| self.flaw != Flaw::BlindScripts);
            sleep(self.below(20)).await;
            if is_committed(&self.commit(&request_ids, 1, effects.entry()).await).unwrap() {
                let is_new = self.seen.borrow_mut().counted.insert(count);
                // The other client may still wait for its answer.
                let most = self.seen.borrow().counted.len() as i64 + 1;
                self.check("script", is_new && count <= most);
            }
        }
    }

    pub(super) async fn count(&self) {
        let request_ids = RequestIds::new(100);
        for count in 1..=i64::MAX {
            self.check("counter", self.execute(&request_ids, 2, "incr n").await == Some(count));
            sleep(self.below(30)).await;
        }
    }

    pub(super) async fn register(&self, client: u32) {
        let request_ids = RequestIds::new(client.into());
        let consistency = if self.flaw == Flaw::StaleReads { Consistency::Stale } else { Consistency::Linearizable };
        let event = |kind, operation| Event { process: client.into(), kind, operation };
        let record = |kind, operation| self.seen.borrow_mut().register.push(event(kind, operation));
        for value in (client..).step_by(2) {
            record(Kind::Invoke, Operation::Write(value));
            self.execute(&request_ids, 1, &format!("set r {value}")).await;
            record(Kind::Ok, Operation::Write(value));
            sleep(self.below(150)).await;
            record(Kind::Invoke, Operation::Read(None));
            let read = loop {
                if let Some(read) =
                    hear(self.look(self.any_replica(1), 1, consistency, |machine| machine.read(&[b"get", b"r"]))).await
                {
                    break number(&read).map(|value| value as u32);
                }
            };
            record(Kind::Ok, Operation::Read(read));
            self.check("register", read.is_some());
        }
    }

    /// Transfers money among initially empty accounts, and reads all balances in the same transaction.
    pub(super) async fn bank(&self) {
        loop {
            sleep(self.below(100)).await;
            let from = 1 + self.below(GROUPS);
            let part = |group| {
                let amount = if group == from { 1 - GROUPS as i64 } else { 1 };
                (group, Part { commands: vec![argv(&format!("incrby account {amount}"))], watched: Vec::new() })
            };
            let (parts, mut replies): (Vec<_>, _) = ((1..=GROUPS).map(part).collect(), Vec::new());
            for parts in parts.chunks(if self.flaw == Flaw::PartsAlone { 1 } else { parts.len() }) {
                if let Outcome::Done(done) = self.transact(parts.to_vec()).await {
                    replies.extend(done.concat());
                }
            }
            let sum: Option<i64> = replies.iter().map(|reply| number(&Reply::read(reply)?.0)).sum();
            if !replies.is_empty() {
                self.check("accounts", sum == Some(0));
            }
        }
    }

    pub(super) async fn transact(&self, parts: Vec<(GroupId, Part)>) -> Outcome {
        let mut transaction =
            Transaction::new(self.below(u64::MAX).into(), self.transaction_ms(), parts, true, Protocol::Two);
        if self.below(3) > 0 {
            transaction.stage();
        }
        let outcome = loop {
            let sent: Vec<_> = transaction.proposals().iter().map(|(group, entry)| self.send(*group, entry)).collect();
            let mut results = Vec::new();
            for sent in sent {
                results.push(hear(sent).await.and_then(|answer| TxnResult::decode(&answer)));
            }
            match transaction.on_results(results) {
                Step::End(outcome) => break outcome,
                Step::Wait => sleep(20).await,
                Step::Continue => {}
            }
        };
        // Now and then its server is lost here.
        if self.below(10) > 0 {
            self.run_cleanup(transaction.cleanup(&outcome)).await;
        }
        outcome
    }

    async fn run_cleanup(&self, mut cleanup: Cleanup) {
        while let Some((group, entry)) = cleanup.proposal() {
            cleanup
                .on_result(hear(self.send(group, &entry)).await.and_then(|answer| TxnResult::decode(&answer)).as_ref());
        }
    }

    /// Acquires a lock repeatedly, and never releases it.
    pub(super) async fn lock(&self, client: u32) {
        let request_ids = RequestIds::new(client.into());
        for turn in 0..=u64::MAX {
            let until_ms = NOW_MS.get() + usable_ms(LEASE_MS);
            let token =
                self.execute(&request_ids, 3, &format!("lock.take l {client}-{turn} {LEASE_MS} nowait")).await.unwrap();
            if token > 0 && NOW_MS.get() < until_ms {
                let before = std::mem::replace(&mut self.seen.borrow_mut().holder, (token, until_ms));
                self.check("lock", before.0 < token && before.1 <= NOW_MS.get());
            }
            sleep(self.below(100)).await;
        }
    }

    /// A leader's maintenance of a group, but without a grace period for transactions in progress.
    pub(super) async fn look_after(&self, at: usize, group: GroupId) {
        let mut timers = LeaseTimers::default();
        let speed = if self.flaw == Flaw::ShortLeases { 4 } else { 1 };
        loop {
            sleep(100).await;
            if self.flaw != Flaw::WaitersStay {
                let now_ms = NOW_MS.get();
                self.look(at, group, Consistency::Stale, move |machine| machine.sweep(now_ms));
            }
            if !self.shards.borrow().leads_in(group, at) {
                timers = LeaseTimers::default();
                continue;
            }
            let look = move |machine: &Machine| (Cleanup::of(group, &machine.txns), machine.leases(), machine.times());
            let Some((cleanup, leases, times)) = hear(self.look(at, group, Consistency::Stale, look)).await else {
                continue;
            };
            self.look_after_time(at, group, times);
            for (_, claim) in timers.expired(leases, speed * NOW_MS.get()) {
                self.send(group, &entry(&format!("lock.end l {} {}", claim.owner.escape_ascii(), claim.renewed)));
            }
            for cleanup in cleanup {
                self.run_cleanup(cleanup).await;
            }
        }
    }
}
