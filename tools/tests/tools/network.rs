//! Network problems as an operator sees them: unreachable peers and stale addresses.

use std::io::Write;
use std::net::TcpListener;

use synod::config::hosts;
use synod_sim::free_addresses;
use synod_sim::relay::Relay;

use crate::cluster::TestCluster;
use crate::process::{check_refused, wait_for};

#[test]
fn the_log_says_which_peer_is_away_and_why_and_who_leads_instead() {
    let mut cluster = TestCluster::start(3, 20, 1);
    let groups = cluster.log_lines(1, &["groups have other leaders"]);
    assert!(groups.len() <= 1, "they are counted: {groups:?}");
    let address = cluster.client().cluster().members[2].address;
    cluster.kill(3);
    for node in [1, 2] {
        cluster.wait_log(node, "a peer is lost node=3");
        let lost = cluster.log_lines(node, &["a peer is lost"]);
        assert_eq!(lost.len(), 1, "{lost:?}");
        for words in ["refused", "ago", &address.to_string()] {
            assert!(lost[0].contains(words), "{} should say {words}", lost[0]);
        }
    }
    let leaderless = ["groups have other leaders", "node 1 leads"];
    wait_for("who leads instead", || (!cluster.log_lines(2, &leaderless).is_empty()).then_some(()));

    // Meanwhile another server listens there. It answers until it has accepted its last connection.
    let listener = TcpListener::bind(address).unwrap();
    for _ in 0..2 {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.write_all(&b"HTTP/1.1 400 Bad Request\r\n\r\n".repeat(4));
    }
    for node in [1, 2] {
        wait_for("the other reason", || (cluster.log_lines(node, &["a peer is lost"]).len() > 1).then_some(()));
    }
    drop(listener);

    cluster.serve(3);
    for node in [1, 2] {
        cluster.wait_log(node, "a peer is connected again node=3");
        let lines = cluster.log_lines(node, &["node=3"]);
        assert!(lines.len() <= 5, "a few lines are enough: {lines:?}");
    }
}

#[test]
fn status_names_the_nodes_that_a_new_cluster_waits_for() {
    let mut cluster = TestCluster::prepare(3, 2, 1, |_| ());
    let address = cluster.client().cluster().members[2].address.to_string();
    (1..=2).for_each(|node| cluster.serve(node));
    let waits = ["group 1 has no leader", "initial members", "waiting for node 3 (", &address, "refused"];
    let named = wait_for("the node that is missing", || {
        let status = cluster.status();
        let last = status.stderr.lines().last().unwrap_or_default().to_owned();
        waits.iter().all(|words| last.contains(words)).then_some(last)
    });
    assert!(!named.contains("node 1 (") && !named.contains("node 2 ("), "these two have met: {named}");
    cluster.serve(3);
    cluster.wait_leaders();

    // Later it needs only a majority, and says which nodes are down.
    [2, 3].into_iter().for_each(|node| cluster.stop(node));
    wait_for("who is down", || {
        let status = cluster.status();
        status.stderr.lines().last()?.contains("and node 2, node 3 do not answer").then_some(())
    });
}

#[test]
fn a_node_with_an_old_file_goes_on_when_the_others_have_moved() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, b"before\n").success();
    for stale in [3, 1] {
        (1..=3).for_each(|node| cluster.stop(node));
        let moved: Vec<u64> = (1..=3).filter(|node| *node != stale).collect();
        cluster.move_nodes(&moved);
        (1..=3).for_each(|node| cluster.serve(node));
        cluster.wait_whole();
        // For the next round, all nodes know all addresses.
        cluster.tell_addresses();
    }
    cluster.append_all(1, b"behind\n").success();
    cluster.check_tails(1, b"before\nbehind\n");
}

#[test]
fn a_node_may_listen_elsewhere_than_it_is_dialled() {
    let listen = free_addresses(1)[0];
    let mut cluster = TestCluster::prepare(3, 1, 1, |config| {
        config.listen = (config.node == 3).then_some(listen);
    });
    let address = cluster.client().cluster().members[2].address;
    // This is how a container's port is published.
    let _relay = Relay::start(address, listen);
    (1..=3).for_each(|node| cluster.serve(node));
    cluster.append_all(1, b"one\n").success();
    cluster.check_tails(1, b"one\n");

    let file = cluster.config_file(3);
    let good = std::fs::read_to_string(&file).unwrap();
    cluster.stop(3);
    std::fs::write(&file, good.replace(&listen.to_string(), "0.0.0.0:7003")).unwrap();
    check_refused(&file, &["allow_plaintext = true"]);
}

#[test]
fn who_cannot_have_its_address_is_told_of_another_to_listen_at() {
    let cluster = TestCluster::prepare(1, 1, 1, |config| {
        // No machine ever has this address.
        (config.members[0].address, config.allow_plaintext) = ("192.0.2.1:7001".parse().unwrap(), true);
    });
    check_refused(&cluster.config_file(1), &["not an address of this host", "`listen = \"0.0.0.0:7001\"`"]);
}

#[test]
fn addresses_may_name_hosts() {
    let mut cluster = TestCluster::prepare(3, 1, 1, |config| {
        for member in &mut config.members {
            member.address = hosts::parse(&format!("localhost:{}", member.address.port())).unwrap();
        }
    });
    for file in [cluster.cluster_file(), cluster.config_file(2)] {
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text.matches("\"localhost:").count(), 3, "{text}");
        std::fs::write(&file, text.replace("localhost", "LocalHost")).unwrap();
    }
    (1..=3).for_each(|node| cluster.serve(node));
    cluster.wait_leaders();
    cluster.append_all(1, b"one\n").success();
    cluster.check_tails(1, b"one\n");
    cluster.kill(3);
    // People read host names, so messages show those.
    let port = cluster.client().cluster().members[2].address.port();
    let named = format!("address=\"localhost:{port}\"");
    wait_for("a lost peer", || (!cluster.log_lines(1, &["a peer is lost node=3", &named]).is_empty()).then_some(()));
    assert!(cluster.status().stderr.contains(&format!("node 3 at localhost:{port}: ")));
}
