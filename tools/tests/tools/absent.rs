//! Clients whose cluster file points to no node, or to another cluster: no command hangs, and each names the nodes that
//! it tried.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::Path;

use synod::Config;
use synod::config::{Member, new_cluster_id};

use crate::cluster::{TestCluster, input, members};
use crate::process::{Finished, Running, arg, check, run, run_with_input, temporary, wait_for};

fn cluster_file(dir: &Path, members: Vec<Member>) -> String {
    let path = dir.join("cluster.toml");
    let cluster = Config::new(new_cluster_id(), 1, "data", members).cluster();
    fs::write(&path, toml::to_string(&cluster).unwrap()).unwrap();
    arg(&path).to_owned()
}

/// Checks that `status` gives a reason for each missing node, and then the consequence.
fn check_down(status: &Finished, nodes: usize, words: &[&str]) {
    assert_eq!(status.status.code(), Some(1), "{}", status.stderr);
    let table = String::from_utf8_lossy(&status.stdout);
    assert_eq!(table.lines().filter(|line| line.ends_with("down")).count(), nodes, "{table}");
    let complaints: Vec<&str> = status.stderr.lines().collect();
    assert_eq!(complaints.len(), nodes + 1, "{complaints:?}");
    assert!(complaints.iter().all(|line| line.starts_with("synod: ")), "{complaints:?}");
    assert!(complaints[nodes].contains("group 1 has no leader"), "{complaints:?}");
    for complaint in &complaints[..nodes] {
        words.iter().for_each(|word| assert!(complaint.contains(word), "{complaint} should say {word}"));
    }
}

#[test]
fn a_cluster_that_is_down_is_given_up_with_a_reason() {
    let dir = temporary();
    let members = members(3);
    let file = cluster_file(dir.path(), members.clone());
    let group = ["--cluster", &file, "--group", "1"];
    // These two try for half a minute, since an election may be under way, so they run side by side.
    let mut append = Running::start(&[&["append"][..], &group].concat());
    append.take_stdin().write_all(b"one\n").unwrap();
    let until_end = Running::start(&[&["tail", "--node", "1", "--until-end"][..], &group].concat());

    let status = run(&["status", "--cluster", &file]);
    check_down(&status, 3, &["refused"]);
    for Member { node, address } in &members {
        assert!(status.stderr.contains(&format!("node {node} at {address}")), "{}", status.stderr);
    }
    let address = members[1].address.to_string();
    check(&[&["tail", "--node", "2"][..], &group].concat(), &["node 2", &address, "refused", "--from 1"]);

    let words = ["group 1 takes no entries", "refused", "nothing was appended"];
    append.finish().check_failure(&words);
    until_end.finish().check_failure(&["group 1 has no leader", "refused"]);
}

#[test]
fn somebody_else_at_the_address_is_no_node() {
    let dir = temporary();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let file = cluster_file(dir.path(), vec![Member { node: 1, address: listener.local_addr().unwrap() }]);
    let tail = ["tail", "--cluster", &file, "--node", "1", "--group", "1"];

    // Nobody accepts the connection, so nobody answers.
    check_down(&run(&["status", "--cluster", &file]), 1, &["node 1"]);
    check(&tail, &["node 1", "--from 1"]);

    // A web server. It ends with the test's process.
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let _ = stream.and_then(|mut stream| stream.write_all(&b"HTTP/1.1 400 Bad Request\r\n\r\n".repeat(400)));
        }
    });
    check_down(&run(&["status", "--cluster", &file]), 1, &["node 1"]);
    check(&tail, &["node 1", "--from 1"]);
}

#[test]
fn a_file_of_another_cluster_reaches_nobody() {
    let cluster = TestCluster::start(1, 2, 1);
    let other = cluster.write_false_file(|file| file.cluster = "8f14e45fceea167a5a36dedd4bea2543".into());
    check_down_all_groups(&run(&["status", "--cluster", arg(&other)]), "cluster");
    check(&["tail", "--cluster", arg(&other), "--node", "1", "--group", "1"], &["node 1", "cluster"]);

    let other = cluster.write_false_file(|file| file.members[0].node = 7);
    check_down_all_groups(&run(&["status", "--cluster", arg(&other)]), "node 7");
    check(&["tail", "--cluster", arg(&other), "--node", "7", "--group", "1"], &["node 7"]);

    // Even with the wrong number of shards, requests find their group's shard.
    let other = cluster.write_false_file(|file| file.shards = 2);
    assert!(
        run(&["tail", "--cluster", arg(&other), "--node", "1", "--group", "2", "--until-end"]).success().is_empty()
    );

    // Groups that the file names but the nodes do not have.
    let other = cluster.write_false_file(|file| file.groups = 9);
    let status = run(&["status", "--cluster", arg(&other)]);
    assert!(String::from_utf8(status.stdout).unwrap().contains("missing"));
    assert!(status.stderr.contains("group 3 has no leader"), "{}", status.stderr);
    let group = ["--cluster", arg(&other), "--group", "9"];
    run_with_input(&[&["append"][..], &group].concat(), b"x\n").check_failure(&["no group 9"]);
    check(&[&["tail", "--node", "1", "--until-end"][..], &group].concat(), &["no group 9"]);
    check(&[&["tail", "--node", "1"][..], &group].concat(), &["no group 9"]);

    // None of all that was appended.
    assert_eq!(cluster.leader(1).1, 1);
    assert_eq!(cluster.leader(2).1, 1);
}

fn check_down_all_groups(status: &Finished, word: &str) {
    assert_eq!(status.status.code(), Some(1));
    let table = String::from_utf8_lossy(&status.stdout);
    assert!(table.lines().skip(1).all(|line| line.ends_with("down")), "{table}");
    assert!(status.stderr.lines().next().unwrap_or_default().contains(word), "{}", status.stderr);
}

#[test]
fn a_node_whose_directory_is_removed_gives_up_its_lead_and_ends_with_the_reason() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, b"one\n").success();
    let (leader, _) = cluster.leader(1);
    // The running node may create a file meanwhile.
    wait_for("the removal", || fs::remove_dir_all(cluster.node_dir(leader)).ok());
    let ended = cluster.wait_end(leader);
    ended.check_failure(&["was removed or replaced while the node ran", "put the directory back"]);
    assert_eq!(ended.status.code(), Some(1), "by its own will: {}", ended.status);
    cluster.append_all(1, b"two\n").success();
    assert_ne!(cluster.leader(1).0, leader);
}

#[test]
fn append_writes_through_another_node_if_the_leader_is_out_of_reach() {
    let cluster = TestCluster::start(3, 1, 1);
    cluster.wait_whole();
    let (leader, _) = cluster.leader(1);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let file = cluster.write_false_file(|cluster| {
        let member = cluster.members.iter_mut().find(|member| member.node == leader).unwrap();
        member.address = silent.local_addr().unwrap();
    });
    let bytes = input(3, 20_000);
    let appended = run_with_input(&["append", "--cluster", arg(&file), "--group", "1"], &bytes);
    assert!(appended.status.success(), "{appended:?}");
    assert_eq!(cluster.leader(1).0, leader);
    cluster.check_tails(1, &bytes);
}
