//! The body of any frame between a client and a node: a message of the first release's [`protocol`](super::protocol), or a
//! [later one](super::log_requests).

use synod_transport::tls::Access;

use super::ErrorKind;
use super::log_requests::{LogReply, LogRequest};
use super::protocol::{ReplyV1, Request};

#[derive(Debug)]
pub(crate) enum ClientRequest {
    V1(Request),
    Log(LogRequest),
}

impl ClientRequest {
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        Request::decode(body).ok().map(Self::V1).or_else(|| LogRequest::decode(body).map(Self::Log))
    }

    pub(crate) fn needs(&self) -> Access {
        match self {
            Self::V1(request) => request.needs(),
            Self::Log(request) => request.needs(),
        }
    }
}

/// A [`LogRequest`] may get either kind.
pub(crate) enum Response {
    V1(ReplyV1),
    Log(LogReply),
}

impl Response {
    /// Both kinds of failure become [`ReplyV1::Failed`].
    pub(super) fn decode(body: &[u8]) -> Option<Self> {
        match LogReply::decode(body) {
            Some(LogReply::Failed { text }) => Some(Self::V1(ReplyV1::Failed { text })),
            Some(reply) => Some(Self::Log(reply)),
            None => ReplyV1::decode(body).ok().map(Self::V1),
        }
    }

    /// Whether the node does not know the request. It closes the connection then.
    pub(super) fn is_from_older_release(&self) -> bool {
        matches!(self, Self::V1(ReplyV1::Failed { text }) if ErrorKind::of_text(text) == ErrorKind::NeedsUpgrade)
    }
}

impl std::fmt::Debug for Response {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::V1(reply) => reply.fmt(f),
            Self::Log(reply) => reply.fmt(f),
        }
    }
}
