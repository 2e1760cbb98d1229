//! Which shards of two nodes need a connection: those that can have groups in common.

use synod_transport::hello::{Hello, HelloStatus, Refusal};

use crate::api::shard_map::ShardOf;
use crate::config::SHARDS_MAX;

/// The most connections between two nodes. They need the least common multiple of their shard counts.
const PAIRS_MAX: usize = SHARDS_MAX;

/// The two shards at the ends of a peer connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Pair {
    /// This node's shard.
    pub(crate) own: usize,
    pub(crate) peer: ShardOf,
}

fn refusal(text: String) -> Refusal {
    Refusal { status: HelloStatus::ShardCountDiffers, text }
}

impl Pair {
    /// All pairs of shards to connect between a node with `shards` shards and a peer with `theirs`.
    pub(super) fn all(shards: usize, theirs: usize) -> impl Iterator<Item = Self> {
        (0..shards).flat_map(move |own| {
            ShardOf { shard: own, shards }.counterparts(theirs).map(move |peer| Self { own, peer })
        })
    }

    /// Fails if the two shard counts need too many connections.
    pub(super) fn check_counts(shards: usize, theirs: usize) -> Result<(), Refusal> {
        if (1..=PAIRS_MAX).contains(&(shards * ShardOf { shard: 0, shards }.counterparts(theirs).len())) {
            return Ok(());
        }
        Err(refusal(format!(
            "nodes with {shards} and {theirs} shards would need more than {PAIRS_MAX} connections: choose shard \
             counts of which one divides the other"
        )))
    }

    /// The shards that a handshake asks to connect, on a node with `shards` shards. For a client, only `own` matters.
    pub(super) fn requested(hello: &Hello, target: Option<(u32, u32)>, shards: usize) -> Self {
        let peer = ShardOf { shard: hello.shard as usize, shards: hello.shard_count as usize };
        Self { own: target.map_or(peer.shard, |(shard, _)| shard as usize) % shards, peer }
    }

    /// Fails unless the dialer has this node's shard count right, and the two shards can have groups in common.
    pub(super) fn check(self, target: Option<(u32, u32)>, shards: usize) -> Result<(), Refusal> {
        let theirs = self.peer.shards;
        Self::check_counts(shards, theirs)?;
        let has_count = target.is_some_and(|(_, count)| count as usize == shards);
        if has_count && self.peer.overlaps(ShardOf { shard: self.own, shards }) {
            return Ok(());
        }
        Err(refusal(format!("this node has {shards} shards: dial one that has groups of yours")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_need_the_least_common_multiple_up_to_a_limit() {
        assert_eq!([(4, 4), (2, 8), (4, 6)].map(|(own, theirs)| Pair::all(own, theirs).count()), [4, 8, 12]);
        let fits = |theirs| Pair::check_counts(32, theirs).is_ok();
        assert_eq!([0, 31, 33, 1024, 2048, u32::MAX as usize].map(fits), [false, true, false, true, false, false]);
    }

    #[test]
    fn a_dialer_must_ask_for_a_counterpart() {
        let check = |own, target, shards| Pair { own, peer: ShardOf { shard: 1, shards: 2 } }.check(target, shards);
        assert_eq!((check(1, Some((1, 2)), 2), check(3, Some((3, 4)), 4)), (Ok(()), Ok(())));
        assert!(check(1, Some((1, 2)), 4).is_err() && check(2, Some((2, 4)), 4).is_err());
    }
}
