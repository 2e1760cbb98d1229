//! Long links of limited bandwidth, with the default timeouts. All rates and latencies are in simulated time.

use std::sync::{Arc, Mutex};

use synod::limits::{PEER_OUTBOX_BYTES_MAX, WINDOW_BYTES};
use synod::{Entries, GroupId};

use super::damage::place;
use super::embedding::{outcome, submit};
use super::{Schedule, schedules};
use crate::shards::{Distance, MS, Setup, Shards};

const ENTRY_BYTES: usize = 50_000;
const ROUND_TRIP_MS: u64 = 300;
/// One entry per millisecond. A fixed window would allow 280 per second.
const BYTES_PER_MS: usize = ENTRY_BYTES;

/// How many entries of group 1 are in flight, have committed, and have failed.
#[derive(Clone, Copy, Default, Debug)]
struct Counts {
    in_flight: u64,
    committed: u64,
    failed: u64,
}

/// A cluster with a load on group 1.
struct Loaded {
    world: Shards,
    counts: Arc<Mutex<Counts>>,
    /// The node that submits the entries; `None` to propose them at the leader.
    submitter: Option<usize>,
}

impl Loaded {
    fn new(bytes_per_ms: usize) -> Self {
        let setup = Setup { segment_bytes: 8 << 20, ..Setup::default() };
        let mut world = Shards::new(setup).configured(|config| (config.groups, config.cache_mib) = (2, 64)).led();
        world.distance = Some(Distance::new(ROUND_TRIP_MS, bytes_per_ms));
        world.run(2500);
        Self { world, counts: Arc::default(), submitter: None }
    }

    fn counts(&self) -> Counts {
        *self.counts.lock().unwrap()
    }

    fn write(&mut self) {
        let Some(at) = self.submitter.or_else(|| (0..3).find(|at| self.world.leads(*at))) else { return };
        let (counts, entries) = (Arc::clone(&self.counts), Entries::one(&[7; ENTRY_BYTES]).unwrap());
        counts.lock().unwrap().in_flight += 1;
        let count = move |is_ok: bool| {
            let counts = &mut *counts.lock().unwrap();
            counts.in_flight -= 1;
            *(if is_ok { &mut counts.committed } else { &mut counts.failed }) += 1;
        };
        match self.submitter {
            Some(_) => {
                self.world.shard(at).submit(1, None, entries, 60_000 * MS, move |outcome| count(outcome.is_ok()))
            }
            None => self.world.shard(at).propose(1, entries, None, None, move |outcome| count(outcome.is_ok())),
        }
    }

    /// Keeps `window` entries in flight, and checks the limits of all queues. Returns the commits per second.
    fn run(&mut self, window: u64, ms: u64) -> u64 {
        let before = self.counts().committed;
        for _ in 0..ms {
            if self.counts().in_flight < window {
                self.write();
            }
            self.world.run(1);
            for bound in self.world.nodes.iter().flat_map(|node| &node.shard).flat_map(|shard| shard.census()) {
                assert!(bound.value <= bound.max, "{bound:?}");
            }
        }
        (self.counts().committed - before) * 1000 / ms
    }

    /// The entries of group 1 that a node has not applied, and node 1 has.
    fn lag(&self, at: usize) -> u64 {
        self.world.info(0).next_index - self.world.info(at).next_index
    }

    /// Ends the load, and checks that every entry took effect once on these nodes.
    fn finish(mut self, nodes: &[usize]) {
        self.run(0, 15_000);
        let counts = self.counts();
        assert_eq!((counts.in_flight, counts.failed), (0, 0));
        self.world.agree(nodes);
        assert_eq!(self.world.info(nodes[0]).next_index - 1, counts.committed);
    }
}

fn distant_nodes_elect_leaders_with_the_default_timeouts() {
    let mut world = Shards::new(Setup::default()).configured(|config| config.groups = 16);
    world.distance = Some(Distance::new(ROUND_TRIP_MS, BYTES_PER_MS));
    (0..3).for_each(|at| world.start(at));
    let is_led = |world: &Shards| (1..=16).all(|group| (0..3).any(|at| world.leads_in(group, at)));
    world.run(6000);
    assert!(is_led(&world));
    world.kill(0);
    world.run(6000);
    assert!(is_led(&world));
}

fn a_steady_load_commits_in_one_long_round_trip() {
    let mut world = Loaded::new(BYTES_PER_MS).world;
    let mut outcomes = Vec::new();
    for ms in 0..1000_usize {
        outcomes.push(world.propose(0));
        world.run(1);
        if let Some(proposed_ms) = ms.checked_sub(ROUND_TRIP_MS as usize + 8) {
            assert!(matches!(*outcomes[proposed_ms].lock().unwrap(), Some(Ok(_))), "entry {proposed_ms}");
        }
    }
}

fn replication_fills_a_long_link_and_leaves_room_for_another_group() {
    let mut cluster = Loaded::new(BYTES_PER_MS);
    cluster.run(330, 2000);
    let small = cluster.world.propose_in(2, 0, b"small");
    let rate = cluster.run(330, 400);
    assert!(rate > 850, "{rate}");
    assert!(matches!(*small.lock().unwrap(), Some(Ok(_))));
    cluster.finish(&[0, 1, 2]);
}

fn a_large_entry_fills_a_long_link() {
    let mut world = Loaded::new(BYTES_PER_MS).world;
    let outcome = world.propose_in(1, 0, &vec![7; 32 << 20]);
    world.run(12 * ROUND_TRIP_MS);
    assert!(matches!(*outcome.lock().unwrap(), Some(Ok(_))));
}

fn a_narrow_link_gets_no_wide_window() {
    let mut cluster = Loaded::new(BYTES_PER_MS / 10);
    cluster.run(200, 4000);
    let outbox = cluster.world.shard(0).census().into_iter().find(|bound| bound.name == "outbox bytes").unwrap();
    assert!(outbox.value < WINDOW_BYTES, "{outbox:?}");
    cluster.finish(&[0, 1, 2]);
}

fn submissions_fill_a_long_link_and_take_effect_once_across_a_failover() {
    let mut cluster = Loaded { submitter: Some(1), ..Loaded::new(BYTES_PER_MS) };
    cluster.run(300, 5000);
    let rate = cluster.run(300, 1200);
    assert!(rate > 400, "{rate}");
    cluster.world.kill(0);
    cluster.finish(&[1, 2]);
}

fn a_new_leader_adopts_a_wide_window() {
    for (bytes_per_ms, failover_ms) in [(BYTES_PER_MS, 6000), (BYTES_PER_MS / 50, 60_000)] {
        let mut cluster = Loaded::new(BYTES_PER_MS);
        cluster.run(330, 2500);
        let before = cluster.counts();
        assert!(before.in_flight as usize * ENTRY_BYTES > PEER_OUTBOX_BYTES_MAX);
        cluster.world.kill(0);
        cluster.world.distance.as_mut().unwrap().bytes_per_ms = bytes_per_ms;
        cluster.run(0, failover_ms);
        let leader = (1..3).find(|at| cluster.world.leads(*at)).expect("a leader is elected");
        assert!(cluster.world.info(leader).next_index > before.committed);
    }
}

fn a_distant_follower_catches_up_under_load() {
    let mut cluster = Loaded::new(BYTES_PER_MS);
    cluster.world.kill(2);
    cluster.run(100, 2000);
    cluster.world.start(2);
    cluster.run(100, 9000);
    let (sent, rate) = (cluster.world.nodes[0].sent, cluster.run(100, 1000));
    assert!(cluster.lag(2) <= 100, "{}", cluster.lag(2));
    let copies = (cluster.world.nodes[0].sent - sent) as f64 / (rate as usize * ENTRY_BYTES) as f64;
    assert!(copies < 2.5, "each follower gets each entry once: {copies}");
    cluster.finish(&[0, 1, 2]);
}

fn a_distant_follower_gains_on_a_load_that_takes_most_of_its_link() {
    let mut cluster = Loaded::new(BYTES_PER_MS);
    cluster.world.kill(2);
    cluster.run(215, 2000);
    cluster.world.start(2);
    cluster.run(215, 6000);
    let (lag, rate) = (cluster.lag(2), cluster.run(215, 5000));
    assert!(rate >= 690 && cluster.lag(2) + 700 < lag, "from {lag} to {} at {rate}/s", cluster.lag(2));
}

fn a_changing_round_trip_and_a_stopped_follower_lose_nothing() {
    let mut cluster = Loaded::new(BYTES_PER_MS);
    for (round_trip_ms, is_stopped, ms) in [(1, false, 500), (200, false, 2500), (200, true, 1000), (1, false, 500)] {
        cluster.world.distance.as_mut().unwrap().round_trip_ms = round_trip_ms;
        cluster.world.nodes[2].paused = is_stopped;
        assert!(cluster.run(200, ms) > 0 && cluster.world.leads(0));
    }
    cluster.finish(&[0, 1, 2]);
}

fn forwarded_writes_commit_between_the_changes_of_a_move() {
    const GROUP: GroupId = 9;
    // A voter that stays, and one that leaves.
    for at in [1, 2] {
        let mut world = Shards::new(Setup { nodes: 7, ..Setup::default() }).led();
        world.change_groups(0, GROUP, true, 1000);
        world.run(1000);
        place(&mut world, GROUP, &[1, 2, 3, 4, 5, 6, 7]);
        world.run(3000);
        world.distance = Some(Distance::new(ROUND_TRIP_MS, BYTES_PER_MS));
        world.run(2500);
        place(&mut world, GROUP, &[1, 2]);
        // The move has five changes, each of about three round trips.
        for _ in 0..20 {
            let written = submit(&mut world, at, GROUP, b"entry", 10 * ROUND_TRIP_MS);
            outcome(&mut world, &written).expect("a write waits for one change at most");
        }
        assert_eq!(world.shard(6).uid(GROUP), None, "the move completes");
    }
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    distant_nodes_elect_leaders_with_the_default_timeouts shows TimeoutsIgnoreTheLink,
    a_steady_load_commits_in_one_long_round_trip shows SlotsAreNotSpread,
    replication_fills_a_long_link_and_leaves_room_for_another_group shows WindowsAreFixed,
    a_large_entry_fills_a_long_link shows WindowsAreFixed,
    a_narrow_link_gets_no_wide_window,
    submissions_fill_a_long_link_and_take_effect_once_across_a_failover shows WindowsAreFixed,
    a_new_leader_adopts_a_wide_window,
    a_distant_follower_catches_up_under_load shows WindowsAreFixed CatchUpEndsAtTheCache,
    a_distant_follower_gains_on_a_load_that_takes_most_of_its_link shows CatchUpStopsAndWaits,
    a_changing_round_trip_and_a_stopped_follower_lose_nothing,
    forwarded_writes_commit_between_the_changes_of_a_move shows MovesDoNotPause,
};
