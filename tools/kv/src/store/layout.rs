//! The store's layout: the number of groups that share the hash slots.

use serde::{Deserialize, Serialize};

use super::Store;
use super::slots::{SLOTS, slots_of};
use crate::resp::reply::Reply;

/// Stored in the log of group 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// 0 until the number is decided.
    pub(crate) groups: u16,
    /// All groups have been created.
    pub(crate) is_complete: bool,
}

impl Layout {
    pub(crate) fn encode(self) -> [u8; 3] {
        let [low, high] = self.groups.to_le_bytes();
        [low, high, self.is_complete.into()]
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let &[low, high, is_complete @ (0 | 1)] = bytes else { return None };
        let groups = u16::from_le_bytes([low, high]);
        (groups <= SLOTS).then_some(Self { groups, is_complete: is_complete == 1 })
    }

    /// Applies a layout entry. The first number of groups in the log wins.
    pub(crate) fn record(self, store: &mut Store) -> Reply {
        if store.layout.groups == 0 && self.groups > 0 {
            // Keys may predate the layout entry, and must stay in this group's hash slots.
            if store.has_keys_from(slots_of(1, self.groups.into()).end) {
                return Reply::Error(format!("ERR it has keys already, in fewer than {} groups", self.groups));
            }
            store.layout.groups = self.groups;
        }
        store.layout.is_complete |= self.is_complete && self.groups > 0 && self.groups == store.layout.groups;
        Reply::OK
    }
}
