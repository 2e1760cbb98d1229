//! A connection's two bounded send queues: control and bulk.
//!
//! Invariants:
//! - Frames are never interleaved: a partly sent bulk frame is finished first.
//! - At every other frame boundary, control has priority over bulk. Each queue is FIFO.
//! - Each queue has a byte limit; a push that does not fit is rejected whole.
//! - After [`Outbox::copy_pinned`], [`Outbox::advance`] removes exactly the copied bytes, even if frames were pushed in
//!   between.

use std::collections::VecDeque;
use std::io::IoSlice;

use crate::frame::{FRAME_ALIGN, FRAME_HEADER_BYTES};

/// The most slices in one vectored write.
pub const SLICES_MAX: usize = 64;
/// Small control frames are coalesced into buffers of at most this many bytes.
const CONTROL_MERGE_BYTES_MAX: usize = 64 << 10;

/// A piece of a wire frame in the bulk (low-priority) send queue.
#[derive(Clone, Debug)]
pub enum Chunk<S> {
    /// The frame's header.
    Header([u8; FRAME_HEADER_BYTES]),
    /// Bytes that only this frame needs.
    Owned(Vec<u8>),
    /// A range of a shared buffer: sent without a copy, then released.
    Shared {
        /// The shared buffer.
        bytes: S,
        /// First byte of the range.
        start: u32,
        /// End of the range, exclusive.
        end: u32,
    },
}

impl<S: AsRef<[u8]>> Chunk<S> {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Header(bytes) => bytes,
            Self::Owned(bytes) => bytes,
            Self::Shared { bytes, start, end } => &bytes.as_ref()[*start as usize..*end as usize],
        }
    }
}

/// The send queue is full. For the bulk queue this is backpressure; for the control queue, a stalled connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{queued_bytes} bytes wait to be sent, {frame_bytes} more exceed the limit of {bytes_max}: send first, or close the connection"
)]
pub struct Full {
    /// Bytes in the queue.
    pub queued_bytes: usize,
    /// Bytes of the rejected push.
    pub frame_bytes: usize,
    /// The queue's limit, in bytes.
    pub bytes_max: usize,
}

/// The send queues of one connection. `S` is a cheap handle to a shared buffer, for example an `Rc`.
///
/// In each iteration of the event loop: push, then call [`flush_with`](Self::flush_with) once.
#[derive(Debug)]
pub struct Outbox<S> {
    control: VecDeque<ControlPiece>,
    control_bytes: usize,
    /// The chunks of all bulk frames, none of them empty; the first is sent up to `bulk_front_sent`.
    bulk: VecDeque<Chunk<S>>,
    bulk_front_sent: usize,
    bulk_frames: VecDeque<BulkFrame>,
    bulk_bytes: usize,
    /// The first bulk frame is partly sent, or copied for a write in progress, so it goes next.
    bulk_begun: bool,
    /// An asynchronous write of a copy of the next bytes is in progress: see [`Outbox::copy_pinned`].
    pinned: bool,
    control_bytes_max: usize,
    bulk_bytes_max: usize,
    extra_bytes: usize,
    sent_bytes: usize,
}

/// One or more whole control frames, sent up to `sent`.
#[derive(Debug)]
struct ControlPiece {
    bytes: Vec<u8>,
    sent: usize,
}

impl ControlPiece {
    fn unsent(&self) -> &[u8] {
        &self.bytes[self.sent..]
    }
}

/// The unsent part of a bulk frame.
#[derive(Debug)]
struct BulkFrame {
    chunks: usize,
    bytes: usize,
}

/// The result of one vectored write, in bytes.
struct Progress {
    sent: usize,
    offered: usize,
}

impl<S: AsRef<[u8]> + Clone> Outbox<S> {
    /// An empty outbox, with a limit of `bytes_max` bytes per queue.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self::with_limits(bytes_max, bytes_max)
    }

    /// An empty outbox, with separate byte limits for the control queue and the bulk queue.
    #[must_use]
    pub fn with_limits(control_bytes_max: usize, bulk_bytes_max: usize) -> Self {
        Self {
            control: VecDeque::new(),
            control_bytes: 0,
            bulk: VecDeque::new(),
            bulk_front_sent: 0,
            bulk_frames: VecDeque::new(),
            bulk_bytes: 0,
            bulk_begun: false,
            pinned: false,
            control_bytes_max,
            bulk_bytes_max,
            extra_bytes: 0,
            sent_bytes: 0,
        }
    }

    /// Lets the bulk queue exceed its limit by `bytes`, until the next call or [`clear`](Self::clear). Lowering the
    /// allowance drops nothing.
    pub fn set_extra_bytes(&mut self, bytes: usize) {
        self.extra_bytes = bytes;
    }

    /// The allowance of [`set_extra_bytes`](Self::set_extra_bytes).
    #[must_use]
    pub fn extra_bytes(&self) -> usize {
        self.extra_bytes
    }

    /// The bytes sent since the last call.
    pub fn take_sent_bytes(&mut self) -> usize {
        std::mem::take(&mut self.sent_bytes)
    }

    /// Queues whole frames in the control queue, ahead of bulk frames. Consecutive small pushes are coalesced.
    ///
    /// # Errors
    /// [`Full`]: nothing was queued. The other end is not reading: close the connection.
    ///
    /// # Panics
    /// If the length is not that of whole frames.
    pub fn push_control(&mut self, frames: Vec<u8>) -> Result<(), Full> {
        assert_whole_frames(frames.len());
        check_room(self.control_bytes, frames.len(), self.control_bytes_max)?;
        self.control_bytes += frames.len();
        match self.control.back_mut() {
            // A partly sent piece is not extended, so that its sent bytes are freed soon.
            Some(last) if last.sent == 0 && last.bytes.len() + frames.len() <= CONTROL_MERGE_BYTES_MAX => {
                last.bytes.extend_from_slice(&frames);
            }
            _ => self.control.push_back(ControlPiece { bytes: frames, sent: 0 }),
        }
        Ok(())
    }

    /// Queues exactly one whole frame, given in chunks, in the bulk (low-priority) queue.
    ///
    /// # Errors
    /// [`Full`]: nothing was queued, and the parts are dropped. Check [`has_room`](Self::has_room) before building them.
    ///
    /// # Panics
    /// If a range is outside its buffer, or the total length is not that of a frame.
    pub fn push_bulk(&mut self, parts: impl IntoIterator<Item = Chunk<S>>) -> Result<(), Full> {
        let chunks_before = self.bulk.len();
        let mut bytes = 0;
        for part in parts {
            let len = part.as_slice().len();
            if len > 0 {
                bytes += len;
                self.bulk.push_back(part);
            }
        }
        assert_whole_frames(bytes);
        if let Err(full) = check_room(self.bulk_bytes, bytes, self.bulk_bytes_max + self.extra_bytes) {
            self.bulk.truncate(chunks_before);
            return Err(full);
        }
        self.bulk_bytes += bytes;
        let chunks = self.bulk.len() - chunks_before;
        self.bulk_frames.push_back(BulkFrame { chunks, bytes });
        Ok(())
    }

    /// Whether the bulk queue has room for a frame of `frame_bytes` bytes.
    #[must_use]
    pub fn has_room(&self, frame_bytes: usize) -> bool {
        check_room(self.bulk_bytes, frame_bytes, self.bulk_bytes_max + self.extra_bytes).is_ok()
    }

    /// Unsent bytes in both queues.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.control_bytes + self.bulk_bytes
    }

    /// Whether everything was sent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queued_bytes() == 0
    }

    /// Removes the next `n` bytes, which have been sent.
    ///
    /// # Panics
    /// When there are fewer.
    pub fn advance(&mut self, mut n: usize) {
        assert!(n <= self.queued_bytes(), "{n} bytes sent of {}", self.queued_bytes());
        self.pinned = false;
        self.sent_bytes = self.sent_bytes.saturating_add(n);
        // The bytes were sent in the order of `slices`: the rest of a begun bulk frame, control, then bulk.
        if self.bulk_begun {
            n -= self.advance_bulk_frame(n);
        }
        n -= self.advance_control(n);
        while n > 0 {
            n -= self.advance_bulk_frame(n);
        }
        assert!(self.control.is_empty() == (self.control_bytes == 0));
        assert!(self.bulk_frames.is_empty() == (self.bulk_bytes == 0));
    }

    /// Sends until the outbox is empty, or `send` reports a partial write, which means a full socket. `send` returns
    /// the bytes written. Returns whether everything was sent.
    ///
    /// # Errors
    /// If `send` fails. Bytes sent before that are removed.
    ///
    /// # Panics
    /// When [`advance`](Self::advance) has not been called yet for the bytes of [`copy_pinned`](Self::copy_pinned):
    /// they would be sent twice.
    pub fn flush_with<E>(&mut self, mut send: impl FnMut(&[IoSlice<'_>]) -> Result<usize, E>) -> Result<bool, E> {
        assert!(!self.pinned, "a pinned copy is being written: advance by what was written first");
        while !self.is_empty() {
            // Most flushes have a few slices, for which a large array would cost more to initialise than to fill.
            let Progress { sent, offered } = if self.control.len() + self.bulk.len() <= 4 {
                self.send_slices::<4, E>(&mut send)?
            } else {
                self.send_slices::<SLICES_MAX, E>(&mut send)?
            };
            assert!(sent <= offered, "{sent} bytes sent of {offered}");
            self.advance(sent);
            if sent < offered {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Offers at most `N` slices to `send`.
    fn send_slices<const N: usize, E>(
        &self,
        send: impl FnOnce(&[IoSlice<'_>]) -> Result<usize, E>,
    ) -> Result<Progress, E> {
        let mut slices = [IoSlice::new(&[]); N];
        let mut count = 0;
        let mut bytes = 0;
        for (place, slice) in slices.iter_mut().zip(self.slices()) {
            *place = IoSlice::new(slice);
            count += 1;
            bytes += slice.len();
        }
        Ok(Progress { sent: send(&slices[..count])?, offered: bytes })
    }

    /// Copies at most `bytes_max` of the next bytes, all from one queue, and pins them at the front. This is for an
    /// asynchronous write, during which the outbox cannot stay borrowed. Afterwards, [`advance`](Self::advance) by the
    /// bytes written, even 0, and send nothing else in between.
    #[must_use]
    pub fn copy_pinned(&mut self, bytes_max: usize) -> Vec<u8> {
        let mut out = Vec::new();
        if self.control.is_empty() {
            self.bulk_begun = !self.bulk_frames.is_empty();
        }
        if self.bulk_begun {
            copy_up_to(bytes_max, self.bulk_slices(0, self.begun_chunks()), &mut out);
        } else {
            copy_up_to(bytes_max, self.control_slices(), &mut out);
        }
        self.pinned = !out.is_empty();
        out
    }

    /// Drops everything queued. The connection must be closed: half a frame may be on the wire.
    pub fn clear(&mut self) {
        *self = Self::with_limits(self.control_bytes_max, self.bulk_bytes_max);
    }

    /// Everything queued, in sending order.
    fn slices(&self) -> impl Iterator<Item = &[u8]> {
        let begun = self.begun_chunks();
        let control = self.control.len();
        (0..control + self.bulk.len()).map(move |position| match position.checked_sub(begun) {
            None => self.bulk_slice(position),
            Some(piece) if piece < control => self.control[piece].unsent(),
            Some(_) => self.bulk_slice(position - control),
        })
    }

    fn control_slices(&self) -> impl Iterator<Item = &[u8]> {
        self.control.iter().map(ControlPiece::unsent)
    }

    fn bulk_slices(&self, from: usize, to: usize) -> impl Iterator<Item = &[u8]> {
        (from..to).map(|position| self.bulk_slice(position))
    }

    #[inline]
    fn bulk_slice(&self, position: usize) -> &[u8] {
        let sent = if position == 0 { self.bulk_front_sent } else { 0 };
        &self.bulk[position].as_slice()[sent..]
    }

    /// The number of chunks left of a partly sent bulk frame, which must go before any control frame.
    fn begun_chunks(&self) -> usize {
        if self.bulk_begun { self.bulk_frames.front().map_or(0, |frame| frame.chunks) } else { 0 }
    }

    /// Removes at most `n` bytes from the control queue; returns how many.
    fn advance_control(&mut self, n: usize) -> usize {
        let mut left = n;
        while left > 0
            && let Some(piece) = self.control.front_mut()
        {
            let taken = left.min(piece.bytes.len() - piece.sent);
            piece.sent += taken;
            left -= taken;
            if piece.sent == piece.bytes.len() {
                self.control.pop_front();
            }
        }
        self.control_bytes -= n - left;
        n - left
    }

    /// Removes at most `n` bytes of the first bulk frame; returns how many.
    fn advance_bulk_frame(&mut self, n: usize) -> usize {
        let frame = self.bulk_frames.front_mut().expect("bytes of bulk are queued, so a frame is");
        let taken = n.min(frame.bytes);
        frame.bytes -= taken;
        let mut left = taken;
        while left > 0 {
            let chunk = self.bulk.front().expect("a frame's bytes lie in its chunks");
            let chunk_left = chunk.as_slice().len() - self.bulk_front_sent;
            if left < chunk_left {
                self.bulk_front_sent += left;
                left = 0;
            } else {
                self.bulk.pop_front();
                self.bulk_front_sent = 0;
                frame.chunks -= 1;
                left -= chunk_left;
            }
        }
        self.bulk_bytes -= taken;
        self.bulk_begun = frame.bytes > 0;
        if !self.bulk_begun {
            assert!(frame.chunks == 0 && self.bulk_front_sent == 0);
            self.bulk_frames.pop_front();
        }
        taken
    }
}

/// Catches a sender's framing bug early: any sequence of wire frames has an aligned length.
fn assert_whole_frames(bytes: usize) {
    assert!(FRAME_HEADER_BYTES <= bytes && bytes.is_multiple_of(FRAME_ALIGN), "{bytes} bytes are not whole frames");
}

fn copy_up_to<'a>(bytes_max: usize, slices: impl Iterator<Item = &'a [u8]>, out: &mut Vec<u8>) {
    for slice in slices {
        let taken = slice.len().min(bytes_max - out.len());
        out.extend_from_slice(&slice[..taken]);
        if out.len() == bytes_max {
            return;
        }
    }
}

fn check_room(queued_bytes: usize, frame_bytes: usize, bytes_max: usize) -> Result<(), Full> {
    if frame_bytes <= bytes_max.saturating_sub(queued_bytes) {
        Ok(())
    } else {
        Err(Full { queued_bytes, frame_bytes, bytes_max })
    }
}

#[cfg(test)]
mod tests;
