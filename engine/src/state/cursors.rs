//! A group's *shared cursors*: the latest position of each named reader, whichever replica it was stored on.
//!
//! Replicas exchange them outside the log, so they need no quorum and no WAL space.
//! For each name the highest version wins, so all replicas agree once they have heard from each other.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::api::outcome::NodeId;

/// The limit on readers. The limit on all names, with those of dropped readers, is twice as high.
pub(crate) const READERS_MAX: usize = 64;

/// Marks the versions of a reader that has one position in its group, from its first such update until it is dropped.
/// The formats have no field for this, and a release that ignores the mark still passes it on.
const FOR_ALL: u64 = 1 << 62;

/// One update of a reader's cursor. A later update compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CursorVersion {
    /// How often the reader has been dropped on all replicas. The cursors of earlier generations are void.
    pub(crate) generation: u64,
    pub(crate) version: u64,
    /// `None` once the reader is dropped. The name stays, so that a replica that was down does not bring it back.
    pub(crate) index: Option<u64>,
}

pub(crate) type NamedVersion = (String, CursorVersion);

/// Release 0.1.3 has no holes: it begins a new replica's log after a damaged node's lost record. It lists each such node,
/// with the index of that start, and whether the earlier entries were given up since.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LateStarts(pub(crate) BTreeMap<NodeId, (u64, bool)>);

impl LateStarts {
    /// Whether a log that begins at this index may lack entries that nobody has trimmed.
    pub(crate) fn explain(&self, first_index: u64) -> bool {
        self.0.values().any(|(start, is_given_up)| (2..=*start).contains(&first_index) && !is_given_up)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SharedCursors {
    by_name: BTreeMap<String, CursorVersion>,
    /// The readers whose own cursors, as this replica has persisted them, are of an earlier generation.
    void: BTreeSet<String>,
    pub(crate) late_starts: LateStarts,
}

impl SharedCursors {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.late_starts.0.is_empty()
    }

    pub(crate) fn get(&self, name: &str) -> CursorVersion {
        self.by_name.get(name).copied().unwrap_or_default()
    }

    /// The readers that are not dropped, with their indexes.
    pub(crate) fn readers(&self) -> impl Iterator<Item = (&str, u64)> {
        self.by_name.iter().filter_map(|(name, cursor)| Some((name.as_str(), cursor.index?)))
    }

    /// The latest updates of the readers that are not dropped.
    pub(crate) fn current(&self) -> Vec<NamedVersion> {
        self.readers().map(|(name, _)| (name.to_owned(), self.get(name))).collect()
    }

    /// Records a change on this replica, and returns the update for the others, unless it changes nothing.
    pub(crate) fn set(&mut self, name: &str, index: Option<u64>) -> Option<NamedVersion> {
        self.set_marked(name, index, 0)
    }

    /// Like [`Self::set`], for a position that also holds for the replicas with a cursor of their own.
    pub(crate) fn set_for_all(&mut self, name: &str, index: u64) -> Option<NamedVersion> {
        self.set_marked(name, Some(index), FOR_ALL)
    }

    fn set_marked(&mut self, name: &str, index: Option<u64>, mark: u64) -> Option<NamedVersion> {
        let known = self.get(name);
        let update = CursorVersion { version: known.version.saturating_add(1) | mark, index, ..known };
        let is_same = known.index == index && known.version & mark == mark;
        if is_same || !self.merge(name, update) {
            return None;
        }
        Some((name.to_owned(), update))
    }

    /// A reader's index, if it holds for all replicas.
    pub(crate) fn index_for_all(&self, name: &str) -> Option<u64> {
        let known = self.get(name);
        if known.version & FOR_ALL == 0 { None } else { known.index }
    }

    /// The update that drops a reader on all replicas, unless it is dropped already.
    pub(crate) fn ending(&self, name: &str) -> Option<CursorVersion> {
        let known = self.get(name);
        known.index.map(|_| CursorVersion { generation: known.generation.saturating_add(1), version: 0, index: None })
    }

    pub(crate) fn is_void(&self, name: &str) -> bool {
        self.void.contains(name)
    }

    /// Notes whether the persisted own cursor of a reader is void, and returns whether that is a change.
    pub(crate) fn set_void(&mut self, name: &str, is_void: bool) -> bool {
        if is_void { self.void.insert(name.to_owned()) } else { self.void.remove(name) }
    }

    /// Takes an update, unless a later one is known or the group has too many readers. Returns whether it did.
    pub(crate) fn merge(&mut self, name: &str, update: CursorVersion) -> bool {
        let known = self.get(name);
        let adds_reader = known.index.is_none() && update.index.is_some();
        if update <= known {
            return false;
        }
        if adds_reader && self.readers().count() >= READERS_MAX {
            return false;
        }
        if self.by_name.len() >= 2 * READERS_MAX && !self.by_name.contains_key(name) {
            self.forget_a_dropped_reader();
        }
        self.by_name.insert(name.to_owned(), update);
        true
    }

    fn forget_a_dropped_reader(&mut self) {
        let dropped = self.by_name.iter().filter(|(_, cursor)| cursor.index.is_none());
        // A name that voids a persisted cursor goes last: a restart would bring that cursor back.
        let least_needed = dropped.min_by_key(|(name, cursor)| (self.is_void(name), **cursor));
        if let Some(name) = least_needed.map(|(name, _)| name.clone()) {
            self.void.remove(&name);
            self.by_name.remove(&name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_agree_in_whatever_order_updates_arrive() {
        let [mut one, mut other] = [(); 2].map(|()| SharedCursors::default());
        let updates = [one.set("a", Some(9)), one.set("a", Some(5)), other.set("a", Some(7)), other.set("b", Some(1))];
        let mut updates = Vec::from_iter(updates.into_iter().chain([other.set("b", None)]).flatten());
        for _ in 0..updates.len() {
            updates.rotate_left(1);
            let mut replica = SharedCursors::default();
            for (name, update) in &updates {
                replica.merge(name, *update);
            }
            assert_eq!(Vec::from_iter(replica.readers()), [("a", 5)]);
        }
    }

    #[test]
    fn a_position_holds_for_all_replicas_only_from_a_client_until_the_drop() {
        let mut cursors = SharedCursors::default();
        cursors.set("a", Some(5));
        assert_eq!(cursors.index_for_all("a"), None);
        assert!(cursors.set_for_all("a", 5).is_some() && cursors.set_for_all("a", 5).is_none());
        assert_eq!(cursors.index_for_all("a"), Some(5));
        cursors.merge("a", cursors.ending("a").unwrap());
        cursors.set("a", Some(7));
        assert_eq!(cursors.index_for_all("a"), None);
    }

    #[test]
    fn dropped_readers_make_room_for_new_ones() {
        let mut cursors = SharedCursors::default();
        for name in (0..1000).map(|number| number.to_string()) {
            assert!(cursors.set(&name, Some(1)).is_some() && cursors.set(&name, None).is_some());
        }
        let added = (0..1000).filter_map(|number| cursors.set(&format!("new {number}"), Some(1))).count();
        assert_eq!((added, cursors.by_name.len()), (READERS_MAX, 2 * READERS_MAX));
    }
}
