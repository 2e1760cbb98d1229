//! Data directories that are emptied, restored from a copy, or replaced: the other nodes detect this, even if all of
//! them have restarted since.

use std::fs;
use std::path::Path;

use synod::Config;
use synod_sim::free_addresses;

use crate::cluster::TestCluster;
use crate::process::{arg, run};

/// Copies a directory with everything in it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(from, to).unwrap();
        }
    }
}

/// Stops all nodes but one, starts them again, and removes the other one's directory in between.
fn restart_without(cluster: &mut TestCluster, lost: u64) {
    cluster.stop(lost);
    fs::rename(cluster.node_dir(lost), cluster.node_dir(lost).with_extension("lost")).unwrap();
    for node in cluster.nodes().into_iter().filter(|node| *node != lost) {
        cluster.stop(node);
        cluster.serve(node);
    }
    cluster.wait_leaders();
}

/// Node 2 is dialled by one of the others and dials the other.
const LOST: u64 = 2;

#[test]
fn an_emptied_directory_is_refused_by_all() {
    let mut cluster = TestCluster::start(3, 2, 2);
    cluster.append_all(1, b"before\n").success();
    restart_without(&mut cluster, LOST);
    run(&["init", "--config", arg(&cluster.config_file(LOST))]).success();
    cluster.serve(LOST);
    for node in [1, 3] {
        cluster.wait_log(node, "holds none of its votes");
    }
    cluster.wait_log(LOST, "synod init --replace");
    cluster.append_all(1, b"without\n").success();

    // Its own directory, restored, is accepted.
    cluster.stop(LOST);
    fs::remove_dir_all(cluster.node_dir(LOST)).unwrap();
    fs::rename(cluster.node_dir(LOST).with_extension("lost"), cluster.node_dir(LOST)).unwrap();
    cluster.serve(LOST);
    cluster.check_tails(1, b"before\nwithout\n");
}

#[test]
fn an_old_copy_of_a_directory_is_refused_by_all() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.stop(LOST);
    let backup = cluster.node_dir(LOST).with_extension("backup");
    copy(&cluster.node_dir(LOST), &backup);
    for line in [b"one\n", b"two\n"] {
        cluster.serve(LOST);
        cluster.append_all(1, line).success();
        cluster.check_tails(1, if line == b"one\n" { b"one\n" } else { b"one\ntwo\n" });
        cluster.stop(LOST);
    }
    cluster.serve(LOST);
    restart_without(&mut cluster, LOST);
    fs::rename(&backup, cluster.node_dir(LOST)).unwrap();
    cluster.serve(LOST);
    for node in [1, 3] {
        cluster.wait_log(node, "old copy that is missing votes");
    }
    cluster.append_all(1, b"three\n").success();
}

#[test]
fn a_copy_that_runs_beside_its_original_stops() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.stop(2);
    let beside = cluster.node_dir(4);
    copy(&cluster.node_dir(2), &beside);
    cluster.serve(2);
    cluster.append_all(1, b"one\n").success();
    cluster.wait_whole();

    // This happens when someone moves a node and forgets to remove the old one.
    let mut config = Config::read(&cluster.config_file(2)).unwrap();
    (config.dir, config.members[1].address) = (beside, free_addresses(1)[0]);
    fs::write(cluster.config_file(4), toml::to_string(&config).unwrap()).unwrap();
    cluster.serve_until_it_stops(4, "directory is an older copy");
    cluster.append_all(1, b"two\n").success();
    cluster.check_tails(1, b"one\ntwo\n");

    // A service manager starts it again. It does not displace the original.
    cluster.serve(4);
    cluster.wait_log(4, "your directory is a copy of its own");
    cluster.stop(3);
    cluster.append_all(1, b"three\n").success();
    cluster.stop(4);
    cluster.serve(3);
    cluster.wait_whole();
    cluster.check_tails(1, b"one\ntwo\nthree\n");
}

#[test]
fn a_replacement_is_taken_and_the_replaced_one_refused() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, b"before\n").success();
    restart_without(&mut cluster, LOST);
    let replaced = run(&["init", "--replace", "--config", arg(&cluster.config_file(LOST))]).success();
    assert!(String::from_utf8(replaced).unwrap().contains("initialized as a replacement"));
    cluster.serve(LOST);
    cluster.append_all(1, b"behind\n").success();
    for node in [1, 3] {
        cluster.wait_log(node, "was replaced by a new one");
    }

    // All of them have met the new one: the old one is refused, even after all have restarted.
    cluster.stop(LOST);
    let (new, old) = (cluster.node_dir(LOST).with_extension("new"), cluster.node_dir(LOST).with_extension("lost"));
    fs::rename(cluster.node_dir(LOST), &new).unwrap();
    fs::rename(old, cluster.node_dir(LOST)).unwrap();
    for node in [1, 3] {
        cluster.stop(node);
        cluster.serve(node);
    }
    cluster.serve(LOST);
    for node in [1, 3] {
        cluster.wait_log(node, "stop it and never start it again");
    }
    cluster.wait_leaders();
    cluster.append_all(1, b"without\n").success();
}

#[test]
fn a_replacement_with_another_number_of_groups_is_told_so() {
    let mut cluster = TestCluster::start(3, 2, 1);
    cluster.append_all(2, b"before\n").success();
    cluster.stop(LOST);
    let file = cluster.config_file(LOST);
    let right = Config::read(&file).unwrap();
    let replace = |cluster: &mut TestCluster, groups: u64| {
        fs::remove_dir_all(cluster.node_dir(LOST)).unwrap();
        fs::write(&file, toml::to_string(&Config { groups, ..right.clone() }).unwrap()).unwrap();
        run(&["init", "--replace", "--config", arg(&file)]).success();
        cluster.serve(LOST);
    };
    replace(&mut cluster, 1);
    for node in 1..=3 {
        cluster.wait_log(node, "a cluster keeps its initial number");
    }
    cluster.stop(LOST);
    // No node has accepted the wrong one as the replacement.
    replace(&mut cluster, right.groups);
    cluster.wait_log(LOST, "membership changed group=2 ");
    cluster.check_tails(2, b"before\n");
}
