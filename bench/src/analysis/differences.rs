//! Finds the parameters in which two runs differ. It works on their JSON, so it covers parameters added later.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::Error;
use super::input::Input;
use crate::format::printable;
use crate::report::Report;

/// A longer run of a workload is still the same workload.
const LENGTHS: [&str; 2] = ["seconds", "warmup"];

/// A parameter and its values in two runs.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Difference {
    pub(super) key: String,
    values: [String; 2],
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} against {}", self.key, self.values[0], self.values[1])
    }
}

impl Difference {
    fn is_allowed(&self, vary: &[String]) -> bool {
        // Flags have dashes where keys have underscores.
        vary.iter().any(|key| key == "all" || key.replace('-', "_") == self.key)
    }
}

fn parameters(report: &Report) -> BTreeMap<String, Value> {
    let conditions = serde_json::to_value(&report.conditions).and_then(serde_json::from_value);
    let mut parameters: BTreeMap<String, Value> = conditions.expect("conditions are a JSON object");
    parameters.retain(|key, _| !LENGTHS.contains(&key.as_str()));
    if let Some(Value::Object(workload)) = parameters.remove("workload") {
        parameters.extend(workload);
    }
    // A running cluster can be created anew for each run, and places the leaders itself.
    if report.conditions.cluster.is_some() {
        parameters.insert("cluster".into(), "running".into());
        parameters.remove("leaders");
    }
    // Differs from `sync` only on tmpfs, where a result says nothing about a disk.
    parameters.insert("tmpfs".into(), (report.durability == crate::conditions::Durability::None).into());
    parameters
}

pub(super) fn between(first: &Report, second: &Report) -> Vec<Difference> {
    let sides = [parameters(first), parameters(second)];
    let keys: BTreeSet<&String> = sides.iter().flat_map(BTreeMap::keys).collect();
    let show = |value: &Value| match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => printable(text),
        other => other.to_string(),
    };
    let difference = |key: &String| {
        let values = sides.each_ref().map(|side| side.get(key).unwrap_or(&Value::Null));
        (values[0] != values[1]).then(|| Difference { key: key.clone(), values: values.map(show) })
    };
    keys.into_iter().filter_map(difference).collect()
}

/// Rejects two runs that differ in a parameter that `vary` does not name. `advice` gets the value that `--vary` needs.
pub(super) fn check(
    first: &Input,
    second: &Input,
    vary: &[String],
    advice: impl FnOnce(&str) -> String,
) -> Result<(), Error> {
    let mut found = between(&first.report, &second.report);
    found.retain(|difference| !difference.is_allowed(vary));
    if found.is_empty() {
        return Ok(());
    }
    let lines: String = found.iter().map(|difference| format!("  {difference}\n")).collect();
    let keys: Vec<_> = found.iter().map(|difference| difference.key.as_str()).collect();
    let (first, second, advice) = (first.name(), second.name(), advice(&keys.join(",")));
    Err(Error::Usage(format!("{first} and {second} are reports of different workloads:\n{lines}{advice}")))
}
