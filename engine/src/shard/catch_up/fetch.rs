//! Catch-up by checkpoint (Raft's InstallSnapshot): offering, fetching and installing a checkpoint when a replica needs
//! trimmed slots.
//!
//! A bad checkpoint is reported and fetched again from the next peer that offers one. The fetching replica contacts the
//! sender at least once a second, so that the sender retains the checkpoint.
//!
//! Invariants:
//! - A group fetches at most one checkpoint, with at most [`PULLS_MAX`] chunks in flight.
//! - The checkpoint is verified and durable before the WAL records it; the record is durable before the state machine
//!   is restored.
//! - Installing a checkpoint preserves the promise and the values accepted above the checkpoint's slot.

use std::collections::HashMap;

use super::CatchUp;
use super::limit::RateLimit;
use crate::checkpoint::{Kept, Part, StoreOp};
use crate::codec::checkpoints::CheckpointMessage;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::RecordChunk;
use crate::state::group_idx::GroupIdx;

/// Chunks of one checkpoint that may be requested but not yet stored.
const PULLS_MAX: u64 = 4;
/// Checkpoint reads for peers that may be in flight at the store.
pub(super) const READS_MAX: usize = 64;
/// A fetch that receives nothing for this long repeats its request.
pub(super) const FETCH_TIMEOUT_NS: u64 = 1_000_000_000;
/// Retries before a fetch accepts another peer's offer.
pub(super) const RETRIES_MAX: u32 = 3;
/// How often to request a checkpoint for a state machine that needs one.
const WANT_INTERVAL_NS: u64 = 500_000_000;

/// A checkpoint that is being fetched.
#[derive(Debug)]
pub(crate) struct CheckpointFetch {
    pub(super) peer: usize,
    pub(super) offer: Kept,
    pub(super) part: Part,
    /// The store has reported the offset to resume from.
    pub(super) begun: bool,
    /// Bytes requested from the peer, submitted to the store, and written by the store.
    pub(super) requested: u64,
    pub(super) appended: u64,
    pub(super) stored: u64,
    pub(super) finishing: bool,
    pub(super) progress_ns: u64,
    pub(super) retries: u32,
    /// When to retry, or to send the peer a keepalive.
    pub(super) retry_ns: u64,
}

/// A shard's checkpoint transfers, in both directions.
#[derive(Debug)]
pub(crate) struct Fetches {
    /// In-flight reads for peers, by request id: (peer, group, checkpoint, offset).
    pub(super) reads: HashMap<u64, (usize, GroupIdx, Part, u64)>,
    pub(super) next_read: u64,
    /// Groups that are fetching a checkpoint.
    pub(super) fetching: Vec<GroupIdx>,
    rate: RateLimit,
    want_ns: u64,
    want_node: usize,
}

impl Fetches {
    pub(crate) fn new(rate: RateLimit) -> Self {
        Self { reads: HashMap::new(), next_read: 0, fetching: Vec::new(), rate, want_ns: 0, want_node: 0 }
    }
}

impl Group {
    pub(super) fn fetch_of(&mut self, part: Part) -> Option<&mut CheckpointFetch> {
        self.checkpoints.fetch.as_deref_mut().filter(|fetch| fetch.part == part)
    }
}

impl CatchUp {
    pub(super) fn on_fetch_begun(
        &mut self,
        idx: GroupIdx,
        part: Part,
        result: Result<u64, String>,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        let now_ns = cx.now_ns;
        let Some(fetch) = groups[idx].fetch_of(part) else { return };
        match result {
            Ok(there) => {
                if there > 0 {
                    mark(Mark::FetchResumed);
                }
                fetch.begun = true;
                fetch.progress_ns = now_ns;
                (fetch.requested, fetch.appended, fetch.stored) = (there, there, there);
                self.finish_or_pull(idx, cx, groups, peers);
            }
            Err(reason) => fetch_failed(idx, &reason, groups, peers),
        }
    }

    /// Requests chunks, up to the in-flight limit and the rate limit.
    pub(super) fn request_chunks(&mut self, group: &mut Group, cx: &Context, peers: &mut Peers) {
        let (now_ns, policy) = (cx.now_ns, self.checkpoints.policy);
        loop {
            let transfers = &mut self.checkpoints.transfers;
            let Some(fetch) = &mut group.checkpoints.fetch else { return };
            let (part, offset, peer) = (fetch.part, fetch.requested, fetch.peer);
            let bytes = u64::from(policy.pull_bytes).min(fetch.offer.bytes.saturating_sub(offset));
            let in_flight = offset - fetch.stored;
            if !fetch.begun
                || bytes == 0
                || in_flight >= PULLS_MAX * u64::from(policy.pull_bytes)
                || !transfers.rate.has_capacity(now_ns)
            {
                return;
            }
            transfers.rate.charge(bytes, now_ns);
            fetch.requested += bytes;
            let message = CheckpointMessage::Pull { part, offset, bytes: bytes as u32 };
            if !send_checkpoint(group, peer, &message, cx, peers) {
                return;
            }
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        idx: GroupIdx,
        peer: usize,
        (part, offset, bytes): (Part, u64, Vec<u8>),
        cx: &Context,
        groups: &mut Groups,
    ) {
        let now_ns = cx.now_ns;
        let Some(fetch) = groups[idx].fetch_of(part) else { return };
        let end = offset.saturating_add(bytes.len() as u64);
        if !fetch.begun || fetch.peer != peer || offset != fetch.appended || end > fetch.requested {
            return;
        }
        (fetch.appended, fetch.progress_ns, fetch.retries) = (end, now_ns, 0);
        self.checkpoints.ops.push(StoreOp::Append { group: idx, part, offset, bytes });
    }

    pub(super) fn on_fetch_appended(
        &mut self,
        idx: GroupIdx,
        part: Part,
        result: Result<u64, String>,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        let Some(fetch) = groups[idx].fetch_of(part) else { return };
        match result {
            Ok(stored) => {
                fetch.stored = stored;
                self.finish_or_pull(idx, cx, groups, peers);
            }
            Err(reason) => fetch_failed(idx, &reason, groups, peers),
        }
    }

    fn finish_or_pull(&mut self, idx: GroupIdx, cx: &Context, groups: &mut Groups, peers: &mut Peers) {
        let Some(fetch) = &mut groups[idx].checkpoints.fetch else { return };
        let part = fetch.part;
        if fetch.stored >= fetch.offer.bytes && !fetch.finishing {
            fetch.finishing = true;
            self.checkpoints.ops.push(StoreOp::Finish { group: idx, part });
        } else {
            self.request_chunks(&mut groups[idx], cx, peers);
        }
    }

    /// Retries stalled fetches and requests missing checkpoints. Called on ticks.
    pub(crate) fn tick_checkpoint_transfers(&mut self, cx: &Context, groups: &mut Groups, peers: &mut Peers) {
        let now_ns = cx.now_ns;
        let mut fetching = std::mem::take(&mut self.checkpoints.transfers.fetching);
        fetching.retain(|idx| {
            let group = &mut groups[*idx];
            let chosen = group.replica.log().chosen();
            let lacks = group.checkpoints.needs_fetch;
            let Some(fetch) = &mut group.checkpoints.fetch else { return false };
            if fetch.part.slot <= chosen.0 && !lacks && !fetch.finishing {
                // The replica has caught up from the log in the meantime.
                mark(Mark::FetchNotNeeded);
                group.checkpoints.fetch = None;
                return false;
            }
            let (part, end, peer) = (fetch.part, fetch.offer.bytes, fetch.peer);
            let busy = !fetch.begun || fetch.finishing || fetch.stored != fetch.appended;
            if busy && now_ns >= fetch.retry_ns {
                // The local store is busy. A keepalive makes the peer retain the checkpoint and the log after it.
                (fetch.retry_ns, fetch.progress_ns) = (now_ns + FETCH_TIMEOUT_NS, now_ns);
                send_checkpoint(
                    &groups[*idx],
                    peer,
                    &CheckpointMessage::Pull { part, offset: end, bytes: 0 },
                    cx,
                    peers,
                );
            } else if !busy && now_ns > fetch.progress_ns + FETCH_TIMEOUT_NS && now_ns >= fetch.retry_ns {
                fetch.retry_ns = now_ns + FETCH_TIMEOUT_NS;
                fetch.retries += 1;
                fetch.requested = fetch.appended;
                if fetch.retries < RETRIES_MAX {
                    mark(Mark::FetchAsksAgain);
                    fetch.progress_ns = now_ns;
                }
            }
            self.request_chunks(&mut groups[*idx], cx, peers);
            true
        });
        self.checkpoints.transfers.fetching.append(&mut fetching);
        if now_ns >= self.checkpoints.transfers.want_ns && !peers.is_empty() {
            self.checkpoints.transfers.want_ns = groups.next_sweep_ns(WANT_INTERVAL_NS, cx);
            let node = self.checkpoints.transfers.want_node % peers.nodes().len();
            self.checkpoints.transfers.want_node = node + 1;
            for idx in groups.indexes() {
                if groups[idx].checkpoints.needs_fetch
                    && let Some(peer) =
                        peers.counterpart(&groups[idx], node).filter(|peer| peers.peer_has_replica(&groups[idx], *peer))
                {
                    let index = groups[idx].first_index() - 1;
                    send_checkpoint(&groups[idx], peer, &CheckpointMessage::Want { index }, cx, peers);
                }
            }
        }
    }

    /// In-flight checkpoint reads for peers, for the simulator's bounds check.
    #[cfg(feature = "simulation")]
    pub(crate) fn checkpoint_reads_in_flight(&self) -> usize {
        self.checkpoints.transfers.reads.len()
    }
}

pub(super) fn send_checkpoint(
    group: &Group,
    peer: usize,
    message: &CheckpointMessage,
    cx: &Context,
    peers: &mut Peers,
) -> bool {
    let uid = group.ids.uid;
    let now_us = cx.now_us();
    let mut record = Vec::new();
    message.append(uid, &mut record);
    peers[peer].push_bulk(RecordChunk::Owned(record), now_us)
}

pub(super) fn fetch_failed(idx: GroupIdx, reason: &str, groups: &mut Groups, peers: &Peers) {
    mark(Mark::FetchFailed);
    let group = &mut groups[idx];
    if let Some(fetch) = group.checkpoints.fetch.take() {
        let (group, from) = (group.ids.id, peers[fetch.peer].node);
        tracing::error!(group, from, slot = fetch.part.slot, reason, "a checkpoint is refused: it is fetched again");
    }
}

/// The limit on in-flight checkpoint reads for peers.
#[cfg(feature = "simulation")]
pub(crate) const TRANSFER_READS_MAX: usize = READS_MAX;
