//! Group uids: 128-bit unique ids that, unlike group ids, are never reused. They are derived from the cluster id.

use synod_core::Slot;

use super::Config;
use crate::api::groups::catalog_number;
use crate::api::outcome::GroupId;

/// An odd factor is invertible: it keeps one cluster's uids distinct, and scatters those of different clusters.
const SCATTER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Where a group's uid comes from.
pub(crate) enum Origin {
    /// A static group's id, or a catalog's number counted down from the highest id.
    Config(GroupId),
    /// The number of a catalog, and the slot in which it created the group.
    Catalog(u64, Slot),
}

impl Config {
    /// A static group's uid: the same on all nodes, and different in every other cluster.
    pub(crate) fn group_uid(&self, group: GroupId) -> u128 {
        self.uid_of(u128::from(group))
    }

    /// A catalog's uid.
    pub(crate) fn catalog_uid(&self, directory: u64) -> u128 {
        self.uid_of(u128::from(u64::MAX - directory))
    }

    /// The uid of the dynamic group created in `slot` of a catalog. Unique, because slots are never reused.
    pub(crate) fn dynamic_uid(&self, directory: u64, slot: u64) -> u128 {
        self.uid_of(u128::from(slot) << 64 | u128::from(directory))
    }

    /// The uid of any group. `made` is the catalog slot that created a dynamic group, and otherwise 0.
    pub(crate) fn uid_of_group(&self, group: GroupId, made: Slot) -> u128 {
        let slot = made.0;
        match catalog_number(group) {
            Some(number) => self.catalog_uid(number),
            None if made == Slot::ZERO => self.group_uid(group),
            None => self.dynamic_uid(self.shard_map().catalog(group), slot),
        }
    }

    pub(crate) fn origin_of(&self, uid: u128) -> Origin {
        let name = self.name_in(uid);
        match (name >> 64) as u64 {
            0 => Origin::Config(name as u64),
            slot => Origin::Catalog(name as u64, Slot(slot)),
        }
    }

    /// Whether one catalog has created both groups, in this order. Of two groups with one id, the earlier is dropped.
    pub(crate) fn precedes(&self, earlier: u128, later: u128) -> bool {
        matches!(
            (self.origin_of(earlier), self.origin_of(later)),
            (Origin::Catalog(one, first), Origin::Catalog(other, second)) if one == other && first < second
        )
    }

    /// Whether a uid belongs to a dynamic group.
    pub(crate) fn is_dynamic_uid(&self, uid: u128) -> bool {
        matches!(self.origin_of(uid), Origin::Catalog(..))
    }

    /// The number of the catalog that has this uid, or that created the group with this uid.
    #[cfg(feature = "simulation")]
    pub(crate) fn catalog_of(&self, uid: u128) -> u64 {
        match self.origin_of(uid) {
            Origin::Config(id) => u64::MAX - id,
            Origin::Catalog(number, _) => number,
        }
    }

    /// The inverse of [`Config::uid_of`].
    fn name_in(&self, uid: u128) -> u128 {
        let cluster = self.cluster_id().expect("validated");
        // Newton's iteration for the inverse modulo 2^128: each step doubles the correct bits, starting from three.
        let inverse_factor =
            (0..6).fold(SCATTER, |inverse, _| inverse.wrapping_mul(2u128.wrapping_sub(SCATTER.wrapping_mul(inverse))));
        (uid ^ cluster.rotate_left(64)).wrapping_mul(inverse_factor)
    }

    /// Maps a group's number within this cluster to its globally unique uid, one to one.
    fn uid_of(&self, name: u128) -> u128 {
        let cluster = self.cluster_id().expect("validated");
        cluster.rotate_left(64) ^ SCATTER.wrapping_mul(name)
    }
}
