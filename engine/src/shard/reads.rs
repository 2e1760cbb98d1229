//! The read path: log entries for tailing readers, and ReadIndex for linearizable reads.

pub(crate) mod entries;
pub(crate) mod hints;
pub(crate) mod read_index;
pub(crate) mod steps;

use super::request::ReadRequest;
use crate::shard::reads::read_index::IndexRead;
use entries::WaitingReads;
use hints::HintSubscriptions;
use read_index::IndexReads;

#[derive(Default)]
pub(crate) struct Reads {
    hints: HintSubscriptions,
    tailing: WaitingReads,
    read_index: IndexReads,
}

/// The reads that wait in a group.
#[derive(Default)]
pub(crate) struct GroupReads {
    waiters: Vec<ReadRequest>,
    /// Linearizable reads that wait for leadership confirmation or for their read index.
    index_reads: Vec<IndexRead>,
}

impl GroupReads {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty() && self.index_reads.is_empty()
    }
}

impl Reads {
    pub(crate) fn expire_hint_subscriptions(&mut self, now_ns: u64) {
        self.hints.expire(now_ns);
    }

    /// Whether reads wait, which need the shard's clock for their timeouts.
    pub(crate) fn is_busy(&self) -> bool {
        self.read_index.waiting() > 0 || !self.tailing.waiting.is_empty()
    }

    /// For the census: reads that wait for a read index, and for entries.
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn sizes(&self) -> [usize; 2] {
        [self.read_index.waiting(), self.tailing.waiters]
    }
}
