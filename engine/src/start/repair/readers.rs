//! Carries the readers' cursors of all survivors over to the repaired node.

use super::survey::Survivor;
use crate::api::outcome::GroupId;
use crate::data_dir::cursors::{self, CursorsByGroup};
use crate::data_dir::pins::{self, StoredPin};
use crate::state::cursors::SharedCursors;

/// The survivors' own and shared cursors.
pub(super) struct FoundReaders {
    own: Vec<StoredPin>,
    shared: Vec<CursorsByGroup>,
}

impl FoundReaders {
    /// Unreadable files are left out, with a warning.
    pub(super) fn read(survivors: &[Survivor], warnings: &mut Vec<String>) -> Self {
        let mut found = Self { own: Vec::new(), shared: Vec::new() };
        let mut warn = |reason| warnings.push(format!("{reason}: readers' cursors may be lost"));
        for Survivor { path, .. } in survivors {
            found.own.extend(pins::read(path).map_err(&mut warn).unwrap_or_default());
            found.shared.extend(cursors::read(path).map_err(&mut warn));
        }
        found
    }

    /// A group's readers, each at its highest cursor. A reader beyond `next_index` has read entries that are lost, and
    /// would skip the new ones that get their indexes, so it is moved back.
    pub(super) fn of_group(&self, (id, uid): (GroupId, u128), next_index: u64) -> (SharedCursors, Vec<String>) {
        let own = self.own.iter().filter(|pin| pin.group == id && pin.is_of(uid));
        let shared = self.shared.iter().filter_map(|all| all.get(&(id, uid))).flat_map(SharedCursors::readers);
        let mut cursors = SharedCursors::default();
        let mut moved_back = Vec::new();
        for (name, index) in own.map(|pin| (pin.name.as_str(), pin.index)).chain(shared) {
            cursors.set(name, cursors.get(name).index.max(Some(index.min(next_index))));
            if index > next_index && !moved_back.iter().any(|other| other == name) {
                moved_back.push(name.to_owned());
            }
        }
        (cursors, moved_back)
    }
}
