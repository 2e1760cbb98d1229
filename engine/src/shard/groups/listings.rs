//! What catalogs on other shards say about the placed groups that this shard hosts or routes.
//!
//! A listing may be stale, like any node's catalog, and is not persisted.

use std::collections::BTreeMap;

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::state::placements::Assignment;

struct Listing {
    /// 0 for a static group.
    created_slot: Slot,
    assignment: Assignment,
}

/// Each group's creation slot and assignment.
#[derive(Default)]
pub(crate) struct Listings(BTreeMap<GroupId, Listing>);

impl Listings {
    pub(crate) fn get(&self, id: GroupId) -> Option<(Slot, &Assignment)> {
        self.0.get(&id).map(|listing| (listing.created_slot, &listing.assignment))
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = GroupId> {
        self.0.keys().copied()
    }

    pub(crate) fn set(&mut self, id: GroupId, listing: Option<(Slot, Assignment)>) {
        match listing {
            Some((created_slot, assignment)) => self.0.insert(id, Listing { created_slot, assignment }),
            None => self.0.remove(&id),
        };
    }
}
