//! The part of a report that covers more than the commits: readers, and the limits of the load generator.

use serde::{Deserialize, Serialize};

/// The results of a load beside its commits.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadResults {
    /// Why the run ended early, if it did.
    pub partial: Option<String>,
    /// Why the load generator, not the cluster, limited the results, if it did.
    pub generator_limit: Option<String>,
}

impl LoadResults {
    /// The lines of the text and HTML reports, as (name, value).
    #[must_use]
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let rows = [("partial", &self.partial), ("generator", &self.generator_limit)];
        rows.into_iter().filter_map(|(name, text)| Some((name, text.clone()?))).collect()
    }

    /// Adds the results of another generator of the same run.
    pub fn merge(&mut self, other: &Self) {
        self.partial = self.partial.take().or_else(|| other.partial.clone());
        self.generator_limit = self.generator_limit.take().or_else(|| other.generator_limit.clone());
    }
}
