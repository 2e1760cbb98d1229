//! `wal_dirs` and `checkpoint_dir`: a node changes its disks, and notices when they are wrong.

use std::fs;
use std::path::{Path, PathBuf};

use crate::cluster::{TestCluster, input};
use crate::process::{Running, arg, run};

fn entries(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

/// Three empty directories beside the nodes' own.
fn disks(cluster: &TestCluster) -> [PathBuf; 3] {
    let disks = ["a", "b", "c"].map(|name| cluster.cluster_file().with_file_name(name));
    disks.iter().for_each(|disk| fs::create_dir(disk).unwrap());
    disks
}

#[test]
fn a_node_moves_to_other_disks_reshards_there_and_moves_back() {
    let mut cluster = TestCluster::start(1, 3, 2);
    let [a, _, c] = disks(&cluster);
    // On another file system, files are copied instead of linked.
    let other = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let (both, mut log) = (vec!["a".into(), other.path().to_owned()], Vec::new());
    for (wal_dirs, checkpoint_dir, shards, expected) in [
        (both.clone(), None, 2, [1, 1, 0]),
        (both.clone(), Some("c".into()), 3, [2, 1, 3]),
        (both[..1].to_vec(), Some("c".into()), 3, [3, 0, 3]),
        (Vec::new(), None, 3, [0, 0, 0]),
    ] {
        let more = [&input(log.len() as u64, 200)[..], b"\n"].concat();
        (1..=3).for_each(|group| drop(cluster.append_all(group, &more).success()));
        log.extend(more);
        cluster.kill(1);
        cluster.configure(1, |config| {
            (config.wal_dirs, config.checkpoint_dir, config.shards) = (wal_dirs, checkpoint_dir, shards);
            config.allow_tmpfs = true;
        });
        cluster.serve(1);
        (1..=3).for_each(|group| cluster.check_tails(group, &log));
        assert_eq!([&a, other.path(), &c].map(entries), expected);
        run(&["wal", "verify", arg(&cluster.node_dir(1))]).success();
    }
}

#[test]
fn only_a_throwaway_cluster_runs_in_memory() {
    let (cluster, memory) = (TestCluster::prepare(3, 1, 1, |_| ()), tempfile::tempdir_in("/dev/shm").unwrap());
    let file = cluster.config_file(1);
    let check_refused = |command: &str| {
        let process = Running::start(&[command, "--config", arg(&file)]);
        process.finish_refused().check_failure(&[arg(memory.path()), "allow_tmpfs"]);
        assert_eq!(entries(memory.path()), 0);
    };
    cluster.configure(1, |config| config.wal_dirs = vec![memory.path().into()]);
    check_refused("serve");
    cluster.configure(1, |config| config.checkpoint_dir = config.wal_dirs.pop());
    check_refused("serve");
    cluster.configure(1, |config| config.dir = config.checkpoint_dir.take().unwrap());
    check_refused("start");
    cluster.configure(1, |config| config.dir.push("new/node"));
    check_refused("init");

    let mut local = Running::start(&["local", "--nodes", "1", "--dir", arg(memory.path())]);
    local.wait_stderr("throwaway");
    local.wait_stdout("every group has a leader");
}

#[test]
fn a_missing_or_swapped_mount_is_refused_by_name_and_a_new_mount_point_is_found() {
    let mut cluster = TestCluster::prepare(1, 2, 2, |config| {
        (config.wal_dirs, config.checkpoint_dir) = (vec!["a".into(), "b".into()], Some("c".into()))
    });
    cluster.serve_until_it_stops(1, "mount its disk, or create it");
    let ([a, b, c], empty) = (disks(&cluster), cluster.cluster_file().with_file_name("empty"));
    cluster.serve(1);
    cluster.append_all(2, b"kept\n").success();
    cluster.stop(1);
    fs::create_dir(&empty).unwrap();
    let swap = |one: &Path, other: &Path| {
        let aside = one.with_extension("aside");
        [(one, &*aside), (other, one), (&aside, other)].iter().for_each(|(from, to)| fs::rename(from, to).unwrap());
    };
    for (disk, other, named) in
        [(&b, &empty, "/b/synod-shard-1-"), (&a, &b, "/a/synod-shard-0-"), (&c, &empty, "/c/synod-checkpoints-")]
    {
        swap(disk, other);
        cluster.serve_until_it_stops(1, named);
        assert!(run(&["wal", "verify", arg(&cluster.node_dir(1))]).stderr.contains(named));
        swap(disk, other);
        assert_eq!([&*a, &b, &c, &empty].map(entries), [1, 1, 2, 0]);
    }
    swap(&a, &empty);
    cluster.configure(1, |config| config.wal_dirs[0] = "empty".into());
    cluster.serve(1);
    cluster.check_tails(2, b"kept\n");

    let copy = cluster.node_dir(2);
    assert!(
        std::process::Command::new("cp")
            .args(["-a", arg(&cluster.node_dir(1)), arg(&copy)])
            .status()
            .unwrap()
            .success()
    );
    cluster.configure(1, |config| config.dir = copy);
    cluster.serve_until_it_stops(1, "is in use by another process");
}

#[test]
fn the_replacement_of_a_wal_that_is_set_aside_stays_on_its_disk() {
    let mut cluster = TestCluster::prepare(3, 1, 1, |config| config.wal_dirs = vec!["a".into()]);
    let [a, ..] = disks(&cluster);
    cluster.nodes().into_iter().for_each(|node| cluster.serve(node));
    cluster.append_all(1, b"kept\n").success();
    cluster.wait_whole();
    cluster.stop(3);
    fs::write(cluster.node_dir(3).join("shard-0.suspect"), "a peer has seen more").unwrap();
    cluster.serve(3);
    cluster.wait_whole();
    cluster.check_tails(1, b"kept\n");
    assert_eq!(entries(&a), 4);
}
