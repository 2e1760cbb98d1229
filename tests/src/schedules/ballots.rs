//! Ballots must not be used twice.

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards};

/// Large enough for the log to write a second frame while one is in flight.
static LARGE_ENTRY: [u8; 100 << 10] = [7; 100 << 10];

/// Node 1 has adopted an entry at its second ballot, and has forgotten that after a power cut. What it then proposes in
/// that slot must not have the same ballot.
fn no_ballot_is_begun_again_after_a_power_cut() {
    for seed in 0..4 {
        let mut world = Shards::new(Setup { seed: 100 * seed, ..Setup::default() });
        world.nodes.iter_mut().for_each(|node| node.config.groups = 2);
        let mut world = world.led();
        world.run_until(3000, |world| world.leads_in(2, 0));
        world.cut_off(2);
        // Node 2 leads for a while, and in the end it alone has an entry.
        world.transfer(0, 2, 1000);
        world.run_until(500, |world| world.leads(1));
        world.run(50);
        world.hold(0, 1);
        world.propose(1);
        world.wire(1, 0).clear();
        assert!(world.shard(1).resign(1));
        world.turn(1);
        // Node 1 alone campaigns. Its disk is slow, but another group keeps its log going.
        world.held.clear();
        world.cut_off(2);
        world.nodes[0].stalled = true;
        world.deliver();
        world.still = vec![1];
        world.run_until(400, |world| world.info(0).leader == 1);
        world.propose_in(2, 0, &LARGE_ENTRY);
        world.deliver();
        world.cut_power(0, &mut false);
        world.still.clear();
        // It comes back and gets node 3's vote, while node 2 is away.
        world.held.clear();
        world.cut_off(1);
        world.start(0);
        world.run_until(1500, |world| world.leads(0) || world.leads(2));
        world.propose(0);
        world.run(50);
        world.held.clear();
        world.run(1000);
        world.agree(&[0, 1, 2]);
    }
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    no_ballot_is_begun_again_after_a_power_cut shows PrepareLeavesEarly BallotIsNotRecorded,
};
