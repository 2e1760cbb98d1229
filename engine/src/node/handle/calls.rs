//! Requests to the programs on other nodes.

use std::sync::Arc;
use std::time::Duration;

use super::{Handle, Pending, nanoseconds, pending};
use crate::api::calls::{Call, CallError};
use crate::api::outcome::NodeId;
use crate::clock::now_ns;

impl Handle {
    /// Sends a request to the [handler](Handle::on_call) of another node, and gives its response. It is for everything that your
    /// nodes tell each other outside the log, such as reads of a group that this node has no replica of.
    ///
    /// Calls use the nodes' ports and the cluster's TLS, on connections of their own. A request is delivered at most once, after
    /// the earlier ones from this node. Dropping the future cancels nothing, so that is the way to send a notification.
    pub fn call(&self, node: NodeId, request: Vec<u8>, timeout: Duration) -> Pending<Result<Vec<u8>, CallError>> {
        let (caller, outcome) = pending(Err(CallError::NoResponse));
        self.calls.call(node, request, now_ns().saturating_add(nanoseconds(timeout)), caller);
        outcome
    }

    /// Sets the node's handler for [calls](Handle::call), in place of the previous one. It runs on a thread for each calling
    /// node, and that node's next request waits for it: move the [`Call`] elsewhere for work that takes time.
    pub fn on_call(&self, handler: impl Fn(Call) + Send + Sync + 'static) {
        self.calls.set_handler(Some(Arc::new(handler)));
    }
}
