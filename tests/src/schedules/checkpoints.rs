//! Checkpoint transfer to lagging replicas, and the trimming that depends on checkpoints.

use super::embedding::check_answer;
use super::{Schedule, schedules};
use synod::error::{Overload, ProposeError, Rejection};
use synod::{Config, Consistency, Entries, ReadError, RequestId};

use crate::disk::Dice;
use crate::shards::{MS, Setup, Shards, answer};
use crate::sim::machine::{Kind, SYNC_EVERY};

const ENTRIES: u64 = 60;

/// Node 3 restarts after it was away for so long that the others have trimmed their logs.
fn with_one_far_behind(seed: u64) -> Shards {
    far_behind(Setup { seed: 100 * seed, ..Setup::default() })
}

fn far_behind(setup: Setup) -> Shards {
    let setup = Setup { segment_bytes: 256 << 10, machines: Some(Kind::InMemory), ..setup };
    let mut world = Shards::new(setup);
    for node in &mut world.nodes {
        let config = &mut node.config;
        (config.retain_mib, config.hold_entries, config.checkpoint_entries) = (0, 0, 5);
    }
    let mut world = world.led();
    world.kill(2);
    for _ in 0..ENTRIES {
        world.propose_in(1, 0, &[1; 20 << 10]);
        world.run(10);
    }
    world.run(100);
    let info = world.info(0);
    assert!(info.next_index == ENTRIES + 1 && info.first_index > 2, "the log is trimmed: {info:?}");
    world.start(2);
    // What is sent to it is delivered by hand.
    world.held = vec![(0, 2), (1, 2)];
    world
}

/// An on-disk state machine without checkpoints has applied all entries but synced only some. After a power failure it
/// needs the log from its durable index, whatever the commit index is.
fn what_a_machine_has_not_synced_stays_in_the_log() {
    let setup = Setup { segment_bytes: 256 << 10, machines: Some(Kind::WithoutCheckpoints), ..Setup::default() };
    let configure = |config: &mut Config| (config.retain_mib, config.hold_entries, config.groups) = (0, 0, 2);
    let mut world = Shards::new(setup).configured(configure).led();
    let synced = 2 * SYNC_EVERY as u64;
    let entries = synced + SYNC_EVERY as u64 - 1;
    for _ in 0..entries {
        world.propose_in(1, 0, b"entry");
        world.run(10);
        // This puts each entry in its own segment.
        for _ in 0..2 {
            world.propose_in(2, 0, &[2; 100 << 10]);
            world.run(10);
        }
    }
    world.run(1000);
    for at in 0..3 {
        let info = world.info(at);
        assert_eq!(info.next_index, entries + 1);
        assert!(
            1 < info.first_index && info.first_index <= synced + 1,
            "node {} let go what it needs: {info:?}",
            at + 1
        );
    }
}

/// One turn of node 3, or a millisecond when it has nothing to do.
fn step(world: &mut Shards) {
    if !world.step(2) {
        world.pass_ms();
        for at in [0, 1] {
            world.tick(at);
            world.turn(at);
        }
        world.deliver();
        world.tick(2);
        world.feed(0, 2);
        world.feed(1, 2);
    }
}

/// The power fails at every step of a checkpoint transfer. If the WAL then relies on the checkpoint, the node must be
/// able to restore it without help from its peers.
fn what_the_log_counts_on_a_checkpoint_for_is_in_it() {
    let mut world = with_one_far_behind(1);
    let mut steps = 0u64;
    while world.machine_index(2) < ENTRIES {
        step(&mut world);
        steps += 1;
        assert!(steps < 1000, "node 3 does not catch up: {:?}", world.info(2));
    }
    let mut taken_over = 0;
    for cut in steps.saturating_sub(30)..steps + 10 {
        let mut world = with_one_far_behind(1);
        (0..cut).for_each(|_| step(&mut world));
        world.cut_power(2, &mut Dice::new(cut));
        world.held.clear();
        world.cut_off(2);
        world.start(2);
        world.run(10);
        let index = world.info(2).next_index - 1;
        assert_eq!(world.machine_index(2), index, "after {cut} steps the machine lacks what the log counts on");
        taken_over += u32::from(index == ENTRIES);
    }
    assert!(taken_over > 5, "it was hardly ever taken over: {taken_over}");
}

/// While a checkpoint is being fetched, newer ones replace it, again and again. It is kept until it has arrived, and so is
/// the log after it: otherwise the next one would have to be fetched from its beginning, for ever.
fn who_fetches_a_checkpoint_under_load_catches_up() {
    for seed in 1..=5 {
        let mut world = far_behind(Setup { seed: 100 * seed, pull_bytes: 64, ..Setup::default() });
        world.nodes[2].config.retain_mib = 64;
        world.kill(2);
        world.start(2);
        let load = |world: &mut Shards, entries: u64| {
            for _ in 0..entries {
                world.propose_in(1, 0, &[1; 20 << 10]);
                world.run(10);
            }
        };
        let mut rounds = 0;
        while world.machine_index(2) == 0 {
            let before = world.info(0).checkpoint_index;
            load(&mut world, 20);
            assert!(world.info(0).checkpoint_index > before + 10, "newer ones are taken");
            [0, 1].into_iter().for_each(|from| world.deliver_one(from, 2));
            rounds += 1;
            assert!(rounds < 100, "seed {seed}: node 3 has no checkpoint: {:?}", world.shard(2).machine_state(1));
        }
        assert!(rounds > 3, "seed {seed}: it came at once");
        let fetched = world.machine_index(2);
        world.held.clear();
        load(&mut world, 100);
        world.run(1000);
        world.agree(&[0, 1, 2]);
        assert_eq!(world.info(2).first_index, fetched + 1, "seed {seed}: the log has brought all that is behind it");
        // Then it is no longer needed.
        world.run(10_000);
        load(&mut world, 20);
        assert!(world.info(0).first_index > fetched + 1, "seed {seed}: the log is trimmed again");
    }
}

/// A node restarts at any moment under load. After its newest checkpoint its log is complete: a lagging replica is given
/// first the one and then the other, whether or not this node can go on and take a newer checkpoint.
fn checkpoint_and_log_join_after_a_restart() {
    let mut trimmed = 0;
    for entries in 30..90 {
        let setup = Setup { segment_bytes: 256 << 10, machines: Some(Kind::OnDisk), ..Setup::default() };
        let configure = |config: &mut Config| {
            (config.retain_mib, config.hold_entries, config.checkpoint_entries) = (0, 0, 5);
        };
        let mut world = Shards::new(setup).configured(configure).led();
        for _ in 0..entries {
            world.propose_in(1, 0, &[1; 20 << 10]);
            world.run(1);
        }
        world.kill(0);
        world.cut_off(0);
        world.start(0);
        let info = world.info(0);
        assert!(info.first_index <= info.checkpoint_index + 1, "{entries} entries: {info:?}");
        trimmed += u32::from(info.first_index > 1);
    }
    assert!(trimmed > 30, "hardly any log was trimmed: {trimmed}");
}

/// The last entries are chosen, but only their leader knows it: by its vote and that of node 2. It takes a checkpoint,
/// restarts, trims its log, and the checkpoint rots. As a leader it could give the others neither the entries nor a state;
/// they have the entries, and must lead.
fn who_lacks_a_state_lets_others_lead() {
    let setup = Setup { segment_bytes: 256 << 10, machines: Some(Kind::InMemory), ..Setup::default() };
    let configure = |config: &mut Config| {
        (config.retain_mib, config.hold_entries, config.checkpoint_entries) = (0, 0, 5);
    };
    let mut world = Shards::new(setup).configured(configure).led();
    let first = world.propose(0);
    world.run(200);
    assert!(matches!(*first.lock().unwrap(), Some(Ok(_))));
    let last: Vec<_> = (0..20).map(|_| world.submit(1, 0, b"entry")).collect();
    world.turn(0);
    world.deliver_one(0, 1);
    world.deaf = vec![1, 2];
    world.held = vec![(0, 1), (0, 2), (1, 2), (2, 1)];
    world.deliver();
    assert!(last.iter().all(|told| matches!(*told.lock().unwrap(), Some(Ok(_)))), "they are chosen");
    world.run(10);
    world.cut_off(0);
    // Each start continues the log in another segment. Those that are not needed wait to be recycled.
    for _ in 0..4 {
        world.kill(0);
        world.start(0);
        world.run(100);
    }
    let (info, other) = (world.info(0), world.info(1));
    assert!(info.first_index == 22 && other.next_index == 2, "{info:?} {other:?}");
    world.kill(0);
    world.rot_checkpoints(0);
    (world.held, world.deaf) = (Vec::new(), Vec::new());
    for at in [1, 2] {
        world.kill(at);
        world.start(at);
    }
    world.start(0);
    world.run_until(5000, |world| world.leads(1) || world.leads(2));
    let leader = (0..3).find(|at| world.leads(*at));
    let state = world.shard(0).machine_state(1);
    assert!(leader.is_some_and(|leader| leader > 0), "{leader:?} leads: {state:?}");
    let next = world.propose(leader.unwrap());
    world.run_until(5000, |world| world.machine_index(0) == 22);
    assert!(matches!(*next.lock().unwrap(), Some(Ok(_))));
    assert_eq!(world.machine_index(0), 22, "it is given a state");
    world.agree(&[0, 1, 2]);
}

/// The WAL grows by many segments between two trim checks, each segment with other groups. All these groups take
/// checkpoints at once: one segment at a time, trimming would be slower than growth.
fn all_groups_that_keep_the_log_take_checkpoints_together() {
    const GROUPS: u64 = 40;
    let setup = Setup { segment_bytes: 256 << 10, machines: Some(Kind::InMemory), ..Setup::default() };
    let mut world = Shards::lone_of(setup, |config| {
        (config.groups, config.retain_mib, config.hold_entries) = (GROUPS, 0, 0);
    });
    world.run_until(3000, |world| (1..=GROUPS).all(|group| world.leads_in(group, 0)));
    // The first time, all groups are in the oldest segment, where their epochs begin.
    for _ in 0..2 {
        for group in 1..=GROUPS {
            world.propose_in(group, 0, &[1; 100 << 10]);
        }
        let grown = world.shard(0).log_bytes();
        assert!(grown >= 4 << 20, "{grown}");
        world.run(100);
        let left = world.shard(0).log_bytes();
        assert!(left <= 1 << 20, "{left} of {grown} bytes are left");
    }
}

/// Node 3 has fetched a checkpoint, and has yet to restore it.
fn before_a_restore(apply_threads: bool) -> Shards {
    let mut world = far_behind(Setup { apply_threads, ..Setup::default() });
    let is_fetched = (0..5000).any(|_| {
        step(&mut world);
        world.info(2).checkpoint_index > 0
    });
    assert!(is_fetched && world.machine_index(2) == 0);
    world
}

fn a_fetched_checkpoint_that_rots_before_its_restore_is_fetched_again() {
    for apply_threads in [false, true] {
        let mut world = before_a_restore(apply_threads);
        world.rot_checkpoints(2);
        world.held.clear();
        world.run_until(5000, |world| world.machine_index(2) == ENTRIES);
        assert_eq!(world.machine_state(1, 2), world.machine_state(1, 0));
    }
}

fn a_submission_at_a_node_that_restores_a_checkpoint_waits_for_its_response() {
    for (apply_threads, has_id) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut world = before_a_restore(apply_threads);
        world.nodes[2].holds_store = true;
        world.held.clear();
        let (told, tell) = answer();
        let id = has_id.then_some(RequestId { client: 7, sequence: 1 });
        world.shard(2).submit(1, id, Entries::one(b"entry").unwrap(), 5000 * MS, tell);
        world.run(200);
        assert_eq!((world.info(2).next_index, world.machine_index(2)), (ENTRIES + 2, 0));
        assert_eq!(*told.lock().unwrap(), None);
        world.nodes[2].holds_store = false;
        check_answer(&mut world, &told, ENTRIES + 1, b"entry");
    }
}

/// Rots the checkpoints of nodes 1 and 2, the only ones that have the state. A second call flips the same bits back.
fn rot_all_copies(world: &mut Shards) {
    (0..2).for_each(|at| world.rot_checkpoints(at));
}

fn restart_both(world: &mut Shards) {
    (0..2).for_each(|at| world.kill(at));
    (0..2).for_each(|at| world.start(at));
    world.run(2000);
}

fn the_last_copies_of_a_state_are_kept_and_callers_hear_of_their_damage() {
    let mut world = with_one_far_behind(1);
    world.kill(2);
    restart_both(&mut world);
    rot_all_copies(&mut world);
    (0..2).for_each(|_| restart_both(&mut world));
    let (proposal, read) = (world.propose(0), world.read(0, Consistency::Stale, 10));
    world.run(200);
    let (proposal, read) = (proposal.lock().unwrap().unwrap(), read.lock().unwrap().take().unwrap());
    assert!(matches!(proposal, Err(ProposeError::Rejected(Rejection::Overloaded { what: Overload::Machine, .. }))));
    assert!(matches!(&read, Err(ReadError::Disk(why)) if why.contains("no intact checkpoint")), "{read:?}");
    rot_all_copies(&mut world);
    restart_both(&mut world);
    assert_eq!([0, 1].map(|at| world.machine_index(at)), [ENTRIES; 2]);
}

fn the_scrub_replaces_the_rotten_checkpoints_of_an_idle_group() {
    let mut world = with_one_far_behind(1);
    world.kill(2);
    world.run(2000);
    rot_all_copies(&mut world);
    world.run(12_000);
    restart_both(&mut world);
    assert_eq!([0, 1].map(|at| world.machine_index(at)), [ENTRIES; 2]);
}

/// The schedules of this module.
pub(super) const SCHEDULES: &[Schedule] = schedules! {
    what_the_log_counts_on_a_checkpoint_for_is_in_it shows CheckpointsAreInstalledEarly,
    what_a_machine_has_not_synced_stays_in_the_log shows MachinesAreForgotten,
    who_fetches_a_checkpoint_under_load_catches_up,
    checkpoint_and_log_join_after_a_restart,
    who_lacks_a_state_lets_others_lead,
    a_fetched_checkpoint_that_rots_before_its_restore_is_fetched_again shows DamagedRestoresStopTheNode,
    a_submission_at_a_node_that_restores_a_checkpoint_waits_for_its_response shows OutcomesOutrunRestores,
    the_last_copies_of_a_state_are_kept_and_callers_hear_of_their_damage shows DamagedCheckpointsAreDeleted,
    the_scrub_replaces_the_rotten_checkpoints_of_an_idle_group shows CheckpointsAreNotScrubbed,
    all_groups_that_keep_the_log_take_checkpoints_together shows CheckpointsWaitInLine,
};
