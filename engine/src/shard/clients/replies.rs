//! The return addresses of requests.

use super::ClientLiveness;
use crate::api::reads::{CommittedEntries, ReadError};
use crate::shard::context::request_address::RequestAddress;

/// Receives a response on the shard's thread, so it must not block.
pub(crate) type Callback<T> = Box<dyn FnOnce(T) + Send>;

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
