//! Tailing a group's log.

use std::time::{Duration, Instant};

use futures_util::Stream;

use super::pending::GRACE;
use super::{Handle, POLL_PAUSE, Pending};
use crate::api::binding::Binding;
use crate::api::outcome::GroupId;
use crate::api::reads::{CommittedEntries, ReadError};
use crate::api::shard_map::Target;
use crate::shard::request::ShardRequest;

/// The long-poll timeout of a subscription stream's reads. A dropped stream leaves its read on the shard this long.
const STREAM_WAIT: Duration = Duration::from_secs(5);

/// # Following the log
impl Handle {
    /// Tails a group's log: yields every committed entry from `from_index` on, in order, until the log is
    /// [sealed](crate::log::Log::seal). It works at any node, like [`Handle::read`].
    ///
    /// The subscription is bound to the group that has the id now, or else to the first that it finds. After a drop it
    /// fails with [`ReadError::UnknownGroup`], even if another group has the id by then.
    pub fn subscribe(&self, group: GroupId, from_index: u64) -> Subscription {
        let binding = self.bind(group);
        Subscription { handle: self.clone(), group, binding, reading: None, next_index: from_index.max(1) }
    }

    /// Binds later calls to the group that has the id now.
    pub(super) fn bind(&self, group: GroupId) -> Binding {
        let binding = Binding::on_first_use();
        // If the mailbox is full, the first call binds.
        drop(self.request(Target::Group(group), (), |_| ShardRequest::Bind(binding.clone())));
        binding
    }
}

/// A cursor over a group's committed entries; see [`Handle::subscribe`].
pub struct Subscription {
    handle: Handle,
    group: GroupId,
    binding: Binding,
    /// A read that has outlasted its call. The next call takes it over, so that short timeouts still make progress.
    reading: Option<Pending<Result<CommittedEntries, ReadError>>>,
    next_index: u64,
}

impl Subscription {
    /// Returns the next entries, waiting at most `timeout` for them. The result is empty on timeout, and at once
    /// at the [end of a sealed log](CommittedEntries::ends_log).
    ///
    /// # Errors
    /// When the log was trimmed past this cursor, the group was dropped, or the node is stopping.
    pub fn next(&mut self, timeout: Duration) -> Result<CommittedEntries, ReadError> {
        let begin = Instant::now();
        let entries = loop {
            let left = timeout.saturating_sub(begin.elapsed());
            let is_resumed = self.reading.is_some();
            let read = || self.handle.read_bound(self.group, self.binding.clone(), self.next_index, left);
            match self.reading.take().unwrap_or_else(read).wait_timeout(left.saturating_add(GRACE)) {
                Ok(Err(ReadError::Moving)) if !left.is_zero() => std::thread::sleep(POLL_PAUSE.min(left)),
                Ok(Ok(read)) if is_resumed && read.entries.is_empty() => {}
                Ok(Err(ReadError::TimedOut)) if is_resumed => {}
                overdue @ (Ok(Err(ReadError::TimedOut)) | Err(_)) => {
                    self.reading = overdue.err();
                    let next_index = self.next_index;
                    break CommittedEntries { first_index: next_index, next_index, ..CommittedEntries::default() };
                }
                Ok(answer) => break answer?,
            }
        };
        self.next_index += entries.entries.len() as u64;
        Ok(entries)
    }

    /// Converts the subscription to an async [`Stream`] of non-empty runs of entries. The stream ends after its first
    /// error, or after a sealed log's last entry.
    pub fn into_stream(self) -> impl Stream<Item = Result<CommittedEntries, ReadError>> + Send + Unpin + use<> {
        Box::pin(futures_util::stream::try_unfold(self, |mut tail| async move {
            loop {
                match tail.handle.read_bound(tail.group, tail.binding.clone(), tail.next_index, STREAM_WAIT).await {
                    Ok(read) if read.entries.is_empty() && read.ends_log() => return Ok(None),
                    Ok(read) if read.entries.is_empty() => {}
                    Err(ReadError::TimedOut) => {}
                    Ok(read) => {
                        tail.next_index += read.entries.len() as u64;
                        return Ok(Some((read, tail)));
                    }
                    Err(ReadError::Moving) if tail.handle.pause(tail.group).await => {}
                    Err(error) => return Err(error),
                }
            }
        }))
    }

    /// The index of the next entry.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }
}
