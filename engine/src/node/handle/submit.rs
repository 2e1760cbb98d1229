//! Writes through any node, with forwarding to the leader and safe retries.

use std::time::Duration;

use super::{Handle, Pending, answered, nanoseconds};
use crate::api::batch::{Entries, TooLarge};
use crate::api::error::Error;
use crate::api::limits::MAIL_BYTES_UNCOUNTED;
use crate::api::outcome::{Executed, ExecutedBatch, GroupId, Rejection};
use crate::api::request_id::RequestId;
use crate::api::shard_map::Target;
use crate::api::submit::SubmitError;
use crate::clock::now_ns;
use crate::node::mailbox::ShortCall;
use crate::protocol::submissions::fits;
use crate::shard::clients::replies::Callback;
use crate::shard::request::ShardRequest;
use crate::shard::writes::forwarding::submission::{Submission, SubmitReply};

/// # Writing
impl Handle {
    /// Commits one entry of at most 64 MiB, whichever node leads the group, and resolves to its position and the state
    /// machine's [response](crate::CommittedBatch::answer). The entry takes effect at most once, even across leader
    /// changes.
    ///
    /// The node forwards the entry to the leader, batched with other waiting entries, and retries after leader changes
    /// and overload until `timeout`. If this node has a replica of the group that is not moving, `Ok` also means that
    /// the entry is applied here. A witness, or a node without such a replica of a [placed](crate::placement) group,
    /// gets the response from the replicas.
    ///
    /// Dropping the future does not cancel the write. To order entries, put them in one [batch](Handle::submit_batch),
    /// await each outcome before submitting the next, or use a [`Writer`](crate::log::Writer).
    pub fn submit(&self, group: GroupId, entry: &[u8], timeout: Duration) -> Pending<Result<Executed, SubmitError>> {
        self.submit_one(group, None, entry, timeout)
    }

    /// Like [`Handle::submit`], for entries that take effect atomically, in order, at consecutive indexes. An empty
    /// batch fails with [`SubmitError::EmptyBatch`].
    pub fn submit_batch(
        &self,
        group: GroupId,
        entries: Entries,
        timeout: Duration,
    ) -> Pending<Result<ExecutedBatch, SubmitError>> {
        self.submit_with(group, None, entries, timeout, SubmitReply::Batch)
    }

    /// Returns an id for [`Handle::submit_once`], at any node. It takes a linearizable read: the id carries the log's
    /// end, by which the group later tells its age without a clock.
    ///
    /// Use the id within [`request_id_seconds`](crate::Config::request_id_seconds). For the next request, get a new one,
    /// or increase its `sequence` within that time after the last request.
    ///
    /// # Errors
    /// If there is no such group, or no leader responds in time.
    pub fn new_request_id(&self, group: GroupId, timeout: Duration) -> Pending<Result<RequestId, Error>> {
        self.call_log(group, timeout, self.open_log(group).with_timeout(timeout).new_request_id())
    }

    /// Like [`Handle::submit`], for a request that your own client may retry on any node. With an id from
    /// [`Handle::new_request_id`], the entry takes effect at most once, however late the retry.
    ///
    /// A group remembers each client's last request for [`request_id_seconds`](crate::Config::request_id_seconds),
    /// across restarts and leader changes. In that time a retry gets the original position and response, and afterwards
    /// [`SubmitError::IdExpired`]. `timeout` is capped at half of that time. Once the ids of a shard's groups take
    /// [`request_id_mib`](crate::Config::request_id_mib), those of new clients are rejected as overloaded. Responses are
    /// cached in memory, [4 MiB](crate::limits::KEPT_ANSWERS_BYTES_MAX) per group; a cache miss fails with
    /// [`SubmitError::AnswerLost`].
    ///
    /// [`SubmitError::Rejected`] applies only to this call: an earlier call with the same id may have taken effect.
    pub fn submit_once(
        &self,
        group: GroupId,
        id: RequestId,
        entry: &[u8],
        timeout: Duration,
    ) -> Pending<Result<Executed, SubmitError>> {
        self.submit_one(group, Some(id.marked()), entry, timeout)
    }

    /// Like [`Handle::submit_once`], for a [batch](Handle::submit_batch).
    pub fn submit_batch_once(
        &self,
        group: GroupId,
        id: RequestId,
        entries: Entries,
        timeout: Duration,
    ) -> Pending<Result<ExecutedBatch, SubmitError>> {
        self.submit_with(group, Some(id.marked()), entries, timeout, SubmitReply::Batch)
    }

    #[inline]
    fn submit_one(
        &self,
        group: GroupId,
        id: Option<RequestId>,
        entry: &[u8],
        timeout: Duration,
    ) -> Pending<Result<Executed, SubmitError>> {
        if entry.len() <= MAIL_BYTES_UNCOUNTED && !timeout.is_zero() {
            let time_ns = now_ns().saturating_add(nanoseconds(timeout));
            return self.call_batched(ShortCall { group, entry, time_ns, id });
        }
        match Entries::one(entry) {
            Ok(entries) => self.submit_with(group, id, entries, timeout, SubmitReply::One),
            Err(TooLarge) => answered(Err(Rejection::TooLarge.into())),
        }
    }

    fn submit_with<T: Send + 'static>(
        &self,
        group: GroupId,
        id: Option<RequestId>,
        entries: Entries,
        timeout: Duration,
        reply_by: impl FnOnce(Callback<Result<T, SubmitError>>) -> SubmitReply,
    ) -> Pending<Result<T, SubmitError>> {
        if entries.is_empty() {
            return answered(Err(SubmitError::EmptyBatch));
        }
        if !fits(&entries) {
            return answered(Err(Rejection::TooLarge.into()));
        }
        if timeout.is_zero() {
            return answered(Err(SubmitError::ZeroTimeout));
        }
        let permit = match self.large.admit_submitted(&entries) {
            Ok(permit) => permit,
            Err(rejection) => return answered(Err(rejection.into())),
        };
        let deadline_ns = now_ns().saturating_add(nanoseconds(timeout));
        self.request_or_reject(Target::Group(group), SubmitError::Unknown, |reply| {
            ShardRequest::Submit(Submission::new(entries, deadline_ns, reply_by(reply)).with_id(id).with_permit(permit))
        })
        .or_after(timeout, || Err(SubmitError::Unknown))
    }
}
