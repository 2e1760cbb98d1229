//! Nodes are killed and restarted during appends: no entry is lost, duplicated or reordered. On SIGTERM, a leader first
//! transfers leadership.

use std::io::Write;
use std::path::Path;
use std::sync::mpsc;

use rustix::process::{Pid, Signal, kill_process};
use synod::Entries;
use synod::client::Client;
use synod::client::protocol::{ReplyV1, Request};
use synod_sim::PATIENCE;

use crate::cluster::{TestCluster, input};
use crate::process::{SYNOD, arg, run_as, wait_for};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    Leader,
    Follower,
}

/// Appends in one more part than there are nodes to kill. During each part a node is killed; it comes back before the next
/// one is killed.
fn check_kills(roles: &[Role]) {
    let mut cluster = TestCluster::start(3, 1, 1);
    let file = input(3, 3000 * (roles.len() + 1));
    let mut append = cluster.append(1);
    let mut stdin = append.take_stdin();
    let (go, gone) = mpsc::channel::<()>();
    let parts: Vec<Vec<u8>> = file.chunks(file.len().div_ceil(roles.len() + 1)).map(<[u8]>::to_vec).collect();
    assert_eq!(parts.len(), roles.len() + 1);
    // The number of whole lines before each part.
    let before: Vec<u64> = parts
        .iter()
        .scan(0, |lines, part| {
            let before = *lines;
            *lines += part.iter().filter(|byte| **byte == b'\n').count() as u64;
            Some(before)
        })
        .collect();
    let writer = std::thread::spawn(move || {
        for part in parts {
            // The pipe breaks when the command fails; its exit status will show that.
            let _ = stdin.write_all(&part);
            // The rest is written only after the kill, so the kill is midway.
            let _ = gone.recv();
        }
    });
    for (role, part) in roles.iter().zip(before.windows(2)) {
        // Something of this part is committed, and perhaps more is under way.
        let leader = wait_for("progress", || {
            let (leader, next_index) = cluster.leader(1);
            (part[0] + 1 < next_index).then_some(leader)
        });
        let victim = match role {
            Role::Leader => leader,
            Role::Follower => cluster.nodes().into_iter().find(|node| *node != leader).unwrap(),
        };
        cluster.kill(victim);
        go.send(()).unwrap();
        // The others continue with the next part without it.
        wait_for("progress without the killed node", || (part[1] + 1 < cluster.leader(1).1).then_some(()));
        cluster.serve(victim);
        cluster.wait_leaders();
    }
    drop(go);
    writer.join().unwrap();
    append.finish().success();
    cluster.check_tails(1, &file);

    // All of it is on disk, too.
    for node in cluster.nodes() {
        cluster.kill(node);
    }
    for node in cluster.nodes() {
        cluster.serve(node);
    }
    cluster.check_tails(1, &file);
}

#[test]
fn the_leader_is_killed_midway() {
    check_kills(&[Role::Leader]);
}

#[test]
fn a_node_of_each_role_is_killed_midway() {
    check_kills(&[Role::Follower, Role::Leader, Role::Follower, Role::Leader]);
}

/// Appends without a session until node 1 has redirected this client and an append has succeeded at the new leader.
/// Returns the number of commits; every other response must be a rejection.
fn append_across_handover(mut client: Client) -> u64 {
    let request = Request::Append { group: 1, session: None, entries: Entries::one(b"entry").unwrap() };
    let (mut node, mut commits) = (1, 0);
    loop {
        match client.call(node, &request, PATIENCE) {
            Ok(ReplyV1::Committed { .. }) if node == 1 => commits += 1,
            Ok(ReplyV1::Committed { .. }) => return commits + 1,
            // A client that was not scheduled for long finds node 1 gone. The caller checks that this has appended nothing.
            Ok(ReplyV1::Rejected { .. }) | Err(_) => node = if node == 2 { 3 } else { 2 },
            Ok(other) => panic!("node {node} responds {other:?}"),
        }
    }
}

/// The other two nodes run `others`.
pub(crate) fn check_clean_stop(others: &Path) {
    let mut cluster = TestCluster::prepare(3, 8, 2, |config| config.preferred_leader = Some(1));
    cluster.serve(1);
    for node in [2, 3] {
        if others != Path::new(SYNOD) {
            // Each release makes its own directory.
            std::fs::remove_dir_all(cluster.node_dir(node)).unwrap();
            run_as(others, &["init", "--config", arg(&cluster.config_file(node))], b"").success();
        }
        cluster.serve_as(others, node);
    }
    cluster.wait_leaders();
    wait_for("node 1 leads", || cluster.run("transfer --group 1 --to 1").status.success().then_some(()));
    let client = cluster.client();
    let load = std::thread::spawn(move || append_across_handover(client));
    wait_for("entries", || (cluster.leader(1).1 > 20).then_some(()));
    kill_process(Pid::from_raw(cluster.pid(1) as i32).unwrap(), Signal::TERM).unwrap();
    let ended = cluster.wait_end(1);
    assert!(ended.status.success() && ended.stderr.contains("transferred leadership"), "{}", ended.stderr);
    assert_eq!(load.join().unwrap() + 1, cluster.leader(1).1, "an append has taken effect without a response");
}

#[test]
fn a_leader_that_gets_sigterm_hands_over_and_answers_every_append() {
    check_clean_stop(Path::new(SYNOD));
}
