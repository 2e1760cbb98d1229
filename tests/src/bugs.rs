//! The planted bugs of all crates, by name. Each crate lists its own, so that a new bug rebuilds no crate below it.

use std::fmt::Debug;

use synod::simulation::planted as engine;
use synod_core::planted as paxos;
use synod_wal::planted as wal;

/// The names of all bugs.
pub fn names() -> Vec<String> {
    names_of(paxos::ALL_BUGS).chain(names_of(wal::ALL_BUGS)).chain(names_of(engine::ALL_BUGS)).collect()
}

/// Enables the bug of this name in the whole process, and disables all others.
pub fn plant(name: Option<&str>) {
    paxos::plant(find(paxos::ALL_BUGS, name));
    wal::plant(find(wal::ALL_BUGS, name));
    engine::plant(find(engine::ALL_BUGS, name));
}

fn names_of<B: Debug>(bugs: &[B]) -> impl Iterator<Item = String> {
    bugs.iter().map(|bug| format!("{bug:?}"))
}

fn find<B: Debug + Copy>(bugs: &[B], name: Option<&str>) -> Option<B> {
    names_of(bugs).position(|other| Some(&*other) == name).map(|at| bugs[at])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::{database, schedules};

    #[test]
    fn each_name_belongs_to_one_bug() {
        let names = super::names();
        let distinct = BTreeSet::from_iter(names.iter().map(String::as_str));
        assert_eq!(distinct.len(), names.len(), "two crates have a bug of the same name");
        for name in schedules::all().flat_map(|schedule| schedule.shows).chain(&database::BUGS) {
            assert!(distinct.contains(name), "no bug is called {name}");
        }
    }
}
