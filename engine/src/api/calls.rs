//! RPC between the applications that embed a cluster's nodes.

use std::fmt;

use crate::api::outcome::NodeId;

/// Why a [call](crate::Handle::call) got no response.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RpcError {
    /// The request was not sent: there is no connection. Contains the reason.
    #[error("the node cannot be reached: {0}")]
    Unreachable(String),
    /// The request was not sent: the node runs a release before 0.1.3.
    #[error("the node runs Synod 0.1.2 or earlier: upgrade it")]
    NeedsUpgrade,
    /// The request was not sent: it exceeds 512 MiB, or 64 MiB are already queued for the node.
    #[error("the request is too large, or the node's send queue is full")]
    Overloaded,
    /// The node received the request but has no [handler](crate::Handle::on_call).
    #[error("the node has no call handler")]
    NoHandler,
    /// The request may have been handled: the call timed out, the connection broke, or no response could be sent.
    #[error("the node has not responded")]
    NoResponse,
}

/// A request from another node. Dropping it gives the caller [`RpcError::NoResponse`].
pub struct Call {
    from: NodeId,
    request: Vec<u8>,
    respond: Option<Respond>,
}

type Respond = Box<dyn FnOnce(Option<Vec<u8>>) + Send + Sync>;

impl Call {
    pub(crate) fn new(from: NodeId, request: Vec<u8>, respond: Respond) -> Self {
        Self { from, request, respond: Some(respond) }
    }

    /// The calling node. With [TLS](crate::config::TlsConfig), it is authenticated by its certificate.
    pub fn from(&self) -> NodeId {
        self.from
    }

    /// The request payload.
    pub fn request(&self) -> &[u8] {
        &self.request
    }

    /// Sends the response (at most 512 MiB) without blocking. May be called from any thread, at any time.
    pub fn respond(mut self, response: Vec<u8>) {
        if let Some(respond) = self.respond.take() {
            respond(Some(response));
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if let Some(respond) = self.respond.take() {
            respond(None);
        }
    }
}

impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").field("from", &self.from).field("bytes", &self.request.len()).finish()
    }
}
