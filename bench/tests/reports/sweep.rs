//! `sweep` with real runs. A busy host can make any step miss its rate, so no test expects a rate to count.

use std::process::Stdio;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::{assert_has, bench, command, read_json};

/// The flags of a short sweep into the directory `sweep`.
pub(crate) const SMALL: &str = "--replicas 1 --groups 1 --seconds 1 --warmup 0 --sync os --retain-mib 64 --dir sweep";

#[test]
fn each_combination_gets_its_steps_and_a_missed_p99_is_explained() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    // The second curve has fewer groups than shards.
    let text = bench(
        dir,
        &format!("sweep {SMALL} --p99 0.001us --threshold max<0.001us --rate 400,200 --payload 64 --shards 1,2"),
        1,
    );
    assert_has(&text, "payload 64, groups 1, shards 1: no step counts");
    assert_has(&text, "each shard needs a group");
    let sweep = read_json(&dir.join("sweep/sweep.json")).unwrap();
    let (first, second) = (&sweep["curves"][0], &sweep["curves"][1]);
    assert_eq!((&sweep["complete"], &first["best_rate"]), (&json!(true), &json!(null)));
    for (step, rate) in [(0, 200), (1, 400)] {
        let step = &first["steps"][step];
        let report = read_json(&dir.join(step["report"].as_str().unwrap())).unwrap();
        assert_eq!((&report["rate"], &report["payload"], &report["replicas"]), (&json!(rate), &json!(64), &json!(1)));
        assert_eq!(step["latency_us"], report["latency_us"]);
        assert_has(step["reason"].as_str().unwrap(), if report["commits"] == 0 { "nothing" } else { "p99 above" });
        assert_has(step["reason"].as_str().unwrap(), "missed: max < 0.001us");
    }
    assert_eq!((&second["steps"][0]["verdict"], &second["steps"][1]), (&json!("failed"), &json!(null)));
    assert!(!dir.join("sweep/step-01/node-1").exists(), "the replicas' data is deleted");
}

#[test]
fn an_interrupted_sweep_reports_its_finished_steps() {
    let root = tempfile::tempdir().unwrap();
    let rates: Vec<_> = (100..200).map(|rate| rate.to_string()).collect();
    let mut command = command(root.path(), &format!("sweep {SMALL} --rate {}", rates.join(",")));
    let mut sweep = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let first_rate = || read_json(&root.path().join("sweep/sweep.json"))?.pointer("/curves/0/steps/0/rate")?.as_u64();
    let deadline = Instant::now() + Duration::from_secs(120);
    while first_rate().is_none() && Instant::now() < deadline {
        assert_eq!(sweep.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(20));
    }
    kill_process(Pid::from_child(&sweep), Signal::INT).unwrap();
    let output = sweep.wait_with_output().unwrap();
    assert_eq!((output.status.code(), first_rate()), (Some(130), Some(100)));
    assert_has(&String::from_utf8_lossy(&output.stdout), "the sweep is incomplete");
    assert_has(&std::fs::read_to_string(root.path().join("sweep/sweep.html")).unwrap(), "the sweep is incomplete");
}

#[test]
fn usage_errors_are_reported_before_anything_is_deleted() {
    let root = tempfile::tempdir().unwrap();
    for (line, cause) in [
        ("sweep --secnods 3", "--seconds"),
        ("sweep --groups 1,many", "many"),
        ("sweep --window 8 --to 5k", "closed loop"),
        ("sweep --cluster none.toml --shards 1,2", "its own number of shards"),
        ("sweep --from 5k --to 1k", "--from is above --to"),
    ] {
        assert_has(&bench(root.path(), line, 2), cause);
    }
    assert_eq!(std::fs::read_dir(root.path()).unwrap().count(), 0);
    assert_has(&bench(root.path(), "sweep --seconds 0", 2), "out of range");
}
