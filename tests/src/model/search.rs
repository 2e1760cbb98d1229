//! Runs the checker. Its generic code is instantiated in this crate, which is optimised, and not in a test binary.

use std::collections::BTreeMap;

use stateright::{Checker, Expectation, HasDiscoveries, Model};

use super::{Check, Scope};

/// How the states of a scope are searched.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Search {
    /// Breadth first, until a property fails.
    BreadthFirst,
    /// Depth first, until a property fails.
    DepthFirst,
}

/// The result of a search.
#[derive(Debug)]
pub struct Found {
    /// How many distinct states.
    pub states: usize,
    /// The length of the longest schedule.
    pub depth: usize,
    /// The properties that do not hold, each with a schedule that shows it.
    pub violations: BTreeMap<&'static str, String>,
    /// The `sometimes` properties that no visited state satisfies.
    pub missing: Vec<&'static str>,
}

impl Search {
    /// Visits about `states` states, counting revisits; 0: all of them.
    pub fn run(self, scope: Scope, states: usize) -> Found {
        let named = |expectation: Expectation| {
            let properties = Check::new(scope.clone()).properties().into_iter();
            properties.filter(move |property| property.expectation == expectation).map(|property| property.name)
        };
        let end = HasDiscoveries::AnyFailures;
        let check = Check::new(scope.clone()).checker().threads(2).target_state_count(states).finish_when(end);
        let (states, depth, mut paths) = match self {
            Self::DepthFirst => results(check.spawn_dfs()),
            Self::BreadthFirst => results(check.spawn_bfs()),
        };
        let violations = named(Expectation::Always).filter_map(|name| paths.remove_entry(name)).collect();
        let missing = named(Expectation::Sometimes).filter(|name| !paths.contains_key(name)).collect();
        Found { states, depth, violations, missing }
    }
}

fn results(checker: impl Checker<Check>) -> (usize, usize, BTreeMap<&'static str, String>) {
    let checker = checker.join();
    let paths = checker.discoveries().into_iter().map(|(name, path)| (name, path.to_string()));
    (checker.unique_state_count(), checker.max_depth(), paths.collect())
}
