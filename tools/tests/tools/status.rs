//! What `synod status` says besides its table of groups, and that `--wait`, `ok`, `/readyz` and the status page keep their
//! promises.

use std::net::Ipv4Addr;

use serde_json::Value;
use synod::client::protocol::Request;
use synod::config::{LoneWrite, MetricsConfig, Retention};
use synod::{Config, Entries, NodeId};
use synod_sim::relay::Relay;
use synod_sim::small_disk::SmallDisk;
use synod_sim::{free_addresses, http_get};

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, arg, output, temporary, wait_for};

#[test]
fn nodes_that_spin_or_write_in_another_way_commit_and_say_how_they_write() {
    let cluster = TestCluster::start_with(3, 1, 1, |config| {
        config.lone_write = if config.node == 1 { LoneWrite::Blocking } else { LoneWrite::Ring };
        config.spin_us = 200;
    });
    cluster.append_all(1, b"one\ntwo\n").success();
    cluster.check_tails(1, b"one\ntwo\n");
    cluster.wait_whole();
    let table = output(&["status", "--nodes", "--cluster", arg(&cluster.cluster_file())]);
    let lines: Vec<&str> = table.lines().collect();
    assert!(
        lines[1].contains("blocking, ") && lines[2].contains("writer thread") && lines[2].contains(" portable 1:"),
        "{table}"
    );
    assert!(!crate::seccomp::has_uring() || lines[3].contains("ring, ") && lines[3].contains(" uring "), "{table}");
}

#[test]
fn json_has_the_keys_of_its_page_and_a_watch_follows_the_cluster() {
    let mut cluster = TestCluster::start(1, 1, 1);
    cluster.append_all(1, b"one\ntwo\n").success();
    let file = cluster.cluster_file();
    let told: Value = serde_json::from_str(&output(&["status", "--json", "--cluster", arg(&file)])).unwrap();
    assert_eq!(told["groups"][0]["leader"], 1);
    assert_eq!(told["groups"][0]["replicas"][0]["next_index"], 3);
    let page = include_str!("../../README.md").split("```").find_map(|block| block.strip_prefix("json"));
    let shown: Value = serde_json::from_str(page.unwrap()).unwrap();
    for path in ["", "/nodes/0", "/groups/0", "/groups/0/replicas/0"] {
        let [told, shown] =
            [&told, &shown].map(|all| all.pointer(path).unwrap().as_object().unwrap().keys().collect::<Vec<_>>());
        assert_eq!(told, shown);
    }
    let mut watch = Running::start(&["status", "--json", "--watch", "1", "--cluster", arg(&file)]);
    watch.wait_stdout("\"ok\":true");
    cluster.kill(1);
    watch.wait_stdout("\"ok\":false,\"problems\":[\"group 1 has no leader");
}

fn json(cluster: &TestCluster) -> Value {
    serde_json::from_slice(&cluster.run("status --json").stdout).unwrap()
}

/// Waits until `status --wait` fails with these words. `ok` must agree.
fn check_cannot_stop(cluster: &TestCluster, words: &str) {
    wait_for(words, || {
        let status = cluster.run("status --wait 0");
        (status.status.code() == Some(1) && status.stderr.lines().last()?.contains(words)).then_some(())
    });
    let told = json(cluster);
    assert!(told["ok"] == false && told["can_stop_any_node"] == false, "{told}");
}

fn check_can_stop(cluster: &TestCluster) {
    cluster.wait_whole();
    wait_for("ok", || Some(json(cluster)).filter(|told| told["ok"] == true && told["can_stop_any_node"] == true));
}

fn with_metrics(config: &mut Config) {
    config.metrics = Some(MetricsConfig::new(free_addresses(1)[0]));
}

fn wait_page(cluster: &TestCluster, node: NodeId, path: &str, status: u16, words: &str) {
    let address = Config::read(&cluster.config_file(node)).unwrap().metrics.unwrap().listen;
    wait_for(&format!("{path} of node {node}: {status} {words}"), || {
        http_get(address, path, "*/*").filter(|(told, text)| *told == status && text.contains(words))
    });
}

/// A change of voters may have to wait for the election after the previous one.
fn member(cluster: &TestCluster, change: &str) {
    wait_for(change, || cluster.run(&format!("member {change}")).status.success().then_some(()));
}

#[test]
fn no_node_can_be_stopped_while_a_group_or_directory_needs_all_its_voters() {
    let cluster = TestCluster::start_with(3, 2, 2, with_metrics);
    check_can_stop(&cluster);
    wait_page(&cluster, 1, "/", 200, "All is well");
    for (flag, name) in [("--group 2", "group 2"), ("--directory 1", "directory 1")] {
        member(&cluster, &format!("remove --node 3 {flag}"));
        check_cannot_stop(&cluster, &format!("{name} has too few voters to tolerate a failure: give node 3 a vote"));
        wait_page(&cluster, 1, "/", 200, &format!("{name} needs each of its voters"));
        wait_page(&cluster, 1, "/metrics", 200, "synod_groups_at_risk 1");
        wait_page(&cluster, 1, "/readyz", 200, "ok");
        member(&cluster, &format!("add --node 3 {flag}"));
        for (phase_2, to) in [(3, "commit"), (1, "elect a leader")] {
            member(&cluster, &format!("quorum --phase-2 {phase_2} {flag}"));
            check_cannot_stop(&cluster, &format!("{name} needs all its 3 voters to {to}"));
        }
        member(&cluster, &format!("quorum --phase-2 2 {flag}"));
        check_can_stop(&cluster);
    }
    wait_page(&cluster, 1, "/metrics", 200, "synod_groups_at_risk 0");
}

#[test]
fn voters_count_whether_the_cluster_file_has_them_or_not() {
    let mut cluster = TestCluster::start_with(3, 1, 1, with_metrics);
    cluster.wait_whole();
    cluster.run("group place --group 1 --nodes 1,2,3").success();
    cluster.run("group create --group 5").success();
    let leave_out = |cluster: &TestCluster, nodes: usize| {
        let file = cluster.write_false_file(|file| file.members.truncate(nodes));
        std::fs::rename(file, cluster.cluster_file()).unwrap();
    };
    leave_out(&cluster, 2);
    check_can_stop(&cluster);
    cluster.kill(3);
    check_cannot_stop(&cluster, "node 3 does not answer");
    cluster.serve(3);

    cluster.run("group place --group 1 --nodes 1").success();
    cluster.wait_whole();
    cluster.kill(3);
    check_cannot_stop(&cluster, "node 3 votes in group 5, but is not in the cluster file");
    wait_page(&cluster, 1, "/", 200, "has 2 of its 3 voters available");

    // The only group that is left is served, and the directory has lost its quorum.
    cluster.run("group drop --group 5").success();
    cluster.kill(2);
    leave_out(&cluster, 1);
    check_cannot_stop(&cluster, "node 2 votes in directory 0");
    wait_page(&cluster, 1, "/", 200, "directory 0 has no leader");
    wait_page(&cluster, 1, "/readyz", 200, "ok");
    cluster.append_all(1, b"one\n").success();
}

#[test]
fn few_copies_on_purpose_pass_with_a_line_and_only_while_they_are_up() {
    let mut two = TestCluster::start(2, 1, 1);
    two.join(3, |_| ());
    let waited = two.run("status --wait 50");
    assert!(waited.stderr.contains("group 1 and directory 0 were given only one or two copies"), "{}", waited.stderr);
    waited.success();
    let told = wait_for("ok", || Some(json(&two)).filter(|told| told["ok"] == true));
    assert!(told["can_stop_any_node"] == false && told["notes"][0].is_string(), "{told}");
    two.kill(2);
    assert!(!two.run("status --wait 0").status.success());
    let placement = String::from_utf8_lossy(two.run("status --placement").stdout.as_ref()).into_owned();
    let is_listed = |line: &str| line.split_whitespace().eq(["2", "-", "down", "1", "0", "1"]);
    assert!(placement.lines().any(is_listed), "a node that is down still has its replicas: {placement}");

    let three = TestCluster::start(3, 1, 1);
    three.wait_whole();
    three.run("group create --group 7 --copies 2").success();
    let waited = three.run("status --wait 50");
    assert!(waited.stderr.contains("group 7 was given only one or two copies"), "{}", waited.stderr);
    waited.success();
}

#[test]
fn a_witness_counts_as_a_voter_and_takes_no_clients() {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| {
        with_metrics(config);
        config.witnesses = vec![3];
    });
    check_can_stop(&cluster);
    wait_page(&cluster, 3, "/readyz", 200, "ok");
    for path in ["/readyz?write", "/readyz?read"] {
        wait_page(&cluster, 1, path, 200, "ok");
        wait_page(&cluster, 3, path, 503, "witness");
    }
    wait_page(&cluster, 3, "/", 200, "All is well");
    cluster.kill(3);
    check_cannot_stop(&cluster, "node 3 does not answer");
    wait_page(&cluster, 1, "/metrics", 200, "synod_groups_at_risk 2");
}

#[test]
fn no_node_can_be_stopped_while_two_followers_do_not_hear_each_other() {
    let mut cluster = TestCluster::prepare(3, 1, 1, |config| config.preferred_leader = Some(1));
    let relays = [(2, 3), (3, 2)].map(|(node, peer): (NodeId, usize)| {
        let mut config = Config::read(&cluster.config_file(node)).unwrap();
        let address = &mut config.members[peer - 1].address;
        let relay = Relay::start((Ipv4Addr::LOCALHOST, 0).into(), *address);
        *address = relay.address();
        std::fs::write(cluster.config_file(node), toml::to_string(&config).unwrap()).unwrap();
        relay
    });
    (1..=3).for_each(|node| cluster.serve(node));
    check_can_stop(&cluster);
    relays.iter().for_each(|relay| relay.stand_still(true));
    check_cannot_stop(&cluster, "no node can be stopped yet: node 2 ");
    relays.iter().for_each(|relay| relay.stand_still(false));
    check_can_stop(&cluster);
}

/// Appends to group 1 until `node` has no room for it.
fn fill(cluster: &TestCluster, node: NodeId) {
    let (mut client, entry) = (cluster.client(), Entries::one(&[7; 500_000]).unwrap());
    wait_for("a full log", || {
        // Near the limit, a refusal may last only until the node next measures its log.
        if let Some((_, seconds)) = client.log(node, 1, PATIENCE).ok()??.refuses {
            return (seconds > 0).then_some(());
        }
        let (leader, _) = client.leader(1).ok()?;
        client.call(leader, &Request::Append { group: 1, session: None, entries: entry.clone() }, PATIENCE).ok()?;
        None
    });
}

#[test]
fn a_full_log_serves_only_readers_and_no_node_can_be_stopped() {
    let cluster = TestCluster::start_with(3, 1, 1, |config| {
        with_metrics(config);
        (config.keep, config.segment_mib, config.retain_mib) = (Retention::UntilTrimmed, 4, 4);
        config.wal_mib_max = if config.node == 1 { 24 } else { 400 };
    });
    let lead = |node| {
        let transfer = format!("transfer --group 1 --to {node}");
        wait_for(&transfer, || cluster.run(&transfer).status.success().then_some(()));
    };
    lead(2);
    fill(&cluster, 1);
    check_cannot_stop(&cluster, "node 1 has no room for proposals of group 1");
    wait_page(&cluster, 1, "/readyz?write", 503, "wal_mib_max");
    wait_page(&cluster, 1, "/readyz", 200, "ok");
    wait_page(&cluster, 1, "/metrics", 200, "synod_groups_refusing_writes 1");
    wait_page(&cluster, 1, "/", 200, "refuses proposals");
    wait_page(&cluster, 2, "/readyz?write", 200, "ok");
    let told = json(&cluster);
    assert!(told["nodes"][0]["ready"] == false && told["nodes"][0]["ready_for_reads"] == true, "{told}");

    // Node 2 has room, but its clients would be sent on to a leader that has none.
    lead(1);
    wait_page(&cluster, 2, "/readyz?write", 503, "their leader is out of space");
    wait_page(&cluster, 2, "/readyz?read", 200, "ok");

    cluster.run(&format!("trim --node 1 --group 1 --before {}", cluster.leader(1).1 - 1)).success();
    check_can_stop(&cluster);
    (1..=3).for_each(|node| wait_page(&cluster, node, "/readyz?write", 200, "ok"));
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_serves_only_readers_and_takes_no_import() {
    let mount = temporary();
    let disk = SmallDisk::tmpfs(mount.path().to_owned(), 40);
    let cluster = TestCluster::start_with(1, 2, 1, |config| {
        with_metrics(config);
        (config.dir, config.keep, config.segment_mib) = (disk.path().join("node"), Retention::UntilTrimmed, 4);
    });
    disk.fill(0).unwrap();
    fill(&cluster, 1);
    check_cannot_stop(&cluster, "node 1 has no room for proposals of group 1");
    wait_page(&cluster, 1, "/readyz?write", 503, "the disk is full");
    wait_page(&cluster, 1, "/readyz", 200, "ok");
    disk.free().unwrap();
    cluster.wait_whole();
    wait_page(&cluster, 1, "/readyz", 200, "ok");

    cluster.append_all(1, &[7; 500_000]).success();
    let file = cluster.cluster_file().with_file_name("export");
    cluster.run(&format!("export --group 1 --out {}", arg(&file))).success();
    disk.fill(0).unwrap();
    cluster.run(&format!("import --group 2 {}", arg(&file))).check_failure(&["disk of node 1", "nothing was appended"]);
}
