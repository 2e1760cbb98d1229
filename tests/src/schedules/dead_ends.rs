//! While the live data fit, a command gets a full cluster writing again; and a quorum is enough for a log's commands.

use synod::config::Retention;
use synod::log::Bounds;
use synod::simulation::{SimCall, SimOutcome, SimWriter};
use synod::{Config, GroupId};

use super::{Schedule, schedules};
use crate::disk::{Dice, SimDisk};
use crate::shards::{MS, Setup, Shards, answer};
use crate::sim::machine::Kind;
use crate::sim::plan::pick;

const SEGMENT_BYTES: u64 = 256 << 10;

fn cluster(nodes: usize, configure: impl Fn(&mut Config)) -> Shards {
    cluster_of(Setup { nodes, ..Setup::default() }, configure)
}

fn cluster_of(setup: Setup, configure: impl Fn(&mut Config)) -> Shards {
    let world = Shards::new(Setup { segment_bytes: SEGMENT_BYTES, ..setup });
    let defaults = |config: &mut Config| (config.keep, config.retain_mib) = (Retention::UntilTrimmed, 1);
    // A batch must fit into the frames of these small segments.
    world.configured(defaults).configured(|config| config.batch_entries_max = 2).configured(configure).led()
}

fn leader(world: &mut Shards, group: GroupId) -> usize {
    let find = |world: &Shards| (0..world.nodes.len()).find(|at| world.leads_in(group, *at));
    world.run_until(3000, |world| find(world).is_some());
    find(world).unwrap_or(0)
}

/// Returns whether an entry of `bytes` is committed, with retries for three seconds.
fn append(world: &mut Shards, group: GroupId, bytes: usize) -> bool {
    (0..30).any(|_| {
        let at = leader(world, group);
        let told = world.propose_in(group, at, &vec![group as u8; bytes]);
        let is_committed = || matches!(*told.lock().unwrap(), Some(Ok(_)));
        world.run(1);
        world.run_until(100, |_| is_committed());
        is_committed()
    })
}

fn call(world: &mut Shards, group: GroupId, call: SimCall) -> SimOutcome {
    let ((told, tell), at) = (answer(), leader(world, group));
    world.shard(at).log_call(group, call, tell);
    world.run_until(6000, |_| told.lock().unwrap().is_some());
    told.lock().unwrap().take().expect("a call ends")
}

fn bounds(world: &mut Shards, group: GroupId) -> Bounds {
    call(world, group, SimCall::bounds()).bounds().expect("the group has a leader").1
}

fn check_entry(world: &mut Shards, at: usize, group: GroupId, index: u64) {
    let (told, tell) = answer();
    world.shard(at).read(group, index, tell);
    world.run_until(1000, |_| told.lock().unwrap().is_some());
    let read = told.lock().unwrap().take().expect("a read ends").unwrap();
    assert_eq!(read.entries.iter().next().unwrap()[0], group as u8);
}

fn logs_that_are_truncated_to_their_last_entry_take_no_more() {
    let mut world = cluster(3, |config| (config.groups, config.wal_mib_max) = (50, 4));
    world.kill(2);
    for group in 1..=50 {
        (0..30).for_each(|_| assert!(append(&mut world, group, 3900), "group {group}"));
        let seen = bounds(&mut world, group);
        assert_eq!(call(&mut world, group, SimCall::truncate(seen, 30)).result(), Some(Ok(30)));
    }
    // Node 3 continues from the states that compaction has derived.
    world.kill(1);
    (1..3).for_each(|at| world.start(at));
    world.run(8000);
    for group in 1..=50 {
        (0..3).for_each(|at| check_entry(&mut world, at, group, 30));
        assert_eq!(world.shard(2).info(group).unwrap().chain, world.shard(0).info(group).unwrap().chain);
    }
}

/// Group 1 fills the disks or the WALs behind the entries of others, and is trimmed while nodes crash.
fn escape(seed: u64) {
    let dice = &mut Dice::new(seed);
    let (nodes, groups, segments) = (pick(dice, &[1, 3]), pick(dice, &[2, 3, 8]), pick(dice, &[16, 24, 48]));
    let (bytes, is_disk) = (pick(dice, &[3000, 10_000, 40_000]), dice.below(4) > 0);
    let mut world = cluster(nodes, |config| {
        (config.groups, config.retain_mib) = (groups, [1, 100][usize::from(is_disk && seed.is_multiple_of(2))]);
        config.wal_mib_max = if is_disk { 1000 } else { segments / 4 };
    });
    world.nodes.iter_mut().filter(|_| is_disk).for_each(|node| node.disk.limit_bytes(segments * SEGMENT_BYTES));
    let older = segments * SEGMENT_BYTES / 2 * pick(dice, &[10, 25, 40]) / 100 / bytes as u64;
    let (first, depth) = (pick(dice, &[1, 2]), pick(dice, &[1, 4]));
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 1);
    // Entries in flight at a roll are not in its summaries, and a new leader writes them again.
    let mut append_many = |group| {
        for _ in 1..depth {
            let at = leader(&mut world, group);
            world.propose_in(group, at, &vec![group as u8; bytes]);
            world.run(1);
        }
        append(&mut world, group, bytes)
    };
    (0..older / depth).for_each(|round| assert!(append_many(first + round % (groups + 1 - first)), "seed {seed}"));
    assert!((0..10_000).any(|_| !append_many(1)), "seed {seed} is never full");

    for at in 0..nodes {
        let end = world.info(at).next_index;
        world.nodes[at].sync_ms = 0;
        world.shard(at).trim(1, end - 1, 1000 * MS);
        world.turn(at);
        world.nodes[at].sync_ms = 1;
    }
    for _ in 0..pick(dice, &[0, 2, 8]) {
        world.run(dice.below(60) as u64);
        let at = dice.below(nodes);
        world.cut_power(at, dice);
        world.start(at);
    }
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 0);
    world.run(3000);
    for group in 1..=groups {
        assert!(append(&mut world, group, 100), "seed {seed}: {:?}", world.shard(0).why_kept());
    }
    world.run(1500);
    for at in 0..nodes {
        assert_eq!(world.shard(at).why_kept(), None, "seed {seed}, node {}", at + 1);
        for group in 2..=groups {
            (1..world.shard(0).info(group).unwrap().next_index)
                .for_each(|index| check_entry(&mut world, at, group, index));
        }
    }
}

fn one_trim_frees_full_nodes_although_they_crash() {
    let seeds = 0..if std::env::var_os("SYNOD_DEEP").is_some() { 600 } else { 16 };
    let failures = Vec::from_iter(seeds.filter_map(|seed| super::failure_of(|| escape(seed)).err()));
    assert!(failures.is_empty(), "{failures:#?}");
}

fn restarts_on_a_full_disk_leave_the_reserve() {
    let mut world = cluster(1, |config| config.groups = 2);
    world.nodes[0].disk.limit_bytes(16 * SEGMENT_BYTES);
    (0..20).for_each(|_| assert!(append(&mut world, 2, 10_000)));
    assert!((0..1000).any(|_| !append(&mut world, 1, 10_000)));
    // Other files take every block that is given back, and no process lives long enough to compact.
    world.nodes[0].disk.limit_bytes(0);
    world.nodes[0].sync_ms = 1;
    for _ in 0..8 {
        world.kill(0);
        world.start(0);
        world.run(3);
    }
    world.run(2000);
    assert!(world.leads(0));
    check_entry(&mut world, 0, 2, 1);
}

/// Two groups, on segments whose margin holds several elections.
fn with_large_segments(machines: Option<Kind>) -> Shards {
    let configure = |config: &mut Config| {
        (config.groups, config.keep, config.retain_mib, config.batch_entries_max) = (2, Retention::UntilTrimmed, 1, 2);
    };
    Shards::new(Setup { segment_bytes: 1 << 20, machines, ..Setup::default() }).configured(configure).led()
}

/// Fills the disks with group 1, behind `older` entries of group 2.
fn fill_disks(world: &mut Shards, older: usize) {
    world.nodes.iter_mut().for_each(|node| node.disk.limit_bytes(48 << 20));
    (0..older).for_each(|_| assert!(append(world, 2, 60_000)));
    assert!((0..1000).any(|_| !append(world, 1, 60_000)));
}

fn resign_until_nobody_leads(world: &mut Shards) {
    let has_ended = (0..1000).any(|_| {
        let at = leader(world, 1);
        let has_resigned = world.leads_in(1, at) && world.shard(at).resign(1);
        world.run(20);
        !has_resigned
    });
    assert!(has_ended, "a full disk has room for any number of elections");
}

fn trim_and_write(world: &mut Shards) {
    for at in 0..3 {
        let end = world.info(at).next_index;
        world.shard(at).trim(1, end - 1, 1000 * MS);
    }
    world.run(5000);
    for group in 1..=2 {
        assert!(append(world, group, 100), "{:?}", world.shard(0).why_kept());
    }
}

fn elections_on_full_disks_leave_compaction_its_room() {
    let mut world = with_large_segments(None);
    fill_disks(&mut world, 100);
    resign_until_nobody_leads(&mut world);
    trim_and_write(&mut world);
    (0..3).for_each(|at| check_entry(&mut world, at, 2, 1));
}

fn full_disks_free_a_log_without_checkpoints_although_it_has_no_leader() {
    let mut world = with_large_segments(Some(Kind::WithoutCheckpoints));
    fill_disks(&mut world, 0);
    resign_until_nobody_leads(&mut world);
    (0..3).for_each(|at| world.sync_machine(1, at));
    // A start forgets what the last leader has told of the voters.
    world.kill(2);
    world.start(2);
    world.run(100);
    let end = world.info(2).next_index;
    world.shard(2).trim(1, end - 1, 1000 * MS);
    world.run(5000);
    assert!(!world.shard(2).is_full(), "{:?}", world.shard(2).why_kept());
    trim_and_write(&mut world);
}

/// Fills the disks of three nodes, and replaces the one that `choose` names by an empty one.
fn replace_among_full_nodes(seed: u64, choose: fn(&mut Shards) -> usize) -> (Shards, usize) {
    let mut world = cluster_of(Setup { nodes: 3, seed, ..Setup::default() }, |_| ());
    world.nodes.iter_mut().for_each(|node| node.disk.limit_bytes(16 * SEGMENT_BYTES));
    assert!((0..1000).any(|_| !append(&mut world, 1, 10_000)));
    let replaced = choose(&mut world);
    world.kill(replaced);
    world.nodes[replaced].disk = SimDisk::new(SEGMENT_BYTES);
    world.nodes[replaced].replica += 1000;
    world.start(replaced);
    world.run(8000);
    (world, replaced)
}

fn full_voters_lead_beside_a_replaced_node() {
    // The disks fill up differently with each seed.
    for seed in 0..4 {
        let (world, replaced) = replace_among_full_nodes(seed, |world| {
            // The other two have the same log, so they need no room to agree on the new voter.
            let lagging = (0..3).min_by_key(|at| world.info(*at).chosen_slot).unwrap();
            let leader = leader(world, 1);
            world.shard(leader).resign(1);
            lagging
        });
        assert!(world.info(replaced).votes, "seed {seed}");
    }
}

fn a_trim_lets_a_full_voter_that_lags_admit_a_replaced_node() {
    // With seed 20, only the new replica has the entries that the voter lacks.
    for seed in 18..22 {
        let (mut world, replaced) = replace_among_full_nodes(seed, |world| leader(world, 1));
        for at in 0..3 {
            let end = world.info(at).next_index;
            world.shard(at).trim(1, end - 1, 1000 * MS);
        }
        world.run_until(3000, |world| world.info(replaced).votes);
        assert!(world.info(replaced).votes, "seed {seed}");
    }
}

fn a_wal_leaves_room_for_the_next_checkpoint() {
    let setup = Setup { nodes: 1, segment_bytes: SEGMENT_BYTES, machines: Some(Kind::InMemory), ..Setup::default() };
    let mut world = Shards::new(setup).led();
    world.nodes[0].disk.limit_bytes(32 * SEGMENT_BYTES);
    for _ in 0..300 {
        assert!(append(&mut world, 1, 20_000) && world.nodes[0].disk.free_bytes() >= 4 * SEGMENT_BYTES);
        world.run(20);
    }
}

fn a_followers_wal_keeps_to_its_own_limit() {
    let mut world = cluster(3, |config| config.wal_mib_max = if config.node == 3 { 2 } else { 100 });
    (0..80).for_each(|_| assert!(append(&mut world, 1, 40_000)));
    assert!(world.shard(2).log_bytes() <= (2 << 20) + 5 * SEGMENT_BYTES);
    let end = world.info(2).next_index;
    world.shard(2).trim(1, end, 1000 * MS);
    world.run(5000);
    world.agree(&[0, 1, 2]);
}

fn an_exclusive_writers_log_has_a_window_only_if_it_was_given_one() {
    for has_window in [false, true] {
        let mut world = cluster(1, |config| config.keep = Retention::Window);
        if has_window {
            world.shard(0).keep_log(1, Retention::Window);
        }
        let seen = bounds(&mut world, 1);
        call(&mut world, 1, SimCall::fence(seen, 7));
        let mut writer = SimWriter::new(bounds(&mut world, 1), 0, 1000 * MS, 1 << 20);
        for _ in 0..80 {
            writer.append(None, &[1; 40_000]).unwrap();
            let outcome = call(&mut world, 1, writer.next_call(1).unwrap());
            writer.advance(Some(outcome), 1);
        }
        world.run(1000);
        assert_eq!((world.info(0).first_index > 1, world.info(0).next_index), (has_window, 81));
    }
}

fn a_restarted_quorum_gives_a_log_its_first_writer() {
    let mut world = cluster(3, |_| ());
    world.run(1100);
    (0..3).for_each(|at| world.kill(at));
    (0..2).for_each(|at| world.start(at));
    let seen = bounds(&mut world, 1);
    assert!(world.leads(0));
    assert_eq!(call(&mut world, 1, SimCall::fence(seen, 7)).result(), Some(Ok(1)));
}

/// Node 2 holds the last value of group 1, but only the witness knows that it is chosen.
fn a_full_witness_still_tells_what_is_chosen() {
    let mut world = cluster(3, |config| {
        (config.groups, config.witnesses, config.retain_mib, config.preferred_leader) = (2, vec![3], 100, Some(1));
    });
    world.run(3000);
    assert!(append(&mut world, 1, 100));
    world.kill(1);
    (0..300).for_each(|_| assert!(append(&mut world, 2, 100)));
    let disk = &mut world.nodes[2].disk;
    disk.limit_bytes(disk.bytes());
    (0..1000).for_each(|_| assert!(append(&mut world, 2, 100)));
    world.kill(0);
    world.start(1);
    world.run_until(10_000, |world| world.leads_in(1, 1));
    assert!(world.leads_in(1, 1));
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    logs_that_are_truncated_to_their_last_entry_take_no_more shows LogsBeginOnlyAtAnchors,
    one_trim_frees_full_nodes_although_they_crash shows TrimsAreForgotten,
    restarts_on_a_full_disk_leave_the_reserve shows StartsNeedASegment,
    elections_on_full_disks_leave_compaction_its_room shows VotesTakeTheRoomOfCompaction,
    full_disks_free_a_log_without_checkpoints_although_it_has_no_leader shows OnlyLeadersFreeLogs,
    a_followers_wal_keeps_to_its_own_limit shows FollowersIgnoreTheLimit,
    an_exclusive_writers_log_has_a_window_only_if_it_was_given_one shows WritersLogsHaveAWindow,
    a_restarted_quorum_gives_a_log_its_first_writer,
    full_voters_lead_beside_a_replaced_node shows FullVotersYieldToLearners,
    a_trim_lets_a_full_voter_that_lags_admit_a_replaced_node shows VotersAskNoLearner,
    a_wal_leaves_room_for_the_next_checkpoint shows WalsCrowdCheckpointsOut,
    a_full_witness_still_tells_what_is_chosen shows FullWitnessesTrimAll,
];
