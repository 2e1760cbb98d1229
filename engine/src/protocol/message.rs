//! The body of any wire frame between a client and a node: a message from [`v1`](super::v1),
//! [`log_requests`](super::log_requests) or [`submissions`](super::submissions).

use synod_transport::tls::Access;

use super::log_requests::{LogReply, LogRequest};
use super::submissions::{SubmitRequest, SubmitResponse};
use super::v1::{ReplyV1, Request};
use crate::api::binding::Binding;
use crate::api::outcome::GroupId;

#[derive(Debug)]
pub(crate) enum ClientRequest {
    V1(Request),
    Log(LogRequest),
    Submit(SubmitRequest),
    /// A [stream's](super::streams) read, once the node knows its start.
    BoundRead {
        group: GroupId,
        from_index: u64,
        binding: Binding,
    },
}

impl ClientRequest {
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        if let Ok(request) = Request::decode(body) {
            return Some(Self::V1(request));
        }
        if let Some(request) = LogRequest::decode(body) {
            return Some(Self::Log(request));
        }
        SubmitRequest::decode(body).map(Self::Submit)
    }

    /// Whether the response may have log entries.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self, Self::V1(Request::Read { .. } | Request::ReadPart { .. }) | Self::BoundRead { .. })
    }

    /// The role that the request requires, if a certificate of the cluster is not enough.
    pub(crate) fn needs(&self) -> Option<Access> {
        match self {
            // A member asks a new node what it is before that node has heard of the member.
            Self::Log(LogRequest::Layout { count: 0, .. }) => None,
            Self::V1(request) => Some(request.needs()),
            Self::Log(request) => Some(request.needs()),
            Self::Submit(request) => Some(request.needs()),
            Self::BoundRead { .. } => Some(Access::Read),
        }
    }
}

/// A node's response. Any kind of request may get a [`ReplyV1`].
pub(crate) enum Response {
    V1(ReplyV1),
    Log(LogReply),
    Submit(SubmitResponse),
}

impl Response {
    /// The size of the log entries in the response to a read.
    pub(crate) fn entry_bytes(&self) -> usize {
        match self {
            Self::V1(ReplyV1::Entries { ends, bytes, .. }) => size_of_val(&ends[..]) + bytes.len(),
            Self::V1(ReplyV1::Part { bytes, .. }) => bytes.len(),
            _ => 0,
        }
    }

    /// Normalizes [`LogReply::Failed`] to [`ReplyV1::Failed`].
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        match LogReply::decode(body) {
            Some(LogReply::Failed { text }) => Some(Self::V1(ReplyV1::Failed { text })),
            Some(reply) => Some(Self::Log(reply)),
            None => SubmitResponse::decode(body).map(Self::Submit).or_else(|| ReplyV1::decode(body).ok().map(Self::V1)),
        }
    }
}

impl std::fmt::Debug for Response {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::V1(reply) => reply.fmt(f),
            Self::Log(reply) => reply.fmt(f),
            Self::Submit(response) => response.fmt(f),
        }
    }
}
