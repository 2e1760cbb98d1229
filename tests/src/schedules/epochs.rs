//! The void rule: what happens to a deposed leader's proposals.

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards};

/// Node 1 proposes two entries that nobody hears of. Node 2 leads for a while and gets another value chosen in the first
/// one's slot; then node 1 leads again and finds the second one in its log. It must not count, since the first one did not
/// take effect.
fn an_entry_is_void_without_the_one_before_it() {
    for seed in 0..4 {
        let mut world = Shards::new(Setup { seed: 100 * seed, ..Setup::default() }).led();
        world.cut_off(0);
        let lost = [world.propose(0), world.propose(0)];
        world.run_until(5000, |world| world.leads(1) || world.leads(2));
        let next = world.info(1).next_index;
        world.kill(0);
        world.held.clear();
        world.start(0);
        world.run_until(20_000, |world| world.leads(0));
        world.run(100);
        assert!(world.leads(0), "the preferred node leads");
        assert_eq!(world.info(0).next_index, next, "an entry was committed without the one before it: {lost:?}");
        world.agree(&[0, 1, 2]);
    }
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    an_entry_is_void_without_the_one_before_it shows VoidTakesEffect,
};
