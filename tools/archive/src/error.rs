//! The error of all calls.

use std::fmt::Display;
use std::time::SystemTime;

use synod::client::{self, CallError, ClientError};
use synod::log::LogError;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Why a call failed. The text names the object or the group, and holds no credentials.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Error {
    kind: ErrorKind,
    text: String,
    detail: Detail,
}

/// The facts that a caller may act on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Detail {
    None,
    /// The store refuses the credentials or the path.
    Denied,
    /// The store's file system is full.
    Full,
    /// The store responds, but does not show whether it has the archive.
    UnknownArchive,
    /// The store has lost manifests that the writer knows.
    RolledBack,
    EarlierPoint(SystemTime),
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

    /// If a restore's time is not covered, or its point lacks an object: the last earlier point that can be
    /// restored instead.
    pub fn earlier_point(&self) -> Option<SystemTime> {
        if let Detail::EarlierPoint(time) = self.detail { Some(time) } else { None }
    }

    pub(crate) fn new(kind: ErrorKind, text: impl Display) -> Self {
        Self { kind, text: text.to_string(), detail: Detail::None }
    }

    pub(crate) fn with(self, detail: Detail) -> Self {
        Self { detail, ..self }
    }

    pub(crate) fn of_unknown_archive(self) -> Self {
        if self.detail == Detail::None { self.with(Detail::UnknownArchive) } else { self }
    }

    pub(crate) fn detail(&self) -> Detail {
        self.detail
    }

    pub(crate) fn refused(text: impl Display) -> Self {
        Self::new(ErrorKind::Refused, text)
    }

    pub(crate) fn in_group(self, group: u64) -> Self {
        Self { text: format!("group {group}: {self}"), ..self }
    }

    pub(crate) fn with_remedy(self, remedy: impl Display) -> Self {
        Self { text: format!("{self}; {remedy}"), ..self }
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
