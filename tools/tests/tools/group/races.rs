//! Admin commands that race with each other, or that lose a response.

use synod::admin::catalog_group;
use synod::client::log_requests::{AdminRequest, LogRequest};
use synod::config::Retention;
use synod::error::GroupError;
use synod::placement::PlacementCommand;
use synod::{GroupId, NodeId};

use super::interceptor::Held;
use crate::cluster::TestCluster;
use crate::process::{PATIENCE, wait_for};

fn is_create(step: LogRequest) -> bool {
    matches!(step, LogRequest::Admin { request: AdminRequest::Create { .. }, .. })
}

fn is_keep(step: LogRequest) -> bool {
    matches!(step, LogRequest::Admin { request: AdminRequest::Keep { .. }, .. })
}

fn is_drain(step: LogRequest) -> bool {
    matches!(
        step,
        LogRequest::Place { order: PlacementCommand::Drain { .. } | PlacementCommand::DrainBeside { .. }, .. }
    )
}

fn is_move(step: LogRequest) -> bool {
    matches!(step, LogRequest::Place { order: PlacementCommand::Move(_), .. })
}

fn keep_of(cluster: &TestCluster, group: GroupId) -> Option<Retention> {
    let mut client = cluster.client();
    wait_for("the group's leader", || {
        let (leader, _) = client.leader(group).ok()?;
        client.log(leader, group, PATIENCE).ok()?
    })
    .keep
}

fn drained(cluster: &TestCluster) -> Vec<NodeId> {
    cluster.client().current_layout().unwrap().nodes.iter().filter(|of| of.drained).map(|of| of.node).collect()
}

/// All nodes know each other's releases, as the first placement requires.
fn start(nodes: u64, groups: u64, shards: usize) -> TestCluster {
    let cluster = TestCluster::start(nodes, groups, shards);
    cluster.wait_whole();
    wait_for("all nodes", || cluster.client().current_layout().ok()?.nodes.iter().all(|of| of.up).then_some(()));
    cluster
}

#[test]
fn of_two_creates_the_loser_fails_and_changes_nothing() {
    let cluster = start(3, 2, 2);
    for (group, on, is_cut) in [(8, "", false), (9, "", true), (10, " --copies 2", false), (11, " --copies 2", true)] {
        let loser = Held::at(&cluster, &format!("group create --group {group} --keep window{on}"), is_create);
        cluster.run(&format!("group create --group {group} --keep until_trimmed{on}")).success();
        // The first is what a leader says that loses its leadership.
        let lost = if is_cut { loser.cut() } else { loser.fail(GroupError::Unknown) };
        lost.check_failure(&[&format!("group {group} exists already")]);
        assert!(lost.stderr.ends_with("choose another number\n"), "the outcome is certain: {}", lost.stderr);
        assert_eq!(keep_of(&cluster, group), Some(Retention::UntilTrimmed));
    }
}

#[test]
fn the_next_leader_knows_whose_create_took_effect() {
    let mut cluster = start(3, 1, 1);
    for (group, on) in [(8, ""), (9, " --copies 3")] {
        let mut winner =
            Held::at(&cluster, &format!("group create --group {group} --keep until_trimmed{on}"), is_create);
        winner.deliver();
        let (leader, _) = cluster.leader(catalog_group(0));
        cluster.kill(leader);
        winner.cut().success();
        assert_eq!(keep_of(&cluster, group), Some(Retention::UntilTrimmed));
        cluster.serve(leader);
        cluster.wait_whole();
        wait_for("all nodes", || cluster.client().current_layout().ok()?.nodes.iter().all(|of| of.up).then_some(()));
    }
}

#[test]
fn a_create_spares_what_was_done_to_its_number_since() {
    let cluster = start(1, 1, 1);
    let mut first = Held::at(&cluster, "group create --group 8", is_create);
    first.deliver();
    cluster.run("group drop --group 8").success();
    first.cut().success();
    assert_eq!(cluster.run("group list").success(), b"", "the retry does not bring the group back");

    let first = Held::at(&cluster, "group create --group 9 --keep window", is_keep);
    cluster.run("group drop --group 9").success();
    cluster.run("group create --group 9 --keep until_trimmed").success();
    first.release().check_failure(&["another group has its number"]);
    assert_eq!(keep_of(&cluster, 9), Some(Retention::UntilTrimmed));
}

#[test]
fn a_move_that_another_order_replaces_fails() {
    let cluster = start(3, 1, 1);
    cluster.run("group create --group 9 --nodes 1,2").success();
    let is_wait = |step| matches!(step, LogRequest::Layout { count: 1, .. });
    let is_order = |step| matches!(step, LogRequest::Place { .. });
    let first = Held::at(&cluster, "group place --group 9 --nodes 2,3", is_order).next(is_wait);
    cluster.run("group place --group 9 --nodes 1,3 --force").success();
    first.release().check_failure(&["a concurrent command has replaced this move", "nodes 1, 3"]);
}

#[test]
fn of_two_drains_that_exclude_each_other_one_succeeds() {
    let cluster = start(4, 2, 2);
    cluster.run("balance --copies 3").success();
    let second = Held::at(&cluster, "balance --drain 2", is_drain);
    // It has marked its node in one directory of two.
    let is_halfway =
        |step| matches!(step, LogRequest::Place { order: PlacementCommand::Drain { directory: 1, .. }, .. });
    let first = Held::at(&cluster, "balance --drain 1", is_halfway);
    second.release().check_failure(&["cannot move"]);
    assert_eq!(drained(&cluster), [1]);
    first.release().success();
    assert_eq!(drained(&cluster), [1]);
    let layout = cluster.client().current_layout().unwrap();
    assert!(layout.groups.iter().all(|of| !of.is_on(1) && of.nodes.len() == 3), "{layout:?}");
}

#[test]
fn two_drains_that_are_possible_together_both_succeed() {
    let cluster = start(4, 4, 1);
    cluster.run("balance --copies 2").success();
    let first = Held::at(&cluster, "balance --drain 1", is_move);
    cluster.run("balance --drain 2").success();
    first.release().success();
    assert_eq!(drained(&cluster), [1, 2]);
    assert_eq!(cluster.client().membership(catalog_group(0)).unwrap().voters, [3, 4]);
}

#[test]
fn a_drain_that_fails_takes_its_marks_back() {
    let mut cluster = start(5, 2, 2);
    (1..=2).for_each(|group| drop(cluster.run(&format!("group place --group {group} --nodes 1,2,3")).success()));
    cluster.run("balance --drain 4").success();
    let voters = |cluster: &TestCluster| cluster.client().membership(catalog_group(1)).unwrap().voters;
    let before = voters(&cluster);
    let swap = Held::at(&cluster, "balance --drain 3 --undrain 4", is_move);
    cluster.kill(4);
    cluster.kill(5);
    wait_for("the loss", || cluster.client().current_layout().ok()?.nodes[3..].iter().all(|of| !of.up).then_some(()));
    swap.release().check_failure(&["cannot be reached", "The same nodes are drained as before"]);
    assert_eq!(drained(&cluster), [4]);
    assert_eq!(voters(&cluster), before);
}
