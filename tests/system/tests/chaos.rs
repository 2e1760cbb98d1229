//! Real processes under real faults, a short run of each plan. `cargo run --release -p synod-system` runs more of
//! each.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use synod_sim::chaos::{Plan, Report, Settings, Verdict, run};

/// One cluster at a time: three nodes and their clients have enough to do.
static ALONE: Mutex<()> = Mutex::new(());

fn check(plan: Plan) -> Report {
    let _alone = ALONE.lock().unwrap_or_else(PoisonError::into_inner);
    let settings = Settings {
        program: PathBuf::from(env!("CARGO_BIN_EXE_chaos")),
        dir: Path::new(env!("CARGO_TARGET_TMPDIR")).join("chaos"),
        seed: 1,
        seconds: 4,
        // With fewer, some kinds might not occur: a full deck of them has this many kills.
        kills: 15,
        keep: false,
        progress: false,
    };
    match run(plan, &settings) {
        Ok(Verdict::Passed(report)) => {
            assert!(report.faults.planned * 80 <= report.faults.done * 100, "{report}");
            // Everything that was judged as acknowledged had been acknowledged to a client, and the other way round.
            assert_eq!(report.checked.acknowledged, report.told.acknowledged(), "{report}");
            assert_eq!(report.checked.reads, report.told.reads, "{report}");
            *report
        }
        Ok(Verdict::Skipped(why)) => panic!("plan {plan} cannot run here: {why}"),
        Err(failure) => panic!("{failure}"),
    }
}

#[test]
fn nothing_is_lost_when_nodes_are_killed() {
    let report = check(Plan::Kills);
    assert!(15_000 <= report.told.acknowledged(), "a thousand entries for each kill: {report}");
    for kind in ["a leader", "any node", "all at once", "two at once", "a recovering node"] {
        assert!(report.faults.kinds.contains_key(kind), "{kind}: {report}");
    }
}

#[test]
fn nothing_is_lost_when_nodes_stand_still() {
    check(Plan::Pauses);
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn nothing_is_lost_between_partitions() {
    let report = check(Plan::Partitions);
    assert!(7 <= report.faults.kinds.len(), "every kind of partition: {report}");
}

#[test]
fn nothing_is_lost_over_a_bad_wire() {
    let report = check(Plan::Relay);
    assert!(6 <= report.faults.kinds.len(), "every kind of disturbance: {report}");
}

#[test]
#[ignore = "needs root"]
fn nothing_is_lost_on_a_full_disk() {
    check(Plan::FullDisk);
}

#[test]
#[ignore = "needs strace"]
fn a_node_stops_when_its_disk_fails() {
    check(Plan::IoErrors);
}

#[test]
#[ignore = "needs strace"]
fn others_lead_when_a_disk_is_slow() {
    check(Plan::SlowDisk);
}
