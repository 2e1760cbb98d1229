//! Serves a lagging peer: chosen values from memory or the WAL, else a checkpoint or the apply state.

use synod_core::{Body, Slot, Value};
use synod_wal::ops::DiskError;

use super::CatchUp;
use super::checkpoints::retain_for_peer;
use super::fetch::{ChunkRead, TRANSFER_READS_MAX, send_checkpoint};
use crate::checkpoint::format::FormatError;
use crate::checkpoint::{CheckpointInfo, FetchId, StoreOp};
use crate::codec::checkpoints::CheckpointMessage;
use crate::codec::persist::base_of;
use crate::codec::wire::{self, record_slot, value_with};
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::peers::peer::RecordChunk;
use crate::shard::storage::copies::send_holdings;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::records::{split_record, split_value_record};
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::{Payload, PayloadLocation};
use crate::state::peer_idx::PeerIdx;

/// A peer's request for a chunk of a checkpoint.
pub(super) struct Pull {
    pub(super) part: FetchId,
    pub(super) offset: u64,
    pub(super) bytes: u32,
}

fn value_bytes(body: &Body<Payload>) -> usize {
    match body {
        Body::Batch(payload) => payload.header().bytes as usize,
        Body::Noop | Body::EpochStart | Body::Configuration(_) => 0,
    }
}

impl CatchUp {
    /// Handles a peer's request for a chunk of a checkpoint. A request for no bytes is a keepalive.
    pub(super) fn on_pull(
        &mut self,
        idx: GroupIdx,
        peer: PeerIdx,
        Pull { part, offset, bytes }: Pull,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        let group = &mut groups[idx];
        let is_retained =
            group.checkpoints.retained.iter().any(|kept| kept.slot().0 == part.slot && kept.id == part.id);
        if !is_retained {
            return offer_newest(group, peer, cx, peers);
        }
        let uid = group.ids.uid;
        retain_for_peer(group, peer, Slot(part.slot), cx);
        // Ignore duplicates: the peer retries even while the store is still verifying a large file.
        let transfers = &mut self.checkpoints.transfers;
        let read = ChunkRead { peer, idx, part, offset };
        let is_new = bytes > 0 && !transfers.reads.values().any(|in_flight| *in_flight == read);
        if is_new && transfers.reads.len() < TRANSFER_READS_MAX {
            let request = transfers.next_read;
            transfers.next_read += 1;
            transfers.reads.insert(request, read);
            self.checkpoints.ops.push(StoreOp::Read { request, uid, slot: part.slot, offset, bytes });
        }
    }

    pub(super) fn on_checkpoint_read(
        &mut self,
        request: u64,
        result: Result<Vec<u8>, FormatError>,
        cx: &Context,
        groups: &mut Groups,
        peers: &mut Peers,
    ) {
        let Some(ChunkRead { peer, idx, part, offset }) = self.checkpoints.transfers.reads.remove(&request) else {
            return;
        };
        match result {
            Ok(bytes) if bytes.is_empty() => {}
            Ok(bytes) => {
                send_checkpoint(&groups[idx], peer, &CheckpointMessage::Chunk { part, offset, bytes }, peers);
            }
            Err(error) => self.replace_checkpoint(idx, Slot(part.slot), &error, cx, groups),
        }
    }
}

pub(super) fn offer_newest(group: &mut Group, peer: PeerIdx, cx: &Context, peers: &mut Peers) {
    if let Some(kept) = group.checkpoints.newest() {
        offer_checkpoint(group, peer, kept.clone(), cx, peers);
    }
}

pub(super) fn offer_checkpoint(
    group: &mut Group,
    peer: PeerIdx,
    kept: CheckpointInfo,
    cx: &Context,
    peers: &mut Peers,
) {
    mark(Mark::CheckpointOffered);
    if group.checkpoints.served_to(peer, cx.now_ns).is_none() {
        // Retain the checkpoint until the peer requests it.
        retain_for_peer(group, peer, kept.slot(), cx);
    }
    send_checkpoint(group, peer, &CheckpointMessage::Offer(kept), peers);
}

/// Sends a peer the apply state that replaces a group's trimmed slots. If the group retains entries, this is the
/// state at the start of the log, so that the peer can fetch the retained slots. Otherwise it is the newest state.
pub(super) fn send_state(group: &Group, peer: PeerIdx, peers: &mut Peers, wal: &mut Wal) {
    if group.role.retains_entries() && !peers.replica_of(group, peer).is_witness() {
        send_state_from(group, group.retention.reclaimed_to, peer, peers, wal);
    } else {
        send_newest_state(group, peer, peers);
    }
}

/// Sends the first known state from a slot on. The floor precedes it, by which the peer tells trimmed entries from a hole.
pub(crate) fn send_state_from(group: &Group, slot: Slot, peer: PeerIdx, peers: &mut Peers, wal: &mut Wal) {
    send_holdings(group, peer, peers);
    match group.retention.first_durable_anchor(slot, wal.writer().durable_through()) {
        Some(anchor) => {
            wal.read_disk(vec![anchor.location], ReadPurpose::BaseState { group: group.idx, peer, or_newest: true })
        }
        None => send_newest_state(group, peer, peers),
    }
}

/// Completes [`send_state`] with the record read from the WAL.
pub(crate) fn on_base_state_read(
    group: &Group,
    peer: PeerIdx,
    or_newest: bool,
    result: Vec<Result<Vec<u8>, DiskError>>,
    peers: &mut Peers,
) {
    let record = result.into_iter().next().and_then(Result::ok);
    let state = record.as_deref().and_then(split_record).and_then(|(header, body)| base_of(&header, body));
    match state {
        Some((state, is_complete)) if is_complete => push_state(group, peer, &state, peers),
        _ if or_newest => send_newest_state(group, peer, peers),
        _ => {}
    }
}

fn send_newest_state(group: &Group, peer: PeerIdx, peers: &mut Peers) {
    push_state(group, peer, &group.apply.at_entry_boundary(), peers);
}

fn push_state(group: &Group, peer: PeerIdx, state: &ApplyState, peers: &mut Peers) {
    let mut record = Vec::new();
    wire::append_state(&mut record, group.ids.uid, state);
    peers[peer].push_bulk(RecordChunk::Owned(record));
}

/// Sends a peer the chosen values read from the WAL, and then the `cached` ones. Stops at an unreadable value.
pub(crate) fn on_learn_read(
    group: &Group,
    peer: PeerIdx,
    result: Vec<Result<Vec<u8>, DiskError>>,
    cached: Vec<(Slot, Value<Payload>)>,
    peers: &mut Peers,
) {
    let uid = group.ids.uid;
    let mut values = Vec::new();
    let count = result.len();
    for record in result {
        let record = match record {
            Ok(record) => record,
            Err(error) => {
                tracing::error!(%error, "cannot read a chosen value from the WAL");
                break;
            }
        };
        let Some((header, body)) = split_value_record(&record).filter(|(header, _)| header.uid == uid) else { break };
        let Ok(value) = value_with(&header, body, PayloadLocation::Owned(body.into())) else { break };
        values.push((record_slot(&header), value));
    }
    if values.len() == count {
        values.extend(cached);
    }
    send_learned(group, peer, &values, peers);
}

/// The chosen values in memory from slot `from` on: as many as fit `bytes_max`, but at least one if there is any.
///
/// # Panics
/// If `from` is not above the floor of the log in memory.
pub(super) fn cached_values(group: &Group, from: Slot, bytes_max: usize) -> Vec<(Slot, Value<Payload>)> {
    let log = group.replica.log();
    // The log may hold accepted values above this slot. They may never be chosen, so they must not be served.
    let last = log.chosen();
    let mut bytes = 0;
    let mut values = Vec::new();
    for slot in (from.0..=last.0).map(Slot) {
        let value = &log.get(slot).expect("slots above the floor are in memory").value;
        bytes += value_bytes(&value.body);
        if bytes > bytes_max && slot != from {
            break;
        }
        values.push((slot, value.clone()));
    }
    values
}

/// Queues a catch-up response, which may span several wire frames.
pub(super) fn send_learned(group: &Group, peer: PeerIdx, values: &[(Slot, Value<Payload>)], peers: &mut Peers) {
    let Some((through, _)) = values.last() else { return };
    for (slot, value) in values {
        let value = peers.value_for_peer(group, peer, value);
        let mut record = Vec::new();
        wire::append_learned(&mut record, group.ids.uid, *slot, *through, group.replica.log().chosen(), &value);
        peers.send_records(peer, record);
    }
}
