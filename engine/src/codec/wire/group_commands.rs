//! A handle's command about a group, on its way to the catalog's leader, and its outcome. The command is the entry of an
//! [`Operation::GroupCommand`](super::log_calls::Operation::GroupCommand), and the outcome is the response's data.
//!
//! The types are sent in postcard's encoding: add variants at the end, and change no fields. The public types have
//! private twins here, so that their encoding is no part of the public interface.

use serde::{Deserialize, Serialize};

use crate::api::groups::{DynamicGroup, GroupChange, GroupError, GroupOutcome};
use crate::api::outcome::{GroupId, NodeId, Overload, Rejection};
use crate::api::placement::{PlacementError, PlacementOutcome, Replicas};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum GroupCommand {
    Change(GroupChange),
    /// Creates a group on some of the nodes.
    CreateOn {
        group: GroupId,
        replicas: Replicas,
        phase_2: u16,
    },
}

impl GroupCommand {
    pub(crate) fn group(&self) -> GroupId {
        match self {
            Self::Change(change) => change.group(),
            Self::CreateOn { group, .. } => *group,
        }
    }

    pub(crate) fn is_creation(&self) -> bool {
        matches!(self, Self::Change(GroupChange::Create(..)) | Self::CreateOn { .. })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum CommandOutcome {
    /// The result of a [`GroupCommand::Change`].
    Changed(#[serde(with = "DynamicGroupTwin")] DynamicGroup),
    /// The results of a [`GroupCommand::CreateOn`].
    Placed {
        version: u64,
    },
    Refused(String),
    Failed(#[serde(with = "GroupErrorTwin")] GroupError),
}

impl From<Rejection> for CommandOutcome {
    fn from(rejection: Rejection) -> Self {
        Self::Failed(rejection.into())
    }
}

impl From<GroupOutcome> for CommandOutcome {
    fn from(outcome: GroupOutcome) -> Self {
        outcome.map_or_else(Self::Failed, Self::Changed)
    }
}

impl From<PlacementOutcome> for CommandOutcome {
    fn from(outcome: PlacementOutcome) -> Self {
        match outcome {
            Ok(version) => Self::Placed { version },
            Err(PlacementError::Rejected(rejection)) => rejection.into(),
            Err(PlacementError::Refused(reason)) => Self::Refused(reason),
            Err(PlacementError::Unknown) => Self::Failed(GroupError::Unknown),
        }
    }
}

impl CommandOutcome {
    pub(crate) fn of_change(self) -> GroupOutcome {
        match self {
            Self::Changed(group) => Ok(group),
            Self::Failed(error) => Err(error),
            Self::Placed { .. } | Self::Refused(_) => Err(GroupError::Unknown),
        }
    }

    pub(crate) fn of_placement(self) -> PlacementOutcome {
        match self {
            Self::Placed { version } => Ok(version),
            Self::Refused(reason) => Err(PlacementError::Refused(reason)),
            Self::Failed(GroupError::Rejected(rejection)) => Err(rejection.into()),
            Self::Failed(GroupError::Unknown) | Self::Changed(_) => Err(PlacementError::Unknown),
            Self::Failed(error) => Err(PlacementError::Refused(error.to_string())),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "DynamicGroup")]
struct DynamicGroupTwin {
    group: GroupId,
    uid: u128,
    ending: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "GroupError")]
enum GroupErrorTwin {
    Rejected(#[serde(with = "RejectionTwin")] Rejection),
    Exists(GroupId),
    UnknownGroup(GroupId),
    Configured(GroupId),
    BadNumber(GroupId),
    Quorum { phase_2: u16, voters: usize },
    TooMany,
    NoSuchShard { shard: usize, shards: usize },
    TooManyPlaced,
    UsedUp,
    Busy,
    Ending,
    Superseded,
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Rejection")]
enum RejectionTwin {
    NotLeader {
        leader: Option<NodeId>,
    },
    Overloaded {
        #[serde(with = "OverloadTwin")]
        what: Overload,
        retry_after_ms: u32,
    },
    TooLarge,
    UnknownGroup,
    HandleClosed,
    Stopping,
    GroupDropped,
    Refused,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Overload")]
enum OverloadTwin {
    Shard,
    Group,
    Memory,
    Log,
    Index,
    Disk,
    Wait,
    Session,
    Machine,
    Large,
    RequestIds,
    Sessions,
}
