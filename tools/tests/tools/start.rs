//! `synod start` on empty volumes, with peers that are absent, empty, or running.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};
use synod::config::{Member, TlsConfig};
use synod::tls::{DevAuthority, Principal};
use synod::{Config, NodeId};
use synod_sim::free_addresses;
use synod_sim::small_disk::SmallDisk;

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, SYNOD, arg, run, temporary, wait_for};
use crate::shards::set_shards;

/// Sets a node's directory aside, as `*.lost`.
pub(crate) fn empty_volume(cluster: &TestCluster, node: NodeId) {
    let dir = cluster.node_dir(node);
    let _ = fs::remove_dir_all(dir.with_extension("lost"));
    fs::rename(&dir, dir.with_extension("lost")).unwrap();
    fs::create_dir(dir).unwrap();
}

fn start(cluster: &TestCluster, node: NodeId, flags: &[&str]) -> Running {
    Running::start(&[&["start", "--allow-root-disk", "--config", arg(&cluster.config_file(node))], flags].concat())
}

#[test]
fn with_two_volumes_lost_nothing_is_created_until_one_comes_back() {
    let mut cluster = TestCluster::start(3, 2, 1);
    cluster.append_all(1, b"kept\n").success();
    cluster.wait_whole();
    (1..=3).for_each(|node| cluster.kill(node));
    // The peers tell how many shards the cluster began with.
    set_shards(&cluster, 2, 2);
    let [mut second, mut third] = [2, 3].map(|node| {
        empty_volume(&cluster, node);
        start(&cluster, node, &[])
    });
    third.wait_stderr("whether this node is new: waiting for node 1 at");
    cluster.serve(1);
    second.wait_stderr("takes a majority of running members; waiting for node 3 at");
    third.signal(Signal::TERM);
    third.finish().success();
    // This fails unless the volume is still empty.
    fs::rename(cluster.node_dir(3).with_extension("lost"), cluster.node_dir(3)).unwrap();
    cluster.serve(3);
    second.wait_stdout("replaces its lost data directory");
    cluster.wait_whole();
    cluster.check_tails(1, b"kept\n");
}

#[test]
fn a_volume_that_returns_while_its_node_waits_is_kept() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, b"kept\n").success();
    cluster.wait_whole();
    (2..=3).for_each(|node| cluster.kill(node));
    empty_volume(&cluster, 3);
    let mut third = start(&cluster, 3, &[]);
    third.wait_stderr("takes a majority of running members");
    start(&cluster, 3, &[]).finish().check_failure(&["in use"]);
    fs::rename(cluster.node_dir(3).with_extension("lost"), cluster.node_dir(3)).unwrap();
    cluster.serve(2);
    third.finish().check_failure(&["is not empty"]);
    // Without node 1, the quorum needs the vote that this volume has kept.
    cluster.kill(1);
    cluster.serve(3);
    cluster.append_all(1, b"more\n").success();
}

#[test]
fn a_new_number_joins_and_a_running_node_is_not_replaced() {
    let cluster = TestCluster::start(3, 1, 1);
    let address = free_addresses(1)[0];
    let mut config =
        Config { dir: cluster.node_dir(4), listen: Some(address), ..Config::read(&cluster.config_file(3)).unwrap() };
    fs::create_dir(&config.dir).unwrap();
    let start_as = |config: &Config| {
        fs::write(cluster.config_file(4), toml::to_string(config).unwrap()).unwrap();
        start(&cluster, 4, &[])
    };
    start_as(&config).wait_stderr("is running already");
    config.node = 4;
    config.members.push(Member { node: 4, address });
    let mut joiner = start_as(&config);
    joiner.wait_stdout("joins the cluster");
    cluster.run(&format!("member introduce --node 4 --address {address}")).success();
    cluster.run("member add --group 1 --node 4").success();
}

#[test]
fn waiting_nodes_with_tls_found_a_cluster_once_one_of_them_is_initialized() {
    let certificates = temporary();
    let authority = DevAuthority::open(certificates.path()).unwrap();
    let cluster = TestCluster::prepare(2, 1, 1, |config| {
        authority.issue(config.cluster().id().unwrap(), Principal::Node(config.node)).unwrap();
        config.tls = Some(TlsConfig::dev(certificates.path(), Principal::Node(config.node)));
    });
    (1..=2).for_each(|node| empty_volume(&cluster, node));
    // A crash has interrupted the creation of a directory.
    fs::write(cluster.node_dir(1).join("peers"), "").unwrap();
    let (mut first, mut second) = (start(&cluster, 1, &[]), start(&cluster, 2, &["--existing-cluster"]));
    first.wait_stderr("run `synod init`");
    run(&["init", "--config", arg(&cluster.config_file(1))]).success();
    second.wait_stderr("is declared to exist");
    drop(second);
    let mut founders = [first, start(&cluster, 2, &[])];
    founders.iter_mut().for_each(|node| node.wait_stderr("all members have met"));
}

#[test]
fn an_empty_volume_joins_no_cluster_that_has_not_begun() {
    let cluster = TestCluster::prepare(3, 1, 1, |_| {});
    (2..=3).for_each(|node| empty_volume(&cluster, node));
    // Node 1 was initialized for three members, and node 2 lists two.
    let _first = start(&cluster, 1, &[]);
    cluster.configure(2, |config| config.members.truncate(2));
    run(&["init", "--join", "--config", arg(&cluster.config_file(3))]).success();
    let _third = start(&cluster, 3, &[]);
    start(&cluster, 2, &[]).wait_stderr("no member is part of a running cluster: node 1 at");
    assert_eq!(fs::read_dir(cluster.node_dir(2)).unwrap().count(), 0);
}

#[test]
fn a_node_that_was_initialized_by_mistake_neither_counts_nor_captures_a_replacement() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, b"kept\n").success();
    cluster.wait_whole();
    (1..=3).for_each(|node| cluster.kill(node));
    [1, 3].into_iter().for_each(|node| empty_volume(&cluster, node));
    run(&["init", "--config", arg(&cluster.config_file(1))]).success();
    let stray = start(&cluster, 1, &[]);
    cluster.serve(2);
    start(&cluster, 3, &[]).wait_stderr("(its data directory is of a new cluster, and waits for this node)");
    assert_eq!(fs::read_dir(cluster.node_dir(3)).unwrap().count(), 0);

    // An operator insists, and the replacement meets the stray node first.
    cluster.kill(2);
    run(&["init", "--replace", "--config", arg(&cluster.config_file(3))]).success();
    let _replacement = start(&cluster, 3, &[]);
    wait_for("the connection", || {
        let peers = cluster.client().peers(3, PATIENCE).ok()?;
        peers.into_iter().find(|peer| peer.node == 1 && peer.away.is_none())
    });
    drop(stray);
    assert!(!cluster.node_dir(3).join("founders").exists());
}

#[test]
fn two_emptied_nodes_that_list_only_each_other_create_no_cluster() {
    let mut cluster = TestCluster::start(5, 1, 1);
    cluster.append_all(1, b"kept\n").success();
    cluster.wait_whole();
    let all = Config::read(&cluster.config_file(1)).unwrap().members;
    let [mut fourth, mut fifth] = [4, 5].map(|node| {
        cluster.kill(node);
        empty_volume(&cluster, node);
        cluster.configure(node, |config| config.members = all[3..].to_vec());
        start(&cluster, node, &[])
    });
    fifth.wait_stderr("the volumes of all `members` are empty");
    fourth.wait_stderr("the volumes of all `members` are empty");
    drop(fourth);

    // One running node is enough to ask. The fifth then learns from a replacement, which has never seen it, whom to ask.
    cluster.configure(4, |config| config.members = vec![all[0], all[3]]);
    let mut fourth = start(&cluster, 4, &[]);
    fourth.wait_stdout("replaces its lost data directory");
    fifth.wait_stdout("replaces its lost data directory");
    cluster.wait_whole();
    cluster.check_tails_at(&[4, 5], 1, b"kept\n");
}

#[test]
fn a_sole_member_creates_a_cluster_only_by_an_explicit_command() {
    let cluster = TestCluster::prepare(1, 1, 1, |_| {});
    empty_volume(&cluster, 1);
    start(&cluster, 1, &[]).finish_refused().check_failure(&["no other node to ask", "`synod init`"]);
    assert_eq!(fs::read_dir(cluster.node_dir(1)).unwrap().count(), 0);

    let config = synod::Config::read(&cluster.config_file(1)).unwrap();
    let members = format!("1={}", config.members[0].address);
    let variables = [("CLUSTER", &*config.cluster), ("MEMBERS", &members), ("NODE", "1"), ("DIR", arg(&config.dir))];
    let variables = variables.map(|(key, value)| (format!("SYNOD_{key}"), value));
    let init = Command::new(SYNOD).arg("init").envs(variables).env("SYNOD_ALLOW_TMPFS", "true").output().unwrap();
    assert!(init.status.success(), "{init:?}");
    start(&cluster, 1, &[]).wait_stdout("is ready");
}

#[test]
fn a_volume_that_cannot_be_used_is_refused_and_left_alone() {
    let cluster = TestCluster::prepare(3, 1, 1, |_| {});
    let (dir, refused) = (cluster.node_dir(1), |words| start(&cluster, 1, &[]).finish_refused().check_failure(words));
    fs::rename(dir.join("meta"), dir.join("lock")).unwrap();
    let files = fs::read_dir(&dir).unwrap().count();
    refused(&["is not empty"]);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), files);
    fs::remove_dir_all(&dir).unwrap();
    refused(&["mount the node's volume"]);
    fs::create_dir(&dir).unwrap();
    if fs::metadata(&dir).unwrap().dev() == fs::metadata("/").unwrap().dev() {
        let unmounted = Running::start(&["start", "--config", arg(&cluster.config_file(1))]);
        unmounted.finish_refused().check_failure(&["may not be mounted", "--allow-root-disk"]);
    }
}

#[test]
#[ignore = "needs root"]
fn a_read_only_volume_is_refused() {
    let cluster = TestCluster::prepare(3, 1, 1, |_| {});
    let disk = SmallDisk::tmpfs(cluster.node_dir(1), 1);
    assert!(Command::new("mount").args(["-o", "remount,ro"]).arg(disk.path()).status().unwrap().success());
    start(&cluster, 1, &[]).finish_refused().check_failure(&["Read-only", "read-write"]);
}

#[test]
fn more_shards_than_cpus_run_with_a_warning() {
    let cluster = TestCluster::prepare(1, 2, 2, |_| {});
    // The node inherits the affinity of this test's thread.
    let mut one = rustix::thread::CpuSet::new();
    one.set(rustix::thread::sched_getcpu());
    rustix::thread::sched_setaffinity(None, &one).unwrap();
    let mut node = start(&cluster, 1, &[]);
    node.wait_stderr("Raise the CPU limit, or set `shards = 1`");
    node.wait_stdout("is ready");
}

#[test]
fn an_empty_volume_does_not_wait_for_forgotten_members() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, b"kept\n").success();
    cluster.join(4, |_| ());
    for voters in ["--group 1", "--directory 0"] {
        cluster.run(&format!("member add {voters} --node 4")).success();
        cluster.run(&format!("member remove {voters} --node 3")).success();
    }
    cluster.run("member forget --node 3").success();
    cluster.kill(3);
    empty_volume(&cluster, 3);
    start(&cluster, 3, &[]).wait_stderr("has forgotten node 3");

    // These configs name node 3, and not its successor.
    let mut config = Config { node: 5, dir: cluster.node_dir(5), ..Config::read(&cluster.config_file(1)).unwrap() };
    config.members.push(Member { node: 5, address: free_addresses(1)[0] });
    fs::create_dir(&config.dir).unwrap();
    fs::write(cluster.config_file(5), toml::to_string(&config).unwrap()).unwrap();
    start(&cluster, 5, &[]).wait_stdout("joins the cluster");

    [1, 4].into_iter().for_each(|node| cluster.kill(node));
    empty_volume(&cluster, 1);
    let mut replacement = start(&cluster, 1, &[]);
    replacement.wait_stderr("takes a majority");
    cluster.serve(4);
    replacement.wait_stdout("replaces its lost data directory");
    cluster.wait_whole();
    cluster.check_tails_at(&[1], 1, b"kept\n");
}

#[test]
fn peers_keep_a_twin_from_replacing_a_running_node() {
    let cluster = TestCluster::start(3, 1, 1);
    cluster.wait_whole();
    // In a container, a node's own name leads to itself.
    let mut twin = Config { dir: cluster.node_dir(4), ..Config::read(&cluster.config_file(3)).unwrap() };
    twin.members[2].address = free_addresses(1)[0];
    fs::create_dir(&twin.dir).unwrap();
    fs::write(cluster.config_file(4), toml::to_string(&twin).unwrap()).unwrap();
    start(&cluster, 4, &[]).wait_stderr("reports that node 3 is running already");
    assert_eq!(fs::read_dir(&twin.dir).unwrap().count(), 0);

    run(&["init", "--replace", "--config", arg(&cluster.config_file(4))]).success();
    start(&cluster, 4, &[]).wait_stderr("node 3 is running already");
    cluster.wait_whole();
    assert!(cluster.log_lines(1, &["was replaced"]).is_empty());
}

#[test]
fn an_empty_volume_stays_empty_if_its_settings_differ_from_the_clusters() {
    let mut cluster = TestCluster::start(3, 2, 1);
    cluster.wait_whole();
    cluster.kill(3);
    empty_volume(&cluster, 3);
    for (groups, phase_2, words) in [(3, 0, "`groups` is 3 here, but 2"), (2, 3, "`phase_2` is 3 here, but 0")] {
        cluster.configure(3, |config| (config.groups, config.phase_2) = (groups, phase_2));
        start(&cluster, 3, &[]).finish().check_failure(&[words]);
        assert_eq!(fs::read_dir(cluster.node_dir(3)).unwrap().count(), 0);
    }
    cluster.configure(3, |config| (config.phase_2, config.witnesses) = (0, vec![3]));
    start(&cluster, 3, &[]).finish().check_failure(&["is not a witness"]);
}

#[test]
#[ignore = "needs root"]
fn commands_end_on_sigterm_as_process_1() {
    let cluster = TestCluster::start(1, 1, 1);
    cluster.append_all(1, b"line\n").success();
    let file = cluster.cluster_file();
    for (flags, status) in [(&[][..], 143), (&["--reader", "billing", "--advance", "unconfirmed"], 0)] {
        let words =
            [&["--pid", "--kill-child", SYNOD, "tail", "--group", "1", "--cluster", arg(&file)], flags].concat();
        let mut outer = Running::start_as("unshare".as_ref(), &words);
        outer.wait_stdout("line");
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.pid())).unwrap();
        kill_process(Pid::from_raw(child.trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
        assert_eq!(outer.finish().status.code(), Some(status));
    }
}
