//! The deduplication table for group creation. A client whose response was lost uses it to find out whether its own
//! request or another client's created the group.
//!
//! The request's idempotency token is the only entry in the command's batch. No release applies that entry, so replicas
//! stay identical. Its checksum is in the batch header, which witnesses store too. The table is in memory only: after a
//! restart or a state install, a node may lack a receipt and then reports an unknown outcome.

use std::collections::VecDeque;

use synod_core::Slot;
use synod_wal::record::body_crc;

use super::Catalog;
use crate::api::batch::Entries;
use crate::api::groups::GroupError;
use crate::api::outcome::{GroupId, Rejection};
use crate::shard::group::Group;
use crate::shard::groups::Groups;

/// Far more groups than a shard creates during an election.
const RECEIPTS_MAX: usize = 4096;

/// The entries of a catalog command's batch.
pub(super) fn token_entries(token: Option<u64>) -> Entries {
    let bytes = token.map(u64::to_le_bytes);
    Entries::one(bytes.as_ref().map_or(&[], |bytes| &bytes[..])).expect("a token fits into a batch")
}

struct Receipt {
    group: GroupId,
    slot: Slot,
    crc: u32,
}

/// The latest group creations in a shard's catalogs, including groups that have since been dropped.
#[derive(Default)]
pub(crate) struct Receipts(VecDeque<Receipt>);

impl Receipts {
    /// Records that the batch in `slot`, with body checksum `crc`, created `group`.
    pub(crate) fn record(&mut self, group: GroupId, slot: Slot, crc: u32) {
        if self.0.len() == RECEIPTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Receipt { group, slot, crc });
    }

    /// The slot in which a request with this idempotency token created the group.
    pub(crate) fn find(&self, group: GroupId, token: u64) -> Option<Slot> {
        let crc = token_entries(Some(token)).with_parts(body_crc);
        self.0.iter().rfind(|receipt| receipt.group == group && receipt.crc == crc).map(|receipt| receipt.slot)
    }

    /// Whether it is known which request created the group in this slot.
    pub(super) fn covers(&self, group: GroupId, slot: Slot) -> bool {
        self.0.iter().any(|receipt| receipt.group == group && receipt.slot == slot)
    }
}

/// What has become of a request to create a group.
pub(crate) enum Creation {
    /// It has created the group in this slot. The group may have been dropped since.
    Own(Slot),
    /// `is_foreign`: the group is known to be another request's.
    Exists { is_foreign: bool },
    /// It has had no effect, and the id is free.
    None,
}

impl Catalog {
    /// Deduplicates a request to create a group.
    ///
    /// # Errors
    /// If this node cannot tell yet. The request is to be repeated.
    pub(crate) fn earlier_creation(&self, group: GroupId, token: u64, groups: &Groups) -> Result<Creation, GroupError> {
        if let Some(slot) = self.receipts().find(group, token) {
            return Ok(Creation::Own(slot));
        }
        let (idx, state) = groups.catalog_of(group).ok_or(Rejection::UnknownGroup)?;
        let Group { replica, apply, .. } = &groups[idx];
        // Only a caught-up leader can rule out an earlier request: it has applied every proposal of earlier leaders
        // that can take effect, and its own are pending or applied.
        if replica.epoch().is_none() || apply.slot < replica.log().chosen() {
            return Err(Rejection::NotLeader { leader: groups[idx].leader_node() }.into());
        }
        match state.find(group) {
            Some((slot, _)) => Ok(Creation::Exists { is_foreign: self.receipts().covers(group, slot) }),
            None if self.has_command_for(group) => Err(GroupError::Busy),
            None => Ok(Creation::None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_receipts_are_kept() {
        let mut receipts = Receipts::default();
        for group in 0..=RECEIPTS_MAX as u64 {
            receipts.record(group, Slot(group + 1), token_entries(Some(7 * group)).with_parts(body_crc));
        }
        assert_eq!(
            [(0, 0), (1, 7), (1, 14)].map(|(group, token)| receipts.find(group, token)),
            [None, Some(Slot(2)), None]
        );
        assert!(!receipts.covers(0, Slot(1)) && receipts.covers(1, Slot(2)) && !receipts.covers(1, Slot(3)));
    }
}
