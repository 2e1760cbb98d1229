//! The `machines` file: which groups have run a state machine on this node.
//!
//! Invariant: such a group never starts as a bare log, which would accept any entry, trim what its state machine has not
//! persisted, and skip missing entries without their checkpoint.
//!
//! The file is text, with a static group's id on each line. Dynamic groups, whose ids can be reused, share the id 0.
//! Earlier releases ignore the file. In their data directories, only a checkpoint shows a state machine.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use super::error::{DataDirError, io_error};
use super::sealed;
use crate::api::outcome::GroupId;

pub(crate) const MACHINES: &str = "machines";
const DYNAMIC: GroupId = 0;

#[derive(Debug)]
pub(crate) struct MachinesFile {
    dir: PathBuf,
    static_groups: u64,
    /// The file's content when it was opened.
    found: Option<BTreeSet<GroupId>>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    groups: BTreeSet<GroupId>,
    has_started: bool,
}

impl MachinesFile {
    pub(crate) fn open(dir: &Path, static_groups: u64) -> Result<Self, DataDirError> {
        let path = dir.join(MACHINES);
        let found: Option<BTreeSet<GroupId>> = match sealed::read(&path) {
            // A damaged line still shows that some group has a state machine.
            Ok(text) => Some(
                String::from_utf8_lossy(&text).split_whitespace().map(|id| id.parse().unwrap_or(DYNAMIC)).collect(),
            ),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(io_error(&path)(error)),
        };
        let state = Mutex::new(State { groups: found.clone().unwrap_or_default(), has_started: false });
        Ok(Self { dir: dir.to_owned(), static_groups, found, state })
    }

    /// Fails if the node must not start without any state machines.
    pub(crate) fn check_bare_node(&self) -> Result<(), DataDirError> {
        if self.found.as_ref().is_none_or(BTreeSet::is_empty) {
            return Ok(());
        }
        Err(DataDirError::MachineMissing(self.dir.clone()))
    }

    /// Fails if the group must not start without a state machine.
    pub(crate) fn check_bare_group(&self, group: GroupId, has_checkpoint: bool) -> Result<(), DataDirError> {
        let had_machine = match &self.found {
            None => has_checkpoint,
            // With an empty file, an operator has given up the state machines.
            Some(found) => !found.is_empty() && (has_checkpoint || found.contains(&group)),
        };
        if had_machine { Err(DataDirError::MachineMissing(self.dir.clone())) } else { Ok(()) }
    }

    /// Records that a group has a state machine. A running node writes only the first such group, since this blocks.
    pub(crate) fn add(&self, group: GroupId) {
        let mut state = self.state();
        let is_first = state.groups.is_empty();
        state.groups.insert(if group > self.static_groups { DYNAMIC } else { group });
        if is_first && state.has_started {
            self.write(&state.groups);
        }
    }

    /// Writes the file. Call it once all groups have passed their checks: an empty file disables those.
    pub(crate) fn finish_start(&self) {
        let mut state = self.state();
        state.has_started = true;
        if self.found.as_ref() != Some(&state.groups) {
            self.write(&state.groups);
        }
    }

    fn write(&self, groups: &BTreeSet<GroupId>) {
        let text: String = groups.iter().map(|group| format!("{group}\n")).collect();
        // A full disk must not prevent a start. The next start tries again.
        if let Err(error) = sealed::create(&self.dir, MACHINES, text.as_bytes()) {
            tracing::warn!(%error, "cannot record which groups have state machines");
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}

/// Gives a repaired data directory the groups that any of the old ones lists.
pub(crate) fn merge<'a>(old: impl Iterator<Item = &'a Path>, new: &Path) -> io::Result<()> {
    let mut all = Vec::new();
    for dir in old {
        match sealed::read(&dir.join(MACHINES)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            text => all.extend(text?),
        }
    }
    // An empty file would deny the state machines that checkpoints show.
    if all.is_empty() { Ok(()) } else { sealed::create(new, MACHINES, &all) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_refused_without_its_state_machine_until_the_file_is_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let open = || MachinesFile::open(dir.path(), 2).unwrap();
        let refuses = |group, has_checkpoint| open().check_bare_group(group, has_checkpoint).is_err();
        assert!(refuses(1, true) && !refuses(1, false) && open().check_bare_node().is_ok());

        let running = open();
        running.finish_start();
        running.add(7);
        assert!(open().check_bare_node().is_err() && refuses(7, true) && !refuses(7, false));

        let starting = open();
        starting.add(1);
        starting.finish_start();
        assert!(refuses(1, false) && !refuses(2, false));

        std::fs::write(dir.path().join(MACHINES), "").unwrap();
        assert!(!refuses(1, true) && open().check_bare_node().is_ok());
    }
}
