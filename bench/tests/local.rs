//! End-to-end tests of `synod-bench local` on real processes, disks and sockets. No test asserts on timing.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Serialises the runs: each has three replicas, and the host may be small.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn turn() -> MutexGuard<'static, ()> {
    ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner)
}

fn bench(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod-bench"));
    command.arg("local").arg("--dir").arg(dir).args(line.split_whitespace());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A busy host can cost any run its rate, but never an entry of its account.
fn check_account(report: &Value, stdout: &str) {
    let count = |key: &str| report["account"][key].as_u64().unwrap();
    assert_eq!(
        count("due"),
        ["committed", "failed", "refused", "unfinished"].map(count).iter().sum::<u64>(),
        "{stdout}"
    );
    assert!(report["findings"].as_array().unwrap().iter().all(|finding| finding["kind"] != "failed"), "{stdout}");
    if let Some(rate) = report["rate"].as_f64() {
        assert!((count("due") as f64 - rate * report["seconds"].as_f64().unwrap()).abs() <= 1.0, "{stdout}");
    }
}

/// The top-level rows of the table of phases are those that apply to the client, and add up to the mean latency.
fn check_phases(report: &Value, stdout: &str) {
    let table = stdout.lines().skip_while(|line| !line.contains("where the time goes")).skip(1);
    let top_level = table.take_while(|line| !line.is_empty()).filter(|line| !line.starts_with("   "));
    let mut means = BTreeMap::new();
    for line in top_level {
        let words = Vec::from_iter(line.split_whitespace());
        means.insert(words[0], words[words.len() - 2].replace(',', "").parse::<f64>().unwrap());
        if words[0] == "latency" {
            break;
        }
    }
    let latency = means.remove("latency").unwrap();
    assert!((latency / report["latency_us"]["mean"].as_f64().unwrap() - 1.0).abs() < 0.01, "{stdout}");
    let rounding = 0.005 * means.values().map(|mean| mean.abs()).sum::<f64>();
    assert!((means.values().sum::<f64>() - latency).abs() <= rounding + 0.005 * latency, "{stdout}");

    let client = report["client"].as_str().unwrap();
    let has_classes = report["classes"].as_array().is_some_and(|classes| !classes.is_empty());
    assert_eq!(means.contains_key("leader"), !has_classes, "{stdout}");
    assert!(stdout.contains("\n  leader  "), "{stdout}");
    assert_eq!(stdout.contains("\n    thread  "), report["state_machine"] == "threads", "{stdout}");
    assert_eq!(means.contains_key("return"), client != "inside", "{stdout}");
    assert_eq!(report["phases_us"]["inbound"]["mean"].is_null(), has_classes || ["inside", "tasks"].contains(&client));
    // With every entry in the sample, the result does not depend on the host's timing.
    let is_exact =
        report["acked"].as_u64().unwrap() <= 4096 && report["account"]["due"] == report["account"]["committed"];
    if is_exact && means.contains_key("inbound") {
        assert!(means["other"].abs() <= 0.05 * latency, "{stdout}");
    }
}

/// A run that must succeed: its report, and what it printed.
fn run(line: &str) -> (Value, Output) {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("run");
    let line = format!("--warmup 0.2 --retain-mib 64 {line}");
    let output = bench(&dir, &line).output().unwrap();
    synod_sim::panics::check_logs(&dir);
    let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "`{line}` failed:\n{stdout}\n{stderr}");
    let json = std::fs::read_to_string(dir.join("report.json")).unwrap();
    let report: Value = serde_json::from_str(&json).unwrap();
    for (key, expected) in [("lost", 0), ("duplicated", 0), ("reordered", 0), ("alien", 0), ("acked_twice", 0)] {
        assert_eq!(report[key].as_u64(), Some(expected), "{key} after `{line}`: {stdout}");
    }
    assert_eq!((report["replicas_agree"].as_bool(), report["clean"].as_bool()), (Some(true), Some(true)));
    assert!(report["acked"].as_u64().unwrap() >= report["commits"].as_u64().unwrap());
    assert!(0 < report["commits"].as_u64().unwrap(), "{stdout}");
    assert!(stdout.contains("verified: "), "{stdout}");
    check_account(&report, &stdout);
    check_phases(&report, &stdout);
    assert!(stdout.trim_end().ends_with("report.html"), "the report's path comes last: {stdout}");
    assert!(std::fs::read_to_string(dir.join("report.html")).unwrap().starts_with("<!doctype html>"));
    assert!(std::fs::read_to_string(dir.join("report.hgrm")).unwrap().contains("Percentile"));
    let csv = std::fs::read_to_string(dir.join("report.csv")).unwrap();
    assert_eq!(csv.lines().count(), 1 + report["timeline"].as_array().unwrap().len(), "{csv}");
    assert_eq!(dir.join("node-1").exists(), line.contains("--keep-data"));
    (report, output)
}

#[test]
fn tasks_propose_at_the_leader_or_submit_at_a_follower() {
    for (client, machine) in [("tasks", "shard"), ("submit", "threads"), ("bare", "shard")] {
        let (report, _) = run(&format!("--seconds 0.5 --groups 3 --window 16 --client {client} --machine {machine}"));
        assert_eq!((report["client"].as_str(), report["state_machine"].as_str()), (Some(client), Some(machine)));
    }
}

#[test]
fn tasks_use_request_ids_and_the_async_client() {
    for (client, load) in [
        ("once-at-leader", "--window 8"),
        ("key-at-leader", "--rate 200"),
        ("async-submit", "--window 8 --tls"),
        ("async-once", "--rate 200 --leaders spread"),
        ("async-key", "--window 2"),
    ] {
        let (report, _) = run(&format!("--seconds 0.5 --groups 2 --client {client} {load}"));
        assert_eq!(report["client"].as_str(), Some(client));
    }
}

#[test]
fn the_phases_explain_the_latency_of_the_main_command_and_of_a_tcp_client() {
    for client in ["submit-at-leader", "process"] {
        let (report, output) = run(&format!("--seconds 0.5 --rate 500 --client {client}"));
        for phase in ["late", "inbound", "total", "return"] {
            assert!(report["phases_us"][phase]["mean"].is_number(), "{phase}: {}", text(&output.stdout));
        }
    }
}

#[test]
fn classes_have_results_of_their_own_with_every_client() {
    for client in ["inside", "tasks", "process"] {
        let classes = "--class payload=64KiB,window=2 --class groups=2,rate=300";
        let (report, output) =
            run(&format!("--seconds 1 --replicas 1 --shards 2 --groups 1 --client {client} {classes}"));
        let rates = [0, 1].map(|class| {
            report["classes"][class]["groups"]
                .as_u64()
                .zip(report["class_results"][class]["commits_per_second"].as_f64())
        });
        assert!(matches!(rates, [Some((1, 1.0..)), Some((2, 1.0..))]), "{rates:?}");
        assert!(text(&output.stdout).contains("groups=2,payload=128,rate=300: "));
    }
}

#[test]
fn samples_are_compressed_on_modelled_volumes() {
    let samples = concat!(env!("CARGO_MANIFEST_DIR"), "/../Cargo.lock");
    let (report, output) =
        run(&format!("--seconds 0.5 --client submit --samples {samples} --compression --disk-model cloud --volumes 1"));
    assert!(report["latency_us"]["p50"].as_f64().unwrap() >= 2000.0, "no commit is faster than the model");
    assert!(text(&output.stdout).contains("on 1 modelled volume of 2 ms, 3000 IOPS and 125 MB/s"));
}

#[test]
fn a_closed_loop_inside_the_leader() {
    let (report, output) = run("--seconds 1.5 --groups 3 --window 16 --keep-data");
    assert!(report["date"].is_string() && report["machine"]["name"].is_string(), "{report}");
    assert_eq!(report["node_settings"]["retain_mib"], "64");
    for key in ["commits_per_second", "megabytes_per_second", "cpu_seconds", "measured_seconds"] {
        assert!(0.0 < report[key].as_f64().unwrap(), "{key}");
    }
    for key in ["p50", "p90", "p99", "p999", "p9999", "max", "mean"] {
        assert!(0.0 < report["latency_us"][key].as_f64().unwrap(), "{key}");
    }
    for phase in ["queue", "batch", "wal", "remote", "remote_wal", "network", "quorum", "apply", "complete", "total"] {
        for key in ["p50", "p99", "mean"] {
            assert!(report["phases_us"][phase][key].is_number(), "{phase} {key}");
        }
    }
    for (key, value) in [("replicas", 3), ("groups", 3), ("shards", 1), ("payload", 128), ("window", 16)] {
        assert_eq!(report[key].as_u64(), Some(value), "{key}");
    }
    assert!(["durable", "none"].contains(&report["durability"].as_str().unwrap()));
    for key in ["unknown", "elections", "refused"] {
        assert!(report[key].is_u64(), "{key}");
    }
    assert_eq!(report["memory"].as_array().unwrap().len(), 3);
    assert_eq!(report["timeline"].as_array().unwrap().len(), 2);
    let live = text(&output.stderr);
    for stage in ["starting", "warm-up", "measuring"] {
        assert!(live.contains(stage), "{live}");
    }
}

#[test]
fn an_open_loop_inside_with_leaders_spread_over_shards() {
    let (report, _) = run("--seconds 1 --groups 4 --shards 2 --rate 2000 --leaders spread --payload 16");
    assert_eq!((report["rate"].as_u64(), report["window"].is_null()), (Some(2000), true));
}

#[test]
fn an_open_loop_of_submissions() {
    let (report, _) = run("--seconds 1 --groups 3 --rate 1000 --client submit --leaders spread");
    assert_eq!((report["client"].as_str(), report["rate"].as_u64()), (Some("submit"), Some(1000)));
}

#[test]
fn an_open_loop_from_another_process() {
    let (report, _) = run("--seconds 1 --groups 2 --rate 1000 --client process --payload 5000 --disk blocking");
    assert_eq!(report["client"], "process");
}

#[test]
fn a_workload_beyond_the_plain_one_runs_in_another_process() {
    let (report, _) = run("--seconds 1 --groups 3 --shards 2 --window 4 --zipf 1 --reads 0.5 --tailers 1 --seed 7");
    assert_eq!((report["client"].as_str(), &report["seeds"]), (Some("process"), &serde_json::json!([7])));
    assert_eq!((report["reads"]["stale"].as_u64(), report["tailers"]["trimmed"].as_u64()), (Some(0), Some(0)));
    let reads = &report["reads"];
    assert!(reads["all_due_us"]["p99"].is_number() && reads["per_second"].is_number(), "{reads}");
    assert_eq!(reads["timeline"][0]["commits"], reads["answered"]);
}

#[test]
fn stages_have_results_of_their_own_and_a_missed_threshold_fails_the_run() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let line = "--replicas 1 --retain-mib 64 --warmup 0 --stages 1s:100,1s:0..600 --threshold p50<0.001us --threshold max<60min";
    let output = bench(root.path(), line).output().unwrap();
    let (stdout, report) = (text(&output.stdout), read_report(root.path()));
    assert_eq!((output.status.code(), &report["clean"]), (Some(1), &true.into()), "{stdout}");
    for part in ["THE RUN FAILED", "missed: p50 < 0.001us (", "met: max < 60min (", "\n  1s:0..600 "] {
        assert!(stdout.contains(part), "{part}: {stdout}");
    }
    check_account(&report, &stdout);
    assert_eq!((&report["rate"], &report["stage_results"][1]["second"]), (&200.into(), &1.into()));
}

#[test]
fn a_load_from_another_process_over_tls() {
    let (report, _) = run("--seconds 0.5 --groups 2 --client process --payload 5000 --tls");
    assert_eq!(report["tls"], true);
}

#[test]
fn a_round_trip_delays_every_commit() {
    let (report, _) = run("--seconds 1 --groups 2 --client process --rtt 40ms");
    assert_eq!(report["rtt_ms"], 40.0);
    assert!(40_000.0 <= report["latency_us"]["p50"].as_f64().unwrap(), "{report}");
}

#[test]
fn a_killed_leader_comes_back_and_nothing_is_lost() {
    let (report, _) = run("--seconds 2.5 --groups 2 --window 8 --kill-leader-after 0.4");
    assert_eq!(report["client"], "process");
    let events = report["events"].as_array().unwrap();
    let what: Vec<&str> =
        events.iter().filter(|event| event["kind"] == "other").map(|event| event["what"].as_str().unwrap()).collect();
    assert_eq!(what.len(), 2, "{what:?}");
    assert!(what[0].starts_with("killed node") && what[1].starts_with("restarted node"), "{what:?}");
    assert!(events.iter().any(|event| event["kind"] == "election"), "{events:?}");
    assert!(1 <= report["elections"].as_u64().unwrap());
    let account = &report["account"];
    let by_reason: u64 = account["errors_by_reason"].as_object().unwrap().values().filter_map(Value::as_u64).sum();
    assert_eq!(
        Some(by_reason),
        account["failed"].as_u64().zip(account["refused"].as_u64()).map(|(one, other)| one + other)
    );
}

#[test]
fn a_leader_that_is_down_at_the_end_keeps_its_phases_and_its_cpu_time() {
    // The last entry is due 0.3 s before the kill, so the next leader has none.
    let (report, output) = run("--seconds 1.2 --groups 1 --rate 2 --kill-leader-after 1.1");
    for figure in
        [&report["phases_us"]["total"]["mean"], &report["phases_us"]["return"]["mean"], &report["cpu_seconds"]]
    {
        assert!(figure.is_number(), "{}", text(&output.stdout));
    }
}

#[test]
fn the_phases_include_the_entries_that_commit_after_the_measured_time() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let line = "--retain-mib 64 --warmup 0 --seconds 0.2 --groups 1 --rate 50 --client process --rtt 400ms";
    let stdout = text(&bench(root.path(), line).output().unwrap().stdout);
    let report = read_report(root.path());
    assert_eq!(report["commits"], 0, "{stdout}");
    check_phases(&report, &stdout);
}

/// Runs a command line that must fail, and returns what it printed.
fn fails(dir: &Path, line: &str, status: i32) -> String {
    let output = bench(dir, line).output().unwrap();
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(status), "`{line}`: {stderr}");
    assert!(!stderr.contains("panicked"), "{stderr}");
    stderr
}

#[test]
fn wrong_usage_ends_with_status_2_and_touches_nothing() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("run");
    for (line, word) in [
        ("--colour", "--colour"),
        ("--payload 15", "at least 16"),
        ("--rate 5 --window 6", "drop --window"),
        ("--client inside --kill-leader-after 1", "--client process"),
        ("--workload a.toml --workload b.toml", "give one file"),
        ("--groups 1 --shards 2", "each shard needs a group"),
    ] {
        assert!(fails(&dir, line, 2).contains(word), "{line}");
    }
    assert!(!dir.exists());
}

#[test]
fn a_foreign_directory_is_left_alone() {
    let root = tempfile::tempdir().unwrap();
    std::fs::write(root.path().join("thesis.tex"), "x").unwrap();
    let stderr = fails(root.path(), "", 1);
    assert!(stderr.contains("thesis.tex") && stderr.contains("--dir"), "{stderr}");
    assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 1);
}

#[test]
fn a_report_that_could_not_be_written_is_met_before_the_run() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("run");
    let json = root.path().join("missing/report.json");
    let stderr = fails(&dir, &format!("--json {}", json.display()), 1);
    assert!(stderr.contains("missing/report.json"), "{stderr}");
    assert!(!dir.join("node-1").exists());
}

/// The ids of the processes whose command line contains `dir` and `word`.
fn processes(dir: &Path, word: &str) -> Vec<i32> {
    let dir = dir.to_string_lossy();
    let bears = |pid: &i32| {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let words: Vec<String> = line.split(|byte| *byte == 0).map(text).collect();
        words.iter().any(|w| w == word) && words.iter().any(|w| w.contains(&*dir))
    };
    let all = std::fs::read_dir("/proc").unwrap();
    all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).filter(bears).collect()
}

fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < Duration::from_secs(60), "{what} did not happen");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn start_long_run(dir: &Path) -> Child {
    let run = bench(dir, "--seconds 600 --groups 1 --retain-mib 64").spawn().unwrap();
    wait_for("three replicas", || processes(dir, "replica").len() == 3);
    run
}

fn signal(pids: &[i32], signal: Signal) {
    for pid in pids {
        kill_process(Pid::from_raw(*pid).unwrap(), signal).unwrap();
    }
}

/// Starts a run, and returns once it has measured for a second.
fn start_measuring(dir: &Path, line: &str) -> Child {
    let mut run = bench(dir, &format!("--groups 2 --retain-mib 64 --warmup 0 {line}")).spawn().unwrap();
    let mut lines = BufReader::new(run.stderr.as_mut().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.starts_with("measuring")));
    run
}

fn read_report(dir: &Path) -> Value {
    serde_json::from_slice(&std::fs::read(dir.join("report.json")).unwrap()).unwrap()
}

#[test]
fn no_entry_is_left_out_when_the_leader_freezes_across_the_end() {
    let _turn = turn();
    for client in ["inside", "submit", "process"] {
        let root = tempfile::tempdir().unwrap();
        let run = start_measuring(root.path(), &format!("--seconds 2 --rate 500 --client {client}"));
        let leader = processes(&root.path().join("node-1.toml"), "replica");
        signal(&leader, Signal::STOP);
        std::thread::sleep(Duration::from_secs(2));
        signal(&leader, Signal::CONT);
        let output = run.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        check_account(&read_report(root.path()), &text(&output.stdout));
    }
}

#[test]
fn a_frozen_follower_fails_a_gate() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let run = start_measuring(root.path(), "--seconds 5 --rate 100 --threshold errors<=100");
    let follower = processes(&root.path().join("node-3.toml"), "replica");
    signal(&follower, Signal::STOP);
    // A pause counts from three seconds on.
    std::thread::sleep(Duration::from_secs(4));
    signal(&follower, Signal::CONT);
    let output = run.wait_with_output().unwrap();
    assert!(!output.status.success() && text(&output.stdout).contains("node 3 did not run for"), "{output:?}");
}

#[test]
fn results_survive_a_full_file_a_closed_pipe_and_a_dead_replica() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let output = bench(dir, "--replicas 1 --retain-mib 64 --warmup 0 --seconds 0.2 --hgrm /dev/full").output().unwrap();
    assert!(output.status.code() == Some(1) && text(&output.stderr).contains("cannot write /dev/full"));
    assert!(text(&output.stdout).contains("throughput") && !text(&output.stdout).contains("/dev/full"));
    assert_eq!(read_report(dir)["clean"], true);

    let mut run = start_measuring(dir, "--replicas 1 --rate 100 --seconds 600");
    drop(run.stdout.take());
    drop(run.stderr.take());
    signal(&[run.id() as i32], Signal::INT);
    assert_eq!(run.wait().unwrap().code(), Some(1), "a panic would give 101");
    assert!(read_report(dir)["partial"].is_string());

    let run = start_measuring(dir, "--replicas 1 --rate 100 --seconds 600");
    signal(&processes(dir, "replica"), Signal::KILL);
    let output = run.wait_with_output().unwrap();
    assert!(output.status.code() == Some(1) && text(&output.stdout).contains("THE RUN FAILED"));
    let report = read_report(dir);
    assert!(
        report["error"].as_str().unwrap().contains("died") && report["passed"] == false && report["commits"].is_u64()
    );
}

#[test]
fn a_killed_controller_leaves_nothing_behind() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let mut run = start_long_run(root.path());
    run.kill().unwrap();
    run.wait().unwrap();
    wait_for("the end of its replicas", || processes(root.path(), "replica").is_empty());
}

#[test]
fn a_replica_that_dies_ends_the_run_with_its_log() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let run = start_long_run(root.path());
    let victim = processes(root.path(), "replica")[0];
    signal(&[victim], Signal::KILL);
    let output = run.wait_with_output().unwrap();
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(
        stderr.contains("died unexpectedly") && stderr.contains("signal: 9") && stderr.contains(".log"),
        "{stderr}"
    );
    assert_eq!(processes(root.path(), "replica"), Vec::<i32>::new());
    assert!(!root.path().join("node-1").exists() && root.path().join("node-1.log").exists());
}

#[test]
fn groups_on_some_of_the_nodes_are_verified_there() {
    let (report, output) = run("--nodes 3 --copies 2 --groups 3 --leaders spread --seconds 2");
    assert_eq!(report["copies"].as_u64(), Some(2));
    assert!(text(&output.stdout).contains("2 replicas on 3 nodes"));
}

#[test]
fn every_call_of_the_manual_is_measured() {
    let _turn = turn();
    let root = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod-bench"));
    let output = command.args(["upkeep", "calls", "--milliseconds", "50", "--dir"]).arg(root.path()).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let figures: BTreeMap<String, f64> =
        serde_json::from_slice(&std::fs::read(root.path().join("figures.json")).unwrap()).unwrap();
    assert_eq!(figures.keys().filter(|name| name.ends_with("_per_second")).count(), 14, "{figures:?}");
}
