//! What `synod status` says besides its table of groups.

use serde_json::Value;
use synod::LoneWrite;

use crate::cluster::TestCluster;
use crate::process::{Running, arg, output};

#[test]
fn nodes_that_spin_or_write_in_another_way_commit_and_say_how_they_write() {
    let cluster = TestCluster::start_with(2, 1, 1, |config| {
        config.lone_write = if config.node == 1 { LoneWrite::Blocking } else { LoneWrite::Ring };
        config.spin_us = 200;
    });
    cluster.append_all(1, b"one\ntwo\n").success();
    cluster.check_tails(1, b"one\ntwo\n");
    let table = output(&["status", "--nodes", "--cluster", arg(&cluster.cluster_file())]);
    let lines: Vec<&str> = table.lines().collect();
    assert!(lines[1].contains("blocking, ") && lines[2].contains("ring, fdatasync"), "{table}");
}

#[test]
fn json_has_the_keys_of_its_page_and_a_watch_follows_the_cluster() {
    let mut cluster = TestCluster::start(1, 1, 1);
    cluster.append_all(1, b"one\ntwo\n").success();
    let file = cluster.cluster_file();
    let told: Value = serde_json::from_str(&output(&["status", "--json", "--cluster", arg(&file)])).unwrap();
    assert_eq!(told["groups"][0]["leader"], 1);
    assert_eq!(told["groups"][0]["replicas"][0]["next_index"], 3);
    let page = include_str!("../../../docs/monitoring.md").split("```").find_map(|block| block.strip_prefix("json"));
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
