//! The `machines` file: the groups whose state machines have data that this node has created.
//!
//! Invariant: such a group never starts as a bare log, which would accept any entry, trim what its state machine has not
//! persisted, and skip missing entries without their checkpoint.
//!
//! The file is text. A line has a group's id, and then the uid that its state machine stores, `deleted`, or nothing. An
//! id's last line counts. A running node appends without a sync: while the WAL is intact, it proves the same.
//!
//! Release 0.1.3 ignores the file. In its data directories, only a checkpoint shows a state machine.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use super::error::{DataDirError, io_error};
use super::sealed;
use crate::api::outcome::GroupId;

pub(crate) const MACHINES: &str = "machines";
/// Keeps the file from being empty while the node has no replicas.
const TITLE: &str = "# The groups whose state machines have run on this node\n";
const DELETED: &str = "deleted";
/// A running node rewrites the file, which blocks, only after this many lines more than it has groups.
const APPENDED_LINES_MIN: usize = 4096;

/// How the data that this node has created under a group's id can be recognized.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OwnData {
    /// It is whatever the state machine has.
    Unmarked,
    /// The state machine stores this uid with it.
    Marked(u128),
}

type Groups = BTreeMap<GroupId, OwnData>;

/// The default keeps its content only in memory.
#[derive(Debug, Default)]
pub(crate) struct MachinesFile {
    dir: PathBuf,
    /// The data directory's random id.
    incarnation: u128,
    static_groups: u64,
    /// The file's text when it was opened.
    found: Option<String>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    groups: Groups,
    has_title: bool,
    /// The number of lines since the file was written; `None` until the node has started.
    appended: Option<usize>,
}

impl MachinesFile {
    pub(crate) fn open(dir: &Path, incarnation: u128, static_groups: u64) -> Result<Self, DataDirError> {
        let found = read(dir).map_err(io_error(&dir.join(MACHINES)))?;
        let text = found.as_deref().unwrap_or_default();
        // A damaged line still shows that some group has a state machine.
        let state = Mutex::new(State { groups: parse(text), has_title: !text.is_empty(), appended: None });
        Ok(Self { dir: dir.to_owned(), incarnation, static_groups, found, state })
    }

    /// Fails if the node must not start without any state machines.
    pub(crate) fn check_bare_node(&self) -> Result<(), DataDirError> {
        if self.found.as_ref().is_none_or(String::is_empty) {
            return Ok(());
        }
        Err(DataDirError::MachineMissing(self.dir.clone()))
    }

    /// Fails if the group must not start without a state machine.
    pub(crate) fn check_bare_group(&self, group: GroupId, has_checkpoint: bool) -> Result<(), DataDirError> {
        // A dynamic group's id may be listed for an earlier group.
        let is_listed = group <= self.static_groups && self.own_data(group).is_some();
        // With an empty file, an operator has given up the state machines.
        let is_given_up = self.found.as_ref().is_some_and(String::is_empty);
        if is_listed || has_checkpoint && !is_given_up {
            return Err(DataDirError::MachineMissing(self.dir.clone()));
        }
        Ok(())
    }

    /// The uid that a group's state machine stores. A group's own would recur in a cluster that is founded again.
    pub(crate) fn uid_of_data(&self, group_uid: u128) -> u128 {
        group_uid ^ self.incarnation
    }

    pub(crate) fn own_data(&self, group: GroupId) -> Option<OwnData> {
        self.state().groups.get(&group).copied()
    }

    /// Records that a group's state machine runs here, or with `None` that its data is deleted.
    pub(crate) fn record(&self, group: GroupId, data: Option<OwnData>) {
        let mut state = self.state();
        let before = match data {
            Some(data) => state.groups.insert(group, data),
            None => state.groups.remove(&group),
        };
        if before == data {
            return;
        }
        let had_title = std::mem::replace(&mut state.has_title, true);
        let Some(appended) = state.appended else { return };
        if had_title && appended < state.groups.len() + APPENDED_LINES_MIN {
            state.appended = Some(appended + 1);
            let file = File::options().append(true).open(self.dir.join(MACHINES));
            warn_of(file.and_then(|mut file| file.write_all(line(group, data).as_bytes())));
        } else {
            state.appended = Some(0);
            warn_of(sealed::create(&self.dir, MACHINES, text_of(&state.groups).as_bytes()));
        }
    }

    /// Writes the file. Call it once all groups have passed their checks: an empty file disables those.
    pub(crate) fn finish_start(&self) {
        let mut state = self.state();
        state.appended = Some(0);
        let text = if state.has_title { text_of(&state.groups) } else { String::new() };
        if self.found.as_ref() != Some(&text) {
            warn_of(sealed::create(&self.dir, MACHINES, text.as_bytes()));
        }
    }

    /// An independent copy in memory.
    #[cfg(feature = "simulation")]
    pub(crate) fn copy(&self) -> Self {
        Self { state: Mutex::new(State { groups: self.state().groups.clone(), ..State::default() }), ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}

/// A full disk must not stop the node. The next start writes the file again.
fn warn_of(written: io::Result<()>) {
    if let Err(error) = written {
        tracing::warn!(%error, "cannot record which groups have state machines");
    }
}

/// The file's text, which is empty if it is blank.
fn read(dir: &Path) -> io::Result<Option<String>> {
    match sealed::read(&dir.join(MACHINES)) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').trim_start().into())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn parse(text: &str) -> Groups {
    let mut groups = Groups::new();
    for mut words in text.lines().map(str::split_whitespace) {
        let Some(Ok(group)) = words.next().map(str::parse) else { continue };
        let data = match words.next() {
            None => Some(OwnData::Unmarked),
            Some(uid) => u128::from_str_radix(uid, 16).ok().map(OwnData::Marked),
        };
        match data {
            Some(data) => groups.insert(group, data),
            None => groups.remove(&group),
        };
    }
    groups
}

fn line(group: GroupId, data: Option<OwnData>) -> String {
    match data {
        Some(OwnData::Unmarked) => format!("{group}\n"),
        Some(OwnData::Marked(uid)) => format!("{group} {uid:032x}\n"),
        None => format!("{group} {DELETED}\n"),
    }
}

fn text_of(groups: &Groups) -> String {
    TITLE.to_owned() + &String::from_iter(groups.iter().map(|(group, data)| line(*group, Some(*data))))
}

/// Gives a repaired data directory the groups that any of the old ones lists. Their uids change with the cluster's id.
pub(crate) fn merge<'a>(old: impl Iterator<Item = &'a Path>, new: &Path) -> io::Result<()> {
    let mut groups = Groups::new();
    let mut has_title = false;
    for dir in old {
        let text = read(dir)?.unwrap_or_default();
        has_title |= !text.is_empty();
        groups.extend(parse(&text).into_keys().map(|group| (group, OwnData::Unmarked)));
    }
    // An empty file would deny the state machines that checkpoints show.
    if has_title { sealed::create(new, MACHINES, text_of(&groups).as_bytes()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_refused_without_its_state_machine_until_the_file_is_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let open = || MachinesFile::open(dir.path(), 7, 2).unwrap();
        let refuses = |group, has_checkpoint| open().check_bare_group(group, has_checkpoint).is_err();
        assert!(refuses(1, true) && !refuses(1, false) && open().check_bare_node().is_ok());

        let running = open();
        running.finish_start();
        running.record(7, Some(OwnData::Unmarked));
        assert!(open().check_bare_node().is_err() && refuses(7, true) && !refuses(7, false));
        running.record(7, None);
        open().finish_start();
        assert!(open().check_bare_node().is_err());

        let starting = open();
        starting.record(1, Some(OwnData::Unmarked));
        starting.finish_start();
        assert!(refuses(1, false) && !refuses(2, false));

        std::fs::write(dir.path().join(MACHINES), "").unwrap();
        assert!(!refuses(1, true) && open().check_bare_node().is_ok());
    }

    #[test]
    fn the_file_of_a_running_node_is_current_and_stays_short() {
        let dir = tempfile::tempdir().unwrap();
        let open = || MachinesFile::open(dir.path(), 7, 2).unwrap();
        let running = open();
        running.finish_start();
        running.record(1, Some(OwnData::Marked(u128::MAX)));
        for group in 3..10_000 {
            running.record(group, Some(OwnData::Unmarked));
            running.record(group - 1, None);
        }
        assert_eq!(open().state().groups, Groups::from([(1, OwnData::Marked(u128::MAX)), (9999, OwnData::Unmarked)]));
        assert!(open().found.unwrap().lines().count() < APPENDED_LINES_MIN + 10);
    }

    #[test]
    fn an_operator_adds_a_group_with_any_editor() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["9", "\u{feff}9\r\n", "9 a1\n 9 \n\n", "9 deleted\r\n9"] {
            std::fs::write(dir.path().join(MACHINES), text).unwrap();
            assert_eq!(MachinesFile::open(dir.path(), 7, 2).unwrap().own_data(9), Some(OwnData::Unmarked), "{text:?}");
        }
    }
}
