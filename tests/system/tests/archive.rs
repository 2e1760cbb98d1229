//! Archives and restores of real nodes, through the library.

mod failing;
mod model;
mod refusals;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use crate::archiver::TestArchive;
use synod::backup::{Beginning, CheckpointFile, Opening};
use synod::client::Client;
use synod::config::Retention;
use synod::log::{Log, LogError};
use synod::machine::{CheckpointFiles, ReceivedFiles};
use synod::placement::{PlacementCommand, Replicas};
use synod::{
    Checkpoint, CommittedBatch, Config, Consistency, GroupId, MachineError, Options, ReadError, RequestId,
    StateMachine, SubmitError,
};
use synod_archive::object_store::memory::InMemory;
use synod_archive::object_store::throttle::{ThrottleConfig, ThrottledStore};
use synod_archive::{Archive, Error, ErrorKind, Round, RunOptions};
use synod_sim::disk::Dice;
use synod_sim::{Cluster, PATIENCE, wait_until};

/// Keeps its entries, each with a `!` from the leader. A checkpoint has a file per entry.
struct Files {
    entries: Vec<Vec<u8>>,
    dir: PathBuf,
}

impl StateMachine for Files {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        assert_eq!(batch.iter().next().unwrap().0, self.entries.len() as u64 + 1);
        self.entries.extend(batch.iter().map(|(_, entry)| entry.to_vec()));
        Ok(())
    }

    fn prepares_proposals(&self) -> bool {
        true
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        Ok(Some([entry, b"!"].concat()))
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let dir = tempfile::tempdir_in(&self.dir)?.keep();
        fs::create_dir(dir.join("entries"))?;
        fs::write(dir.join("empty"), [])?;
        // Newer files sort first, and so shift the older ones.
        (1..)
            .zip(&self.entries)
            .try_for_each(|(index, entry)| fs::write(dir.join(format!("entries/{}", 999 - index)), entry))?;
        Ok(Box::new(CheckpointFiles::new(dir)))
    }

    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        let dir = tempfile::tempdir_in(&self.dir)?;
        files.install(&dir.path().join("new"))?;
        let read = |index| fs::read(dir.path().join(format!("new/entries/{}", 999 - index)));
        self.entries = (1..=index).map(read).collect::<Result<_, _>>()?;
        Ok(())
    }
}

/// Odd groups have state machines.
fn start_node(cluster: &mut Cluster, node: u64) {
    let dir = cluster.dir().to_owned();
    let machine =
        move |group| Ok((group % 2 == 1).then(|| Box::new(Files { entries: Vec::new(), dir: dir.clone() }) as _));
    cluster.start_with(node, Options { machines: Some(Arc::new(machine)), ..Options::default() });
}

fn start(nodes: usize, change: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::prepare(nodes, change);
    (1..=nodes as u64).for_each(|node| start_node(&mut cluster, node));
    cluster
}

fn small_wal(config: &mut Config) {
    (config.segment_mib, config.retain_mib, config.wal_mib_max) = (4, 4, 48);
    config.keep = synod::config::Retention::Window;
}

fn admin(cluster: &Cluster) -> Client {
    let mut admin = Client::new(cluster.configs[0].cluster());
    admin.set_timeout(PATIENCE);
    admin
}

fn log(cluster: &Cluster, group: GroupId) -> Log {
    cluster.node(1).open_log(group).with_timeout(PATIENCE)
}

fn submit(cluster: &Cluster, group: GroupId, entry: &[u8]) -> u64 {
    cluster.node(1).submit(group, entry, PATIENCE).wait().unwrap().committed.first_index
}

fn state(cluster: &Cluster, node: u64, group: GroupId) -> Vec<Vec<u8>> {
    cluster
        .node(node)
        .query(group, Consistency::Linearizable, PATIENCE, |files: &Files| files.entries.clone())
        .wait()
        .unwrap()
}

fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut dice = Dice::new(seed);
    Vec::from_iter((0..bytes / 8).map(|_| dice.roll().to_le_bytes())).concat()
}

fn data_bytes(archive: &TestArchive) -> u64 {
    fs::read_dir(archive.path().join("data")).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

fn archived(of: &TestArchive, group: GroupId, from: u64) -> Result<Vec<Vec<u8>>, Error> {
    of.runtime.block_on(async {
        let (mut reader, mut entries) = (of.archive.read(group, from, None).await?, Vec::new());
        while let Some(read) = reader.next().await? {
            assert_eq!(read.first_index, from + entries.len() as u64);
            entries.extend(read.entries.iter().map(<[u8]>::to_vec));
        }
        Ok(entries)
    })
}

#[track_caller]
fn check_error<T>(result: Result<T, Error>, kind: ErrorKind, words: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(error.kind() == kind && error.to_string().contains(words), "{error:?}");
}

#[test]
fn indexes_requests_and_epochs_continue_in_a_cluster_of_another_shape() {
    let (old, archive) = (start(1, |config| config.groups = 4), TestArchive::default());
    let request = |cluster: &Cluster, client| {
        cluster.node(1).submit_once(1, RequestId { client, sequence: 5 }, b"once", PATIENCE).wait()
    };
    request(&old, 1).unwrap();
    submit(&old, 1, &noise(1, 5 << 20));
    archive.start(&old.configs[0], |options| options.checkpoint_interval = Duration::ZERO).catch_up();
    let before = data_bytes(&archive);
    submit(&old, 1, b"shifts the files");
    archive.start(&old.configs[0], |options| options.checkpoint_interval = Duration::ZERO).catch_up();
    assert!(before > 10 << 20 && data_bytes(&archive) < before + 4096, "unchanged files are not uploaded again");

    let archiver = archive.start(&old.configs[0], |_| ());
    request(&old, 2).unwrap();
    admin(&old).set_retention(2, Retention::UntilTrimmed).unwrap();
    archive.runtime.block_on(async {
        for entry in [&b"a"[..], b"", &noise(2, 3 << 20)] {
            log(&old, 2).exclusive_writer().await.unwrap().append(entry).await.unwrap().await.unwrap();
        }
        log(&old, 2).truncate(2).await.unwrap();
        log(&old, 4).seal().await.unwrap();
    });
    archiver.catch_up();
    assert_eq!(archived(&archive, 2, 1).unwrap().len(), 3, "a truncation takes nothing from the archive");
    assert_eq!(archive.runtime.block_on(archive.archive.list()).unwrap().groups[0].checkpoint_index, Some(3));

    let mut new = start(3, |config| (config.groups, config.shards) = (2, 2));
    new.leader(1);
    new.stop_node(3);
    archive.restore(&new.configs[0], |_| ()).unwrap();
    (1..=2).for_each(|node| new.stop_node(node));
    (1..=3).for_each(|node| start_node(&mut new, node));
    for (client, index) in [(1, 1), (2, 4)] {
        let retried = request(&new, client);
        assert!(matches!(retried, Err(SubmitError::AnswerLost(Some(at))) if at.first_index == index), "{retried:?}");
    }
    (1..=3).for_each(|node| assert!(state(&new, node, 1) == state(&old, 1, 1)));
    assert_eq!((submit(&new, 1, b"next"), submit(&new, 3, b"first")), (5, 1));
    assert_eq!(new.node(1).submit(2, b"x", PATIENCE).wait().unwrap_err(), SubmitError::Fenced);
    assert_eq!(new.node(1).submit(4, b"x", PATIENCE).wait().unwrap_err(), SubmitError::Sealed);
    let bounds = archive.runtime.block_on(log(&new, 2).exclusive_writer()).unwrap().opened_at();
    assert_eq!((bounds.first_index, bounds.next_index, bounds.writer_epoch), (2, 4, 4));
    assert_eq!(admin(&new).log(1, 2, PATIENCE).unwrap().unwrap().keep, Some(Retention::UntilTrimmed));
    check_error(archive.restore(&new.configs[0], |_| ()), ErrorKind::Refused, "differs from that point");
    assert_eq!(state(&new, 2, 1).len(), 5);
    check_error(archive.restore(&Cluster::start(1, |_| ()).configs[0], |_| ()), ErrorKind::Refused, "no state machine");
}

#[tokio::test]
async fn a_group_that_begins_from_a_checkpoint_is_hidden_until_it_opens() {
    let mut cluster = start(3, |config| config.groups = 3);
    submit(&cluster, 1, &noise(3, 600_000));
    let beginning = Beginning { token: 1, first_index: 2, has_checkpoint: true };
    for (group, beginning) in [
        (1, beginning),
        (2, beginning),
        (3, Beginning { has_checkpoint: false, ..beginning }),
        (3, Beginning { first_index: u64::MAX, ..beginning }),
    ] {
        assert!(matches!(log(&cluster, group).begin(beginning).await, Err(LogError::Conflict(_))), "{group}");
    }
    log(&cluster, 3).begin(beginning).await.unwrap();
    (1..=3).for_each(|node| cluster.stop_node(node));
    (1..=3).for_each(|node| start_node(&mut cluster, node));

    // Both logs are opened at followers, which relay the calls.
    let relayed =
        |group| cluster.node(admin(&cluster).leader(group).unwrap().0 % 3 + 1).open_log(group).with_timeout(PATIENCE);
    let restore = relayed(3).begin(beginning).await.unwrap();
    assert!(restore.needs_checkpoint().await.unwrap());
    let outside = [CheckpointFile { path: "../outside".into(), bytes: Some(1) }];
    assert!(matches!(restore.upload(Some(&outside)).await, Err(LogError::Conflict(_))));
    let copy = async || {
        let mut download = relayed(1).fetch_checkpoint().await?;
        let mut upload = restore.upload(download.files()).await?;
        while let Some(bytes) = download.next().await? {
            upload.write(bytes).await?;
        }
        upload.finish().await
    };
    // Leaders may still change after the restart.
    if copy().await.is_err() {
        copy().await.unwrap();
    }
    restore.writer().append(b"as it is").await.unwrap().await.unwrap();
    let (node, short) = (cluster.leader(3), Duration::from_millis(300));
    assert!(matches!(
        node.query(3, Consistency::Stale, short, |_: &Files| ()).await,
        Err(ReadError::Disk(_) | ReadError::TimedOut)
    ));
    assert!(matches!(node.subscribe(3, 2).next(PATIENCE), Err(ReadError::Disk(_))));
    assert!(node.open_log(3).with_timeout(short).exclusive_writer().await.is_err());
    let waiting = node.submit(3, b"waits", PATIENCE);
    restore.open(Opening { next_index: 3, writer_epoch: 0, is_sealed: false }, &[]).await.unwrap();
    assert_eq!(waiting.await.unwrap().committed.first_index, 3);
    let expected = [state(&cluster, 1, 1).remove(0), b"as it is".into(), b"waits!".into()];
    (1..=3).for_each(|node| assert!(state(&cluster, node, 3) == expected));
}

#[test]
fn rival_archivers_and_pruning_keep_every_offered_point() {
    let (old, archive) = (start(1, |config| config.groups = 2), TestArchive::default());
    let archivers = [0, 1]
        .map(|_| archive.start(&old.configs[0], |options| options.checkpoint_interval = Duration::from_millis(300)));
    let (mut times, mut deleted) = (vec![archivers[0].catch_up()], 0);
    submit(&old, 2, b"quiet");
    for index in 1..=12 {
        submit(&old, 1, &noise(index as u64, 200_000));
        if index % 3 == 0 {
            deleted += archive.runtime.block_on(archive.archive.prune(times[index - 3])).unwrap().objects;
        }
        times.push(archivers[index % 2].catch_up());
    }
    archive.runtime.block_on(archive.archive.verify(|_| ())).unwrap();
    assert!(deleted > 0 && archived(&archive, 2, 1).unwrap() == [b"quiet"]);
    check_error(archived(&archive, 1, 1), ErrorKind::Refused, "begins at index");
    let all = state(&old, 1, 1);
    for (index, by_time) in [(9, true), (9, false), (10, false), (11, true), (12, false)] {
        let new = start(1, |_| ());
        check_error(
            archive.restore(&new.configs[0], |options| options.time = Some(times[7])),
            ErrorKind::Refused,
            "begins at",
        );
        for index in [0, 13] {
            let refused =
                archive.restore(&new.configs[0], |options| (options.groups, options.index) = (vec![1], Some(index)));
            check_error(refused, ErrorKind::Refused, "no index");
        }
        let point = (by_time.then_some(times[index]), (!by_time).then_some(index as u64));
        archive
            .restore(&new.configs[0], |options| (options.groups, (options.time, options.index)) = (vec![1], point))
            .unwrap();
        assert!(state(&new, 1, 1) == all[..index], "{index} {by_time}");
    }
}

#[test]
fn busy_groups_reach_a_slow_store_whole_beside_a_rival_and_a_pruning() {
    let cluster =
        Cluster::start(1, |config| (config.groups, config.cache_mib, config.keep) = (2, 1, Retention::UntilTrimmed));
    let mut archive = TestArchive::default();
    let slow = ThrottleConfig { wait_put_per_call: Duration::from_millis(300), ..ThrottleConfig::default() };
    archive.archive = Archive::in_store(Arc::new(ThrottledStore::new(InMemory::new(), slow)));
    let archiver = archive.start(&cluster.configs[0], |_| ());
    archiver.catch_up();
    let entries = Vec::from_iter((1..=120).map(|index| noise(index, if index == 100 { 2 << 20 } else { 100_000 })));
    let (mut rival, mut midway) = (None, SystemTime::now());
    for (index, entry) in (1..).zip(&entries) {
        assert_eq!([1, 2].map(|group| submit(&cluster, group, entry)), [index; 2]);
        match index {
            50 => drop(archive.runtime.block_on(archive.archive.prune(SystemTime::now())).unwrap()),
            60 => rival = Some(archive.start(&cluster.configs[0], |_| ())),
            90 => midway = SystemTime::now(),
            _ => {}
        }
        // The load must last for several rounds.
        std::thread::sleep(Duration::from_millis(25));
    }
    drop(rival);
    archiver.catch_up();
    archive.runtime.block_on(archive.archive.verify(|_| ())).unwrap();
    assert!([1, 2].into_iter().all(|group| archived(&archive, group, 1).unwrap() == entries));
    let new = Cluster::start(1, |_| ());
    // On a busy host, the archiver falls so far behind that its points are incomplete.
    let restore =
        |time| archive.restore(&new.configs[0], |options| (options.time, options.allows_incomplete) = (time, true));
    if let Err(uncovered) = restore(Some(midway)) {
        restore(Some(uncovered.earlier_point().unwrap())).unwrap();
    }
    assert!(submit(&new, 1, b"next") <= 91, "no later commit is restored");
}

#[test]
fn a_single_run_under_load_records_that_it_has_caught_up() {
    let cluster = Cluster::start(1, |config| (config.groups, config.cache_mib) = (1, 1));
    (1..=100).for_each(|index| _ = submit(&cluster, 1, &noise(index, 100_000)));
    // While a round waits for the store, entries leave the cache. So the next one skips some.
    let slow = ThrottleConfig { wait_put_per_call: Duration::from_millis(300), ..ThrottleConfig::default() };
    let archive = Archive::in_store(Arc::new(ThrottledStore::new(InMemory::new(), slow)));
    let TestArchive { runtime, .. } = &TestArchive::default();
    let (copy, connector, mut options) = (archive.clone(), cluster.configs[0].cluster().into(), RunOptions::default());
    (options.once, options.allows_tmpfs, options.interval) = (true, true, Duration::from_millis(50));
    let run = runtime.spawn(async move { copy.run(&connector, &options, |_| {}).await });
    while !run.is_finished() {
        submit(&cluster, 1, &noise(0, 100_000));
        std::thread::sleep(Duration::from_millis(2));
    }
    runtime.block_on(run).unwrap().unwrap();
    assert_ne!(runtime.block_on(archive.list()).unwrap().behind_since, Some(SystemTime::UNIX_EPOCH));
}

#[test]
fn a_recreated_group_is_restored_as_of_the_time() {
    let (old, archive) = (Cluster::start(1, |_| ()), TestArchive::default());
    let times = [&b"first"[..], b"second"].map(|entry| {
        admin(&old).create_group(5, 0).unwrap();
        submit(&old, 5, entry);
        let time = archive.start(&old.configs[0], |_| ()).catch_up();
        admin(&old).drop_group(5).unwrap();
        (entry, time)
    });
    let archiver = archive.start(&old.configs[0], |_| ());
    for (entry, time) in times {
        archive
            .restore(&old.configs[0], |options| {
                (options.groups, options.time, options.copies) = (vec![5], Some(time), Some(1))
            })
            .unwrap();
        assert_eq!(old.log(1, 5, 1), [entry]);
        admin(&old).drop_group(5).unwrap();
    }
    archiver.catch_up();
    assert_eq!(archive.runtime.block_on(archive.archive.list()).unwrap().dropped.len(), 4);
    check_error(archive.restore(&old.configs[0], |options| options.groups = vec![1, 5]), ErrorKind::Refused, "--time");
    // As an interrupted restore leaves it.
    admin(&old).create_group(5, 0).unwrap();
    archiver.catch_up();
    archive.restore(&old.configs[0], |options| options.groups = vec![5]).unwrap();
    assert_eq!(old.log(1, 5, 1), [b"second"]);
}

#[test]
fn a_drop_waits_until_the_group_is_archived() {
    let (old, archive) = (Cluster::start(3, |_| ()), TestArchive::default());
    admin(&old).create_group(4, 0).unwrap();
    // Two of these have no replica on the catalog's leader.
    (1..=3).for_each(|node| create_on(&old, 4 + node, vec![node]));
    archive.start(&old.configs[0], |_| ()).catch_up();
    let mut impatient = admin(&old);
    impatient.set_timeout(Duration::from_millis(500));
    for group in 4..=7 {
        submit(&old, group, b"last");
        wait_until("the drop has begun", || {
            impatient.drop_group(group).unwrap_err();
            old.node(1).dynamic_groups().unwrap().iter().any(|of| of.group == group && of.ending)
        });
    }
    let archiver = archive.start(&old.configs[0], |_| ());
    archiver.wait(|round| round.groups as u64 == old.configs[0].groups).unwrap();
    let (new, dropped) = (Cluster::start(1, |_| ()), archive.runtime.block_on(archive.archive.list()).unwrap().dropped);
    assert_eq!(dropped.len(), 4);
    for (group, time) in dropped {
        archive.restore(&new.configs[0], |options| (options.groups, options.time) = (vec![group], Some(time))).unwrap();
        assert_eq!(new.log(1, group, 1), [b"last"]);
    }
}

#[test]
fn a_drop_waits_for_the_checkpoint_that_a_restore_needs() {
    let (old, new, archive) = (start(1, |_| ()), start(1, |_| ()), TestArchive::default());
    admin(&old).create_group(5, 0).unwrap();
    assert_eq!([b"a", b"b"].map(|entry| submit(&old, 5, entry)), [1, 2]);
    archive.runtime.block_on(log(&old, 5).truncate(2)).unwrap();
    // The run ends after its first round, before any manifest has the checkpoint.
    archive.runtime.block_on(async {
        let (cluster, options, rounds) =
            (old.configs[0].cluster().into(), Default::default(), tokio::sync::Notify::new());
        let run = archive.archive.run(&cluster, &options, |round| {
            if round.groups == 2 {
                rounds.notify_one();
            }
        });
        futures_util::future::select(Box::pin(run), Box::pin(rounds.notified())).await;
    });
    wait_until("the drop has begun", || {
        old.node(1).drop_group(5, Duration::from_millis(300)).wait().unwrap_err() == synod::error::GroupError::Ending
    });
    archive.start(&old.configs[0], |_| ()).wait(|round| round.groups == 1).unwrap();
    let (group, time) = archive.runtime.block_on(archive.archive.list()).unwrap().dropped[0];
    archive.restore(&new.configs[0], |options| (options.groups, options.time) = (vec![group], Some(time))).unwrap();
    assert_eq!(state(&new, 1, 5), [b"a!", b"b!"]);
}

fn create_on(cluster: &Cluster, group: GroupId, nodes: Vec<u64>) {
    admin(cluster)
        .place_replicas(&PlacementCommand::Create { group, replicas: Replicas::Nodes(nodes), phase_2: 0 })
        .unwrap();
}

#[test]
fn groups_behind_a_silent_node_do_not_count_as_archived() {
    let (mut old, archive) = (Cluster::start(3, |_| ()), TestArchive::default());
    let fails_in = |group: &'static str| {
        move |round: &Round| round.failure.as_ref().is_some_and(|error| error.to_string().contains(group))
    };
    create_on(&old, 5, vec![3]);
    submit(&old, 5, b"only on node 3");
    old.stop_node(3);
    let archiver = archive.start(&old.configs[0], |_| ());
    assert!(!archiver.wait(fails_in("group 5")).unwrap().is_caught_up);
    old.start_node(3);
    create_on(&old, 6, vec![1, 2]);
    archiver.catch_up();
    // Node 1 still reports its replica, unchanged.
    old.stop_node(2);
    assert!(!archiver.wait(fails_in("group 6")).unwrap().is_caught_up);
    old.start_node(2);
    admin(&old).drop_group(6).unwrap();
    old.stop_node(2);
    archiver.catch_up();
}

#[test]
fn an_archive_takes_only_its_own_cluster() {
    let (old, archive, second) =
        (Cluster::start(1, |config| config.groups = 2), TestArchive::default(), TestArchive::default());
    submit(&old, 1, b"a");
    archive.start(&old.configs[0], |_| ()).catch_up();
    let run = |archive: &TestArchive, cluster: &Cluster| {
        archive.start(&cluster.configs[0], |_| ()).wait(|round| round.is_caught_up)
    };
    check_error(run(&second, &old), ErrorKind::Refused, "synod archive release");
    let other = Cluster::start(1, |config| config.groups = 2);
    check_error(run(&archive, &other), ErrorKind::Refused, "is the archive of cluster");
    submit(&other, 2, b"data");
    check_error(archive.restore(&other.configs[0], |_| ()), ErrorKind::Refused, "group 2: the group has entries");
    assert_eq!(submit(&other, 1, b"still usable"), 1);

    let twin = Cluster::start(1, |config| config.cluster.clone_from(&old.configs[0].cluster));
    check_error(run(&archive, &twin), ErrorKind::Refused, "does not continue");
    archive.restore(&twin.configs[0], |_| ()).unwrap();
    check_error(run(&archive, &twin), ErrorKind::Refused, "does not continue");
    assert_eq!(archive.runtime.block_on(archive.archive.list()).unwrap().groups.len(), 2);
    assert_eq!(archive.runtime.block_on(synod_archive::release(&old.configs[0].cluster().into())).unwrap(), 2);
    run(&second, &old).unwrap();
}

#[test]
fn a_stalled_archive_blocks_writes_and_loses_nothing() {
    let (cluster, archive) = (Cluster::start(1, small_wal), TestArchive::default());
    let archiver = archive.start(&cluster.configs[0], |_| ());
    archiver.catch_up();
    let connector = cluster.configs[0].cluster().into();
    let mut reader = archive.runtime.block_on(archive.archive.read(1, 1, Some(&connector))).unwrap();
    fs::write(archive.path().join("data"), "no directory, so no write succeeds").unwrap();
    let entry = vec![7; 400_000];
    wait_until("a full WAL", || {
        let _ = cluster.node(1).submit(1, &entry, Duration::from_secs(1)).wait();
        admin(&cluster).log(1, 1, PATIENCE).unwrap().unwrap().refuses.is_some_and(|(_, seconds)| seconds > 1)
    });
    let round =
        archiver.wait(|round| round.failure.as_ref().is_some_and(|error| error.kind() == ErrorKind::Store)).unwrap();
    assert!(round.lag > Duration::from_secs(1), "{round:?}");
    fs::remove_file(archive.path().join("data")).unwrap();
    wait_until("a trimmed log", || submit(&cluster, 1, &entry) > 0 && cluster.node(1).info(1).unwrap().first_index > 1);
    drop(archiver);

    // The reader has fallen behind the live log, and only that log has the last entry.
    let (last, mut next) = (submit(&cluster, 1, b"live"), 1);
    archive.runtime.block_on(log(&cluster, 1).seal()).unwrap();
    while let Some(read) = archive.runtime.block_on(reader.next()).unwrap() {
        assert_eq!(read.first_index, next);
        next += read.entries.len() as u64;
    }
    assert_eq!(next, last + 1);
}

#[test]
fn an_allowed_gap_is_reported() {
    let (cluster, archive) = (Cluster::start(1, small_wal), TestArchive::default());
    let catch_up = || archive.start(&cluster.configs[0], |options| options.allows_gaps = true).catch_up();
    submit(&cluster, 1, b"before");
    catch_up();
    (0..150).for_each(|_| _ = submit(&cluster, 1, &vec![7; 400_000]));
    catch_up();
    let gaps = archive.runtime.block_on(archive.archive.list()).unwrap().gaps;
    let end = gaps.last().unwrap().indexes.end;
    assert_eq!((gaps[0].indexes.start, archived(&archive, 1, end).unwrap().len() as u64), (2, 152 - end));
    check_error(archived(&archive, 1, 1), ErrorKind::Refused, "gap from index 2");
    let new = Cluster::start(1, |_| ());
    check_error(archive.restore(&new.configs[0], |options| options.index = Some(2)), ErrorKind::Refused, "no index 2");
    archive.restore(&new.configs[0], |options| options.time = Some(gaps[0].after)).unwrap();
    assert_eq!(submit(&new, 1, b"next"), 2);
}

#[test]
fn a_replica_move_takes_nothing_from_the_archive() {
    let (cluster, archive) = (start(2, small_wal), TestArchive::default());
    admin(&cluster).create_group_on(5, 0, &Replicas::Nodes(vec![1])).unwrap();
    wait_until("a trimmed log", || {
        submit(&cluster, 5, &vec![7; 400_000]) > 0 && cluster.node(1).info(5).unwrap().first_index > 1
    });
    archive.start(&cluster.configs[0], |_| ()).catch_up();
    let index = submit(&cluster, 5, b"only on node 1");
    archive.runtime.block_on(log(&cluster, 5).fetch_checkpoint()).unwrap();
    admin(&cluster)
        .place_replicas(&PlacementCommand::Place { group: 5, replicas: Replicas::Nodes(vec![2]), force: true })
        .unwrap();
    wait_until("the move's end", || cluster.node(1).info(5).is_none());
    archive.start(&cluster.configs[0], |_| ()).catch_up();
    assert_eq!(archived(&archive, 5, index).unwrap(), [b"only on node 1!"]);
}

fn objects(dir: &Path) -> Vec<String> {
    let names = |folder| {
        fs::read_dir(dir.join(folder))
            .unwrap()
            .map(move |file| format!("{folder}/{}", file.unwrap().file_name().display()))
    };
    let mut objects = Vec::from_iter(["data", "floors", "manifests", "summaries"].into_iter().flat_map(names));
    objects.sort();
    objects
}

fn golden() -> TestArchive {
    let (from, copy) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/archive-1"), TestArchive::default());
    for name in objects(&from) {
        fs::create_dir_all(copy.path().join(&name).parent().unwrap()).unwrap();
        fs::copy(from.join(&name), copy.path().join(name)).unwrap();
    }
    copy
}

#[test]
#[ignore = "writes the golden archive of a new format version to $GOLDEN"]
fn write_golden_archive() {
    let (old, archive) = (start(1, |config| config.groups = 2), TestArchive::default());
    admin(&old).create_group(4, 0).unwrap();
    old.node(1).submit_once(1, RequestId { client: 1, sequence: 1 }, b"a", PATIENCE).wait().unwrap();
    submit(&old, 2, &[7; 500]);
    let time = archive.start(&old.configs[0], |options| options.checkpoint_interval = Duration::ZERO).catch_up();
    archive.runtime.block_on(archive.archive.prune(time)).unwrap();
    submit(&old, 1, b"b");
    admin(&old).drop_group(4).unwrap();
    archive.start(&old.configs[0], |_| ()).catch_up();
    fs::rename(archive.path(), std::env::var("GOLDEN").unwrap()).unwrap();
}

#[test]
fn an_archive_of_version_1_is_restored_once_its_damage_is_undone() {
    let (archive, mut new) = (golden(), start(1, |_| ()));
    let verify = || archive.runtime.block_on(archive.archive.verify(|_| ()));
    for name in objects(archive.path()) {
        let (path, intact) = (archive.path().join(&name), fs::read(archive.path().join(&name)).unwrap());
        for damaged in [&[], &intact[..intact.len() / 4], &Vec::from_iter(intact.iter().map(|byte| byte ^ 1))] {
            fs::write(&path, damaged).unwrap();
            check_error(verify(), ErrorKind::Damaged, &name);
        }
        if name.starts_with("data") {
            fs::remove_file(&path).unwrap();
            check_error(verify(), ErrorKind::Damaged, &format!("{name} is missing"));
            new = start(1, |_| ());
            check_error(archive.restore(&new.configs[0], |_| ()), ErrorKind::Damaged, &name);
            new.stop_node(1);
            start_node(&mut new, 1);
            let read = new
                .node(1)
                .query(1, Consistency::Linearizable, Duration::from_millis(200), |files: &Files| files.entries.len());
            assert!(!matches!(read.wait(), Ok(1..)), "a half-restored group is hidden");
        }
        fs::write(path, intact).unwrap();
    }
    archive.runtime.block_on(archive.archive.prune(SystemTime::now())).unwrap();
    verify().unwrap();
    archive.restore(&new.configs[0], |_| ()).unwrap();
    assert_eq!((state(&new, 1, 1), new.log(1, 2, 1)), (vec![b"a!".into(), b"b!".into()], vec![vec![7; 500]]));
    let retried = new.node(1).submit_once(1, RequestId { client: 1, sequence: 1 }, b"a", PATIENCE).wait();
    assert!(matches!(retried, Err(SubmitError::AnswerLost(Some(_)))), "{retried:?}");
}
