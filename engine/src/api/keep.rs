//! Log retention policies.

use serde::{Deserialize, Serialize};

/// A group's retention policy: how long entries remain available to readers.
///
/// The policy matters when the log is the only copy of the data: the group has no state machine, or one that takes no
/// checkpoints. Entries covered by a durable checkpoint may always be trimmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Retention {
    /// Entries are removed only by an explicit trim or truncation. When the WAL is full, proposals are rejected.
    UntilTrimmed,
    /// The group retains its newest entries, up to an equal share of `retain_mib` among its shard's groups, however
    /// much the other groups write.
    Window,
    /// A config's default: no entry is deleted unless its owner lets it go. A log without a state machine has
    /// [`UntilTrimmed`](Self::UntilTrimmed). A state machine frees its log with its durable index or its checkpoints,
    /// and a [`Window`](Self::Window) is left for readers.
    ///
    /// As a group's own policy, this is `UntilTrimmed`.
    #[default]
    Auto,
}

impl Retention {
    /// Replaces [`Auto`](Self::Auto) by the policy that it stands for.
    pub(crate) fn resolve(self, has_machine: bool) -> Self {
        match self {
            Self::Auto if has_machine => Self::Window,
            Self::Auto => Self::UntilTrimmed,
            chosen => chosen,
        }
    }

    /// Only the absence of the key means this in release 0.1.3, to which a node may be rolled back.
    pub(crate) fn is_auto(&self) -> bool {
        *self == Self::Auto
    }

    /// The encoding in the WAL and on the wire; 0 means unset.
    pub(crate) fn number(self) -> u64 {
        match self {
            Self::UntilTrimmed | Self::Auto => 1,
            Self::Window => 2,
        }
    }

    /// The inverse of [`Retention::number`]; `None` for unknown values.
    pub(crate) fn of_number(number: u64) -> Option<Self> {
        [Self::UntilTrimmed, Self::Window].into_iter().find(|keep| keep.number() == number)
    }
}

impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::UntilTrimmed => "until_trimmed",
            Self::Window => "window",
            Self::Auto => "auto",
        })
    }
}
