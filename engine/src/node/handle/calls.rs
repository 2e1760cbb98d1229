//! RPC to the embedding programs on other nodes.

use std::sync::Arc;
use std::time::Duration;

use super::{Handle, Pending, nanoseconds, pending};
use crate::api::calls::{Call, CallError};
use crate::api::outcome::NodeId;
use crate::clock::now_ns;

impl Handle {
    /// Sends a request to another node's [handler](Handle::on_call), and resolves to its response. Use it for any
    /// communication between your nodes outside the log, such as querying a group that has no replica on this node.
    ///
    /// Calls use the nodes' ports and the cluster's TLS, on separate connections. Requests from one node are delivered
    /// in order, at most once. Dropping the future does not cancel the call, so drop it to send a one-way notification.
    #[doc(alias = "rpc")]
    pub fn call(&self, node: NodeId, request: Vec<u8>, timeout: Duration) -> Pending<Result<Vec<u8>, CallError>> {
        let (caller, outcome) = pending(Err(CallError::NoResponse));
        self.calls.call(node, request, now_ns().saturating_add(nanoseconds(timeout)), caller);
        outcome
    }

    /// Sets or replaces the node's handler for [calls](Handle::call). It runs on one thread per calling node, and
    /// blocks that node's next request: move the [`Call`] to another thread for slow work.
    pub fn on_call(&self, handler: impl Fn(Call) + Send + Sync + 'static) {
        self.calls.set_handler(Some(Arc::new(handler)));
    }
}
