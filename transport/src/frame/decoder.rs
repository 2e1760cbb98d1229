//! Splits a byte stream into wire frames.
//!
//! Invariants:
//! - `0 <= start <= end <= capacity`; `start..end` is received but not yet returned. `start` is a frame boundary at a
//!   multiple of 16 from the aligned base, so every body is aligned to 16.
//! - The buffer grows only for a validated header, and never beyond that frame plus [`SPACE_BYTES_MIN`].
//! - Nothing is decoded after an error, because the next frame boundary is unknown.

use super::{FRAME_ALIGN, FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, FrameError, FrameHeader};

/// The buffer's default size, in bytes.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;
/// The minimum space offered to a read, in bytes.
pub(crate) const SPACE_BYTES_MIN: usize = 16 << 10;
/// An enlarged buffer shrinks after this many reads that did not need it.
const SHRINK_AFTER_READS: u32 = 64;

const _: () = assert!(SPACE_BYTES_MIN + FRAME_HEADER_BYTES <= BUFFER_BYTES);

/// One received frame. The body is aligned to 16 bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Frame<'a> {
    /// The frame's validated header.
    pub header: FrameHeader,
    /// The frame's body, checked against the header's checksum unless it carries its own.
    pub body: &'a [u8],
}

/// The receiving end of one connection: owns the read buffer and yields frames in order.
///
/// Read into [`space`](Self::space), call [`filled`](Self::filled), then call [`next`](Self::next) until it returns
/// `None`.
pub struct Decoder {
    buffer: Buffer,
    start: usize,
    end: usize,
    body_bytes_max: u32,
    state: State,
    reads_small: u32,
}

#[derive(Clone, Copy)]
enum State {
    /// `start..end` is shorter than a header.
    WantsHeader,
    /// A valid header is at `start`, and its body is incomplete.
    WantsBody(FrameHeader),
    /// Unparsed bytes have arrived.
    Unread,
    Failed(FrameError),
}

/// A validated frame whose body is still in the buffer.
struct TakenFrame {
    header: FrameHeader,
    /// The offset of the body in the buffer.
    body_at: usize,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Decoder {
    /// A decoder for bodies of at most [`FRAME_BODY_BYTES_MAX`].
    #[must_use]
    pub fn new() -> Self {
        Self::with_body_bytes_max(FRAME_BODY_BYTES_MAX)
    }

    /// A decoder for bodies of at most `body_bytes_max` bytes; never more than [`FRAME_BODY_BYTES_MAX`].
    #[must_use]
    pub fn with_body_bytes_max(body_bytes_max: u32) -> Self {
        Self {
            buffer: Buffer::new(BUFFER_BYTES),
            start: 0,
            end: 0,
            body_bytes_max: body_bytes_max.min(FRAME_BODY_BYTES_MAX),
            state: State::WantsHeader,
            reads_small: 0,
        }
    }

    /// The buffer for the next read: at least 16 KiB.
    ///
    /// # Panics
    /// If [`next`](Self::next) has not returned `None` since the last read: unread frames could grow without limit.
    pub fn space(&mut self) -> &mut [u8] {
        let frame_bytes = match self.state {
            State::Unread => panic!("call next() until it returns None before reading more"),
            State::WantsHeader => FRAME_HEADER_BYTES,
            State::WantsBody(header) => header.frame_bytes(),
            State::Failed(_) => {
                // Decoding has failed permanently. Discard the bytes, so that further reads cannot fill memory.
                self.start = 0;
                self.end = 0;
                FRAME_HEADER_BYTES
            }
        };
        let capacity_wanted = (frame_bytes + SPACE_BYTES_MIN).max(BUFFER_BYTES);
        if self.buffer.capacity() < capacity_wanted {
            self.rebase(capacity_wanted);
        } else if self.count_read_toward_shrink(capacity_wanted) {
            self.rebase(BUFFER_BYTES);
        } else if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.buffer.capacity() < self.start + frame_bytes
            || self.buffer.capacity() < self.end + SPACE_BYTES_MIN
        {
            self.buffer.bytes_mut().copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        let space = &mut self.buffer.bytes_mut()[self.end..];
        assert!(SPACE_BYTES_MIN <= space.len());
        space
    }

    /// Copies in as many of `bytes` as fit. Returns their number: at least one, unless `bytes` is empty.
    ///
    /// # Panics
    /// As [`space`](Self::space).
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        let space = self.space();
        let taken = space.len().min(bytes.len());
        space[..taken].copy_from_slice(&bytes[..taken]);
        self.filled(taken);
        taken
    }

    /// Reports that the first `n` bytes of the last [`space`](Self::space) were filled.
    ///
    /// # Panics
    /// When that is more than the space had.
    pub fn filled(&mut self, n: usize) {
        assert!(n <= self.buffer.capacity() - self.end, "{n} bytes do not fit into the space that was given");
        self.end += n;
        if n > 0 && !matches!(self.state, State::Failed(_)) {
            self.state = State::Unread;
        }
    }

    /// The next whole frame, or `None` when more must be read first.
    ///
    /// # Errors
    /// If the bytes are not a valid frame: close the connection. Every later call returns the same error.
    #[expect(clippy::should_implement_trait, reason = "frames borrow the buffer, so this cannot be an iterator")]
    pub fn next(&mut self) -> Result<Option<Frame<'_>>, FrameError> {
        match self.take_frame() {
            Ok(None) => Ok(None),
            Ok(Some(TakenFrame { header, body_at })) => {
                let body = &self.buffer.bytes()[body_at..body_at + header.body_len as usize];
                Ok(Some(Frame { header, body }))
            }
            Err(error) => {
                self.state = State::Failed(error);
                Err(error)
            }
        }
    }

    /// Current size of the buffer, in bytes.
    #[must_use]
    pub fn buffer_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// The buffer size that [`space`](Self::space) needs for the incomplete frame, if the default size is too small.
    #[must_use]
    #[inline]
    pub fn long_buffer_bytes(&self) -> Option<usize> {
        let State::WantsBody(header) = self.state else { return None };
        let bytes = header.frame_bytes() + SPACE_BYTES_MIN;
        if bytes > BUFFER_BYTES { Some(bytes) } else { None }
    }

    /// Shrinks an enlarged buffer now, as far as the received bytes allow.
    pub fn shrink(&mut self) {
        let capacity = (self.end - self.start + SPACE_BYTES_MIN).max(BUFFER_BYTES);
        if capacity < self.buffer.capacity() {
            self.rebase(capacity);
        }
    }

    /// Consumes the next frame, if it is whole.
    fn take_frame(&mut self) -> Result<Option<TakenFrame>, FrameError> {
        if let State::Failed(error) = self.state {
            return Err(error);
        }
        let received = &self.buffer.bytes()[self.start..self.end];
        if received.len() < FRAME_HEADER_BYTES {
            self.state = State::WantsHeader;
            return Ok(None);
        }
        let header = FrameHeader::decode(received)?;
        header.check_len(self.body_bytes_max)?;
        let Some(frame) = received.get(..header.frame_bytes()) else {
            self.state = State::WantsBody(header);
            return Ok(None);
        };
        header.check_body(&frame[FRAME_HEADER_BYTES..])?;
        let body_at = self.start + FRAME_HEADER_BYTES;
        self.start += header.frame_bytes();
        self.state = State::Unread;
        assert!(self.start <= self.end);
        Ok(Some(TakenFrame { header, body_at }))
    }

    /// Returns whether to shrink an enlarged buffer now. This is delayed, because long frames tend to come in bursts.
    fn count_read_toward_shrink(&mut self, capacity_wanted: usize) -> bool {
        if self.buffer.capacity() == BUFFER_BYTES || BUFFER_BYTES < capacity_wanted {
            self.reads_small = 0;
            return false;
        }
        self.reads_small += 1;
        SHRINK_AFTER_READS <= self.reads_small && self.end - self.start <= BUFFER_BYTES - SPACE_BYTES_MIN
    }

    /// Moves the received bytes to the base of a buffer of `capacity` bytes.
    fn rebase(&mut self, capacity: usize) {
        let received = self.start..self.end;
        assert!(received.len() + SPACE_BYTES_MIN <= capacity);
        let mut buffer = Buffer::new(capacity);
        buffer.bytes_mut()[..received.len()].copy_from_slice(&self.buffer.bytes()[received.clone()]);
        self.start = 0;
        self.end = received.len();
        self.buffer = buffer;
        self.reads_small = 0;
    }
}

/// Zeroed bytes whose base is a multiple of 16, without unsafe code: up to 15 bytes before the base are wasted.
struct Buffer {
    bytes: Vec<u8>,
    base: usize,
    capacity: usize,
}

impl Buffer {
    fn new(capacity: usize) -> Self {
        // Zeroed by the allocator: if a long frame never comes, its pages are never touched.
        let bytes = vec![0; capacity + FRAME_ALIGN];
        let base = bytes.as_ptr().align_offset(FRAME_ALIGN);
        assert!(base < FRAME_ALIGN);
        Self { bytes, base, capacity }
    }

    fn capacity(&self) -> usize {
        self.capacity
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[self.base..self.base + self.capacity]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.base..self.base + self.capacity]
    }
}

#[cfg(test)]
mod tests;
