//! A node that is out of space names a remedy, and the remedy works.

use synod::client::protocol::Request;
use synod::config::Retention;
use synod::{Config, Entries, GroupId};
use synod_sim::small_disk::SmallDisk;

use crate::cluster::TestCluster;
use crate::process::{PATIENCE, Running, arg, temporary, wait_for};

fn small(config: &mut Config) {
    (config.keep, config.segment_mib, config.retain_mib) = (Retention::UntilTrimmed, 4, 4);
}

fn megabytes(count: usize) -> Vec<u8> {
    [&[b'x'; 99_999][..], b"\n"].concat().repeat(10 * count)
}

/// Appends to a group until node 1 has been rejecting its proposals for a second.
fn fill(cluster: &TestCluster, group: GroupId) {
    let (mut client, entries) = (cluster.client(), Entries::one(&[7; 500_000]).unwrap());
    wait_for("a full log", || {
        client.call(1, &Request::Append { group, session: None, entries: entries.clone() }, PATIENCE).ok()?;
        client.log(1, group, PATIENCE).ok()??.refuses.filter(|(_, seconds)| *seconds > 0)
    });
}

/// The line of `synod status` with these words.
fn advice(cluster: &TestCluster, words: &str) -> String {
    wait_for(words, || cluster.run("status").stderr.lines().find(|line| line.contains(words)).map(String::from))
}

fn trim_as_advised(cluster: &TestCluster) {
    let advice = advice(cluster, "run `synod trim");
    let between = |start, end| advice.split_once(start).and_then(|(_, rest)| rest.split_once(end)).unwrap().0;
    cluster.run(&between("run `synod ", "`").replace("INDEX", between("up to ", ","))).success();
}

#[test]
fn a_drain_that_does_not_fit_moves_nothing_until_a_trim_makes_room() {
    let cluster = TestCluster::start_with(2, 2, 1, |config| {
        small(config);
        config.wal_mib_max = 48;
    });
    for group in [1, 2] {
        cluster.run(&format!("group place --group {group} --nodes {group}")).success();
        cluster.append_all(group, &megabytes(13)).success();
    }
    let refusal = ["group 2 cannot move: a replica needs 13 MiB, and node 1 has room for", "wal_mib_max"];
    wait_for("the nodes' reports", || {
        cluster.run("balance --drain 2 --dry-run").stderr.contains(refusal[0]).then_some(())
    });
    cluster.run("balance --drain 2").check_failure(&refusal);
    cluster.run("group place --group 2 --nodes 1").check_failure(&refusal);

    cluster.run("trim --node 1 --group 1 --before 131").success();
    wait_for("the room", || cluster.run("group place --group 2 --nodes 1").status.success().then_some(()));
    cluster.check_tails_at(&[1], 2, &megabytes(13));
}

#[test]
fn a_transfer_to_a_node_that_lags_for_lack_of_room_names_the_limit() {
    let cluster = TestCluster::start_with(3, 1, 1, |config| {
        small(config);
        if config.node == 3 {
            config.wal_mib_max = 32;
        }
    });
    cluster.run("transfer --group 1 --to 1").success();
    cluster.append_all(1, &megabytes(64)).success();
    let mut client = cluster.client();
    wait_for("a full log", || client.log(3, 1, PATIENCE).ok()??.refuses);
    cluster.run("transfer --group 1 --to 3").check_failure(&["node 3 has no room within `wal_mib_max`"]);
    let refused = cluster.run("group drop --group 1");
    refused.check_failure(&["one of the `groups` in the config"]);
    assert!(!refused.stderr.contains("no room"), "{}", refused.stderr);
}

#[test]
fn a_full_wal_names_first_the_reader_and_then_the_trim() {
    let cluster = TestCluster::start_with(1, 2, 1, |config| {
        small(config);
        config.wal_mib_max = 48;
    });
    cluster.append_all(1, &megabytes(5)).success();
    cluster.run("tail --group 2 --reader slow --advance unconfirmed --until-end").success();
    fill(&cluster, 2);
    let remedy = "`synod reader drop --group 2 \"slow\"`";
    advice(&cluster, remedy);
    let mut writer = Running::start(&["append", "--group", "2", "--cluster", arg(&cluster.cluster_file())]);
    writer.wait_stderr(remedy);
    drop(writer);
    cluster.run("reader drop --group 2 slow").success();
    trim_as_advised(&cluster);
    cluster.append_all(2, &megabytes(5)).success();
    cluster.check_tails(1, &megabytes(5));
}

#[test]
#[ignore = "needs root"]
fn a_node_restarts_and_is_trimmed_on_a_disk_without_a_free_block() {
    let mount = temporary();
    let disk = SmallDisk::ext4(mount.path().join("disk"), 80);
    let mut cluster = TestCluster::start_with(1, 2, 1, |config| {
        small(config);
        config.dir = disk.path().join("node");
    });
    cluster.append_all(1, &megabytes(20)).success();
    fill(&cluster, 2);
    cluster.stop(1);
    // As an earlier release leaves the directory.
    for name in ["meta.new", "shard-0.superblock"] {
        std::fs::remove_file(disk.path().join("node").join(name)).unwrap();
    }
    disk.fill(0).unwrap();
    cluster.serve(1);
    cluster.wait_leaders();
    for _ in 0..4 {
        disk.fill(0).unwrap();
        cluster.kill(1);
        cluster.serve(1);
        cluster.wait_leaders();
    }
    trim_as_advised(&cluster);
    cluster.append_all(2, &megabytes(5)).success();
    cluster.check_tails(1, &megabytes(20));
}

#[test]
#[ignore = "needs root"]
fn a_wal_that_was_set_aside_is_named_when_it_blocks_the_rebuild() {
    let mount = temporary();
    let disk = SmallDisk::tmpfs(mount.path().to_owned(), 70);
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| {
        small(config);
        if config.node == 3 {
            config.dir = disk.path().join("node");
        }
    });
    cluster.append_all(1, &megabytes(28)).success();
    cluster.check_tails(1, &megabytes(28));
    cluster.stop(3);
    std::fs::write(disk.path().join("node/shard-0.suspect"), "").unwrap();
    cluster.serve(3);
    let advice = advice(&cluster, "was set aside");
    std::fs::remove_dir_all(advice.split(' ').find(|word| word.contains(".damaged-")).unwrap()).unwrap();
    cluster.wait_whole();
    cluster.check_tails(1, &megabytes(28));
}

#[test]
#[ignore = "needs root"]
fn a_trim_on_one_shard_makes_room_for_another() {
    let mount = temporary();
    let disk = SmallDisk::tmpfs(mount.path().to_owned(), 100);
    let cluster = TestCluster::start_with(1, 2, 2, |config| {
        small(config);
        config.dir = disk.path().join("node");
    });
    fill(&cluster, 2);
    fill(&cluster, 1);
    cluster.run(&format!("trim --node 1 --group 2 --before {}", cluster.leader(2).1)).success();
    cluster.append_all(1, &megabytes(20)).success();
}

#[test]
fn a_stop_right_after_a_trim_does_not_undo_it() {
    let mut cluster = TestCluster::start_with(1, 1, 1, small);
    let first_index = |cluster: &TestCluster| cluster.client().log(1, 1, PATIENCE).unwrap().unwrap().first_index;
    for _ in 0..3 {
        cluster.append_all(1, &megabytes(20)).success();
        let before = first_index(&cluster);
        cluster.run(&format!("trim --node 1 --group 1 --before {}", cluster.leader(1).1)).success();
        let trimmed = first_index(&cluster);
        cluster.stop(1);
        cluster.serve(1);
        cluster.wait_leaders();
        assert!(before < trimmed && trimmed <= first_index(&cluster));
    }
}
