//! Named readers resume, and `synod tail` continues, across kills, restarts, paused consumers and partitions.

use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use synod::config::Retention;
use synod::error::Rejection;
use synod::{Config, Node, Options};
use synod_sim::free_addresses;

use crate::cluster::{TestCluster, members};
use crate::process::{Finished, PATIENCE, Running, arg, check, run, temporary, wait_for};

/// Numbered lines.
pub(crate) fn lines(numbers: std::ops::RangeInclusive<u32>) -> Vec<u8> {
    numbers.flat_map(|number| format!("this is line {number}\n").into_bytes()).collect()
}

/// Fails unless a command has written exactly these lines, without printing all of them.
pub(crate) fn check_lines(got: &[u8], numbers: std::ops::RangeInclusive<u32>) {
    let begin = String::from_utf8_lossy(&got[..got.len().min(40)]);
    assert!(got == lines(numbers.clone()), "{} bytes from {begin:?} on, and not lines {numbers:?}", got.len());
}

/// The arguments of a command for this cluster, and more.
pub(crate) fn args(cluster: &TestCluster, command: &str, more: &str) -> Vec<String> {
    let file = cluster.cluster_file();
    let head = command.split(' ').chain(["--cluster", arg(&file)]);
    head.chain(more.split_whitespace()).map(str::to_owned).collect()
}

fn text(finished: Finished) -> String {
    String::from_utf8(finished.success()).unwrap()
}

/// The lines of `synod reader list` without the heading, split into words.
pub(crate) fn readers(cluster: &TestCluster) -> Vec<Vec<String>> {
    let listed = text(run(&args(cluster, "reader list", "")));
    listed.lines().skip(1).map(|line| line.split_whitespace().map(str::to_owned).collect()).collect()
}

#[test]
fn a_reader_that_comes_back_has_every_line() {
    let mut cluster = TestCluster::start(3, 1, 1);
    let tail = |cluster: &TestCluster, more| {
        args(cluster, "tail", &format!("--group 1 --reader billing --advance unconfirmed {more}"))
    };
    cluster.append_all(1, &lines(1..=2000)).success();
    let reader = Running::start(&tail(&cluster, "--node 2"));
    wait_for("its place on all nodes", || {
        let places = readers(&cluster);
        (places.len() == 3 && places.iter().all(|line| line[2] == "2001" && line[3] == "0")).then_some(())
    });
    cluster.append_all(1, &lines(2001..=3000)).success();
    reader.signal(Signal::KILL);
    let before = reader.finish().stdout;
    assert!(before.len() >= lines(1..=2000).len());
    cluster.kill(2);
    cluster.append_all(1, &lines(3001..=4000)).success();
    cluster.serve(2);
    // Lines that it had may come again, but none is missing.
    let all = lines(1..=4000);
    let after = run(&tail(&cluster, "--node 2 --until-end")).success();
    assert!(all.starts_with(&before) && all.ends_with(&after), "{} and {} bytes", before.len(), after.len());
    assert!(before.len() + after.len() >= all.len(), "{} and {} bytes of {}", before.len(), after.len(), all.len());
    assert!(after.len() <= lines(2001..=4000).len(), "its place was noted before the kill");

    // After a clean end nothing comes again, even if all nodes are killed, and even at another node.
    cluster.append_all(1, &lines(4001..=4100)).success();
    let mut reader = Running::start(&tail(&cluster, "--node 2"));
    reader.wait_stdout("line 4100\n");
    reader.signal(Signal::TERM);
    check_lines(&reader.finish().success(), 4001..=4100);
    (1..=3).for_each(|node| cluster.kill(node));
    (1..=3).for_each(|node| cluster.serve(node));
    cluster.append_all(1, &lines(4101..=4200)).success();
    check_lines(&run(&tail(&cluster, "--node 3 --until-end")).success(), 4101..=4200);
    check(&tail(&cluster, "--node 1 --until-end --from 7"), &["is at index 4201", "leave out --from"]);
    // A node that was away has an earlier position, which does not count.
    cluster.kill(3);
    cluster.append_all(1, &lines(4201..=4300)).success();
    check_lines(&run(&tail(&cluster, "--node 1 --until-end")).success(), 4201..=4300);
    cluster.serve(3);
    assert_eq!(run(&tail(&cluster, "--node 3 --until-end")).success(), b"");
    let other =
        args(&cluster, "tail", "--group 1 --reader other --advance unconfirmed --node 1 --until-end --from 4300");
    check_lines(&run(&other).success(), 4300..=4300);
}

/// A node whose log is trimmed as soon as possible.
fn small_logs(config: &mut Config) {
    (config.keep, config.segment_mib, config.retain_mib, config.spare_segments) = (Retention::Window, 4, 4, 0);
    config.wal_mib_max = 256;
}

#[test]
fn what_a_reader_has_not_read_stays_until_it_is_dropped() {
    let mut cluster = TestCluster::start_with(1, 1, 1, small_logs);
    // 100 entries, of 10 MB together.
    let much: Vec<u8> = (0..100).flat_map(|_| [&[b'x'; 99_999][..], b"\n"].concat()).collect();
    let first_index = |cluster: &TestCluster| {
        // It fails while a group has no leader, but still shows the others.
        let table = String::from_utf8(cluster.status().stdout).unwrap();
        let words: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
        words[15].parse::<u64>().unwrap()
    };
    cluster.append_all(1, &lines(1..=10)).success();
    let tail = args(&cluster, "tail", "--node 1 --group 1 --reader slow --advance unconfirmed --until-end");
    check_lines(&run(&tail).success(), 1..=10);
    cluster.append_all(1, &lines(11..=20)).success();
    for _ in 0..2 {
        cluster.append_all(1, &much).success();
        cluster.append_all(1, &much).success();
        cluster.kill(1);
        cluster.serve(1);
        cluster.wait_leaders();
    }
    assert!(first_index(&cluster) <= 11, "it is kept");
    assert_eq!(readers(&cluster), [["1", "1", "11", "410", "slow"]]);
    let mut rest = Running::start(&args(&cluster, "tail", "--node 1 --group 1 --reader slow --advance unconfirmed"));
    rest.wait_stdout("line 20\n");
    rest.signal(Signal::KILL);
    assert!(rest.finish().stdout.starts_with(&lines(11..=20)));

    let dropped = text(run(&args(&cluster, "reader drop", "--group 1 slow")));
    assert_eq!(dropped, "reader \"slow\" of group 1 is dropped on node 1\n");
    assert!(readers(&cluster).is_empty());
    check(&args(&cluster, "reader drop", "--group 1 slow"), &["no reader \"slow\"", "synod reader list"]);
    cluster.append_all(1, &much).success();
    wait_for("the end of what nobody needs", || (first_index(&cluster) > 20).then_some(()));
    // A new reader begins with the first entry that is left.
    let begins = Running::start(&args(&cluster, "tail", "--node 1 --group 1 --reader new --advance unconfirmed"));
    wait_for("its place", || readers(&cluster).first().filter(|line| line[2].parse::<u64>().unwrap() > 20).cloned());
    drop(begins);
    let early = args(&cluster, "tail", "--node 1 --group 1 --reader early --advance unconfirmed --from 5");
    check(&early, &["was trimmed", "--from "]);
}

#[test]
fn a_node_that_is_away_when_a_reader_is_dropped_is_named() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, &lines(1..=3)).success();
    run(&args(&cluster, "tail", "--node 1 --group 1 --reader gone --advance unconfirmed --until-end")).success();
    assert_eq!(readers(&cluster).len(), 3);
    cluster.kill(3);
    let order = args(&cluster, "reader drop", "--group 1 gone");
    let finished = run(&order);
    finished.check_failure(&["node 3 may still have", "refused"]);
    assert!(String::from_utf8_lossy(&finished.stdout).contains("dropped on node 1, 2"));
    // Alone, node 3 cannot learn of the drop.
    cluster.stop(1);
    cluster.stop(2);
    cluster.serve(3);
    let listed = cluster.run("reader list");
    listed.check_failure(&["may be incomplete", "node 1 at"]);
    assert!(String::from_utf8_lossy(&listed.stdout).contains("gone"));
    let tail = args(&cluster, "tail", "--node 3 --group 1 --reader gone --advance never");
    let mut tail = Running::start(&tail);
    tail.wait_stderr("to agree on reader");
    // A new reader of that name does not skip to node 3's cursor, although node 3 may still list it.
    cluster.serve(1);
    cluster.serve(2);
    tail.wait_stdout("line 1\n");
}

#[test]
fn a_node_that_was_down_retains_nothing_that_its_reader_has_passed() {
    let mut cluster = TestCluster::start(3, 1, 1);
    let read_on = |cluster: &TestCluster, numbers| {
        cluster.append_all(1, &lines(numbers)).success();
        cluster.tail(1, 1, &["--reader", "billing", "--advance", "unconfirmed"]);
    };
    read_on(&cluster, 1..=10);
    cluster.kill(3);
    read_on(&cluster, 11..=20);
    for _ in 0..2 {
        cluster.serve(3);
        wait_for("the cursor on node 3", || readers(&cluster).iter().all(|line| line[2] == "21").then_some(()));
        cluster.run("trim --group 1 --node 3 --before 21").success();
        cluster.stop(3);
    }
}

#[test]
fn a_new_reader_does_not_begin_beyond_the_end() {
    let cluster = TestCluster::start(1, 1, 1);
    cluster.append_all(1, &lines(1..=10)).success();
    let tail = |more| args(&cluster, "tail", &format!("--group 1 --reader billing --advance unconfirmed {more}"));
    check(&tail("--from 12 --until-end"), &["ends with index 10"]);
    check(&tail("--from 12"), &["ends with index 10"]);
    assert!(readers(&cluster).is_empty());
    run(&tail("--from 11 --until-end")).success();
}

#[test]
fn a_cursor_passes_only_the_entries_that_are_safe() {
    let cluster = TestCluster::start(1, 1, 1);
    let tail = |more: &str| args(&cluster, "tail", &format!("--group 1 --reader billing --until-end {more}"));
    let confirm = |script: &str| run(&[tail("-- sh -c"), vec![script.to_owned()]].concat());
    cluster.append_all(1, &lines(1..=10)).success();
    let refused = run(&tail(""));
    assert!(refused.status.code() == Some(2) && refused.stderr.contains("`-- COMMAND`"), "{refused:?}");
    assert!(refused.stdout.is_empty() && readers(&cluster).is_empty());

    check_lines(&run(&tail("--advance never")).success(), 1..=10);
    confirm("cat; exit 3").check_failure(&["has failed", "entries 1 to 10 again"]);
    confirm("read line").check_failure(&["has not read all"]);
    check_lines(&confirm("test $FIRST_INDEX = 1 && cat").success(), 1..=10);

    cluster.append_all(1, &lines(11..=20)).success();
    let path = cluster.cluster_file().with_file_name("copy");
    let to_file = || {
        let file = std::fs::File::options().create(true).append(true).open(&path).unwrap();
        Running::start_with(&tail(""), |command| _ = command.stdout(file)).finish().success();
    };
    to_file();
    to_file();
    check_lines(&std::fs::read(&path).unwrap(), 11..=20);

    // A large entry is a batch of its own.
    cluster.append_all(1, &[&lines(21..=21)[..], &vec![b'x'; 2 << 20]].concat()).success();
    confirm("cat; kill $PPID; sleep 0.2").check_failure(&["a signal came before the end"]);
    assert_eq!(readers(&cluster)[0][2], "22");
}

#[test]
fn a_group_has_no_readers_of_an_earlier_one_with_its_number() {
    let mut cluster = TestCluster::start(1, 1, 1);
    let group = |action| text(run(&args(&cluster, action, "--group 7")));
    group("group create");
    cluster.append_all(7, &lines(1..=3)).success();
    let tail = args(&cluster, "tail", "--node 1 --group 7 --reader billing --advance unconfirmed --until-end");
    check_lines(&run(&tail).success(), 1..=3);
    group("group drop");
    group("group create");
    assert!(readers(&cluster).is_empty());
    cluster.append_all(7, &lines(4..=9)).success();
    cluster.stop(1);
    cluster.serve(1);
    cluster.wait_leaders();
    assert!(readers(&cluster).is_empty());
    // Nor does the file keep its name for ever.
    let noted = || std::fs::read(cluster.node_dir(1).join("pins")).unwrap().windows(7).any(|name| name == b"billing");
    wait_for("the end of its place", || (!noted()).then_some(()));
    check_lines(&run(&tail).success(), 4..=9);
    assert!(noted());
}

#[test]
fn a_tail_ends_with_its_group_and_leaves_no_cursor_in_the_next() {
    let cluster = TestCluster::start(1, 1, 1);
    let group = |action| text(run(&args(&cluster, action, "--group 7")));
    group("group create");
    cluster.append_all(7, &lines(1..=3)).success();
    let mut tail = Running::start(&args(&cluster, "tail", "--node 1 --group 7 --reader billing --advance unconfirmed"));
    tail.wait_stdout("line 3\n");
    tail.signal(Signal::STOP);
    group("group drop");
    group("group create");
    cluster.append_all(7, &lines(11..=15)).success();
    tail.signal(Signal::CONT);
    tail.wait_stderr("it was dropped, and a new group has its id");
    check_lines(&tail.finish().stdout, 1..=3);
    check_lines(
        &run(&args(&cluster, "tail", "--node 1 --group 7 --reader billing --advance unconfirmed --until-end"))
            .success(),
        11..=15,
    );
}

#[test]
fn a_program_that_embeds_a_node_has_readers_too() {
    let dir = temporary();
    let mut config = Config::new(synod::config::new_cluster_id(), 1, dir.path().join("data"), members(1));
    (config.spare_segments, config.segment_mib) = (0, 4);
    Node::init(&config).unwrap();
    let node = Node::start(config.clone(), Options::default()).unwrap();
    let log = node.handle();
    log.wait_leader(1, PATIENCE).unwrap();
    for entry in [b"one", b"two"] {
        log.propose(1, entry).wait().unwrap();
    }
    assert_eq!(log.log(1).unwrap().unwrap().keep, Some(Retention::UntilTrimmed));
    log.set_retention(1, Retention::Auto).wait().unwrap();
    assert_eq!(
        log.set_retention(synod::admin::catalog_group(0), Retention::Window).wait(),
        Err(Rejection::UnknownGroup.into())
    );
    log.set_cursor(1, "one", 1).wait().unwrap();
    log.set_cursor(1, "two", 1).wait().unwrap();
    log.set_cursor(1, "two", 2).wait().unwrap();
    log.drop_cursor(1, "one").wait().unwrap();
    assert_eq!(log.set_cursor(1, "", 2).wait().unwrap_err().kind(), synod::ErrorKind::Invalid);
    assert!(log.set_cursor(1, "", 2).wait().unwrap_err().to_string().contains("1 to 256 bytes"));
    assert!(log.set_cursor(9, "two", 2).wait().unwrap_err().to_string().contains("no group 9"));
    node.shutdown();
    assert_eq!(log.set_cursor(1, "two", 3).wait().unwrap_err().to_string(), "the node is stopping");

    let node = Node::start(config, Options::default()).unwrap();
    let log = node.handle();
    let places: Vec<_> = log.cursors(1).unwrap().into_iter().map(|reader| (reader.name, reader.index)).collect();
    assert_eq!(places, [("two".to_owned(), 2)]);
    let held = log.log(1).unwrap().unwrap();
    assert_eq!((held.keep, held.first_index, held.next_index), (Some(Retention::UntilTrimmed), 1, 3));
    assert_eq!(log.log(9), Ok(None));
}

#[test]
fn a_tail_goes_on_when_its_node_restarts() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, &lines(1..=10)).success();
    let mut tail = Running::start(&args(&cluster, "tail", "--node 2 --group 1"));
    tail.wait_stdout("line 10\n");
    cluster.kill(2);
    cluster.append_all(1, &lines(11..=20)).success();
    tail.wait_stderr("synod waits: node 2 at ");
    cluster.serve(2);
    tail.wait_stdout("line 20\n");
    cluster.stop(2);
    cluster.serve(2);
    cluster.append_all(1, &lines(21..=30)).success();
    tail.wait_stdout("line 30\n");
    tail.signal(Signal::TERM);
    check_lines(&tail.finish().stdout, 1..=30);
}

#[test]
fn a_pager_that_stands_still_gets_all_and_what_it_leaves_comes_again() {
    let mut cluster = TestCluster::start(1, 1, 1);
    let all = lines(1..=200_000);
    cluster.append_all(1, &all).success();
    let tail = args(&cluster, "tail", "--node 1 --group 1 --reader pager --advance unconfirmed");
    let start = || {
        let (pager, writer) = std::io::pipe().unwrap();
        let tail = Running::start_with(&tail, |command| {
            command.stdout(Stdio::from(writer));
        });
        (pager, tail)
    };
    let (mut pager, _tail) = start();
    let mut read = vec![0; lines(1..=1).len()];
    pager.read_exact(&mut read).unwrap();
    // The pipe is full now, and its pager reads nothing, while the node restarts.
    wait_for("the place of the pager", || (readers(&cluster)[0][2] == "2").then_some(()));
    cluster.kill(1);
    std::thread::sleep(Duration::from_secs(3));
    cluster.serve(1);
    read.resize(all.len(), 0);
    pager.read_exact(&mut read[lines(1..=1).len()..]).unwrap();
    assert!(read == all);
    wait_for("its place at the end", || (readers(&cluster)[0][2] == "200001").then_some(()));

    // It ends in the middle of a line.
    cluster.append_all(1, &all).success();
    let (mut pager, tail) = start();
    pager.read_exact(&mut read[..lines(1..=1000).len() + 5]).unwrap();
    drop(pager);
    tail.finish().success();
    assert_eq!(readers(&cluster)[0][2], "201001");
}

#[test]
fn a_tail_until_the_end_says_what_it_waits_for_and_gives_up() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, &lines(1..=10)).success();
    cluster.wait_whole();
    let until_end = args(&cluster, "tail", "--node 3 --group 1 --until-end --patience 4");
    check_lines(&run(&until_end).success(), 1..=10);

    // Node 3 and the others look for each other at addresses where nobody listens.
    let whole = [1, 2, 3].map(|node| (cluster.config_file(node), std::fs::read(cluster.config_file(node)).unwrap()));
    let nowhere = free_addresses(3);
    for (node, (path, _)) in (1..=3).zip(&whole) {
        cluster.stop(node);
        let mut config = Config::read(path).unwrap();
        for (member, address) in config.members.iter_mut().zip(&nowhere) {
            if (member.node == 3) != (node == 3) {
                member.address = *address;
            }
        }
        std::fs::write(path, toml::to_string(&config).unwrap()).unwrap();
    }
    [1, 2].into_iter().for_each(|node| cluster.serve(node));
    cluster.append_all(1, &lines(11..=20)).success();
    cluster.serve(3);
    let finished = run(&until_end);
    finished.check_failure(&["node 3 knows no leader of group 1", "no progress for ", "--from 11"]);
    assert!(finished.stderr.contains("synod waits: node 3 knows no leader"), "{}", finished.stderr);
    check_lines(&finished.stdout, 1..=10);

    // The node makes no progress, and then it is gone.
    let mut waits = Running::start(&args(&cluster, "tail", "--node 3 --group 1 --until-end --patience 600"));
    waits.wait_stderr("knows no leader");
    cluster.kill(3);
    waits.wait_stderr("synod waits: node 3 at ");
    run(&until_end).check_failure(&["node 3 at ", "refused", "--from 1"]);
    // When it can reach the others again, everything arrives.
    [1, 2].into_iter().for_each(|node| cluster.stop(node));
    whole.iter().for_each(|(path, text)| std::fs::write(path, text).unwrap());
    (1..=3).for_each(|node| cluster.serve(node));
    check_lines(&waits.finish().success(), 1..=20);
}

#[test]
fn names_that_no_reader_can_have_are_refused() {
    let dir = temporary();
    let file = dir.path().join("cluster.toml");
    let long = "x".repeat(300);
    for (name, words) in
        [(&*long, "1 to 256 bytes, and this one has 300"), ("two\nlines", "line breaks"), ("", "has 0")]
    {
        for before in [&["tail", "--node", "1", "--reader"][..], &["reader", "drop"]] {
            let finished = run(&[before, &[name, "--group", "1", "--cluster", arg(&file)]].concat());
            assert_eq!(finished.status.code(), Some(2), "{}", finished.stderr);
            assert!(finished.stderr.starts_with("synod: ") && finished.stderr.contains(words), "{}", finished.stderr);
            assert_eq!(finished.stderr.lines().count(), 1, "{}", finished.stderr);
        }
    }
}

#[test]
fn every_node_knows_how_long_a_group_keeps_its_log() {
    let cluster = TestCluster::start(3, 2, 2);
    // The last words of the group's lines in `status`.
    let kept = |group: &str| {
        // It fails while a group has no leader, but still shows the others.
        let table = String::from_utf8(cluster.status().stdout).unwrap();
        // The first column, seven wide, is empty in the lines of the other nodes.
        let rows = table.lines().skip_while(|line| line[..7].trim_start() != group).take(3);
        rows.map(|line| line.split_whitespace().last().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let wait_kept = |group, keep: &str| wait_for(keep, || (kept(group) == [keep; 3]).then_some(()));
    wait_kept("1", "until_trimmed");
    for keep in ["window", "until_trimmed", "window"] {
        let told = text(run(&args(&cluster, "group keep", &format!("--group 1 {keep}"))));
        assert_eq!(told, format!("the log of group 1 keeps entries: {keep}\n"));
        wait_kept("1", keep);
    }
    let others = wait_for("the other group in the status", || Some(kept("2")).filter(|rows| rows.len() == 3));
    assert_eq!(others, ["until_trimmed"; 3], "the others keep theirs as before");
    let made = text(run(&args(&cluster, "group create", "--group 7 --keep until_trimmed")));
    assert!(made.starts_with("group 7, uid ") && made.ends_with("keeps entries: until_trimmed\n"), "{made}");
    wait_kept("7", "until_trimmed");
    check(&args(&cluster, "group keep", "--group 9 window"), &["no group 9"]);
    let directory = synod::admin::catalog_group(0);
    check(&args(&cluster, "group keep", &format!("--group {directory} window")), &["directory 0 has no entries"]);
}

#[test]
fn a_reader_keeps_its_place_while_all_nodes_are_replaced() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, &lines(1..=10)).success();
    check_lines(&cluster.tail(1, 1, &["--reader", "billing", "--advance", "unconfirmed"]), 1..=10);
    cluster.append_all(1, &lines(11..=20)).success();
    for node in 1..=3 {
        cluster.stop(node);
        std::fs::remove_dir_all(cluster.node_dir(node)).unwrap();
        run(&["init", "--replace", "--config", arg(&cluster.config_file(node))]).success();
        cluster.serve(node);
        cluster.run("status --wait 30").success();
    }
    // The cursor is on their disks too.
    (1..=3).for_each(|node| cluster.stop(node));
    (1..=3).for_each(|node| cluster.serve(node));
    check_lines(&cluster.tail(2, 1, &["--reader", "billing", "--advance", "unconfirmed"]), 11..=20);
}

#[test]
fn a_new_reader_does_not_skip_to_the_cursor_of_a_node_that_missed_the_drop() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, &lines(1..=10)).success();
    cluster.check_tails(1, &lines(1..=10));
    check_lines(&cluster.tail(1, 1, &["--reader", "billing", "--advance", "unconfirmed"]), 1..=10);
    cluster.stop(3);
    cluster.run("reader drop --group 1 billing").check_failure(&["node 3"]);
    for node in [1, 2] {
        cluster.client().set_cursor(node, 1, "billing", 3, PATIENCE).unwrap();
    }
    cluster.serve(3);
    check_lines(&cluster.tail(3, 1, &["--reader", "billing", "--advance", "unconfirmed"]), 3..=10);
}

#[test]
fn a_leader_without_a_quorum_earns_no_success() {
    let mut cluster = TestCluster::start(3, 1, 1);
    cluster.append_all(1, &lines(1..=10)).success();
    cluster.run("group create --group 7").success();
    cluster.wait_whole();
    let (leader, _) = cluster.leader(1);
    // The others might as well have elected a successor. The leader steps down only after a moment.
    cluster.nodes().into_iter().filter(|node| *node != leader).for_each(|node| cluster.kill(node));
    let commands = [
        ("tail", "--group 1 --until-end --patience 1"),
        ("read", "--group 1 --timeout-ms 1000"),
        ("group list", "--timeout 1"),
        ("member show", "--group 1 --timeout 1"),
        ("transfer", &format!("--group 1 --to {leader}")),
        ("status", ""),
    ];
    for running in commands.map(|(command, more)| Running::start(&args(&cluster, command, more))) {
        let finished = running.finish();
        assert_eq!(finished.status.code(), Some(1), "{finished:?}");
    }
    check_lines(&cluster.run(&format!("read --group 1 --node {leader} --consistency stale")).success(), 1..=10);
    assert!(text(cluster.run(&format!("group list --node {leader}"))).starts_with("group 7"));
}
