//! Writing at any node.

use std::time::Duration;

use super::{Handle, Pending, answered, nanoseconds};
use crate::api::batch::Entries;
use crate::api::limits::ENTRY_BYTES_MAX;
use crate::api::outcome::{Executed, ExecutedBatch, GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::api::submit::{RequestId, SubmitError};
use crate::clock::now_ns;
use crate::shard::forwarding::submission::{Submission, SubmitReply};
use crate::shard::request::{Callback, ShardRequest};

impl Handle {
    /// Commits one entry of at most 1 MiB, wherever its group is led, and gives its position and the state machine's
    /// [answer](crate::CommittedBatch::answer). It takes effect at most once, however often leaders change.
    ///
    /// The node forwards the entry to the leader, together with others that wait, and repeats it at the next leader or after an
    /// overload, until `timeout` has passed. If this node has a copy of the group that is not moving, `Ok` also means that the
    /// entry is applied here. A witness, and a node without such a copy of a [placed](crate::placement) group, get the answer
    /// from the replicas.
    ///
    /// Dropping the future cancels nothing. Entries that must take effect in order go into one [batch](Handle::submit_batch), or
    /// one after the other's outcome.
    pub fn submit(&self, group: GroupId, entry: &[u8], timeout: Duration) -> Pending<Result<Executed, SubmitError>> {
        self.submit_with(group, None, Entries::one(entry).unwrap_or_default(), timeout, SubmitReply::One)
    }

    /// Like [`Handle::submit`], for entries that take effect together, in order, at consecutive indexes. An empty batch is
    /// refused as [`Rejection::TooLarge`].
    pub fn submit_batch(
        &self,
        group: GroupId,
        entries: Entries,
        timeout: Duration,
    ) -> Pending<Result<ExecutedBatch, SubmitError>> {
        self.submit_with(group, None, entries, timeout, SubmitReply::Batch)
    }

    /// Like [`Handle::submit`], for a request that your own client may send again, to this node or another. The entry takes effect
    /// at most once, and each call with the same id gets the first position and answer.
    ///
    /// A group remembers the last request of each client for [`request_id_seconds`](crate::Config::request_id_seconds), through
    /// restarts and changes of leader; after that the id counts as new. So `timeout` is cut to half of that time. While a group
    /// remembers [16,384 clients](crate::limits::REQUEST_CLIENTS_MAX), it is overloaded for further ones. Answers are kept in
    /// memory, [4 MiB](crate::limits::KEPT_ANSWERS_BYTES_MAX) per group; without one the error is [`SubmitError::AnswerLost`].
    ///
    /// [`SubmitError::Rejected`] speaks of this call alone: an earlier call with the same id may have taken effect.
    pub fn submit_once(
        &self,
        group: GroupId,
        id: RequestId,
        entry: &[u8],
        timeout: Duration,
    ) -> Pending<Result<Executed, SubmitError>> {
        self.submit_with(group, Some(id), Entries::one(entry).unwrap_or_default(), timeout, SubmitReply::One)
    }

    /// Like [`Handle::submit_once`], for a [batch](Handle::submit_batch).
    pub fn submit_batch_once(
        &self,
        group: GroupId,
        id: RequestId,
        entries: Entries,
        timeout: Duration,
    ) -> Pending<Result<ExecutedBatch, SubmitError>> {
        self.submit_with(group, Some(id), entries, timeout, SubmitReply::Batch)
    }

    fn submit_with<T: Send + 'static>(
        &self,
        group: GroupId,
        id: Option<RequestId>,
        entries: Entries,
        timeout: Duration,
        reply_by: impl FnOnce(Callback<Result<T, SubmitError>>) -> SubmitReply,
    ) -> Pending<Result<T, SubmitError>> {
        if entries.is_empty() || entries.bytes.len() > ENTRY_BYTES_MAX {
            return answered(Err(Rejection::TooLarge.into()));
        }
        let deadline_ns = now_ns().saturating_add(nanoseconds(timeout));
        self.ask_told(Target::Group(group), SubmitError::Unknown, |reply| {
            ShardRequest::Submit(Submission::new(entries, deadline_ns, reply_by(reply)).with_id(id))
        })
    }
}
