//! RPC to the embedding programs on other nodes.

use std::sync::Arc;
use std::time::Duration;

use super::{Handle, Pending, nanoseconds, pending};
use crate::api::calls::{Call, RpcError};
use crate::api::outcome::NodeId;
use crate::clock::now_ns;

/// # RPC between nodes
impl Handle {
    /// Sends a request to another node's [handler](Handle::on_call), and resolves to its response. Use it for any
    /// communication between your nodes outside the log, such as querying a group that has no replica on this node.
    ///
    /// Calls use the nodes' ports and the cluster's TLS, on separate connections. Requests from one node are delivered
    /// in order, at most once. Dropping the future does not cancel the call, so drop it to send a one-way notification.
    ///
    /// ```no_run
    /// # async fn run(handle: synod::Handle) -> Result<(), synod::Error> {
    /// handle.on_call(|call| {
    ///     let response = call.request().to_ascii_uppercase();
    ///     call.respond(response); // or later, from any thread
    /// });
    /// let response = handle.call(2, b"hello".to_vec(), std::time::Duration::from_secs(1)).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "rpc")]
    pub fn call(&self, node: NodeId, request: Vec<u8>, timeout: Duration) -> Pending<Result<Vec<u8>, RpcError>> {
        let (caller, outcome) = pending(Err(RpcError::NoResponse));
        self.calls.call(node, request, now_ns().saturating_add(nanoseconds(timeout)), caller);
        outcome
    }

    /// Sets or replaces the node's handler for [calls](Handle::call). It runs on one thread per calling node, and
    /// blocks that node's next request: move the [`Call`] to another thread for slow work.
    pub fn on_call(&self, handler: impl Fn(Call) + Send + Sync + 'static) {
        self.calls.set_handler(Some(Arc::new(handler)));
    }
}
