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

/// The stages of a fetch, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FetchStage {
    /// The checkpoint store has yet to report the offset to resume from. No chunk is requested or accepted.
    Opening,
    /// Chunks are requested from the peer, and passed to the checkpoint store in order.
    Transferring,
    /// All bytes are stored, and the checkpoint store is verifying the checkpoint and making it durable.
    Finishing,
}

/// How far a fetch has come. Each byte is first requested, then received, and then stored.
#[derive(Debug)]
struct FetchOffsets {
    /// The end of the bytes requested from the peer.
    requested: u64,
    /// The end of the bytes received and submitted to the checkpoint store.
    received: u64,
    /// The end of the bytes that the checkpoint store has written.
    stored: u64,
}

impl FetchOffsets {
    fn starting_at(offset: u64) -> Self {
        Self { requested: offset, received: offset, stored: offset }
    }

    /// Gives up on the chunks that have not arrived, so that they are requested again.
    fn rewind_requests(&mut self) {
        self.requested = self.received;
    }
}

/// A checkpoint that is being fetched.
#[derive(Debug)]
pub(crate) struct CheckpointFetch {
    peer: PeerIdx,
    offer: CheckpointInfo,
    part: FetchId,
    stage: FetchStage,
    offsets: FetchOffsets,
    throughput: Throughput,
    progress_ns: u64,
    retries: u32,
    /// When to retry, or to send the peer a keepalive.
    retry_ns: u64,
}

impl CheckpointFetch {
    /// Whether the fetch waits for the local checkpoint store, rather than for the peer.
    fn awaits_store(&self) -> bool {
        match self.stage {
            FetchStage::Opening | FetchStage::Finishing => true,
            FetchStage::Transferring => self.offsets.stored != self.offsets.received,
        }
    }
}

/// A read of a checkpoint chunk for a peer.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct ChunkRead {
    pub(super) peer: PeerIdx,
    pub(super) idx: GroupIdx,
    pub(super) part: FetchId,
    pub(super) offset: u64,
}

/// A shard's checkpoint transfers, in both directions.
#[derive(Debug)]
pub(crate) struct CheckpointTransfers {
    /// In-flight reads for peers, by request id.
    pub(super) reads: HashMap<u64, ChunkRead>,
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

    /// The peer from which a checkpoint is being fetched, unless the fetch has stalled.
    pub(super) fn fetch_source(&self, idx: GroupIdx) -> Option<PeerIdx> {
        self.fetches.get(&idx).filter(|fetch| fetch.retries < RETRIES_MAX).map(|fetch| fetch.peer)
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
            let is_stalled = now_ns > fetch.progress_ns + timeout_ns && fetch.stage != FetchStage::Finishing;
            let is_same = fetch.part == part && fetch.offer.bytes == offer.bytes;
            if is_stalled && is_same && fetch.peer != peer {
                // Resume from another peer that has the same checkpoint.
                mark(Mark::FetchGoesOnElsewhere);
                fetch.peer = peer;
                fetch.offsets.rewind_requests();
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
                stage: FetchStage::Opening,
                offsets: FetchOffsets::starting_at(0),
                throughput: Throughput::default(),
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
            // The completion for a cancelled fetch of the same checkpoint has already started this one, at the same
            // offset. Rewinding would put the requested bytes behind those that the store is writing.
            Ok(_) if fetch.stage != FetchStage::Opening => {}
            Ok(offset) => {
                if offset > 0 {
                    mark(Mark::FetchResumed);
                }
                fetch.stage = FetchStage::Transferring;
                fetch.progress_ns = cx.now_ns;
                fetch.offsets = FetchOffsets::starting_at(offset);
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
            let offset = fetch.offsets.requested;
            let peer = fetch.peer;
            let bytes = u64::from(policy.pull_bytes).min(fetch.offer.bytes.saturating_sub(offset));
            let in_flight = offset - fetch.offsets.stored;
            let round_trip_ns = peers[peer].link.round_trip_ns();
            let pulls = fetch.throughput.window(round_trip_ns, now_ns) as u64 / u64::from(policy.pull_bytes);
            let window_bytes = pulls.clamp(*PULLS.start(), *PULLS.end()) * u64::from(policy.pull_bytes);
            let has_more = fetch.stage != FetchStage::Opening && bytes > 0;
            if !has_more || in_flight >= window_bytes || !transfers.rate.has_capacity(now_ns) {
                return;
            }
            transfers.rate.charge(bytes, now_ns);
            fetch.offsets.requested += bytes;
            debug_assert!(fetch.offsets.requested <= fetch.offer.bytes, "requests stay within the checkpoint");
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
        part: FetchId,
        offset: u64,
        bytes: Vec<u8>,
        cx: &Context,
    ) {
        let Some(fetch) = self.matching_fetch(idx, part) else { return };
        let end = offset.saturating_add(bytes.len() as u64);
        // Only the next requested bytes are accepted, so a duplicate or a lost chunk cannot corrupt the file.
        let is_next = offset == fetch.offsets.received && end <= fetch.offsets.requested;
        if fetch.stage == FetchStage::Opening || fetch.peer != peer || !is_next {
            return;
        }
        fetch.offsets.received = end;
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
        let Some(fetch) = self.matching_fetch(idx, part) else { return };
        // The store completes operations in order, so a completion before Begin's belongs to a cancelled fetch.
        if fetch.stage == FetchStage::Opening {
            return;
        }
        match result {
            Ok(stored) => {
                fetch.throughput.add(stored.saturating_sub(fetch.offsets.stored) as usize);
                fetch.throughput.sample(peers[fetch.peer].link.round_trip_ns(), cx.now_ns);
                fetch.offsets.stored = stored;
                self.finish_or_pull(idx, cx, groups, peers);
            }
            Err(reason) => self.fetch_failed(&groups[idx], &reason, peers),
        }
    }

    fn finish_or_pull(&mut self, idx: GroupIdx, cx: &Context, groups: &Groups, peers: &mut Peers) {
        let Some(fetch) = self.fetches.get_mut(&idx) else { return };
        let part = fetch.part;
        if fetch.offsets.stored >= fetch.offer.bytes && fetch.stage != FetchStage::Finishing {
            fetch.stage = FetchStage::Finishing;
            self.checkpoints.ops.push(StoreOp::Finish { group: idx, part });
        } else {
            self.request_chunks(&groups[idx], cx, peers);
        }
    }

    /// Retries stalled checkpoint fetches and requests missing checkpoints. Called on ticks.
    pub(crate) fn tick_checkpoint_transfers(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        for idx in Vec::from_iter(self.fetches.keys().copied()) {
            self.tick_fetch(&groups[idx], cx, peers);
        }
        self.request_missing_checkpoints(cx, groups, peers);
    }

    /// Cancels a fetch that is no longer needed, keeps a waiting one alive, and retries a stalled one.
    fn tick_fetch(&mut self, group: &Group, cx: &Context, peers: &mut Peers) {
        let now_ns = cx.now_ns;
        let timeout_ns = cx.timeouts.scaled(FETCH_TIMEOUT_NS);
        let Some(fetch) = self.fetches.get_mut(&group.idx) else { return };
        let is_needed = fetch.part.slot > group.replica.log().chosen().0 || group.checkpoints.needs_fetch;
        if !is_needed && fetch.stage != FetchStage::Finishing {
            // The replica has caught up from the log in the meantime.
            mark(Mark::FetchNotNeeded);
            self.cancel_fetch(group.idx);
            return;
        }
        let is_due = now_ns >= fetch.retry_ns;
        if is_due && fetch.awaits_store() {
            // A keepalive makes the peer retain the checkpoint and the log after it.
            fetch.retry_ns = now_ns + FETCH_TIMEOUT_NS;
            fetch.progress_ns = now_ns;
            let keepalive = CheckpointMessage::Pull { part: fetch.part, offset: fetch.offer.bytes, bytes: 0 };
            send_checkpoint(group, fetch.peer, &keepalive, peers);
        } else if is_due && now_ns > fetch.progress_ns + timeout_ns {
            fetch.retry_ns = now_ns + FETCH_TIMEOUT_NS;
            fetch.retries += 1;
            fetch.offsets.rewind_requests();
            // After the last retry the fetch stays stalled, so that `fetch_offer` accepts another offer.
            if fetch.retries < RETRIES_MAX {
                mark(Mark::FetchAsksAgain);
                fetch.progress_ns = now_ns;
            }
        }
        self.request_chunks(group, cx, peers);
    }

    /// Asks one replica after another for a checkpoint, for each state machine that needs one.
    fn request_missing_checkpoints(&mut self, cx: &Context, groups: &Groups, peers: &mut Peers) {
        let transfers = &mut self.checkpoints.transfers;
        if cx.now_ns >= transfers.want_ns && !peers.is_empty() {
            transfers.want_ns = groups.next_sweep_ns(WANT_INTERVAL_NS, cx);
            transfers.want_turn += 1;
            let want_turn = transfers.want_turn;
            for group in groups.iter().filter(|group| group.checkpoints.needs_fetch) {
                let sources = sources(group, peers);
                if let Some(turn) = want_turn.checked_rem(sources.len()) {
                    let source = self.ask_checkpoint_source(group, cx, peers).unwrap_or(sources[turn]);
                    // The state machine's next entry is trimmed, or damaged.
                    let index = (group.first_index() - 1).max(group.delivery.machine_next);
                    send_checkpoint(group, source, &CheckpointMessage::Want { index }, peers);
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
        assert_eq!(catch_up.matching_fetch(idx, part).unwrap().offsets.stored, 0);
        assert!(catch_up.store_ops().is_empty());
    }
}
