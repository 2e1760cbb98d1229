//! The error of the async client.

use std::fmt::Debug;

use crate::api::outcome::{Committed, GroupId, NodeId};
use crate::client::background::Ended;
use crate::client::error::unexpected;
use crate::client::{ClientError, ErrorKind};
use crate::protocol::texts::REFUSED;

/// Why an [`AsyncClient`](super::AsyncClient) call failed. The client has already retried where that could help.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct CallError {
    kind: ErrorKind,
    text: String,
    detail: Detail,
}

#[derive(Clone, Copy, Debug)]
enum Detail {
    None,
    Committed(Committed),
    FirstIndex(u64),
}

impl CallError {
    /// The error's category. After a timeout, this is the kind of the last attempt's error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// After [`ErrorKind::AnswerLost`]: the entries' log position, if still known.
    pub fn committed(&self) -> Option<Committed> {
        if let Detail::Committed(committed) = self.detail { Some(committed) } else { None }
    }

    /// After [`ErrorKind::Trimmed`]: the first index that can be read.
    pub fn first_index(&self) -> Option<u64> {
        if let Detail::FirstIndex(index) = self.detail { Some(index) } else { None }
    }

    pub(super) fn new(kind: ErrorKind, text: impl ToString) -> Self {
        Self { kind, text: text.to_string(), detail: Detail::None }
    }

    /// An error that a node reported as text. Unrecognized texts mean that only this node is unavailable.
    pub(super) fn reported(node: NodeId, text: &str) -> Self {
        let kind = match ErrorKind::of_text(text) {
            ErrorKind::Other => ErrorKind::Unavailable,
            kind => kind,
        };
        Self::new(kind, format_args!("node {node}: {text}"))
    }

    pub(super) fn unexpected(node: NodeId, response: &impl Debug) -> Self {
        Self::new(ErrorKind::Other, unexpected(node, response))
    }

    pub(super) fn no_group(group: GroupId) -> Self {
        Self::new(ErrorKind::NotFound, format_args!("the cluster has no group {group}"))
    }

    pub(super) fn timed_out(group: GroupId) -> Self {
        Self::new(ErrorKind::Unavailable, format_args!("no node served group {group} within the timeout"))
    }

    pub(super) fn overloaded() -> Self {
        Self::new(ErrorKind::Overloaded, "the call has waited too long behind this client's other calls")
    }

    pub(super) fn ended() -> Self {
        Self::new(ErrorKind::Unavailable, Ended)
    }

    pub(super) fn empty_batch() -> Self {
        Self::new(ErrorKind::Invalid, "the batch is empty: a submission needs at least one entry")
    }

    pub(super) fn refused(reason: &str) -> Self {
        Self::new(ErrorKind::Refused, format_args!("{REFUSED}: {reason}"))
    }

    pub(super) fn too_large() -> Self {
        Self::new(
            ErrorKind::TooLarge,
            "a submission must have one entry of at most 64 MiB, or several of at most 512 KiB in total",
        )
    }

    pub(super) fn outcome_unknown(cause: &Self) -> Self {
        Self::new(
            ErrorKind::OutcomeUnknown,
            format_args!("the entries may or may not take effect, at most once: {cause}"),
        )
    }

    pub(super) fn answer_lost(committed: Option<Committed>) -> Self {
        let text =
            "committed, but the state machine's answer is too large or no longer available: do not submit it again";
        Self { detail: committed.map_or(Detail::None, Detail::Committed), ..Self::new(ErrorKind::AnswerLost, text) }
    }
}

impl From<Ended> for CallError {
    fn from(_: Ended) -> Self {
        Self::ended()
    }
}

impl From<ClientError> for CallError {
    fn from(error: ClientError) -> Self {
        let detail = match error {
            ClientError::Trimmed { first_index, .. } => Detail::FirstIndex(first_index),
            _ => Detail::None,
        };
        Self { detail, ..Self::new(error.kind(), error) }
    }
}
