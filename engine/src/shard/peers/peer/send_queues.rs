//! The records that wait to be packed into wire frames for one peer.
//!
//! Invariants:
//! - Bulk records keep their order.
//! - `bulk_bytes` is the total length of `bulk`.

use synod_transport::frame::{FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, FrameHeader, append_frame_with, padded_len};
use synod_transport::outbox::Chunk;

use super::{FrameRef, RecordChunk};
use crate::codec::wire::{ACKS, Ack, RECORDS};

/// Above this length, queued control records or acknowledgements are packed without waiting for the end of the turn.
const PACK_EARLY_BYTES: usize = FRAME_BODY_BYTES_MAX as usize / 4;

/// One queue for each kind of wire frame, so that the records of an event loop turn share few frames.
#[derive(Debug, Default)]
pub(super) struct SendQueues {
    control: Vec<u8>,
    acks: Vec<u8>,
    bulk: Vec<RecordChunk>,
    bulk_bytes: usize,
}

impl SendQueues {
    #[inline(always)]
    pub(super) fn is_empty(&self) -> bool {
        self.control.is_empty() && self.acks.is_empty() && self.bulk.is_empty()
    }

    #[cfg(feature = "simulation")]
    pub(super) fn bytes(&self) -> usize {
        self.control.len() + self.acks.len() + self.bulk_bytes
    }

    pub(super) fn clear(&mut self) {
        self.control.clear();
        self.acks.clear();
        self.bulk.clear();
        self.bulk_bytes = 0;
    }

    #[inline(always)]
    pub(super) fn push_control(&mut self, append: impl FnOnce(&mut Vec<u8>)) {
        append(&mut self.control);
    }

    #[inline(always)]
    pub(super) fn must_pack_control(&self) -> bool {
        self.control.len() > PACK_EARLY_BYTES
    }

    /// Packs the control records, if there are any, into a wire frame.
    #[inline(always)]
    pub(super) fn pack_control(&mut self) -> Option<Vec<u8>> {
        if self.control.is_empty() {
            return None;
        }
        let header = records_frame_header(self.control.len());
        let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + self.control.len());
        frame.extend_from_slice(&header);
        frame.append(&mut self.control);
        Some(frame)
    }

    #[inline(always)]
    pub(super) fn push_ack(&mut self, ack: &Ack) {
        ack.append(&mut self.acks);
    }

    #[inline(always)]
    pub(super) fn must_pack_acks(&self) -> bool {
        self.acks.len() > PACK_EARLY_BYTES
    }

    /// Packs the acknowledgements, if there are any, into a wire frame. They depend on this shard's WAL up to frame
    /// `log_end`.
    #[inline(always)]
    pub(super) fn pack_acks(&mut self, log_end: u64) -> Option<Vec<u8>> {
        if self.acks.is_empty() {
            return None;
        }
        let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + padded_len(size_of_val(&log_end) + self.acks.len()));
        append_frame_with(&mut frame, ACKS, 0, |body| {
            body.extend_from_slice(&log_end.to_le_bytes());
            body.append(&mut self.acks);
        });
        Some(frame)
    }

    #[inline(always)]
    pub(super) fn push_bulk(&mut self, chunk: RecordChunk) {
        self.bulk_bytes += chunk.len();
        let is_merged = self.bulk.last_mut().is_some_and(|last| last.extend(&chunk));
        if !is_merged {
            self.bulk.push(chunk);
        }
    }

    /// Whether `chunk` does not fit into one wire frame with the queued bulk records.
    #[inline(always)]
    pub(super) fn must_pack_bulk_before(&self, chunk: &RecordChunk) -> bool {
        self.bulk_bytes + chunk.len() > FRAME_BODY_BYTES_MAX as usize
    }

    #[inline(always)]
    pub(super) fn has_bulk(&self) -> bool {
        debug_assert_eq!(self.bulk_bytes, self.bulk.iter().map(RecordChunk::len).sum::<usize>());
        !self.bulk.is_empty()
    }

    /// Packs the bulk records into the chunks of one wire frame. If the outbox `has_backlog`, records that are a small
    /// part of their WAL frame are copied: they would keep the whole WAL frame in memory for as long as the peer hangs.
    #[inline(always)]
    pub(super) fn pack_bulk(&mut self, has_backlog: bool) -> impl Iterator<Item = Chunk<FrameRef>> {
        let header = Chunk::Header(records_frame_header(self.bulk_bytes));
        self.bulk_bytes = 0;
        let detach =
            move |chunk: RecordChunk| if has_backlog && chunk.is_sliver() { chunk.into_owned() } else { chunk };
        let body = self.bulk.drain(..).map(detach).map(|chunk| match chunk {
            RecordChunk::Shared(frame, start, end) => Chunk::Shared { bytes: FrameRef(frame), start, end },
            RecordChunk::Owned(bytes) => Chunk::Owned(bytes),
        });
        std::iter::once(header).chain(body)
    }
}

/// The header of a wire frame of records, which carry their own checksums.
fn records_frame_header(body_len: usize) -> [u8; FRAME_HEADER_BYTES] {
    FrameHeader::of_self_checked(RECORDS, 0, body_len).encode()
}
