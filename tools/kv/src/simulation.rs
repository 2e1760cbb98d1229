//! The store on simulated nodes: the production shards and logs, under kills, power cuts, partitions, pauses, stalled disks and wrong clocks.
//!
//! Clients are futures that are polled once per simulated millisecond. A seed gives the same run again.

mod clients;
mod time;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use synod::{Consistency, Entries, GroupId, StateMachine};
use synod_sim::check::porcupine::is_linearizable;
use synod_sim::disk::Dice;
use synod_sim::shards::{MS, Setup, Shards, Told, answer};

use crate::machine::Machine;
use clients::Seen;
use time::Clocks;

const NODES: usize = 3;
const GROUPS: GroupId = 3;
/// How long there are faults, and how long the run goes on without any.
const STORM_MS: u64 = 8_000;
const CALM_MS: u64 = 4_000;
/// How long a client waits for an answer.
const PATIENCE_MS: u64 = 200;

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
}

/// Bugs that the checks must find.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flaw {
    None,
    /// Reads take what their node has.
    StaleReads,
    /// Commands are repeated without a number.
    NoReceipts,
    /// The parts of a transaction are transactions of their own.
    PartsAlone,
    /// The leader's clock runs much too fast.
    ShortLeases,
    /// A script's writes take effect whatever has happened to its keys.
    BlindScripts,
    /// A leader believes its own clock.
    OwnClock,
    /// A group's time stays ahead.
    NeverSetBack,
}

struct World {
    shards: RefCell<Shards>,
    dice: RefCell<Dice>,
    seen: RefCell<Seen>,
    clocks: RefCell<Clocks>,
    flaw: Flaw,
}

async fn sleep(ms: u64) {
    let end = NOW_MS.get() + ms;
    poll_fn(|_| if NOW_MS.get() < end { Poll::Pending } else { Poll::Ready(()) }).await;
}

/// An answer, unless it takes too long.
async fn hear<T>(told: Told<Option<T>>) -> Option<T> {
    for _ in 0..PATIENCE_MS {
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
        self.below(NODES as u64) as usize
    }

    /// Gives an entry to a node that takes itself for the leader.
    fn send(&self, group: GroupId, entry: &[u8]) -> Told<Option<Vec<u8>>> {
        let (mut shards, (told, tell), first) = (self.shards.borrow_mut(), answer(), self.any_node());
        let leaders = (first..first + NODES).map(|at| at % NODES).filter(|at| shards.leads_in(group, *at));
        if let Some((at, now_ms)) = leaders.into_iter().find_map(|at| Some((at, self.time_at(at)?))) {
            let entry = Entries::one(&Machine::at(entry.to_vec(), now_ms)).unwrap();
            shards.shard(at).execute(group, entry, |done| tell(done.ok().and_then(|done| done.answer)));
        }
        told
    }

    fn look<T: Send + 'static>(
        &self,
        at: usize,
        group: GroupId,
        consistency: Consistency,
        look: impl FnOnce(&Machine) -> T + Send + 'static,
    ) -> Told<Option<T>> {
        let (mut shards, (told, tell)) = (self.shards.borrow_mut(), answer());
        if shards.nodes[at].is_up() {
            shards.shard(at).query(group, consistency, PATIENCE_MS * MS, |machine| {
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
            for at in 0..NODES {
                (shards.nodes[at].paused, shards.nodes[at].stalled) = (false, false);
                if !shards.nodes[at].is_up() {
                    shards.start(at);
                }
            }
        }
    }

    fn strike(&self, at: usize, fault: u64) {
        let (mut shards, mut dice) = (self.shards.borrow_mut(), self.dice.borrow_mut());
        match fault {
            0 => shards.kill(at),
            1 => (0..=at).for_each(|at| shards.cut_power(at, &mut *dice)),
            2 => shards.cut_off(at),
            3 => shards.held.extend((0..NODES).map(|from| (from, at))),
            4 => shards.nodes[at].paused = true,
            _ => shards.nodes[at].stalled = true,
        }
    }
}

fn run(seed: u64, flaw: Flaw) -> Seen {
    NOW_MS.set(1);
    let mut shards = Shards::new(Setup { nodes: NODES, seed, ..Setup::default() }).configured(|config| {
        (config.groups, config.preferred_leader, config.checkpoint_entries) = (GROUPS, None, 100);
    });
    shards.machines = Some(Arc::new(|_| Ok(Some(Box::new(Machine::new(usize::MAX)) as Box<dyn StateMachine>))));
    (0..NODES).for_each(|at| shards.start(at));
    let world = World {
        shards: shards.into(),
        dice: Dice::new(seed).into(),
        seen: RefCell::default(),
        clocks: RefCell::default(),
        flaw,
    };
    let mut tasks: Vec<Pin<Box<dyn Future<Output = ()>>>> = vec![Box::pin(world.storm()), Box::pin(world.count())];
    tasks.push(Box::pin(world.set_clocks(seed)));
    tasks.push(Box::pin(world.expire()));
    (0..NODES).for_each(|at| tasks.push(Box::pin(world.keep_time(at))));
    for client in 0..2 {
        tasks.push(Box::pin(world.script(client)));
        tasks.push(Box::pin(world.register(client)));
        tasks.push(Box::pin(world.bank()));
        tasks.push(Box::pin(world.lock(client)));
    }
    for (at, group) in (0..NODES).flat_map(|at| (1..=GROUPS).map(move |group| (at, group))) {
        tasks.push(Box::pin(world.look_after(at, group)));
    }
    for now_ms in 1..STORM_MS + CALM_MS {
        NOW_MS.set(now_ms);
        tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let mut shards = world.shards.borrow_mut();
        shards.pass_tick();
        // Not all at once, so that faults find rounds half done.
        for _ in 0..world.below(8) {
            shards.due().into_iter().for_each(|(from, to)| shards.deliver_one(from, to));
        }
    }
    let mut seen = world.seen.take();
    if !is_linearizable(&seen.register) {
        seen.wrong.push("the register is not linearizable".into());
    }
    seen
}

#[test]
fn keys_scripts_transactions_and_locks_keep_their_promises_under_faults() {
    let seeds = std::env::var("SYNOD_KV_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let seen = run(seed, Flaw::None);
        assert_eq!(seen.wrong, [""; 0], "seed {seed}");
        let goes_on = |work| seen.last_ms.get(work).is_some_and(|ms| *ms > STORM_MS);
        let all = ["counter", "register", "accounts", "lock", "script", "expiry"];
        assert!(all.into_iter().all(goes_on), "seed {seed}: {:?}", seen.last_ms);
    }
    assert_eq!(run(1, Flaw::None).last_ms, run(1, Flaw::None).last_ms, "a seed gives the same run");
}

#[test]
fn the_checks_find_planted_bugs() {
    for (flaw, words) in [
        (Flaw::StaleReads, "register"),
        (Flaw::NoReceipts, "counter"),
        (Flaw::PartsAlone, "accounts"),
        (Flaw::ShortLeases, "lock"),
        (Flaw::BlindScripts, "script"),
        (Flaw::OwnClock, "the expiry"),
        (Flaw::NeverSetBack, "late expiry"),
    ] {
        assert!((0..50).any(|seed| run(seed, flaw).wrong.iter().any(|wrong| wrong.contains(words))), "{flaw:?}");
    }
}
