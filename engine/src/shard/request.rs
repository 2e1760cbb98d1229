//! The requests that a shard accepts.
//!
//! Requests from other threads (through a [`Handle`](crate::Handle)) and from clients both become a [`ShardRequest`],
//! which `Shard::on_request` handles. A new request needs a variant, a match arm in `Shard::dispatch` and, if clients
//! may send it, a `LogRequest` and an arm in `translate_log`.

use super::clients::ClientLiveness;
use super::clients::replies::{Callback, ReplyTo};
use super::group::checkpoints::CheckpointReply;
use super::reads::read_index::IndexReadReply;
use super::storage::pins::CursorStep;
use super::writes::batches::WriteRequest;
use super::writes::forwarding::relay::CallRequest;
use super::writes::forwarding::submission::Submission;
use crate::api::binding::Binding;
use crate::api::error::Error;
use crate::api::groups::{DynamicGroup, GroupChange, GroupOutcome};
use crate::api::limits::*;
use crate::api::membership::{Membership, MembershipChange, MembershipOutcome};
use crate::api::outcome::{Epoch, GroupId, NodeId, Rejection, TransferError};
use crate::api::placement::{Layout, PlacementCommand, PlacementOutcome};
use crate::api::reads::{CommittedEntries, Consistency, ReadError};
use crate::codec::wire::group_commands::{CommandOutcome, GroupCommand};
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, RegisterOutcome};
use crate::monitoring::ShardMetrics;
use crate::protocol::group_info::GroupInfo;
use crate::protocol::log_requests::{LogReply, LogRequest};
use crate::protocol::v1::ReplyV1;

/// A request to a shard, about the group or shard that its [`Target`] names.
pub(crate) enum ShardRequest {
    /// Propose entries or a session command.
    Write(WriteRequest),
    /// Forward entries to the group's leader.
    Submit(Submission),
    /// Serve a writer's append or a log command, or relay it to the leader.
    LogCall(Box<CallRequest>),
    /// Bind later calls to the group that has the id now, if there is one.
    Bind(Binding),
    /// Get the uid of the group that has the id now, with or without a replica here, unless it is being dropped.
    Uid { reply: Callback<Option<u128>> },
    /// Read committed entries.
    Read {
        binding: Binding,
        from_index: u64,
        bytes_max: usize,
        wait_ns: u64,
        /// How long the call has already waited for [lookups](super::catalog::lookups).
        waited_ns: u64,
        /// Set for a handle: reassemble a large entry, and read at the leader if this node stores no entries.
        whole: bool,
        client: ClientLiveness,
        reply: ReplyTo<Result<CommittedEntries, ReadError>>,
    },
    /// Read one part of the large entry at an index.
    ReadPart { index: u64, part: u32, client: ClientLiveness, reply: ReplyTo<ReplyV1> },
    /// Get a read index, and optionally query the state machine at that index.
    ReadPoint { consistency: Consistency, wait_ns: u64, client: ClientLiveness, reply: IndexReadReply },
    /// Transfer leadership to a node.
    Transfer { to: NodeId, timeout_ns: u64, reply: ReplyTo<Result<(), TransferError>> },
    /// Step down as leader.
    Resign { reply: Callback<bool> },
    /// Describe the group, or the shard's groups with ids above `after`.
    Info { after: GroupId, reply: ReplyTo<ReplyV1> },
    /// Describe the group, for a handle.
    GroupInfo { reply: Callback<Option<GroupInfo>> },
    /// Get the epoch at which this node accepts proposals for the group, and the prefix of the group's `Proposer` ids.
    Epoch { reply: Callback<Option<(Epoch, u64)>> },
    /// Get the group's membership.
    Membership { reply: ReplyTo<Result<Membership, Rejection>> },
    /// Change the group's voters, if `version` is its current configuration version.
    ChangeMembership { version: u64, change: MembershipChange, wait_ns: u64, reply: ReplyTo<MembershipOutcome> },
    /// Register a node, optionally as a witness. The driver handles this.
    Introduce { member: Member, witness: bool, reply: Callback<RegisterOutcome> },
    /// List the registered nodes.
    Introductions { reply: ReplyTo<Vec<NodeRegistration>> },
    /// Create, drop or migrate a group, if this node leads its catalog.
    ChangeGroups { change: GroupChange, wait_ns: u64, reply: ReplyTo<GroupOutcome> },
    /// Likewise, through whichever node leads the catalog. `token` is random, and tells this command from any other.
    GroupCommand { command: GroupCommand, token: u64, wait_ns: u64, reply: Callback<CommandOutcome> },
    /// List the shard's dynamic groups: all, or one page with ids above `after`.
    Groups { after: Option<GroupId>, reply: ReplyTo<Vec<DynamicGroup>> },
    /// Change which nodes have replicas of a group.
    Place { order: PlacementCommand, wait_ns: u64, reply: Callback<PlacementOutcome> },
    /// List the placement of up to `count` of a catalog's groups, starting at id `from`.
    Layout { from: GroupId, count: usize, reply: Callback<Layout> },
    /// Get the shard's metrics, optionally per group.
    Metrics { each_group: bool, reply: Callback<ShardMetrics> },
    /// Take a checkpoint.
    Checkpoint { reply: CheckpointReply },
    /// Pin the log for a reader: the first index to keep, and for how many nanoseconds. `None` unpins.
    Pin { name: String, index: Option<(u64, u64)>, reply: Callback<Result<(), Error>> },
    /// Perform one step of setting a reader's cursor. Responds with the group's uid.
    PlaceReader { binding: Binding, name: String, step: CursorStep, reply: Callback<Result<u128, Error>> },
    /// Inspect the shard's logs and their readers, or run an admin command.
    Log { request: LogRequest, reply: Callback<Result<LogReply, ReadError>> },
    /// Trim the group's log up to just before an index, within `wait_ns` nanoseconds.
    Trim { before: u64, wait_ns: u64, reply: ReplyTo<Result<u64, Error>> },
    /// Respond with true after `wait_ns`, or with false at once if the shard has too many timers.
    Sleep { wait_ns: u64, reply: Callback<bool> },
}

impl ShardRequest {
    /// The bytes charged against the limit of the shard's mailbox (its request queue).
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Write(WriteRequest::Propose { entries, permit: None, .. })
                if entries.bytes.len() > MAIL_BYTES_UNCOUNTED =>
            {
                entries.bytes.len()
            }
            Self::LogCall(request) if request.permit.is_none() => request.entries.body_bytes(),
            Self::Submit(submission) if submission.bytes() > MAIL_BYTES_UNCOUNTED => submission.bytes(),
            _ => 0,
        }
    }
}
