//! Watermarks that detect lost votes: for each peer's WAL, the highest sequence number that its votes have depended on.
//!
//! A peer whose WAL ends before this watermark has lost votes. Shards update the watermarks, and every handshake sends
//! them to the peer. Each shard's superblock keeps them across restarts.

use std::sync::{Mutex, MutexGuard, PoisonError};

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::api::outcome::NodeId;
use crate::api::shard_map::ShardOf;

/// By peer node: the WALs of the peer's shards, most recently seen last.
type WatermarkTable = FxHashMap<NodeId, Vec<SeenLog>>;

/// The WAL of a peer's shard, and its watermark.
#[derive(Debug)]
struct SeenLog {
    peer: ShardOf,
    log: u128,
    sequence: u64,
}

/// The watermark of one of a peer's WALs, as a superblock stores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Watermark {
    pub(crate) node: NodeId,
    pub(crate) shard: usize,
    pub(crate) shards: usize,
    pub(crate) log: u128,
    pub(crate) sequence: u64,
}

/// The highest sequence number that one shard has seen of each peer's WAL. The shard updates it for every vote, so it has
/// its own cache lines; other threads read it for handshakes.
#[derive(Default, Debug)]
#[repr(align(128))]
pub(crate) struct PeerWatermarks {
    highest: Mutex<WatermarkTable>,
}

impl PeerWatermarks {
    /// Records that the shard received a vote that depends on this sequence number of a peer's WAL.
    pub(crate) fn record(&self, node: NodeId, peer: ShardOf, log: u128, mut sequence: u64) {
        let mut highest = self.highest();
        let all = highest.entry(node).or_default();
        if let Some(at) = all.iter().position(|seen| seen.peer == peer) {
            let before = all.remove(at);
            // A new WAL restarts its sequence numbers.
            if before.log == log {
                sequence = sequence.max(before.sequence);
            }
        }
        all.push(SeenLog { peer, log, sequence });
    }

    /// The id of the peer WAL that the shard saw last, and its highest sequence number seen. If the peer has resharded
    /// since, this is a WAL that its current one was copied from.
    pub(crate) fn of(&self, node: NodeId, peer: ShardOf) -> Option<(u128, u64)> {
        let highest = self.highest();
        let seen = highest.get(&node)?.iter().rfind(|seen| seen.peer.overlaps(peer))?;
        Some((seen.log, seen.sequence))
    }

    /// The watermarks, by node.
    pub(crate) fn list(&self) -> Vec<Watermark> {
        let mut list = Vec::new();
        for (&node, all) in self.highest().iter() {
            for &SeenLog { peer, log, sequence } in all {
                list.push(Watermark { node, shard: peer.shard, shards: peer.shards, log, sequence });
            }
        }
        list.sort_by_key(|watermark| watermark.node);
        list
    }

    /// The inverse of [`Self::list`].
    pub(crate) fn restore(&self, list: &[Watermark]) {
        for &Watermark { node, shard, shards, log, sequence } in list {
            self.record(node, ShardOf { shard, shards }, log, sequence);
        }
    }

    fn highest(&self) -> MutexGuard<'_, WatermarkTable> {
        // No change can panic half way, so the table stays consistent.
        self.highest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(shard: usize, shards: usize) -> ShardOf {
        ShardOf { shard, shards }
    }

    #[test]
    fn the_highest_sequence_of_the_latest_log_is_kept() {
        let (seen, one) = (PeerWatermarks::default(), peer(0, 1));
        assert_eq!(seen.of(1, one), None);
        seen.record(1, one, 7, 5);
        seen.record(1, one, 7, 3);
        assert_eq!(seen.of(1, one), Some((7, 5)));
        seen.record(1, one, 8, 2);
        assert_eq!(seen.of(1, one), Some((8, 2)));
        assert_eq!(seen.of(2, one), None);
    }

    #[test]
    fn a_copied_log_is_told_to_each_shard_that_has_a_part_of_it_until_that_votes() {
        let seen = PeerWatermarks::default();
        seen.record(1, peer(0, 2), 7, 5);
        seen.record(1, peer(2, 4), 8, 1);
        assert_eq!([0, 1, 2].map(|shard| seen.of(1, peer(shard, 4))), [Some((7, 5)), None, Some((8, 1))]);
    }
}
