//! Real WALs that lose their end, a file, or a sector below the page cache.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use synod::NodeId;
use synod::config::Retention;
use synod_sim::small_disk::SmallDisk;

use crate::cluster::TestCluster;
use crate::process::{arg, run, temporary, wait_for};

fn start() -> TestCluster {
    TestCluster::start_with(3, 1, 1, |config| (config.keep, config.segment_mib) = (Retention::UntilTrimmed, 4))
}

fn first_segment(cluster: &TestCluster, node: NodeId) -> PathBuf {
    cluster.node_dir(node).join("shard-0/0000000000000001.seg")
}

/// Zeroes `bytes` of a file, from the sector with `text` on.
fn zero_from(path: &Path, text: &[u8], bytes: usize) {
    let offset = fs::read(path).unwrap().windows(text.len()).position(|found| found == text).unwrap();
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&vec![0; bytes], offset as u64 / 512 * 512).and_then(|()| file.sync_all()).unwrap();
}

#[test]
fn a_wal_without_its_end_is_set_aside_although_no_running_peer_knows_better() {
    let mut cluster = start();
    cluster.stop(3);
    cluster.append_all(1, b"acknowledged\n").success();
    (1..=2).for_each(|node| cluster.stop(node));
    zero_from(&first_segment(&cluster, 1), b"acknowledged", 1 << 20);
    assert_eq!(run(&["wal", "verify", arg(&cluster.node_dir(1))]).status.code(), Some(1));
    cluster.serve(1);
    cluster.wait_log(1, "must not be voted with");
    [3, 2].into_iter().for_each(|node| cluster.serve(node));
    cluster.wait_whole();
    cluster.check_tails(1, b"acknowledged\n");
}

#[test]
fn a_copy_that_replaces_a_running_wal_is_exposed() {
    let mut cluster = start();
    let (wal, copy) = (cluster.node_dir(1).join("shard-0"), temporary());
    fs::copy(first_segment(&cluster, 1), copy.path().join("0000000000000001.seg")).unwrap();
    cluster.append_all(1, b"acknowledged\n").success();
    cluster.check_tails(1, b"acknowledged\n");
    fs::rename(&wal, wal.with_file_name("original")).and_then(|()| fs::rename(copy.path(), &wal)).unwrap();
    wait_for("the verdict", || {
        (run(&["wal", "verify", arg(&cluster.node_dir(1))]).status.code() == Some(1)).then_some(())
    });
    cluster.kill(1);
}

#[test]
fn an_open_segment_that_is_deleted_or_replaced_on_all_nodes_is_restored() {
    let mut cluster = start();
    cluster.append_all(1, b"before\n").success();
    cluster.check_tails(1, b"before\n");
    (1..=2).for_each(|node| fs::remove_file(first_segment(&cluster, node)).unwrap());
    let (segment, copy) = (first_segment(&cluster, 3), cluster.node_dir(3).join("copy"));
    fs::copy(&segment, &copy).and_then(|_| fs::rename(&copy, &segment)).unwrap();
    cluster.append_all(1, b"after\n").success();
    (1..=3).for_each(|node| cluster.wait_log(node, "restored a segment"));
    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.serve(node));
    cluster.check_tails(1, b"before\nafter\n");
}

#[test]
fn a_deleted_spare_segment_is_created_again() {
    let mut cluster = TestCluster::start_with(1, 1, 1, |config| (config.segment_mib, config.spare_segments) = (4, 2));
    let spare = cluster.node_dir(1).join("shard-0").join("0000000000000002.seg");
    wait_for("a spare segment", || fs::remove_file(&spare).ok());
    cluster.wait_log(1, "a spare WAL segment was deleted");
    let lines = [&[b'x'; 99_999][..], b"\n"].concat().repeat(60);
    cluster.append_all(1, &lines).success();
    cluster.check_tails(1, &lines);
    wait_for("the new file", || spare.exists().then_some(()));
}

#[test]
#[ignore = "needs root"]
fn the_scrub_reads_the_device_and_not_the_page_cache() {
    let mount = temporary();
    let disk = SmallDisk::ext4(mount.path().join("disk"), 40);
    let mut cluster = TestCluster::start_with(1, 1, 1, |config| {
        (config.dir, config.segment_mib, config.scrub_mib_per_second) = (disk.path().join("node"), 4, 64);
    });
    cluster.append_all(1, b"a small entry\n").success();
    fs::read(disk.path().join("node/shard-0/0000000000000001.seg")).unwrap();
    zero_from(&disk.path().with_extension("image"), b"a small entry", 512);
    cluster.wait_log(1, "found damaged WAL records");
}
