//! Why operations end with an error.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synod::ErrorKind;

/// Why an operation was refused, or failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "`meaning` explains each")]
pub enum Reason {
    NotLeader,
    Superseded,
    Overloaded,
    StateMachine,
    Rejected,
    ConnectionLost,
    NoResponse,
    OutcomeUnknown,
}

impl Reason {
    pub(crate) const ALL: [Self; 8] = [
        Self::NotLeader,
        Self::Superseded,
        Self::Overloaded,
        Self::StateMachine,
        Self::Rejected,
        Self::ConnectionLost,
        Self::NoResponse,
        Self::OutcomeUnknown,
    ];

    /// The reason for an error of the engine that had no effect.
    pub(crate) const fn of_refusal(kind: ErrorKind) -> Self {
        match kind {
            ErrorKind::NotLeader | ErrorKind::Unavailable => Self::NotLeader,
            ErrorKind::Superseded => Self::Superseded,
            ErrorKind::Overloaded => Self::Overloaded,
            ErrorKind::Refused => Self::StateMachine,
            _ => Self::Rejected,
        }
    }

    /// Whether the operation is known to have had no effect.
    pub(crate) const fn is_refusal(self) -> bool {
        !matches!(self, Self::ConnectionLost | Self::NoResponse | Self::OutcomeUnknown)
    }

    /// The name in JSON, in CSV and in tables.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::NotLeader => "not_leader",
            Self::Superseded => "superseded",
            Self::Overloaded => "overloaded",
            Self::StateMachine => "state_machine",
            Self::Rejected => "rejected",
            Self::ConnectionLost => "connection_lost",
            Self::NoResponse => "no_response",
            Self::OutcomeUnknown => "outcome_unknown",
        }
    }

    pub(crate) const fn meaning(self) -> &'static str {
        match self {
            Self::NotLeader => "the node did not lead the group, and reached no leader",
            Self::Superseded => "a new leader chose other entries",
            Self::Overloaded => "the leader signalled backpressure",
            Self::StateMachine => "the state machine refused the entry",
            Self::Rejected => "another rejection, as by a node that stops",
            Self::ConnectionLost => "the connection broke before the response",
            Self::NoResponse => "the node fell silent, and the generator left it",
            Self::OutcomeUnknown => "the node could not tell the outcome, as after losing its leadership",
        }
    }
}

/// The number of errors for each reason that occurred.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorCounts(BTreeMap<Reason, u64>);

impl ErrorCounts {
    pub(crate) fn add(&mut self, reason: Reason, count: u64) {
        if 0 < count {
            let sum = self.0.entry(reason).or_default();
            *sum = sum.saturating_add(count);
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (reason, count) in other.iter() {
            self.add(reason, count);
        }
    }

    /// The errors with this reason.
    #[must_use]
    pub fn of(&self, reason: Reason) -> u64 {
        self.0.get(&reason).copied().unwrap_or(0)
    }

    pub(crate) fn total(&self) -> u64 {
        self.0.values().copied().fold(0, u64::saturating_add)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Reason, u64)> {
        self.0.iter().map(|(reason, count)| (*reason, *count))
    }
}
