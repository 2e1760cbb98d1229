//! Catch-up by checkpoint (Raft's InstallSnapshot): fetches a peer's checkpoint when a replica needs trimmed slots.
//!
//! A bad checkpoint is reported and fetched again from the next peer that offers one. The fetching replica contacts the
//! sender at least once a second, so that the sender retains the checkpoint.
//!
//! Invariants:
//! - A group fetches at most one checkpoint, with a [limit](PULLS) on the chunks in flight.
//! - The checkpoint is verified and durable before the WAL records it; the record is durable before the state machine
//!   is restored.
//! - Installing a checkpoint preserves the promise and the values accepted above the checkpoint's slot.

use std::collections::HashMap;

use super::CatchUp;
use super::learners::sources;
use super::limit::RateLimit;
use crate::checkpoint::{CheckpointInfo, FetchId, StoreOp};
use crate::codec::checkpoints::CheckpointMessage;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::flow::Throughput;
use crate::shard::peers::peer::RecordChunk;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// Chunks of one checkpoint that may be requested but not yet stored, depending on the link.
const PULLS: std::ops::RangeInclusive<u64> = 4..=16;
/// Checkpoint reads for peers that may be in flight at the checkpoint store.
pub(crate) const TRANSFER_READS_MAX: usize = 64;
/// A fetch that receives nothing for this long repeats its request.
const FETCH_TIMEOUT_NS: u64 = 1_000_000_000;
/// Retries before a checkpoint fetch accepts another peer's offer.
const RETRIES_MAX: u32 = 3;
/// How often to request a checkpoint for a state machine that needs one.
const WANT_INTERVAL_NS: u64 = 500_000_000;

/// A checkpoint that is being fetched.
#[derive(Debug)]
pub(crate) struct CheckpointFetch {
    peer: PeerIdx,
    offer: CheckpointInfo,
    part: FetchId,
    /// The checkpoint store has reported the offset to resume from.
    begun: bool,
    /// Bytes requested from the peer, submitted to the checkpoint store, and written.
    requested: u64,
    appended: u64,
    stored: u64,
    throughput: Throughput,
    finishing: bool,
    progress_ns: u64,
    retries: u32,
    /// When to retry, or to send the peer a keepalive.
    retry_ns: u64,
}

/// A shard's checkpoint transfers, in both directions.
#[derive(Debug)]
pub(crate) struct CheckpointTransfers {
    /// In-flight reads for peers, by request id: (peer, group, checkpoint, offset).
    pub(super) reads: HashMap<u64, (PeerIdx, GroupIdx, FetchId, u64)>,
    pub(super) next_read: u64,
    /// Clients' operations in flight at the store.
    pub(super) streams: usize,
    rate: RateLimit,
    /// When to next request checkpoints for state machines that need one, and from which replica (round-robin).
    want_ns: u64,
    want_turn: usize,
}

impl CheckpointTransfers {
    pub(crate) fn new(rate: RateLimit) -> Self {
        Self { reads: HashMap::new(), next_read: 0, streams: 0, rate, want_ns: 0, want_turn: 0 }
    }
}

impl CatchUp {
    /// The fetch in progress, if it is of this checkpoint.
    pub(super) fn matching_fetch(&mut self, idx: GroupIdx, part: FetchId) -> Option<&mut CheckpointFetch> {
        self.fetches.get_mut(&idx).filter(|fetch| fetch.part == part)
    }

    pub(crate) fn is_fetching(&self, idx: GroupIdx) -> bool {
        self.fetches.contains_key(&idx)
    }

    pub(crate) fn cancel_fetch(&mut self, idx: GroupIdx) {
        self.fetches.remove(&idx);
    }

    /// Starts to fetch an offered checkpoint. A fetch in progress switches peer or checkpoint only if stalled.
    pub(super) fn fetch_offer(
        &mut self,
        idx: GroupIdx,
        peer: PeerIdx,
        offer: CheckpointInfo,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        let group = &groups[idx];
        let now_ns = cx.now_ns;
        let timeout_ns = cx.timeouts.scaled(FETCH_TIMEOUT_NS);
        let part = FetchId { uid: group.ids.uid, slot: offer.slot().0, id: offer.id };
        if let Some(fetch) = self.fetches.get_mut(&group.idx) {
            let is_stalled = now_ns > fetch.progress_ns + timeout_ns && !fetch.finishing;
            let is_same = (fetch.part, fetch.offer.bytes) == (part, offer.bytes);
            if is_stalled && is_same && fetch.peer != peer {
                // Resume from another peer that has the same checkpoint.
                mark(Mark::FetchGoesOnElsewhere);
                fetch.peer = peer;
                fetch.requested = fetch.appended;
                fetch.progress_ns = now_ns;
                fetch.retries = 0;
            } else if is_stalled && !is_same && fetch.retries >= RETRIES_MAX {
                mark(Mark::FetchGivenUp);
                let stalled_peer = fetch.peer;
                self.cancel_fetch(idx);
                if stalled_peer == peer {
                    // This peer offers checkpoints but sends no data: wait for the next offer.
                    return;
                }
            } else {
                return;
            }
        }
        if !self.is_fetching(idx) {
            mark(Mark::FetchBegins);
            let from = peers[peer].node;
            let slot = part.slot;
            let bytes = offer.bytes;
            tracing::info!(group = group.ids.id, from, slot, bytes, "missing slots are trimmed: fetching a checkpoint");
            let fetch = CheckpointFetch {
                peer,
                offer,
                part,
                begun: false,
                requested: 0,
                appended: 0,
                stored: 0,
                throughput: Throughput::default(),
                finishing: false,
                progress_ns: now_ns,
                retries: 0,
                retry_ns: now_ns + FETCH_TIMEOUT_NS,
            };
            self.fetches.insert(idx, fetch);
            self.checkpoints.ops.push(StoreOp::Begin { group: idx, part });
        }
        self.request_chunks(group, cx, peers);
    }

    pub(super) fn on_fetch_begun(
        &mut self,
        idx: GroupIdx,
        part: FetchId,
        result: Result<u64, String>,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        let Some(fetch) = self.matching_fetch(idx, part) else { return };
        match result {
            Ok(offset) => {
                if offset > 0 {
                    mark(Mark::FetchResumed);
                }
                fetch.begun = true;
                fetch.progress_ns = cx.now_ns;
                fetch.requested = offset;
                fetch.appended = offset;
                fetch.stored = offset;
                self.finish_or_pull(idx, cx, groups, peers);
            }
            Err(reason) => self.fetch_failed(&groups[idx], &reason, peers),
        }
    }

    /// Requests checkpoint chunks, up to the in-flight limit and the rate limit.
    fn request_chunks(&mut self, group: &Group, cx: &Context, peers: &mut Peers) {
        let now_ns = cx.now_ns;
        let policy = self.checkpoints.policy;
        loop {
            let transfers = &mut self.checkpoints.transfers;
            let Some(fetch) = self.fetches.get_mut(&group.idx) else { return };
            let part = fetch.part;
            let offset = fetch.requested;
            let peer = fetch.peer;
            let bytes = u64::from(policy.pull_bytes).min(fetch.offer.bytes.saturating_sub(offset));
            let in_flight = offset - fetch.stored;
            let round_trip_ns =
                if peers[peer].fitness.supports_wide_windows() { peers[peer].link.round_trip_ns() } else { 0 };
            let pulls = fetch.throughput.window(round_trip_ns, now_ns) as u64 / u64::from(policy.pull_bytes);
            if !fetch.begun
                || bytes == 0
                || in_flight >= pulls.clamp(*PULLS.start(), *PULLS.end()) * u64::from(policy.pull_bytes)
                || !transfers.rate.has_capacity(now_ns)
            {
                return;
            }
            transfers.rate.charge(bytes, now_ns);
            fetch.requested += bytes;
            debug_assert!(fetch.requested <= fetch.offer.bytes, "requests stay within the checkpoint");
            let message = CheckpointMessage::Pull { part, offset, bytes: bytes as u32 };
            if !send_checkpoint(group, peer, &message, peers) {
                return;
            }
        }
    }

    pub(super) fn on_chunk(
        &mut self,
        idx: GroupIdx,
        peer: PeerIdx,
        (part, offset, bytes): (FetchId, u64, Vec<u8>),
        cx: &Context,
    ) {
        let Some(fetch) = self.matching_fetch(idx, part) else { return };
        let end = offset.saturating_add(bytes.len() as u64);
        if !fetch.begun || fetch.peer != peer || offset != fetch.appended || end > fetch.requested {
            return;
        }
        fetch.appended = end;
        fetch.progress_ns = cx.now_ns;
        fetch.retries = 0;
        self.checkpoints.ops.push(StoreOp::Append { group: idx, part, offset, bytes });
    }

    pub(super) fn on_fetch_appended(
        &mut self,
        idx: GroupIdx,
        part: FetchId,
        result: Result<u64, String>,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        // The store completes operations in order, so a completion before Begin's belongs to a cancelled fetch.
        let Some(fetch) = self.matching_fetch(idx, part).filter(|fetch| fetch.begun) else { return };
        match result {
            Ok(stored) => {
                fetch.throughput.add(stored.saturating_sub(fetch.stored) as usize);
                fetch.throughput.sample(peers[fetch.peer].link.round_trip_ns(), cx.now_ns);
                fetch.stored = stored;
                self.finish_or_pull(idx, cx, groups, peers);
            }
            Err(reason) => self.fetch_failed(&groups[idx], &reason, peers),
        }
    }

    fn finish_or_pull(&mut self, idx: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        let Some(fetch) = self.fetches.get_mut(&idx) else { return };
        let part = fetch.part;
        if fetch.stored >= fetch.offer.bytes && !fetch.finishing {
            fetch.finishing = true;
            self.checkpoints.ops.push(StoreOp::Finish { group: idx, part });
        } else {
            self.request_chunks(&groups[idx], cx, peers);
        }
    }

    /// Retries stalled checkpoint fetches and requests missing checkpoints. Called on ticks.
    pub(crate) fn tick_checkpoint_transfers(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        let now_ns = cx.now_ns;
        let timeout_ns = cx.timeouts.scaled(FETCH_TIMEOUT_NS);
        for idx in Vec::from_iter(self.fetches.keys().copied()) {
            let group = &groups[idx];
            let chosen = group.replica.log().chosen();
            let needs_fetch = group.checkpoints.needs_fetch;
            let Some(fetch) = self.fetches.get_mut(&group.idx) else { continue };
            if fetch.part.slot <= chosen.0 && !needs_fetch && !fetch.finishing {
                // The replica has caught up from the log in the meantime.
                mark(Mark::FetchNotNeeded);
                self.cancel_fetch(idx);
                continue;
            }
            let part = fetch.part;
            let end = fetch.offer.bytes;
            let peer = fetch.peer;
            let busy = !fetch.begun || fetch.finishing || fetch.stored != fetch.appended;
            if busy && now_ns >= fetch.retry_ns {
                // The local store is busy. A keepalive makes the peer retain the checkpoint and the log after it.
                fetch.retry_ns = now_ns + FETCH_TIMEOUT_NS;
                fetch.progress_ns = now_ns;
                send_checkpoint(group, peer, &CheckpointMessage::Pull { part, offset: end, bytes: 0 }, peers);
            } else if !busy && now_ns > fetch.progress_ns + timeout_ns && now_ns >= fetch.retry_ns {
                fetch.retry_ns = now_ns + FETCH_TIMEOUT_NS;
                fetch.retries += 1;
                fetch.requested = fetch.appended;
                if fetch.retries < RETRIES_MAX {
                    mark(Mark::FetchAsksAgain);
                    fetch.progress_ns = now_ns;
                }
            }
            self.request_chunks(group, cx, peers);
        }
        let transfers = &mut self.checkpoints.transfers;
        if now_ns >= transfers.want_ns && !peers.is_empty() {
            transfers.want_ns = groups.next_sweep_ns(WANT_INTERVAL_NS, cx);
            transfers.want_turn += 1;
            for group in groups.iter().filter(|group| group.checkpoints.needs_fetch) {
                let sources = sources(group, peers);
                if let Some(turn) = transfers.want_turn.checked_rem(sources.len()) {
                    // The state machine's next entry is trimmed, or damaged.
                    let index = (group.first_index() - 1).max(group.delivery.machine_next);
                    send_checkpoint(group, sources[turn], &CheckpointMessage::Want { index }, peers);
                }
            }
        }
    }

    /// In-flight checkpoint reads for peers, for the simulator's bounds check.
    #[cfg(feature = "simulation")]
    pub(crate) fn checkpoint_reads_in_flight(&self) -> usize {
        self.checkpoints.transfers.reads.len()
    }

    /// Ends a failed checkpoint fetch. A peer's next offer starts a new one.
    pub(super) fn fetch_failed(&mut self, group: &Group, reason: &str, peers: &Peers) {
        mark(Mark::FetchFailed);
        if let Some(fetch) = self.fetches.remove(&group.idx) {
            let group = group.ids.id;
            let from = peers[fetch.peer].node;
            tracing::error!(group, from, slot = fetch.part.slot, reason, "checkpoint fetch failed: retrying");
        }
    }
}

/// Sends a peer a checkpoint message. Returns whether it was queued.
pub(super) fn send_checkpoint(group: &Group, peer: PeerIdx, message: &CheckpointMessage, peers: &mut Peers) -> bool {
    let mut record = Vec::new();
    message.append(group.ids.uid, &mut record);
    peers[peer].push_bulk(RecordChunk::Owned(record))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Shard;
    use crate::shard::tests::started_with;

    #[test]
    fn a_late_completion_of_a_cancelled_fetch_does_not_advance_its_successor() {
        let Shard { catch_up, cx, groups, peers, .. } = &mut started_with(1);
        let idx = GroupIdx::new(0);
        let offer = CheckpointInfo { state: groups[idx].apply.clone(), bytes: 100, id: 1, is_extended: false };
        catch_up.fetch_offer(idx, PeerIdx::new(0), offer, cx, groups, peers);
        let Some(StoreOp::Begin { part, .. }) = catch_up.store_ops().pop() else { panic!("the fetch has begun") };
        for stored in [50, 100] {
            catch_up.on_fetch_appended(idx, part, Ok(stored), cx, groups, peers);
        }
        assert_eq!(catch_up.matching_fetch(idx, part).unwrap().stored, 0);
        assert!(catch_up.store_ops().is_empty());
    }
}
