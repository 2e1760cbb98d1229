//! Missing links: two nodes are up, and cannot reach each other.

use super::transfers::{HOME_MS, hand_over, well};
use super::{Schedule, schedules};
use crate::shards::Shards;

fn is_ready(world: &mut Shards, at: usize) -> bool {
    world.shard(at).metrics().unready().is_empty()
}

fn leadership_returns_only_to_a_node_that_reaches_as_many_voters() {
    let mut world = well(3);
    hand_over(&mut world, 0, 1);
    world.kill(0);
    world.hold(0, 2);
    world.start(0);
    world.run(2 * HOME_MS);
    assert!(world.leads(1), "node 3 is cut off from its leader");
    assert!((0..3).all(|at| is_ready(&mut world, at)));
    // A voter that nobody reaches makes no difference.
    world.kill(2);
    world.run(HOME_MS);
    assert!(world.leads(0));
}

fn a_replica_without_a_link_to_the_new_leader_is_not_ready() {
    for (votes, loses_resignation) in [(true, false), (true, true), (false, false)] {
        let mut world = well(3);
        if !votes {
            drop(world.remove_voter(0, 3, 1000));
        }
        world.hold(1, 2);
        world.run(4000);
        assert!(is_ready(&mut world, 2));
        hand_over(&mut world, 0, 1);
        if loses_resignation {
            world.held.extend([(0, 2)]);
            world.run(300);
            world.lose(0, 2);
            world.held.retain(|link| *link != (0, 2));
            world.dial();
        }
        world.run(1000);
        assert!(world.leads(1) && !is_ready(&mut world, 2), "{votes} {loses_resignation}");
        world.held.clear();
        world.dial();
        world.run(1000);
        assert!(is_ready(&mut world, 2));
    }
}

fn a_voter_without_a_link_to_the_leader_catches_up_from_a_follower() {
    let mut world = well(3);
    world.hold(0, 2);
    for _ in 0..121 {
        drop(world.propose(0));
        world.run(10);
    }
    world.run(1000);
    assert!(world.leads(0) && world.info(0).chosen_slot > 121);
    assert_eq!(world.info(2).chosen_slot, world.info(0).chosen_slot);
    assert!(!is_ready(&mut world, 2));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    leadership_returns_only_to_a_node_that_reaches_as_many_voters shows LeadershipIgnoresMissingLinks,
    a_replica_without_a_link_to_the_new_leader_is_not_ready shows DeposedLeadersStaySilent,
    a_voter_without_a_link_to_the_leader_catches_up_from_a_follower shows CommitIndexesAreNotRelayed,
};
