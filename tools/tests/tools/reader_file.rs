//! `synod tail --reader >> FILE`: the file gets each entry once and in order, or the command refuses.

use std::fs::{self, File};
use std::io::Write;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;

use crate::cluster::TestCluster;
use crate::process::{Finished, PATIENCE, Running, SYNOD, arg, run_as, wait_for};
use crate::reader::{args, check_lines, lines, readers};

fn path(cluster: &TestCluster, name: &str) -> PathBuf {
    cluster.cluster_file().with_file_name(name)
}

fn appending(file: &Path) -> File {
    File::options().create(true).append(true).open(file).unwrap()
}

fn start(cluster: &TestCluster, flags: &str, out: File) -> Running {
    Running::start_with(&args(cluster, "tail", flags), |command| _ = command.stdout(out))
}

fn tail_with(cluster: &TestCluster, flags: &str, file: &Path) -> Finished {
    start(cluster, &format!("{flags} --until-end"), appending(file)).finish()
}

fn tail(cluster: &TestCluster, file: &Path) -> Finished {
    tail_with(cluster, "--group 1 --reader audit", file)
}

/// Appends lines to the log, and reads them into a file.
fn grow(cluster: &TestCluster, numbers: RangeInclusive<u32>, file: &Path) {
    cluster.append_all(1, &lines(numbers)).success();
    tail(cluster, file).success();
}

fn check_continued(cluster: &TestCluster, file: &Path, numbers: RangeInclusive<u32>) {
    tail(cluster, file).success();
    check_lines(&fs::read(file).unwrap(), numbers);
}

/// A refusal changes neither the file nor a cursor.
fn check_refused(cluster: &TestCluster, flags: &str, file: &Path, words: &[&str]) {
    let before = (fs::read(file).unwrap(), readers(cluster));
    tail_with(cluster, flags, file).check_failure(words);
    assert!(before == (fs::read(file).unwrap(), readers(cluster)));
}

fn copy_with_attributes(file: &Path, name: &str) -> PathBuf {
    let copy = file.with_file_name(name);
    assert!(Command::new("cp").args(["-a", arg(file), arg(&copy)]).status().unwrap().success());
    copy
}

#[test]
fn a_file_continues_within_the_entry_that_a_failure_has_cut() {
    let cluster = TestCluster::start(1, 1, 1);
    let file = path(&cluster, "out");
    grow(&cluster, 1..=10, &file);
    cluster.append_all(1, &lines(11..=2000)).success();
    for limit in [3, 7] {
        let script = format!(r#"trap '' XFSZ; ulimit -f {limit}; exec "$@" >> "$0""#);
        let shell = ["-c", &script, arg(&file), SYNOD].map(String::from).to_vec();
        let tail = args(&cluster, "tail", "--group 1 --reader audit --until-end");
        run_as(Path::new("sh"), &[shell, tail].concat(), b"").check_failure(&["File too large"]);
        assert!(!fs::read(&file).unwrap().ends_with(b"\n"));
    }
    check_continued(&cluster, &file, 1..=2000);
}

#[test]
fn a_file_continues_at_its_end_wherever_the_cursor_is() {
    let cluster = TestCluster::start(1, 1, 1);
    let file = path(&cluster, "out");
    grow(&cluster, 1..=10, &file);
    let [old, too_old] = ["old", "too old"].map(|name| copy_with_attributes(&file, name));
    grow(&cluster, 11..=20, &file);
    check_continued(&cluster, &old, 1..=20);

    // As after a kill between the file's sync and the cursor's.
    cluster.client().set_cursor(1, 1, "audit", 15, PATIENCE).unwrap();
    check_continued(&cluster, &file, 1..=20);
    cluster.run("reader drop --group 1 audit").success();
    cluster.append_all(1, &lines(21..=30)).success();
    check_refused(&cluster, "--group 1 --reader audit --from 25", &file, &["A new file would begin at index 25"]);
    check_continued(&cluster, &file, 1..=30);

    cluster.run("log truncate --group 1 --before 31").success();
    check_refused(&cluster, "--group 1 --reader audit", &too_old, &["ends before index 11", "trimmed"]);
    cluster.append_all(1, &lines(31..=40)).success();
    check_continued(&cluster, &file, 1..=40);
}

#[test]
fn a_file_without_a_valid_attribute_is_compared_with_the_log() {
    let cluster = TestCluster::start(1, 1, 1);
    let file = path(&cluster, "out");
    let plain = |contents: &[u8]| {
        let copy = path(&cluster, "copy");
        let _ = fs::remove_file(&copy);
        fs::write(&copy, contents).map(|()| copy).unwrap()
    };
    grow(&cluster, 1..=20, &file);
    cluster.append_all(1, &lines(21..=30)).success();
    check_continued(&cluster, &plain(&lines(8..=20)), 8..=30);
    check_continued(&cluster, &plain(&lines(1..=10)[..100]), 1..=30);
    for contents in [&lines(8..=20)[..], &lines(8..=30)[3..], &lines(1..=31), b"a note\n"] {
        check_refused(&cluster, "--group 1 --reader audit", &plain(contents), &["not known to hold", "index 31"]);
    }

    // An overwritten file keeps its attribute.
    fs::write(&file, lines(1..=20).to_ascii_uppercase()).unwrap();
    check_refused(&cluster, "--group 1 --reader audit", &file, &["not known to hold"]);
    fs::write(&file, lines(1..=5)).unwrap();
    check_continued(&cluster, &file, 1..=30);

    cluster.run("log truncate --group 1 --before 25").success();
    check_continued(&cluster, &plain(&lines(1..=30)), 1..=30);
    cluster.run("log truncate --group 1 --before 31").success();
    check_refused(&cluster, "--group 1 --reader audit", &plain(&lines(1..=30)), &["not known to hold"]);
}

#[test]
fn an_older_copy_that_ends_like_the_newest_is_refused() {
    let cluster = TestCluster::start(1, 1, 1);
    let file = path(&cluster, "out");
    grow(&cluster, 1..=1, &file);
    let older = fs::read(&file).unwrap();
    grow(&cluster, 2..=9, &file);
    grow(&cluster, 1..=1, &file);
    fs::write(&file, older).unwrap();
    check_refused(&cluster, "--group 1 --reader audit", &file, &["from one place in this log"]);
}

#[test]
fn a_file_continues_in_a_restored_log_that_has_its_entries() {
    let old = TestCluster::start(1, 1, 1);
    let [file, rotated, archive] = ["out", "rotated", "archive"].map(|name| path(&old, name));
    grow(&old, 1..=10, &file);
    grow(&old, 11..=20, &rotated);
    old.run(&format!("archive run --once --to {}", arg(&archive))).success();
    let longer = copy_with_attributes(&file, "longer");
    grow(&old, 21..=25, &longer);

    let new = TestCluster::start(1, 1, 1);
    let restore = format!("archive restore --from {}", arg(&archive));
    tail(&new, &path(&new, "early")).success();
    new.run(&restore).check_failure(&["has the reader \"audit\""]);
    new.run("reader drop --group 1 audit").success();
    new.run(&restore).success();
    check_refused(&new, "--group 1 --reader audit", &longer, &["not known to hold"]);
    let empty = path(&new, "empty");
    File::create(&empty).unwrap();
    check_refused(&new, "--group 1 --reader audit", &empty, &["was restored up to index 20", "--from 21"]);
    check_continued(&new, &rotated, 11..=20);
    // Only the entry at index 21 differs.
    new.append_all(1, &[b"this is LINE 21\n", &lines(22..=30)[..]].concat()).success();
    check_refused(&new, "--group 1 --reader audit", &longer, &["A new file would begin at index 21"]);
    tail(&new, &file).success();
    assert!(fs::read(&file).unwrap() == new.tail(1, 1, &[]));
}

#[test]
fn a_file_takes_nothing_but_its_own_log() {
    let cluster = TestCluster::start(1, 2, 1);
    let file = path(&cluster, "out");
    cluster.append_all(2, &lines(101..=130)).success();
    cluster.append_all(1, &lines(1..=10)).success();
    tail_with(&cluster, "--group 1 --reader audit --from 5", &file).success();
    check_refused(&cluster, "--group 2 --reader audit", &file, &["not known to hold"]);
    cluster.client().set_cursor(1, 1, "early", 2, PATIENCE).unwrap();
    check_refused(&cluster, "--group 1 --reader early", &file, &["does not have the log's entries from index 2"]);

    let bytes = lines(5..=10).len();
    appending(&file).write_all(b"this is a note\n").unwrap();
    cluster.append_all(1, &lines(11..=20)).success();
    check_refused(&cluster, "--group 1 --reader audit", &file, &[&format!("`truncate -s {bytes} FILE`")]);
    appending(&file).set_len(bytes as u64).unwrap();
    check_continued(&cluster, &file, 5..=20);
}

#[test]
fn a_running_reader_notices_what_happens_to_its_file() {
    let cluster = TestCluster::start(1, 1, 1);
    let file = path(&cluster, "out");
    let follow = |out| start(&cluster, "--group 1 --reader audit", out);
    let append = |numbers| cluster.append_all(1, &lines(numbers)).success();
    let wait_lines = |numbers: RangeInclusive<u32>| {
        let next = (numbers.end() + 1).to_string();
        wait_for("the cursor", || readers(&cluster).first().filter(|line| line[2] == next).map(drop));
        check_lines(&fs::read(&file).unwrap(), numbers);
    };
    // As with `>`, which does not append by itself.
    let reader = follow(File::create(&file).unwrap());
    append(1..=10);
    wait_lines(1..=10);
    check_refused(&cluster, "--group 1 --reader other", &file, &["another reader is writing"]);
    appending(&file).set_len(0).unwrap();
    append(11..=20);
    wait_lines(11..=20);
    reader.signal(Signal::KILL);
    reader.finish();

    let reader = follow(appending(&file));
    append(21..=30);
    wait_lines(11..=30);
    appending(&file).write_all(b"a note\n").unwrap();
    append(31..=31);
    reader.finish().check_failure(&["another program has changed"]);

    appending(&file).set_len(0).unwrap();
    let reader = follow(appending(&file));
    wait_lines(31..=31);
    fs::remove_file(&file).unwrap();
    append(32..=40);
    reader.finish().check_failure(&["was deleted"]);
    check_continued(&cluster, &file, 32..=40);
}
