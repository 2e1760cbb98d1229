//! What can be asked of a shard, by any caller, and who gets the answer.
//!
//! Other threads of this process ask through a [`Handle`](crate::Handle), clients over a connection. Both end up as a
//! [`ShardRequest`], which `Shard::on_request` answers. A new request needs a variant there, its answer in that function, and,
//! if clients may send it, a `LogRequest` and an arm in `Shard::translate_log`.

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

/// Receives an answer on the shard's thread, so it must not block.
pub(crate) type Callback<T> = Box<dyn FnOnce(T) + Send>;

/// Who gets the answer to a request.
pub(crate) enum ReplyTo<T> {
    /// A client of this shard: connection and request id.
    Client(u64, u64),
    /// Anyone else.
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
        /// Only at this epoch, and only while the handle was never refused.
        handle: Option<(u64, Epoch)>,
        submitted_ns: u64,
        /// For a large entry.
        permit: Option<LargePermit>,
        reply: Reply,
    },
    /// Have entries proposed wherever the group is led.
    Submit(Submission),
    /// Open or close a session, or say how the log is kept.
    Session { ask: Ask, submitted_ns: u64, reply: Reply },
    /// Read committed entries.
    Read {
        from_index: u64,
        bytes_max: usize,
        wait_ns: u64,
        /// Whether a large entry is returned whole, or only reported.
        whole: bool,
        asker: Asker,
        reply: ReplyTo<Result<CommittedEntries, ReadError>>,
    },
    /// Read one part of the large entry at an index.
    ReadPart { index: u64, part: u32, reply: ReplyTo<ReplyV1> },
    /// How far this node has applied a group, and what its state machine says at that point.
    ReadPoint { consistency: Consistency, wait_ns: u64, asker: Asker, reply: PointReply },
    /// Hand the group over to a node.
    Transfer { to: NodeId, timeout_ns: u64, reply: ReplyTo<Result<(), TransferError>> },
    /// Give up the group's leadership.
    Resign { reply: Callback<bool> },
    /// What this node knows of the group, or of the shard's groups with higher numbers than `after`.
    Info { after: GroupId, reply: ReplyTo<ReplyV1> },
    /// The epoch at which this node takes proposals of the group.
    Epoch { reply: Callback<Option<Epoch>> },
    /// Who votes in the group.
    Membership { reply: ReplyTo<Result<Membership, Rejection>> },
    /// Change who votes in the group, if `version` is the version of its current configuration.
    ChangeMembership { version: u64, change: MembershipChange, wait_ns: u64, reply: ReplyTo<MembershipOutcome> },
    /// Introduce a node, perhaps as a witness. The driver handles this.
    Introduce { member: Member, witness: bool, reply: Callback<IntroduceOutcome> },
    /// The introductions that the node knows.
    Introductions { reply: ReplyTo<Vec<Introduction>> },
    /// Make, drop or place a group.
    ChangeGroups { change: GroupChange, wait_ns: u64, reply: ReplyTo<GroupOutcome> },
    /// The shard's groups that were made at run time: all, or those with numbers above `after`, as many as fit into one reply
    /// to a client.
    Groups { after: Option<GroupId>, reply: ReplyTo<Vec<MadeGroup>> },
    /// Change which nodes hold a group.
    Place { order: Order, wait_ns: u64, reply: Callback<PlacementOutcome> },
    /// Where a directory's groups are: at most `count`, from a number on.
    Layout { from: GroupId, count: usize, reply: Callback<Layout> },
    /// The shard's numbers, with or without those of each group.
    Metrics { each_group: bool, reply: Callback<ShardMetrics> },
    /// Take a checkpoint.
    Checkpoint { reply: CheckpointReply },
    /// Keep the log from an index on for a reader, for this many nanoseconds; `None` ends that.
    Pin { name: String, index: Option<(u64, u64)>, reply: Callback<Result<(), String>> },
    /// Take one step in setting a reader's place. The answer is the group's uid.
    PlaceReader { name: String, step: PlaceStep, reply: Callback<Result<u128, String>> },
    /// What the shard's logs hold, and which readers they have.
    Log { asked: LogRequest, reply: Callback<Result<LogReply, ReadError>> },
    /// Trim the group's log up to just before an index, within `wait_ns` nanoseconds.
    Trim { before: u64, wait_ns: u64, reply: ReplyTo<Result<u64, String>> },
    /// Answer after a time: true, or false if the shard cannot wait.
    Sleep { wait_ns: u64, reply: Callback<bool> },
    /// Pause trimming, or resume it.
    PauseTrimming { paused: bool, reply: Callback<Result<(), String>> },
}

impl ShardRequest {
    /// How many bytes it counts for among those that may wait in a mailbox.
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
