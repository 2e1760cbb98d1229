//! The requests that a shard accepts, and their return addresses.
//!
//! Requests from other threads (through a [`Handle`](crate::Handle)) and from clients both become a [`ShardRequest`],
//! which `Shard::on_request` handles. A new request needs a variant, a match arm in `Shard::dispatch` and, if clients
//! may send it, a `LogRequest` and an arm in `translate_log`.

use synod_core::{Slot, Value};
use synod_wal::ops::RecordPlace;

use super::catalog::migration::MigrationMessage;
use super::catch_up::checkpoints::CheckpointReply;
use super::clients::ClientLiveness;
use super::group::ProposalReply;
use super::reads::read_index::IndexReadReply;
use super::storage::pins::CursorStep;
use super::writes::forwarding::relay::CallRequest;
use super::writes::forwarding::submission::Submission;
use super::writes::sessions::SessionRequest;
use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::error::Error;
use crate::api::groups::{DynamicGroup, GroupChange, GroupOutcome};
use crate::api::limits::*;
use crate::api::membership::{Membership, MembershipChange, MembershipOutcome};
use crate::api::outcome::{Epoch, GroupId, NodeId, Outcome, Rejection, TransferError};
use crate::api::placement::{Layout, PlacementCommand, PlacementOutcome};
use crate::api::reads::{CommittedEntries, Consistency, ReadError};
use crate::api::responses::Responder;
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, RegisterOutcome};
use crate::monitoring::ShardMetrics;
use crate::protocol::log_requests::{AdminReply, LogReply, LogRequest};
use crate::protocol::message::ClientRequest;
use crate::protocol::v1::ReplyV1;
use crate::state::group_idx::GroupIdx;
use crate::state::large::LargePermit;
use crate::state::payload::Payload;

/// Receives a response on the shard's thread, so it must not block.
pub(crate) type Callback<T> = Box<dyn FnOnce(T) + Send>;

/// The response to an admin command, or an error message.
pub(crate) type AdminResult = Result<AdminReply, String>;

/// The response that asks the client to repeat an admin command.
pub(crate) fn retry(reason: impl ToString) -> AdminReply {
    AdminReply::Retry { reason: reason.to_string() }
}

/// The return address of a request.
pub(crate) enum ReplyTo<T> {
    /// A client of this shard: connection and request id.
    Client(u64, u64),
    Callback(Callback<T>),
}

impl<T> From<Callback<T>> for ReplyTo<T> {
    fn from(reply: Callback<T>) -> Self {
        Self::Callback(reply)
    }
}

/// A request to a shard, about the group or shard that its [`Target`] names.
pub(crate) enum ShardRequest {
    /// Propose entries.
    Propose {
        entries: Entries,
        session: Option<(u64, u64)>,
        /// For a `Proposer`: its id and epoch. Rejected at any other epoch, or after an earlier rejection.
        handle: Option<(u64, Epoch)>,
        submitted_ns: u64,
        /// A large entry's share of the memory budget.
        permit: Option<LargePermit>,
        reply: ProposalReply,
    },
    /// Forward entries to the group's leader.
    Submit(Submission),
    /// Serve a writer's append or a log command, or relay it to the leader.
    LogCall(Box<CallRequest>),
    /// Open or close a session, or set the log's retention.
    Session { request: SessionRequest, submitted_ns: u64, reply: ProposalReply },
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
    /// Create, drop or migrate a group.
    ChangeGroups { change: GroupChange, wait_ns: u64, reply: ReplyTo<GroupOutcome> },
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
    /// Pause trimming, or resume it.
    PauseTrimming { paused: bool, reply: Callback<Result<(), Error>> },
}

impl ShardRequest {
    /// Independent calls of `propose`, one for each entry.
    pub(crate) fn propose_each(entries: Entries, submitted_ns: u64, callers: Responder<Outcome>) -> Self {
        let reply = ProposalReply::Each(callers);
        Self::Propose { entries, session: None, handle: None, submitted_ns, permit: None, reply }
    }

    /// The bytes charged against the limit of the shard's mailbox (its request queue).
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Propose { entries, permit: None, .. } if entries.bytes.len() > MAIL_BYTES_UNCOUNTED => {
                entries.bytes.len()
            }
            Self::LogCall(request) if request.permit.is_none() => request.entries.body_bytes(),
            Self::Submit(submission) if submission.bytes() > MAIL_BYTES_UNCOUNTED => submission.bytes(),
            _ => 0,
        }
    }
}

/// A request from the shard to its driver, other than a disk operation or a send.
#[derive(Debug)]
pub(crate) enum Notice {
    /// A peer sent node registrations that this node has not persisted yet.
    Registrations(Vec<NodeRegistration>),
    /// Close this connection: the other end sent invalid data or is not reading.
    Close(u64),
    /// Route a client request through the mailbox, possibly to another shard: connection, request id, request.
    /// An upload's permit keeps the room for a large entry until the request takes its own permit.
    Forward(u64, u64, ClientRequest, Option<LargePermit>),
    /// A client connection now has the receive buffer that it has waited for.
    Receive(u64),
    /// Deliver a migration message to another shard of this node.
    Migration(usize, MigrationMessage),
    /// Forget the readers' cursors in a dropped group: id and uid.
    ForgetCursors(GroupId, u128),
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

/// Why a disk read was issued.
pub(crate) enum ReadPurpose {
    /// Chosen values for a lagging replica. The response continues with the `cached` values.
    Learn { group: GroupIdx, peer: u16, cached: Vec<(Slot, Value<Payload>)> },
    /// Entries for a reader, which has not requested the first `skip` entries of the first batch.
    Entries { group: GroupIdx, request: ReadRequest, skip: usize },
    /// Entries that a reader is expected to request next.
    Ahead { locations: Vec<RecordPlace> },
    /// Entries for the group's state machine.
    StateMachine { group: GroupIdx, slots: Vec<(Slot, u64)> },
    /// Parts of a large entry being reassembled.
    Reassembly { group: GroupIdx, number: u64 },
    /// Records of a group that is migrating to another shard.
    Migration { group: GroupIdx },
    /// Live records of the oldest segment, for compaction.
    Compaction,
    /// The apply state at the start of a group's log, for a lagging replica.
    /// With `or_newest`, the newest state stands in for an unusable record.
    BaseState { group: GroupIdx, peer: u16, or_newest: bool },
    /// A value that may not be chosen, for a peer's repair.
    Doubtful { group: GroupIdx, peer: u16 },
    /// Records that are only verified.
    Scrub,
    /// A damaged record, in case the fault was transient.
    Reread { group: GroupIdx },
    /// One part of a large entry for a client. `response` still lacks the part's bytes.
    Part { group: GroupIdx, slot: Slot, response: ReplyV1, client: ClientLiveness, reply: ReplyTo<ReplyV1> },
}

impl ReadPurpose {
    pub(crate) fn group(&self) -> Option<GroupIdx> {
        match self {
            Self::Learn { group, .. }
            | Self::Entries { group, .. }
            | Self::StateMachine { group, .. }
            | Self::Reassembly { group, .. }
            | Self::Part { group, .. }
            | Self::Migration { group }
            | Self::Reread { group }
            | Self::Doubtful { group, .. }
            | Self::BaseState { group, .. } => Some(*group),
            Self::Compaction | Self::Scrub | Self::Ahead { .. } => None,
        }
    }
}
