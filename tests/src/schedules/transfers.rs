//! Leadership transfer: whether leadership returns to the preferred node, and what happens to proposals meanwhile.

use synod::error::TransferError;

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards};

/// Longer than leadership takes to return to the preferred node.
pub(super) const HOME_MS: u64 = 8000;

/// A cluster that has long been healthy, with node 1 as the preferred leader.
pub(super) fn well(nodes: usize) -> Shards {
    let mut world = Shards::new(Setup { nodes, ..Setup::default() }).led();
    world.run(HOME_MS);
    world
}

pub(super) fn hand_over(world: &mut Shards, from: usize, to: usize) {
    let transfer = world.transfer(from, to as u64 + 1, 1000);
    world.run(100);
    assert_eq!(*transfer.lock().unwrap(), Some(Ok(())));
    assert!(world.leads(to));
}

/// This holds even across a membership change, which re-elects the leader. Leadership returns when the preferred node
/// restarts, because transfers are how an operator drains a node before stopping it.
fn a_group_stays_where_a_user_has_sent_it() {
    let mut world = well(4);
    hand_over(&mut world, 0, 2);
    world.run(HOME_MS);
    assert!(world.leads(2), "it went back");
    let change = world.remove_voter(2, 4, 1000);
    world.run(HOME_MS);
    assert!(matches!(*change.lock().unwrap(), Some(Ok(_))));
    assert!(world.leads(2), "it went back behind a change of voters");
    world.kill(0);
    world.run(HOME_MS);
    assert!(world.leads(2));
    world.start(0);
    world.run(HOME_MS);
    assert!(world.leads(0), "it never goes back");
}

/// The transfer's target is gone, so no user has chosen the next leader.
fn a_group_whose_leader_is_lost_goes_home() {
    let mut world = well(5);
    hand_over(&mut world, 0, 2);
    world.cut_off(0);
    world.kill(2);
    world.run_until(2000, |world| [1, 3, 4].iter().any(|at| world.leads(*at)));
    world.held.clear();
    world.run(2 * HOME_MS);
    assert!(world.leads(0), "it never goes back");
}

/// The user asks for a transfer to the node that already leads: that counts too, and the group is not given back.
fn a_group_stays_where_a_user_wants_it_already() {
    let mut world = Shards::new(Setup::default());
    [1, 2].iter().for_each(|at| world.start(*at));
    world.run_until(5000, |world| world.leads(1) || world.leads(2));
    let leader = if world.leads(1) { 1 } else { 2 };
    world.start(0);
    world.run(100);
    hand_over(&mut world, leader, leader);
    world.run(HOME_MS);
    assert!(world.leads(leader), "it went to the node that prefers it");
}

/// Node 3 lacks much and does not catch up: the leader keeps taking entries until the time is up.
fn a_transfer_to_one_that_lags_stops_nothing() {
    let mut world = well(3);
    world.hold(0, 2);
    for _ in 0..10 {
        drop(world.propose(0));
        world.run(1);
    }
    let transfer = world.transfer(0, 3, 300);
    for _ in 0..20 {
        let committed = world.propose(0);
        world.run(10);
        assert!(matches!(*committed.lock().unwrap(), Some(Ok(_))), "proposals wait for one that lags");
    }
    world.run(200);
    assert_eq!(*transfer.lock().unwrap(), Some(Err(TransferError::TimedOut)));
    // Once nothing holds it up it catches up, and takes over.
    world.held.clear();
    let transfer = world.transfer(0, 3, 3000);
    let committed = world.propose(0);
    world.run(50);
    assert_eq!(*transfer.lock().unwrap(), Some(Ok(())));
    assert!(matches!(*committed.lock().unwrap(), Some(Ok(_))));
    assert!(world.leads(2));
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_group_stays_where_a_user_has_sent_it,
    a_group_whose_leader_is_lost_goes_home,
    a_group_stays_where_a_user_wants_it_already,
    a_transfer_to_one_that_lags_stops_nothing,
};
