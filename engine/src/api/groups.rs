//! Creating, dropping and listing groups while the cluster runs.

use crate::api::limits::{GROUPS_MADE_MAX, GROUPS_PLACED_MAX, GROUPS_TOLD_MAX};
use crate::api::outcome::{GroupId, Rejection};

/// Group numbers are below this; from here on, numbers name directories.
pub(crate) const DIRECTORY_NUMBERS: GroupId = 1 << 62;
const DIRECTORY_NUMBERS_END: GroupId = DIRECTORY_NUMBERS + (1 << 16);

/// The name of a directory: the group whose log records which groups were created at run time, and where groups were placed.
/// There are as many directories as the cluster had shards at first, counted from 0. Group G belongs to the directory whose
/// number is G modulo that count.
///
/// A directory is a group like any other, but you can only look up and change who votes in it, with [`Handle::info`],
/// [`Handle::membership`] and [`Handle::change_membership`]: to remove a node for good, take it out of every directory.
///
/// [`Handle::info`]: crate::Handle::info
/// [`Handle::membership`]: crate::Handle::membership
/// [`Handle::change_membership`]: crate::Handle::change_membership
///
/// # Panics
/// When no cluster can have that many.
pub const fn directory_group(number: u64) -> GroupId {
    assert!(number < DIRECTORY_NUMBERS_END - DIRECTORY_NUMBERS, "a node has fewer shards");
    DIRECTORY_NUMBERS + number
}

/// The number of the directory with this name.
pub(crate) fn directory_number(group: GroupId) -> Option<u64> {
    (DIRECTORY_NUMBERS..DIRECTORY_NUMBERS_END).contains(&group).then(|| group - DIRECTORY_NUMBERS)
}

/// How a group or directory is called in messages.
pub(crate) fn name_of(group: GroupId) -> String {
    match directory_number(group) {
        Some(number) => format!("directory {number}"),
        None => format!("group {group}"),
    }
}

/// A group that was created at run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MadeGroup {
    /// Its name, which becomes free again once the group is dropped.
    pub group: GroupId,
    /// Its uid, which no other group ever has.
    pub uid: u128,
    /// It is being dropped: nothing more is committed in it.
    pub ending: bool,
}

/// The groups with numbers above `behind`, in order, as many as fit one reply to a client.
pub(crate) fn told_at_once(mut groups: Vec<MadeGroup>, behind: GroupId) -> Vec<MadeGroup> {
    groups.retain(|made| made.group > behind);
    groups.sort_unstable_by_key(|made| made.group);
    groups.truncate(GROUPS_TOLD_MAX);
    groups
}

/// What a caller wants done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupChange {
    /// The group, and how many of its voters choose a value; 0 means a majority.
    Create(GroupId, u16),
    /// The group, and the uid that it must have, if that matters.
    Drop(GroupId, Option<u128>),
    /// The group, and the shard that it should be on.
    Place(GroupId, usize),
}

impl GroupChange {
    pub(crate) fn group(self) -> GroupId {
        match self {
            Self::Create(group, _) | Self::Drop(group, _) | Self::Place(group, _) => group,
        }
    }
}

/// Why a group was not created or dropped. Only [`GroupError::Unknown`] leaves open whether it was, and
/// [`GroupError::Ending`] says that it will be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum GroupError {
    /// The node does not take the order: see [`Rejection`]. The leader it names is that of the shard's directory.
    #[error("{0}")]
    Rejected(#[from] Rejection),
    /// A group with this name exists already.
    #[error("group {0} exists already: drop it first, or choose another number")]
    Exists(GroupId),
    /// No group has this name.
    #[error("there is no group {0}: see `synod group list`")]
    UnknownGroup(GroupId),
    /// The group is one of those that the config names.
    #[error("group {0} is one of the `groups` in the config, which always exist: choose a number after them")]
    Configured(GroupId),
    /// No group can have this number.
    #[error("{0} cannot be a group's number: choose one below 2^62")]
    BadNumber(GroupId),
    /// There are fewer voters than should choose a value, or the witnesses among them would suffice to choose one.
    #[error(
        "{phase_2} of {voters} voters cannot choose an entry: take at most {voters}, but more than there are witnesses; 0 is a \
         majority"
    )]
    Quorum {
        /// How many should choose a value.
        phase_2: u16,
        /// How many voters there are.
        voters: usize,
    },
    /// The shard has as many groups as it may have.
    #[error(
        "this shard has {GROUPS_MADE_MAX} groups that were created at run time, which is the limit: drop one first"
    )]
    TooMany,
    /// The node has no such shard.
    #[error("there is no shard {shard}: the nodes have {shards}, counted from 0")]
    NoSuchShard {
        /// The shard that was asked for.
        shard: usize,
        /// How many there are.
        shards: usize,
    },
    /// As many groups of the config have been moved as may be.
    #[error("{GROUPS_PLACED_MAX} groups have been moved, which is the limit: only those can be moved again")]
    TooManyPlaced,
    /// The shard has no memory left to remember dropped groups.
    #[error("too many groups were dropped since this node started: restart it, or ask another node")]
    UsedUp,
    /// Another order for the same group is under way.
    #[error("another change of this group is under way: try again when it is done")]
    Busy,
    /// The group is still being dropped: that waits for a quorum of its voters.
    #[error("the group is being dropped, which takes a quorum of its voters: bring them back")]
    Ending,
    /// The order took no effect, because another leader took over first. Try again.
    #[error("another leader took over first, so nothing has changed: try again")]
    Superseded,
    /// The order was proposed, but its outcome is not known.
    #[error("the change was proposed, but its outcome is unknown: see `synod group list`")]
    Unknown,
}

/// The outcome: the group that was created or dropped.
pub type GroupOutcome = Result<MadeGroup, GroupError>;
