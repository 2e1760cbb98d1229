//! What happens at the limits: the log's size, a full disk, a state machine that fails.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::fs::statvfs;
use synod::error::{Overload, ProposeError, Rejection};
use synod::{
    CommittedBatch, Config, Entries, Event, Executed, Handle, Node, Options, Pending, ReadError, RequestId,
    StateMachine, SubmitError,
};
use synod_sim::small_disk::SmallDisk;
use synod_sim::sums::Sums;
use synod_sim::{Cluster, PATIENCE, wait_until};
use synod_wal::disk::{BlockingDisk, Disk, DiskConfig, SyncMode};
use synod_wal::{DiskDone, DiskOp};

const ENTRY_BYTES: usize = 64 << 10;

/// Small segments and little retained log, so that limits are reached soon.
fn small(config: &mut Config) {
    config.segment_mib = 4;
    config.retain_mib = 4;
    config.keep = synod::config::Retention::Window;
    config.wal_mib_max = 40;
    config.cache_mib = 4;
    config.spare_segments = 2;
    config.preferred_leader = Some(1);
}

fn entry(number: u64) -> Entries {
    let mut bytes = vec![number as u8; ENTRY_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    Entries::one(&bytes).expect("it is below the limit")
}

fn number(entry: &[u8]) -> u64 {
    assert_eq!(entry.len(), ENTRY_BYTES);
    u64::from_le_bytes(entry[..8].try_into().expect("eight bytes"))
}

/// The log's files of a node, by generation.
fn segments(dir: &Path) -> Vec<PathBuf> {
    let files =
        std::fs::read_dir(dir.join("shard-0")).expect("the shard's directory").map(|f| f.expect("an entry").path());
    let mut files: Vec<PathBuf> = files.filter(|f| f.extension().is_some_and(|e| e == "seg")).collect();
    files.sort();
    files
}

/// Proposes at node 1 until it refuses for lack of room, or has handed over leadership because of that, as `is_full` says.
/// Returns how many entries are known to be committed.
fn fill_up(cluster: &Cluster, from: u64, at_most: u64, is_full: impl Fn() -> bool) -> u64 {
    let mut committed = from;
    let end = Instant::now() + 2 * PATIENCE;
    while committed < at_most {
        let session = cluster.session(1, 1);
        match cluster.node(1).propose_in_session(1, session, committed + 1, entry(committed + 1)).wait() {
            Ok(_) | Err(ProposeError::Duplicate) => committed += 1,
            Err(ProposeError::Rejected(Rejection::Overloaded { what: Overload::Log | Overload::Disk, .. })) => {
                return committed;
            }
            Err(
                ProposeError::Rejected(Rejection::NotLeader { .. }) | ProposeError::Unknown | ProposeError::Superseded,
            ) => {
                if is_full() {
                    return committed;
                }
                assert!(Instant::now() < end, "node 1 does not lead, although it has room");
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(error) => panic!("entry {committed}: {error}"),
        }
    }
    panic!("{at_most} entries were taken and no limit was met");
}

/// Proposes until an entry is accepted: there must be room again after a while.
fn commit_when_there_is_room(cluster: &Cluster, sequence: u64) {
    let end = Instant::now() + PATIENCE;
    loop {
        match cluster.leader(1).propose_in_session(1, cluster.session(1, 1), sequence, entry(sequence)).wait() {
            Ok(_) | Err(ProposeError::Duplicate) => return,
            Err(error) if Instant::now() > end => panic!("entry {sequence}: {error}"),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
}

/// What a node can still read of the group, from its first index on.
fn tail(cluster: &Cluster, node: u64, up_to: u64) -> Vec<u64> {
    let handle = cluster.node(node);
    let end = Instant::now() + PATIENCE;
    loop {
        let info = handle.info(1).expect("the group is there");
        if info.next_index > up_to {
            match read_from(&handle, info.first_index, up_to) {
                Ok(numbers) => return numbers,
                // It was trimmed meanwhile.
                Err(ReadError::Trimmed { .. }) => {}
                Err(error) => panic!("node {node}: {error}"),
            }
        }
        assert!(Instant::now() < end, "node {node} stays at {info:?}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn read_from(handle: &Handle, mut from: u64, up_to: u64) -> Result<Vec<u64>, ReadError> {
    let mut numbers = Vec::new();
    while from <= up_to {
        let read = handle.read(1, from, Duration::from_secs(1)).wait()?;
        numbers.extend(read.entries.iter().map(number));
        from = read.first_index + read.entries.len() as u64;
    }
    // The last read may have brought more: a proposal whose outcome its proposer does not know may have taken effect.
    numbers.retain(|number| *number <= up_to);
    Ok(numbers)
}

#[test]
fn segments_are_recycled_under_load_and_a_restart_finds_the_rest() {
    let mut cluster = Cluster::start(3, small);
    let entries = 1500;
    for sequence in 1..=entries {
        commit_when_there_is_room(&cluster, sequence);
    }
    for node in 1..=3 {
        let numbers = tail(&cluster, node, entries);
        // A node that lagged may have received the state instead of the entries.
        let first = numbers.first().copied().unwrap_or(entries + 1);
        assert!(first > 1, "nothing was trimmed");
        assert_eq!(numbers, (first..=entries).collect::<Vec<_>>(), "node {node}");
        // 94 MiB went through; the segments that are kept, spare and open are a small part of that.
        assert!(segments(&cluster.configs[node as usize - 1].dir).len() <= 12);
    }
    (1..=3).for_each(|node| cluster.stop_node(node));
    (1..=3).for_each(|node| cluster.start_node(node));
    commit_when_there_is_room(&cluster, entries + 1);
    for node in 1..=3 {
        let numbers = tail(&cluster, node, entries + 1);
        let first = numbers.first().copied().unwrap_or(entries + 2);
        assert_eq!(numbers, (first..=entries + 1).collect::<Vec<_>>(), "node {node}");
    }
}

#[test]
fn a_log_at_its_limit_refuses_and_takes_proposals_again_when_it_may_be_trimmed() {
    let mut cluster = Cluster::prepare(3, small);
    let heard = cluster.start_with_events(1, None);
    (2..=3).for_each(|node| cluster.start_node(node));
    commit_when_there_is_room(&cluster, 1);
    // A reader needs the log.
    cluster.node(1).pin_log(1, "reader", 1, Duration::from_secs(600)).expect("it is there");
    cluster.stop_node(3);
    let committed = fill_up(&cluster, 1, 2000, || false);
    assert!(committed > 300, "{committed} entries of 64 KiB are far below 40 MiB");
    assert_eq!(tail(&cluster, 1, committed), (1..=committed).collect::<Vec<_>>());
    heard.wait(
        1,
        |event| matches!(event, Event::LogFull { group: 1, why, .. } if why.contains("a reader has pinned it")),
    );
    cluster.node(1).unpin_log(1, "reader").expect("the node runs");
    cluster.start_node(3);
    commit_when_there_is_room(&cluster, committed + 1);
    for node in 1..=3 {
        let numbers = tail(&cluster, node, committed + 1);
        // The third node may have received the state instead of the entries.
        let first = numbers.first().copied().unwrap_or(committed + 2);
        assert!(node == 3 || first <= committed + 1, "node {node}");
        assert_eq!(numbers, (first..=committed + 1).collect::<Vec<_>>(), "node {node}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_refuses_proposals_before_it_is_met_and_trimming_frees_it() {
    let disks = tempfile::tempdir().expect("a temporary directory");
    let disk = SmallDisk::tmpfs(disks.path().join("small"), 30);
    let mut cluster = Cluster::start(3, |config| {
        small(config);
        // Only the disk's size is a limit here.
        config.wal_mib_max = 1000;
        if config.node == 1 {
            config.dir = disk.path().join("node-1");
        }
    });
    commit_when_there_is_room(&cluster, 1);
    cluster.node(1).pin_log(1, "a reader", 1, Duration::from_secs(3600)).expect("the node runs");
    cluster.stop_node(3);
    let free = || statvfs(disk.path()).map(|disk| disk.f_bavail * disk.f_frsize).expect("it is mounted");
    let committed = fill_up(&cluster, 1, 2000, || free() < 4 << 20);
    assert!(committed > 100, "{committed} entries of 64 KiB are far below 30 MiB");
    // The node keeps running and answers, and nothing is lost.
    assert_eq!(tail(&cluster, 1, committed), (1..=committed).collect::<Vec<_>>());
    // A restart on the full disk works too.
    cluster.stop_node(1);
    let heard = cluster.start_with_events(1, None);
    // Without the pin, the log is trimmed, and nobody frees any room by hand.
    cluster.node(1).unpin_log(1, "a reader").expect("its file has a spare copy");
    cluster.start_node(3);
    for sequence in committed + 1..committed + 200 {
        commit_when_there_is_room(&cluster, sequence);
    }
    for node in 1..=3 {
        let numbers = tail(&cluster, node, committed + 199);
        let first = numbers.first().copied().unwrap_or(committed + 200);
        assert_eq!(numbers, (first..=committed + 199).collect::<Vec<_>>(), "node {node}");
    }
    let full = |event: &Event| matches!(event, Event::DiskFull { shard: 0 });
    let has_room = |event: &Event| matches!(event, Event::DiskHasRoom { shard: 0 });
    heard.wait(1, full);
    heard.wait(1, has_room);
    assert!(heard.all().iter().position(full) < heard.all().iter().position(has_room), "{:?}", heard.all());
    drop(cluster);
}

#[test]
#[ignore = "needs root"]
fn a_checkpoint_that_the_disk_has_no_room_for_is_taken_later() {
    let disks = tempfile::tempdir().expect("a temporary directory");
    let disk = SmallDisk::tmpfs(disks.path().join("small"), 60);
    let mut cluster = Cluster::prepare(1, |config| {
        small(config);
        config.dir = disk.path().join("node-1");
    });
    let sums = Sums::with_filling(8 << 20);
    cluster.start_summing(1, &sums);
    for sequence in 1..=20 {
        commit_when_there_is_room(&cluster, sequence);
    }
    disk.fill(0).expect("it is full");
    let refused = cluster.node(1).take_checkpoint(1).wait().expect_err("there is no room");
    assert!(refused.to_string().contains("No space left on device"), "{refused}");
    // The node keeps running, and has nothing less after a restart on the full disk.
    assert_eq!(tail(&cluster, 1, 20), (1..=20).collect::<Vec<_>>());
    cluster.stop_node(1);
    disk.free().expect("it was full");
    cluster.start_summing(1, &sums);
    commit_when_there_is_room(&cluster, 21);
    wait_until("its machine has all entries", || sums.of(1, 1).is_some_and(|(count, _)| count == 21));
    let index = cluster.node(1).take_checkpoint(1).wait().expect("there is room");
    assert!(index >= 21, "{index}");
}

/// Fails at its third entry.
struct Fails(u32);

impl StateMachine for Fails {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        self.0 += batch.entries.len() as u32;
        if self.0 >= 3 { Err("it has had enough".into()) } else { Ok(()) }
    }
}

#[test]
fn a_state_machine_that_fails_stops_its_node_and_says_why() {
    let mut cluster = Cluster::start(1, |_| {});
    cluster.stop_node(1);
    let reason = Arc::new(Mutex::new(None));
    let options = Options {
        machines: Some(Arc::new(|_| Ok(Some(Box::new(Fails(0)) as Box<dyn StateMachine>)))),
        on_fatal: Some({
            let reason = Arc::clone(&reason);
            Arc::new(move |text| *reason.lock().expect("no holder panics") = Some(text.to_owned()))
        }),
        ..Options::default()
    };
    let node = Node::start(cluster.configs[0].clone(), options).expect("it starts");
    assert_eq!(node.handle().wait_leader(1, PATIENCE), Some(1));
    let end = Instant::now() + PATIENCE;
    let mut applied = 0;
    let said = loop {
        match node.handle().propose(1, b"entry").wait() {
            Ok(_) => applied += 1,
            Err(ProposeError::Rejected(Rejection::NotLeader { .. })) => {}
            Err(error) => assert!(matches!(error, ProposeError::Unknown | ProposeError::Rejected(_)), "{error}"),
        }
        if let Some(said) = reason.lock().expect("no holder panics").take() {
            break said;
        }
        assert!(Instant::now() < end, "the node goes on");
    };
    assert_eq!(applied, 2, "the entry that failed was told committed");
    assert!(said.contains("the state machine of group 1 failed at slot"), "{said}");
    assert!(said.contains("it has had enough"), "{said}");
}

#[test]
fn a_failed_shard_stops_the_others_before_the_handler_is_called() {
    let mut cluster = Cluster::prepare(1, |config| (config.groups, config.shards) = (2, 2));
    let (sender, reasons) = std::sync::mpsc::channel();
    let options = Options {
        machines: Some(Arc::new(|group| Ok((group == 1).then(|| Box::new(Fails(2)) as Box<dyn StateMachine>)))),
        on_fatal: Some(Arc::new(move |text| drop(sender.send(text.to_owned())))),
        ..Options::default()
    };
    let node = Node::start(cluster.configs.remove(0), options).expect("it starts");
    let handle = node.handle();
    assert_ne!(handle.shard_of(1), handle.shard_of(2));
    handle.submit(2, b"before", PATIENCE).wait().unwrap();
    assert!(handle.submit(1, b"fatal", PATIENCE).wait().is_err());
    assert!(reasons.recv_timeout(PATIENCE).unwrap().contains("it has had enough"));
    assert_eq!(handle.submit(2, b"after", PATIENCE).wait(), Err(SubmitError::Rejected(Rejection::Stopping)));
    drop(node);
    assert_eq!(reasons.try_iter().count(), 0);
}

#[test]
fn a_query_that_panics_fails_only_its_caller() {
    for apply_threads in [0, 1] {
        let mut cluster = Cluster::prepare(1, |_| {});
        let machines: synod::machine::MachineFactory = Arc::new(|_| Ok(Some(Box::new(Fails(0)))));
        cluster.start_with(1, Options { machines: Some(machines), apply_threads, ..Options::default() });
        let handle = cluster.node(1);
        handle.submit(1, b"first", PATIENCE).wait().unwrap();
        // Unlike `panic!`, this passes the hook by which the tests notice panics in a node's threads.
        let panics = |_: &Fails| -> u32 { std::panic::resume_unwind(Box::new("no such row")) };
        let query = handle.query(1, synod::Consistency::Linearizable, PATIENCE, panics);
        let panic = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| query.wait())).unwrap_err();
        assert_eq!(panic.downcast_ref::<&str>(), Some(&"no such row"));
        handle.submit(1, b"second", PATIENCE).wait().unwrap();
        assert_eq!(handle.query(1, synod::Consistency::Linearizable, PATIENCE, |count: &Fails| count.0).wait(), Ok(2));
    }
}

/// It panics while its checkpoint is written.
struct Panics;

impl synod::Checkpoint for Panics {
    fn write(self: Box<Self>, _: &mut dyn std::io::Write) -> std::io::Result<()> {
        panic!("it has forgotten its state")
    }
}

impl StateMachine for Panics {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn synod::Checkpoint>, Box<dyn std::error::Error + Send + Sync>> {
        Ok(Box::new(Self))
    }
}

#[test]
fn a_checkpoint_that_panics_stops_its_node_and_says_why() {
    let mut cluster = Cluster::prepare(1, |_| {});
    let (tell, told) = std::sync::mpsc::channel();
    let options = Options {
        machines: Some(Arc::new(|_| Ok(Some(Box::new(Panics) as Box<dyn StateMachine>)))),
        on_fatal: Some(Arc::new(move |text| drop(tell.send(text.to_owned())))),
        ..Options::default()
    };
    cluster.nodes[0] = Some(Node::start(cluster.configs[0].clone(), options).expect("it starts"));
    cluster.commit(1, 1, 1, &entry(1));
    assert!(cluster.node(1).take_checkpoint(1).wait().is_err());
    let said = told.recv_timeout(PATIENCE).expect("it ends loudly");
    assert!(said.contains("checkpoint") && said.contains("it has forgotten its state"), "{said}");
}

#[test]
fn a_state_machine_that_cannot_be_made_keeps_its_node_from_starting() {
    let mut cluster = Cluster::start(1, |_| {});
    cluster.stop_node(1);
    let broken = || Options { machines: Some(Arc::new(|_| Err("its data is damaged".into()))), ..Options::default() };
    for _ in 0..2 {
        let Err(error) = Node::start(cluster.configs[0].clone(), broken()) else {
            panic!("it starts without its machine")
        };
        let said = error.to_string();
        assert!(said.contains("cannot create the state machine of group 1: its data is damaged"), "{said}");
    }
    // Nothing is lost by that.
    cluster.start_node(1);
    assert_eq!(cluster.node(1).wait_leader(1, PATIENCE), Some(1));
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn where_writes_take_new_blocks_a_segment_is_prepared_while_there_is_room_for_three() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let disk = SmallDisk::btrfs(dir.path().join("small"), 300);
    // Compressed data cannot be overwritten in place.
    let compresses = std::process::Command::new("chattr").arg("+c").arg(disk.path()).status();
    assert!(compresses.expect("it comes with mkfs").success());
    let directory = disk.path().join("log");
    std::fs::create_dir(&directory).expect("there is room");
    let config = DiskConfig { directory, segment_bytes: 4 << 20, sync: SyncMode::Durable };
    let mut log = BlockingDisk::new(config).expect("it can be used");
    let mut prepare = |generation| {
        log.submit(DiskOp::Prepare { generation, recycle: None });
        let mut done = Vec::new();
        log.wait(&mut done);
        match done.pop() {
            Some(DiskDone::Prepared { result, .. }) => result,
            other => panic!("it is prepared or not: {other:?}"),
        }
    };
    prepare(1).expect("there is room");
    disk.fill(11 << 20).expect("it is nearly full");
    assert_eq!(prepare(2).expect_err("less than three").kind, std::io::ErrorKind::StorageFull);
    disk.free().expect("it was nearly full");
    wait_until("there is room again", || prepare(2).is_ok());
}

#[test]
fn a_full_table_of_request_ids_refuses_new_ones_only() {
    let cluster =
        Cluster::start(1, |config| (config.groups, config.request_id_seconds, config.request_id_mib) = (1, 3600, 2));
    let log = cluster.leader(1);
    let submit = |client, sequence| log.submit_once(1, RequestId { client, sequence }, b"entry", PATIENCE);
    let in_flight = Vec::from_iter((0..25_000).map(|client| submit(client, 0)));
    let (committed, refused): (Vec<_>, Vec<_>) = in_flight.into_iter().map(Pending::wait).partition(Result::is_ok);
    assert!(committed.len() > 16_384 && !refused.is_empty(), "{}", committed.len());
    assert!(matches!(refused[0], Err(SubmitError::Rejected(Rejection::Overloaded { .. }))), "{:?}", refused[0]);

    let next = committed.len() as u64 + 1;
    let index = |pending: Pending<Result<Executed, SubmitError>>| pending.wait().unwrap().committed.first_index;
    assert_eq!(index(submit(7, 0)), 8);
    assert_eq!(index(submit(7, 1)), next, "known clients go on, and the refused entries are not in the log");
    assert_eq!(index(log.submit(1, b"no id", PATIENCE)), next + 1);
}
