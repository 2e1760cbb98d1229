//! `synod repair --bring-back` restores the WALs that release bb8ef8d has set aside after 3b0b169 had run on them.
//!
//! Each fixture began as `log-bb8ef8d`, and 3b0b169 has appended [`ADDED`] to each group.

use std::fs;
use std::path::PathBuf;

use synod::NodeId;

use super::{BB8EF8D, serve_all, sha256, this_release};
use crate::cluster::TestCluster;
use crate::process::{Finished, Running, arg, output, run};
use crate::repair::bytes;

const ADDED: &[u8] = b"from 3b0b169\n";

/// Appends to each group, which needs a quorum, and checks the whole logs.
fn check_logs(cluster: &TestCluster, nodes: &[NodeId]) {
    let dir = cluster.node_dir(1).with_file_name("");
    for (group, sum) in BB8EF8D {
        cluster.append_all(group, b"more\n").success();
        let log = cluster.tail(cluster.leader(group).0, group, &[]);
        let first = log.strip_suffix(&[ADDED, b"more\n"].concat()[..]).expect("the later entries");
        assert!(sha256(&dir, first).starts_with(sum), "group {group}");
        cluster.check_tails_at(nodes, group, &log);
    }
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

fn refusal(cluster: &TestCluster, node: NodeId) -> Finished {
    Running::start(&["serve", "--config", arg(&cluster.config_file(node))]).finish_refused()
}

fn repair(cluster: &TestCluster, node: NodeId, more: &[&str]) -> Finished {
    run(&[&["repair", "--config", arg(&cluster.config_file(node))], more].concat())
}

#[test]
fn repair_brings_back_the_logs_that_the_first_release_has_set_aside() {
    let intact = TestCluster::unpack_stopped("log-bb8ef8d.tar.xz");
    repair(&intact, 1, &["--bring-back"]).check_failure(&["has no log that can be brought back"]);
    let mut cluster = TestCluster::unpack_stopped("set-aside-bb8ef8d.tar.xz");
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
    refusal(&cluster, 2).check_failure(&["mixed up"]);
    let shown = String::from_utf8(run(&["meta", "show", arg(&cluster.node_dir(3))]).success()).unwrap();
    let replacement = &shown.lines().find_map(|line| line.strip_prefix("log ")).unwrap().trim_start()[16..32];
    let dir = cluster.node_dir(3);
    fs::rename(dir.join("shard-0"), dir.join(format!("shard-0.damaged-{replacement}"))).unwrap();
    refusal(&cluster, 3).check_failure(&["is lost"]);

    for node in cluster.nodes() {
        let said = String::from_utf8(repair(&cluster, node, &["--bring-back"]).success()).unwrap();
        assert_eq!(said.matches("is back").count(), 2, "{said}");
    }
    serve_all(&mut cluster, this_release());
    check_logs(&cluster, &[1, 2, 3]);
}

/// The nodes have grown to three shards, and group 1 has migrated. Node 1 alone has lost its WALs, and the others have
/// given its new replicas a vote. Then all nodes have lost theirs.
#[test]
fn logs_come_back_as_the_replicas_that_they_were_but_never_over_newer_votes() {
    let mut cluster = TestCluster::unpack_stopped("set-aside-twice-bb8ef8d.tar.xz");
    let refused = repair(&cluster, 1, &["--bring-back"]);
    assert!(String::from_utf8_lossy(&refused.stdout).contains("move all but the log that was set aside last"));
    let older = fs::read_to_string(cluster.node_dir(1).with_file_name("set-aside-first")).unwrap();
    older.lines().for_each(|name| fs::remove_dir_all(cluster.node_dir(1).join(name)).unwrap());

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
    check_logs(&cluster, &[1, 2]);
}

/// Node 1 of the previous test's cluster, before the second loss.
#[test]
fn a_log_stays_aside_if_its_replacement_has_voted() {
    let cluster = TestCluster::unpack_stopped("set-aside-voted-bb8ef8d.tar.xz");
    let refused = repair(&cluster, 1, &["--bring-back"]);
    refused.check_failure(&["has no log that can be brought back"]);
    assert!(String::from_utf8_lossy(&refused.stdout).contains("has voted since"));
}

/// Release bb8ef8d would ignore the policy and trim the log, but it refuses a WAL with a summary of uid 0.
#[test]
fn a_groups_own_retention_policy_locks_the_first_release_out() {
    let mut cluster = TestCluster::unpack("log-bb8ef8d.tar.xz");
    cluster.run("group keep --group 4 until_trimmed").success();
    let (leader, _) = cluster.leader(4);
    cluster.stop(leader);
    let dump = output(&["wal", "dump", arg(&cluster.node_dir(leader))]);
    assert!(dump.contains(&format!("{:032x}: base", 0)), "{dump}");
}
