//! Admin commands and metrics for a simulated shard.

use super::SimShard;
use crate::api::outcome::GroupId;
use crate::monitoring::{Metrics, Stage};
use crate::protocol::log_requests::{AdminReply, AdminRequest, LogReply, LogRequest};
use crate::shard::request::ShardRequest;

impl SimShard {
    /// The metrics of a running node that has only this shard. [`Metrics::unready`] decides its readiness.
    pub fn metrics(&self) -> Metrics {
        let (witness, shards) = (self.shard.probe().cx.is_witness(), vec![self.shard.metrics(true)]);
        Metrics { stage: Stage::Running, witness, shards, ..Metrics::default() }
    }

    /// Sends an admin request for a group, a catalog or this shard. `reply` gets the response, or an error message.
    pub fn admin(
        &mut self,
        group: GroupId,
        request: AdminRequest,
        reply: impl FnOnce(Result<AdminReply, String>) + Send + 'static,
    ) {
        let reply = Box::new(move |response| match response {
            Ok(LogReply::Admin(response)) => reply(Ok(response)),
            other => reply(Err(format!("{other:?}"))),
        });
        self.shard.on_request(group, ShardRequest::Log { request: LogRequest::Admin { group, request }, reply });
    }
}
