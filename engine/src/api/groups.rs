//! Creating, dropping and listing groups while the cluster runs.

use serde::{Deserialize, Serialize};

use crate::api::limits::{GROUPS_MADE_MAX, GROUPS_PLACED_MAX, GROUPS_TOLD_MAX};
use crate::api::outcome::{GroupId, Rejection};

/// Group ids are below this value; ids from here on identify catalogs.
pub(crate) const CATALOG_IDS_START: GroupId = 1 << 62;
const CATALOG_IDS_END: GroupId = CATALOG_IDS_START + (1 << 16);

/// The group id of a *catalog* ("directory" in flags): the internal group whose log records dynamic groups
/// and group placement. There is one catalog for each shard that the cluster began with, numbered from 0. Group G
/// belongs to catalog G modulo that count.
///
/// A catalog is replicated like any other group, but you can only inspect it and change its membership, with
/// [`Handle::info`], [`Handle::membership`] and [`Handle::change_membership`]. To remove a node permanently, remove it
/// from every catalog.
///
/// [`Handle::info`]: crate::Handle::info
/// [`Handle::membership`]: crate::Handle::membership
/// [`Handle::change_membership`]: crate::Handle::change_membership
///
/// # Panics
/// If `number` is 65536 or more.
pub const fn catalog_group(number: u64) -> GroupId {
    assert!(number < CATALOG_IDS_END - CATALOG_IDS_START, "a node has fewer shards");
    CATALOG_IDS_START + number
}

/// The catalog number of a group id, if it identifies a catalog.
pub(crate) fn catalog_number(group: GroupId) -> Option<u64> {
    (CATALOG_IDS_START..CATALOG_IDS_END).contains(&group).then(|| group - CATALOG_IDS_START)
}

/// The name of a group or catalog in messages.
pub(crate) fn name_of(group: GroupId) -> String {
    match catalog_number(group) {
        Some(number) => format!("directory {number}"),
        None => format!("group {group}"),
    }
}

/// A dynamic group: one that was created at run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DynamicGroup {
    /// The group id, which can be reused once the group is dropped.
    pub group: GroupId,
    /// The group's unique id (uid): unlike the group id, it is never reused.
    pub uid: u128,
    /// Whether the group is being dropped: it commits nothing more.
    pub ending: bool,
}

/// One page of a group listing: the first groups with ids above `behind`, in order.
pub(crate) fn page_after(mut groups: Vec<DynamicGroup>, behind: GroupId) -> Vec<DynamicGroup> {
    groups.retain(|made| made.group > behind);
    groups.sort_unstable_by_key(|made| made.group);
    groups.truncate(GROUPS_TOLD_MAX);
    groups
}

/// An admin command on a group. It is sent in postcard's encoding: add variants at the end, and change no fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum GroupChange {
    /// The group and its phase 2 quorum; 0 means a majority.
    Create(GroupId, u16),
    /// The group id and, optionally, the unique id (uid) that the group must have.
    Drop(GroupId, Option<u128>),
    /// The group and the shard to migrate it to.
    Migrate(GroupId, usize),
}

impl GroupChange {
    pub(crate) fn group(self) -> GroupId {
        match self {
            Self::Create(group, _) | Self::Drop(group, _) | Self::Migrate(group, _) => group,
        }
    }
}

/// Why creating, dropping or migrating a group failed. After [`GroupError::Unknown`] the command may have taken effect;
/// after [`GroupError::Ending`] the group will eventually be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// The command was rejected: see [`Rejection`]. `NotLeader` means that the catalog's leader was not reached in time.
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// A group with this id already exists.
    #[error("group {0} exists already: drop it first, or choose another number")]
    Exists(GroupId),
    /// No group has this id.
    #[error("there is no group {0}: see `synod group list`")]
    UnknownGroup(GroupId),
    /// The group is static: it is defined by the nodes' config, not created at run time.
    #[error("group {0} is one of the `groups` in the config, whose numbers are reserved: choose a number after them")]
    Configured(GroupId),
    /// The group id is out of range.
    #[error("{0} cannot be a group's number: choose one below 2^62")]
    BadNumber(GroupId),
    /// There are fewer voters than the phase 2 quorum, or witnesses alone would form that quorum.
    #[error(
        "{phase_2} of {voters} voters cannot choose an entry: the quorum must be at most {voters} and exceed the \
         number of witnesses; 0 means a majority"
    )]
    Quorum {
        /// The requested phase 2 quorum.
        phase_2: u16,
        /// The number of voters.
        voters: usize,
    },
    /// The shard has the maximum number of dynamic groups.
    #[error(
        "this shard has {GROUPS_MADE_MAX} groups that were created at run time, which is the limit: drop one first"
    )]
    TooMany,
    /// The node has no such shard.
    #[error("there is no shard {shard}: the nodes have {shards}, counted from 0")]
    NoSuchShard {
        /// The requested shard.
        shard: usize,
        /// The number of shards.
        shards: usize,
    },
    /// The maximum number of static groups has been migrated to other shards.
    #[error("{GROUPS_PLACED_MAX} groups have been moved, which is the limit: only those can be moved again")]
    TooManyPlaced,
    /// Never returned. It keeps the later variants at their positions on the wire.
    #[doc(hidden)]
    #[error("too many groups were dropped since this node started: restart it, or ask another node")]
    UsedUp,
    /// Another command for this group is in progress.
    #[error("another change of this group is under way: try again when it is done")]
    Busy,
    /// The group is still being dropped, which requires a quorum of its voters, and waits for its archive.
    #[error(
        "the group is being dropped, which requires a quorum of its voters: bring them back. If the cluster has an \
         archive, the drop also waits for `synod archive run`"
    )]
    Ending,
    /// The command had no effect, because the leader changed first. Retry it.
    #[error("another leader took over first, so nothing has changed: try again")]
    Superseded,
    /// The command was proposed, but its outcome is unknown.
    #[error("the change was proposed, but its outcome is unknown: see `synod group list`")]
    Unknown,
}

/// The outcome of a group command: the affected group.
pub type GroupOutcome = Result<DynamicGroup, GroupError>;
