//! The error of all calls.

use std::fmt::Display;

use synod::client::{self, CallError, ClientError};
use synod::log::LogError;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Why a call failed. The text names the object or the group, and holds no credentials.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    kind: ErrorKind,
    text: String,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The store is unreachable or full, or refuses the credentials. A later call may succeed.
    Store,
    /// The cluster is unavailable. A later call may succeed.
    Cluster,
    /// An object is missing, cut or altered.
    Damaged,
    /// The cluster has no such group.
    NotFound,
    /// The request does not fit the archive or the cluster.
    Refused,
}

impl Error {
    /// The error's category.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(crate) fn new(kind: ErrorKind, text: impl Display) -> Self {
        Self { kind, text: text.to_string() }
    }

    pub(crate) fn refused(text: impl Display) -> Self {
        Self::new(ErrorKind::Refused, text)
    }

    pub(crate) fn in_group(self, group: u64) -> Self {
        Self::new(self.kind, format_args!("group {group}: {self}"))
    }

    pub(crate) fn with_remedy(self, remedy: impl Display) -> Self {
        Self::new(self.kind, format_args!("{self}; {remedy}"))
    }

    fn of_client(kind: client::ErrorKind, text: impl Display) -> Self {
        match kind {
            client::ErrorKind::Denied | client::ErrorKind::NeedsUpgrade => Self::refused(text),
            _ => Self::new(ErrorKind::Cluster, text),
        }
    }
}

impl From<LogError> for Error {
    fn from(error: LogError) -> Self {
        match error {
            LogError::NotFound => Self::new(ErrorKind::NotFound, error),
            LogError::Conflict(_) | LogError::Denied(_) | LogError::NeedsUpgrade(_) => Self::refused(error),
            _ => Self::new(ErrorKind::Cluster, error),
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        Self::of_client(error.kind(), error)
    }
}

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Self {
        Self::of_client(error.kind(), error)
    }
}

/// A task's panic continues in the task that waits for it.
impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        error.try_into_panic().map_or_else(Self::refused, |panic| std::panic::resume_unwind(panic))
    }
}
