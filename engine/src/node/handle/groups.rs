//! Creating, dropping and listing dynamic groups, and migrating groups between shards.

use std::time::Duration;

use super::{Handle, Pending, nanoseconds, wrap_in_some};
use crate::api::groups::{DynamicGroup, GroupChange, GroupError, GroupOutcome};
use crate::api::outcome::{GroupId, Overload, Rejection};
use crate::api::shard_map::Target;
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::node::mailbox::Mail;
use crate::protocol::log_requests::{LogReply, LogRequest};
use crate::random::random_u128;
use crate::shard::clients::replies::Callback;
use crate::shard::request::ShardRequest;

/// # Groups
impl Handle {
    /// Creates a dynamic group with a replica on every node. Its id must be above those of the static groups in the
    /// config. Of concurrent calls for one id, at most one succeeds, and the others get [`GroupError::Exists`].
    ///
    /// Any node takes the call, and sends it to the leader of the group's [catalog](crate::admin::catalog_group). It retries
    /// across leader changes until the timeout, and creates the group at most once.
    pub fn create_group(&self, group: GroupId, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Create(group, 0), timeout)
    }

    /// Drops a dynamic group, or one [placed on specific nodes](crate::placement). The group stops accepting proposals,
    /// its [archive](crate::backup::Claim) catches up, and then every node deletes its replica. The id can be reused once
    /// this resolves to `Ok`. Any node takes the call, as for [`Handle::create_group`]; if the catalog's leader fails
    /// during the call, the outcome is [`GroupError::Unknown`].
    ///
    /// When a node deletes its replica, readers get `UnknownGroup`, proposals in flight get an unknown outcome, and batches
    /// that were not yet proposed get `GroupDropped`.
    pub fn drop_group(&self, group: GroupId, timeout: Duration) -> Pending<GroupOutcome> {
        self.change_groups(GroupChange::Drop(group, None), timeout)
    }

    /// Migrates a group to another shard on every node, so that another CPU does its work. Shards are numbered from 0.
    /// By default, a static group is on the shard given by its id modulo the shard count, and a dynamic group is on its
    /// catalog's shard. Any node takes the call, as for [`Handle::drop_group`].
    ///
    /// `Ok` means that the command is committed. Each node then migrates the group and its data independently; the
    /// group is unavailable on that node while its part of the WAL is copied. See [`Handle::shard_of`] and
    /// [`Event::GroupMoved`](crate::Event::GroupMoved).
    ///
    /// A node with another shard count takes `shard` modulo its count. If a replica has damaged WAL records whose repair
    /// stalls, the group returns to that replica's shard.
    ///
    /// Fails with [`Overload::Log`] if this node's replica would not fit into that shard's WAL; the node logs the sizes.
    /// Fails with [`GroupError::Busy`] for a static group that is [placed on nodes](crate::placement).
    pub fn migrate_group(&self, group: GroupId, shard: usize, timeout: Duration) -> Pending<GroupOutcome> {
        let request = LogRequest::CheckMigration { group, shard: u32::try_from(shard).unwrap_or(u32::MAX) };
        let catalog = self.senders[self.shard_table.catalog_shard(group)].clone();
        self.request_or_reject(Target::Group(group), GroupError::Unknown, |reply| {
            let on_checked = move |checked| match checked {
                Ok(LogReply::Failed { text }) => {
                    tracing::warn!(group, reason = text, "a migration is refused");
                    reply(Err(Overload::Log.rejection().into()));
                }
                _ => {
                    let command = group_command(GroupChange::Migrate(group, shard), timeout, reply);
                    // A request that is not delivered ends with its fallback.
                    let _ = catalog.send(Mail::Request(Target::Catalog(group), command));
                }
            };
            ShardRequest::Log { request, reply: Box::new(on_checked) }
        })
        .or_after(timeout, || Err(GroupError::Unknown))
    }

    /// The group's current shard on this node, numbered from 0.
    pub fn shard_of(&self, group: GroupId) -> usize {
        self.shard_table.shard(group)
    }

    fn change_groups(&self, change: GroupChange, timeout: Duration) -> Pending<GroupOutcome> {
        let target = Target::Catalog(change.group());
        self.request_or_reject(target, GroupError::Unknown, |reply| group_command(change, timeout, reply))
            .or_after(timeout, || Err(GroupError::Unknown))
    }

    /// The dynamic groups (those created at run time) known to this node, sorted by id.
    ///
    /// # Errors
    /// When the node is overloaded or stopping.
    pub fn dynamic_groups(&self) -> Result<Vec<DynamicGroup>, Rejection> {
        let mut groups = Vec::new();
        for shard in 0..self.senders.len() {
            let request = |reply| ShardRequest::Groups { after: None, reply: wrap_in_some(reply).into() };
            groups.extend(self.request(Target::Shard(shard), None, request)?.wait().ok_or(Rejection::Stopping)?);
        }
        groups.sort_unstable_by_key(|made: &DynamicGroup| made.group);
        Ok(groups)
    }
}

fn group_command(change: GroupChange, timeout: Duration, reply: Callback<GroupOutcome>) -> ShardRequest {
    let reply = Box::new(|outcome: CommandOutcome| reply(outcome.of_change()));
    ShardRequest::GroupCommand {
        command: GroupCommand::Change(change),
        token: random_u128() as u64,
        wait_ns: nanoseconds(timeout),
        reply,
    }
}
