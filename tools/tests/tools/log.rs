//! `synod log`, and logs with exclusive writers on nodes that are killed, replaced or full.

use std::time::Duration;

use synod::config::Retention;
use synod_sim::small_disk::SmallDisk;

use crate::async_client::{block_on, client_of};
use crate::cluster::TestCluster;
use crate::process::{arg, run, temporary, wait_for};

fn text(cluster: &TestCluster, command: &str) -> String {
    String::from_utf8(cluster.run(command).success()).unwrap()
}

#[test]
fn the_commands_truncate_fence_and_seal() {
    let cluster = TestCluster::start_with(3, 1, 1, |config| config.zone = Some(format!("z{}", config.node)));
    cluster.append_all(1, b"a\nb\nc\n").success();
    cluster.run("log truncate --group 1 --before 5").check_failure(&["beyond its end", "4"]);
    cluster.run("log show --group 7").check_failure(&["group 7", "no such group"]);
    assert_eq!(
        text(&cluster, "log truncate --group 1 --before 2"),
        "group 1: first index 2, next index 4, open to all writers\n"
    );
    assert!(text(&cluster, "log fence --group 1").ends_with("exclusive writer of epoch 1\n"));
    cluster.append_all(1, b"d\n").check_failure(&["exclusive writer"]);
    assert!(text(&cluster, "log seal --group 1").ends_with("next index 4, sealed\n"));
    assert!(text(&cluster, "status").contains(" sealed\n"));
    assert!(text(&cluster, "status --json").contains(r#""writer_epoch":1"#));
    cluster.run("tail --group 1").check_failure(&["--from 2"]);
    assert_eq!(text(&cluster, "tail --group 1 --from 2 --zone z2"), "b\nc\n");
}

/// Appends until the nodes reject entries, truncates, and appends again. Returns the first index.
fn fill_and_truncate(cluster: &TestCluster) -> u64 {
    let (log, entry) = (client_of(cluster).open_log(1), vec![7; 200_000]);
    let impatient = log.with_timeout(Duration::from_secs(3));
    wait_for("a full log", || {
        let mut writer = block_on(impatient.exclusive_writer()).ok()?;
        let error = (0..1000).find_map(|_| block_on(async { writer.append(&entry).await?.await }).err());
        let text = error.expect("200 MB do not fit").to_string();
        text.split(' ').find(|word| ["full,", "wal_mib_max."].contains(word)).map(drop)
    });
    block_on(async {
        let first_index = log.bounds().await.unwrap().next_index - 1;
        log.truncate(first_index).await.unwrap();
        let mut writer = log.exclusive_writer().await.unwrap();
        for _ in 0..first_index / 2 {
            writer.append(&entry).await.unwrap();
        }
        writer.flush().await.unwrap();
        first_index
    })
}

#[test]
fn a_truncation_frees_a_full_wal_and_outlives_all_its_nodes() {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib, config.wal_mib_max) = (Retention::UntilTrimmed, 4, 4, 48);
    });
    let first_index = fill_and_truncate(&cluster);
    let before = text(&cluster, "log show --group 1");
    assert!(before.contains(&format!("first index {first_index},")), "{before}");
    for node in 1..=3 {
        cluster.wait_whole();
        cluster.kill(node);
        std::fs::remove_dir_all(cluster.node_dir(node)).unwrap();
        run(&["init", "--replace", "--config", arg(&cluster.config_file(node))]).success();
        cluster.serve(node);
        cluster.wait_log(node, "membership changed group=1 ");
    }
    assert_eq!(text(&cluster, "log show --group 1"), before);
    cluster.append_all(1, b"late\n").check_failure(&["exclusive writer"]);
}

#[test]
#[ignore = "needs root"]
fn a_truncation_frees_full_disks() {
    let dir = temporary();
    let mount = |node: u64| SmallDisk::tmpfs(dir.path().join(format!("disk-{node}")), 64);
    let disks = [1, 2, 3].map(mount);
    let cluster = TestCluster::start_with(3, 1, 1, |config| {
        (config.dir, config.keep) = (disks[config.node as usize - 1].path().join("data"), Retention::UntilTrimmed);
    });
    assert!(fill_and_truncate(&cluster) > 100);
}
