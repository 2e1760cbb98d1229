//! Carries the readers' cursors of all survivors over to the repaired node.

use super::survey::Survivor;
use crate::api::outcome::GroupId;
use crate::data_dir::cursors::{self, CursorsByGroup};
use crate::data_dir::pins::{self, StoredPin};
use crate::state::cursors::SharedCursors;

/// Each survivor's own and shared cursors.
pub(super) struct FoundReaders(Vec<SurvivorCursors>);

struct SurvivorCursors {
    own: Vec<StoredPin>,
    shared: CursorsByGroup,
}

impl FoundReaders {
    /// Unreadable files are left out, with a warning.
    pub(super) fn read(survivors: &[Survivor], warnings: &mut Vec<String>) -> Self {
        let mut found = Vec::new();
        let mut warn = |reason| warnings.push(format!("{reason}: readers' cursors may be lost"));
        for Survivor { path, .. } in survivors {
            let own = pins::read(path).map_err(&mut warn).unwrap_or_default();
            let shared = cursors::read(path).map_err(&mut warn).unwrap_or_default();
            found.push(SurvivorCursors { own, shared });
        }
        Self(found)
    }

    /// Whether a survivor knows that release 0.1.3 has begun logs of a group after a peer's damage.
    pub(super) fn has_late_starts(&self, id: GroupId, uid: u128) -> bool {
        let mut known = self.0.iter().filter_map(|survivor| survivor.shared.get(&(id, uid)));
        known.any(|shared| shared.late_starts.explain(2))
    }

    /// A group's readers, each at its highest cursor. A reader beyond `next_index` has read entries that are lost, and
    /// would skip the new ones that get their indexes, so it is moved back.
    pub(super) fn of_group(&self, id: GroupId, uid: u128, next_index: u64) -> (SharedCursors, Vec<String>) {
        let none = SharedCursors::default();
        let mut found = Vec::new();
        for SurvivorCursors { own, shared } in &self.0 {
            let shared = shared.get(&(id, uid)).unwrap_or(&none);
            let own = own.iter().filter(|pin| pin.group == id && pin.is_of(uid) && !shared.is_void(&pin.name));
            for (name, index) in own.map(|pin| (pin.name.as_str(), pin.index)).chain(shared.readers()) {
                // A survivor may have missed the drop of an earlier reader with this name.
                let mut known = self.0.iter().filter_map(|survivor| survivor.shared.get(&(id, uid)));
                if known.all(|other| other.get(name).generation <= shared.get(name).generation) {
                    found.push((name, index));
                }
            }
        }
        let mut cursors = SharedCursors::default();
        let mut moved_back = Vec::new();
        for (name, index) in found {
            cursors.set(name, cursors.get(name).index.max(Some(index.min(next_index))));
            if index > next_index && !moved_back.iter().any(|other| other == name) {
                moved_back.push(name.to_owned());
            }
        }
        (cursors, moved_back)
    }
}
