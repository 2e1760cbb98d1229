//! The check of the real core under every schedule of a small scope.
//!
//! The whole space of the scope is too large for a test, so it is searched in two ways: breadth first, which covers every
//! short schedule, and depth first, which covers long ones. `SYNOD_MODEL_STATES` sets how many states each of the two
//! visits, counting a state again for each way to it; `--nocapture` shows what was covered.

use synod_sim::model::{Bug, Found, Scope, Search};

const SCOPE: Scope =
    Scope { proposers: 2, ballots: 2, proposals: 2, crashes: 1, retries: 1, heartbeats: true, bug: None };

/// How many states each of the two searches visits by default.
const FEW_STATES: usize = 1_000_000;
/// With this many, which `.ci/full model` asks for, the searches must reach every situation.
const STATES: usize = 12_000_000;

/// Fails with the schedule if a property does not hold.
fn check(search: Search, scope: Scope, states: usize) -> Found {
    let found = search.run(scope, states);
    println!("{search:?}: {} distinct states, {} deep", found.states, found.depth);
    if let Some((property, schedule)) = found.violations.first_key_value() {
        panic!("{property} does not hold: {schedule}");
    }
    found
}

#[test]
fn the_core_holds_in_a_small_scope() {
    let asked = std::env::var("SYNOD_MODEL_STATES").ok();
    let states = asked.map_or(FEW_STATES, |states| states.parse().expect("SYNOD_MODEL_STATES is a number"));
    let [wide, deep] = [Search::BreadthFirst, Search::DepthFirst].map(|search| check(search, SCOPE, states));
    assert!(
        wide.states + deep.states > states / 4,
        "{} and {} distinct states of {states} each",
        wide.states,
        deep.states
    );
    let missing: Vec<_> = wide.missing.iter().filter(|situation| deep.missing.contains(situation)).collect();
    assert!(missing.is_empty() || states < STATES, "no schedule in which {missing:?}");
}

#[test]
fn one_ballot_is_checked_whole() {
    let scope = Scope { proposers: 1, ballots: 1, proposals: 1, crashes: 0, retries: 0, heartbeats: false, bug: None };
    let states = check(Search::BreadthFirst, scope, 0).states;
    assert!(states > 1000, "{states}");
}

#[test]
fn planted_bugs_are_found() {
    for bug in [Bug::EarlyVotes, Bug::ForgottenPromise, Bug::ForgottenAccepts, Bug::EmptyReports] {
        let scope = Scope { ballots: 1, proposals: 1, retries: 0, heartbeats: false, bug: Some(bug), ..SCOPE };
        assert!(!Search::BreadthFirst.run(scope, STATES).violations.is_empty(), "{bug:?} is not found");
    }
}
