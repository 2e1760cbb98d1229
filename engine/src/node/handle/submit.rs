//! Writing at any node.

use std::time::Duration;

use super::{Handle, Pending, answered, nanoseconds};
use crate::api::batch::Entries;
use crate::api::limits::ENTRY_BYTES_MAX;
use crate::api::outcome::{Executed, ExecutedBatch, GroupId, Rejection};
use crate::api::shard_map::Target;
use crate::api::submit::SubmitError;
use crate::clock::now_ns;
use crate::shard::forwarding::submitter::{Submission, SubmitReply};
use crate::shard::request::{Callback, ShardRequest};

impl Handle {
    /// Commits one entry of at most 1 MiB, wherever its group is led, and gives its position and the state machine's
    /// [answer](crate::CommittedBatch::answer). It takes effect at most once, however often leaders change.
    ///
    /// The node forwards the entry to the leader, together with others that wait, and repeats it at the next leader or after an
    /// overload, until `timeout` has passed. If this node has a copy of the group, `Ok` also means that the entry is applied
    /// here. A witness, and a node without a replica of a [placed](crate::placement) group, get the answer from the replicas.
    ///
    /// Dropping the future cancels nothing. Entries that must take effect in order go into one [batch](Handle::submit_batch), or
    /// one after the other's outcome.
    pub fn submit(&self, group: GroupId, entry: &[u8], timeout: Duration) -> Pending<Result<Executed, SubmitError>> {
        match Entries::one(entry) {
            Ok(entries) => self.submit_with(group, entries, timeout, SubmitReply::One),
            Err(_) => answered(Err(Rejection::TooLarge.into())),
        }
    }

    /// Like [`Handle::submit`], for entries that take effect together, in order, at consecutive indexes. An empty batch is
    /// refused as [`Rejection::TooLarge`].
    pub fn submit_batch(
        &self,
        group: GroupId,
        entries: Entries,
        timeout: Duration,
    ) -> Pending<Result<ExecutedBatch, SubmitError>> {
        self.submit_with(group, entries, timeout, SubmitReply::Batch)
    }

    fn submit_with<T: Send + 'static>(
        &self,
        group: GroupId,
        entries: Entries,
        timeout: Duration,
        reply_by: impl FnOnce(Callback<Result<T, SubmitError>>) -> SubmitReply,
    ) -> Pending<Result<T, SubmitError>> {
        if entries.is_empty() || entries.bytes.len() > ENTRY_BYTES_MAX {
            return answered(Err(Rejection::TooLarge.into()));
        }
        let deadline_ns = now_ns().saturating_add(nanoseconds(timeout));
        self.ask_told(Target::Group(group), SubmitError::Unknown, |reply| {
            ShardRequest::Submit(Submission::new(entries, deadline_ns, reply_by(reply)))
        })
    }
}
