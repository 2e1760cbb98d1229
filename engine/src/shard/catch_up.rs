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

use synod_core::Slot;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use super::catch_up_limit::Rate;
use super::events::Event;
use crate::api::machine::StateMachine;
use crate::checkpoint::format::FormatError;
use crate::checkpoint::{Kept, Part, StoreOp};
use crate::codec::checkpoints::CheckpointMessage;
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;

/// Chunks of one checkpoint that may be requested but not yet stored.
const PULLS_MAX: u64 = 4;
/// Checkpoint reads for peers that may be in flight at the store.
const READS_MAX: usize = 64;
/// A fetch that receives nothing for this long repeats its request.
const SILENT_NS: u64 = 1_000_000_000;
/// Retries before a fetch accepts another peer's offer.
const TRIES_MAX: u32 = 3;
/// How often to request a checkpoint for a state machine that needs one.
const WANT_NS: u64 = 500_000_000;

/// A checkpoint that is being fetched.
#[derive(Debug)]
pub(crate) struct Fetch {
    peer: usize,
    offer: Kept,
    part: Part,
    /// The store has reported the offset to resume from.
    begun: bool,
    /// Bytes requested from the peer, submitted to the store, and written by the store.
    asked: u64,
    appended: u64,
    stored: u64,
    finishing: bool,
    heard_ns: u64,
    tries: u32,
    /// When to retry, or to send the peer a keepalive.
    again_ns: u64,
}

/// A shard's checkpoint transfers, in both directions.
#[derive(Debug)]
pub(crate) struct Transfers {
    /// In-flight reads for peers, by request id: (peer, group, checkpoint, offset).
    reads: HashMap<u64, (usize, GroupIdx, Part, u64)>,
    next_read: u64,
    /// Groups that are fetching a checkpoint.
    fetching: Vec<GroupIdx>,
    rate: Rate,
    want_ns: u64,
    want_node: usize,
}

impl Transfers {
    pub(super) fn new(rate: Rate) -> Self {
        Self { reads: HashMap::new(), next_read: 0, fetching: Vec::new(), rate, want_ns: 0, want_node: 0 }
    }
}

impl Shard {
    // ---- offering a checkpoint ----

    /// Responds to a replica that needs trimmed slots: offers a checkpoint, or sends just the apply state.
    pub(super) fn offer_or_state(&mut self, at: GroupIdx, peer: u16, from: u64) {
        if self.is_witness() {
            return; // Nothing that a witness has would help.
        }
        let of = &self.groups[at].checkpoints;
        if !of.taken || self.replica_of(at, peer as usize).is_witness() {
            return self.send_state(at, peer);
        }
        if !self.demand_checkpoint(at, peer as usize, of.slot().0 >= from) {
            return;
        }
        // Do not make a peer restart its fetch with a newer checkpoint while the log still continues from the old one.
        let group = &self.groups[at];
        let served = group.checkpoints.served_to(peer as usize, self.now_ns);
        match served.filter(|kept| kept.slot().0 >= from && kept.slot() >= group.gone) {
            Some(kept) => self.offer(at, peer as usize, kept.clone()),
            None => self.offer_newest(at, peer as usize),
        }
    }

    pub(super) fn offer_newest(&mut self, at: GroupIdx, peer: usize) {
        if let Some(kept) = self.groups[at].checkpoints.newest() {
            self.offer(at, peer, kept.clone());
        }
    }

    fn offer(&mut self, at: GroupIdx, peer: usize, kept: Kept) {
        mark(Mark::CheckpointOffered);
        if self.groups[at].checkpoints.served_to(peer, self.now_ns).is_none() {
            // Retain the checkpoint until the peer requests it.
            self.note_served(at, peer, kept.slot());
        }
        self.send_checkpoint(at, peer, &CheckpointMessage::Offer(kept));
    }

    fn send_checkpoint(&mut self, at: GroupIdx, peer: usize, message: &CheckpointMessage) -> bool {
        let uid = self.groups[at].names.uid;
        let now_us = self.now_us();
        let mut record = Vec::new();
        message.append(uid, &mut record);
        self.peers[peer].push_bulk(super::Part::Owned(record), now_us)
    }

    pub(super) fn on_checkpoint_message(&mut self, at: GroupIdx, peer: usize, message: CheckpointMessage) {
        if self.is_witness() || self.replica_of(at, peer).is_witness() {
            return; // A witness has no checkpoints and needs none.
        }
        match message {
            CheckpointMessage::Offer(offer) => self.on_offer(at, peer, offer),
            CheckpointMessage::Want { index } => {
                let reaches = self.groups[at].checkpoints.newest().is_some_and(|kept| kept.index() >= index);
                if self.demand_checkpoint(at, peer, reaches) {
                    self.offer_newest(at, peer);
                }
            }
            CheckpointMessage::Pull { part, offset, bytes } => self.on_pull(at, peer, part, offset, bytes),
            CheckpointMessage::Chunk { part, offset, bytes } => self.on_chunk(at, peer, part, offset, bytes),
        }
    }

    fn on_pull(&mut self, at: GroupIdx, peer: usize, part: Part, offset: u64, bytes: u32) {
        let group = &self.groups[at];
        let has = group.checkpoints.kept.iter().any(|kept| (kept.slot().0, kept.id) == (part.slot, part.id));
        if !has {
            return self.offer_newest(at, peer);
        }
        let uid = group.names.uid;
        self.note_served(at, peer, Slot(part.slot));
        // Ignore duplicates: the peer retries even while the store is still verifying a large file.
        let (transfers, read) = (&mut self.checkpoints.transfers, (peer, at, part, offset));
        let is_new = bytes > 0 && !transfers.reads.values().any(|under_way| *under_way == read);
        if is_new && transfers.reads.len() < READS_MAX {
            let request = transfers.next_read;
            transfers.next_read += 1;
            transfers.reads.insert(request, read);
            self.checkpoints.ops.push(StoreOp::Read { request, uid, slot: part.slot, offset, bytes });
        }
    }

    pub(super) fn on_checkpoint_read(&mut self, request: u64, result: Result<Vec<u8>, FormatError>) {
        let Some((peer, at, part, offset)) = self.checkpoints.transfers.reads.remove(&request) else { return };
        match result {
            Ok(bytes) if bytes.is_empty() => {}
            Ok(bytes) => {
                self.send_checkpoint(at, peer, &CheckpointMessage::Chunk { part, offset, bytes });
            }
            Err(error) => self.replace_checkpoint(at, Slot(part.slot), &error),
        }
    }

    // ---- fetching a checkpoint ----

    fn on_offer(&mut self, at: GroupIdx, peer: usize, offer: Kept) {
        let now_ns = self.now_ns;
        let group = &mut self.groups[at];
        let behind = group.replica.can_install(offer.slot());
        let lacks = group.checkpoints.lacks && offer.index() + 1 >= group.first_index();
        if !behind && !lacks {
            return;
        }
        // Installing discards the log up to the offer, so applied entries count only if they survive a restart without
        // the log.
        let durable = group.restored_index();
        let needs =
            group.machine_next <= offer.index() || durable < offer.index() && !is_any(AnyBug::AppliedCountsAsDurable);
        if !group.checkpoints.taken || !needs {
            // The state machine takes no checkpoints or already has these entries: install only the apply state.
            return self.install(at, peer, offer.state);
        }
        if group.checkpoints.away || group.checkpoints.restore.is_some() {
            return;
        }
        let part = Part { uid: group.names.uid, slot: offer.slot().0, id: offer.id };
        if let Some(fetch) = &mut group.checkpoints.fetch {
            let silent = now_ns > fetch.heard_ns + SILENT_NS && !fetch.finishing;
            let same = (fetch.part, fetch.offer.bytes) == (part, offer.bytes);
            if silent && same && fetch.peer != peer {
                // Resume from another peer that has the same checkpoint.
                mark(Mark::FetchGoesOnElsewhere);
                (fetch.peer, fetch.asked, fetch.heard_ns, fetch.tries) = (peer, fetch.appended, now_ns, 0);
            } else if silent && fetch.tries >= TRIES_MAX {
                mark(Mark::FetchGivenUp);
                let silent_peer = fetch.peer;
                group.checkpoints.fetch = None;
                if silent_peer == peer {
                    // This peer makes offers but sends no data: wait for the next offer.
                    return;
                }
            } else {
                return;
            }
        }
        if group.checkpoints.fetch.is_none() {
            mark(Mark::FetchBegins);
            tracing::info!(
                group = group.names.id,
                from = self.peers[peer].node,
                slot = part.slot,
                bytes = offer.bytes,
                "the log no longer has what is missing here: a checkpoint is fetched"
            );
            group.checkpoints.fetch = Some(Box::new(Fetch {
                peer,
                offer,
                part,
                begun: false,
                asked: 0,
                appended: 0,
                stored: 0,
                finishing: false,
                heard_ns: now_ns,
                tries: 0,
                again_ns: now_ns + SILENT_NS,
            }));
            if !self.checkpoints.transfers.fetching.contains(&at) {
                self.checkpoints.transfers.fetching.push(at);
            }
            self.checkpoints.ops.push(StoreOp::Begin { group: at, part });
        }
        self.pull(at);
    }

    fn fetch_of(&mut self, at: GroupIdx, part: Part) -> Option<&mut Fetch> {
        self.groups[at].checkpoints.fetch.as_deref_mut().filter(|fetch| fetch.part == part)
    }

    pub(super) fn on_fetch_begun(&mut self, at: GroupIdx, part: Part, result: Result<u64, String>) {
        let now_ns = self.now_ns;
        let Some(fetch) = self.fetch_of(at, part) else { return };
        match result {
            Ok(there) => {
                if there > 0 {
                    mark(Mark::FetchResumed);
                }
                fetch.begun = true;
                fetch.heard_ns = now_ns;
                (fetch.asked, fetch.appended, fetch.stored) = (there, there, there);
                self.finish_or_pull(at);
            }
            Err(reason) => self.fetch_failed(at, &reason),
        }
    }

    fn fetch_failed(&mut self, at: GroupIdx, reason: &str) {
        mark(Mark::FetchFailed);
        let group = &mut self.groups[at];
        if let Some(fetch) = group.checkpoints.fetch.take() {
            let (group, from) = (group.names.id, self.peers[fetch.peer].node);
            tracing::error!(
                group,
                from,
                slot = fetch.part.slot,
                reason,
                "a checkpoint is refused: it is fetched again"
            );
        }
    }

    /// Requests chunks, up to the in-flight limit and the rate limit.
    fn pull(&mut self, at: GroupIdx) {
        let (now_ns, policy) = (self.now_ns, self.checkpoints.policy);
        loop {
            let transfers = &mut self.checkpoints.transfers;
            let Some(fetch) = &mut self.groups[at].checkpoints.fetch else { return };
            let (part, offset, peer) = (fetch.part, fetch.asked, fetch.peer);
            let bytes = u64::from(policy.pull_bytes).min(fetch.offer.bytes.saturating_sub(offset));
            let in_flight = offset - fetch.stored;
            if !fetch.begun
                || bytes == 0
                || in_flight >= PULLS_MAX * u64::from(policy.pull_bytes)
                || !transfers.rate.is_free(now_ns)
            {
                return;
            }
            transfers.rate.take(bytes, now_ns);
            fetch.asked += bytes;
            let message = CheckpointMessage::Pull { part, offset, bytes: bytes as u32 };
            if !self.send_checkpoint(at, peer, &message) {
                return;
            }
        }
    }

    fn on_chunk(&mut self, at: GroupIdx, peer: usize, part: Part, offset: u64, bytes: Vec<u8>) {
        let now_ns = self.now_ns;
        let Some(fetch) = self.fetch_of(at, part) else { return };
        let end = offset.saturating_add(bytes.len() as u64);
        if !fetch.begun || fetch.peer != peer || offset != fetch.appended || end > fetch.asked {
            return;
        }
        (fetch.appended, fetch.heard_ns, fetch.tries) = (end, now_ns, 0);
        self.checkpoints.ops.push(StoreOp::Append { group: at, part, offset, bytes });
    }

    pub(super) fn on_fetch_appended(&mut self, at: GroupIdx, part: Part, result: Result<u64, String>) {
        let Some(fetch) = self.fetch_of(at, part) else { return };
        match result {
            Ok(stored) => {
                fetch.stored = stored;
                self.finish_or_pull(at);
            }
            Err(reason) => self.fetch_failed(at, &reason),
        }
    }

    fn finish_or_pull(&mut self, at: GroupIdx) {
        let Some(fetch) = &mut self.groups[at].checkpoints.fetch else { return };
        let part = fetch.part;
        if fetch.stored >= fetch.offer.bytes && !fetch.finishing {
            fetch.finishing = true;
            self.checkpoints.ops.push(StoreOp::Finish { group: at, part });
        } else {
            self.pull(at);
        }
    }

    pub(super) fn on_fetch_finished(&mut self, at: GroupIdx, part: Part, result: Result<Kept, String>) {
        if self.fetch_of(at, part).is_none() {
            return;
        }
        match result {
            Ok(kept) => {
                mark(Mark::FetchFinished);
                self.groups[at].checkpoints.fetch = None;
                self.take_over(at, kept);
            }
            Err(reason) => self.fetch_failed(at, &reason),
        }
    }

    /// Installs a complete, durable checkpoint from a peer: records it in the WAL, then restores the state machine.
    fn take_over(&mut self, at: GroupIdx, kept: Kept) {
        self.keep_checkpoint(at, kept);
        let group = &mut self.groups[at];
        // Always restore from the newest checkpoint, which may be one fetched just before a crash.
        let Some(newest) = group.checkpoints.newest() else { return };
        let (state, index) = (newest.state.clone(), newest.index());
        let installs = group.replica.can_install(state.slot);
        // The state machine may have caught up from the log in the meantime.
        let needed = group.machine_next <= index;
        if installs {
            if !needed {
                return self.install_state(at, state);
            }
            self.install_state(at, state);
        }
        if needed {
            let group = &mut self.groups[at];
            group.checkpoints.restore = Some(group.appended);
            self.restore_machines(at);
        }
    }

    /// At startup: installs checkpoints that were completed before a crash but not yet recorded in the WAL.
    pub(super) fn take_over_own(&mut self) {
        for at in self.groups.indexes() {
            let group = &self.groups[at];
            if let Some(kept) = group.checkpoints.newest()
                && group.machine_next > kept.index()
                && group.replica.can_install(kept.slot())
            {
                mark(Mark::CheckpointBeforeLog);
                let state = kept.state.clone();
                self.install_state(at, state);
            }
        }
    }

    /// Sends the state machine to the store to be restored, once the checkpoint's WAL record is durable.
    pub(super) fn restore_machines(&mut self, at: GroupIdx) {
        let group = &mut self.groups[at];
        let is_durable = |seq| group.durable >= seq || is(Bug::CheckpointsAreInstalledEarly);
        if group.checkpoints.restore.is_some_and(is_durable)
            && !group.is_machine_busy()
            && let Some(machine) = group.machine.take()
        {
            let of = &mut group.checkpoints;
            of.restore = None;
            of.away = true;
            let (uid, slot) = (group.names.uid, of.slot().0);
            self.checkpoints.ops.push(StoreOp::Restore { group: at, uid, slot, machine });
            self.cancel_queued_checkpoint(at);
        }
    }

    pub(super) fn on_restored(&mut self, at: GroupIdx, machine: Box<dyn StateMachine>, result: Result<u64, String>) {
        let group = &mut self.groups[at];
        group.checkpoints.away = false;
        group.machine = Some(machine);
        match result {
            Ok(index) => {
                mark(Mark::MachineRestored);
                (group.machine_next, group.fed_from) = (index + 1, index + 1);
                group.checkpoints.lacks = false;
                tracing::info!(group = group.names.id, index, "the state machine is restored from a checkpoint");
                let group = group.names.id;
                self.require_formats_of_state(at);
                self.note_machine_progress(at);
                self.tell_event(Event::CheckpointInstalled { group, index });
                self.feed_machine(at);
            }
            Err(reason) => {
                self.fatal = Some(format!(
                    "the state machine of group {} cannot be restored from a checkpoint: {reason}",
                    group.names.id
                ));
            }
        }
    }

    /// Retries stalled fetches and requests missing checkpoints. Called on ticks.
    pub(super) fn tick_transfers(&mut self) {
        let now_ns = self.now_ns;
        let mut fetching = std::mem::take(&mut self.checkpoints.transfers.fetching);
        fetching.retain(|at| {
            let group = &mut self.groups[*at];
            let chosen = group.replica.log().chosen();
            let lacks = group.checkpoints.lacks;
            let Some(fetch) = &mut group.checkpoints.fetch else { return false };
            if fetch.part.slot <= chosen.0 && !lacks && !fetch.finishing {
                // The replica has caught up from the log in the meantime.
                mark(Mark::FetchNotNeeded);
                group.checkpoints.fetch = None;
                return false;
            }
            let (part, end, peer) = (fetch.part, fetch.offer.bytes, fetch.peer);
            let busy = !fetch.begun || fetch.finishing || fetch.stored != fetch.appended;
            if busy && now_ns >= fetch.again_ns {
                // The local store is busy. A keepalive makes the peer retain the checkpoint and the log after it.
                (fetch.again_ns, fetch.heard_ns) = (now_ns + SILENT_NS, now_ns);
                self.send_checkpoint(*at, peer, &CheckpointMessage::Pull { part, offset: end, bytes: 0 });
            } else if !busy && now_ns > fetch.heard_ns + SILENT_NS && now_ns >= fetch.again_ns {
                fetch.again_ns = now_ns + SILENT_NS;
                fetch.tries += 1;
                fetch.asked = fetch.appended;
                if fetch.tries < TRIES_MAX {
                    mark(Mark::FetchAsksAgain);
                    fetch.heard_ns = now_ns;
                }
            }
            self.pull(*at);
            true
        });
        self.checkpoints.transfers.fetching.append(&mut fetching);
        if now_ns >= self.checkpoints.transfers.want_ns && !self.peers.is_empty() {
            self.checkpoints.transfers.want_ns = self.next_sweep_ns(WANT_NS);
            let node = self.checkpoints.transfers.want_node % self.nodes.len();
            self.checkpoints.transfers.want_node = node + 1;
            for at in self.groups.indexes() {
                if self.groups[at].checkpoints.lacks
                    && let Some(peer) = self.counterpart(at, node).filter(|peer| self.shares(at, *peer))
                {
                    let index = self.groups[at].first_index() - 1;
                    self.send_checkpoint(at, peer, &CheckpointMessage::Want { index });
                }
            }
        }
    }

    /// In-flight checkpoint reads for peers, for the simulator's bounds check.
    #[cfg(feature = "simulation")]
    pub(super) fn transfers_under_way(&self) -> usize {
        self.checkpoints.transfers.reads.len()
    }
}

/// The limit on in-flight checkpoint reads for peers.
#[cfg(feature = "simulation")]
pub(super) const TRANSFER_READS_MAX: usize = READS_MAX;
