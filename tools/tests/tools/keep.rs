//! Retention: appended entries survive restarts, busy groups on the same shard, and the replacement of all hosts.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use synod::config::{LoneWrite, Retention};
use synod_sim::small_disk::SmallDisk;

use crate::cluster::{TestCluster, input};
use crate::process::{PATIENCE, Running, SYNOD, arg, check_refused, run, temporary, wait_for};

/// Disk space used below a directory, in bytes.
fn disk_bytes(dir: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => disk_bytes(&entry.path()),
        Ok(found) => found.len(),
        // It was just deleted.
        Err(_) => 0,
    };
    fs::read_dir(dir).unwrap().filter_map(Result::ok).map(size).sum()
}

/// Lines of 1000 bytes, each with its number.
fn numbered(numbers: impl Iterator<Item = u32>) -> Vec<u8> {
    numbers.flat_map(|number| format!("{number:0999}\n").into_bytes()).collect()
}

/// The number of the newest segment in a node's log.
fn newest_segment(cluster: &TestCluster, node: u64) -> u64 {
    let files = fs::read_dir(cluster.node_dir(node).join("shard-0")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter_map(|name| u64::from_str_radix(name.strip_suffix(".seg")?, 16).ok()).max().unwrap()
}

/// The first index in a node's log of a group.
fn first_index(cluster: &TestCluster, node: u64, group: u64) -> u64 {
    let logs = cluster.client().logs(node, Duration::from_secs(10)).unwrap();
    logs.iter().find(|log| log.group == group).unwrap().first_index
}

#[test]
fn starts_cost_a_log_nothing() {
    let mut cluster = TestCluster::start_with(1, 1, 1, |config| config.retain_mib = config.segment_mib);
    let lines = input(1, 50_000);
    cluster.append_all(1, &lines).success();
    let dir = cluster.node_dir(1);
    for _ in 0..20 {
        cluster.kill(1);
        cluster.serve(1);
        cluster.wait_leaders();
    }
    cluster.check_tails(1, &lines);
    // The open segment, three spare ones, and half a segment for headers and padding.
    let bytes_max = lines.len() as u64 + 9 * (synod_sim::SEGMENT_MIB << 20) / 2;
    wait_for("a directory without the starts' segments", || (disk_bytes(&dir) <= bytes_max).then_some(()));
}

#[test]
fn a_quiet_group_keeps_its_lines_beside_a_busy_one() {
    let mut cluster = TestCluster::start_with(1, 2, 1, |config| {
        (config.keep, config.retain_mib, config.wal_mib_max) =
            (Retention::Window, 2 * config.segment_mib, 16 * config.segment_mib);
    });
    let few = input(1, 10);
    cluster.append_all(1, &few).success();
    let line = [&[b'x'; 999][..], b"\n"].concat();
    cluster.append_all(2, &line.repeat(80_000)).success();
    assert!(first_index(&cluster, 1, 2) > 1, "the busy group has a window");
    let check = |cluster: &TestCluster| assert_eq!(cluster.tail(1, 1, &[]), few);
    check(&cluster);
    let log = cluster.node_dir(1).join("shard-0");
    // Reclaimed segments are deleted only after the next update of the superblock.
    wait_for("a WAL with only 10 lines and a window", || (disk_bytes(&log) < 64 << 20).then_some(()));
    for _ in 0..2 {
        cluster.kill(1);
        cluster.serve(1);
        cluster.wait_leaders();
        check(&cluster);
    }
}

#[test]
fn entries_stay_until_they_are_trimmed() {
    let cluster = TestCluster::start_with(1, 1, 1, |config| {
        (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
        config.wal_mib_max = 12 * config.segment_mib;
    });
    let line = [&[b'x'; 999][..], b"\n"].concat();
    cluster.append_all(1, &line.repeat(20_000)).success();
    assert_eq!(first_index(&cluster, 1, 1), 1);
    // What exceeds the available room is refused, and nothing is lost.
    let refused = cluster.append_all(1, &line.repeat(60_000));
    assert!(!refused.status.success() && refused.stderr.contains("wal_mib_max"), "{}", refused.stderr);
    assert_eq!(first_index(&cluster, 1, 1), 1);
    let file = cluster.cluster_file();
    let status = run(&["status", "--cluster", arg(&file)]);
    for words in ["has rejected proposals of group 1 for", "wal_mib_max", "synod trim"] {
        assert!(status.stderr.contains(words), "{} should say {words}", status.stderr);
    }
    let trim = ["trim", "--cluster", arg(&file), "--node", "1", "--group", "1", "--before", "15001"];
    assert!(newest_segment(&cluster, 1) < 30, "a full log of 12 segments is not copied again and again");
    let answer = run(&trim).success();
    let first = first_index(&cluster, 1, 1);
    assert!((2..=15_001).contains(&first), "the log begins at {first} after: {}", String::from_utf8_lossy(&answer));
    cluster.append_all(1, &line.repeat(1000)).success();
}

#[test]
fn part_of_what_was_copied_can_be_trimmed() {
    let mut cluster = TestCluster::start_with(1, 5, 1, |config| {
        (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
    });
    let lines = numbered(0..12_000_u32);
    // Each group is a small part of a log over its budget, and is copied once the others have come after it.
    for group in 1..=5 {
        cluster.append_all(group, &lines).success();
    }
    // The other groups need nothing more, so nothing but the first one's own entries keeps a segment.
    for group in 2..=5 {
        let _ = cluster.client().trim(1, group, 12_001, Duration::from_millis(100));
    }
    let begins = cluster.client().trim(1, 1, 9001, PATIENCE).unwrap();
    assert!((2..=9001).contains(&begins), "{begins}");
    assert!(newest_segment(&cluster, 1) < 100, "copying comes to an end");
    cluster.kill(1);
    cluster.serve(1);
    cluster.wait_leaders();
    // A restart may find older copies, which are then whole.
    let first = first_index(&cluster, 1, 1);
    assert!(first <= begins, "the log began at {begins}, and now at {first}");
    assert!(cluster.tail(1, 1, &["--from", &first.to_string()]) == lines[(first as usize - 1) * 1000..]);
}

#[test]
#[ignore = "needs root"]
fn full_disks_and_starts_on_them_lose_nothing() {
    let dir = temporary();
    let mount = |node: u64| SmallDisk::tmpfs(dir.path().join(format!("disk-{node}")), 64 + 32);
    let disks = [1, 2, 3].map(mount);
    let other_files = Vec::from_iter(disks.iter().map(|disk| disk.path().join("other")));
    other_files.iter().for_each(|file| std::fs::write(file, vec![1; 32 << 20]).unwrap());
    let mut cluster = TestCluster::start_with(3, 2, 1, |config| {
        config.dir = disks[config.node as usize - 1].path().join("data");
        (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
    });
    let few = input(1, 1000);
    cluster.append_all(1, &few).success();
    let lines = numbered(0..60_000_u32);
    let refused = cluster.append_all(2, &lines);
    assert!(!refused.status.success(), "60 MB do not fit");
    let acknowledged = cluster.leader(2).1 as usize - 1;
    assert!(acknowledged > 10_000, "{acknowledged}");

    for _ in 0..10 {
        for node in 1..=3 {
            cluster.kill(node);
            cluster.serve(node);
        }
    }
    for (disk, node) in disks.iter().zip(1..) {
        cluster.kill(node);
        disk.fill(0).unwrap();
        cluster.serve(node);
        disk.free().unwrap();
    }
    cluster.wait_leaders();
    cluster.check_tails(1, &few);
    let check_tail = |node| {
        let tail = cluster.tail(node, 2, &[]);
        assert!(tail.len() >= 1000 * acknowledged && lines.starts_with(&tail), "{} bytes on node {node}", tail.len());
    };
    check_tail(cluster.leader(2).0);
    // A follower whose disk filled first catches up only when there is space.
    other_files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    (1..=3).for_each(check_tail);
}

/// On a copy-on-write disk, each write needs new blocks, even in a segment that was prepared before the disk was full: so
/// segments are kept in place.
#[test]
#[ignore = "needs root and btrfs-progs"]
fn a_full_disk_that_copies_on_write_is_waited_out() {
    let dir = temporary();
    let disk = SmallDisk::btrfs(dir.path().join("disk"), 300);
    let mut cluster = TestCluster::start_with(1, 1, 1, |config| {
        config.dir = disk.path().join("data");
        (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
    });
    let spare = disk.path().join("data/shard-0/0000000000000002.seg");
    wait_for("a spare segment", || spare.exists().then_some(()));
    disk.fill(0).unwrap();
    let lines = numbered(0..40_000_u32);
    let mut append = cluster.append(1);
    let mut stdin = append.take_stdin();
    let writer = std::thread::spawn({
        let lines = lines.clone();
        move || drop(stdin.write_all(&lines))
    });
    cluster.wait_log(1, "no room for a further segment");
    disk.free().unwrap();
    cluster.wait_log(1, "there is room for the log again");
    writer.join().unwrap();
    append.finish().success();
    cluster.kill(1);
    cluster.serve(1);
    cluster.check_tails(1, &lines);
}

#[test]
#[ignore = "needs root and btrfs-progs"]
fn a_node_starts_again_and_again_on_a_full_disk_that_copies_on_write() {
    let dir = temporary();
    let disk = SmallDisk::btrfs(dir.path().join("disk"), 300);
    let mut cluster = TestCluster::start_with(1, 1, 1, |config| config.dir = disk.path().join("data"));
    cluster.append_all(1, b"kept\n").success();
    for _ in 0..2 {
        cluster.stop(1);
        disk.fill(0).unwrap();
        cluster.serve(1);
        cluster.check_tails(1, b"kept\n");
    }
}

/// A file system that passes writes on to another one may not pass on that they must be durable.
#[test]
#[ignore = "needs root and strace"]
fn writes_are_synced_by_a_call_of_its_own_where_they_may_not_be_by_themselves() {
    // strace does not see the writes of a ring, but it sees those of the writer thread.
    check_syncs(synod::config::IoDriver::Auto, LoneWrite::Blocking);
    check_syncs(synod::config::IoDriver::Portable, LoneWrite::Ring);
}

fn check_syncs(io: synod::config::IoDriver, lone_write: LoneWrite) {
    let dir = temporary();
    let disk = SmallDisk::overlay(dir.path().join("disk"));
    let mut cluster = TestCluster::start_with(1, 1, 1, |config| {
        (config.dir, config.io, config.lone_write) = (disk.path().join("data"), io, lone_write);
    });
    cluster.kill(1);
    let file = dir.path().join("calls");
    let mut traced = Command::new("strace");
    traced.args(["-f", "-y", "-e", "trace=pwrite64,pwritev2,fdatasync", "-o", arg(&file)]);
    traced.args([SYNOD, "serve", "--config", arg(&cluster.config_file(1))]);
    let mut node = Running::spawn(traced, |_| {});
    node.wait_stdout("is ready");
    let calls = wait_for("five writes by blocking calls, each with its sync", || {
        cluster.append_all(1, b"line\n").success();
        let calls = fs::read_to_string(&file).unwrap();
        let [writes, syncs] = ["pwrite64(", "fdatasync("]
            .map(|call| calls.lines().filter(|line| line.contains(call) && line.contains(".seg>")).count());
        (5 <= writes && writes <= syncs).then_some(calls)
    });
    assert!(!calls.contains("RWF_DSYNC"), "{calls}");
}

#[test]
#[ignore = "needs root"]
fn a_group_that_moves_on_a_full_disk_loses_nothing() {
    // The room left in the other shard's log is enough for the first case, but not for the second.
    for (count, says) in [(10_000_u32, "group migrated to this shard"), (50_000, "migration aborted")] {
        let dir = temporary();
        let disk = SmallDisk::tmpfs(dir.path().join("disk"), 160);
        let mut cluster = TestCluster::start_with(1, 2, 2, |config| {
            config.dir = disk.path().join("data");
            (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
        });
        let lines = numbered(0..count);
        cluster.append_all(1, &lines).success();
        disk.fill(0).unwrap();
        let file = cluster.cluster_file();
        run(&["group", "move", "--cluster", arg(&file), "--group", "1", "--to-shard", "0"]).success();
        cluster.wait_log(1, says);
        disk.free().unwrap();
        cluster.wait_log(1, "group migrated to this shard");
        cluster.check_tails(1, &lines);
        cluster.kill(1);
        cluster.serve(1);
        cluster.append_all(1, b"one more\n").success();
        cluster.check_tails(1, &[&lines[..], b"one more\n"].concat());
    }
}

#[test]
fn new_machines_take_all_that_the_others_keep() {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| {
        (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
        config.wal_mib_max = 16 * config.segment_mib;
    });
    let numbers = 1..=30_000_u32;
    let lines = numbered(numbers);
    cluster.append_all(1, &lines).success();
    cluster.wait_whole();
    let file = cluster.cluster_file();
    for node in ["1", "2", "3"] {
        run(&["trim", "--cluster", arg(&file), "--node", node, "--group", "1", "--before", "15001"]).success();
    }
    let before = (1..=3).map(|node| first_index(&cluster, node, 1)).max().unwrap();
    assert!((2..=15_001).contains(&before), "{before}");
    for node in 1..=3 {
        cluster.kill(node);
        fs::remove_dir_all(cluster.node_dir(node)).unwrap();
        run(&["init", "--replace", "--config", arg(&cluster.config_file(node))]).success();
        cluster.serve(node);
        cluster.wait_log(node, "membership changed group=1 ");
        cluster.wait_whole();
    }
    for node in 1..=3 {
        let first = first_index(&cluster, node, 1);
        assert!(first <= before, "node {node} begins at {first}, and the others had all from {before} on");
        let tail = cluster.tail(node, 1, &["--from", &before.to_string()]);
        assert!(tail == lines[(before as usize - 1) * 1000..], "node {node} has other lines");
    }
}

/// Each trim frees little of a long log, and most require compacting the oldest segment.
#[test]
fn a_log_is_trimmed_in_small_steps() {
    let cluster = TestCluster::start_with(3, 1, 1, |config| {
        (config.keep, config.retain_mib) = (Retention::UntilTrimmed, config.segment_mib);
        config.wal_mib_max = 64 * config.segment_mib;
    });
    let (file, lines) = (cluster.cluster_file(), numbered(1..=70_000));
    cluster.append_all(1, &lines).success();
    cluster.wait_whole();
    for before in (1..=20_001).step_by(2000).map(|index| index.to_string()) {
        for node in ["1", "2", "3"] {
            run(&["trim", "--cluster", arg(&file), "--node", node, "--group", "1", "--before", &before]).success();
        }
    }
    assert!(first_index(&cluster, 1, 1) > 1);
    assert!(cluster.tail(1, 1, &["--from", "20001"]) == lines[20_000 * 1000..]);
}

#[test]
#[ignore = "needs root"]
fn a_group_that_leaves_a_full_node_frees_its_disk() {
    let dir = temporary();
    let disk = SmallDisk::tmpfs(dir.path().join("disk"), 48);
    let mut cluster = TestCluster::start_with(4, 1, 1, |config| {
        (config.keep, config.segment_mib) = (Retention::UntilTrimmed, 4);
        if config.node == 1 {
            config.dir = disk.path().join("data");
        }
    });
    cluster.wait_whole();
    cluster.run("group create --group 9 --nodes 2,3,1").success();
    let few = input(1, 1000);
    cluster.append_all(1, &few).success();
    cluster.append_all(9, &numbered(0..50_000)).success();
    cluster.wait_log(1, "no room for a further segment");
    cluster.run("group place --group 9 --nodes 2,3,4").success();
    wait_for("half of the disk", || (disk_bytes(disk.path()) <= 24 << 20).then_some(()));
    cluster.kill(1);
    cluster.serve(1);
    cluster.wait_whole();
    cluster.check_tails(1, &few);
}

#[test]
fn summaries_may_be_larger_than_a_segment() {
    let mut cluster = TestCluster::prepare(1, 16_000, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib) = (Retention::Window, 4, 4)
    });
    let file = cluster.config_file(1);
    let config = fs::read_to_string(&file).unwrap();
    fs::write(&file, config.replace("wal_mib_max = 4096", "wal_mib_max = 20")).unwrap();
    check_refused(&file, &["16000 `groups` per shard need a `wal_mib_max` of at least 25"]);
    fs::write(&file, config).unwrap();
    cluster.serve(1);
    cluster.append_all(1, &numbered(0..4000)).success();
    assert!(newest_segment(&cluster, 1) < 20, "{} segments", newest_segment(&cluster, 1));
}
