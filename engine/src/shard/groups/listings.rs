//! What catalogs on other shards say about the placed groups that this shard hosts or routes.
//!
//! A listing may be stale, like any node's catalog, and is not persisted.

use std::collections::BTreeMap;

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::state::placements::Assignment;

/// Each group's creation slot (0 for a static group) and assignment.
#[derive(Default)]
pub(crate) struct Listings(BTreeMap<GroupId, (Slot, Assignment)>);

impl Listings {
    pub(crate) fn get(&self, id: GroupId) -> Option<(Slot, &Assignment)> {
        self.0.get(&id).map(|(slot, assignment)| (*slot, assignment))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied()
    }

    pub(crate) fn set(&mut self, id: GroupId, listing: Option<(Slot, Assignment)>) {
        match listing {
            Some(listing) => self.0.insert(id, listing),
            None => self.0.remove(&id),
        };
    }
}
