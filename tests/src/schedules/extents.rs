//! WALs that are shorter than their superblocks, or than their peers remember.

use synod::config::Retention;
use synod::simulation::NoShard;
use synod_wal::PAGE_BYTES;
use synod_wal::recover::recover;

use super::damage::{
    ALL, ENTRIES, check_healed, check_logs, cluster, fill, filled, harm_entry, is_intact, start, stop,
};
use super::holes::holes_of;
use super::{Schedule, schedules};
use crate::disk::harm::Harm;
use crate::disk::{OpKind, Outcome};
use crate::shards::{MS, Setup, Shards};

/// Zeroes `pages` pages, from `back` pages before the WAL's end on.
fn zero(world: &mut Shards, at: usize, back: usize, pages: usize) {
    let (expect, disk) = (world.expect(at), &mut world.nodes[at].disk);
    let end = recover(disk, expect, &mut |_, _, _, _| ()).unwrap().last.unwrap();
    disk.overwrite(end.generation, end.offset - (back * PAGE_BYTES) as u64, &vec![0; pages * PAGE_BYTES]);
}

fn load(world: &mut Shards, entries: usize, pause_ms: u64) {
    for _ in 0..entries {
        world.propose(0);
        world.run(pause_ms);
    }
}

fn a_wal_that_has_lost_its_end_does_not_vote() {
    let ends: [fn(&mut Shards); 3] = [
        |world| {
            load(world, 8, 1);
            world.stop(0);
        },
        |world| {
            fill(world, 1, ENTRIES + 1..=ENTRIES + 8);
            world.kill(0);
        },
        |world| {
            // Never idle, for more than a second.
            load(world, 14, 90);
            world.kill(0);
        },
    ];
    for (case, end) in ends.into_iter().enumerate() {
        let mut world = Shards::new(Setup::default()).led();
        fill(&mut world, 1, 1..=ENTRIES);
        let before = world.shard(0).durable_through();
        end(&mut world);
        let found = recover(&mut world.nodes[0].disk.clone(), world.expect(0), &mut |_, _, _, _| ()).unwrap();
        let lost = (found.durable_through - before) as usize;
        zero(&mut world, 0, lost, lost);
        assert!(matches!(world.try_start(0), Err(NoShard::Damaged(_))), "case {case}");
    }
}

fn restarted_peers_expose_an_older_copy_of_a_node() {
    let mut world = filled(None);
    let mut copy = world.nodes[1].disk.clone();
    copy.crash(&mut false);
    fill(&mut world, 1, [ENTRIES + 1]);
    ALL.into_iter().for_each(|at| world.kill(at));
    world.nodes[1].disk = copy;
    start(&mut world, &ALL);
    assert!(world.nodes[1].ended.is_some());
}

fn no_single_page_of_an_idle_wal_costs_the_vote() {
    for (back, is_clean) in (1..=6).flat_map(|back| [(back, false), (back, true)]) {
        let mut world = cluster(Setup::default(), |config| config.groups = 32);
        world.run(3000);
        fill(&mut world, 1, 1..=3);
        world.run(3000);
        ALL.into_iter().for_each(|at| if is_clean { world.stop(at) } else { world.kill(at) });
        zero(&mut world, 0, back, 1);
        harm_entry(&mut world, 1, Harm::ZeroSector, 2);
        start(&mut world, &ALL);
        fill(&mut world, 1, [4]);
        check_logs(&mut world, 1, 1..=4);
    }
}

fn no_single_page_costs_an_unchosen_vote_after_a_stop() {
    for back in 1..=6 {
        let mut world = Shards::new(Setup::default()).led();
        fill(&mut world, 1, 1..=3);
        // The followers vote, but never learn the outcome.
        world.propose(0);
        world.turn(0);
        world.deliver();
        world.kill(0);
        world.run(5);
        for at in [1, 2] {
            world.stop(at);
            zero(&mut world, at, back, 1);
            assert!(world.try_start(at).is_ok(), "page {back} from the end");
        }
    }
}

fn no_single_page_of_a_full_disk_costs_the_vote() {
    for back in 1..=6 {
        let setup = Setup { nodes: 1, segment_bytes: 256 << 10, ..Setup::default() };
        let mut world = cluster(setup, |config| config.keep = Retention::UntilTrimmed);
        world.nodes[0].disk.limit_bytes(0);
        load(&mut world, 400, 1);
        let last = world.propose(0);
        world.run(100);
        assert!(!matches!(*last.lock().unwrap(), Some(Ok(_))), "the disk is full");
        world.stop(0);
        zero(&mut world, 0, back, 1);
        assert!(world.try_start(0).is_ok(), "page {back} from the end");
    }
}

fn a_damaged_marker_costs_no_vote_at_a_second_start() {
    let mut world = cluster(Setup { nodes: 1, ..Setup::default() }, |_| ());
    world.run(3000);
    load(&mut world, 1, 300);
    // The superblock ends with a marker, and the WAL with two more votes.
    load(&mut world, 2, 1);
    world.kill(0);
    let found = recover(&mut world.nodes[0].disk.clone(), world.expect(0), &mut |_, _, _, _| ()).unwrap();
    let back = found.next_sequence - world.nodes[0].disk.extent().durable;
    zero(&mut world, 0, back as usize, 1);
    world.nodes[0].stalled = true;
    for _ in 0..3 {
        world.start(0);
        world.turn(0);
        world.release_disk(0);
        world.kill(0);
    }
}

fn lost_oldest_segments_are_fetched() {
    for lost in [1..=1, 1..=2] {
        let mut world = filled(None);
        fill(&mut world, 1, ENTRIES + 1..=90);
        stop(&mut world, &[2]);
        lost.for_each(|generation| world.nodes[2].disk.lose_file(generation));
        world.start(2);
        check_healed(&mut world, 1, 90);
    }
}

fn a_lost_start_stays_lost_until_a_peer_responds() {
    let mut world = cluster(Setup::default(), |_| ());
    // Each start begins a segment, with a summary at which a trimmed log could begin too.
    for indexes in [1..=5, 6..=10, 11..=90] {
        fill(&mut world, 1, indexes);
        world.stop(2);
        world.start(2);
    }
    world.shard(2).trim(1, 6, 5000 * MS);
    world.run(6000);
    stop(&mut world, &ALL);
    world.nodes[2].disk.lose_file(2);
    world.nodes[2].config.retain_mib = 0;
    for _ in 0..3 {
        world.start(2);
        world.run(15_000);
        assert_ne!(holes_of(world.shard(2), 1), [], "the loss is forgotten");
        world.stop(2);
    }
    start(&mut world, &ALL);
    check_logs(&mut world, 1, 6..=90);
}

fn segments_that_are_deleted_under_a_running_node_are_restored() {
    let mut world = cluster(Setup::default(), |config| config.scrub_mib_per_second = 0);
    fill(&mut world, 1, 1..=70);
    world.nodes.iter_mut().for_each(|node| assert!(node.disk.unlink_open_segment()));
    fill(&mut world, 1, [71]);
    world.run(1000);
    ALL.into_iter().for_each(|at| world.kill(at));
    start(&mut world, &ALL);
    world.nodes[2].disk.lose_file(2);
    world.run(15_000);
    assert!(is_intact(&world, 2));
    check_healed(&mut world, 1, 71);
}

fn a_reclaimed_segment_is_not_reported_as_lost() {
    let mut world = cluster(Setup { nodes: 1, ..Setup::default() }, |config| {
        (config.keep, config.retain_mib) = (Retention::Window, 0);
    });
    world.nodes[0].stalled = true;
    for _ in 0..200 {
        world.propose(0);
        world.run(5);
        // Operations on files overtake the superblock's update.
        let mut disk = world.nodes[0].disk.clone();
        while let Some(op) = disk.pending().iter().find(|op| op.ready && !matches!(op.kind, OpKind::Write { .. })) {
            disk.finish(op.id, Outcome::Done);
        }
        recover(&mut disk, world.expect(0), &mut |_, _, _, _| ()).unwrap();
        world.release_disk(0);
    }
    assert!(world.nodes[0].disk.extent().oldest > 2);
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    a_wal_that_has_lost_its_end_does_not_vote shows ExtentsAreIgnored,
    restarted_peers_expose_an_older_copy_of_a_node shows WatermarksAreForgotten,
    no_single_page_of_an_idle_wal_costs_the_vote shows IdleShardsWriteNoSummaries,
    no_single_page_costs_an_unchosen_vote_after_a_stop shows StopsLeaveSingleCopies,
    no_single_page_of_a_full_disk_costs_the_vote,
    a_damaged_marker_costs_no_vote_at_a_second_start shows StartsForgetRedundantFrames,
    lost_oldest_segments_are_fetched,
    a_lost_start_stays_lost_until_a_peer_responds shows LostStartsAreReclaimed ReclaimingIgnoresTheRule,
    segments_that_are_deleted_under_a_running_node_are_restored shows MissingSegmentsAreIgnored,
    a_reclaimed_segment_is_not_reported_as_lost shows SegmentsGoBeforeTheSuperblock,
];
