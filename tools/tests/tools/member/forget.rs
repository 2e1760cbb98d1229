//! A node leaves the cluster permanently.

use synod::admin::MembershipChange;
use synod::client::log_requests::{AdminRequest, LogRequest};
use synod::config::MetricsConfig;
use synod::{Config, NodeId};
use synod_sim::{free_addresses, http_get};

use crate::cluster::TestCluster;
use crate::group::interceptor::Held;
use crate::process::{PATIENCE, wait_for};

fn text(cluster: &TestCluster, command: &str) -> String {
    String::from_utf8(cluster.run(command).success()).unwrap()
}

fn peers(cluster: &TestCluster, node: NodeId) -> Vec<NodeId> {
    cluster.client().peers(node, PATIENCE).unwrap().iter().map(|peer| peer.node).collect()
}

/// How many threads of a node dial another.
fn dialers(cluster: &TestCluster, node: NodeId, of: NodeId) -> usize {
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.pid(node))).unwrap().flatten();
    let names = threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("comm")).ok());
    names.filter(|name| name.trim() == format!("synod-dial-{of}")).count()
}

#[test]
fn a_forgotten_node_is_missed_by_nobody() {
    let metrics = free_addresses(4);
    let mut cluster = TestCluster::start_with(4, 2, 2, |config| {
        config.metrics = Some(MetricsConfig::new(metrics[config.node as usize - 1]));
    });
    text(&cluster, "group create --group 9");
    cluster.wait_whole();
    let forget = |cluster: &TestCluster| cluster.run("member forget --node 4");
    forget(&cluster).check_failure(&[
        "node 4 cannot be forgotten",
        "groups 1, 2, 9",
        "directories 0, 1",
        "member remove",
    ]);
    for voters in ["--group 1", "--group 2", "--directory 0", "--directory 1"] {
        text(&cluster, &format!("member remove {voters} --node 4"));
    }
    forget(&cluster).check_failure(&["it votes in group 9 ("]);
    text(&cluster, "member remove --group 9 --node 4 --fewer-copies");
    cluster.run("member forget --node 7").check_failure(&["no node 7"]);
    assert_eq!((peers(&cluster, 1), dialers(&cluster, 1, 4)), (vec![2, 3, 4], 1));

    cluster.kill(3);
    let said = String::from_utf8(forget(&cluster).success()).unwrap();
    assert!(said.starts_with("node 3 has not confirmed") && said.contains("node 4 is forgotten"), "{said}");
    assert_eq!([1, 2].map(|node| peers(&cluster, node)), [[2, 3], [1, 3]]);
    wait_for("the end of its connections", || {
        let peers = cluster.client().peers(4, PATIENCE).ok()?;
        peers.iter().all(|peer| peer.away.is_some()).then_some(())
    });
    cluster.wait_log(4, "the cluster has forgotten node 4");
    cluster.kill(4);
    cluster.serve(3);
    wait_for("node 3 to hear of it", || (peers(&cluster, 3) == [1, 2]).then_some(()));

    // All configs and the cluster file still name it.
    for is_restarted in [false, true] {
        for node in 1..=3 {
            if is_restarted {
                cluster.kill(node);
                cluster.serve(node);
            }
            assert!(!peers(&cluster, node).contains(&4));
            wait_for("the end of the dialer", || (dialers(&cluster, node, 4) == 0).then_some(()));
            let (_, page) = wait_for("metrics", || http_get(metrics[node as usize - 1], "/metrics", "*/*"));
            assert!(page.contains("synod_peer_connected{") && !page.contains("peer=\"4\""), "{page}");
        }
        cluster.wait_whole();
        let status = cluster.run("status --json");
        let json: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
        assert_eq!(
            (json["nodes"].as_array().unwrap().len(), json["problems"].to_string().contains("node 4")),
            (3, false)
        );
        cluster.append_all(9, b"entry\n").success();
        let shown = text(&cluster, "member show --group 9");
        assert!(shown.contains("voters 1, 2, 3, learners none") && shown.ends_with("node 4 is forgotten\n"), "{shown}");
    }
    assert!(text(&cluster, "member forget --node 4").contains("node 4 is forgotten"), "it can be repeated");
    // The first placement does not wait for it either.
    wait_for("a placed group", || cluster.run("group create --group 10 --copies 2").status.success().then_some(()));

    let address = Config::read(&cluster.config_file(1)).unwrap().members[3].address;
    cluster.run(&format!("member introduce --node 4 --address {address}")).check_failure(&["was forgotten"]);
    cluster.run("member add --group 1 --node 4").check_failure(&["no node 4"]);
    text(&cluster, &format!("member introduce --node 5 --address {address}"));
}

#[test]
fn an_introduced_node_is_forgotten_once_it_is_drained() {
    let mut cluster = TestCluster::start(2, 1, 1);
    (3..=4).for_each(|node| cluster.join(node, |_| ()));
    text(&cluster, "group create --group 9 --nodes 1,3");
    cluster.append_all(9, b"one\n").success();
    cluster.run("member forget --node 3").check_failure(&["it has a replica of group 9", "--drain 3"]);
    text(&cluster, "balance --drain 3");
    cluster.kill(3);
    text(&cluster, "member forget --node 3");
    // New replicas, on nodes that have run all along and on one that joins later.
    cluster.join(5, |_| ());
    text(&cluster, "group create --group 10");
    text(&cluster, "group place --group 9 --nodes 4,5");
    cluster.check_tails_at(&[4, 5], 9, b"one\n");
    let mut client = cluster.client();
    assert_eq!(client.current_layout().unwrap().nodes.iter().map(|of| of.node).collect::<Vec<_>>(), [1, 2, 4, 5]);
    for node in [1, 2, 4, 5] {
        assert_eq!(client.forgotten(node, PATIENCE).unwrap(), [3]);
        assert!(client.registered_nodes(node, PATIENCE).unwrap().iter().all(|of| of.node != 3));
    }
}

#[test]
fn a_node_gets_no_vote_while_it_is_being_forgotten() {
    let cluster = TestCluster::start(3, 1, 1);
    for voters in ["--group 1", "--directory 0"] {
        text(&cluster, &format!("member remove {voters} --node 3"));
    }
    let is_fence = |step| matches!(step, LogRequest::Admin { request: AdminRequest::Fence { .. }, .. });
    let forget = Held::at(&cluster, "member forget --node 3", is_fence);
    text(&cluster, "member add --group 1 --node 3");
    forget.release().check_failure(&["it votes in group 1"]);
    // The command has lifted its fences.
    let mut client = cluster.client();
    let version = client.membership(1).unwrap().version;
    client.change_membership(1, version, MembershipChange::Remove(3)).unwrap();
    text(&cluster, "member add --group 1 --node 3 --timeout 15");
    text(&cluster, "member remove --group 1 --node 3");

    let is_last = |step| matches!(step, LogRequest::Admin { request: AdminRequest::Forget { .. }, .. });
    let forget = Held::at(&cluster, "member forget --node 3", is_last);
    cluster.run("member add --group 1 --node 3 --timeout 1").check_failure(&["nothing was changed"]);
    cluster.run("group create --group 9 --nodes 3").check_failure(&["node 3 cannot be reached"]);
    forget.release().success();
    assert_eq!(client.membership(1).unwrap().voters, [1, 2]);
}
