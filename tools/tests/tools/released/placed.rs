//! Four killed nodes of a release, with TLS and groups placed on three nodes each.
//!
//! Group 2 is trimmed, the logs are compacted, group 3 has a large entry, group 9 has moved and has a named reader, group 10
//! is empty, and group 11 was dropped. Since 3e7a3fe, batches are compressed, group 1 is sealed, group 2 is truncated and
//! fenced, and the directory `archive` claims all groups. With 252f41d, the nodes have superblocks and two shards, and
//! group 9 has migrated away from its catalog, so its nodes have a roster. With b6ea905, the reader's cursor is shared,
//! and group 3 ends with 300 requests that share slots.

use std::ops::RangeInclusive;
use std::path::Path;

use super::set_aside::check_none_set_aside;
use super::{last_release, serve_all, this_release};
use crate::cluster::TestCluster;
use crate::process::{arg, output, wait_for};
use crate::shards::set_shards;

fn lines(numbers: RangeInclusive<u32>, width: usize) -> Vec<u8> {
    numbers.flat_map(|number| format!("{number:0width$}\n").into_bytes()).collect()
}

fn start(commit: &str, program: &Path) -> TestCluster {
    let mut cluster = TestCluster::unpack_stopped(&format!("placed-{commit}.tar.xz"));
    cluster.run(&format!("certs dev --dir {}", arg(&cluster.cluster_file().with_file_name("certs")))).success();
    serve_all(&mut cluster, program);
    cluster
}

fn check_logs(cluster: &TestCluster) {
    let large = [vec![b'x'; 3_000_000], vec![b'\n'], (0..=255).collect(), vec![b'\n']].concat();
    for (group, nodes, from, expected) in [
        (1, [1, 2, 3], "1", lines(1..=10, 0)),
        (2, [1, 2, 4], "39001", lines(39_001..=40_000, 999)),
        (9, [2, 3, 4], "1", lines(1..=1000, 0)),
    ] {
        for node in nodes {
            assert!(cluster.tail(node, group, &["--from", from]) == expected, "group {group} on node {node}");
        }
    }
    let requests = String::from_iter((0..300).map(|number| format!("once {number}")));
    let has_requests = output(&["meta", "show", arg(&cluster.node_dir(1))]).contains("synod.requests version 2");
    let expected = [&large[..], if has_requests { requests.as_bytes() } else { b"" }].concat();
    for node in [1, 3, 4] {
        assert!(cluster.tail(node, 3, &[]) == expected, "group 3 on node {node}");
    }
}

#[test]
fn logs_readers_and_exports_are_all_there() {
    check_logs(&start("4b983c3", this_release()));
    let cluster = start("3b0b169", this_release());
    check_logs(&cluster);
    assert_eq!(
        cluster.run("tail --group 9 --reader billing --advance unconfirmed --until-end").success(),
        lines(501..=1000, 0)
    );
    let export = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/group-9-3b0b169.export");
    cluster.run("group create --group 11 --copies 3 --keep until_trimmed").success();
    cluster.run(&format!("import --group 11 {}", arg(&export))).success();
    assert_eq!(cluster.run("tail --group 11 --until-end").success(), lines(1..=1000, 0));
}

#[test]
fn compressed_batches_fences_seals_claims_and_the_archive_are_all_there() {
    let cluster = start("3e7a3fe", this_release());
    let shown = output(&["meta", "show", arg(&cluster.node_dir(1))]);
    for format in ["compression", "writers", "backups"] {
        assert!(shown.contains(&format!("synod.{format} version 1")), "{shown}");
    }
    check_logs(&cluster);
    check_writers_and_archive(&cluster);
}

#[test]
fn superblocks_and_groups_on_a_roster_are_all_there() {
    let cluster = start("252f41d", this_release());
    let shown = output(&["meta", "show", arg(&cluster.node_dir(2))]);
    assert!(shown.contains("synod.roster version 1") && shown.contains("group 9 to shard 0"), "{shown}");
    check_logs(&cluster);
    check_none_set_aside(&cluster);
    check_writers_and_archive(&cluster);
}

#[test]
fn shared_cursors_and_requests_that_share_slots_are_all_there() {
    let cluster = start("b6ea905", this_release());
    assert!(cluster.tail(1, 3, &[]).ends_with(b"once 299"));
    check_logs(&cluster);
    check_none_set_aside(&cluster);
    assert_eq!(
        cluster.run("tail --group 9 --reader billing --advance unconfirmed --until-end").success(),
        lines(501..=1000, 0)
    );
    check_writers_and_archive(&cluster);
}

fn check_writers_and_archive(cluster: &TestCluster) {
    cluster.append_all(1, b"late\n").check_failure(&["sealed"]);
    cluster.append_all(2, b"late\n").check_failure(&["writer"]);
    let archive = cluster.cluster_file().with_file_name("archive");
    cluster.append_all(9, &lines(1001..=1010, 0)).success();
    cluster.run(&format!("archive run --once --to {}", arg(&archive))).success();
    assert!(output(&["archive", "verify", arg(&archive)]).contains("intact"));
    let restored = TestCluster::start(1, 3, 1);
    restored.run(&format!("archive restore --from {}", arg(&archive))).success();
    restored.check_tails(9, &lines(1..=1010, 0));
    assert!(restored.tail(1, 2, &["--from", "39001"]) == lines(39_001..=40_000, 999));
    restored.append_all(1, b"late\n").check_failure(&["sealed"]);
}

#[test]
#[ignore = "needs the earlier releases"]
fn nodes_of_the_last_release_are_upgraded_one_by_one_and_rolled_back_again() {
    let released = &*last_release();
    let mut cluster = start("b6ea905", released);
    let mut expected = Vec::new();
    for (program, group) in [(this_release(), 20), (released, 21)] {
        for node in cluster.nodes() {
            cluster.stop(node);
            cluster.serve_as(program, node);
            cluster.wait_whole();
            // Each release's tool works with nodes of both.
            for tool in [released, this_release()] {
                let entry = format!("entry {}\n", expected.len());
                cluster.append_as(tool, 10, entry.as_bytes()).success();
                expected.extend(entry.into_bytes());
            }
        }
        check_logs(&cluster);
        assert_eq!(cluster.run("tail --group 10 --until-end").success(), expected);
        // Everyday administration stores nothing new.
        cluster.run(&format!("group create --group {group} --nodes 1,2,3 --keep window")).success();
        cluster.append_all(group, b"new\n").success();
        cluster.run(&format!("group place --group {group} --nodes 2,3,4")).success();
    }
    check_none_set_aside(&cluster);
    cluster.check_tails_at(&[2, 3, 4], 20, b"new\n");
    assert_eq!(
        cluster.run("tail --group 9 --reader billing --advance unconfirmed --until-end").success(),
        lines(501..=1000, 0)
    );
    check_writers_and_archive(&cluster);
}

#[test]
#[ignore = "needs the earlier releases"]
fn a_migrated_group_works_during_an_upgrade_while_shard_counts_differ() {
    let mut cluster = start("b6ea905", &last_release());
    let mut expected = lines(1..=1000, 0);
    for node in cluster.nodes() {
        cluster.stop(node);
        if node == 2 {
            set_shards(&cluster, node, 4);
        }
        cluster.serve(node);
        wait_for("a whole cluster", || cluster.run("status --wait 5").status.success().then_some(()));
        cluster.append_all(9, b"more\n").success();
        expected.extend(b"more\n");
        cluster.check_tails_at(&[2, 3, 4], 9, &expected);
    }
    check_none_set_aside(&cluster);
}
