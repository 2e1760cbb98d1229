//! Simulates the store on real shards and logs, under kills, power cuts, partitions, pauses, disk stalls and clock
//! skew.
//!
//! Clients are futures that are polled once per simulated millisecond. Runs are deterministic for a given seed.

mod backup;
mod clients;
mod pushes;
mod queue;
mod time;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use synod::admin::catalog_group;
use synod::placement::{PlacementCommand, Replicas};
use synod::{Consistency, Entries, GroupId, StateMachine};
use synod_sim::check::porcupine::is_linearizable;
use synod_sim::disk::Dice;
use synod_sim::shards::{MS, Setup, Shards, Told, answer};

use crate::machine::Machine;
use clients::Seen;
use time::Clocks;

/// Every other run has this many nodes, and moves each group's three replicas among them. The rest have three nodes.
const NODES_MAX: usize = 5;
const GROUPS: GroupId = 3;
/// The duration of the fault phase, and of the fault-free phase after it.
const STORM_MS: u64 = 8_000;
const CALM_MS: u64 = 4_000;
/// A client's request timeout.
const TIMEOUT_MS: u64 = 200;

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

/// Injected bugs that the checks must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    None,
    /// Reads are served from the local state.
    StaleReads,
    /// Commands are retried without a request id.
    NoRequestIds,
    /// Each part of a transaction commits independently.
    PartsAlone,
    /// The leader's clock runs much too fast.
    ShortLeases,
    /// A script's writes commit even if its keys have changed.
    BlindScripts,
    /// A leader trusts its own clock.
    OwnClock,
    /// A group's time stays ahead.
    NeverSetBack,
    /// A pop without a reply is retried as a new request.
    PopsAgain,
    /// Waiters on a failed node stay in the queue.
    WaitersStay,
    /// A backup takes the first dumps that it gets.
    UncheckedCut,
    /// A backup includes the parts of uncommitted transactions.
    NothingUndone,
    /// A committed write whose response is lost is reported as done.
    CommittedIsDone,
}

struct World {
    shards: RefCell<Shards>,
    dice: RefCell<Dice>,
    seen: RefCell<Seen>,
    clocks: RefCell<Clocks>,
    flaw: Flaw,
    nodes: usize,
}

async fn sleep(ms: u64) {
    let end = NOW_MS.get() + ms;
    poll_fn(|_| if NOW_MS.get() < end { Poll::Pending } else { Poll::Ready(()) }).await;
}

/// Awaits a response, with a timeout.
async fn hear<T>(told: Told<Option<T>>) -> Option<T> {
    for _ in 0..TIMEOUT_MS {
        sleep(1).await;
        if let Some(answer) = told.lock().unwrap().take() {
            return answer;
        }
    }
    None
}

impl World {
    fn below(&self, end: u64) -> u64 {
        self.dice.borrow_mut().roll() % end
    }

    fn any_node(&self) -> usize {
        self.below(self.nodes as u64) as usize
    }

    /// The first node that satisfies a predicate, starting at a random node, which is also the fallback.
    fn any_such(&self, is_such: impl Fn(&mut Shards, usize) -> bool) -> usize {
        let first = self.any_node();
        let mut shards = self.shards.borrow_mut();
        let mut nodes = (first..first + self.nodes).map(|at| at % self.nodes);
        nodes.find(|at| shards.nodes[*at].is_up() && is_such(&mut shards, *at)).unwrap_or(first)
    }

    /// A node that believes it is the leader.
    fn leader(&self, group: GroupId) -> usize {
        self.any_such(|shards, at| shards.leads_in(group, at))
    }

    fn any_replica(&self, group: GroupId) -> usize {
        self.any_such(|shards, at| shards.shard(at).info(group).is_some_and(|info| info.votes))
    }

    /// Submits an entry at any node, or proposes it at a leader, as servers do.
    fn send(&self, group: GroupId, entry: &[u8]) -> Told<Option<Vec<u8>>> {
        let submits = self.below(2) == 0;
        let (told, tell) = answer();
        let at = if submits { self.any_node() } else { self.leader(group) };
        let mut shards = self.shards.borrow_mut();
        if let Some(now_ms) = self.time_at(at).filter(|_| shards.nodes[at].is_up()) {
            let entry = Entries::one(&Machine::at(entry.to_vec(), now_ms)).unwrap();
            let shard = shards.shard(at);
            if submits {
                shard.submit(group, None, entry, TIMEOUT_MS * MS, |done| tell(done.ok().and_then(|done| done.answer)));
            } else {
                shard.execute(group, entry, |done| tell(done.ok().and_then(|done| done.answer)));
            }
        }
        told
    }

    /// Moves replicas between nodes during the fault phase.
    async fn place(&self) {
        let leads_catalog = |shards: &mut Shards, at| {
            shards.shard(at).info(catalog_group(0)).is_some_and(|catalog| catalog.leader == at as u64 + 1)
        };
        for turn in (0..).take_while(|_| NOW_MS.get() < STORM_MS - 1000) {
            let first = self.any_node();
            let at = self.any_such(leads_catalog);
            let replicas = Replicas::Nodes((first..first + 3).map(|at| (at % self.nodes) as u64 + 1).collect());
            let order = PlacementCommand::Place { group: 1 + turn % GROUPS, replicas, force: false };
            let (told, tell) = answer();
            if self.shards.borrow().nodes[at].is_up() {
                self.shards.borrow_mut().shard(at).order(&order, TIMEOUT_MS * MS, |outcome| tell(outcome.ok()));
            }
            if hear(told).await.is_some() {
                self.check("move", true);
            }
            sleep(self.below(600)).await;
        }
    }

    fn look<T: Send + 'static>(
        &self,
        at: usize,
        group: GroupId,
        consistency: Consistency,
        look: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Told<Option<T>> {
        let mut shards = self.shards.borrow_mut();
        let (told, tell) = answer();
        if shards.nodes[at].is_up() {
            shards.shard(at).query(group, consistency, TIMEOUT_MS * MS, |machine| {
                tell(machine.and_then(|machine| (machine as &dyn Any).downcast_ref()).map(look));
            });
        }
        told
    }

    async fn storm(&self) {
        while NOW_MS.get() < STORM_MS {
            sleep(self.below(800)).await;
            self.strike(self.any_node(), self.below(6));
            sleep(self.below(1200)).await;
            let mut shards = self.shards.borrow_mut();
            shards.held.clear();
            for at in 0..self.nodes {
                shards.nodes[at].paused = false;
                shards.nodes[at].stalled = false;
                if !shards.nodes[at].is_up() {
                    shards.start(at);
                }
            }
        }
    }

    fn strike(&self, at: usize, fault: u64) {
        let mut shards = self.shards.borrow_mut();
        let mut dice = self.dice.borrow_mut();
        match fault {
            0 => shards.kill(at),
            1 => {
                for at in 0..=at {
                    shards.cut_power(at, &mut *dice);
                }
            }
            2 => shards.cut_off(at),
            3 => shards.held.extend((0..self.nodes).map(|from| (from, at))),
            4 => shards.nodes[at].paused = true,
            _ => shards.nodes[at].stalled = true,
        }
    }
}

fn run(seed: u64, flaw: Flaw) -> Seen {
    NOW_MS.set(1);
    let nodes = if seed % 2 == 1 { NODES_MAX } else { 3 };
    let apply_threads = seed.is_multiple_of(4);
    let mut shards = Shards::new(Setup { nodes, seed, apply_threads, ..Setup::default() }).configured(|config| {
        config.groups = GROUPS;
        config.preferred_leader = None;
        config.checkpoint_entries = 100;
    });
    shards.machines = Some(Arc::new(|_| Ok(Some(Box::new(Machine::new(usize::MAX)) as Box<dyn StateMachine>))));
    for at in 0..nodes {
        shards.start(at);
    }
    let world = World {
        shards: shards.into(),
        dice: Dice::new(seed).into(),
        seen: RefCell::default(),
        clocks: RefCell::default(),
        flaw,
        nodes,
    };
    let mut tasks: Vec<Pin<Box<dyn Future<Output = ()>>>> = vec![Box::pin(world.storm()), Box::pin(world.count())];
    tasks.push(Box::pin(world.set_clocks(seed)));
    tasks.push(Box::pin(world.expire()));
    if nodes == NODES_MAX {
        tasks.push(Box::pin(world.place()));
    }
    tasks.push(Box::pin(world.produce()));
    tasks.push(Box::pin(world.back_up()));
    tasks.push(Box::pin(world.push()));
    tasks.push(Box::pin(world.lock_list()));
    tasks.push(Box::pin(world.delay_applies()));
    for at in 0..nodes {
        tasks.push(Box::pin(world.keep_time(at)));
    }
    for client in 0..2 {
        tasks.push(Box::pin(world.script(client)));
        tasks.push(Box::pin(world.register(client)));
        tasks.push(Box::pin(world.bank()));
        tasks.push(Box::pin(world.work(client)));
        tasks.push(Box::pin(world.lock(client)));
    }
    for (at, group) in (0..nodes).flat_map(|at| (1..=GROUPS).map(move |group| (at, group))) {
        tasks.push(Box::pin(world.look_after(at, group)));
    }
    for now_ms in 1..STORM_MS + CALM_MS {
        NOW_MS.set(now_ms);
        tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let mut shards = world.shards.borrow_mut();
        shards.pass_tick();
        // Not all at once, so that faults find rounds half done.
        for _ in 0..world.below(nodes.pow(2) as u64 - 1) {
            if let Some((from, to)) = shards.due() {
                shards.deliver_one(from, to);
            }
        }
    }
    let mut seen = world.seen.take();
    if !is_linearizable(&seen.register) {
        seen.wrong.push("the register is not linearizable".into());
    }
    seen.wrong.extend(seen.queue.wrong());
    seen
}

#[test]
fn keys_scripts_transactions_and_locks_keep_their_promises_under_faults() {
    let seeds = std::env::var("SYNOD_KV_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let seen = run(seed, Flaw::None);
        assert_eq!(seen.wrong, [""; 0], "seed {seed}");
        let keep_waiting = |work| seen.last_ms.get(work).is_some_and(|ms| *ms > STORM_MS);
        let all = ["counter", "register", "accounts", "lock", "script", "expiry", "queue", "backup", "push"];
        assert!(seed % 2 == 0 || seen.last_ms.contains_key("move"), "seed {seed}");
        assert!(all.into_iter().all(keep_waiting), "seed {seed}: {:?}", seen.last_ms);
    }
    assert_eq!(run(1, Flaw::None).last_ms, run(1, Flaw::None).last_ms, "a seed gives the same run");
}

#[test]
fn the_checks_find_planted_bugs() {
    for (flaw, argv) in [
        (Flaw::CommittedIsDone, "push"),
        (Flaw::StaleReads, "register"),
        (Flaw::NoRequestIds, "counter"),
        (Flaw::PartsAlone, "accounts"),
        (Flaw::ShortLeases, "lock"),
        (Flaw::BlindScripts, "script"),
        (Flaw::OwnClock, "the expiry"),
        (Flaw::NeverSetBack, "late expiry"),
        (Flaw::PopsAgain, "job"),
        (Flaw::WaitersStay, "job"),
        (Flaw::UncheckedCut, "backup"),
        (Flaw::NothingUndone, "backup"),
    ] {
        assert!((0..50).any(|seed| run(seed, flaw).wrong.iter().any(|wrong| wrong.contains(argv))), "{flaw:?}");
    }
}
