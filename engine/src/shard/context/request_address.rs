//! The address of a request that arrived over a connection.

use crate::protocol::bundles::join_tag;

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
