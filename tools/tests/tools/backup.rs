//! `synod import` restores the output of `synod export` exactly once per entry, despite failures.

use std::ffi::OsString;
use std::fs;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use synod::client::log_requests::LogInfo;
use synod::config::Retention;
use synod::{Entries, GroupId, NodeId};
use synod_sim::free_addresses;
use synod_sim::relay::Relay;
use synod_sim::small_disk::SmallDisk;

use crate::cluster::{TestCluster, input};
use crate::process::{Finished, PATIENCE, Running, arg, check, run, run_with_input, temporary, wait_for};

/// The arguments of an export or an import.
fn args<'a>(command: &'a str, file: &'a str, group: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    [&[command, "--cluster", file, "--group", group], more].concat()
}

fn export(cluster: &TestCluster, group: GroupId, more: &[&str]) -> Finished {
    run(&args("export", arg(&cluster.cluster_file()), &group.to_string(), more))
}

/// Starts the import of a file.
fn start_import(cluster: &TestCluster, group: GroupId, file: &Path) -> Running {
    Running::start(&args("import", arg(&cluster.cluster_file()), &group.to_string(), &[arg(file)]))
}

fn import(cluster: &TestCluster, group: GroupId, file: &Path) -> Finished {
    start_import(cluster, group, file).finish()
}

/// Appends entries with any content.
fn append<E: AsRef<[u8]>>(cluster: &TestCluster, group: GroupId, entries: &[E]) {
    let mut client = cluster.client();
    let session = client.open_session(group).unwrap();
    for (entry, sequence) in entries.iter().zip(1..) {
        client.append(group, session, sequence, &Entries::one(entry.as_ref()).unwrap()).unwrap();
    }
}

/// All entries of a group, as a node has them.
fn entries_of(cluster: &TestCluster, node: NodeId, group: GroupId) -> Vec<Vec<u8>> {
    let (_, end) = cluster.leader(group);
    let mut client = cluster.client();
    let mut entries = Vec::new();
    while (entries.len() as u64) + 1 < end {
        let read = client.read(node, group, entries.len() as u64 + 1, Duration::from_secs(1)).unwrap();
        entries.extend(read.entries.iter().map(<[u8]>::to_vec));
    }
    entries
}

/// Fails unless every node has exactly these entries.
fn check_entries<E: AsRef<[u8]>>(cluster: &TestCluster, group: GroupId, expected: &[E]) {
    for node in cluster.nodes() {
        let found = entries_of(cluster, node, group);
        let same = found.iter().zip(expected).take_while(|(found, expected)| *found == expected.as_ref()).count();
        let (found, expected) = (found.len(), expected.len());
        assert!((found, same) == (expected, expected), "node {node}: {found} entries for {expected}, {same} the same");
    }
}

fn names_in(dir: &Path) -> Vec<OsString> {
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort_unstable();
    names
}

fn signal(cluster: &TestCluster, node: NodeId, signal: Signal) {
    kill_process(Pid::from_raw(cluster.pid(node) as i32).unwrap(), signal).unwrap();
}

#[test]
fn odd_entries_go_from_one_cluster_to_another() {
    let (from, to) = (TestCluster::start(1, 1, 1), TestCluster::start(3, 2, 2));
    let large: Vec<u8> = (0..3 << 20).map(|at: u64| ((at * at) >> 7) as u8).collect();
    let mut entries = vec![Vec::new(), b"\n\n".to_vec(), large, Vec::new(), b"\0\xff\r".to_vec(), Vec::new()];
    entries.extend((0..300).map(|at: usize| vec![at as u8; at * 7]));
    append(&from, 1, &entries);

    let dir = temporary();
    let file = dir.path().join("all.export");
    let exported = export(&from, 1, &["--out", arg(&file)]);
    let said = format!("synod: exported {} entries, {} bytes, of group 1", entries.len(), entries.concat().len());
    assert!(exported.stderr.contains(&said), "{}", exported.stderr);
    assert!(exported.success().is_empty());
    assert_eq!(export(&from, 1, &["--node", "1", "--out", "-"]).success(), fs::read(&file).unwrap());
    import(&to, 1, &file).success();
    check_entries(&to, 1, &entries);
    // A second import changes nothing.
    let again = import(&to, 1, &file);
    assert!(again.stderr.contains("; 306 of them were there already"), "{}", again.stderr);
    again.success();
    check_entries(&to, 1, &entries);

    // A part of the log, through pipes.
    let rest = export(&from, 1, &["--from", "5", "--out", "-"]).success();
    let note = dir.path().join("note");
    let cluster = to.cluster_file();
    run_with_input(&args("import", arg(&cluster), "2", &["--note", arg(&note), "-"]), &rest).success();
    check_entries(&to, 2, &entries[4..]);
    assert_eq!(names_in(dir.path()), ["all.export"], "notes are deleted");
}

#[test]
fn an_import_that_is_killed_again_and_again_brings_each_entry_once() {
    let mut cluster = TestCluster::start(3, 2, 1);
    let lines = input(5, 1000);
    let lines: Vec<&[u8]> = lines.split_inclusive(|byte| *byte == b'\n').collect();
    // Some blocks with many entries, and many blocks with one.
    let large = vec![b'x'; 200_000];
    let entries: Vec<&[u8]> = lines.chunks(10).flat_map(|lines| lines.iter().copied().chain([&large[..]])).collect();
    append(&cluster, 1, &entries);
    let dir = temporary();
    let file = dir.path().join("all.export");
    export(&cluster, 1, &["--out", arg(&file)]).success();

    let total = entries.len() as u64;
    for kill in 1..=6 {
        let import = start_import(&cluster, 2, &file);
        let leader = wait_for("progress", || {
            let (leader, next) = cluster.leader(2);
            (kill * total / 8 < next).then_some(leader)
        });
        // Every third time its leader is killed as well, right before it or right after.
        let (before, after) = (kill % 3 == 0, kill % 3 == 1);
        if before {
            cluster.kill(leader);
        }
        drop(import);
        if after {
            cluster.kill(leader);
        }
        assert!(cluster.leader(2).1 <= total, "it was killed midway");
        if before || after {
            cluster.serve(leader);
            cluster.wait_whole();
        }
    }
    import(&cluster, 2, &file).success();
    check_entries(&cluster, 2, &entries);
    assert_eq!(names_in(dir.path()), ["all.export"], "the note is deleted");
}

/// An export of group 1 with two entries, for imports into group 2 that are interrupted between them.
struct TwoBlocks {
    entries: [Vec<u8>; 2],
    export: Vec<u8>,
    dir: tempfile::TempDir,
}

impl TwoBlocks {
    /// Where the second block begins: after the header, and the head, the length and the entry of the first.
    const SECOND: usize = 48 + 24 + 4 + 250_000;

    fn new(cluster: &TestCluster) -> Self {
        // So large that they do not share a block.
        let entries = [vec![1; 250_000], vec![2; 50_000]];
        append(cluster, 1, &entries);
        Self { entries, export: export(cluster, 1, &["--out", "-"]).success(), dir: temporary() }
    }

    /// Imports an export from stdin.
    fn import(&self, cluster_file: &Path) -> Running {
        let note = self.dir.path().join("note");
        Running::start(&args("import", arg(cluster_file), "2", &["--note", arg(&note), "-"]))
    }

    fn import_all(&self, cluster: &TestCluster) -> Finished {
        let mut import = self.import(&cluster.cluster_file());
        // An import that is refused does not read it.
        let _ = import.take_stdin().write_all(&self.export);
        import.finish()
    }

    /// Imports the first block; the test writes the second one to the pipe.
    fn import_first(&self, cluster: &TestCluster, cluster_file: &Path) -> (Running, ChildStdin) {
        let mut import = self.import(cluster_file);
        let mut stdin = import.take_stdin();
        stdin.write_all(&self.export[..Self::SECOND]).unwrap();
        wait_for("the first block", || (cluster.leader(2).1 == 2).then_some(()));
        (import, stdin)
    }
}

fn applied_slot(cluster: &TestCluster, group: GroupId) -> u64 {
    cluster.client().leader(group).unwrap().1.applied_slot
}

#[test]
fn what_a_killed_import_had_on_its_way_takes_no_effect_later() {
    let cluster = TestCluster::start(1, 2, 1);
    let blocks = TwoBlocks::new(&cluster);
    let mut relay = None;
    let relayed = cluster.write_false_file(|cluster| {
        let address = &mut cluster.members[0].address;
        *address = relay.insert(Relay::start((Ipv4Addr::LOCALHOST, 0).into(), *address)).address();
    });
    let relay = relay.unwrap();
    let (import, mut stdin) = blocks.import_first(&cluster, &relayed);
    relay.hold_requests(true);
    let sent = relay.bytes_sent();
    stdin.write_all(&blocks.export[TwoBlocks::SECOND..]).unwrap();
    wait_for("the second block", || (relay.bytes_sent() > sent + 4096).then_some(()));
    drop(import);

    blocks.import_all(&cluster).success();
    check_entries(&cluster, 2, &blocks.entries);
    // Now the node gets the second block of the killed import, which takes a slot of the log.
    let before = applied_slot(&cluster, 2);
    relay.hold_requests(false);
    wait_for("the second block of the killed import", || (before < applied_slot(&cluster, 2)).then_some(()));
    check_entries(&cluster, 2, &blocks.entries);
}

#[test]
fn an_import_whose_session_has_expired_goes_on_in_another() {
    let cluster = TestCluster::start_with(1, 2, 1, |config| config.session_idle_seconds = 1);
    let blocks = TwoBlocks::new(&cluster);
    let (import, mut stdin) = blocks.import_first(&cluster, &cluster.cluster_file());
    let before = applied_slot(&cluster, 2);
    wait_for("the end of the session", || (before < applied_slot(&cluster, 2)).then_some(()));
    stdin.write_all(&blocks.export[TwoBlocks::SECOND..]).unwrap();
    drop(stdin);
    import.finish().success();
    check_entries(&cluster, 2, &blocks.entries);
}

#[test]
fn somebody_who_writes_meanwhile_is_noticed() {
    let cluster = TestCluster::start(1, 2, 1);
    let blocks = TwoBlocks::new(&cluster);
    let (import, mut stdin) = blocks.import_first(&cluster, &cluster.cluster_file());
    // Nor do two imports with the same note interfere with each other.
    blocks.import_all(&cluster).check_failure(&["note", "another import of this export is running"]);
    append(&cluster, 2, &["mine"]);
    stdin.write_all(&blocks.export[TwoBlocks::SECOND..]).unwrap();
    drop(stdin);
    import.finish().check_failure(&["somebody else", "entry for index 2", "at index 3"]);
    blocks.import_all(&cluster).check_failure(&["at index 2", "another entry", "nothing was appended"]);
}

#[test]
fn a_group_with_other_entries_is_refused() {
    let cluster = TestCluster::start(1, 5, 1);
    append(&cluster, 1, &["one", "two", "three", "four"]);
    let dir = temporary();
    let file = |name: &str, more: &[&str]| -> PathBuf {
        let path = dir.path().join(name);
        export(&cluster, 1, &[&["--out", arg(&path)], more].concat()).success();
        path
    };
    let (all, rest) = (file("all", &[]), file("rest", &["--from", "3"]));
    let refused = |group, file: &Path, words: &[&str]| {
        let before = entries_of(&cluster, 1, group);
        import(&cluster, group, file).check_failure(&[words, &["nothing was appended", "new group"]].concat());
        assert_eq!(entries_of(&cluster, 1, group), before);
    };
    append(&cluster, 2, &["one", "two", "3"]);
    refused(2, &all, &["group 2", "at index 3:", "another entry"]);
    refused(2, &rest, &["at index 1 (3 in the export):", "another entry"]);
    // It has the whole export, and more.
    append(&cluster, 3, &["three", "four", "five"]);
    refused(3, &rest, &["at index 3 (5 in the export):", "the export ends before that"]);
    // The same bytes, divided differently.
    append(&cluster, 4, &["onet", "wo"]);
    refused(4, &all, &["at index 1:", "another entry"]);
    assert_eq!(names_in(dir.path()), ["all", "rest"], "nothing needs a note");

    // An import continues a group that has the beginning of the export.
    append(&cluster, 5, &["one", "two"]);
    import(&cluster, 5, &all).success();
    check_entries(&cluster, 5, &["one", "two", "three", "four"]);
}

#[test]
fn an_import_goes_on_when_the_log_was_trimmed_meanwhile() {
    let cluster = TestCluster::start(1, 2, 1);
    let entries: Vec<Vec<u8>> = (0..30).map(|at| vec![at; 1_000_000]).collect();
    append(&cluster, 1, &entries);
    let whole = export(&cluster, 1, &["--out", "-"]).success();
    let (dir, file) = (temporary(), cluster.cluster_file());
    let (note, other) = (dir.path().join("note"), dir.path().join("other"));
    let (file, note, other) = (arg(&file), arg(&note), arg(&other));
    let with = |note| args("import", file, "2", &["--note", note, "-"]);
    let mut import = Running::start(&with(note));
    let mut stdin = import.take_stdin();
    stdin.write_all(&whole[..25_500_000]).unwrap();
    wait_for("25 entries", || (cluster.leader(2).1 == 26).then_some(()));
    drop(import);
    run(&["trim", "--cluster", file, "--node", "1", "--group", "2", "--before", "20"]).success();
    let first = cluster.client().leader(2).unwrap().1.first_index;
    assert!((2..=20).contains(&first), "{first}");

    // Only the import that appended the first entries knows what they were.
    run_with_input(&with(other), &whole).check_failure(&["trimmed", "nothing was appended"]);
    run_with_input(&with(note), &whole).success();
    assert_eq!(cluster.leader(2).1, 31);
    let left = cluster.tail(1, 2, &["--from", &first.to_string()]);
    assert!(left == entries[first as usize - 1..].concat());
}

#[test]
fn a_file_that_was_cut_or_damaged_is_imported_up_to_there() {
    let cluster = TestCluster::start(1, 5, 1);
    let TwoBlocks { entries, export: whole, dir } = TwoBlocks::new(&cluster);
    let file = dir.path().join("all.export");
    let path = arg(&file);

    fs::write(&file, &whole[..300_000]).unwrap();
    import(&cluster, 2, &file).check_failure(&[
        path,
        "cut off at byte 300000",
        "index 2",
        "are intact, and are in group 2",
    ]);
    check_entries(&cluster, 2, &entries[..1]);
    // Only the end is missing.
    fs::write(&file, &whole[..whole.len() - 24]).unwrap();
    import(&cluster, 3, &file).check_failure(&["cut off at byte 300104", "index 3", "are in group 3"]);
    check_entries(&cluster, 3, &entries);
    let mut damaged = whole.clone();
    damaged[280_000] ^= 4;
    fs::write(&file, &damaged).unwrap();
    import(&cluster, 4, &file).check_failure(&[path, "damaged", "byte 250076", "index 2", "are in group 4"]);
    check_entries(&cluster, 4, &entries[..1]);
    // With a complete copy it goes on.
    fs::write(&file, &whole).unwrap();
    for group in 2..=4 {
        import(&cluster, group, &file).success();
        check_entries(&cluster, group, &entries);
    }
    assert_eq!(names_in(dir.path()), ["all.export"], "notes are deleted");

    // Input that is no export in this format.
    for (bytes, words) in [
        (&b"one\ntwo\n"[..], "not an export"),
        (b"", "cut off at byte 0"),
        (&whole[..30], "cut off at byte 30"),
        (&[&whole[..8], b"\x02\0\0\0", &whole[12..]].concat(), "has format 2, and this release reads format 1"),
        (&[&whole[..40], b"\x02", &whole[41..]].concat(), "damaged in its header"),
    ] {
        fs::write(&file, bytes).unwrap();
        import(&cluster, 5, &file).check_failure(&[path, words, "nothing was appended"]);
    }
    check_entries::<&str>(&cluster, 5, &[]);
    assert_eq!(names_in(dir.path()), ["all.export"]);
}

#[test]
fn an_export_that_fails_or_is_killed_harms_no_file() {
    let cluster = TestCluster::start(1, 1, 1);
    let entries = vec![vec![3; 1 << 20]; 6];
    append(&cluster, 1, &entries);
    let dir = temporary();
    let file = dir.path().join("all.export");
    fs::write(&file, "before").unwrap();
    let cluster_file = cluster.cluster_file();
    let args = args("export", arg(&cluster_file), "1", &["--out", arg(&file)]);

    // The node is paused, so the export is killed midway.
    signal(&cluster, 1, Signal::STOP);
    let export_of_it = Running::start(&args);
    let unfinished = dir.path().join("all.export.unfinished");
    wait_for("its half", || unfinished.exists().then_some(()));
    check(&args, &["another export", arg(&file)]);
    drop(export_of_it);
    signal(&cluster, 1, Signal::CONT);
    assert_eq!(fs::read(&file).unwrap(), b"before");
    run(&args).success();
    assert_eq!(names_in(dir.path()), ["all.export"], "the half has become whole");
    assert!(fs::metadata(&file).unwrap().len() > 6 << 20);

    // What is not a file is not replaced.
    for (out, word) in [(dir.path(), "not a regular file"), (Path::new("/dev/null"), "not a regular file")] {
        export(&cluster, 1, &["--out", arg(out)]).check_failure(&[arg(out), word]);
    }
    export(&cluster, 1, &["--out", arg(&file.join("x"))]).check_failure(&[arg(&file)]);
    export(&cluster, 1, &["--out", "-", "--from", "9"]).check_failure(&["ends with index 6", "no index 9"]);
}

#[test]
#[ignore = "needs root"]
fn an_export_to_a_full_disk_harms_no_file() {
    let cluster = TestCluster::start(1, 1, 1);
    append(&cluster, 1, &vec![vec![3; 1 << 20]; 6]);
    let mount = temporary();
    let disk = SmallDisk::tmpfs(mount.path().to_owned(), 4);
    let file = disk.path().join("all.export");
    fs::write(&file, "before").unwrap();
    export(&cluster, 1, &["--out", arg(&file)]).check_failure(&[arg(&file), "No space left on device", "is deleted"]);
    assert_eq!(fs::read(&file).unwrap(), b"before");
    assert_eq!(names_in(disk.path()), ["all.export"]);
}

#[test]
fn an_export_has_what_was_committed_when_it_began() {
    let mut cluster = TestCluster::start(3, 2, 1);
    let mut appending = cluster.append(1);
    let mut stdin = appending.take_stdin();
    let line = vec![b'x'; 10_000];
    let lines = |from: usize, to: usize| -> Vec<Vec<u8>> {
        (from..to).map(|at| [format!("{at} ").as_bytes(), &line, b"\n"].concat()).collect()
    };
    stdin.write_all(&lines(0, 800).concat()).unwrap();
    wait_for("entries", || (cluster.leader(1).1 > 800).then_some(()));
    cluster.wait_whole();

    // Nobody reads its output yet, so it is stuck in the middle while more is appended, and while the node that it reads
    // from dies.
    let (mut output, pipe) = std::io::pipe().unwrap();
    let file = cluster.cluster_file();
    let export = Running::start_with(&args("export", arg(&file), "1", &["--out", "-"]), |command| {
        command.stdout(Stdio::from(pipe));
    });
    let mut exported = vec![0; 1000];
    output.read_exact(&mut exported).unwrap();
    stdin.write_all(&lines(800, 1600).concat()).unwrap();
    wait_for("more entries", || (cluster.leader(1).1 > 1600).then_some(()));
    let leader = cluster.leader(1).0;
    let follower = cluster.nodes().into_iter().find(|node| *node != leader).unwrap();
    cluster.kill(follower);
    let killed = follower.to_string();
    self::export(&cluster, 1, &["--node", &killed, "--out", "-"]).check_failure(&["node", &killed, "refused"]);
    output.read_to_end(&mut exported).unwrap();
    export.finish().success();
    drop(stdin);
    appending.finish().success();

    let dir = temporary();
    let path = dir.path().join("all.export");
    fs::write(&path, exported).unwrap();
    cluster.serve(follower);
    import(&cluster, 2, &path).success();
    check_entries(&cluster, 2, &lines(0, 800));
}

/// Lines of 1000 bytes, each with its number.
fn numbered(count: u32) -> Vec<u8> {
    (0..count).flat_map(|number| format!("{number:0999}\n").into_bytes()).collect()
}

/// One node with 4 MiB of window retention and a 40 MiB WAL limit.
fn small_window(groups: u64) -> TestCluster {
    TestCluster::start_with(1, groups, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib, config.wal_mib_max) = (Retention::Window, 4, 4, 40)
    })
}

fn log_of(cluster: &TestCluster, group: GroupId) -> LogInfo {
    cluster.client().log(1, group, PATIENCE).unwrap().unwrap()
}

#[test]
fn an_import_keeps_all_that_it_brings_or_fails_before_it_begins() {
    let (from, dir) = (TestCluster::start(1, 1, 1), temporary());
    let to = TestCluster::start_with(1, 2, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib) = (Retention::Window, 4, 4)
    });
    let (lines, file) = (numbered(14_000), dir.path().join("all.export"));
    from.append_all(1, &lines).success();
    export(&from, 1, &["--out", arg(&file)]).success();

    // The loss must be asked for, and a second run does not call the rest a success.
    let lossy = to.run(&format!("import --group 2 --window {}", arg(&file)));
    assert!(lossy.status.success() && lossy.stderr.contains("keeps only its newest entries"), "{}", lossy.stderr);
    wait_for("the window", || (log_of(&to, 2).first_index > 1).then_some(()));
    import(&to, 2, &file).check_failure(&["nothing was appended", "new group"]);

    to.run("group create --group 3").success();
    let imported = import(&to, 3, &file);
    assert!(imported.stderr.contains("from now on it keeps all"), "{}", imported.stderr);
    imported.success();
    to.append_all(1, &numbered(9_000)).success();
    to.check_tails(3, &lines);

    let small = TestCluster::start_with(1, 1, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib, config.wal_mib_max) = (Retention::Window, 4, 4, 20);
    });
    import(&small, 1, &file).check_failure(&["needs 14 MiB", "log of node 1", "nothing was appended", "wal_mib_max"]);
    let untouched = log_of(&small, 1);
    assert_eq!((untouched.next_index, untouched.keep), (1, Some(Retention::Window)));
}

#[test]
fn an_import_fails_if_its_group_is_made_a_window_and_loses_entries() {
    let (from, to, dir) = (TestCluster::start(1, 1, 1), small_window(1), temporary());
    from.append_all(1, &numbered(14_000)).success();
    let whole = export(&from, 1, &["--out", "-"]).success();
    let (note, file) = (dir.path().join("note"), to.cluster_file());
    let mut import = Running::start(&args("import", arg(&file), "1", &["--note", arg(&note), "-"]));
    let mut stdin = import.take_stdin();
    let (most, end) = whole.split_at(whole.len() - 24);
    stdin.write_all(most).unwrap();
    wait_for("all entries", || (to.leader(1).1 > 14_000).then_some(()));
    to.run("group keep --group 1 window").success();
    wait_for("the window", || (log_of(&to, 1).first_index > 1).then_some(()));
    stdin.write_all(end).unwrap();
    drop(stdin);
    import.finish().check_failure(&["has lost those before index"]);
}

#[test]
fn the_trimmed_log_of_a_state_machine_is_no_backup() {
    let cluster = TestCluster::prepare(1, 1, 1, |config| {
        (config.keep, config.segment_mib, config.retain_mib) = (Retention::Window, 4, 4)
    });
    let (address, dir) = (free_addresses(1)[0], temporary());
    let client = format!("--client=1={address}");
    let _node = Running::start(&["kv", "serve", &client, "--config", arg(&cluster.config_file(1))]);
    let set = |key: u32| {
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        redis::cmd("set").arg(key).arg(&[7_u8; 200_000][..]).exec(&mut connection)
    };
    wait_for("the store", || set(0).ok());
    let file = dir.path().join("store.export");
    export(&cluster, 1, &["--out", arg(&file)]).success();
    let whole = fs::read(&file).unwrap();

    (1..60).for_each(|key| wait_for("a key", || set(key).ok()));
    wait_for("a trimmed log", || (log_of(&cluster, 1).first_index > 1).then_some(()));
    export(&cluster, 1, &["--out", arg(&file)]).check_failure(&["a backup", "state machine", "--from"]);
    assert!(fs::read(&file).unwrap() == whole && names_in(dir.path()) == ["store.export"]);

    let part = export(&cluster, 1, &["--out", arg(&file), "--from", &cluster.leader(1).1.to_string()]);
    assert!(part.stderr.contains("a backup"), "{}", part.stderr);
    part.success();
    import(&cluster, 1, &file).check_failure(&["a backup", "nothing was appended", "--partial"]);
}

/// An export of group 1 that has begun, and is blocked until the test reads on.
fn blocked_export(cluster: &TestCluster) -> (Running, std::io::PipeReader) {
    let (mut output, pipe) = std::io::pipe().unwrap();
    let file = cluster.cluster_file();
    let export = Running::start_with(&args("export", arg(&file), "1", &["--out", "-"]), |command| {
        command.stdout(Stdio::from(pipe));
    });
    output.read_exact(&mut [0; 1000]).unwrap();
    (export, output)
}

#[test]
fn a_slow_export_holds_a_window_but_neither_for_ever_nor_until_the_log_is_full() {
    let cluster = small_window(1);
    let info = || cluster.client().leader(1).unwrap().1;
    cluster.append_all(1, &numbered(3_500)).success();
    let (export, mut output) = blocked_export(&cluster);
    cluster.append_all(1, &numbered(14_000)).success();
    std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    let exported = export.finish();
    assert!(exported.stderr.contains("exported 3500 entries"), "{}", exported.stderr);
    assert_eq!(info().pins, 0);
    wait_for("the window", || (info().first_index > 3_500).then_some(()));

    let (export, mut output) = blocked_export(&cluster);
    cluster.append_all(1, &numbered(44_000)).success();
    std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    let overtaken = export.finish();
    assert!(!overtaken.status.success() && overtaken.stderr.contains("nearly full"), "{}", overtaken.stderr);

    // A killed export leaves only a lease.
    wait_for("room", || (info().log_bytes < 20 << 20).then_some(()));
    drop(blocked_export(&cluster));
    let left = info();
    assert!(left.pins == 0 || (1..=15).contains(&left.pin_seconds), "{left:?}");
    assert!(cluster.client().cursors(1, None, PATIENCE).unwrap().is_empty());
}
