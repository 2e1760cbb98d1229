//! Admin commands and metrics for a simulated shard.

use super::SimShard;
use crate::api::groups::{GroupChange, GroupOutcome};
use crate::api::outcome::GroupId;
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::monitoring::{Metrics, Stage};
use crate::protocol::log_requests::{AdminReply, AdminRequest, LogReply, LogRequest};
use crate::shard::request::ShardRequest;

impl SimShard {
    /// The metrics of a running node that has only this shard. [`Metrics::unready`] decides its readiness.
    pub fn metrics(&self) -> Metrics {
        let witness = self.shard.probe().cx.is_witness();
        let shards = vec![self.shard.metrics(true)];
        Metrics { stage: Stage::Running, witness, shards, ..Metrics::default() }
    }

    /// Like [`Handle::create_group`](crate::Handle::create_group), or else [`Handle::drop_group`](crate::Handle::drop_group).
    pub fn command_anywhere(
        &mut self,
        group: GroupId,
        creates: bool,
        token: u64,
        wait_ns: u64,
        reply: impl FnOnce(GroupOutcome) + Send + 'static,
    ) {
        let change = if creates { GroupChange::Create(group, 0) } else { GroupChange::Drop(group, None) };
        let reply = Box::new(|outcome: CommandOutcome| reply(outcome.of_change()));
        self.shard.on_request(
            group,
            ShardRequest::GroupCommand { command: GroupCommand::Change(change), token, wait_ns, reply },
        );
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
