//! The return addresses of requests.

use super::ClientLiveness;
use crate::api::reads::{CommittedEntries, ReadError};
use crate::protocol::bundles::join_tag;

/// Receives a response on the shard's thread, so it must not block.
pub(crate) type Callback<T> = Box<dyn FnOnce(T) + Send>;

/// Identifies a client's or a peer's request, and so tells where the response goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestAddress {
    /// The connection on which the request arrived.
    pub(crate) connection: u64,
    /// The number that the sender gave the request. The response repeats it.
    pub(crate) request: u64,
}

impl RequestAddress {
    /// The address of the submission at this position, if the request is a [bundle](crate::protocol::bundles).
    #[inline]
    pub(crate) fn in_bundle(self, position: usize) -> Self {
        Self { connection: self.connection, request: join_tag(self.request, position) }
    }
}

/// The return address of a request.
pub(crate) enum ReplyTo<T> {
    /// A client of this shard.
    Client(RequestAddress),
    Callback(Callback<T>),
}

impl<T> From<Callback<T>> for ReplyTo<T> {
    fn from(reply: Callback<T>) -> Self {
        Self::Callback(reply)
    }
}

/// A request to read a group's committed entries.
pub(crate) struct ReadRequest {
    pub(crate) from_index: u64,
    pub(crate) bytes_max: usize,
    /// Wait for entries until this time.
    pub(crate) wait_until_ns: u64,
    /// Whether a large entry is returned whole, or only reported.
    pub(crate) whole: bool,
    pub(crate) client: ClientLiveness,
    pub(crate) reply: ReplyTo<Result<CommittedEntries, ReadError>>,
}
