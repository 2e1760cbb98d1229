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

    /// Adds a gauge to `/metrics`. Its name must be unique on the node.
    #[must_use]
    pub fn gauge(mut self, name: &'static str, help: &'static str, value: f64) -> Self {
        self.families.push(family(name, help, [plain(Value::Gauge(value))]));
        self
    }

    /// Adds a counter to `/metrics`, which appends `_total` to its name. The name must be unique on the node.
    #[must_use]
    pub fn counter(mut self, name: &'static str, help: &'static str, value: u64) -> Self {
        self.families.push(family(name, help, [plain(Value::Counter(value as f64))]));
        self
    }
}

impl Metrics {
    pub(crate) fn with(self, reports: &Reports) -> Self {
        Self { report: reports.merged(), ..self }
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
            all.problems.extend_from_slice(&report.problems);
            all.obstacles.extend_from_slice(&report.obstacles);
            all.families.extend_from_slice(&report.families);
        }
        all
    }
}
