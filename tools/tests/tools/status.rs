//! What `synod status` says besides its table of groups.

use synod::LoneWrite;

use crate::cluster::TestCluster;
use crate::process::{arg, run};

#[test]
fn nodes_that_spin_or_write_in_another_way_commit_and_say_how_they_write() {
    let cluster = TestCluster::start_with(2, 1, 1, |config| {
        config.lone_write = if config.node == 1 { LoneWrite::Blocking } else { LoneWrite::Ring };
        config.spin_us = 200;
    });
    cluster.append_all(1, b"one\ntwo\n").success();
    cluster.check_tails(1, b"one\ntwo\n");
    let table =
        String::from_utf8(run(&["status", "--nodes", "--cluster", arg(&cluster.cluster_file())]).success()).unwrap();
    let lines: Vec<&str> = table.lines().collect();
    assert!(lines[1].contains("blocking, ") && lines[2].contains("ring, fdatasync"), "{table}");
}
