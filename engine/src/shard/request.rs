//! The requests that a shard accepts, and their return addresses.
//!
//! Requests from other threads (through a [`Handle`](crate::Handle)) and from clients both become a [`ShardRequest`],
//! which `Shard::on_request` handles. A new request needs a variant, a match arm in `Shard::dispatch` and, if clients
//! may send it, a `LogRequest` and an arm in `Shard::translate_log`.

use crate::api::batch::Entries;
use crate::api::groups::{GroupChange, GroupOutcome, MadeGroup};
use crate::api::limits::MAIL_BYTES_UNCOUNTED;
use crate::api::membership::{Membership, MembershipChange, MembershipOutcome};
use crate::api::outcome::{Epoch, GroupId, NodeId, Rejection, TransferError};
use crate::api::placement::{Layout, Order, PlacementOutcome};
use crate::api::reads::{CommittedEntries, Consistency, ReadError};
use crate::client::log_requests::{LogReply, LogRequest};
use crate::client::protocol::ReplyV1;
use crate::config::Member;
use crate::config::introductions::{IntroduceOutcome, Introduction};
use crate::monitoring::ShardMetrics;
use crate::shard::checkpoints::CheckpointReply;
use crate::shard::forwarding::submission::Submission;
use crate::shard::group::Reply;
use crate::shard::pins::PlaceStep;
use crate::shard::points::PointReply;
use crate::shard::reads::Asker;
use crate::shard::sessions::Ask;
use crate::state::large::LargePermit;

/// Receives a response on the shard's thread, so it must not block.
pub(crate) type Callback<T> = Box<dyn FnOnce(T) + Send>;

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
        reply: Reply,
    },
    /// Forward entries to the group's leader.
    Submit(Submission),
    /// Open or close a session, or set the log's retention.
    Session { ask: Ask, submitted_ns: u64, reply: Reply },
    /// Read committed entries.
    Read {
        from_index: u64,
        bytes_max: usize,
        wait_ns: u64,
        /// Whether to reassemble a large entry, or only report its number of parts.
        whole: bool,
        asker: Asker,
        reply: ReplyTo<Result<CommittedEntries, ReadError>>,
    },
    /// Read one part of the large entry at an index.
    ReadPart { index: u64, part: u32, reply: ReplyTo<ReplyV1> },
    /// Get a read index, and optionally query the state machine at that index.
    ReadPoint { consistency: Consistency, wait_ns: u64, asker: Asker, reply: PointReply },
    /// Transfer leadership to a node.
    Transfer { to: NodeId, timeout_ns: u64, reply: ReplyTo<Result<(), TransferError>> },
    /// Step down as leader.
    Resign { reply: Callback<bool> },
    /// Describe the group, or the shard's groups with ids above `after`.
    Info { after: GroupId, reply: ReplyTo<ReplyV1> },
    /// Get the epoch at which this node accepts proposals for the group.
    Epoch { reply: Callback<Option<Epoch>> },
    /// Get the group's membership.
    Membership { reply: ReplyTo<Result<Membership, Rejection>> },
    /// Change the group's voters, if `version` is its current configuration version.
    ChangeMembership { version: u64, change: MembershipChange, wait_ns: u64, reply: ReplyTo<MembershipOutcome> },
    /// Register a node, optionally as a witness. The driver handles this.
    Introduce { member: Member, witness: bool, reply: Callback<IntroduceOutcome> },
    /// List the registered nodes.
    Introductions { reply: ReplyTo<Vec<Introduction>> },
    /// Create, drop or migrate a group.
    ChangeGroups { change: GroupChange, wait_ns: u64, reply: ReplyTo<GroupOutcome> },
    /// List the shard's dynamic groups: all, or one page with ids above `after`.
    Groups { after: Option<GroupId>, reply: ReplyTo<Vec<MadeGroup>> },
    /// Change which nodes hold a group.
    Place { order: Order, wait_ns: u64, reply: Callback<PlacementOutcome> },
    /// List the placement of up to `count` of a catalog's groups, starting at id `from`.
    Layout { from: GroupId, count: usize, reply: Callback<Layout> },
    /// Get the shard's metrics, optionally per group.
    Metrics { each_group: bool, reply: Callback<ShardMetrics> },
    /// Take a checkpoint.
    Checkpoint { reply: CheckpointReply },
    /// Pin the log for a reader: the first index to keep, and for how many nanoseconds. `None` unpins.
    Pin { name: String, index: Option<(u64, u64)>, reply: Callback<Result<(), String>> },
    /// Perform one step of setting a reader's cursor. Responds with the group's uid.
    PlaceReader { name: String, step: PlaceStep, reply: Callback<Result<u128, String>> },
    /// Inspect the shard's logs and their readers, or run an admin command.
    Log { asked: LogRequest, reply: Callback<Result<LogReply, ReadError>> },
    /// Trim the group's log up to just before an index, within `wait_ns` nanoseconds.
    Trim { before: u64, wait_ns: u64, reply: ReplyTo<Result<u64, String>> },
    /// Respond with true after `wait_ns`, or with false at once if the shard has too many timers.
    Sleep { wait_ns: u64, reply: Callback<bool> },
    /// Pause trimming, or resume it.
    PauseTrimming { paused: bool, reply: Callback<Result<(), String>> },
}

impl ShardRequest {
    /// The bytes charged against the mailbox's limit.
    pub(crate) fn weight(&self) -> usize {
        match self {
            Self::Propose { entries, permit: None, .. } if entries.bytes.len() > MAIL_BYTES_UNCOUNTED => {
                entries.bytes.len()
            }
            Self::Submit(submission) if submission.bytes() > MAIL_BYTES_UNCOUNTED => submission.bytes(),
            _ => 0,
        }
    }
}
