//! Entries that a replica lacks above the retention floor: they are filled from whoever has them, harm nothing else, and
//! keep the last copies from going.

use synod::admin::HoleState;
use synod::client::log_requests::{AdminReply, AdminRequest};
use synod::config::Retention;
use synod::{Config, GroupId, ReadError};

use super::damage::{ALL, check_logs, cluster, entry, fill, harm_entry, is_intact, place, read, restart, start, stop};
use super::{Schedule, schedules};
use crate::disk::harm::{Harm, Stored, records};
use crate::disk::{Dice, SimDisk};
use crate::shards::{MS, Setup, Shards, answer};
use crate::sim::machine::Kind;
use synod::simulation::SimFiles;
use synod::simulation::SimShard;

const LOST: u64 = 5;
const LAST: u64 = 20;
/// The group whose load makes the WAL compact.
const BUSY: GroupId = 2;

/// Three nodes that have the entries up to [`LAST`] in group 1, and compact as soon as they can.
fn filled(configure: impl Fn(&mut Config)) -> Shards {
    let mut world = cluster(Setup::default(), |config| {
        (config.groups, config.retain_mib, config.wal_mib_max) = (2, 0, 4);
        configure(config);
    });
    fill(&mut world, 1, 1..=LAST);
    world
}

fn intact_records(world: &Shards, at: usize, index: u64) -> Vec<Stored> {
    let mut all = records(&world.nodes[at].disk, world.expect(at));
    all.retain(|of| of.value().is_some() && of.header.body_len as usize == 8 + entry(index).len());
    all
}

/// Damages the same bit of an entry on these stopped nodes, so that their copies cannot be spliced.
fn lose_entry(world: &mut Shards, nodes: &[usize], index: u64) {
    for &at in nodes {
        let all = intact_records(world, at, index);
        assert!(!all.is_empty());
        all.iter().for_each(|record| Harm::BodyBit.apply(&mut world.nodes[at].disk, record, &mut Dice::new(1)));
    }
}

fn with_lost_record(configure: impl Fn(&mut Config)) -> Shards {
    let mut world = filled(configure);
    stop(&mut world, &ALL);
    lose_entry(&mut world, &ALL, LOST);
    start(&mut world, &ALL);
    world
}

fn intact() -> impl Iterator<Item = u64> {
    (1..=LAST).filter(|index| *index != LOST)
}

fn admin(shard: &mut SimShard, target: GroupId, request: AdminRequest) -> Result<AdminReply, String> {
    let (told, tell) = answer();
    shard.admin(target, request, tell);
    told.lock().unwrap().take().expect("the request needs no other node")
}

pub(crate) fn holes_of(shard: &mut SimShard, group: GroupId) -> Vec<(u64, u64, HoleState)> {
    let Ok(AdminReply::Holes(holes)) = admin(shard, group, AdminRequest::Holes(0)) else { panic!("no holes") };
    holes.into_iter().map(|hole| (hole.indexes.start, hole.indexes.end, hole.state)).collect()
}

/// Writes three times `wal_mib_max` to the busy group, and trims it on the running nodes.
fn churn(world: &mut Shards) {
    let running = Vec::from_iter((0..world.nodes.len()).filter(|at| world.nodes[*at].is_up()));
    for round in 0..300 {
        let is_committed = (0..200).any(|_| {
            let leader = running.iter().copied().find(|at| world.leads_in(BUSY, *at)).unwrap_or(running[0]);
            let told = world.propose_in(BUSY, leader, &[2; 40_000]);
            world.run_until(100, |_| told.lock().unwrap().is_some_and(|outcome| outcome.is_ok()));
            told.lock().unwrap().is_some_and(|outcome| outcome.is_ok())
        });
        assert!(is_committed, "round {round}: {:?}", world.shard(running[0]).why_kept());
        for &at in running.iter().filter(|_| round % 10 == 9) {
            let end = world.shard(at).info(BUSY).unwrap().next_index;
            world.shard(at).trim(BUSY, end, 100 * MS);
        }
    }
}

fn replace(world: &mut Shards, at: usize) {
    world.kill(at);
    world.nodes[at].disk = SimDisk::new(world.setup().segment_bytes);
    world.nodes[at].files = SimFiles::default();
    world.nodes[at].replica += 1000;
    world.start(at);
    world.run(12_000);
    assert!(world.info(at).votes);
}

fn a_new_replica_gets_the_entries_on_both_sides_of_a_lost_record() {
    let mut world = with_lost_record(|_| ());
    ALL.into_iter().for_each(|at| replace(&mut world, at));
    for _ in 0..2 {
        check_logs(&mut world, 1, intact());
        world.run(1000);
        assert_eq!(ALL.map(|at| holes_of(world.shard(at), 1)), [[(LOST, LOST + 1, HoleState::Lost)]; 3]);
        let error = read(&mut world, 0, 1, LOST).unwrap_err().to_string();
        assert!(error.contains("The next intact entry has index 6."), "{error}");
        restart(&mut world, &ALL);
    }
    // A trim of any replica raises the floor of all, and deletes nothing on the others.
    world.shard(0).trim(1, LOST + 1, 1000 * MS);
    world.run(1000);
    assert_eq!(ALL.map(|at| holes_of(world.shard(at), 1)), [[]; 3]);
    assert_eq!(read(&mut world, 1, 1, 1), Ok(entry(1)));
}

fn a_lost_record_stops_no_other_group() {
    let mut world = with_lost_record(|_| ());
    churn(&mut world);
    assert!(ALL.into_iter().all(|at| is_intact(&world, at)), "the damaged segments are reclaimed");
    restart(&mut world, &ALL);
    check_logs(&mut world, 1, intact());
    assert!(matches!(read(&mut world, 0, 1, LOST), Err(ReadError::Disk(_))));
}

fn a_hole_survives_a_power_cut_at_any_moment() {
    let mut world = with_lost_record(|_| ());
    churn(&mut world);
    world.kill(2);
    world.nodes[2].disk = SimDisk::new(world.setup().segment_bytes);
    world.nodes[2].replica += 1000;
    world.nodes[2].sync_ms = 1;
    for ms in (1..400).step_by(7) {
        world.start(2);
        world.run(1000 + ms);
        world.cut_power(2, &mut Dice::new(ms));
    }
    world.nodes[2].sync_ms = 0;
    world.start(2);
    churn(&mut world);
    restart(&mut world, &ALL);
    check_logs(&mut world, 1, intact());
}

fn a_hole_is_filled_after_its_segment_has_gone() {
    let mut world = filled(|_| ());
    stop(&mut world, &ALL);
    lose_entry(&mut world, &[0, 1], LOST);
    start(&mut world, &[0, 1]);
    churn(&mut world);
    restart(&mut world, &[0, 1]);
    world.run(1000);
    assert_eq!(holes_of(world.shard(0), 1), [(LOST, LOST + 1, HoleState::Awaits(3))]);
    world.start(2);
    world.run(3000);
    check_logs(&mut world, 1, 1..=LAST);
    churn(&mut world);
    restart(&mut world, &ALL);
    check_logs(&mut world, 1, 1..=LAST);
}

/// Node 2 has never had the entries. Node 1 cannot index those after its lost sector, but node 3, which is down, needs the
/// one with index `needed` for its replay.
fn with_unindexed_values(needed: u64) -> Shards {
    let mut world =
        cluster(Setup::default(), |config| (config.groups, config.retain_mib, config.wal_mib_max) = (2, 0, 4));
    world.kill(1);
    fill(&mut world, 1, 1..=LAST);
    stop(&mut world, &[0, 2]);
    harm_entry(&mut world, 0, Harm::ZeroSector, LOST);
    harm_entry(&mut world, 2, Harm::ZeroSector, needed);
    start(&mut world, &[0, 1]);
    world.run(15_000);
    churn(&mut world);
    world
}

fn values_after_a_lost_sector_outlive_their_segment() {
    let mut world = with_unindexed_values(LOST + 5);
    assert!(is_intact(&world, 0));
    restart(&mut world, &[0]);
    world.start(2);
    world.run(8000);
    check_logs(&mut world, 1, 1..=LAST);
}

/// A start finds the value with a damaged header, behind records that it cannot repair.
fn a_value_in_a_hole_outlives_its_damaged_header() {
    let mut world = with_unindexed_values(LOST + 8);
    stop(&mut world, &[0]);
    (LOST + 1..LOST + 8).for_each(|index| lose_entry(&mut world, &[0], index));
    harm_entry(&mut world, 0, Harm::HeaderBit, LOST + 8);
    world.start(0);
    world.run_until(30_000, |world| is_intact(world, 0));
    assert!(is_intact(&world, 0));
    world.kill(0);
    start(&mut world, &[0, 2]);
    world.run(8000);
    check_logs(&mut world, 1, 1..=LAST);
}

/// No record shows who votes, since the group still has its first voters.
fn a_start_that_was_lost_with_all_its_copies_is_no_trim() {
    let mut world = filled(|_| ());
    churn(&mut world);
    let uid = world.shard(2).uid(1);
    stop(&mut world, &[2]);
    let mut copies = records(&world.nodes[2].disk, world.expect(2));
    copies.retain(|of| Some(of.header.uid) == uid && !of.is_summary());
    copies.iter().for_each(|record| Harm::ZeroSector.apply(&mut world.nodes[2].disk, record, &mut Dice::new(1)));
    start(&mut world, &[2]);
    world.run(5000);
    check_logs(&mut world, 1, 1..=LAST);
}

/// Compaction has copied the entries around a hole, and their first segment is still there.
fn a_start_finds_an_entry_whose_record_and_copy_are_both_damaged() {
    let mut world = with_lost_record(|config| (config.retain_mib, config.wal_mib_max) = (50, 100));
    world.run(15_000);
    world.shard(0).trim(1, 1, 1000 * MS);
    world.run_until(3000, |world| intact_records(world, 0, LAST).len() == 2);
    // A later frame shows that the copies are no torn write.
    let told = world.propose(0);
    world.run_until(100, |_| told.lock().unwrap().is_some());
    ALL.into_iter().for_each(|at| world.kill(at));
    assert_eq!(intact_records(&world, 0, 10).len(), 2);
    lose_entry(&mut world, &[0], 10);
    world.start(0);
    let lacking = Vec::from_iter(holes_of(world.shard(0), 1).into_iter().map(|(first, ..)| first));
    assert_eq!(lacking, [LOST, 10]);
}

/// Node 3 has stopped before it learnt that its vote was chosen. It returns between two of the others' requests.
fn the_vote_of_a_returning_node_repairs_an_entry_that_the_others_have_lost() {
    let mut world = filled(|_| ());
    let told = world.propose_in(1, 0, &entry(LAST + 1));
    world.turn(0);
    world.deliver_one(0, 2);
    world.turn(2);
    world.kill(2);
    world.run_until(1000, |_| told.lock().unwrap().is_some());
    fill(&mut world, 1, LAST + 2..=LAST + 5);
    stop(&mut world, &[0, 1]);
    lose_entry(&mut world, &[0, 1], LAST + 1);
    world.nodes.iter_mut().for_each(|node| (node.config.retain_mib, node.config.wal_mib_max) = (50, 100));
    start(&mut world, &[0, 1]);
    world.run(12_100);
    world.start(2);
    world.run(8000);
    check_logs(&mut world, 1, 1..=LAST + 5);
}

fn a_hole_leaves_with_the_window() {
    let mut world =
        with_lost_record(|config| (config.keep, config.retain_mib, config.wal_mib_max) = (Retention::Window, 2, 100));
    replace(&mut world, 2);
    check_logs(&mut world, 1, intact());
    fill(&mut world, 1, LAST + 1..=800);
    for _ in 0..2 {
        world.run(1000);
        for at in ALL {
            assert!(matches!(read(&mut world, at, 1, LOST), Err(ReadError::Trimmed { .. })));
            assert_eq!(holes_of(world.shard(at), 1), []);
        }
        restart(&mut world, &ALL);
    }
}

/// Group 9 moves off node 3, which is down. It has the only good copy of the entry that the `damaged` nodes lack, and that
/// the others have never had.
fn moving_off_a_good_copy(staying: [u64; 2], damaged: &[usize]) -> Shards {
    let mut world = cluster(Setup::default(), |_| ());
    world.change_groups(0, 9, true, 1000);
    world.run(1000);
    place(&mut world, 9, &[1, 2, 3]);
    world.run(3000);
    fill(&mut world, 9, 1..=LAST);
    stop(&mut world, &ALL);
    lose_entry(&mut world, damaged, LOST);
    // Otherwise the staying replicas would repair each other.
    world.nodes[1].misses_copies = damaged.len() == 1;
    start(&mut world, &[0, 1]);
    world.run(3000);
    place(&mut world, 9, &staying);
    world.run(20_000);
    assert!(world.shard(0).layout_of(9).unwrap().moving);
    world
}

fn a_move_waits_for_the_good_copy_of_a_node_that_is_down() {
    // The first node of a placement leads.
    for (staying, damaged) in [([1, 2], &[0, 1][..]), ([1, 2], &[1]), ([2, 1], &[1])] {
        let mut world = moving_off_a_good_copy(staying, damaged);
        world.nodes[1].misses_copies = false;
        world.start(2);
        world.run(10_000);
        assert_eq!([0, 1].map(|at| read(&mut world, at, 9, LOST)), [Ok(entry(LOST)), Ok(entry(LOST))]);
        assert_eq!(world.shard(2).uid(9), None, "the move completes after the repair");
    }
}

fn a_trim_or_an_operator_lets_a_silent_copy_go() {
    for trims in [true, false] {
        let mut world = moving_off_a_good_copy([1, 2], &[0, 1]);
        if trims {
            world.shard(1).trim(9, LOST + 1, 1000 * MS);
        } else {
            (0..2).for_each(|at| {
                assert_eq!(admin(world.shard(at), 9, AdminRequest::AcceptLoss(3)), Ok(AdminReply::Done))
            });
        }
        world.run(2000);
        assert!(!world.shard(0).layout_of(9).unwrap().moving);
        assert_eq!(read(&mut world, 0, 9, 1), Ok(entry(1)));
    }
}

/// Node 1 leaves too, and is never told of the operator's decision.
fn a_leaving_replica_does_not_claim_its_damaged_entries() {
    let mut world = moving_off_a_good_copy([1, 2], &[0, 1]);
    assert_eq!(holes_of(world.shard(0), 9), [(LOST, LOST + 1, HoleState::Awaits(3))]);
    place(&mut world, 9, &[2]);
    admin(world.shard(1), 9, AdminRequest::AcceptLoss(3)).unwrap();
    world.run(10_000);
    assert!(!world.shard(0).layout_of(9).unwrap().moving);
}

fn a_trim_reclaims_the_segment_of_a_lost_record() {
    let mut world = with_lost_record(|config| (config.retain_mib, config.wal_mib_max) = (50, 100));
    world.run(15_000);
    assert!(!is_intact(&world, 0), "an operator may restore the file");
    world.shard(0).trim(1, 1, 1000 * MS);
    world.run(3000);
    assert!(is_intact(&world, 0));
    check_logs(&mut world, 1, intact());
}

fn a_node_whose_copy_is_needed_is_not_forgotten() {
    let mut world = filled(|_| ());
    stop(&mut world, &ALL);
    lose_entry(&mut world, &[0, 1], LOST);
    start(&mut world, &[0, 1]);
    world.run(3000);
    let fence = |world: &mut Shards| admin(world.shard(0), 1, AdminRequest::Fence { node: 3, token: 7, hold_ms: 100 });
    let refusal = fence(&mut world).unwrap_err();
    assert!(refusal.contains("node 3 does not report, and may have the entries 5 to 5 of group 1"), "{refusal}");
    admin(world.shard(0), 1, AdminRequest::AcceptLoss(3)).unwrap();
    assert_eq!(fence(&mut world), Ok(AdminReply::Done));
}

fn a_reader_gets_its_entries_on_a_replica_that_begins_at_a_checkpoint() {
    let mut world = cluster(Setup { machines: Some(Kind::InMemory), ..Setup::default() }, |config| {
        (config.retain_mib, config.hold_entries, config.checkpoint_entries) = (0, 0, 8);
    });
    fill(&mut world, 1, 1..=30);
    world.shard(0).set_cursor(1, "reader", Some(30)).unwrap();
    fill(&mut world, 1, 31..=60);
    assert!(ALL.into_iter().all(|at| world.info(at).first_index > 1 && world.info(at).checkpoint_index > 45));
    replace(&mut world, 2);
    check_logs(&mut world, 1, 30..=60);
    assert_eq!(holes_of(world.shard(2), 1), []);
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_new_replica_gets_the_entries_on_both_sides_of_a_lost_record shows InstallsDiscardTheLog,
    a_lost_record_stops_no_other_group shows DamageIsNeverWrittenOff,
    a_hole_survives_a_power_cut_at_any_moment,
    a_hole_is_filled_after_its_segment_has_gone,
    values_after_a_lost_sector_outlive_their_segment shows CompactionDropsUnindexedValues,
    a_value_in_a_hole_outlives_its_damaged_header shows CompactionPassesGoodValues,
    a_start_that_was_lost_with_all_its_copies_is_no_trim shows RepairsBeginWithoutVoters,
    a_start_finds_an_entry_whose_record_and_copy_are_both_damaged shows EarlierDamageIsForgotten,
    the_vote_of_a_returning_node_repairs_an_entry_that_the_others_have_lost shows StatesEndVotesUnasked,
    a_hole_leaves_with_the_window,
    a_move_waits_for_the_good_copy_of_a_node_that_is_down shows MovesIgnoreTheRule FollowersReleaseAnyCopy,
    a_trim_or_an_operator_lets_a_silent_copy_go,
    a_leaving_replica_does_not_claim_its_damaged_entries,
    a_trim_reclaims_the_segment_of_a_lost_record,
    a_node_whose_copy_is_needed_is_not_forgotten shows ForgettingIgnoresTheRule,
    a_reader_gets_its_entries_on_a_replica_that_begins_at_a_checkpoint shows TheFloorPassesReaders,
];
