//! `synod wal` and `synod meta`.

use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use synod::Entries;
use synod_sim::sums::Sums;
use synod_sim::{Cluster, PATIENCE};

use crate::cluster::{TestCluster, wait_shortened};
use crate::process::{arg, check, output, run};

#[test]
fn a_log_is_shown_by_group_and_slot_and_damage_is_found() {
    let mut cluster = TestCluster::start(1, 2, 2);
    let (dir, file) = (cluster.node_dir(1), cluster.cluster_file());
    let (part, node, file) = (dir.with_file_name("part"), arg(&dir), arg(&file));
    cluster.append_all(1, b"one\ntwo\x1b\nthree\n").success();
    output(&["group", "create", "--cluster", file, "--group", "9"]);
    let fetch =
        |to| run(&["wal", "fetch", "--cluster", file, "--group", "1", "--from", "2", "--to", to, "--out", arg(&part)]);
    fetch("4").check_failure(&["--to 4", "2 to 3"]);
    fetch("2").success();
    output(&["import", "--cluster", file, "--group", "9", arg(&part)]);
    assert!(output(&["meta", "show", node]).contains("running       true"));
    cluster.stop(1);
    assert!(output(&["meta", "show", node]).contains("running       false"));

    let dump = output(&["wal", "dump", node, "--group", "9", "--entries"]);
    assert_eq!(
        dump.lines().filter(|line| !line.starts_with("shard 1 group 9: ")).collect::<Vec<_>>(),
        ["  \"two\\x1b\\n\""]
    );
    let stat = output(&["wal", "stat", node]);
    assert!(["accept\n", "group 1\n", "group 9\n", "directory"].iter().all(|words| stat.contains(words)), "{stat}");
    assert_eq!(output(&["wal", "verify", node]).matches("is intact").count(), 2);
    check(&["wal", "verify", node, "--shard", "2"], &["0 to 1"]);
    check(&["wal", "stat", file], &["not a node's data directory"]);

    // While it runs too.
    let line = output(&["wal", "dump", node, "--group", "1", "--from-slot", "2", "--to-slot", "2"]);
    assert!(line.lines().all(|line| line.contains(" slot=2 ")), "{line}");
    let number = |name| line.split(' ').find_map(|word| word.strip_prefix(name)).unwrap().parse::<u64>().unwrap();
    let segment = dir.join(format!("shard-1/{:016x}.seg", number("segment=")));
    cluster.serve(1);
    wait_shortened(&segment);
    std::fs::File::options().write(true).open(&segment).unwrap().write_all_at(b"rot", number("offset=")).unwrap();
    check(&["wal", "verify", node], &["shard 1", arg(&segment), "damaged"]);
    cluster.kill(1);
    check(&["wal", "dump", node], &["shard 1", arg(&segment), "damaged"]);
    std::fs::remove_dir_all(dir.join("shard-0")).unwrap();
    check(&["wal", "verify", node, "--shard", "0"], &["is lost"]);
}

#[test]
fn a_log_that_is_being_written_and_trimmed_is_not_taken_for_damaged() {
    let cluster = TestCluster::start_with(1, 1, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib) = (synod::config::Retention::Window, 4, 8)
    });
    let (mut client, stops) = (cluster.client(), AtomicBool::new(false));
    let (session, entries) = (client.open_session(1).unwrap(), Entries::one(&[7; 50_000]).unwrap());
    let runs = std::thread::scope(|scope| {
        scope.spawn(|| {
            for sequence in (1..).take_while(|_| !stops.load(Ordering::Relaxed)) {
                client.append(1, session, sequence, &entries).unwrap();
            }
        });
        let runs = [(); 12].map(|()| run(&["wal", "verify", arg(&cluster.node_dir(1))]));
        stops.store(true, Ordering::Relaxed);
        runs
    });
    runs.into_iter().for_each(|run| drop(run.success()));
}

#[test]
fn verify_covers_checkpoints_and_the_nodes_own_files() {
    // In a pack's header, in a pack's member, and in a file of its own.
    for (filling, at) in [(1000, 20), (1000, 900), (1 << 20, 500_000)] {
        let mut cluster = Cluster::prepare(1, |_| {});
        cluster.start_summing(1, &Sums::with_filling(filling));
        cluster.commit(1, 1, 1, &Entries::one(b"entry").unwrap());
        cluster.node(1).take_checkpoint(1).wait().unwrap();
        cluster.node(1).pin_log(1, "reader", 1, PATIENCE).unwrap();
        cluster.stop_node(1);
        let dir = &cluster.configs[0].dir;
        assert!(output(&["wal", "verify", arg(dir)]).contains("1 intact checkpoint"));
        let checkpoint = std::fs::read_dir(dir.join("shard-0/checkpoints")).unwrap().next().unwrap().unwrap().path();
        for (file, at) in [(checkpoint, at), (dir.join("peers"), 20), (dir.join("pins"), 20)] {
            let mut bytes = std::fs::read(&file).unwrap();
            bytes[at] ^= 1;
            std::fs::write(&file, bytes).unwrap();
            check(&["wal", "verify", arg(dir)], &[arg(&file), "damaged"]);
        }
    }
}
