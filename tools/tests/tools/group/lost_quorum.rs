//! Groups that have lost their quorum, while their catalog has its own.

use std::time::Duration;

use synod::GroupId;

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, wait_for};

/// The static group 1 and group 9 are on nodes 3 to 5.
fn start() -> TestCluster {
    let cluster = TestCluster::start(5, 1, 2);
    cluster.wait_whole();
    cluster.run("group place --group 1 --nodes 3,4,5").success();
    cluster.run("group create --group 9 --nodes 3,4,5").success();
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
