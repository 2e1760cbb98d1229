//! The fields of an [`Operation::Query`](super::log_calls::Operation::Query), and of its outcome.
//!
//! The types are sent in postcard's encoding: add variants at the end, and change no fields.

use serde::{Deserialize, Serialize};

use crate::api::error::{Error, ErrorKind};
use crate::api::machine::NoQueries;
use crate::api::reads::Consistency;

/// Keeps the encoding of [`Consistency`] out of the public interface.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Consistency")]
pub(super) enum ConsistencyTwin {
    Linearizable,
    Quorum,
    AtLeast(u64),
    Stale,
}

/// Why a replica that has served a query has no response. A retry would fail too.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum QueryFailure {
    #[error("the group has no state machine on the node that has served the query")]
    NoMachine,
    #[error("{NoQueries}")]
    NoMethod,
    #[error("the group's state machine refuses the query: {0}")]
    Refused(String),
    #[error("the group's state machine has panicked in the query: {0}")]
    Panicked(String),
    #[error("the response to the query has {bytes} bytes, and the limit is 1 MiB: request less")]
    ResponseTooLarge { bytes: u64 },
}

impl From<QueryFailure> for Error {
    fn from(failure: QueryFailure) -> Self {
        let kind = match failure {
            QueryFailure::NoMachine | QueryFailure::NoMethod => ErrorKind::Invalid,
            QueryFailure::Refused(_) => ErrorKind::Refused,
            QueryFailure::Panicked(_) => ErrorKind::Other,
            QueryFailure::ResponseTooLarge { .. } => ErrorKind::TooLarge,
        };
        Self::new(kind, failure)
    }
}
