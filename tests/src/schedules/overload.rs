//! More load than the disks can take. All rates and latencies are in simulated time.

use synod::GroupId;
use synod::error::{ProposeError, Rejection};
use synod::propose::Outcome;

use super::{Schedule, schedules};
use crate::shards::{Setup, Shards, Told};

const WARM_UP_MS: u64 = 4000;

/// An open loop, whose entries go to the groups in turn.
#[derive(Clone, Copy, Debug)]
struct Load {
    groups: GroupId,
    entry_bytes: u64,
    /// Of each disk.
    bytes_per_ms: u64,
    /// The offered bytes, as a multiple of that bandwidth.
    times: u64,
    /// Whether the nodes take turns at leading the groups.
    is_spread: bool,
    ms: u64,
}

const SLOW_DISK: Load = Load { groups: 4, entry_bytes: 4096, bytes_per_ms: 3000, times: 2, is_spread: false, ms: 5000 };

/// What became of the entries after the warm-up.
#[derive(Default, Debug)]
struct Results {
    committed_bytes: u64,
    refused_at_once: u64,
    refused_late: u64,
    longest_ms: u64,
}

impl Load {
    fn cluster(self) -> Shards {
        let world = Shards::new(Setup { segment_bytes: 16 << 20, ..Setup::default() });
        let mut world = world
            .configured(|config| (config.groups, config.retain_mib, config.hold_entries) = (self.groups, 16, 0))
            .led();
        for group in (1..=self.groups).filter(|group| self.leader(*group) > 0) {
            world.shard(0).transfer(group, self.leader(group) as u64 + 1, 1_000_000_000, drop);
        }
        world.run(200);
        world.nodes.iter_mut().for_each(|node| (node.bytes_per_ms, node.sync_ms) = (self.bytes_per_ms, 1));
        world
    }

    fn leader(self, group: GroupId) -> usize {
        if self.is_spread { group as usize % 3 } else { 0 }
    }

    fn epochs(self, world: &mut Shards) -> Vec<Option<u64>> {
        (1..=self.groups).map(|group| Some(world.shard(self.leader(group)).info(group)?.epoch)).collect()
    }

    fn run(self, world: &mut Shards) -> Results {
        let entry = vec![7; self.entry_bytes as usize];
        let (mut sent, mut in_flight) = (0, Vec::<(u64, Told<Outcome>)>::new());
        let mut results = Results::default();
        for ms in 0..WARM_UP_MS + self.ms {
            if ms == WARM_UP_MS {
                results = Results::default();
            }
            while sent * self.entry_bytes <= ms * self.bytes_per_ms * self.times {
                let group = 1 + sent % self.groups;
                in_flight.push((ms, world.propose_in(group, self.leader(group), &entry)));
                sent += 1;
            }
            world.run(1);
            in_flight.retain(|(sent_ms, told)| {
                let Some(outcome) = *told.lock().unwrap() else { return true };
                match outcome {
                    Ok(_) => results.committed_bytes += self.entry_bytes,
                    Err(ProposeError::Rejected(Rejection::Overloaded { .. })) if *sent_ms == ms => {
                        results.refused_at_once += 1
                    }
                    Err(ProposeError::Rejected(Rejection::Overloaded { .. })) => results.refused_late += 1,
                    Err(error) => panic!("{self:?} at {ms} ms: {error}"),
                }
                results.longest_ms = results.longest_ms.max(ms - sent_ms);
                false
            });
        }
        results
    }

    /// The disks are busy with entries, nobody is elected, and the excess is refused at once.
    fn check(self) {
        let mut world = self.cluster();
        let epochs = self.epochs(&mut world);
        let results = self.run(&mut world);
        assert_eq!(self.epochs(&mut world), epochs, "{self:?}");
        let percent = 100 * results.committed_bytes / (self.ms * self.bytes_per_ms);
        let is_prompt = results.refused_late <= results.refused_at_once / 20 && results.longest_ms <= 2000;
        assert!(percent >= 90 && is_prompt, "{self:?}: {percent} % of the disk, {results:?}");
    }
}

fn an_overloaded_disk_stays_busy_and_the_excess_is_refused_at_once() {
    for times in [1, 2, 5, 10] {
        Load { times, ..SLOW_DISK }.check();
    }
}

fn overload_elects_nobody_whatever_the_groups_entries_and_leaders() {
    let heavy = Load { times: 5, ..SLOW_DISK };
    Load { groups: 1, ..heavy }.check();
    Load { groups: 200, ..heavy }.check();
    Load { groups: 6, is_spread: true, ..heavy }.check();
    Load { groups: 1, entry_bytes: 256 << 10, ms: 10_000, ..heavy }.check();
}

fn a_disk_that_takes_long_for_each_frame_is_not_stuck() {
    let mut world = Shards::new(Setup::default()).led();
    // Each write takes longer than a stall may last.
    world.nodes[2].sync_ms = 1200;
    let mut stuck_ms = 0;
    for ms in 0..10_000 {
        if ms % 50 == 0 {
            world.propose(0);
        }
        world.run(1);
        if ms > 5000 && ms % 50 == 0 && world.shard(2).metrics().shards[0].log_stuck {
            stuck_ms += 50;
        }
    }
    assert_eq!(stuck_ms, 0);
}

/// Each disk was fast until now, and writes three full frames in a row: the later ones take longer than a stall may last.
fn full_frames_get_the_time_for_their_bytes() {
    let load = Load { groups: 3, is_spread: true, ..SLOW_DISK };
    let mut world = load.cluster();
    let epochs = load.epochs(&mut world);
    let told = [1, 2, 3].map(|group| world.propose_in(group, load.leader(group), &vec![7; 1_000_000]));
    world.run(3000);
    assert_eq!(load.epochs(&mut world), epochs);
    assert!(told.iter().all(|told| matches!(*told.lock().unwrap(), Some(Ok(_)))), "{told:?}");
}

/// Two disks complete a few writes at once, and then none until their next time slice. The third has a backlog.
fn a_disk_with_a_backlog_is_not_slow_beside_throttled_ones() {
    let load = Load { groups: 3, is_spread: true, bytes_per_ms: 0, ..SLOW_DISK };
    let mut world = load.cluster();
    let epochs = load.epochs(&mut world);
    world.nodes[2].sync_ms = 180;
    for ms in 0..8000 {
        world.nodes[..2].iter_mut().for_each(|node| node.stalled = ms % 100 >= 6);
        for group in 1..=3 {
            world.propose_in(group, load.leader(group), b"entry");
        }
        world.run(1);
    }
    assert_eq!(load.epochs(&mut world), epochs);
}

/// Each leader may exceed its pace by a batch, and all of them write to every disk.
fn several_leaders_keep_a_slow_disks_queue_short() {
    let load = Load { groups: 3, is_spread: true, times: 5, ..SLOW_DISK };
    let mut world = load.cluster();
    load.run(&mut world);
    let write_ms = world.shard(0).metrics().shards[0].log_sync.value_at_quantile(0.9) / 1_000_000;
    assert!(write_ms <= 300, "{write_ms} ms");
}

/// The queue is far longer than what has committed meanwhile, but the disks have not become slower.
fn a_stall_of_all_disks_refuses_nothing() {
    let mut world = Load { bytes_per_ms: 100_000, ..SLOW_DISK }.cluster();
    let mut told = Vec::new();
    for ms in 0..1500 {
        world.nodes.iter_mut().for_each(|node| node.stalled = (500..850).contains(&ms));
        told.push(world.propose_in(1, 0, &[7; 20_000]));
        world.run(1);
    }
    world.run(100);
    assert!(told.iter().all(|told| matches!(*told.lock().unwrap(), Some(Ok(_)))));
}

pub(super) const SCHEDULES: &[Schedule] = schedules![
    an_overloaded_disk_stays_busy_and_the_excess_is_refused_at_once shows BacklogsAreAdmitted,
    overload_elects_nobody_whatever_the_groups_entries_and_leaders shows SlotsAreNotPaced,
    a_disk_that_takes_long_for_each_frame_is_not_stuck shows BusyDisksCountAsStuck,
    full_frames_get_the_time_for_their_bytes shows LargeFramesAreLate,
    a_disk_with_a_backlog_is_not_slow_beside_throttled_ones shows ThrottledDisksReportTheirMean,
    several_leaders_keep_a_slow_disks_queue_short shows BatchesIgnoreThePace,
    a_stall_of_all_disks_refuses_nothing,
];
