//! The application's own problems and metrics, shown alongside the node's.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use super::Metrics;
use super::families::{Family, Value, family, plain};

/// The health of one component of the application: see [`Handle::report`](crate::Handle::report).
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub(crate) problems: Vec<String>,
    pub(crate) obstacles: Vec<String>,
    pub(crate) families: Vec<Family>,
}

impl Report {
    /// Adds a problem for operators, shown by `synod status` and on the status page.
    #[must_use]
    pub fn problem(mut self, text: impl Into<String>) -> Self {
        self.problems.push(text.into());
        self
    }

    /// Adds a problem that keeps clients from being served: the node is not ready, even for reads.
    #[must_use]
    pub fn unready(mut self, text: impl Into<String>) -> Self {
        self.obstacles.push(text.into());
        self
    }

    /// Adds a gauge to `/metrics`. In its name, `_` replaces the characters that Prometheus does not allow. If the name
    /// is taken on this node, the gauge is left out.
    #[must_use]
    pub fn gauge(mut self, name: &'static str, help: &'static str, value: f64) -> Self {
        self.families.push(family(name, help, [plain(Value::Gauge(value))]));
        self
    }

    /// Like [`Report::gauge`], for a counter. `/metrics` appends `_total` to its name.
    #[must_use]
    pub fn counter(mut self, name: &'static str, help: &'static str, value: u64) -> Self {
        self.families.push(family(name, help, [plain(Value::Counter(value as f64))]));
        self
    }

    fn extend(&mut self, other: &Self) {
        self.problems.extend_from_slice(&other.problems);
        self.obstacles.extend_from_slice(&other.obstacles);
        self.families.extend_from_slice(&other.families);
    }
}

impl Metrics {
    pub(crate) fn with(mut self, reports: &Reports) -> Self {
        self.report.extend(&reports.merged());
        self
    }
}

/// The latest report of each source.
#[derive(Debug, Default)]
pub(crate) struct Reports(Mutex<BTreeMap<&'static str, Report>>);

impl Reports {
    pub(crate) fn set(&self, source: &'static str, report: Report) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(source, report);
    }

    pub(crate) fn merged(&self) -> Report {
        let mut all = Report::default();
        for report in self.0.lock().unwrap_or_else(PoisonError::into_inner).values() {
            all.extend(report);
        }
        all
    }
}
