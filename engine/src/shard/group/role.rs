//! Which kind of log a replica keeps.

use super::GroupKind;
use crate::api::machine::StateMachine;

/// What a replica's log is for. The role belongs to the replica, not to its group, and is fixed when the replica opens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogRole {
    /// Votes, and stores no entries.
    Witness,
    /// Has no users' entries: the apply state is all its state.
    Catalog,
    /// Has no state machine: the entries are the data.
    Plain,
    /// Has a state machine that only the log can rebuild.
    Replayed,
    /// Has a state machine with checkpoints: periodic ones, or only those that a replica demands.
    Checkpointed { on_demand: bool },
}

impl LogRole {
    pub(crate) fn of(kind: GroupKind, is_witness: bool, machine: Option<&dyn StateMachine>) -> Self {
        match machine {
            _ if is_witness => Self::Witness,
            _ if !kind.is_user_group() => Self::Catalog,
            None => Self::Plain,
            Some(machine) if machine.takes_checkpoints() => {
                Self::Checkpointed { on_demand: machine.checkpoints_on_demand() }
            }
            Some(_) => Self::Replayed,
        }
    }

    /// Whether the replica stores users' entries.
    pub(crate) fn has_entries(self) -> bool {
        matches!(self, Self::Plain | Self::Replayed | Self::Checkpointed { .. })
    }

    /// Whether only a log can supply the entries to a lagging replica, so that a retention policy applies.
    pub(crate) fn retains_entries(self) -> bool {
        matches!(self, Self::Plain | Self::Replayed)
    }

    pub(crate) fn has_machine(self) -> bool {
        matches!(self, Self::Replayed | Self::Checkpointed { .. })
    }

    pub(crate) fn has_checkpoints(self) -> bool {
        matches!(self, Self::Checkpointed { .. })
    }

    /// Whether checkpoints are taken regularly, so that the newest covers all trimmed entries.
    pub(crate) fn checkpoints_periodically(self) -> bool {
        self == Self::Checkpointed { on_demand: false }
    }

    pub(crate) fn checkpoints_on_demand(self) -> bool {
        self == Self::Checkpointed { on_demand: true }
    }
}
