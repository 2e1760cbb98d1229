//! Checkpoints that are taken only when a replica needs one.

use synod::Config;
use synod::admin::MembershipChange;

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards, member};
use crate::sim::machine::{Kind, SYNC_EVERY};

const ENTRIES: u64 = 15 * SYNC_EVERY as u64;

/// Node 3 is down, and the others have trimmed their logs without a checkpoint.
fn one_far_behind(apply_threads: bool) -> Shards {
    let setup = Setup { segment_bytes: 256 << 10, machines: Some(Kind::OnDemand), apply_threads, ..Setup::default() };
    let configure = |config: &mut Config| (config.retain_mib, config.checkpoint_entries) = (0, 5);
    let mut world = Shards::new(setup).configured(configure).led();
    world.kill(2);
    fill(&mut world, ENTRIES);
    for info in [world.info(0), world.info(1)] {
        assert!(info.first_index > 2 && info.checkpoint_index == 0, "{info:?}");
    }
    world
}

fn fill(world: &mut Shards, entries: u64) {
    for _ in 0..entries {
        world.propose_in(1, 0, &[1; 20 << 10]);
        world.run(10);
    }
}

fn checkpoints(world: &Shards) -> [u64; 3] {
    checkpoints_at(world, [0, 1, 2])
}

fn checkpoints_at<const N: usize>(world: &Shards, nodes: [usize; N]) -> [u64; N] {
    nodes.map(|at| world.info(at).checkpoint_index)
}

fn a_checkpoint_is_taken_for_a_replica_that_needs_it_and_deleted_afterwards() {
    for apply_threads in [false, true] {
        let mut world = one_far_behind(apply_threads);
        world.start(2);
        world.run(2000);
        assert_eq!((world.machine_index(2), checkpoints(&world)[2]), (ENTRIES, ENTRIES));
        world.run(12_000);
        assert_eq!(checkpoints(&world), [0; 3]);
    }
}

/// After a crash the machine knows more entries as committed than the log, and the log needs a quorum to catch up.
fn a_machine_ahead_of_its_log_gives_a_checkpoint_to_the_only_other_voter() {
    for apply_threads in [false, true] {
        let mut world = one_far_behind(apply_threads);
        world.run(1000);
        fill(&mut world, SYNC_EVERY as u64 - 1);
        world.propose(0);
        world.run(1);
        (0..2).for_each(|at| world.kill(at));
        world.start(0);
        let last = ENTRIES + SYNC_EVERY as u64;
        assert!(world.machine_index(0) == last && world.info(0).next_index <= last, "the machine is ahead");
        world.start(2);
        world.run(5000);
        assert_eq!((world.machine_index(2), world.info(2).next_index), (last, last + 1));
        world.agree(&[0, 2]);
    }
}

fn a_checkpoint_stays_while_the_machine_has_not_synced_what_it_covers() {
    let mut world = one_far_behind(false);
    fill(&mut world, 1);
    world.start(2);
    world.run(15_000);
    assert_eq!(checkpoints(&world).iter().max(), Some(&(ENTRIES + 1)));
    fill(&mut world, SYNC_EVERY as u64);
    world.run(2000);
    assert_eq!(checkpoints(&world), [0; 3]);
}

/// Both peers' checkpoints take this long. Returns how many of them take one, for a returning voter or a new learner.
fn peers_that_take_a_checkpoint(is_new: bool, checkpoint_ms: u64) -> usize {
    let mut world = one_far_behind(false);
    let lagging = if is_new { world.join() } else { 2 };
    if is_new {
        world.introduce(0, member(4));
    }
    (0..2).for_each(|at| world.nodes[at].holds_store = true);
    world.start(lagging);
    for _ in 0..checkpoint_ms / 100 {
        world.propose(0);
        world.run(100);
    }
    (0..2).for_each(|at| world.nodes[at].holds_store = false);
    world.run(3000);
    assert_eq!(world.machine_index(lagging), world.machine_index(0));
    checkpoints_at(&world, [0, 1]).iter().filter(|index| **index > 0).count()
}

fn one_peer_takes_a_slow_checkpoint_and_another_one_that_may_hang() {
    for is_new in [false, true] {
        assert_eq!(peers_that_take_a_checkpoint(is_new, 20_000), 1);
        assert_eq!(peers_that_take_a_checkpoint(is_new, 70_000), 2);
    }
}

fn a_learner_gets_no_vote_before_its_machine_has_the_state() {
    let mut world = one_far_behind(false);
    world.start(2);
    world.run(3000);
    let new = world.join();
    world.introduce(0, member(4));
    world.nodes[new].holds_store = true;
    world.start(new);
    let added = world.change_voters(0, MembershipChange::Add(4), 20_000);
    world.run(5000);
    assert!(added.lock().unwrap().is_none() && world.info(0).configuration == world.info(1).configuration);
    assert_eq!(world.machine_index(new), 0);
    world.nodes[new].holds_store = false;
    world.run(5000);
    assert_eq!(added.lock().unwrap().take().unwrap().unwrap().voters.len(), 4);
    assert_eq!(world.machine_index(new), world.machine_index(0));
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_checkpoint_is_taken_for_a_replica_that_needs_it_and_deleted_afterwards,
    a_machine_ahead_of_its_log_gives_a_checkpoint_to_the_only_other_voter shows CheckpointsWaitForTheLog,
    a_checkpoint_stays_while_the_machine_has_not_synced_what_it_covers shows CheckpointsGoBeforeTheMachineSyncs,
    one_peer_takes_a_slow_checkpoint_and_another_one_that_may_hang shows EveryPeerTakesACheckpoint HungCheckpointsAreAwaited,
    a_learner_gets_no_vote_before_its_machine_has_the_state shows StatelessLearnersVote,
];
