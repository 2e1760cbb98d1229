//! Simulated clusters: a few seeds in every test run, and all plans that ever failed. `cargo run --release -p synod-sim
//! --bin sim -- --seeds N` runs more.

use synod_sim::placed;
use synod_sim::sim::plan::Plan;
use synod_sim::sim::{kept, run};

#[test]
fn plans_that_once_failed_pass() {
    for plan in kept() {
        run(&plan, false).unwrap_or_else(|failure| panic!("{failure}\n{plan}"));
    }
}

#[test]
fn fresh_seeds_pass() {
    let mut committed = 0;
    for seed in 1_000_000..1_000_020 {
        let report = run(&Plan::draw(seed), false).unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        committed += report.committed;
    }
    // A run in which little happens proves little.
    assert!(committed > 2_000, "only {committed} entries were committed");
}

#[test]
fn a_seed_happens_again_event_by_event() {
    let plan = Plan::draw(7);
    let first = run(&plan, false).expect("it passes");
    assert_eq!(run(&plan, false).expect("it passes"), first);
}

#[test]
fn a_plan_comes_back_from_its_line() {
    for seed in 0..100 {
        for plan in [Plan::draw(seed), Plan::draw_rough(seed)] {
            assert_eq!(plan.to_string().parse(), Ok(plan));
        }
    }
    assert!("seed=1 nodes=3".parse::<Plan>().unwrap_err().contains("groups"));
    assert!("color=1".parse::<Plan>().unwrap_err().contains("color"));
}

#[test]
fn groups_move_between_nodes_under_faults() {
    let runs: Vec<_> = (1..=6).map(placed::run).collect();
    assert!(runs.iter().map(|counts| counts["voters moved away"]).sum::<u64>() > 50, "{runs:?}");
    assert_eq!(placed::run(1), runs[0], "a seed happens again");
}

#[test]
fn a_node_works_for_its_own_groups_only() {
    let (three, twelve) = (placed::cost(3, 6, 4), placed::cost(12, 24, 4));
    assert!(twelve.commits * 10 >= three.commits * 39 && three.commits > 0, "{three:?} {twelve:?}");
    assert!(twelve.written * 10 <= three.written * 11 && twelve.sent * 10 <= three.sent * 11, "{three:?} {twelve:?}");
    assert_eq!(twelve.connections, 5, "two for its groups, three for the directory");
}

#[test]
fn idle_placed_groups_cost_no_packet() {
    let (few, many) = (placed::cost(9, 9, 0), placed::cost(9, 1500, 0));
    assert!(many.sent * 10 <= few.sent * 11 && many.written == 0, "{few:?} {many:?}");
}

#[test]
fn a_partitioned_database_keeps_its_promises() {
    // The later seeds have found lost entries of an archive, calls of a dropped group that ended late or never, a
    // follower that never found its leader again, and a damaged replica that its group had left on another shard.
    let runs: Vec<_> = (1..=8)
        .chain([44, 530, 928, 1141, 8_100_570, 8_100_790, 8_100_853, 8_101_995, 9_500_486, 9_700_005, 9_700_281])
        .chain([11_101_113, 11_101_762, 11_602_783, 11_700_354])
        .map(synod_sim::database::run)
        .collect();
    assert!(runs.iter().map(|run| run.rows).sum::<u64>() > 1000, "{runs:?}");
    assert_eq!(synod_sim::database::run(1), runs[0], "a seed happens again");
}

/// The power fails just after the rot, before the node's disk shows that the damaged entry is chosen.
#[test]
fn a_run_of_copies_damages_no_vote() {
    assert_eq!(placed::copies::run(14_281_579).get("rot that would cost a vote"), Some(&1));
}
