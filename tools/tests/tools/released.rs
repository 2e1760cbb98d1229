//! Directories written by any release open completely, and nodes of the last release work with ours.
//!
//! `tests/released` has the directories, each named by the commit of its release: `tar cJ` of the nodes' files and
//! directories. Tests that run a release need `SYNOD_RELEASED`, the directory that `.ci/released` prints.

mod embedded;
mod placed;
mod set_aside;
mod store;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, SYNOD, arg, run_as, wait_for};
use crate::rot;

fn program_of(commit: &str) -> PathBuf {
    let dir = std::env::var_os("SYNOD_RELEASED").expect("set SYNOD_RELEASED=$(.ci/released)");
    Path::new(&dir).join(format!("synod-{commit}"))
}

/// The `synod` of release 0.1.3.
fn last_release() -> PathBuf {
    program_of("b6ea905")
}

fn this_release() -> &'static Path {
    Path::new(SYNOD)
}

fn serve_all(cluster: &mut TestCluster, program: &Path) {
    cluster.nodes().into_iter().for_each(|node| cluster.serve_as(program, node));
    cluster.wait_whole();
}

fn stop_all(cluster: &mut TestCluster) {
    cluster.nodes().into_iter().for_each(|node| cluster.stop(node));
}

/// The output of `synod tail` for each group when the release itself wrote the directories: the beginning of its SHA-256.
const BB8EF8D: [(u64, &str); 5] = [
    (1, "f18ab5fdb99afa91f94b90bcaa0fbd6e"),
    (2, "6f9af3cb2ae2f8921677523efee72510"),
    (3, "c6b0c827e42fc41a4b644f2ee7631744"),
    (4, "ab929fcd5594037960792ea0b98caf5f"),
    // Created at run time.
    (9, "e198818c87e533b7ab0c72b1ccf0888c"),
];

fn sha256(dir: &Path, bytes: &[u8]) -> String {
    let file = dir.join("tail");
    std::fs::write(&file, bytes).unwrap();
    let sum = Command::new("sha256sum").arg(file).output().unwrap();
    String::from_utf8(sum.stdout).unwrap()
}

#[test]
fn what_a_release_has_written_is_all_there() {
    let mut cluster = TestCluster::unpack("log-bb8ef8d.tar.xz");
    cluster.wait_whole();
    let dir = cluster.cluster_file().parent().unwrap().to_owned();
    for start in 0..2 {
        for (group, sum) in BB8EF8D {
            for node in cluster.nodes() {
                let got = sha256(&dir, &cluster.tail(node, group, &[]));
                assert!(got.starts_with(sum), "start {start}, node {node}, group {group}: {got}");
            }
        }
        // The directories as this release has changed them open too.
        for node in cluster.nodes() {
            cluster.kill(node);
            cluster.serve(node);
        }
        cluster.wait_leaders();
    }
    let before = cluster.tail(1, 1, &[]);
    cluster.append_all(1, b"one more\n").success();
    cluster.check_tails(1, &[&before[..], b"one more\n"].concat());
    for (group, sum) in &BB8EF8D[3..] {
        for nodes in ["1,2", "3"] {
            cluster.run(&format!("group place --group {group} --nodes {nodes}")).success();
        }
        assert!(sha256(&dir, &cluster.tail(3, *group, &[])).starts_with(sum), "group {group} has moved whole");
    }
}

#[test]
#[ignore = "needs the earlier releases"]
fn a_node_before_the_last_release_is_refused_whichever_side_dials() {
    let too_old = program_of("252f41d");
    // The node with the higher id dials first.
    for (old, others) in [(1, [2, 3]), (3, [1, 2])] {
        let mut cluster = TestCluster::unpack_stopped("log-bb8ef8d.tar.xz");
        others.into_iter().for_each(|node| cluster.serve(node));
        cluster.serve_as(&too_old, old);
        cluster.append_all(4, b"unseen\n").success();
        let refusal = format!("node {old} must run Synod 0.1.3 or later");
        cluster.nodes().into_iter().for_each(|node| cluster.wait_log(node, &refusal));
        cluster.stop(old);
        let dump = run_as(&too_old, &["wal", "dump", "--entries", arg(&cluster.node_dir(old))], b"").success();
        assert!(!String::from_utf8_lossy(&dump).contains("unseen"));
        cluster.serve(old);
        cluster.wait_whole();
        assert!(cluster.tail(old, 4, &[]).ends_with(b"unseen\n"));
    }
}

#[test]
#[ignore = "needs the earlier releases"]
fn status_tells_this_release_from_the_last_one() {
    let mut cluster = TestCluster::unpack_stopped("log-bb8ef8d.tar.xz");
    [1, 2].into_iter().for_each(|node| cluster.serve_as(&last_release(), node));
    cluster.serve(3);
    cluster.wait_whole();
    let table = String::from_utf8(cluster.run("status --nodes").success()).unwrap();
    let versions = table.lines().skip(1).take(3).map(|line| line.split_whitespace().nth(1).unwrap());
    let is_upgraded = Vec::from_iter(versions.map(|version| version == env!("CARGO_PKG_VERSION")));
    assert_eq!(is_upgraded, [false, false, true], "raise the version after each release:\n{table}");
}

/// A replacement of the last release names no founders at first, so its hello looks like that of an older one.
#[test]
#[ignore = "needs the earlier releases"]
fn a_node_of_either_release_replaces_a_lost_one_among_those_of_the_other() {
    let last = last_release();
    for (others, replacement) in [(&*last, this_release()), (this_release(), &*last)] {
        let mut cluster = TestCluster::unpack_stopped("log-bb8ef8d.tar.xz");
        [1, 2].into_iter().for_each(|node| cluster.serve_as(others, node));
        crate::start::empty_volume(&cluster, 3);
        cluster.serve_with(replacement, &["start", "--allow-root-disk"], 3);
        cluster.wait_whole();
        cluster.check_tails(4, &cluster.tail(1, 4, &[]));
    }
}

#[test]
#[ignore = "needs the earlier releases"]
fn a_leader_that_gets_sigterm_hands_over_to_the_last_release() {
    crate::kills::check_clean_stop(&last_release());
}

#[test]
#[ignore = "needs the earlier releases"]
fn a_replica_that_the_last_release_began_after_damage_gets_the_earlier_entries() {
    let last = last_release();
    let mut cluster = TestCluster::unpack_as(&last, "log-bb8ef8d.tar.xz");
    let mut log = cluster.tail(1, 4, &[]);
    let slots = rot::append(&cluster, 4, 5, &mut log);
    cluster.wait_whole();
    stop_all(&mut cluster);
    for node in cluster.nodes() {
        rot::flip(rot::locate(&cluster, node, (4, slots[2])), 8 * 200);
    }
    [1, 2].into_iter().for_each(|node| cluster.serve_as(&last, node));
    crate::start::empty_volume(&cluster, 3);
    cluster.serve_with(&last, &["start", "--allow-root-disk"], 3);
    let first_index =
        |cluster: &TestCluster| cluster.client().log(3, 4, PATIENCE).ok().flatten().map(|log| log.first_index);
    wait_for("a late start", || first_index(&cluster).filter(|first| *first > 1));

    stop_all(&mut cluster);
    cluster.nodes().into_iter().for_each(|node| cluster.serve(node));
    let before_damage = &log[..log.len() - 3 * rot::LINE_BYTES as usize];
    wait_for("the earlier entries", || {
        (cluster.run("tail --node 3 --group 4 --until-end").stdout == before_damage).then_some(())
    });
}
