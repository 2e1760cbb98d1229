//! Sends a catalog's assignments to the other shards that need them, as [listings](crate::shard::groups::listings).
//!
//! Two shards need a group's assignment: the one that has, or last had, this node's replica; and the one that the group
//! is assigned to, since only its connections reach the replicas on other nodes.

use std::collections::{BTreeMap, BTreeSet};

use synod_core::Slot;

use crate::api::outcome::GroupId;
use crate::api::shard_table::MigratedTo;
use crate::shard::catalog::Catalog;
use crate::shard::catalog::migration::MigrationBody;
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::placements::Stage;

/// Identifies a listing and its receivers.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Publication {
    version: u64,
    stage: Stage,
    host: usize,
    target: usize,
}

impl Publication {
    fn is_for(self, shard: usize) -> bool {
        self.host == shard || self.target == shard
    }
}

#[derive(Default)]
pub(crate) struct Publisher {
    sent: BTreeMap<GroupId, Publication>,
}

impl Catalog {
    /// Sends or withdraws a group's listing, if it has changed. Returns false if that must be retried.
    pub(crate) fn publish(&mut self, id: GroupId, cx: &Context, groups: &Groups, catch_up: &CatchUp) -> bool {
        let Some((idx, _)) = groups.catalog_of(id) else { return true };
        let listing = groups.listing_of(id);
        let home = cx.shard_map.shard(id);
        let own = cx.shard;
        let next = listing.map(|(slot, assignment)| Publication {
            version: assignment.version,
            stage: assignment.stage,
            host: cx.shard_table.away(id).filter(|to| to.created_slot == slot).map_or(home, |to| to.shard),
            target: cx.shard_map.shard_of(cx.shard_table.key(id)),
        });
        // A group whose home is elsewhere stays tracked while it is here: it has no key once it returns home.
        let next = next.filter(|next| next.host != own || next.target != own || home != own);
        if self.placing.publisher.sent.get(&id) == next.as_ref() {
            return true;
        }
        if is_replaying(&groups[idx], catch_up) {
            return false;
        }
        let previous = self.placing.publisher.sent.remove(&id);
        if let Some(next) = next {
            self.placing.publisher.sent.insert(id, next);
        }
        for shard in (0..cx.shards).filter(|shard| *shard != own) {
            if next.is_some_and(|next| next.is_for(shard)) {
                let listing = listing.map(|(slot, assignment)| Box::new((slot, assignment.clone())));
                self.mail.forward(id, shard, MigrationBody::Listing(listing), cx);
            } else if previous.is_some_and(|previous| previous.is_for(shard)) {
                self.mail.forward(id, shard, MigrationBody::Listing(None), cx);
            }
        }
        // Only a dynamic group without a replica on this node gets a route.
        let route = if let Some((created_slot, assignment)) = listing
            && created_slot > Slot::ZERO
            && assignment.incarnation_of(cx.node).is_none()
        {
            next.map(|next| MigratedTo { created_slot, shard: next.target })
        } else {
            None
        };
        cx.shard_table.set_route(id, route);
        true
    }

    /// Follows the changes that no placement command announces: new keys, completed migrations, and drops.
    pub(crate) fn refresh_listings(
        &mut self,
        mut keyed: BTreeSet<GroupId>,
        cx: &Context,
        groups: &Groups,
        catch_up: &CatchUp,
    ) {
        keyed.extend(self.placing.publisher.sent.keys());
        for id in keyed {
            self.publish(id, cx, groups, catch_up);
        }
    }
}

/// Whether a catalog is known to be catching up. Its assignments must not reach the roster then, which never goes back:
/// they may be from before a `synod repair`, which has reset them.
pub(crate) fn is_replaying(catalog: &Group, catch_up: &CatchUp) -> bool {
    catch_up.known_chosen(catalog.idx) > catalog.apply.slot
}
