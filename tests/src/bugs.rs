//! Planted bugs: deliberate faults that prove that the tests can fail. Each omits one rule that an implementation could
//! plausibly forget.
//!
//! The product's code has none of them. The tables in `tests/planted/` describe them as edits, which [`copy`] applies
//! to a copy of the workspace. That copy is built once, and [`plant`] enables one bug at a time in it.

pub mod copy;
pub mod switch;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use serde::Deserialize;

/// The switches of the crates that have bugs. [`copy`] fills this list.
const SWITCHES: &[fn(Option<usize>)] = &[];

/// A deliberate bug.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct Bug {
    /// The wrong behaviour.
    pub about: String,
    /// Empty if the bug shares another bug's edit.
    #[serde(default)]
    edits: Vec<Edit>,
}

/// Replaces the only occurrence of `from` in a file, whatever its white space. In `to`, `planted(Name)` is true while
/// that bug is enabled.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
struct Edit {
    file: String,
    from: String,
    to: String,
}

static BUGS: LazyLock<BTreeMap<String, Bug>> = LazyLock::new(|| {
    let mut bugs = BTreeMap::new();
    for table in fs::read_dir(workspace().join("tests/planted")).expect("the tables are in the workspace") {
        let path = table.expect("the tables can be listed").path();
        let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let table: BTreeMap<String, Bug> =
            toml::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        for (name, bug) in table {
            assert!(!bugs.contains_key(&name), "two bugs are called {name}");
            bugs.insert(name, bug);
        }
    }
    bugs
});

/// The workspace from which this crate was built.
#[must_use]
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the workspace")
}

/// All bugs by name. A bug's number is its position.
#[must_use]
pub fn all() -> &'static BTreeMap<String, Bug> {
    &BUGS
}

/// Whether this crate was built from the planted copy.
#[must_use]
pub const fn are_built_in() -> bool {
    !SWITCHES.is_empty()
}

/// Enables the bug of this name in the whole process, and disables all others.
///
/// # Panics
/// If there is no such bug, or the bugs are not [built in](are_built_in).
pub fn plant(name: Option<&str>) {
    assert!(are_built_in(), "only the planted copy has bugs");
    let number = name.map(|name| all().keys().position(|other| other == name).expect("a bug has this name"));
    for enable in SWITCHES {
        enable(number);
    }
}

#[cfg(test)]
mod tests {
    use crate::{database, schedules};

    #[test]
    fn the_simulators_name_only_bugs_that_exist() {
        for name in schedules::all().flat_map(|schedule| schedule.shows).chain(&database::BUGS) {
            assert!(super::all().contains_key(*name), "no bug is called {name}");
        }
    }
}
