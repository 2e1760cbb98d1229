//! Groups that have lost their quorum, while their catalog has its own.

use std::os::unix::fs::MetadataExt;

use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use synod::{
    Checkpoint, CommittedBatch, Config, Consistency, GroupId, MachineError, Node, Options, RequestId, StateMachine,
    SubmitError,
};

use crate::async_client::block_on;
use crate::cluster::{TestCluster, input};
use crate::damage::find_in_segments;
use crate::process::{PATIENCE, arg, wait_for};

/// The static group 1 and group 9 are on nodes 3 to 5.
fn start() -> TestCluster {
    let cluster = TestCluster::start(5, 1, 2);
    cluster.wait_whole();
    cluster.run("group place --group 1 --nodes 3,4,5").success();
    cluster.run("group create --group 9 --nodes 3,4,5").success();
    cluster.wait_whole();
    cluster
}

fn nodes_of(cluster: &TestCluster, group: GroupId) -> Vec<u64> {
    let mut nodes = cluster.client().current_layout().unwrap().group(group).unwrap().nodes.clone();
    nodes.sort_unstable();
    nodes
}

#[test]
fn a_drain_names_the_lost_groups_and_a_drop_ends_them() {
    let mut cluster = start();
    cluster.run("group create --group 10 --nodes 1,2,4").success();
    cluster.append_all(9, b"old\n").success();
    cluster.run("group drop --group 9 --accept-loss").check_failure(&["has its quorum"]);
    cluster.wait_whole();
    cluster.kill(4);
    cluster.kill(5);
    cluster.run("group place --group 9 --nodes 1,2,3").check_failure(&["lost its quorum", "synod group rebuild"]);
    cluster.run("group drop --group 9").check_failure(&["and has only 3", "--accept-loss", "1 to 1"]);
    cluster.run("balance --drain 4,5").check_failure(&["groups 1, 9 cannot move", "not a quorum"]);
    assert_eq!(nodes_of(&cluster, 10), [1, 2, 3]);

    cluster.run("group drop --group 1 --accept-loss").success();
    cluster.run("group drop --group 9 --accept-loss").success();
    cluster.run("group drop --group 9 --accept-loss").check_failure(&["no group 9"]);
    cluster.run("group create --group 9 --nodes 1,2,3").success();
    cluster.append_all(9, b"new\n").success();
    cluster.serve(4);
    cluster.serve(5);
    let is_empty = |node| cluster.client().info(node, PATIENCE).unwrap().groups.is_empty();
    wait_for("the deletion of the old replicas", || (is_empty(4) && is_empty(5)).then_some(()));
    cluster.check_tails_at(&[1, 2, 3], 9, b"new\n");
}

#[test]
fn forgotten_nodes_elect_no_leader_among_themselves() {
    let mut cluster = start();
    cluster.kill(4);
    cluster.kill(5);
    for command in ["group drop --group 1 --accept-loss", "group drop --group 9 --accept-loss", "balance --drain 4,5"] {
        cluster.run(command).success();
    }
    cluster.run("member forget --node 4").success();
    cluster.run("member forget --node 5").success();
    cluster.serve(4);
    cluster.serve(5);
    // Longer than a starting node waits for its catalog.
    std::thread::sleep(Duration::from_secs(8));
    for node in [4, 5] {
        assert_eq!(cluster.client().group_info(node, 9, PATIENCE).unwrap().unwrap().leader, 0);
    }
}

#[test]
fn a_rebuild_keeps_entries_and_cursors_and_continues_after_a_failure() {
    let mut cluster = start();
    let dir = cluster.cluster_file().with_file_name("saved");
    let rebuild =
        |cluster: &TestCluster, flags: &str| cluster.run(&format!("group rebuild --dir {} {flags}", arg(&dir)));
    rebuild(&cluster, "--group 9 --accept-loss").check_failure(&["has its quorum"]);
    let lines = [input(1, 300), vec![b'\n'], vec![b'x'; 3 << 20], vec![b'\n']].concat();
    cluster.append_all(1, b"static\n").success();
    cluster.append_all(9, &lines).success();
    cluster.check_tails_at(&[3], 1, b"static\n");
    cluster.check_tails_at(&[3], 9, &lines);
    cluster.client().set_cursor(3, 9, "audit", 7, PATIENCE).unwrap();
    let end = cluster.leader(9).1;
    cluster.kill(4);
    cluster.kill(5);

    rebuild(&cluster, "--group 9").check_failure(&["nothing was changed", &format!("from index {end} on")]);
    rebuild(&cluster, "--group 9 --accept-loss --from 1").check_failure(&["node 1 has no entries"]);
    rebuild(&cluster, "--group 9 --accept-loss --nodes 1,4").check_failure(&["node 4 cannot be reached"]);
    rebuild(&cluster, "--group 1 --accept-loss").check_failure(&["--as"]);
    assert!(!dir.exists());
    // Only the catalog refuses these nodes, when the old group is gone.
    rebuild(&cluster, "--group 9 --accept-loss --nodes 1,1").check_failure(&["named twice", "run the command again"]);
    rebuild(&cluster, "--group 1 --accept-loss --as 20").check_failure(&["another --dir"]);
    rebuild(&cluster, "--group 9 --accept-loss").success();
    assert!(!dir.exists());
    rebuild(&cluster, "--group 1 --accept-loss --as 20").success();

    cluster.serve(4);
    cluster.serve(5);
    cluster.append_all(9, b"new\n").success();
    cluster.check_tails_at(&[1, 2, 3], 9, &[&lines, &b"new\n"[..]].concat());
    cluster.check_tails_at(&[1, 2, 3], 20, b"static\n");
    let cursors = cluster.client().cursors(2, Some(9), PATIENCE).unwrap();
    assert_eq!(Vec::from_iter(cursors.iter().map(|cursor| (&*cursor.name, cursor.index))), [("audit", 7)]);
}

#[test]
fn a_rebuild_of_a_damaged_survivor_keeps_all_intact_entries() {
    let mut cluster = start();
    let lines: [&[u8]; 3] = [b"the first\n", b"the one that rots\n", b"the last\n"];
    for line in lines {
        cluster.append_all(9, line).success();
    }
    cluster.check_tails_at(&[3], 9, &lines.concat());
    cluster.client().set_cursor(3, 9, "audit", 1, PATIENCE).unwrap();
    cluster.wait_whole();
    cluster.kill(4);
    cluster.kill(5);
    cluster.stop(3);
    let (segment, mut bytes, at) = find_in_segments(&cluster.node_dir(3).join("shard-1"), lines[1]);
    bytes[at] ^= 1;
    std::fs::write(segment, bytes).unwrap();
    cluster.serve(3);

    let dir = cluster.cluster_file().with_file_name("saved");
    std::fs::create_dir(&dir).unwrap();
    cluster.run(&format!("group rebuild --dir {} --group 9 --accept-loss", arg(&dir))).success();
    assert!(std::fs::read_dir(&dir).unwrap().all(|file| file.unwrap().metadata().unwrap().mode() & 0o077 == 0));
    assert_eq!(cluster.tail(1, 9, &["--from", "3"]), lines[2]);
    cluster.run("tail --group 9 --until-end --reader audit --advance never").check_failure(&["is at index 1"]);
    // In the catalog of group 9: the restarted node would refuse the other's first placement while nodes are down.
    cluster.run("group create --group 11 --nodes 1").success();
    cluster.run(&format!("import --group 11 {}", arg(&dir.join("entries-1")))).success();
    assert_eq!(cluster.tail(1, 11, &[]), lines[0]);
}

/// Concatenates its entries.
struct Text(Vec<u8>);

impl StateMachine for Text {
    fn durable_index(&self) -> u64 {
        0
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        batch.iter().for_each(|(_, entry)| self.0.extend(entry));
        Ok(())
    }

    fn takes_checkpoints(&self) -> bool {
        true
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        Ok(Box::new(self.0.clone()))
    }

    fn restore(&mut self, _: u64, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0.clear();
        Ok(input.read_to_end(&mut self.0).map(drop)?)
    }
}

#[test]
fn a_rebuild_keeps_the_state_and_the_request_ids_behind_a_truncation() {
    let cluster = TestCluster::prepare(3, 1, 1, |_| ());
    let options = Options { machines: Some(Arc::new(|_| Ok(Some(Box::new(Text(Vec::new())))))), ..Options::default() };
    let start = |node| Node::start(Config::read(&cluster.config_file(node)).unwrap(), options.clone()).unwrap();
    let mut nodes = Vec::from_iter((1..=3).map(start));
    cluster.wait_whole();
    cluster.run("group create --group 9 --nodes 3,1").success();
    let handle = nodes[0].handle();
    let new_id = || handle.new_request_id(9, PATIENCE).wait().unwrap();
    let ids = [(); 4].map(|()| new_id());
    let submit = |id: RequestId, entry: &str| match handle.submit_once(9, id, entry.as_bytes(), PATIENCE).wait() {
        Err(SubmitError::AnswerLost(Some(committed))) => committed.first_index,
        result => result.unwrap().committed.first_index,
    };
    assert_eq!([submit(ids[0], "a"), submit(ids[1], "b"), submit(ids[2], "c")], [1, 2, 3]);
    block_on(handle.open_log(9).truncate(3)).unwrap();
    assert_eq!(submit(ids[3], "d"), 4);
    drop(nodes.pop());

    let dir = cluster.cluster_file().with_file_name("saved");
    cluster.run(&format!("group rebuild --group 9 --accept-loss --dir {}", arg(&dir))).success();
    assert_eq!(nodes_of(&cluster, 9), [1, 2]);
    assert_eq!([submit(ids[1], "b"), submit(ids[3], "d"), submit(new_id(), "e")], [2, 4, 5]);
    for node in &nodes {
        let text = node.handle().query(9, Consistency::Linearizable, PATIENCE, |text: &Text| text.0.clone());
        assert_eq!(text.wait().unwrap(), b"abcde");
    }
    assert!(dir.join("entries").exists(), "it has the entries that are only in the checkpoint now");
}
