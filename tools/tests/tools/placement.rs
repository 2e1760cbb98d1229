//! Groups on chosen nodes, with real processes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use synod::client::Client;
use synod::config::new_cluster_id;
use synod::{Config, Entries, GroupId, NodeId};

use crate::cluster::TestCluster;
use crate::kv::Stop;
use crate::process::{PATIENCE, Running, arg, run, wait_for};
use crate::repair::{serve, write_new};
use crate::shards::set_shards;

fn text(cluster: &TestCluster, command: &str) -> String {
    String::from_utf8(cluster.run(command).success()).unwrap()
}

/// Which of these nodes report a replica of each group.
fn holders(cluster: &TestCluster, nodes: &[NodeId]) -> BTreeMap<GroupId, Vec<NodeId>> {
    let (mut client, mut holders) = (cluster.client(), BTreeMap::<_, Vec<_>>::new());
    for node in nodes {
        client
            .info(*node, PATIENCE)
            .unwrap()
            .groups
            .iter()
            .for_each(|of| holders.entry(of.group).or_default().push(*node));
    }
    holders
}

fn wait_on(cluster: &TestCluster, group: GroupId, nodes: &[NodeId]) {
    let now = || holders(cluster, &cluster.nodes()).remove(&group).unwrap_or_default();
    wait_for(&format!("group {group} on {nodes:?}"), || (now() == nodes).then_some(()));
}

/// Appends 1, 2, 3 and so on to each group, and returns the last number.
fn count_up(mut client: Client, groups: &[GroupId], stop: &AtomicBool, commits: &AtomicU64) -> u64 {
    let sessions: Vec<u64> = groups.iter().map(|group| client.open_session(*group).unwrap()).collect();
    let mut last = 0_u64;
    while !stop.load(Ordering::SeqCst) {
        last += 1;
        for (group, session) in groups.iter().zip(&sessions) {
            client.append(*group, *session, last, &Entries::one(&last.to_le_bytes()).unwrap()).unwrap();
            commits.fetch_add(1, Ordering::SeqCst);
        }
    }
    last
}

#[test]
fn nine_nodes_are_drained_replaced_and_joined_under_load() {
    let zone = |config: &mut Config| config.zone = Some(format!("z{}", config.node % 3));
    let mut cluster = TestCluster::start_with(3, 300, 2, zone);
    let smaller = |config: &mut Config| {
        zone(config);
        (config.shards, config.first_shards) = (1, Some(2));
    };
    (4..=9).for_each(|node| cluster.join(node, smaller));
    let (groups, stop, commits) = (Vec::from_iter(1..=300), AtomicBool::new(false), AtomicU64::new(0));
    let last = std::thread::scope(|scope| {
        let (stops, client) = (Stop(&stop), cluster.client());
        let load = scope.spawn(|| count_up(client, &groups, &stop, &commits));
        wait_for("entries in all groups", || (commits.load(Ordering::SeqCst) > 300).then_some(()));
        text(&cluster, "balance --at-once 64");
        text(&cluster, "balance --at-once 64 --drain 2");
        cluster.stop(2);
        cluster.kill(7);
        assert!(cluster.run("status").stderr.contains("groups that lack copies"));
        std::fs::remove_dir_all(cluster.node_dir(7)).unwrap();
        run(&["init", "--replace", "--config", arg(&cluster.config_file(7))]).success();
        cluster.serve(7);
        wait_for("the votes of node 7", || (!cluster.run("status").stderr.contains("lack copies")).then_some(()));
        (10..=11).for_each(|node| cluster.join(node, zone));
        text(&cluster, "balance --at-once 64");
        drop(stops);
        load.join().unwrap()
    });
    let nodes = [1, 3, 4, 5, 6, 7, 8, 9, 10, 11];
    let all =
        wait_for("three copies", || Some(holders(&cluster, &nodes)).filter(|all| all.values().all(|of| of.len() == 3)));
    let held = nodes.map(|node| all.values().filter(|of| of.contains(&node)).count());
    assert_eq!(held, nodes.map(|node| if node % 3 == 1 { 75 } else { 100 }));
    let mut client = cluster.client();
    for (group, nodes) in all {
        assert_eq!(nodes.iter().map(|node| 1 << (node % 3)).sum::<u64>(), 7, "one copy in each zone");
        for node in nodes {
            let mut log = Vec::new();
            while (log.len() as u64) < last {
                let read = client.read(node, group, log.len() as u64 + 1, PATIENCE).unwrap();
                assert!(!read.entries.is_empty(), "node {node} lacks entries of group {group}");
                log.extend(read.entries.iter().map(|entry| u64::from_le_bytes(entry.try_into().unwrap())));
            }
            assert_eq!(log, Vec::from_iter(1..=last), "group {group} on node {node}");
        }
    }
}

#[test]
fn commands_and_readers_follow_a_group() {
    let cluster = TestCluster::start(4, 2, 2);
    cluster.wait_whole();
    assert_eq!(text(&cluster, "group create --group 9 --nodes 1,2"), "group 9 is on nodes 1, 2\n");
    cluster.append_all(9, b"one\n").success();
    assert_eq!(text(&cluster, "tail --group 9 --reader billing --advance unconfirmed --until-end"), "one\n");
    let only_first = cluster.write_false_file(|file| file.members.truncate(1));
    let mut tail = Running::start(&["tail", "--cluster", arg(&only_first), "--group", "9"]);
    tail.wait_stdout("one\n");
    text(&cluster, "group place --group 9 --nodes 3,4");
    wait_on(&cluster, 9, &[3, 4]);
    cluster.append_all(9, b"two\n").success();
    tail.wait_stdout("one\ntwo\n");
    assert_eq!(text(&cluster, "tail --group 9 --reader billing --advance unconfirmed --until-end"), "two\n");
    assert!(run(&["export", "--cluster", arg(&only_first), "--group", "9", "--out", "-"]).stderr.contains("2 entries"));
    cluster.run("tail --group 9 --node 1").check_failure(&["it is on nodes 3, 4"]);
    for (change, nodes) in [
        ("add --node 1", &[1, 3, 4][..]),
        ("replace --node 3 --with 2", &[1, 2, 4]),
        ("remove --node 4 --fewer-copies", &[1, 2]),
    ] {
        wait_for(change, || cluster.run(&format!("member {change} --group 9")).status.success().then_some(()));
        wait_on(&cluster, 9, nodes);
    }
    assert_eq!(text(&cluster, "read --group 9"), "one\ntwo\n");
    text(&cluster, "group create --group 11 --nodes 3,4 --phase-2 2");
    wait_on(&cluster, 11, &[3, 4]);
    cluster.run("group place --group 11 --copies 1").check_failure(&["at least 2 copies"]);
    text(&cluster, "group place --group 1 --copies 1");
    for group in [1, 9] {
        text(&cluster, &format!("group drop --group {group}"));
        wait_on(&cluster, group, &[]);
    }
    cluster.wait_whole();
}

#[test]
fn a_placed_group_survives_other_shards_and_a_repair() {
    let mut cluster = TestCluster::start(3, 4, 2);
    text(&cluster, "group create --group 6");
    for group in [2, 6] {
        cluster.append_all(group, b"one\n").success();
        text(&cluster, &format!("group move --group {group} --to-shard 1"));
        wait_for("the other shard", || {
            cluster.client().group_info(3, group, PATIENCE).ok()?.filter(|of| of.shard == 1)
        });
        for nodes in ["1,2", "2,3"] {
            text(&cluster, &format!("group place --group {group} --nodes {nodes}"));
        }
        wait_on(&cluster, group, &[2, 3]);
    }
    for shards in [2, 3, 1, 3] {
        for node in cluster.nodes() {
            cluster.kill(node);
            let config = Config { shards, first_shards: Some(2), ..Config::read(&cluster.config_file(node)).unwrap() };
            std::fs::write(cluster.config_file(node), toml::to_string(&config).unwrap()).unwrap();
        }
        cluster.nodes().into_iter().for_each(|node| cluster.serve(node));
        cluster.wait_whole();
        for group in [2, 6] {
            wait_on(&cluster, group, &[2, 3]);
            cluster.check_tails_at(&[2, 3], group, b"one\n");
        }
    }
    cluster.nodes().into_iter().for_each(|node| cluster.kill(node));
    let (old, new) = (cluster.config_file(3), write_new(&cluster, 3, new_cluster_id()));
    run(&["repair", "--config", arg(&old), "--into", arg(&new), "--accept-data-loss", "--yes"]).success();
    let _node = serve(&new);
    std::fs::write(cluster.cluster_file(), toml::to_string(&Config::read(&new).unwrap().cluster()).unwrap()).unwrap();
    for group in [2, 6] {
        cluster.append_all(group, b"two\n").success();
        cluster.check_tails_at(&[3], group, b"one\ntwo\n");
    }
}

#[test]
fn a_repair_does_not_need_the_wal_of_a_shard_without_groups() {
    let mut cluster = TestCluster::start(2, 1, 1);
    cluster.append_all(1, b"one\n").success();
    cluster.stop(1);
    let config = Config { shards: 3, first_shards: Some(1), ..Config::read(&cluster.config_file(1)).unwrap() };
    std::fs::write(cluster.config_file(1), toml::to_string(&config).unwrap()).unwrap();
    cluster.serve(1);
    cluster.wait_whole();
    cluster.nodes().into_iter().for_each(|node| cluster.kill(node));
    let (old, new) = (cluster.config_file(1), write_new(&cluster, 1, new_cluster_id()));
    std::fs::remove_dir_all(config.dir.join("era-1/shard-2")).unwrap();
    run(&["repair", "--config", arg(&old), "--into", arg(&new), "--accept-data-loss", "--yes"]).success();
    let _node = serve(&new);
    std::fs::write(cluster.cluster_file(), toml::to_string(&Config::read(&new).unwrap().cluster()).unwrap()).unwrap();
    cluster.check_tails_at(&[1], 1, b"one\n");
}

#[test]
fn a_larger_node_takes_and_gives_up_groups() {
    let mut cluster = TestCluster::start(2, 4, 2);
    cluster.join(3, |config| (config.shards, config.first_shards) = (3, Some(2)));
    cluster.wait_whole();
    text(&cluster, "group create --group 6 --nodes 1,2");
    cluster.append_all(6, b"one\n").success();
    text(&cluster, "group place --group 6 --nodes 2,3");
    cluster.check_tails_at(&[2, 3], 6, b"one\n");
    cluster.stop(3);
    wait_for("the order", || cluster.run("group place --group 2 --nodes 1,2").status.success().then_some(()));
    cluster.serve(3);
    wait_on(&cluster, 2, &[1, 2]);
    cluster.stop(3);
    set_shards(&cluster, 3, 1);
    cluster.serve(3);
    cluster.append_all(2, b"two\n").success();
    wait_for("the move", || cluster.run("group place --group 2 --nodes 2,3").status.success().then_some(()));
    cluster.check_tails_at(&[2, 3], 2, b"two\n");
    cluster.check_tails_at(&[2, 3], 6, b"one\n");
}

#[test]
fn a_running_balancer_fills_a_new_node_and_a_dead_one_is_given_up() {
    let mut cluster = TestCluster::start_with(3, 8, 1, |config| config.balance_seconds = 1);
    cluster.wait_whole();
    text(&cluster, "group place --group 8 --nodes 1,2,3");
    assert!(text(&cluster, "balance --copies 3 --dry-run").ends_with("groups that would move: 7\n"));
    text(&cluster, "balance --copies 3");
    cluster.run("balance --drain 3").check_failure(&["groups 1, 2, 3, 4, 5, 6, 7, 8 cannot move", "add a node"]);
    cluster.join(4, |_| ());
    let even =
        |all: &BTreeMap<_, Vec<_>>| (1..=4).all(|node| all.values().filter(|of| of.contains(&node)).count() == 6);
    assert_eq!(wait_for("even nodes", || Some(holders(&cluster, &[1, 2, 3, 4])).filter(even))[&8], [1, 2, 3]);
    cluster.kill(1);
    let status = String::from_utf8(cluster.run("status --placement").stdout).unwrap();
    assert!(status.lines().next().unwrap().contains("has 2 of 3 copies"), "{status}");
    text(&cluster, "balance --drain 1");
    assert!(holders(&cluster, &[2, 3, 4]).values().all(|of| *of == [2, 3, 4]));
}

#[test]
fn placed_groups_use_the_shards_that_a_cluster_gains() {
    let mut cluster = TestCluster::start(3, 1, 1);
    (2..=6).for_each(|group| drop(text(&cluster, &format!("group create --group {group} --nodes 1,2"))));
    for group in 1..=6 {
        cluster.append_all(group, b"one\n").success();
        text(&cluster, &format!("tail --group {group} --reader billing --advance unconfirmed --until-end"));
        text(&cluster, &format!("group place --group {group} --nodes 1,2"));
    }
    for (shards, nodes) in [(3, [2, 3]), (3, [1, 3]), (2, [1, 2])] {
        for node in cluster.nodes() {
            cluster.stop(node);
            set_shards(&cluster, node, shards);
            cluster.serve(node);
        }
        cluster.wait_whole();
        text(&cluster, "balance");
        for group in 1..=6 {
            text(&cluster, &format!("group place --group {group} --nodes {},{}", nodes[0], nodes[1]));
            wait_on(&cluster, group, &nodes);
            cluster.check_tails_at(&nodes, group, b"one\n");
            assert_eq!(
                text(&cluster, &format!("tail --group {group} --reader billing --advance unconfirmed --until-end")),
                ""
            );
        }
        for node in nodes {
            let mut counts = vec![0; shards];
            cluster.client().info(node, PATIENCE).unwrap().groups.iter().for_each(|of| counts[of.shard as usize] += 1);
            assert_eq!(counts, vec![6 / shards; shards]);
        }
    }
    cluster.run("group move --group 1 --to-shard 0").check_failure(&["only if it is a dynamic group"]);
    wait_for("a voter", || cluster.run("member add --node 3 --group 1").status.success().then_some(()));
    wait_on(&cluster, 1, &[1, 2, 3]);
}
