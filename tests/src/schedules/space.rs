//! Full WALs and full disks, and WALs that consist mostly of group summaries.

use synod::config::Retention;
use synod::error::{Overload, ProposeError, Rejection};
use synod::propose::Outcome;
use synod::{Config, GroupId};

use super::{Schedule, schedules};
use crate::shards::{MS, Setup, Shards, answer, member};

const SEGMENT_BYTES: u64 = 64 << 10;
const ENTRY: [u8; 10_000] = [7; 10_000];

/// A single node whose groups all have a leader. Its log has 16 segments for each MiB.
fn lone(configure: impl Fn(&mut Config)) -> Shards {
    let setup = Setup { nodes: 1, segment_bytes: SEGMENT_BYTES, ..Setup::default() };
    let mut world = Shards::new(setup).configured(configure);
    let Config { groups, wal_mib_max, .. } = world.nodes[0].config;
    // Or a log that writes without end would never finish its turn.
    world.nodes[0].disk.limit_bytes((2 * wal_mib_max) << 20);
    world.start(0);
    world.run_until(5000, |world| (1..=groups).all(|group| world.leads_in(group, 0)));
    world
}

fn append(world: &mut Shards, group: GroupId) -> Outcome {
    let told = world.propose_in(group, 0, &ENTRY);
    world.run(1);
    world.run_until(5000, |_| told.lock().unwrap().is_some());
    told.lock().unwrap().expect("a proposal is answered")
}

/// Appends with retries for a second, as a client does under backpressure.
fn append_patiently(world: &mut Shards, group: GroupId) -> Outcome {
    for _ in 0..50 {
        match append(world, group) {
            Ok(committed) => return Ok(committed),
            Err(_) => world.run(20),
        }
    }
    append(world, group)
}

/// Appends until the group rejects entries with the overload `what`, and returns how many it accepted.
fn fill(world: &mut Shards, group: GroupId, what: Overload) -> u64 {
    for entries in 0..2000 {
        if let Err(error) = append_patiently(world, group) {
            assert!(lacks(error, what), "{error}");
            return entries;
        }
    }
    panic!("group {group} is never refused");
}

fn lacks(error: ProposeError, room: Overload) -> bool {
    matches!(error, ProposeError::Rejected(Rejection::Overloaded { what, .. }) if what == room)
}

fn check_stops_writing(world: &mut Shards) {
    world.run(3000);
    let written = world.nodes[0].written;
    world.run(3000);
    assert_eq!(world.nodes[0].written - written, 0, "bytes written without a client");
}

fn create(world: &mut Shards, group: GroupId) {
    world.run(500);
    let told = world.change_groups(0, group, true, 5000);
    world.run_until(5000, |world| told.lock().unwrap().is_some() && world.leads_in(group, 0));
    assert!(world.leads_in(group, 0));
}

fn summaries_larger_than_a_segment_take_a_bounded_share() {
    // The first log is the smallest that the config allows for so many groups.
    for (wal_mib_max, times_max) in [(1, 4), (8, 2)] {
        let mut world = lone(|config| (config.groups, config.retain_mib, config.wal_mib_max) = (600, 0, wal_mib_max));
        for _ in 0..2 {
            check_stops_writing(&mut world);
            let before = world.nodes[0].written;
            (0..400).for_each(|_| assert_eq!(append_patiently(&mut world, 1).err(), None));
            let written = world.nodes[0].written - before;
            assert!(written < times_max * 400 * ENTRY.len() as u64, "{written} bytes for 400 entries");
            world.kill(0);
            world.start(0);
        }
    }
}

fn sessions_are_refused_before_they_fill_the_log() {
    let mut world = lone(|config| (config.groups, config.retain_mib, config.wal_mib_max) = (40, 0, 1));
    let open_in_all = |world: &mut Shards| {
        let told = Vec::from_iter((1..=40).map(|group| {
            let (told, tell) = answer();
            world.shard(0).open_session(group, tell);
            told
        }));
        world.run_until(5000, |_| told.iter().all(|told| told.lock().unwrap().is_some()));
        told.iter().filter(|told| matches!(*told.lock().unwrap(), Some(Ok(_)))).count()
    };
    let (mut sessions, mut refused_ms) = (0, 0);
    while refused_ms < 1000 && sessions < 20_000 {
        let opened = open_in_all(&mut world);
        sessions += opened;
        refused_ms = if opened == 0 { refused_ms + 20 } else { 0 };
        world.run(if opened == 0 { 20 } else { 0 });
    }
    assert!((15_000..20_000).contains(&sessions), "{sessions} sessions of 12 bytes in a fifth of a MiB");
    (0..200).for_each(|_| assert_eq!(append_patiently(&mut world, 1).err(), None));
    check_stops_writing(&mut world);
    assert_eq!(open_in_all(&mut world), 0);
}

fn a_log_that_cannot_shrink_is_not_copied_again_and_again() {
    let mut world = lone(|config| (config.retain_mib, config.wal_mib_max) = (0, 2));
    append(&mut world, 1).unwrap();
    world.shard(0).pin(1, "slow", Some((1, 3_600_000 * MS))).unwrap();
    fill(&mut world, 1, Overload::Log);
    check_stops_writing(&mut world);
    world.shard(0).pin(1, "slow", None).unwrap();
    append_patiently(&mut world, 1).unwrap();
}

/// Group 2 has a live entry in each segment, so each has to be compacted.
fn a_full_log_compacts_many_segments_between_two_maintenance_ticks() {
    let mut world = lone(|config| (config.groups, config.retain_mib, config.wal_mib_max) = (2, 0, 4));
    for group in [1, 2] {
        world.shard(0).pin(group, "slow", Some((1, 3_600_000 * MS))).unwrap();
    }
    while append_patiently(&mut world, 1).is_ok() {
        world.propose_in(2, 0, b"small");
    }
    assert!(world.shard(0).log_bytes() > 4 << 20);
    world.shard(0).pin(1, "slow", None).unwrap();
    world.run(100);
    assert!(world.shard(0).log_bytes() <= 3 << 20, "{} bytes", world.shard(0).log_bytes());
    assert_eq!(world.shard(0).info(2).unwrap().first_index, 1);
    check_stops_writing(&mut world);
}

fn a_full_group_leaves_room_for_a_window() {
    // One that is created at run time has entries before its first summary.
    for full in [2, 9] {
        let mut world = lone(|config| {
            (config.groups, config.keep, config.retain_mib, config.wal_mib_max) = (2, Retention::UntilTrimmed, 1, 4);
        });
        create(&mut world, 9);
        world.shard(0).keep_log(1, Retention::Window);
        let entries = fill(&mut world, full, Overload::Log);
        assert!(entries > 50, "{entries}");
        (0..600).for_each(|_| assert_eq!(append_patiently(&mut world, 1).err(), None));
        let kept = world.shard(0).info(full).unwrap();
        assert_eq!((kept.first_index, kept.next_index), (1, entries + 1));
        check_stops_writing(&mut world);
    }
}

fn a_window_as_large_as_the_log_allows_moves_on() {
    let mut world = lone(|config| (config.retain_mib, config.wal_mib_max) = (3, 4));
    (0..600).for_each(|_| assert_eq!(append_patiently(&mut world, 1).err(), None));
    let kept = world.info(0);
    assert!(kept.next_index - kept.first_index > 100, "{kept:?}");
}

/// Three nodes that keep all entries, with group 9. These nodes have a disk of 32 segments.
fn with_small_disks(small: &[usize]) -> Shards {
    let world = Shards::new(Setup { segment_bytes: SEGMENT_BYTES, ..Setup::default() });
    let mut world = world.configured(|config| config.keep = Retention::UntilTrimmed).led();
    small.iter().for_each(|at| world.nodes[*at].disk.limit_bytes(32 * SEGMENT_BYTES));
    create(&mut world, 9);
    world
}

fn drop_group_9(world: &mut Shards) {
    let dropped = world.change_groups(0, 9, false, 5000);
    world.run(6000);
    assert!(matches!(*dropped.lock().unwrap(), Some(Ok(_))), "{dropped:?}");
}

fn a_full_follower_keeps_room_to_drop_a_group_and_to_start() {
    let mut world = with_small_disks(&[2]);
    for entry in 0..300 {
        append(&mut world, if entry % 30 == 0 { 1 } else { 9 }).unwrap();
    }
    world.kill(2);
    world.start(2);
    drop_group_9(&mut world);
    world.agree(&[0, 1, 2]);
    assert_eq!(world.info(2).first_index, 1);
    for (at, node) in world.nodes.iter().enumerate() {
        let bytes = node.disk.bytes();
        assert!(bytes <= 16 * SEGMENT_BYTES, "node {} has {bytes} bytes for 10 entries", at + 1);
    }
}

fn by_default_only_a_trim_or_a_state_machine_frees_entries() {
    for machines in [None, Some(crate::sim::machine::Kind::WithoutCheckpoints)] {
        let setup = Setup { nodes: 1, segment_bytes: SEGMENT_BYTES, machines, ..Setup::default() };
        let configure = |config: &mut Config| {
            (config.keep, config.retain_mib, config.wal_mib_max) = (Retention::default(), 0, 2);
        };
        let mut world = Shards::new(setup).configured(configure).led();
        if machines.is_none() {
            assert!(fill(&mut world, 1, Overload::Log) * ENTRY.len() as u64 > 2 * SEGMENT_BYTES);
            assert_eq!(world.info(0).first_index, 1);
            continue;
        }
        for _ in 0..500 {
            append_patiently(&mut world, 1).unwrap();
            world.sync_machine(1, 0);
        }
        assert!(world.info(0).first_index > 1);
    }
}

fn a_follower_keeps_its_reserve_while_the_disk_is_slow_to_refuse_a_segment() {
    let mut world = with_small_disks(&[2]);
    world.nodes[2].prepare_ms = 30;
    for _ in 0..300 {
        append(&mut world, 9).unwrap();
    }
    world.run(3000);
    drop_group_9(&mut world);
    let bytes = world.nodes[2].disk.bytes();
    assert!(bytes <= 16 * SEGMENT_BYTES, "node 3 has {bytes} bytes for no entries");
}

/// The first freed segment replaces the spare that the disk has refused, and is still in progress when the last is freed.
fn a_full_disk_gets_back_the_reserve_of_a_dropped_group() {
    let mut world = with_small_disks(&[2]);
    for _ in 0..300 {
        append(&mut world, 9).unwrap();
    }
    world.run(3000);
    world.nodes[2].prepare_ms = 30;
    world.change_groups(0, 9, false, 5000);
    let segments = |world: &Shards| world.nodes[2].disk.bytes() / SEGMENT_BYTES;
    world.run_until(6000, |world| segments(world) <= 3);
    assert_eq!(segments(&world), 3, "the open segment and two spares");
}

/// Another program takes all free space of node 3.
fn elections_leave_room_for_a_trim_while_the_disk_is_slow_to_refuse_a_segment() {
    let mut world = with_small_disks(&[]);
    let taken = world.nodes[2].disk.bytes();
    world.nodes[2].disk.limit_bytes(taken);
    world.nodes[2].prepare_ms = 3000;
    for _ in 0..30 {
        append(&mut world, 1).unwrap();
    }
    for from in [0, 1].repeat(20) {
        world.transfer(from, 2 - from as u64, 100);
        world.run_until(100, |world| world.leads(1 - from));
        world.run(5);
    }
    assert!(world.promised(2) < world.promised(0), "node 3 has stopped voting");

    world.nodes[2].prepare_ms = 0;
    world.run(4000);
    for _ in 0..30 {
        let next_index = world.info(2).next_index;
        world.shard(2).trim(1, next_index, 100 * MS);
        world.run(500);
    }
    world.agree(&[0, 1, 2]);
}

/// Node 3 learns that half of a large entry of group 9 is chosen, and loses that leader. The elections of group 1
/// fill its disk.
fn half_of_a_large_entry_does_not_keep_the_oldest_segment_of_a_full_disk() {
    let setup = Setup { segment_bytes: SEGMENT_BYTES, part_bytes: 16, ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.keep = Retention::UntilTrimmed).led();
    create(&mut world, 9);
    world.shard(0).transfer(9, 1, 100 * MS, |_| ());
    world.run_until(1000, |world| world.leads_in(9, 0));
    world.run(100);
    let taken = world.nodes[2].disk.bytes();
    world.nodes[2].disk.limit_bytes(taken);
    let progress =
        |world: &mut Shards| world.shard(2).info(9).map(|info| (info.applied_slot, info.next_index)).unwrap();
    let before = progress(&mut world);
    world.propose_in(9, 0, &[7; 16 * 70]);
    while progress(&mut world) == before {
        (0..3).for_each(|at| world.turn(at));
        let (from, to) = world.due().expect("the entry is in flight");
        world.deliver_one(from, to);
    }
    world.hold(0, 2);
    for from in [0, 1].repeat(20) {
        world.transfer(from, 2 - from as u64, 100);
        world.run_until(100, |world| world.leads(1 - from));
        world.run(5);
    }
    let half = progress(&mut world);
    assert_eq!(half.1, 1, "node 3 has only half of the entry");
    world.kill(2);
    world.start(2);
    assert_eq!(progress(&mut world), half, "the moved parts are replayed");

    world.held.clear();
    world.run(5000);
    assert_eq!(progress(&mut world).1, 2);
    assert_eq!(world.shard(2).info(9).unwrap().first_index, 1);
    world.agree(&[0, 1, 2]);
}

/// The learner's disk is small, so the learner takes no values beyond its spare segments.
fn a_learner_that_keeps_its_reserve_catches_up_as_fast_as_it_gets_segments() {
    let mut world = Shards::new(Setup { segment_bytes: SEGMENT_BYTES, ..Setup::default() }).led();
    for _ in 0..300 {
        append(&mut world, 1).unwrap();
    }
    let learner = world.join();
    world.nodes[learner].disk.limit_bytes(256 * SEGMENT_BYTES);
    world.nodes[learner].prepare_ms = 5;
    world.introduce(0, member(4));
    world.start(learner);
    world.run_until(5000, |world| world.info(learner).next_index > 1);
    world.run(1500);
    assert_eq!(world.info(learner).next_index, 301);
}

fn a_large_entry_that_fills_the_disk_does_not_keep_it_full() {
    let setup = Setup { nodes: 1, segment_bytes: SEGMENT_BYTES, part_bytes: 16_000, ..Setup::default() };
    let mut world = Shards::new(setup).configured(|config| config.retain_mib = 0).led();
    world.nodes[0].disk.limit_bytes(16 * SEGMENT_BYTES);
    let large = world.propose_in(1, 0, &vec![7; 40 * SEGMENT_BYTES as usize]);
    world.run(5000);
    assert!(*large.lock().unwrap() == Some(Err(ProposeError::Superseded)), "{large:?}");
    assert_eq!(append_patiently(&mut world, 1).map(|committed| committed.first_index), Ok(1));
}

/// The leader gives the entry up because its quorum is leaving, and keeps its epoch.
fn half_of_a_large_entry_keeps_no_segment_in_an_idle_group() {
    let setup = Setup { nodes: 2, segment_bytes: SEGMENT_BYTES, part_bytes: 1000, ..Setup::default() };
    let mut world = Shards::new(setup)
        .configured(|config| {
            config.groups = 2;
            config.retain_mib = 0;
            config.preferred_leader = Some(1);
        })
        .led();
    world.run(3000);
    world.nodes[0].sync_ms = 1;
    let epoch = world.info(0).epoch;
    let large = world.propose_in(1, 0, &vec![7; 100_000]);
    world.run(5);
    world.shard(1).leave(|_| ());
    world.run(20);
    world.kill(1);
    world.start(1);
    world.run(5000);
    assert_eq!(*large.lock().unwrap(), Some(Err(ProposeError::Superseded)));
    assert_eq!(world.info(0).epoch, epoch);

    let mut written = 0;
    while written < 40 * SEGMENT_BYTES {
        let outcome = world.propose_in(2, 0, &[7; 45_000]);
        world.run_until(5000, |_| outcome.lock().unwrap().is_some());
        written += 45_000;
    }
    world.run(5000);
    assert!(world.nodes[0].disk.bytes() < 20 * SEGMENT_BYTES, "{}", world.nodes[0].disk.bytes());
}

fn a_crash_loop_on_a_full_disk_wastes_no_space_on_copies() {
    let mut world = lone(|config| {
        (config.groups, config.keep, config.retain_mib, config.wal_mib_max) = (2, Retention::UntilTrimmed, 0, 8);
    });
    world.nodes[0].disk.limit_bytes(32 * SEGMENT_BYTES);
    world.shard(0).keep_log(2, Retention::Window);
    (0..60).for_each(|_| assert_eq!(append_patiently(&mut world, 1).err(), None));
    // The pin ends with the process. The space of group 2 is then behind segments that must be copied.
    world.shard(0).pin(2, "slow", Some((1, 3_600_000 * MS))).unwrap();
    fill(&mut world, 2, Overload::Disk);
    world.nodes[0].sync_ms = 1;
    for ms in [3, 25] {
        world.kill(0);
        world.start(0);
        world.run(ms);
    }
    world.run(3000);
    append_patiently(&mut world, 2).unwrap();
    assert_eq!(world.info(0).first_index, 1);
}

fn a_leader_refuses_what_full_voters_cannot_choose() {
    for small in [&[1, 2][..], &[0, 1, 2]] {
        let mut world = with_small_disks(small);
        let is_refused = |_: &u32| {
            // Time for a heartbeat: these segments hold only three entries.
            world.run(60);
            append(&mut world, 9).is_err_and(|error| lacks(error, Overload::Disk))
        };
        assert!((0..200).find(is_refused).is_some());
        drop_group_9(&mut world);
        let leader = (0..3).find(|at| world.leads(*at)).expect("group 1 has a leader");
        let told = world.propose(leader);
        world.run(100);
        assert!(matches!(*told.lock().unwrap(), Some(Ok(_))), "{told:?}");
    }
}

/// Node 1 proposes a burst just before these nodes' disks are full, and is cut off before it hears of any vote. The next
/// leader writes those values again. The segments are large enough for the burst to exceed their margin.
fn drop_after_a_burst_is_adopted(small: &[usize], remedy: impl Fn(&mut Shards)) {
    static BULK: [u8; 40_000] = [7; 40_000];
    let filled = |entries: u64| {
        let world = Shards::new(Setup { segment_bytes: 1 << 20, ..Setup::default() });
        let mut world =
            world.configured(|config| (config.keep, config.batch_entries_max) = (Retention::UntilTrimmed, 1)).led();
        small.iter().for_each(|at| world.nodes[*at].disk.limit_bytes(10 << 20));
        create(&mut world, 9);
        let is_taken = |index: &u64| {
            world.propose_in(9, 0, &BULK);
            (0..500).any(|_| {
                world.run(1);
                world.shard(small[0]).info(9).unwrap().next_index > *index
            })
        };
        let taken = (1..=entries).take_while(is_taken).count() as u64;
        (world, taken)
    };
    let (_, entries_max) = filled(1000);
    for left in [1, 4, 7, 8] {
        let (mut world, _) = filled(entries_max - left);
        world.held.extend([(1, 0), (2, 0)]);
        for _ in 0..24 {
            world.submit(9, 0, &BULK);
        }
        world.run(20);
        world.cut_off(0);
        world.run(3000);
        world.held.clear();
        world.dial();
        world.run(3000);
        // Any of them may lead the catalog.
        for at in 0..3 {
            world.change_groups(at, 9, false, 5000);
        }
        world.run(6000);
        remedy(&mut world);
        for at in 0..3 {
            assert!(world.shard(at).info(9).is_none(), "with room for {left} entries, node {} keeps the group", at + 1);
        }
    }
}

fn a_leader_leaves_room_to_write_its_burst_again() {
    drop_after_a_burst_is_adopted(&[0, 1, 2], |_| {});
}

fn a_full_follower_learns_of_a_drop_after_an_election() {
    drop_after_a_burst_is_adopted(&[2], |_| {});
}

/// The leader has room for values that neither follower can take, so the drop waits behind them.
fn a_trim_of_full_followers_completes_a_drop() {
    drop_after_a_burst_is_adopted(&[1, 2], |world| {
        for at in [1, 2] {
            let next_index = world.shard(at).info(9).expect("the drop waits").next_index;
            world.shard(at).trim(9, next_index, 100 * MS);
        }
        world.run(6000);
    });
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_learner_that_keeps_its_reserve_catches_up_as_fast_as_it_gets_segments shows LearnersWaitForTheirNextPoll,
    a_large_entry_that_fills_the_disk_does_not_keep_it_full shows HalfEntriesWaitForRoom,
    half_of_a_large_entry_keeps_no_segment_in_an_idle_group shows HalfEntriesStay,
    summaries_larger_than_a_segment_take_a_bounded_share shows SummariesFillTheLog,
    sessions_are_refused_before_they_fill_the_log,
    by_default_only_a_trim_or_a_state_machine_frees_entries shows TheDefaultIsAWindow,
    a_log_that_cannot_shrink_is_not_copied_again_and_again,
    a_full_log_compacts_many_segments_between_two_maintenance_ticks shows CompactionWaitsForTicks,
    a_full_group_leaves_room_for_a_window,
    a_window_as_large_as_the_log_allows_moves_on,
    a_full_follower_keeps_room_to_drop_a_group_and_to_start shows FollowersTakeTheReserve,
    a_follower_keeps_its_reserve_while_the_disk_is_slow_to_refuse_a_segment shows FreeSpaceIsIgnored,
    a_full_disk_gets_back_the_reserve_of_a_dropped_group shows SurplusIsDiscardedOnce,
    elections_leave_room_for_a_trim_while_the_disk_is_slow_to_refuse_a_segment shows VotesWaitForTheRefusal,
    half_of_a_large_entry_does_not_keep_the_oldest_segment_of_a_full_disk shows PartsAreNotMoved,
    a_crash_loop_on_a_full_disk_wastes_no_space_on_copies,
    a_leader_refuses_what_full_voters_cannot_choose,
    a_leader_leaves_room_to_write_its_burst_again shows OneGrantFillsAFrame,
    a_full_follower_learns_of_a_drop_after_an_election shows AdoptedValuesTakeTheMargin,
    a_trim_of_full_followers_completes_a_drop,
];
