//! Directories written by earlier releases open completely, and nodes of an earlier release work with ours.
//!
//! `tests/released` has the directories, each named by the commit of its release: `tar cJ` of the nodes' files and
//! directories. Tests that run an earlier release need `SYNOD_RELEASED`, the directory that `.ci/released` prints.
//!
//! After a release:
//! 1. Record its API listing with `.ci/api --record COMMIT`, which also makes `.ci/released` build it.
//! 2. Add data directories that it wrote as fixtures, and make it `previous` in this file.
//! 3. Put its C headers, its `synod_` symbols and a program in each language into `engine/c/tests/released`.
//! 4. Raise the last number of the version in `Cargo.toml`, the lock files and the Kubernetes manifests. The version stays
//!    within 0.1, since Cargo treats 0.2 as incompatible.

mod embedded;
mod placed;
mod rollback;
mod store;

use std::path::{Path, PathBuf};
use std::process::Command;

use synod::Consistency;
use synod::client::ErrorKind;
use synod::log::LogError;

use crate::async_client::{block_on, client_of};
use crate::cluster::TestCluster;
use crate::process::{SYNOD, arg, output, run_as};
use crate::shards::set_shards;

/// The `synod` of each earlier release.
pub(crate) struct Releases {
    bb8ef8d: PathBuf,
    /// 3b0b169.
    pub(crate) second: PathBuf,
    /// 4b983c3.
    third: PathBuf,
    /// 3e7a3fe.
    fourth: PathBuf,
    /// 252f41d.
    previous: PathBuf,
}

pub(crate) fn releases() -> Releases {
    let dir = PathBuf::from(std::env::var_os("SYNOD_RELEASED").expect("set SYNOD_RELEASED=$(.ci/released)"));
    let [bb8ef8d, second, third, fourth, previous] =
        ["bb8ef8d", "3b0b169", "4b983c3", "3e7a3fe", "252f41d"].map(|commit| dir.join(format!("synod-{commit}")));
    Releases { bb8ef8d, second, third, fourth, previous }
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
fn the_async_client_reads_from_older_nodes_and_submits_once_all_are_upgraded() {
    let Releases { second, .. } = releases();
    let mut cluster = TestCluster::unpack_as(&second, "log-bb8ef8d.tar.xz");
    cluster.wait_whole();
    let client = client_of(&cluster);
    let last_index = block_on(client.read_index(4, Consistency::Linearizable)).unwrap();
    for node in cluster.nodes() {
        assert_eq!(block_on(client.read(4, last_index, Consistency::Linearizable)).unwrap().entries.len(), 1);
        let error = block_on(client.submit(4, b"early")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NeedsUpgrade, "{error}");
        cluster.stop(node);
        cluster.serve(node);
        cluster.wait_whole();
    }
    assert_eq!(block_on(client.submit(4, b"now")).unwrap().committed.first_index, last_index + 1);
}

#[test]
#[ignore = "needs the earlier releases"]
fn a_log_is_fenced_only_once_all_replicas_are_upgraded() {
    let Releases { third, .. } = releases();
    let mut cluster = TestCluster::unpack_as(&third, "log-bb8ef8d.tar.xz");
    for node in cluster.nodes() {
        cluster.wait_whole();
        let log = client_of(&cluster).open_log(4);
        for error in
            [block_on(log.exclusive_writer()).err(), block_on(log.seal()).err(), block_on(log.truncate(2)).err()]
        {
            assert!(matches!(error, Some(LogError::NeedsUpgrade(outdated)) if outdated >= node), "{error:?}");
        }
        let archive = cluster.cluster_file().with_file_name("archive");
        // The wording depends on the release of the catalog's leader.
        cluster.run(&format!("archive run --once --to {}", arg(&archive))).check_failure(&["upgrade"]);
        cluster.append_all(4, b"still open\n").success();
        cluster.stop(node);
        cluster.serve(node);
    }
    cluster.wait_whole();
    cluster.run("log fence --group 4").success();
    assert!(!cluster.append_as(&third, 4, b"late\n").status.success());
    let (leader, _) = cluster.leader(4);
    cluster.stop(leader);
    let refused = run_as(&third, &["serve", "--config", arg(&cluster.config_file(leader))], b"");
    assert!(!refused.status.success() && refused.stderr.contains("synod.writers"), "{refused:?}");
}

#[test]
#[ignore = "needs the earlier releases"]
fn nodes_are_replaced_by_those_of_this_release_one_by_one() {
    let Releases { bb8ef8d: released, .. } = releases();
    let mut cluster = TestCluster::unpack_as(&released, "log-bb8ef8d.tar.xz");
    cluster.wait_whole();
    let mut expected = cluster.tail(1, 4, &[]);
    for node in cluster.nodes() {
        cluster.run("group place --group 4 --copies 2").check_failure(&["older release"]);
        cluster.stop(node);
        let others: Vec<_> = cluster.nodes().into_iter().filter(|other| *other != node).collect();
        // Each release's tool works with nodes of both.
        for program in [&released, this_release()] {
            let entry = format!("node {node} is away\n");
            cluster.append_as(program, 4, entry.as_bytes()).success();
            expected.extend(entry.into_bytes());
        }
        cluster.check_tails_at(&others, 4, &expected);
        if node == 1 {
            set_shards(&cluster, 1, 1);
            cluster.serve(1);
            cluster.wait_log(1, "upgrade all nodes before their numbers differ");
            cluster.stop(1);
            set_shards(&cluster, 1, 2);
        }
        cluster.serve(node);
        cluster.wait_whole();
        cluster.check_tails(4, &expected);
    }
    cluster.run("group place --group 4 --nodes 2,3").success();
    // Node 1 sends the old tool on.
    cluster.append_as(&released, 4, b"placed\n").success();
    cluster.check_tails_at(&[2, 3], 4, &[&expected[..], b"placed\n"].concat());
}

#[test]
#[ignore = "needs the earlier releases"]
fn status_tells_this_release_from_the_previous_one() {
    let Releases { previous, .. } = releases();
    let mut cluster = TestCluster::unpack_stopped("log-bb8ef8d.tar.xz");
    [1, 2].into_iter().for_each(|node| cluster.serve_as(&previous, node));
    cluster.serve(3);
    cluster.wait_whole();
    let table = String::from_utf8(cluster.run("status --nodes").success()).unwrap();
    let versions = table.lines().skip(1).take(3).map(|line| line.split_whitespace().nth(1).unwrap());
    let is_upgraded = Vec::from_iter(versions.map(|version| version == env!("CARGO_PKG_VERSION")));
    assert_eq!(is_upgraded, [false, false, true], "raise the version after each release:\n{table}");
}

#[test]
#[ignore = "needs the earlier releases"]
fn older_nodes_tell_an_empty_volume_that_it_is_a_replacement() {
    let Releases { bb8ef8d, second, .. } = releases();
    let mut cluster = TestCluster::unpack_stopped("log-bb8ef8d.tar.xz");
    cluster.serve_as(&bb8ef8d, 1);
    cluster.serve_as(&second, 3);
    crate::start::empty_volume(&cluster, 2);
    cluster.serve_with(this_release(), &["start", "--allow-root-disk"], 2);
    cluster.wait_whole();
    cluster.check_tails(4, &cluster.tail(1, 4, &[]));
}

#[test]
#[ignore = "needs the earlier releases"]
fn compression_waits_for_the_last_upgrade_and_then_prevents_a_rollback() {
    let Releases { bb8ef8d, third, .. } = releases();
    let mut cluster = TestCluster::prepare(3, 1, 1, |config| {
        (config.compression, config.preferred_leader) = (config.node < 3, Some(1))
    });
    [1, 2].into_iter().for_each(|node| cluster.serve(node));
    let (rows, dir) = ("the same row\n".repeat(1000), cluster.node_dir(3));
    let dump = || output(&["wal", "dump", "--entries", arg(&dir)]);
    for (round, program) in [(1, &*third), (2, this_release())] {
        cluster.serve_as(program, 3);
        cluster.wait_whole();
        cluster.append_all(1, rows.as_bytes()).success();
        cluster.check_tails(1, rows.repeat(round).as_bytes());
        cluster.stop(3);
        assert_eq!(dump().contains("decompressed_bytes"), program == this_release());
    }
    assert!(dump().matches("the same row").count() >= 2000);
    let (config, file) = (cluster.config_file(3), cluster.cluster_file());
    let refused = run_as(&third, &["serve", "--config", arg(&config)], b"");
    assert!(!refused.status.success() && refused.stderr.contains("synod.compression"), "{refused:?}");
    let tail = ["tail", "--cluster", arg(&file), "--node", "1", "--group", "1", "--until-end"];
    assert_eq!(run_as(&bb8ef8d, &tail, b"").success(), rows.repeat(2).as_bytes());
}

#[test]
#[ignore = "needs the earlier releases"]
fn a_leader_that_gets_sigterm_hands_over_to_an_earlier_release() {
    crate::kills::check_clean_stop(&releases().previous);
}
