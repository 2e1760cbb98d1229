//! Seeded histories of real nodes, archivers and prunings. Every point that stays is restored, and compared with a model.
//!
//! `SYNOD_ARCHIVE_SEEDS=FROM..TO` selects other seeds. A seed fixes the steps, but not the timing of the threads.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::future::{join, join_all};
use synod::GroupId;
use synod::client::Connector;
use synod::config::Retention;
use synod_archive::{Archive, ErrorKind, RestoreOptions, RestorePlan, RunOptions};
use synod_sim::disk::Dice;
use synod_sim::{Cluster, PATIENCE, wait_until};
use tokio::runtime::Runtime;

use super::failing::Failing;
use super::{admin, log, noise, start, state, submit};

/// Fills segments, so that the other logs can be trimmed.
const FILLER: GroupId = 2;
const BARE: GroupId = 4;
const MACHINE: GroupId = 5;
const SEEDS_PER_CLUSTER: usize = 10;
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const CLOCKS: [fn() -> SystemTime; 3] = [SystemTime::now, || SystemTime::now() + YEAR, || SystemTime::now() - YEAR];

/// A group, from its creation to its drop. Each event has a time from just before it.
struct Life {
    id: GroupId,
    created: SystemTime,
    entries: Vec<(SystemTime, Vec<u8>)>,
    /// The first indexes that truncations and trims have asked for.
    cuts: Vec<(SystemTime, u64)>,
    sealed: Option<SystemTime>,
}

struct Clusters {
    runtime: Runtime,
    old: Cluster,
    new: Cluster,
}

struct Model<'a> {
    clusters: &'a Clusters,
    cluster: Connector,
    dice: Dice,
    store: Arc<Failing>,
    archive: Archive,
    lives: Vec<Life>,
    /// The points at which the archive had caught up, and which no pruning has given up, with the logs' ends.
    promised: BTreeMap<SystemTime, [u64; 2]>,
    next_copy: GroupId,
}

impl<'a> Model<'a> {
    fn new(clusters: &'a Clusters, seed: u64) -> Self {
        let (store, cluster) = (Failing::new(seed), clusters.old.configs[0].cluster().into());
        let (archive, (lives, promised)) = (Archive::in_store(store.clone()), Default::default());
        Self { clusters, cluster, dice: Dice::new(seed), store, archive, lives, promised, next_copy: 1000 * (seed + 1) }
    }

    fn run(mut self) {
        let Clusters { runtime, old, .. } = self.clusters;
        [BARE, MACHINE].into_iter().for_each(|id| self.create(id));
        self.catch_up();
        // The archive's very first point has no groups.
        runtime.block_on(self.archive.prune(SystemTime::now())).unwrap();
        (0..8 + self.dice.below(16)).for_each(|_| self.step());
        self.catch_up();
        self.check();
        runtime.block_on(synod_archive::release(&self.cluster)).unwrap();
        [BARE, MACHINE].into_iter().for_each(|id| _ = admin(old).drop_group(id).unwrap());
    }

    fn life(&mut self, id: GroupId) -> &mut Life {
        self.lives.iter_mut().rfind(|life| life.id == id).unwrap()
    }

    fn create(&mut self, id: GroupId) {
        self.lives.push(Life { id, created: SystemTime::now(), entries: Vec::new(), cuts: Vec::new(), sealed: None });
        admin(&self.clusters.old).create_group(id, 0).unwrap();
        self.append(id);
    }

    fn append(&mut self, id: GroupId) {
        for _ in 0..=self.dice.below(3) {
            let (old, mut entry) = (&self.clusters.old, noise(self.dice.roll(), 16));
            let (life, sent) = (self.life(id), SystemTime::now());
            if life.sealed.is_none() {
                assert_eq!(submit(old, id, &entry), life.entries.len() as u64 + 1);
                entry.extend((id == MACHINE).then_some(b'!'));
                life.entries.push((sent, entry));
            }
        }
    }

    fn cut(&mut self, id: GroupId) -> u64 {
        let kept = self.dice.below(3);
        let life = self.life(id);
        let before = 1 + life.entries.len().saturating_sub(kept) as u64;
        life.cuts.push((SystemTime::now(), before));
        before
    }

    fn step(&mut self) {
        let (Clusters { runtime, old, .. }, id) = (self.clusters, [BARE, BARE, MACHINE][self.dice.below(3)]);
        match self.dice.below(24) {
            0..6 => self.append(id),
            6..8 => runtime.block_on(log(old, id).truncate(self.cut(id))).unwrap(),
            8 => self.trim_leader(),
            9..12 => {
                let leader = admin(old).leader(id).unwrap().0;
                // The other replica may lag.
                let _ = admin(old).transfer_leadership(id, 3 - leader, PATIENCE);
                self.append(id);
            }
            12 => {
                self.life(id).sealed.get_or_insert(SystemTime::now());
                runtime.block_on(log(old, id).seal()).unwrap();
            }
            13 => self.recreate(id),
            14..17 => self.catch_up(),
            17..20 => self.archive_with_faults(),
            _ => self.prune(),
        }
    }

    /// Makes the replicas' logs begin at different indexes.
    fn trim_leader(&mut self) {
        let Clusters { runtime, old, .. } = self.clusters;
        let last = (0..4).fold(0, |_, _| submit(old, FILLER, &vec![0; 800_000]));
        runtime.block_on(log(old, FILLER).truncate(last + 1)).unwrap();
        self.catch_up();
        // A trim that times out continues.
        let _ = old.leader(BARE).trim_log(BARE, self.cut(BARE), Duration::from_secs(1)).wait();
        self.append(BARE);
        self.catch_up();
    }

    fn recreate(&mut self, id: GroupId) {
        let mut admin = admin(&self.clusters.old);
        let dropping = std::thread::spawn(move || admin.drop_group(id).unwrap());
        wait_until("the drop", || {
            self.archive_once();
            dropping.is_finished()
        });
        dropping.join().unwrap();
        self.archive_once();
        self.create(id);
    }

    /// The settings of one archiver, or of two rivals.
    fn archivers(&mut self) -> Vec<RunOptions> {
        Vec::from_iter((0..=self.dice.below(3) / 2).map(|_| {
            let mut options = RunOptions::default();
            (options.once, options.interval, options.clock) =
                (true, Duration::from_millis(5), CLOCKS[self.dice.below(3)]);
            options.checkpoint_interval *= self.dice.below(2) as u32;
            options
        }))
    }

    async fn run_all(&self, archivers: &[RunOptions]) {
        join_all(
            archivers.iter().map(|options| async { self.archive.run(&self.cluster, options, |_| ()).await.unwrap() }),
        )
        .await;
    }

    /// Returns the newest point.
    fn archive_once(&mut self) -> SystemTime {
        let (archivers, runtime) = (self.archivers(), &self.clusters.runtime);
        runtime.block_on(self.run_all(&archivers));
        let newest = runtime.block_on(self.archive.list()).unwrap().newest;
        wait_until("the newest point's time", || newest < SystemTime::now());
        newest
    }

    fn catch_up(&mut self) {
        let (point, ends) = (self.archive_once(), [BARE, MACHINE].map(|id| self.life(id).entries.len() as u64 + 1));
        self.promised.insert(point, ends);
    }

    /// Archivers whose requests fail, and which are killed.
    fn archive_with_faults(&mut self) {
        let (archivers, time) = (self.archivers(), Duration::from_millis(self.dice.below(150) as u64));
        self.store.fail(self.dice.below(15));
        let _ = self.clusters.runtime.block_on(async { tokio::time::timeout(time, self.run_all(&archivers)).await });
        self.store.fail(0);
    }

    /// Prunes beside archivers, or with failing requests.
    fn prune(&mut self) {
        let before = *self.promised.keys().rev().take(1 + self.dice.below(4) / 2 * 2).next_back().unwrap();
        self.promised = self.promised.split_off(&before);
        let (archivers, percent) = if self.dice.below(2) == 0 { (self.archivers(), 0) } else { (Vec::new(), 3) };
        self.store.fail(percent);
        let prune = async {
            tokio::time::sleep(Duration::from_millis(self.dice.clone().below(30) as u64)).await;
            self.archive.prune(before).await
        };
        if let (Err(error), ()) = self.clusters.runtime.block_on(join(prune, self.run_all(&archivers))) {
            assert!(percent > 0 && error.kind() == ErrorKind::Store, "{error}");
        }
        self.store.fail(0);
    }

    /// The last point up to a time.
    fn plan(&self, time: SystemTime) -> RestorePlan {
        let mut request = RestoreOptions::default();
        request.time = Some(time);
        request.allows_incomplete = true;
        let planned = self.clusters.runtime.block_on(self.archive.plan_restore(&request));
        planned.unwrap_or_else(|error| self.plan(error.earlier_point().unwrap_or_else(|| panic!("{error}"))))
    }

    fn check(&mut self) {
        let runtime = &self.clusters.runtime;
        runtime.block_on(self.archive.verify(|_| ())).unwrap();
        let (contents, mut restored) = (runtime.block_on(self.archive.list()).unwrap(), HashSet::new());
        assert!(contents.gaps.is_empty(), "{contents:?}");
        let mut time = contents.newest;
        while contents.oldest <= time {
            let RestorePlan { time: point, groups, .. } = self.plan(time);
            let groups = groups.iter().filter(|group| group.group >= BARE);
            if let Some(ends) = self.promised.remove(&point) {
                assert_eq!(Vec::from_iter(groups.clone().map(|group| group.indexes.end)), ends);
            }
            for group in groups {
                let life = self.lives.iter().rposition(|life| life.id == group.group && life.created <= point).unwrap();
                if restored.insert((life, group.indexes.clone())) {
                    assert_eq!(self.restore(life, point, None), group.indexes.end);
                }
            }
            time = point - Duration::from_millis(1);
        }
        assert!(self.promised.is_empty(), "points are missing: {:?}", self.promised);
        for group in contents.groups.iter().filter(|group| group.group >= BARE && !group.indexes.is_empty()) {
            let index = group.indexes.start + self.dice.below(group.indexes.clone().count()) as u64;
            let life = self.lives.iter().rposition(|life| life.id == group.group).unwrap();
            assert_eq!(self.restore(life, contents.newest, Some(index)), index + 1);
        }
    }

    /// Restores a group under a new id, and compares it. Returns its next index.
    fn restore(&mut self, life: usize, point: SystemTime, index: Option<u64>) -> u64 {
        self.next_copy += 2;
        let (Clusters { runtime, new, .. }, life) = (self.clusters, &self.lives[life]);
        let (copy, mut request) = (self.next_copy + life.id % 2, RestoreOptions::default());
        (request.groups, request.into, request.time, request.index) = (vec![life.id], Some(copy), Some(point), index);
        request.allows_incomplete = true;
        runtime.block_on(self.archive.restore(&new.configs[0].cluster().into(), &request, |_| ())).unwrap();
        let bounds = runtime.block_on(log(new, copy).bounds()).unwrap();
        let time = index.map_or(point, |index| life.entries[index as usize - 1].0);
        let entries = &life.entries[..bounds.next_index as usize - 1];
        assert!(entries.iter().all(|(sent, _)| *sent <= time), "a later entry is restored");
        assert!(!bounds.is_sealed || life.sealed.is_some_and(|sealed| sealed <= time), "a later seal is restored");
        let expected = Vec::from_iter(entries.iter().map(|(_, entry)| entry.clone()));
        if life.id == MACHINE {
            assert_eq!(state(new, 1, copy), expected);
        } else {
            // A pruning has applied the cuts before its floor for good.
            let time = time.max(runtime.block_on(self.archive.list()).unwrap().oldest);
            let first = life.cuts.iter().filter(|(at, _)| *at <= time).map(|(_, index)| *index).fold(1, u64::max);
            assert!(bounds.first_index <= first.min(index.unwrap_or(first)), "entries are missing: {bounds:?}");
            let (mut reads, mut rest) =
                (new.node(1).subscribe(copy, bounds.first_index), &expected[bounds.first_index as usize - 1..]);
            while !rest.is_empty() {
                let read = reads.next(PATIENCE).unwrap();
                assert!(read.entries.iter().eq(rest.split_off(..read.entries.len()).unwrap()));
            }
        }
        bounds.next_index
    }
}

#[test]
fn every_offered_point_is_restored() {
    let range = std::env::var("SYNOD_ARCHIVE_SEEDS").unwrap_or("0..10".into());
    let (from, to) = range.split_once("..").expect("a range");
    let seeds = Vec::from_iter(from.parse::<u64>().unwrap()..to.parse().unwrap());
    let (batches, failed) = (Mutex::new(seeds.chunks(SEEDS_PER_CLUSTER)), Mutex::new(Vec::new()));
    let clusters = || {
        let [old, new] = [2, 1].map(|nodes| {
            start(nodes, |config| {
                (config.groups, config.segment_mib, config.retain_mib, config.keep) =
                    (FILLER, 4, 4, Retention::UntilTrimmed);
            })
        });
        Clusters { runtime: Runtime::new().unwrap(), old, new }
    };
    let next_batch = || batches.lock().unwrap().next();
    let work = || {
        while let Some(batch) = next_batch() {
            let mut shared = clusters();
            for seed in batch {
                if std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| Model::new(&shared, *seed).run())).is_err()
                {
                    eprintln!("seed {seed} fails");
                    failed.lock().unwrap().push(seed);
                    shared = clusters();
                }
            }
        }
    };
    // The nodes mostly wait.
    std::thread::scope(|scope| (0..6).for_each(|_| drop(scope.spawn(work))));
    assert!(failed.lock().unwrap().is_empty(), "{failed:?}");
}
