//! A cluster gains shards, nodes and zones.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use synod::admin::catalog_group;
use synod::config::{Retention, new_cluster_id};
use synod::{Config, Entries, GroupId, Node, NodeId};

use crate::cluster::{TestCluster, members};
use crate::kv::Stop;
use crate::process::{PATIENCE, Running, SYNOD, arg, check_refused, wait_for};
use crate::shards::set_shards;

fn text(cluster: &TestCluster, command: &str) -> String {
    String::from_utf8(cluster.run(command).success()).unwrap()
}

fn restart_with(cluster: &mut TestCluster, node: NodeId, shards: usize) {
    cluster.stop(node);
    set_shards(cluster, node, shards);
    cluster.serve(node);
}

fn shard_of(cluster: &TestCluster, node: NodeId, group: GroupId) -> Option<u32> {
    let groups = cluster.client().info(node, PATIENCE).ok()?.groups;
    groups.iter().find(|info| info.group == group).map(|info| info.shard)
}

#[test]
fn migrated_groups_stay_spread_when_one_node_gains_shards() {
    let mut cluster = TestCluster::start(3, 1, 1);
    let groups = [11, 12, 13, 14];
    for group in groups {
        text(&cluster, &format!("group create --group {group} --copies 3"));
    }
    text(&cluster, "balance");
    for node in cluster.nodes() {
        restart_with(&mut cluster, node, 4);
    }
    cluster.wait_whole();
    let plan = text(&cluster, "balance --dry-run");
    let migrations = plan.matches("goes to shard").count();
    assert!(migrations > 0 && plan.ends_with(&format!("would move: {migrations}\n")), "{plan}");
    assert!(text(&cluster, "balance").ends_with(&format!("have moved: {migrations}\n")));
    let spread = groups.map(|group| shard_of(&cluster, 2, group));

    restart_with(&mut cluster, 1, 8);
    // Every commit now needs node 1.
    cluster.wait_whole();
    cluster.stop(3);
    for group in groups {
        cluster.append_all(group, b"one\n").success();
        cluster.check_tails_at(&[1, 2], group, b"one\n");
    }
    for node in [1, 2] {
        assert_eq!(groups.map(|group| shard_of(&cluster, node, group)), spread, "node {node}");
    }
}

#[test]
fn a_migrated_group_keeps_its_shard_when_it_is_first_placed() {
    let mut cluster = TestCluster::start(4, 1, 2);
    text(&cluster, "group create --group 10");
    cluster.append_all(10, b"one\n").success();
    text(&cluster, "group move --group 10 --to-shard 1");
    wait_for("the migration", || (1..=4).all(|node| shard_of(&cluster, node, 10) == Some(1)).then_some(()));
    text(&cluster, "group place --group 10 --nodes 2,3,4");
    wait_for("the removal", || shard_of(&cluster, 1, 10).is_none().then_some(()));
    for node in 2..=4 {
        assert_eq!(cluster.log_lines(node, &["migration started"]).len(), 1, "node {node}");
        restart_with(&mut cluster, node, 2);
        assert_eq!(shard_of(&cluster, node, 10), Some(1));
    }
    cluster.append_all(10, b"two\n").success();
    cluster.check_tails_at(&[2, 3, 4], 10, b"one\ntwo\n");
}

#[test]
fn groups_that_do_not_fit_into_one_wal_stay_apart() {
    let mut cluster = TestCluster::start_with(1, 2, 2, |config| {
        config.keep = Retention::UntilTrimmed;
        config.segment_mib = 4;
        config.retain_mib = 8;
        config.wal_mib_max = 48;
    });
    let lines = [vec![b'x'; 256 << 10], vec![b'\n']].concat().repeat(64);
    for group in [1, 2] {
        cluster.append_all(group, &lines).success();
    }
    let refused = wait_for("a refusal", || {
        // A shard publishes its room on a tick, so an early command may pass. The shard then refuses the group.
        let moved = cluster.run("group move --group 1 --to-shard 0 --timeout 2");
        moved.stderr.contains("has room for").then_some(moved)
    });
    refused.check_failure(&["group 1 keeps 17 MiB", "wal_mib_max"]);

    cluster.stop(1);
    set_shards(&cluster, 1, 1);
    check_refused(&cluster.config_file(1), &["shard 0 would hold 33 MiB", "wal_mib_max = 48"]);
    set_shards(&cluster, 1, 2);
    cluster.serve(1);
    for group in [1, 2] {
        cluster.check_tails(group, &lines);
        cluster.append_all(group, b"more\n").success();
    }
    assert_eq!(shard_of(&cluster, 1, 1), Some(1));
}

#[test]
fn the_catalogs_voters_spread_over_new_zones() {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| config.zone = Some("a".into()));
    for (node, zone) in [(4, "b"), (5, "c")] {
        cluster.join(node, |config| config.zone = Some(zone.into()));
    }
    assert!(text(&cluster, "balance --dry-run").contains("directory 0: 1, 2, 3 -> 1, 4, 5\n"));
    text(&cluster, "balance");
    let mut voters = cluster.client().membership(catalog_group(0)).unwrap().voters;
    voters.sort_unstable();
    assert_eq!(voters, [1, 4, 5]);
}

#[test]
fn learners_count_as_caught_up_under_a_steady_load() {
    let mut cluster = TestCluster::start(3, 1, 1);
    (4..=6).for_each(|node| cluster.join(node, |_| {}));
    let (mut client, stop) = (cluster.client(), AtomicBool::new(false));
    let session = client.open_session(1).unwrap();
    std::thread::scope(|scope| {
        let _stops = Stop(&stop);
        scope.spawn(|| {
            for sequence in (1..).take_while(|_| !stop.load(Ordering::SeqCst)) {
                client.append(1, session, sequence, &Entries::one(b"x").unwrap()).unwrap();
            }
        });
        wait_for("the load", || (cluster.leader(1).1 > 200).then_some(()));
        cluster.wait_whole();
    });
}

#[test]
fn append_waits_for_the_cluster_and_ends_with_its_group() {
    let mut cluster = TestCluster::start(1, 1, 1);
    text(&cluster, "group create --group 9");
    cluster.stop(1);
    let mut append = cluster.append(9);
    let mut stdin = append.take_stdin();
    stdin.write_all(b"old\n").unwrap();
    append.wait_stderr("synod waits: for the leader");
    cluster.serve(1);
    wait_for("the line", || (cluster.tail(1, 9, &[]) == b"old\n").then_some(()));

    text(&cluster, "group drop --group 9");
    text(&cluster, "group create --group 9");
    stdin.write_all(b"late\n").unwrap();
    append.finish().check_failure(&["group 9", "was dropped", "1 earlier lines were appended"]);
    cluster.check_tails(9, b"");
}

#[test]
#[ignore = "needs root"]
fn a_limit_on_threads_is_named() {
    // The limit does not apply to root, and counts all processes of a user.
    const UNUSED_USER: u32 = 54321;
    let dir = tempfile::tempdir().unwrap();
    let (program, file) = (dir.path().join("synod"), dir.path().join("node.toml"));
    let mut config = Config::new(new_cluster_id(), 1, dir.path().join("data"), members(1));
    config.shards = 8;
    config.segment_mib = 4;
    std::fs::write(&file, toml::to_string(&config).unwrap()).unwrap();
    Node::init(&config).unwrap();
    assert!(Command::new("cp").args([SYNOD, arg(&program)]).status().unwrap().success());
    assert!(Command::new("chown").args(["-R", &UNUSED_USER.to_string(), arg(dir.path())]).status().unwrap().success());

    let mut limited = Command::new("prlimit");
    limited.args(["--nproc=30", arg(&program), "serve", "--config", arg(&file)]).uid(UNUSED_USER);
    Running::spawn(limited, |_| {}).finish_refused().check_failure(&["threads", "ulimit -u", "lower `shards`"]);
}
