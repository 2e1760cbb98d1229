//! The two numbers that identify an entry of a session. Both encode and print as plain numbers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A session's id. In the log it is the slot that opened the session. Clients know it with their group's prefix.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct SessionId(pub(crate) u64);

impl SessionId {
    /// No session has this id, because slots count from 1.
    pub(crate) const NONE: Self = Self(0);

    /// Converts the id from the log's form to the client's, or back.
    #[inline]
    pub(crate) fn toggle_prefix(self, prefix: u64) -> Self {
        Self(self.0 ^ prefix)
    }
}

/// An entry's number within its session.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct SequenceNumber(pub(crate) u64);

impl SequenceNumber {
    /// The number before a session's first entry.
    pub(crate) const ZERO: Self = Self(0);
    pub(crate) const FIRST: Self = Self(1);

    #[inline]
    pub(crate) fn next(self) -> Self {
        self.plus(1)
    }

    #[inline]
    pub(crate) fn plus(self, entries: u64) -> Self {
        Self(self.0 + entries)
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Debug for SequenceNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}
