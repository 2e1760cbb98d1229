//! Damaged WAL records: repaired from peers if they are chosen, and fatal to the vote only if they may hide one.

use synod::config::Retention;
use synod::placement::{PlacementCommand, Replicas};
use synod::simulation::{NoShard, directory_uid};
use synod::{Config, GroupId, ReadError};
use synod_wal::recover;

use super::incarnations::with_dynamic_group;
use super::{Schedule, schedules};
use crate::disk::Dice;
use crate::disk::harm::{Harm, Stored, records};
use crate::shards::{MS, Setup, Shards, answer};
use crate::sim::machine::Kind;

const SEGMENT_BYTES: u64 = 256 << 10;
pub(super) const ENTRIES: u64 = 12;
pub(super) const ALL: [usize; 3] = [0, 1, 2];

pub(super) fn cluster(setup: Setup, configure: impl Fn(&mut Config)) -> Shards {
    let world = Shards::new(Setup { segment_bytes: SEGMENT_BYTES, ..setup });
    world.configured(|config| config.keep = Retention::UntilTrimmed).configured(configure).led()
}

/// Three nodes with `ENTRIES` entries in group 1.
pub(super) fn filled(machines: Option<Kind>) -> Shards {
    let mut world = cluster(Setup { machines, ..Setup::default() }, |_| ());
    fill(&mut world, 1, 1..=ENTRIES);
    world
}

/// The entry with an index. Its size identifies its record.
pub(super) fn entry(index: u64) -> Vec<u8> {
    vec![index as u8; 600 + index as usize]
}

pub(super) fn fill(world: &mut Shards, group: GroupId, indexes: impl IntoIterator<Item = u64>) {
    let leader = |world: &Shards| (0..world.nodes.len()).find(|at| world.leads_in(group, *at));
    for index in indexes {
        world.run_until(5000, |world| leader(world).is_some());
        let told = world.propose_in(group, leader(world).expect("the group has a leader"), &entry(index));
        world.run_until(1000, |_| told.lock().unwrap().is_some());
        assert_eq!(told.lock().unwrap().unwrap().unwrap().first_index, index);
    }
    world.run(200);
}

/// Damages the newest record that `is_target` selects.
fn harm_record(world: &mut Shards, at: usize, harm: Harm, is_target: impl Fn(&Stored) -> bool) {
    let record = records(&world.nodes[at].disk, world.expect(at)).into_iter().rfind(is_target).expect("a record");
    harm.apply(&mut world.nodes[at].disk, &record, &mut Dice::new(1 + at as u64));
    assert!(!is_intact(world, at));
}

pub(super) fn harm_entry(world: &mut Shards, at: usize, harm: Harm, index: u64) {
    harm_record(world, at, harm, |of| of.value().is_some() && of.header.body_len as usize == 8 + entry(index).len());
}

pub(super) fn is_intact(world: &Shards, at: usize) -> bool {
    recover(&mut world.nodes[at].disk.clone(), world.expect(at), &mut |_, _, _, _| ()).is_ok()
}

pub(super) fn stop(world: &mut Shards, nodes: &[usize]) {
    nodes.iter().for_each(|at| world.stop(*at));
}

pub(super) fn start(world: &mut Shards, nodes: &[usize]) {
    nodes.iter().for_each(|at| world.start(*at));
}

/// Afterwards, no entry is in memory.
pub(super) fn restart(world: &mut Shards, nodes: &[usize]) {
    stop(world, nodes);
    start(world, nodes);
}

pub(super) fn read(world: &mut Shards, at: usize, group: GroupId, index: u64) -> Result<Vec<u8>, ReadError> {
    let (told, tell) = answer();
    world.shard(at).read(group, index, tell);
    world.run_until(4000, |_| told.lock().unwrap().is_some());
    let read = told.lock().unwrap().take().expect("a read ends");
    read.map(|read| read.entries.iter().next().unwrap_or_default().to_vec())
}

pub(super) fn check_logs(world: &mut Shards, group: GroupId, indexes: impl IntoIterator<Item = u64>) {
    for (index, at) in indexes.into_iter().flat_map(|index| ALL.map(|at| (index, at))) {
        let read = read(world, at, group, index).map(|read| read == entry(index));
        assert_eq!(read, Ok(true), "index {index} on node {}", at + 1);
    }
}

pub(super) fn wait_intact(world: &mut Shards) {
    for _ in 0..100 {
        if (0..world.nodes.len()).all(|at| is_intact(world, at)) {
            return;
        }
        world.run(200);
    }
    panic!("damaged segments remain");
}

/// All entries are readable at once, and also after the damaged segments are gone and the nodes have restarted.
pub(super) fn check_healed(world: &mut Shards, group: GroupId, last: u64) {
    check_logs(world, group, 1..=last);
    wait_intact(world);
    restart(world, &ALL);
    check_logs(world, group, 1..=last);
}

fn nodes_with_damage_in_different_entries_repair_each_other_and_keep_their_votes() {
    for (harm, machines) in Harm::ALL.into_iter().zip([Some(Kind::InMemory), None].into_iter().cycle()) {
        let mut world = filled(machines);
        let state = world.machine_state(1, 0);
        stop(&mut world, &ALL);
        ALL.into_iter().for_each(|at| harm_entry(&mut world, at, harm, 4 + at as u64));
        start(&mut world, &ALL);
        world.run(1000);
        assert_eq!(ALL.map(|at| world.machine_state(1, at)), [state; 3], "{harm:?}");
        check_healed(&mut world, 1, ENTRIES);
        fill(&mut world, 1, [ENTRIES + 1]);
    }
}

fn a_repair_survives_a_power_cut_at_any_moment() {
    let mut world = filled(None);
    stop(&mut world, &ALL);
    ALL.into_iter().for_each(|at| harm_entry(&mut world, at, Harm::ZeroSector, 3 + 3 * at as u64));
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 1);
    for ms in (1..60).step_by(2) {
        start(&mut world, &ALL);
        world.run(ms);
        ALL.into_iter().for_each(|at| world.cut_power(at, &mut Dice::new(ms)));
    }
    start(&mut world, &ALL);
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 0);
    check_healed(&mut world, 1, ENTRIES);
}

fn copies_of_one_batch_that_are_all_damaged_are_spliced() {
    let mut world = filled(None);
    stop(&mut world, &ALL);
    ALL.into_iter().for_each(|at| harm_entry(&mut world, at, Harm::BodyBit, 5));
    start(&mut world, &ALL);
    check_healed(&mut world, 1, ENTRIES);
}

fn damaged_compaction_copies_are_repaired_even_if_all_are_in_one_frame() {
    let mut world = filled(None);
    // The first repair leaves the entries as copies.
    for harm in [Harm::BodyBit, Harm::ZeroSector, Harm::BodyBit] {
        stop(&mut world, &ALL);
        ALL.into_iter().for_each(|at| harm_entry(&mut world, at, harm, 3 + 3 * at as u64));
        start(&mut world, &ALL);
        check_healed(&mut world, 1, ENTRIES);
    }
}

fn a_lost_start_of_a_trimmed_log_is_fetched() {
    let mut world = filled(None);
    fill(&mut world, 1, ENTRIES + 1..=110);
    ALL.into_iter().for_each(|at| world.shard(at).trim(1, 70, 1000 * MS));
    world.run(1000);
    let (first, uid) = (ALL.map(|at| world.info(at).first_index), world.shard(2).uid(1).unwrap());
    assert!(first[2] > 50 && first[1] == first[2], "{first:?}");
    stop(&mut world, &[2]);
    let all = records(&world.nodes[2].disk, world.expect(2));
    let summary = all.iter().find(|of| of.header.uid == uid && of.header.kind == 5).unwrap();
    harm_record(&mut world, 2, Harm::ZeroSector, |of| of.place == summary.place);
    world.start(2);
    wait_intact(&mut world);
    restart(&mut world, &[2]);
    check_logs(&mut world, 1, first[0].max(first[2])..=110);
}

fn a_lost_segment_is_fetched() {
    let mut world = filled(None);
    fill(&mut world, 1, ENTRIES + 1..=90);
    stop(&mut world, &[2]);
    world.nodes[2].disk.lose_file(2);
    world.start(2);
    check_healed(&mut world, 1, 90);
}

fn a_replica_that_has_moved_back_to_its_node_is_repaired() {
    let mut world = cluster(Setup::default(), |_| ());
    world.change_groups(0, 9, true, 1000);
    fill(&mut world, 9, 1..=3);
    for nodes in [vec![1, 2], vec![1, 2, 3]] {
        place(&mut world, 9, &nodes);
        world.run(3000);
    }
    assert!(world.shard(2).voters(9).is_some_and(|(voters, incarnation)| voters.len() == 3 && incarnation > 0));
    fill(&mut world, 9, 4..=ENTRIES);
    stop(&mut world, &ALL);
    harm_entry(&mut world, 0, Harm::ZeroSector, 6);
    harm_entry(&mut world, 1, Harm::BodyBit, 8);
    // The record that tells the two incarnations apart.
    harm_record(&mut world, 2, Harm::ZeroSector, |of| of.header.kind == 6);
    start(&mut world, &ALL);
    check_healed(&mut world, 9, ENTRIES);
    world.kill(0);
    fill(&mut world, 9, [ENTRIES + 1]);
}

fn a_value_that_a_hidden_record_has_replaced_is_not_served() {
    let mut world = filled(None);
    world.cut_off(0);
    world.propose_in(1, 0, b"never chosen");
    world.kill(0);
    world.held.clear();
    fill(&mut world, 1, [ENTRIES + 1]);
    world.start(0);
    world.run(500);
    fill(&mut world, 1, [ENTRIES + 2]);
    stop(&mut world, &[0]);
    let all = records(&world.nodes[0].disk, world.expect(0));
    let replaced = all.iter().find(|of| of.header.body_len == 20).and_then(Stored::value);
    harm_record(&mut world, 0, Harm::ZeroSector, |of| of.value() == replaced);
    world.start(0);
    check_healed(&mut world, 1, ENTRIES + 2);
}

fn damage_that_may_hide_a_vote_costs_the_vote() {
    for (harm, has_summary) in [(Harm::ZeroSector, false), (Harm::ZeroSector, true), (Harm::BodyBit, false)] {
        let mut world = filled(None);
        // Node 2's vote commits an entry. Node 2 does not hear of that, and node 3 does not get the entry.
        world.cut_off(2);
        world.held.push((0, 1));
        let told = world.propose_in(1, 0, &entry(ENTRIES + 1));
        world.deliver_one(0, 1);
        world.run(150);
        assert!(told.lock().unwrap().is_some_and(|outcome| outcome.is_ok()));
        // A stop would add a second copy.
        world.run(if has_summary { 2200 } else { 0 });
        world.kill(1);
        harm_entry(&mut world, 1, harm, ENTRIES + 1);
        assert!(matches!(world.try_start(1), Err(NoShard::Damaged(_))), "{harm:?}, {has_summary}");
    }
}

fn a_value_is_repaired_from_a_peer_that_does_not_know_it_to_be_chosen() {
    for harm in [Harm::BodyBit, Harm::ZeroSector] {
        let mut world = filled(None);
        world.kill(2);
        world.held.push((0, 1));
        world.propose_in(1, 0, &entry(ENTRIES + 1));
        world.deliver_one(0, 1);
        world.run(150);
        stop(&mut world, &[0, 1]);
        world.held.clear();
        harm_entry(&mut world, 0, harm, ENTRIES + 1);
        start(&mut world, &[0, 1]);
        fill(&mut world, 1, [ENTRIES + 2]);
        assert_eq!(read(&mut world, 0, 1, ENTRIES + 1), Ok(entry(ENTRIES + 1)));
    }
}

fn an_old_gap_costs_no_vote_after_a_crash() {
    let mut world = filled(None);
    fill(&mut world, 1, ENTRIES + 1..=20);
    world.run(1200);
    ALL.into_iter().for_each(|at| world.kill(at));
    ALL.into_iter().for_each(|at| harm_entry(&mut world, at, Harm::ZeroSector, 2 + at as u64));
    start(&mut world, &ALL);
    check_healed(&mut world, 1, 20);
}

fn a_reader_gets_a_damaged_entry_repaired() {
    for part_bytes in [0, 256] {
        let mut world = cluster(Setup { part_bytes, ..Setup::default() }, |config| config.scrub_mib_per_second = 0);
        fill(&mut world, 1, 1..=ENTRIES);
        restart(&mut world, &ALL);
        for at in ALL {
            harm_record(&mut world, at, Harm::ZeroSector, |of| {
                of.value().is_some_and(|(_, slot)| slot == 4 + 4 * at as u64)
            });
        }
        check_healed(&mut world, 1, ENTRIES);
    }
}

fn the_scrub_finds_damage_that_nobody_reads() {
    for is_in_memory in [true, false] {
        let mut world = cluster(Setup::default(), |config| config.scrub_mib_per_second = 16);
        fill(&mut world, 1, 1..=ENTRIES);
        if !is_in_memory {
            restart(&mut world, &ALL);
        }
        ALL.into_iter().for_each(|at| harm_entry(&mut world, at, Harm::ALL[at], 4 + at as u64));
        wait_intact(&mut world);
        check_healed(&mut world, 1, ENTRIES);
    }
}

fn the_scrub_covers_a_recreated_group() {
    let mut world = cluster(Setup::default(), |config| config.scrub_mib_per_second = 16);
    for creates in [true, false, true] {
        let told = world.change_groups(0, 9, creates, 5000);
        world.run_until(5000, |_| told.lock().unwrap().is_some());
        world.run(1000);
    }
    fill(&mut world, 9, 1..=ENTRIES);
    ALL.into_iter().for_each(|at| harm_entry(&mut world, at, Harm::ALL[at], 4 + at as u64));
    wait_intact(&mut world);
    check_healed(&mut world, 9, ENTRIES);
}

fn an_entry_without_a_good_copy_fails_its_readers_and_keeps_its_segment() {
    let mut world = cluster(Setup::default(), |config| config.retain_mib = 0);
    fill(&mut world, 1, 1..=ENTRIES);
    stop(&mut world, &ALL);
    [0, 1].into_iter().for_each(|at| harm_entry(&mut world, at, Harm::ZeroSector, 5));
    start(&mut world, &[0, 1]);
    let error = read(&mut world, 0, 1, 5).unwrap_err().to_string();
    assert!(error.contains("index 5 in group 1") && error.contains("check that all nodes are up"), "{error}");
    assert_eq!(read(&mut world, 0, 1, 2), Ok(entry(2)));
    fill(&mut world, 1, ENTRIES + 1..=80);
    assert!(!is_intact(&world, 0) && !is_intact(&world, 1));
    world.start(2);
    world.run(2500);
    check_healed(&mut world, 1, 80);
}

pub(super) fn place(world: &mut Shards, group: GroupId, nodes: &[u64]) {
    let order = PlacementCommand::Place { group, replicas: Replicas::Nodes(nodes.to_vec()), force: true };
    world.shard(0).order(&order, 2000 * MS, |outcome| assert!(outcome.is_ok(), "{outcome:?}"));
}

fn a_lagging_replica_catches_up_from_peers_that_are_both_damaged() {
    let mut world = cluster(Setup { machines: Some(Kind::WithoutCheckpoints), ..Setup::default() }, |_| ());
    world.kill(2);
    fill(&mut world, 1, 1..=ENTRIES);
    restart(&mut world, &[0, 1]);
    [0, 1].into_iter().for_each(|at| harm_entry(&mut world, at, Harm::BodyBit, 4 + at as u64));
    world.start(2);
    world.run_until(8000, |world| world.machine_index(2) == ENTRIES);
    check_healed(&mut world, 1, ENTRIES);
}

fn a_checkpoint_replaces_a_damaged_entry_that_the_peers_have_trimmed() {
    let mut world = cluster(Setup { machines: Some(Kind::InMemory), ..Setup::default() }, |config| {
        config.retain_mib = if config.node == 3 { 100 } else { 0 }
    });
    fill(&mut world, 1, 1..=60);
    assert!(world.info(0).first_index > 5 && world.info(1).first_index > 5 && world.info(2).checkpoint_index == 0);
    stop(&mut world, &[2]);
    harm_entry(&mut world, 2, Harm::BodyBit, 5);
    world.start(2);
    wait_intact(&mut world);
    assert_eq!(world.machine_state(1, 2), world.machine_state(1, 0));
}

fn a_single_node_saves_its_state_machine_when_the_scrub_finds_damage() {
    let setup = Setup { nodes: 1, machines: Some(Kind::InMemory), ..Setup::default() };
    let mut world = cluster(setup, |config| config.scrub_mib_per_second = 16);
    fill(&mut world, 1, 1..=ENTRIES);
    let state = world.machine_state(1, 0);
    restart(&mut world, &[0]);
    harm_entry(&mut world, 0, Harm::BodyBit, 5);
    wait_intact(&mut world);
    restart(&mut world, &[0]);
    assert_eq!(world.machine_state(1, 0), state);
}

/// The peers have deleted their copies, and node 3 hears of the drop only after its repair has failed.
fn a_dropped_group_is_removed_although_its_entry_cannot_be_repaired() {
    for has_seen_the_end in [true, false] {
        let mut world = with_dynamic_group(Setup { segment_bytes: SEGMENT_BYTES, ..Setup::default() });
        fill(&mut world, 9, 1..=ENTRIES);
        world.nodes[2].misses = Some(directory_uid(&world.nodes[2].config, 0));
        if !has_seen_the_end {
            world.cut_off(2);
        }
        world.change_groups(0, 9, false, 5000);
        world.run(5000);
        stop(&mut world, &[2]);
        harm_entry(&mut world, 2, Harm::BodyBit, 5);
        // A checkpoint is planned before the peers have said that they lack the entry.
        world.cut_off(2);
        world.start(2);
        world.shard(2).checkpoint(9);
        world.run(300);
        world.held.clear();
        world.run(6000);
        assert!(world.shard(0).uid(9).is_none() && world.shard(2).uid(9).is_some());
        world.nodes[2].misses = None;
        (0..2).for_each(|other| world.lose(2, other));
        world.dial();
        world.run(5000);
        assert_eq!(world.shard(2).uid(9), None, "{has_seen_the_end}");
    }
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    nodes_with_damage_in_different_entries_repair_each_other_and_keep_their_votes shows DamageCostsTheVote,
    a_repair_survives_a_power_cut_at_any_moment,
    copies_of_one_batch_that_are_all_damaged_are_spliced,
    damaged_compaction_copies_are_repaired_even_if_all_are_in_one_frame,
    a_lost_start_of_a_trimmed_log_is_fetched,
    a_lost_segment_is_fetched,
    a_replica_that_has_moved_back_to_its_node_is_repaired,
    a_value_that_a_hidden_record_has_replaced_is_not_served shows DoubtfulValuesAreServed,
    damage_that_may_hide_a_vote_costs_the_vote shows GapsHideNoVotes DamagedVotesAreKept,
    a_value_is_repaired_from_a_peer_that_does_not_know_it_to_be_chosen,
    an_old_gap_costs_no_vote_after_a_crash,
    a_reader_gets_a_damaged_entry_repaired,
    the_scrub_finds_damage_that_nobody_reads shows TheWalIsNotScrubbed,
    the_scrub_covers_a_recreated_group,
    an_entry_without_a_good_copy_fails_its_readers_and_keeps_its_segment,
    a_lagging_replica_catches_up_from_peers_that_are_both_damaged,
    a_checkpoint_replaces_a_damaged_entry_that_the_peers_have_trimmed,
    a_single_node_saves_its_state_machine_when_the_scrub_finds_damage,
    a_dropped_group_is_removed_although_its_entry_cannot_be_repaired
        shows DroppedDamageIsFatal UnreachableCheckpointsStay,
];
