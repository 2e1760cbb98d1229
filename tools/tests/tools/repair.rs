//! `synod repair` creates a new cluster from the survivors of a lost quorum.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use synod::Config;
use synod::config::{Retention, new_cluster_id};

use crate::cluster::TestCluster;
use crate::damage::find_in_segments;
use crate::process::{Finished, Running, arg, check, run, run_with_input, wait_for};

/// All files below a directory.
pub(crate) fn bytes(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    let mut left = vec![dir.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            match entry.path() {
                path if path.is_dir() => left.push(path),
                path => drop(all.insert(path.clone(), fs::read(path).unwrap())),
            }
        }
    }
    all
}

/// Writes the configuration of a node of the new cluster.
pub(crate) fn write_new(cluster: &TestCluster, node: u64, id: u128) -> PathBuf {
    let old = Config::read(&cluster.config_file(node)).unwrap();
    let dir = cluster.node_dir(node).with_file_name(format!("new-{node}"));
    let path = cluster.config_file(node).with_file_name(format!("new-{node}.toml"));
    let new = Config { cluster: format!("{id:032x}"), dir, ..old };
    fs::write(&path, toml::to_string(&new).unwrap()).unwrap();
    path
}

pub(crate) fn serve(file: &Path) -> Running {
    let mut running = Running::start(&["serve", "--config", arg(file)]);
    running.wait_stdout("is ready");
    running
}

#[test]
fn a_cluster_that_lost_its_quorum_goes_on_from_one_node() {
    let mut cluster = TestCluster::start(3, 2, 1);
    cluster.append_all(1, b"one\ntwo\n").success();
    cluster.append_all(2, b"three\n").success();
    cluster.check_tails(1, b"one\ntwo\n");
    cluster.check_tails(2, b"three\n");
    let old = cluster.config_file(2);
    let repair = ["repair", "--config", arg(&old)];
    check(&repair, &["in use by another process"]);
    (1..=3).for_each(|node| cluster.kill(node));
    for node in [1, 3] {
        fs::remove_dir_all(cluster.node_dir(node)).unwrap();
    }

    // Inspecting changes nothing, with or without a configuration to repair into.
    let new_2 = write_new(&cluster, 2, new_cluster_id());
    let before = bytes(&cluster.node_dir(2));
    let looks = |more: &[&str]| {
        let args: Vec<&str> = repair.iter().chain(more).copied().collect();
        String::from_utf8(run(&args).success()).unwrap()
    };
    for text in [looks(&[]), looks(&["--into", arg(&new_2)])] {
        for words in
            ["group 1: version 0, voters 1, 2, 3", "group 2:", "the only voter", "are lost", "Nothing was changed"]
        {
            assert!(text.contains(words), "{text} should say {words}");
        }
    }
    assert!(looks(&[]).contains("cluster = \""));
    assert!(!looks(&["--group", "2"]).contains("group 1:"));
    assert_eq!(bytes(&cluster.node_dir(2)), before);

    // Nothing may happen by mistake.
    let with =
        |more: &[&'static str]| -> Vec<String> { repair.iter().chain(more).map(|word| (*word).to_owned()).collect() };
    let refused = |args: &[&str], words: &[&str]| check(&[&repair[..], args].concat(), words);
    refused(&["--group", "3"], &["no group 3", "1 to 2"]);
    refused(&["--into", arg(&old)], &["`cluster` of its own"]);
    refused(&["--with", arg(&cluster.node_dir(3))], &["holds no node"]);
    refused(&["--with", arg(&cluster.node_dir(2))], &["in use"]);
    for (args, word) in [(with(&["--accept-data-loss"]), "--into"), (with(&["--yes"]), "--accept-data-loss")] {
        let finished = run(&args.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(finished.status.code(), Some(2));
        assert!(finished.stderr.contains(word), "{}", finished.stderr);
    }
    let unasked = [&repair[..], &["--into", arg(&new_2), "--accept-data-loss"]].concat();
    let finished = run_with_input(&unasked, b"");
    assert_eq!(finished.status.code(), Some(2));
    assert!(finished.stderr.contains("--yes"), "{}", finished.stderr);
    assert_eq!(bytes(&cluster.node_dir(2)), before);

    run(&[&unasked[..], &["--yes"]].concat()).success();
    check(&["serve", "--config", arg(&old)], &["was repaired", "two histories", "new-2"]);
    check(&repair, &["was repaired"]);
    let mut second = serve(&new_2);
    second.wait_stderr("come out of a repair");

    // The others join and get their votes, and then the first can go.
    let new_config = Config::read(&new_2).unwrap();
    let file = new_2.with_file_name("new-cluster.toml");
    fs::write(&file, toml::to_string(&new_config.cluster()).unwrap()).unwrap();
    let append = |group: &str, text: &[u8]| {
        run_with_input(&["append", "--cluster", arg(&file), "--group", group], text).success();
    };
    append("1", b"four\n");
    let id = u128::from_str_radix(&new_config.cluster, 16).unwrap();
    let others: Vec<Running> = [1, 3]
        .map(|node| {
            let new = write_new(&cluster, node, id);
            run(&["init", "--replace", "--config", arg(&new)]).success();
            serve(&new)
        })
        .into();
    for node in ["1", "3"] {
        for group in ["1", "2"] {
            run(&["member", "add", "--cluster", arg(&file), "--group", group, "--node", node]).success();
        }
    }
    drop(second);
    append("1", b"five\n");
    append("2", b"six\n");
    for (group, expected) in [("1", "one\ntwo\nfour\nfive\n"), ("2", "three\nsix\n")] {
        for node in ["1", "3"] {
            let args = ["tail", "--cluster", arg(&file), "--node", node, "--group", group, "--until-end"];
            assert_eq!(String::from_utf8(run(&args).success()).unwrap(), expected);
        }
    }
    drop(others);
}

/// Node 2 as the only survivor of a log of nine lines, after `damage` has changed the page with the fourth. A reader
/// has read two lines.
fn survivor_with_damage(damage: fn(&mut [u8], usize)) -> TestCluster {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| config.keep = Retention::UntilTrimmed);
    for number in 1..=9 {
        cluster.append_all(1, format!("line number {number}\n").as_bytes()).success();
        if number == 2 {
            cluster.tail(1, 1, &["--reader", "billing", "--advance", "unconfirmed"]);
        }
        // Each start writes a summary, from which a log can go on after a lost page.
        if number == 6 {
            cluster.stop(2);
            cluster.serve(2);
        }
        cluster.wait_whole();
    }
    cluster.tail(2, 1, &[]);
    cluster.stop(2);
    cluster.kill(1);
    cluster.kill(3);
    let (segment, mut bytes, at) = find_in_segments(&cluster.node_dir(2).join("shard-0"), b"line number 4");
    damage(&mut bytes, at);
    fs::write(segment, bytes).unwrap();
    cluster
}

/// Appends each line in a batch of its own, and returns them all.
fn append_nine_lines(cluster: &TestCluster) -> Vec<u8> {
    let mut appended = Vec::new();
    for number in 1..=9 {
        let line = format!("line number {number}\n");
        cluster.append_all(1, line.as_bytes()).success();
        appended.extend(line.bytes());
    }
    appended
}

/// Repairs and starts node 2. Returns the report, the node and the new cluster file.
fn repair_node_2(cluster: &TestCluster, flags: &[&str]) -> (String, Running, PathBuf) {
    let (old, new) = (cluster.config_file(2), write_new(cluster, 2, new_cluster_id()));
    let repair = ["repair", "--config", arg(&old), "--into", arg(&new), "--damaged-too", "--accept-data-loss", "--yes"];
    let report = String::from_utf8(run(&[&repair, flags].concat()).success()).unwrap();
    let file = new.with_file_name("new-cluster.toml");
    fs::write(&file, toml::to_string(&Config::read(&new).unwrap().cluster()).unwrap()).unwrap();
    (report, serve(&new), file)
}

fn tail_of_node_2(file: &Path, flags: &[&str]) -> Finished {
    run(&[&["tail", "--cluster", arg(file), "--node", "2", "--group", "1", "--until-end"], flags].concat())
}

#[test]
fn a_repair_keeps_the_entries_on_both_sides_of_damage_and_the_readers() {
    let damages: [fn(&mut [u8], usize); 2] =
        [|bytes, at| bytes[at] ^= 1, |bytes, at| bytes[at / 4096 * 4096..][..4096].fill(0)];
    for damage in damages {
        let cluster = survivor_with_damage(damage);
        let (report, _node, file) = repair_node_2(&cluster, &[]);
        assert!(report.contains("indexes 4 to"), "{report}");
        let reader = tail_of_node_2(&file, &["--reader", "billing", "--advance", "unconfirmed"]);
        assert!(!reader.status.success() && reader.stdout == b"line number 3\n", "{reader:?}");
        assert!(reader.stderr.contains("The next intact entry has index"), "{reader:?}");
        assert_eq!(tail_of_node_2(&file, &["--from", "8"]).success(), b"line number 8\nline number 9\n");
        let out = file.with_file_name("export");
        check(&["export", "--cluster", arg(&file), "--group", "1", "--node", "2", "--out", arg(&out)], &["damaged"]);
    }
}

#[test]
fn a_second_repair_keeps_the_entries_before_the_first_ones_hole() {
    let cluster = survivor_with_damage(|bytes, at| bytes[at / 4096 * 4096..][..4096].fill(0));
    let (_, first, _) = repair_node_2(&cluster, &[]);
    drop(first);
    let repaired = Config::read(&cluster.config_file(2).with_file_name("new-2.toml")).unwrap();
    fs::remove_dir_all(cluster.node_dir(2)).unwrap();
    fs::rename(&repaired.dir, cluster.node_dir(2)).unwrap();
    cluster.configure(2, |config| config.cluster = repaired.cluster);

    let (report, _second, file) = repair_node_2(&cluster, &[]);
    assert!(report.contains("are lost") && !report.contains("no entry is lost"), "{report}");
    assert_eq!(tail_of_node_2(&file, &[]).stdout, b"line number 1\nline number 2\nline number 3\n");
    assert_eq!(tail_of_node_2(&file, &["--from", "8"]).success(), b"line number 8\nline number 9\n");
}

#[test]
fn a_group_with_a_lost_entry_leaves_its_node_with_all_others() {
    let cluster = survivor_with_damage(|bytes, at| bytes[at] ^= 1);
    let (_, _damaged_node, file) = repair_node_2(&cluster, &[]);
    let command = |line: &str| run(&Vec::from_iter(line.split(' ').chain(["--cluster", arg(&file)])));
    let cluster_id = Config::read(&file.with_file_name("new-2.toml")).unwrap().cluster;
    let _new_nodes = [1, 3].map(|node| {
        let config = write_new(&cluster, node, u128::from_str_radix(&cluster_id, 16).unwrap());
        run(&["init", "--replace", "--config", arg(&config)]).success();
        serve(&config)
    });
    command("group place --group 1 --nodes 1 --timeout 120").success();

    let tail = command("tail --node 1 --group 1 --until-end");
    assert_eq!(tail.stdout, b"line number 1\nline number 2\nline number 3\n");
    tail.check_failure(&["The next intact entry has index 5"]);
    assert!(command("tail --node 1 --group 1 --until-end --from 5").success().starts_with(b"line number 5\n"));
    assert!(command("status").stderr.contains("group 1 has lost entry 4"));
    let archive = file.with_file_name("archive");
    command(&format!("archive run --once --allow-tmpfs --to {}", arg(&archive))).check_failure(&["gap"]);
    let archived = |from| run(&["tail", "--archive", arg(&archive), "--group", "1", "--from", from]).stdout;
    assert_eq!(archived("1"), tail.stdout);
    assert!(archived("5").starts_with(b"line number 5\n"));
}

#[test]
fn a_restored_segment_fills_the_hole_on_all_replicas() {
    let mut cluster = TestCluster::start_with(2, 1, 1, |config| config.keep = Retention::UntilTrimmed);
    cluster.run("group place --group 1 --nodes 1").success();
    let expected = append_nine_lines(&cluster);
    let flip = |cluster: &mut TestCluster, text: &[u8]| {
        cluster.stop(1);
        let (segment, mut bytes, at) = find_in_segments(&cluster.node_dir(1).join("shard-0"), text);
        bytes[at] ^= 1;
        fs::write(segment, bytes).unwrap();
        cluster.serve(1);
    };
    flip(&mut cluster, b"line number 4");
    cluster.run("group place --group 1 --nodes 1,2 --timeout 120").success();
    wait_for("the loss in the status", || cluster.status().stderr.contains("group 1 has lost entry 4").then_some(()));

    flip(&mut cluster, b"mine number 4");
    wait_for("the end of the hole", || (!cluster.status().stderr.contains("entry 4")).then_some(()));
    cluster.check_tails(1, &expected);
}

/// Node 3 is down, and has the only good copy of entry 4. Returns all entries too.
fn with_good_copy_on_stopped_node() -> (TestCluster, Vec<u8>) {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| config.keep = Retention::UntilTrimmed);
    let expected = append_nine_lines(&cluster);
    cluster.check_tails(1, &expected);
    for node in 1..=3 {
        cluster.stop(node);
    }
    for node in [1, 2] {
        let (segment, mut bytes, at) = find_in_segments(&cluster.node_dir(node).join("shard-0"), b"line number 4");
        bytes[at] ^= 1;
        fs::write(segment, bytes).unwrap();
        cluster.serve(node);
    }
    (cluster, expected)
}

#[test]
fn a_node_that_is_down_keeps_its_replica_while_another_is_damaged() {
    let (mut cluster, expected) = with_good_copy_on_stopped_node();
    let refusal = ["node 3 does not report, and may have the entries 4 to 4", "--accept-loss"];
    // Without its vote, the node still has its replica.
    cluster.run("member remove --group 1 --node 3").success();
    let is_awaited = || cluster.status().stderr.contains("only node 3 may have a copy").then_some(());
    wait_for("the learner in the status", is_awaited);
    cluster.run("member remove --directory 0 --node 3").success();
    cluster.run("member forget --node 3").check_failure(&refusal);
    let drain = "balance --drain 3 --copies 2";
    cluster.run(drain).check_failure(&refusal);

    cluster.serve(3);
    wait_for("the repair", || (!cluster.status().stderr.contains("lacks entry 4")).then_some(()));
    cluster.run(drain).success();
    cluster.check_tails_at(&[1, 2], 1, &expected);
}

#[test]
fn an_operator_can_give_up_the_copy_of_a_node_that_is_down() {
    let (cluster, _) = with_good_copy_on_stopped_node();
    cluster.run("balance --drain 3 --copies 2").check_failure(&["group 1 cannot move", "node 3 does not report"]);
    let drain = cluster.run("balance --drain 3 --copies 2 --accept-loss");
    assert!(drain.stderr.contains("giving up node 3's copy of group 1, although node 1 lacks entry 4"), "{drain:?}");
    drain.success();
    cluster.run("member forget --node 3").success();
    assert_eq!(cluster.tail(1, 1, &["--from", "9"]), b"line number 9\n");
}

#[test]
fn a_repair_that_ends_at_damage_does_not_prefer_a_replica_that_begins_after_it() {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| config.keep = Retention::UntilTrimmed);
    cluster.run("group place --group 1 --nodes 2").success();
    append_nine_lines(&cluster);
    cluster.stop(2);
    let (segment, mut bytes, at) = find_in_segments(&cluster.node_dir(2).join("shard-0"), b"line number 4");
    bytes[at] ^= 1;
    fs::write(segment, bytes).unwrap();
    cluster.serve(2);
    cluster.run("group place --group 1 --nodes 2,1 --timeout 120").success();
    (1..=3).for_each(|node| cluster.stop(node));

    let (_, _node, file) = repair_node_2(&cluster, &["--end-at-damage", "--with", arg(&cluster.node_dir(1))]);
    assert_eq!(tail_of_node_2(&file, &[]).success(), b"line number 1\nline number 2\nline number 3\n");
}

#[test]
fn a_repair_does_not_end_a_log_at_damage_in_its_truncated_entries() {
    let mut cluster = TestCluster::start_with(3, 1, 1, |config| config.keep = Retention::UntilTrimmed);
    append_nine_lines(&cluster);
    cluster.run("log truncate --group 1 --before 8").success();
    cluster.wait_whole();
    (1..=3).for_each(|node| cluster.stop(node));
    let (segment, mut bytes, at) = find_in_segments(&cluster.node_dir(2).join("shard-0"), b"line number 4");
    bytes[at] ^= 1;
    fs::write(segment, bytes).unwrap();

    let (report, _node, file) = repair_node_2(&cluster, &["--end-at-damage"]);
    assert!(report.contains("--end-at-damage does not apply to group 1"), "{report}");
    assert_eq!(tail_of_node_2(&file, &["--from", "8"]).success(), b"line number 8\nline number 9\n");
}

#[test]
fn a_repair_can_end_the_log_at_its_damage() {
    let cluster = survivor_with_damage(|bytes, at| bytes[at] ^= 1);
    let (report, _node, file) = repair_node_2(&cluster, &["--end-at-damage"]);
    assert!(report.contains("WARNING: the log of group 1 ends at its damage"), "{report}");
    assert_eq!(tail_of_node_2(&file, &[]).success(), b"line number 1\nline number 2\nline number 3\n");
}

#[test]
fn a_repair_uses_the_wal_dirs_and_survives_a_lost_shard() {
    let mut cluster = TestCluster::start(3, 2, 2);
    cluster.append_all(1, b"one\n").success();
    cluster.check_tails(1, b"one\n");
    (1..=3).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.node_dir(2).join("shard-0")).unwrap();
    let disk = cluster.cluster_file().with_file_name("disk");
    fs::create_dir(&disk).unwrap();
    cluster.configure(2, |config| config.wal_dirs = vec![disk.clone()]);
    let (report, _node, file) = repair_node_2(&cluster, &[]);
    assert!(report.contains("group 2: it would begin empty"), "{report}");
    assert_eq!(tail_of_node_2(&file, &[]).success(), b"one\n");
    assert_eq!(fs::read_dir(disk).unwrap().count(), 2);
}

#[test]
fn an_operator_can_forget_a_node_that_may_have_the_last_copy() {
    let (cluster, _) = with_good_copy_on_stopped_node();
    cluster.run("member remove --group 1 --node 3").success();
    cluster.run("member remove --directory 0 --node 3").success();
    cluster.run("member forget --node 3").check_failure(&["--accept-loss"]);
    cluster.run("member forget --node 3 --accept-loss").success();
    assert_eq!(cluster.tail(1, 1, &["--from", "9"]), b"line number 9\n");
}
