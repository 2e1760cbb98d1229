//! Graceful shutdown under load: the groups keep a leader, no outcome is unknown, and the shutdown always finishes.

use synod::error::ProposeError;
use synod::propose::Outcome;
use synod::{Entries, RequestId, SubmitError};

use super::embedding::Submitted;
use super::{Schedule, schedules};
use crate::shards::{Distance, MS, Setup, Shards, Told, answer};

/// The longest that a stop may take without progress, in milliseconds.
const STOP_MS: u64 = 3600;

fn cluster(nodes: usize, groups: u64) -> Shards {
    let setup = Setup { nodes, segment_bytes: 16 << 20, ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.groups = groups).led();
    world.run_until(3000, |world| (1..=groups).all(|group| world.leads_in(group, 0)));
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 2);
    world.run(1200);
    world
}

/// What clients saw during a stop.
struct Seen {
    outcomes: Vec<Told<Outcome>>,
    took_ms: u64,
    /// Milliseconds in which group 1 had no leader.
    leaderless_ms: u64,
}

impl Seen {
    fn assert_all_known(&self) {
        let is_known =
            |outcome: &&Told<Outcome>| outcome.lock().unwrap().is_some_and(|of| of != Err(ProposeError::Unknown));
        assert_eq!(self.outcomes.iter().filter(is_known).count(), self.outcomes.len(), "outcomes are unknown");
    }
}

/// Stops nodes as their driver does, each after its delay in milliseconds, while group 1 gets a proposal every millisecond.
fn stop(world: &mut Shards, nodes: &[(usize, u64)]) -> Seen {
    stop_while(world, nodes, |_| ())
}

/// Like [`stop`], with more load in each millisecond.
fn stop_while(world: &mut Shards, nodes: &[(usize, u64)], mut load: impl FnMut(&mut Shards)) -> Seen {
    const WARM_UP_MS: u64 = 10;
    let mut seen = Seen { outcomes: Vec::new(), took_ms: 0, leaderless_ms: 0 };
    let mut stops: Vec<(Told<usize>, Option<u64>)> = nodes.iter().map(|_| (Told::default(), None)).collect();
    for now_ms in 0..WARM_UP_MS + STOP_MS {
        match (0..world.nodes.len()).find(|at| world.leads(*at)) {
            Some(leader) => seen.outcomes.push(world.propose(leader)),
            None => seen.leaderless_ms += 1,
        }
        load(world);
        for (&(at, delay_ms), (left, end_ms)) in nodes.iter().zip(&mut stops) {
            if now_ms == WARM_UP_MS + delay_ms {
                let (result, on_left) = answer();
                *left = result;
                world.shard(at).leave(on_left);
            }
            if left.lock().unwrap().take().is_some() {
                world.shard(at).stop();
                *end_ms = Some(now_ms + 1000);
            }
            if end_ms.take_if(|end_ms| now_ms >= *end_ms || world.shard(at).may_end()).is_some() {
                world.shard(at).resign_all();
                world.turn(at);
                world.deliver();
                world.kill(at);
            }
        }
        world.run(1);
        if nodes.iter().all(|(at, _)| !world.nodes[*at].is_up()) {
            seen.took_ms = now_ms - WARM_UP_MS;
            return seen;
        }
    }
    panic!("the stop does not end");
}

/// The group returns after the restart.
fn a_leader_that_stops_hands_over_first() {
    let mut world = cluster(3, 1);
    let seen = stop(&mut world, &[(0, 0)]);
    assert!(world.leads(1) || world.leads(2), "the group has no leader after the stop");
    assert!(seen.leaderless_ms < 20 && seen.took_ms < 50, "{} and {} ms", seen.leaderless_ms, seen.took_ms);
    world.run(50);
    seen.assert_all_known();
    world.start(0);
    world.run(7000);
    assert!(world.leads(0), "the group never goes back");
}

/// The successor's election takes longer than an ordinary election timeout.
fn a_leader_hands_over_where_all_disks_are_slow() {
    // The timeouts are random, so a single election could be lucky.
    [200, 240, 280, 320].into_iter().for_each(hand_over_with_syncs_of);
}

fn hand_over_with_syncs_of(sync_ms: u64) {
    let mut world = cluster(3, 1);
    world.nodes.iter_mut().for_each(|node| node.sync_ms = sync_ms);
    for _ in 0..20 {
        drop(world.propose(0));
        world.run(sync_ms);
    }
    let seen = stop(&mut world, &[(0, 0)]);
    world.run(5 * sync_ms / 2);
    assert!((world.leads(1) || world.leads(2)) && seen.leaderless_ms < 5 * sync_ms, "{} ms", seen.leaderless_ms);
    // The round is in the upper bits.
    assert_eq!(world.promised(1) >> 16, 2, "there was more than one election");
    world.run(1000);
    seen.assert_all_known();
}

fn thousands_of_groups_are_spread_over_the_nodes_that_stay() {
    const GROUPS: u64 = 2000;
    let mut world = cluster(3, GROUPS);
    let seen = stop(&mut world, &[(0, 0)]);
    world.run(10);
    let led = [1, 2].map(|at| (1..=GROUPS).filter(|group| world.leads_in(*group, at)).count() as u64);
    assert!(led[0] + led[1] == GROUPS && led.iter().all(|led| *led > GROUPS / 3), "{led:?}");
    assert!(seen.leaderless_ms < 20 && seen.took_ms < 500, "{} and {} ms", seen.leaderless_ms, seen.took_ms);
}

/// The signals may arrive in any order, also in the middle of a transfer.
fn nodes_that_stop_together_leave_no_outcome_unknown() {
    for delays in [[0, 0, 0], [3, 0, 0], [0, 1, 1], [0, 4, 4], [0, 7, 2], [0, 2, 7], [30, 0, 10], [0, 30, 10]] {
        for distance in [None, Some(Distance::new(4, 1 << 20))] {
            let mut world = cluster(3, 1);
            world.distance = distance;
            let seen = stop(&mut world, &[0, 1, 2].map(|at| (at, delays[at])));
            seen.assert_all_known();
            assert!(seen.took_ms < 100, "{delays:?}: {} ms", seen.took_ms);
        }
    }
}

/// Stops nodes while each of them gets a submission, and one with a request id, every millisecond.
fn check_submissions_in_a_stop(mut world: Shards, nodes: &[(usize, u64)]) {
    let mut submitted: Vec<Submitted> = Vec::new();
    let seen = stop_while(&mut world, nodes, |world| {
        for &(at, _) in nodes {
            let id = RequestId { client: submitted.len() as u128, sequence: 0 };
            for id in [None, Some(id)] {
                if world.nodes[at].is_up() {
                    let (told, tell) = answer();
                    world.shard(at).submit(1, id, Entries::one(b"entry").unwrap(), 20_000 * MS, tell);
                    submitted.push(told);
                }
            }
        }
    });
    for told in submitted {
        let outcome = told.lock().unwrap().take();
        assert!(matches!(outcome, Some(Ok(_) | Err(SubmitError::Rejected(_)))), "{nodes:?}: {outcome:?}");
    }
    assert!(seen.took_ms < 700, "{nodes:?}: {} ms", seen.took_ms);
}

fn submissions_at_nodes_that_stop_commit_or_are_rejected() {
    for delays in [[0, 0, 0], [3, 0, 0], [0, 1, 1], [0, 4, 4], [0, 7, 2], [0, 0, 30], [30, 0, 10], [0, 30, 10]] {
        for distance in [None, Some(Distance::new(4, 1 << 20))] {
            let mut world = cluster(3, 1);
            world.distance = distance;
            check_submissions_in_a_stop(world, &[0, 1, 2].map(|at| (at, delays[at])));
        }
    }
    // The leader stays, but loses its quorum.
    check_submissions_in_a_stop(cluster(2, 1), &[(1, 0)]);
}

/// The leader loses its quorum, and refuses what it has not proposed.
fn a_follower_that_stops_leaves_no_outcome_unknown() {
    let mut world = cluster(2, 1);
    let mut seen = stop(&mut world, &[(1, 0)]);
    seen.outcomes.push(world.propose(0));
    world.run(2000);
    seen.assert_all_known();
}

fn a_stop_without_a_successor_does_not_wait() {
    let mut world = cluster(3, 1);
    world.kill(2);
    world.run(200);
    for mut world in [world, cluster(2, 1), cluster(1, 1)] {
        let seen = stop(&mut world, &[(0, 0)]);
        seen.assert_all_known();
        assert!(seen.took_ms < 50, "{} ms", seen.took_ms);
    }
}

/// One follower answers heartbeats but ignores the transfer request. The shutdown must work whichever is tried first.
fn a_stop_tries_another_successor() {
    for deaf in [1, 2] {
        let mut world = cluster(3, 1);
        world.nodes[deaf].misses = world.shard(0).uid(1);
        let seen = stop(&mut world, &[(0, 0)]);
        assert!(world.leads(3 - deaf));
        world.nodes[deaf].misses = None;
        world.run(2000);
        seen.assert_all_known();
    }
}

/// Both followers answer heartbeats, and nothing else.
fn a_stop_ends_although_no_successor_takes_over() {
    let mut world = cluster(3, 1);
    let uid = world.shard(0).uid(1);
    let (left, on_left) = answer();
    world.nodes[1..].iter_mut().for_each(|node| node.misses = uid);
    world.shard(0).leave(on_left);
    world.run(STOP_MS);
    assert!(left.lock().unwrap().is_some(), "the stop does not end");
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_leader_that_stops_hands_over_first shows StopsKeepTheLead,
    a_leader_hands_over_where_all_disks_are_slow shows ElectionsOutrunDisks,
    thousands_of_groups_are_spread_over_the_nodes_that_stay,
    nodes_that_stop_together_leave_no_outcome_unknown shows VotersLeaveUnasked,
    submissions_at_nodes_that_stop_commit_or_are_rejected,
    a_follower_that_stops_leaves_no_outcome_unknown,
    a_stop_without_a_successor_does_not_wait,
    a_stop_tries_another_successor,
    a_stop_ends_although_no_successor_takes_over shows StopsWaitForEver,
};
