//! Tailing a group's log.

use std::time::{Duration, Instant};

use futures_util::Stream;

use super::{Handle, POLL_PAUSE};
use crate::api::outcome::GroupId;
use crate::api::reads::{CommittedEntries, ReadError};

/// How long one read of a stream waits. A stream that is dropped leaves its read on the shard for that long.
const STREAM_WAIT: Duration = Duration::from_secs(5);

impl Handle {
    /// Every committed entry of a group from `from_index` on, in order and without end: how a database tails its log.
    pub fn subscribe(&self, group: GroupId, from_index: u64) -> Subscription {
        Subscription { handle: self.clone(), group, next_index: from_index.max(1) }
    }
}

/// A cursor over a group's committed entries; see [`Handle::subscribe`].
pub struct Subscription {
    handle: Handle,
    group: GroupId,
    next_index: u64,
}

impl Subscription {
    /// The next entries. Waits for them for at most `timeout`, and returns none when the time is up.
    ///
    /// # Errors
    /// When the log was trimmed past this cursor, or the node is stopping.
    pub fn next(&mut self, timeout: Duration) -> Result<CommittedEntries, ReadError> {
        let begin = Instant::now();
        let entries = loop {
            let left = timeout.saturating_sub(begin.elapsed());
            match self.handle.read(self.group, self.next_index, left).wait() {
                Err(ReadError::Moving) if !left.is_zero() => std::thread::sleep(POLL_PAUSE.min(left)),
                answer => break answer?,
            }
        };
        self.next_index += entries.entries.len() as u64;
        Ok(entries)
    }

    /// The same entries for an async caller, as a [`Stream`] of runs, none of which is empty. It ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<CommittedEntries, ReadError>> + Send + Unpin + use<> {
        Box::pin(futures_util::stream::try_unfold(self, |mut tail| async move {
            loop {
                match tail.handle.read(tail.group, tail.next_index, STREAM_WAIT).await {
                    Ok(read) if read.entries.is_empty() => {}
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

    /// The index of the entry that comes next.
    pub fn next_index(&self) -> u64 {
        self.next_index
    }
}
