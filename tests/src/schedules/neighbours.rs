//! Groups that share a shard's links, disk and memory. All rates and latencies are in simulated time.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use synod::GroupId;
use synod::propose::Outcome;

use super::{Schedule, schedules};
use crate::shards::{Distance, Setup, Shards, Told, answer};

const BYTES_PER_MS: usize = 100_000;
const LIGHT: GroupId = 1;

/// A closed loop at a node.
struct Bulk {
    group: GroupId,
    at: usize,
    entry: Vec<u8>,
    window: usize,
    in_flight: VecDeque<Told<Outcome>>,
    committed_bytes: usize,
}

struct Neighbours {
    world: Shards,
    bulk: Vec<Bulk>,
    ms: usize,
}

impl Neighbours {
    /// A bulk group for each entry size, with `window_bytes` in flight.
    fn new(entry_bytes: &[usize], window_bytes: usize, configure: impl Fn(&mut synod::Config)) -> Self {
        let world = Shards::new(Setup { segment_bytes: 8 << 20, ..Setup::default() });
        let mut world = world
            .configured(|config| (config.groups, config.retain_mib) = (1 + entry_bytes.len() as u64, 16))
            .configured(configure)
            .led();
        world.distance = Some(Distance::new(2, BYTES_PER_MS));
        let bulk = |(group, bytes): (GroupId, &usize)| Bulk {
            group,
            at: 0,
            entry: vec![7; *bytes],
            window: window_bytes / bytes,
            in_flight: VecDeque::new(),
            committed_bytes: 0,
        };
        Self { world, bulk: (LIGHT + 1..).zip(entry_bytes).map(bulk).collect(), ms: 0 }
    }

    fn step(&mut self) {
        for bulk in &mut self.bulk {
            bulk.in_flight.retain(|told| {
                let outcome = *told.lock().unwrap();
                bulk.committed_bytes += outcome.and_then(Result::ok).map_or(0, |_| bulk.entry.len());
                outcome.is_none()
            });
            for _ in (bulk.in_flight.len()..bulk.window).take(4) {
                bulk.in_flight.push_back(self.world.submit(bulk.group, bulk.at, &bulk.entry));
            }
        }
        self.world.run(1);
        self.ms += 1;
        for bound in self.world.nodes.iter().flat_map(|node| &node.shard).flat_map(|shard| shard.census()) {
            assert!(bound.value <= bound.max, "{bound:?}");
        }
    }

    fn bulk_bytes(&self) -> usize {
        self.bulk.iter().map(|bulk| bulk.committed_bytes).sum()
    }

    /// Commits one small entry after the other at a node. Returns their median latency, and each bulk group's
    /// percentage of the link.
    fn run(&mut self, at: usize, ms: usize) -> (usize, Vec<usize>) {
        self.ms = 0;
        self.bulk.iter_mut().for_each(|bulk| bulk.committed_bytes = 0);
        let mut latencies = Vec::new();
        while self.ms < ms {
            let (told, start_ms) = (self.world.submit(LIGHT, at, b"small"), self.ms);
            while told.lock().unwrap().is_none() {
                assert!(self.ms < start_ms + 5000, "the light group starves");
                self.step();
            }
            assert!(matches!(*told.lock().unwrap(), Some(Ok(_))), "{told:?}");
            latencies.push(self.ms - start_ms);
        }
        latencies.sort_unstable();
        let share = |bulk: &Bulk| 100 * bulk.committed_bytes / (self.ms * BYTES_PER_MS);
        (latencies[latencies.len() / 2], self.bulk.iter().map(share).collect())
    }
}

fn a_small_commit_overtakes_the_bulk_of_other_groups() {
    let mut cluster = Neighbours::new(&[64 << 10; 4], 1 << 20, |_| ());
    cluster.run(0, 500);
    let (latency_ms, shares) = cluster.run(0, 500);
    assert!(latency_ms <= 8 && shares.iter().all(|share| *share >= 20), "{latency_ms} ms, {shares:?}");
}

fn bulk_groups_share_a_link_by_bytes_whatever_their_entries() {
    let mut cluster = Neighbours::new(&[16 << 10, 1 << 20, 3 << 20], 6 << 20, |_| ());
    cluster.run(0, 500);
    let (_, shares) = cluster.run(0, 1000);
    let (least, most) = (shares.iter().min().unwrap(), shares.iter().max().unwrap());
    assert!(*least >= 18 && 2 * most <= 3 * least, "{shares:?}");
}

fn light_groups_that_fill_several_frames_take_turns() {
    let mut cluster = Neighbours::new(&[30_000; 400], 30_000, |config| config.retain_mib = 256);
    cluster.world.distance = None;
    cluster.world.nodes.iter_mut().for_each(|node| node.sync_ms = 4);
    (0..60).for_each(|_| cluster.step());
    let commits = || cluster.bulk.iter().map(|load| load.committed_bytes / load.entry.len());
    let (least, most) = (commits().min().unwrap(), commits().max().unwrap());
    assert!(least > 0 && most <= least + 1, "from {least} to {most} commits");
}

fn the_bulk_follows_a_changing_round_trip_beside_a_light_group() {
    let mut cluster = Neighbours::new(&[64 << 10; 2], 4 << 20, |_| ());
    for (round_trip_ms, adapt_ms) in [(2, 400), (40, 1500), (2, 1500)] {
        cluster.world.distance.as_mut().unwrap().round_trip_ms = round_trip_ms;
        cluster.run(0, adapt_ms);
        let (latency_ms, shares) = cluster.run(0, 500);
        let is_fast = latency_ms as u64 <= round_trip_ms * 3 / 2 + 6;
        assert!(is_fast && shares.iter().sum::<usize>() >= 75, "{round_trip_ms}: {latency_ms} ms, {shares:?}");
    }
}

fn a_group_without_a_quorum_does_not_hold_up_the_bulk_of_another() {
    let mut cluster = Neighbours::new(&[64 << 10; 2], 1 << 20, |_| ());
    cluster.world.transfer(0, 2, 1000);
    cluster.world.run(100);
    cluster.run(1, 300);
    let uid = cluster.world.shard(0).uid(LIGHT + 1);
    cluster.world.nodes[1..].iter_mut().for_each(|node| node.misses = uid);
    let (_, shares) = cluster.run(1, 500);
    assert!(shares[0] == 0 && shares[1] >= 50, "{shares:?}");
}

fn a_leader_proposes_while_the_bulk_of_another_waits_for_its_disk() {
    let mut cluster = Neighbours::new(&[1 << 20; 2], 4 << 20, |_| ());
    cluster.world.transfer(0, 2, 1000);
    cluster.world.run(100);
    cluster.world.nodes[1].sync_ms = 20;
    (0..300).for_each(|_| cluster.step());
    // Too large for the rest of a frame with bulk, and for a light group, which would overtake the frames.
    let told = cluster.world.propose_in(LIGHT, 1, &[7; 40_000]);
    (0..400).for_each(|_| cluster.step());
    assert!(matches!(*told.lock().unwrap(), Some(Ok(_))), "{told:?}");
}

/// The time for a small entry in each of the groups of node 1, whose disk is slow, after each of the pauses.
fn commit_ms_on_a_slow_disk(
    mut cluster: Neighbours,
    groups: RangeInclusive<GroupId>,
    pauses_ms: impl IntoIterator<Item = usize>,
) -> Vec<usize> {
    cluster.world.nodes[0].sync_ms = 40;
    let round = |pause_ms| {
        (0..pause_ms).for_each(|_| cluster.step());
        let told = Vec::from_iter(groups.clone().map(|group| cluster.world.propose_in(group, 0, b"small")));
        let start_ms = cluster.ms;
        while !told.iter().all(|told| matches!(*told.lock().unwrap(), Some(Ok(_)))) {
            assert!(cluster.ms < start_ms + 5000, "{told:?}");
            cluster.step();
        }
        cluster.ms - start_ms
    };
    let latencies_ms = Vec::from_iter(pauses_ms.into_iter().map(round));
    assert!(cluster.bulk_bytes() > 1 << 20, "the bulk is committed too");
    latencies_ms
}

fn a_small_commit_does_not_wait_for_the_bulk_on_its_leaders_disk() {
    let cluster = Neighbours::new(&[64 << 10; 2], 1 << 20, |_| ());
    let latencies_ms = commit_ms_on_a_slow_disk(cluster, LIGHT..=LIGHT, [90; 8]);
    assert!(latencies_ms[4..].iter().all(|ms| *ms <= 10), "{latencies_ms:?}");
}

/// Node 2 leads a group that fills its links, which is twice as much as a slow disk writes.
fn beside_the_bulk_of_another_leader() -> Neighbours {
    let mut cluster = Neighbours::new(&[64 << 10], 1 << 20, |config| config.groups = 40);
    cluster.world.run(1000);
    cluster.world.transfer(0, 2, 1000);
    cluster.world.run(100);
    (cluster.bulk[0].group, cluster.bulk[0].at) = (1, 1);
    cluster
}

fn many_light_groups_do_not_wait_for_the_bulk_of_another_leader_on_their_disk() {
    // The pauses vary the time since the last frame. The longest is first: the bulk's first window fills its links.
    let latencies_ms = commit_ms_on_a_slow_disk(beside_the_bulk_of_another_leader(), 2..=40, (20..50).rev());
    assert!(latencies_ms.iter().all(|ms| *ms <= 10), "{latencies_ms:?}");
}

fn rare_small_commits_do_not_wait_for_the_bulk_of_another_leader_on_their_disk() {
    let latencies_ms = commit_ms_on_a_slow_disk(beside_the_bulk_of_another_leader(), 2..=2, [300, 1100]);
    assert!(latencies_ms.iter().all(|ms| *ms <= 10), "{latencies_ms:?}");
}

fn a_commit_that_overtakes_its_frame_survives_its_leaders_power_cut() {
    let mut cluster = Neighbours::new(&[64 << 10; 2], 1 << 20, |_| ());
    cluster.run(0, 300);
    cluster.world.nodes[0].stalled = true;
    (0..30).for_each(|_| cluster.step());
    let Neighbours { mut world, .. } = cluster;
    let (written, told) = (world.nodes[0].written, world.propose_in(LIGHT, 0, b"last"));
    world.run(30);
    let committed = told.lock().unwrap().expect("the followers are a quorum").unwrap();
    assert_eq!(world.nodes[0].written, written, "the leader has not begun to write the entry");
    world.cut_power(0, &mut false);
    world.nodes[0].stalled = false;
    world.start(0);
    world.run(5000);
    world.agree(&[0, 1, 2]);
    assert_eq!(world.info(0).next_index, committed.first_index + 1);
}

fn a_leader_whose_disk_stalls_sends_only_one_frame_of_bulk_ahead() {
    let mut cluster = Neighbours::new(&[64 << 10; 2], 1 << 20, |_| ());
    cluster.run(0, 500);
    cluster.world.nodes[0].stalled = true;
    let before = cluster.bulk_bytes();
    (0..100).for_each(|_| cluster.step());
    let bytes = cluster.bulk_bytes() - before;
    assert!((64 << 10..=3 << 19).contains(&bytes), "{bytes} bytes were committed during the stall");
    cluster.world.nodes[0].stalled = false;
    let (_, shares) = cluster.run(0, 300);
    assert!(shares.iter().sum::<usize>() >= 75, "{shares:?}");
}

fn a_fast_disk_keeps_the_next_frame_of_bulk_open_for_small_commits() {
    let mut cluster = Neighbours::new(&[64 << 10; 2], 1 << 20, |_| ());
    cluster.run(0, 300);
    cluster.world.nodes[1].stalled = true;
    let before = cluster.world.nodes[1].writes;
    cluster.run(0, 8);
    assert_eq!(cluster.world.nodes[1].writes - before, 1);
}

fn compaction_does_not_read_each_small_commit_between_the_bulk() {
    let mut cluster = Neighbours::new(&[64 << 10; 4], 1 << 20, |_| ());
    cluster.run(0, 1000);
    cluster.world.run(200);
    let entries = cluster.world.info(0).next_index as usize - 1;
    for at in 0..3 {
        let node = &cluster.world.nodes[at];
        assert!(node.disk.bytes() < node.written && node.reads < entries / 3, "{} reads for {entries}", node.reads);
        let mut next = 1;
        while next <= entries {
            let (told, tell) = answer();
            cluster.world.shard(at).read(LIGHT, next as u64, tell);
            cluster.world.run_until(1000, |_| told.lock().unwrap().is_some());
            let read = told.lock().unwrap().take().unwrap().unwrap();
            assert!(!read.entries.is_empty() && read.entries.iter().all(|entry| entry == b"small"));
            next += read.entries.len();
        }
    }
}

fn full_queues_reject_only_the_groups_that_fill_them() {
    let mut world = Neighbours::new(&[1; 4], 0, |config| config.buffer_mib = 72).world;
    world.nodes[0].stalled = true;
    for (group, bytes) in (2..=5).flat_map(|group| [(group, 1 << 20), (group, 10_000)]) {
        while world.propose_in(group, 0, &vec![7; bytes]).lock().unwrap().is_none() {}
    }
    assert!(world.shard(0).census().iter().all(|bound| bound.value <= bound.max));
    let told = world.propose_in(LIGHT, 0, &[7; 10_000]);
    world.nodes[0].stalled = false;
    world.run(100);
    assert!(matches!(*told.lock().unwrap(), Some(Ok(_))), "{told:?}");
}

fn the_smallest_buffers_last_through_overload_and_a_stopped_follower() {
    let mut cluster = Neighbours::new(&[300_000, 1 << 20], 10 << 20, |config| config.buffer_mib = 72);
    cluster.world.nodes[2].paused = true;
    let (_, shares) = cluster.run(0, 500);
    assert!(shares.iter().all(|share| *share >= 25), "{shares:?}");
    cluster.world.nodes[2].paused = false;
    cluster.world.run(5000);
    cluster.world.agree(&[0, 1, 2]);
}

fn a_steady_load_on_slow_disks_commits_in_little_more_than_one_write() {
    let mut world = Shards::new(Setup::default());
    world.nodes.iter_mut().for_each(|node| node.sync_ms = 20);
    let (mut world, mut in_flight, mut waited_ms) = (world.led(), Vec::new(), 0);
    for ms in 0..1500 {
        in_flight.push(world.propose(0));
        world.run(1);
        in_flight.retain(|told| told.lock().unwrap().is_none());
        waited_ms += if ms < 500 { 0 } else { in_flight.len() };
    }
    assert!(waited_ms <= 28_000, "{waited_ms} us on average");
}

fn old_readers_get_a_share_of_a_busy_disk_and_all_of_an_idle_one() {
    let mut world = Neighbours::new(&[1], 0, |config| config.cache_mib = 1).world;
    for _ in 0..8 {
        world.propose_in(LIGHT + 1, 0, &vec![7; 1 << 20]);
        world.run(30);
    }
    world.nodes[0].sync_ms = 10;
    let [busy, idle] = [true, false].map(|is_busy| {
        let mut ms = 0;
        for index in [1, 3, 5].repeat(10) {
            let (told, tell) = answer();
            world.shard(0).read(LIGHT + 1, index, tell);
            while told.lock().unwrap().is_none() {
                assert!(ms < 5000, "the reader starves");
                drop(is_busy.then(|| world.propose(0)));
                world.run(1);
                ms += 1;
            }
            assert_eq!(told.lock().unwrap().take().unwrap().unwrap().entries.len(), 1);
        }
        ms
    });
    assert!(idle < 450 && (2 * idle..4 * idle).contains(&busy), "{busy} ms beside writes, {idle} ms alone");
}

fn a_leader_whose_disk_lags_serves_readers_from_memory_beyond_its_cache() {
    let mut world = Neighbours::new(&[], 0, |config| config.cache_mib = 1).world;
    world.run(500);
    world.nodes[0].stalled = true;
    world.propose_in(LIGHT, 0, &vec![7; 1 << 20]);
    world.run(50);
    let (told, tell) = answer();
    world.shard(0).read(LIGHT, 1, tell);
    assert_eq!(told.lock().unwrap().take().expect("no read waits for the disk").unwrap().entries.len(), 1);
}

pub(super) const SCHEDULES: &[Schedule] = schedules! {
    a_small_commit_overtakes_the_bulk_of_other_groups shows BulkFillsTheQueues,
    bulk_groups_share_a_link_by_bytes_whatever_their_entries shows GroupsShareBySlots,
    light_groups_that_fill_several_frames_take_turns shows PassesBeginWithTheFirstGroup,
    the_bulk_follows_a_changing_round_trip_beside_a_light_group,
    a_group_without_a_quorum_does_not_hold_up_the_bulk_of_another,
    a_leader_proposes_while_the_bulk_of_another_waits_for_its_disk shows AcceptsStarveProposals,
    a_small_commit_does_not_wait_for_the_bulk_on_its_leaders_disk shows LightGroupsWaitForTheWal,
    many_light_groups_do_not_wait_for_the_bulk_of_another_leader_on_their_disk shows LightGroupsWaitForTheWal,
    rare_small_commits_do_not_wait_for_the_bulk_of_another_leader_on_their_disk shows RareLightSlotsWaitForTheWal,
    a_commit_that_overtakes_its_frame_survives_its_leaders_power_cut,
    a_leader_whose_disk_stalls_sends_only_one_frame_of_bulk_ahead shows BulkOvertakesWithoutLimit,
    a_fast_disk_keeps_the_next_frame_of_bulk_open_for_small_commits shows BulkFramesQueueAtTheDisk,
    compaction_does_not_read_each_small_commit_between_the_bulk shows ScatteredRecordsAreRead,
    full_queues_reject_only_the_groups_that_fill_them shows QueuesAreFirstComeFirstServed,
    the_smallest_buffers_last_through_overload_and_a_stopped_follower,
    a_steady_load_on_slow_disks_commits_in_little_more_than_one_write shows SmallFramesNeverOverlap,
    old_readers_get_a_share_of_a_busy_disk_and_all_of_an_idle_one shows ReadersTakeTheDisk,
    a_leader_whose_disk_lags_serves_readers_from_memory_beyond_its_cache shows ValuesLeaveEarly,
};
