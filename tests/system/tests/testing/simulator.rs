//! The simulator passes correct machines, and names the flaw of the others.

use std::panic::catch_unwind;
use std::sync::{Arc, Mutex};

use synod::machine::Router;
use synod::testing::{Check, Failure, Random, Simulator};

use super::machines::{Cache, Counter, Flaw, POISON};

fn key(random: &mut Random) -> Vec<u8> {
    vec![1 + random.below(40) as u8]
}

fn cache(flaw: Flaw) -> Simulator {
    Simulator::new(move |_| Ok(Cache::new(flaw)), Cache::sorted, key)
}

fn counter(flaw: Flaw) -> Simulator {
    Simulator::new(move |disk| Counter::open(disk, flaw), |counter| counter.sum, key)
}

#[track_caller]
fn caught(simulator: &Simulator, check: Check) -> Failure {
    let failure = simulator.run(0..100).unwrap_err();
    assert_eq!(failure.check, check, "{failure}");
    failure
}

#[test]
fn correct_machines_pass_under_all_faults() {
    for simulator in [cache(Flaw::None), counter(Flaw::None)] {
        let report = simulator.run(0..4).unwrap();
        let counts = [report.kills, report.power_cuts, report.partitions, report.checkpoints, report.restores];
        assert!(report.entries > 400 && !counts.contains(&0), "{report:?}");
    }
}

#[test]
fn a_machine_that_sends_files_on_demand_passes() {
    assert!(counter(Flaw::SendsFiles).run(0..3).unwrap().restores > 0);
}

#[test]
fn a_machine_that_stores_its_index_with_each_entry_passes() {
    assert!(counter(Flaw::SyncsSingleEntries).run(0..4).unwrap().power_cuts > 0);
}

#[test]
fn other_sizes_of_clusters_and_entries_pass() {
    for nodes in [1, 2, 5] {
        assert!(counter(Flaw::None).nodes(nodes).entries(40).run([nodes]).unwrap().entries > 0);
    }
    assert!(cache(Flaw::EnlargesEntries).entries(10).run([0]).unwrap().entries > 0);
    let large = Simulator::new(|_| Ok(Cache::new(Flaw::None)), Cache::sorted, |_| vec![1; 1 << 20]);
    assert!(large.entries(3).run([0]).unwrap().entries > 0);
}

#[test]
fn a_router_whose_machines_restart_at_different_indexes_passes() {
    let simulator = Simulator::new(
        |disk| {
            Ok(Router::new([
                (1, Box::new(Cache::new(Flaw::None)) as _),
                (2, Box::new(Counter::open(disk, Flaw::None)?) as _),
            ]))
        },
        |router| (router.machine::<Cache>(1).unwrap().sorted(), router.machine::<Counter>(2).unwrap().sum),
        |random| Router::entry(1 + random.below(2) as u32, &key(random)),
    );
    assert!(simulator.run(0..2).unwrap().checkpoints > 0);
}

#[test]
fn a_seed_replays_exactly() {
    let trace = |seed| {
        let seen: Arc<Mutex<Vec<u64>>> = Arc::default();
        let record = Arc::clone(&seen);
        let state = move |counter: &Counter| record.lock().unwrap().push(counter.sum);
        let report = Simulator::new(|disk| Counter::open(disk, Flaw::None), state, key).entries(100).run([seed]);
        (report.unwrap(), seen.lock().unwrap().clone())
    };
    let first = trace(7);
    assert_eq!(first, trace(7));
    assert_ne!(first, trace(8));
}

#[test]
fn a_machine_that_iterates_a_hash_map_is_caught() {
    caught(&cache(Flaw::EvictsInHashOrder), Check::Determinism);
}

#[test]
fn a_machine_that_depends_on_batch_boundaries_is_caught() {
    caught(&cache(Flaw::StampsBatches), Check::Determinism);
}

#[test]
fn a_machine_that_reports_an_unsynced_index_is_caught_and_the_failure_replays() {
    let simulator = counter(Flaw::ReportsUnsyncedIndex);
    let failure = caught(&simulator, Check::DurableIndex);
    let (seed, node, index, text) = (failure.seed, failure.node.unwrap(), failure.index, failure.to_string());
    assert!(text.starts_with(&format!("seed {seed} fails the check DurableIndex on node {node} at index {index}: ")));
    assert!(text.contains(&format!("node {node} loses power")) && text.ends_with(&format!("`.run([{seed}])`")));
    assert_eq!(simulator.run([seed]), Err(failure));
}

#[test]
fn other_wrong_durable_indexes_are_caught() {
    for flaw in
        [Flaw::ReportsNextIndex, Flaw::TrustsUnsyncedFile, Flaw::WritesIndexSeparately, Flaw::RestoresInTwoSteps]
    {
        caught(&counter(flaw), Check::DurableIndex);
    }
}

#[test]
fn wrong_checkpoints_are_caught() {
    for flaw in [Flaw::CheckpointOmitsKey, Flaw::ViewIsNotFrozen, Flaw::RestoreMerges, Flaw::CheckpointsFail] {
        caught(&cache(flaw), Check::Checkpoint);
    }
}

#[test]
fn errors_panics_and_a_load_without_effect_are_failures() {
    let open = |_: &_| Ok(Cache::new(Flaw::None));
    let poisoned = caught(&Simulator::new(open, Cache::sorted, |_| POISON.to_vec()), Check::Error);
    assert!(poisoned.detail.contains("the cache is poisoned"), "{poisoned}");
    let closed = caught(&Simulator::new(|_| Err("locked".into()), Cache::sorted, key), Check::Error);
    assert!(closed.detail.contains("locked"), "{closed}");
    let invariant = |cache: &Cache| assert!(cache.sorted().len() < 3, "too many keys");
    let broken = caught(&Simulator::new(open, invariant, key), Check::Panic);
    assert!(broken.detail == "too many keys" && broken.index >= 3, "{broken}");
    let oversized = caught(&Simulator::new(open, Cache::sorted, |_| vec![0; 2 << 20]).entries(1), Check::Panic);
    assert!(oversized.detail.contains("at most 1 MiB"), "{oversized}");
    caught(&cache(Flaw::RefusesAll).entries(10), Check::Progress);
}

#[test]
fn a_simulation_of_nothing_is_refused() {
    assert!(catch_unwind(|| cache(Flaw::None).run([])).is_err());
    assert!(catch_unwind(|| cache(Flaw::None).nodes(0)).is_err());
    assert!(catch_unwind(|| cache(Flaw::None).entries(0)).is_err());
}
