//! Pairwise coverage: which features have met in one simulated run. Most faults sit where two features meet.

use std::collections::BTreeSet;

/// The pairs of features that have occurred together.
#[derive(Debug, Default)]
pub struct Pairs(BTreeSet<(&'static str, &'static str)>);

impl Pairs {
    /// Records the features of one run.
    pub fn add(&mut self, features: &[&'static str]) {
        self.0.extend(features.iter().flat_map(|one| features.iter().map(|other| (*one, *other))));
    }

    /// The pairs among `all` that no run has had, in the order of `all`.
    pub fn never_met(&self, all: &[&'static str]) -> Vec<(&'static str, &'static str)> {
        let pairs = all.iter().enumerate().flat_map(|(at, one)| all[at + 1..].iter().map(|other| (*one, *other)));
        pairs.filter(|pair| !self.0.contains(pair)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_meet_only_within_one_run() {
        let mut pairs = Pairs::default();
        pairs.add(&["b", "a"]);
        pairs.add(&["b", "c"]);
        assert_eq!(pairs.never_met(&["a", "b", "c"]), [("a", "c")]);
    }
}
