//! An earlier release either runs on this release's data directory with all its data, or rejects it. It never sets a
//! WAL aside.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use synod::machine::{Format, Formats};
use synod::{CommittedBatch, Config, MachineError, Node, NodeId, Options, StateMachine};

use super::{releases, serve_all, stop_all, this_release};
use crate::cluster::{TestCluster, input};
use crate::process::{Finished, Running, arg, run, wait_for};
use crate::repair::bytes;
use crate::shards::set_shards;

const FIRST: &str = "log-bb8ef8d.tar.xz";
/// The groups in [`FIRST`].
const GROUPS: [u64; 5] = [1, 2, 3, 4, 9];

fn logs(cluster: &TestCluster, node: NodeId) -> [Vec<u8>; 5] {
    GROUPS.map(|group| cluster.tail(node, group, &[]))
}

fn check_logs(cluster: &TestCluster, expected: &[Vec<u8>; 5]) {
    GROUPS.iter().zip(expected).for_each(|(group, log)| cluster.check_tails(*group, log));
}

fn set_aside(cluster: &TestCluster, node: NodeId) -> Vec<PathBuf> {
    let paths = fs::read_dir(cluster.node_dir(node)).unwrap().map(|entry| entry.unwrap().path());
    let mut paths: Vec<PathBuf> = paths.filter(|path| arg(path).contains(".damaged-")).collect();
    paths.sort();
    paths
}

/// A node that sets its WAL aside catches up from its peers, so the entries alone would not show it.
pub(super) fn check_none_set_aside(cluster: &TestCluster) {
    assert!(cluster.nodes().into_iter().all(|node| set_aside(cluster, node).is_empty()));
}

fn refusal(cluster: &TestCluster, program: &Path, node: NodeId) -> Finished {
    Running::start_as(program, &["serve", "--config", arg(&cluster.config_file(node))]).finish_refused()
}

/// Runs all nodes, appends to each group, and stops them. Returns the logs.
fn run_once(cluster: &mut TestCluster, program: &Path) -> [Vec<u8>; 5] {
    serve_all(cluster, program);
    GROUPS.iter().for_each(|group| drop(cluster.append_all(*group, &input(*group, 20)).success()));
    let logs = logs(cluster, 1);
    check_logs(cluster, &logs);
    stop_all(cluster);
    logs
}

#[test]
#[ignore = "needs the earlier releases"]
fn the_first_release_runs_again_after_an_upgrade() {
    let releases = releases();
    let mut cluster = TestCluster::unpack_stopped(FIRST);
    // This release also repairs the segments that 3b0b169 truncates.
    run_once(&mut cluster, &releases.second);
    let logs = run_once(&mut cluster, this_release());
    for program in [&releases.bb8ef8d, this_release()] {
        serve_all(&mut cluster, program);
        check_logs(&cluster, &logs);
        stop_all(&mut cluster);
    }
    check_none_set_aside(&cluster);
}

#[test]
#[ignore = "needs the earlier releases"]
fn the_first_release_refuses_logs_with_commands_that_it_would_ignore() {
    let releases = releases();
    for command in ["group keep --group 4 until_trimmed", "group place --group 4 --nodes 1,2"] {
        let mut cluster = TestCluster::unpack(FIRST);
        cluster.wait_whole();
        let log = cluster.tail(1, 4, &[]);
        cluster.run(command).success();
        cluster.wait_whole();
        // Once right after the command, and once after 3b0b169 has begun a new segment.
        for _ in 0..2 {
            stop_all(&mut cluster);
            for node in cluster.nodes() {
                refusal(&cluster, &releases.bb8ef8d, node).check_failure(&["that this version cannot read"]);
                assert!(set_aside(&cluster, node).is_empty(), "after `{command}`");
            }
            serve_all(&mut cluster, &releases.second);
            cluster.check_tails_at(&[1, 2], 4, &log);
            stop_all(&mut cluster);
            serve_all(&mut cluster, this_release());
        }
    }
}

struct NewMachine;

impl StateMachine for NewMachine {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, _: &CommittedBatch<'_>) -> Result<(), MachineError> {
        Ok(())
    }

    fn formats(&self) -> Formats {
        Formats::default().with(Format::new("test", 1), |_| true)
    }
}

#[test]
#[ignore = "needs the earlier releases"]
fn the_first_two_releases_refuse_a_marked_directory_and_leave_it_untouched() {
    let releases = releases();
    let mut cluster = TestCluster::unpack_stopped(FIRST);
    [2, 3].into_iter().for_each(|node| cluster.serve(node));
    let options = Options { machines: Some(Arc::new(|_| Ok(Some(Box::new(NewMachine))))), ..Options::default() };
    let node = Node::start(Config::read(&cluster.config_file(1)).unwrap(), options).unwrap();
    cluster.append_all(1, b"new\n").success();
    assert!(cluster.tail(1, 1, &[]).ends_with(b"new\n"));
    node.shutdown();

    let (file, dir) = (cluster.config_file(1), cluster.node_dir(1));
    let shown = String::from_utf8(run(&["meta", "show", arg(&dir)]).success()).unwrap();
    assert!(shown.contains("uses          test version 1\n"), "{shown}");
    let before = bytes(&dir);
    for program in [&releases.bb8ef8d, &releases.second] {
        refusal(&cluster, program, 1).check_failure(&["has the format of another release"]);
        let repair = Running::start_as(program, &["repair", "--config", arg(&file)]).finish();
        repair.check_failure(&["has the format of another release"]);
    }
    assert!(bytes(&dir) == before);
}

fn repair(cluster: &TestCluster, node: NodeId, more: &[&str]) -> Finished {
    run(&[&["repair", "--config", arg(&cluster.config_file(node))], more].concat())
}

/// Starts and stops the first release on nodes that 3b0b169 has run on: it sets their logs aside.
fn lose_logs(cluster: &mut TestCluster, bb8ef8d: &Path, nodes: &[NodeId]) {
    for &node in nodes {
        cluster.serve_as(bb8ef8d, node);
        cluster.wait_log(node, "the file was cut short");
    }
    nodes.iter().for_each(|node| cluster.stop(*node));
}

#[test]
#[ignore = "needs the earlier releases"]
fn repair_brings_back_the_logs_that_the_first_release_has_set_aside() {
    let releases = releases();
    let mut cluster = TestCluster::unpack_stopped(FIRST);
    let logs = run_once(&mut cluster, &releases.second);
    repair(&cluster, 1, &["--bring-back"]).check_failure(&["has no log that can be brought back"]);
    lose_logs(&mut cluster, &releases.bb8ef8d, &[1, 2, 3]);
    // Upgrading again does not help, and does no harm.
    cluster.serve(1);
    repair(&cluster, 1, &["--bring-back"]).check_failure(&["is in use"]);
    cluster.stop(1);

    let before = bytes(&cluster.node_dir(1));
    let advice = String::from_utf8(repair(&cluster, 1, &[]).success()).unwrap();
    assert!(advice.matches("can be brought back").count() == 2 && advice.contains("--bring-back"), "{advice}");
    let into = crate::repair::write_new(&cluster, 1, 7);
    let new_cluster = ["--into", arg(&into), "--accept-data-loss", "--yes", "--without-vote-too"];
    repair(&cluster, 1, &new_cluster).check_failure(&["intact logs are set aside"]);
    assert!(bytes(&cluster.node_dir(1)) == before);

    // On node 2 it was interrupted after the renames, and on node 3 between them.
    let meta = cluster.node_dir(2).join("meta");
    let old_meta = fs::read(&meta).unwrap();
    repair(&cluster, 2, &["--bring-back"]).success();
    fs::write(meta, old_meta).unwrap();
    refusal(&cluster, this_release(), 2).check_failure(&["mixed up"]);
    let shown = String::from_utf8(run(&["meta", "show", arg(&cluster.node_dir(3))]).success()).unwrap();
    let replacement = &shown.lines().find_map(|line| line.strip_prefix("log ")).unwrap().trim_start()[16..32];
    let dir = cluster.node_dir(3);
    fs::rename(dir.join("shard-0"), dir.join(format!("shard-0.damaged-{replacement}"))).unwrap();
    refusal(&cluster, this_release(), 3).check_failure(&["is lost"]);

    for node in cluster.nodes() {
        let said = String::from_utf8(repair(&cluster, node, &["--bring-back"]).success()).unwrap();
        assert_eq!(said.matches("is back").count(), 2, "{said}");
    }
    serve_all(&mut cluster, this_release());
    check_logs(&cluster, &logs);
    cluster.append_all(9, b"more\n").success();
}

#[test]
#[ignore = "needs the earlier releases"]
fn logs_come_back_as_the_replicas_that_they_were_but_never_over_newer_votes() {
    let releases = releases();
    let mut cluster = TestCluster::unpack_stopped(FIRST);
    // Logs of a second era, with a group away from its home shard.
    cluster.nodes().into_iter().for_each(|node| set_shards(&cluster, node, 3));
    serve_all(&mut cluster, &releases.second);
    cluster.run("group move --group 1 --to-shard 0").success();
    for node in cluster.nodes() {
        let shown = || String::from_utf8(run(&["meta", "show", arg(&cluster.node_dir(node))]).success()).unwrap();
        wait_for("the move", || shown().contains("group 1 to shard 0").then_some(()));
    }
    stop_all(&mut cluster);

    // Node 1 alone loses its logs, and the others give its new replicas a vote.
    lose_logs(&mut cluster, &releases.bb8ef8d, &[1]);
    let logs = run_once(&mut cluster, &releases.second);
    let refused = repair(&cluster, 1, &["--bring-back"]);
    refused.check_failure(&["has no log that can be brought back"]);
    assert!(String::from_utf8_lossy(&refused.stdout).contains("has voted since"));

    let older = set_aside(&cluster, 1);
    lose_logs(&mut cluster, &releases.bb8ef8d, &[1, 2, 3]);
    let refused = repair(&cluster, 1, &["--bring-back"]);
    assert!(String::from_utf8_lossy(&refused.stdout).contains("move all but the log that was set aside last"));
    older.iter().for_each(|path| fs::remove_dir_all(path).unwrap());

    // One byte of damage keeps a log where it is.
    let segments = bytes(&set_aside(&cluster, 3)[0]);
    let (path, intact) = segments.iter().find(|(path, _)| path.extension().is_some_and(|of| of == "seg")).unwrap();
    let mut damaged = intact.clone();
    damaged[4096 + 70] ^= 1;
    fs::write(path, damaged).unwrap();
    let said = String::from_utf8(repair(&cluster, 3, &["--bring-back"]).success()).unwrap();
    assert!(said.contains("shard 0: the log that was set aside stays there"), "{said}");

    // Node 3 stays down, so every group needs the votes of both others.
    for node in [1, 2] {
        let said = String::from_utf8(repair(&cluster, node, &["--bring-back"]).success()).unwrap();
        assert_eq!(said.matches("is back").count(), 3, "{said}");
        cluster.serve(node);
    }
    for (group, log) in GROUPS.iter().zip(logs) {
        cluster.append_all(*group, b"more\n").success();
        cluster.check_tails_at(&[1, 2], *group, &[&log[..], b"more\n"].concat());
    }
}
