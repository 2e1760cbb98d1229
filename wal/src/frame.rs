//! The WAL frame: one write batch. A 64-byte header, records, and zero padding to a whole page.
//!
//! Invariants:
//! - a frame is sealed once and is immutable afterwards; spans returned while it was built stay valid;
//! - the segment's generation seeds the header's CRC, so a stale frame in a recycled file never decodes;
//! - `durable_through < sequence`, checked when sealing and when decoding.

use std::{
    cell::{OnceCell, RefCell},
    mem::offset_of,
    rc::Rc,
};

use thiserror::Error;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::{
    PAGE_BYTES,
    buf::AlignedBuf,
    checksum::{crc32c, crc32c_append, crc32c_append_array},
    padding::{is_zero, round_up},
    record::{
        RECORD_ALIGN, RECORD_BODY_BYTES_MAX, RECORD_HEADER_BYTES, RecordError, RecordHeader, Records, body_crc,
        record_bytes, stored_header_crc,
    },
    segment::NUMBER_MAX,
};

pub use crate::buf::FRAME_BYTES_MAX;

/// The size of a WAL frame's header.
pub const FRAME_HEADER_BYTES: usize = 64;
/// The frame layout that this code writes and reads.
pub const FRAME_VERSION: u16 = 1;

/// "SYNF", read as little-endian.
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"SYNF");

const _: () = assert!(FRAME_HEADER_BYTES + record_bytes(RECORD_BODY_BYTES_MAX) <= FRAME_BYTES_MAX);
const _: () = assert!(FRAME_HEADER_BYTES.is_multiple_of(RECORD_ALIGN));

/// The header fields that the writer supplies when it seals (finishes) a WAL frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameMeta {
    /// The generation (number) of the segment that the frame is written to.
    pub generation: u64,
    /// The frame's sequence number in the WAL.
    pub sequence: u64,
    /// Every frame up to this number was durable when the frame was sealed.
    pub durable_through: u64,
    /// CRC of the previous frame's header; 0 for the first frame of a log.
    pub prev_crc: u32,
    /// Distinguishes this WAL's frames from any other's: see [`wal_tag`](crate::segment::wal_tag).
    pub tag: u64,
}

/// A record's position in its frame, in bytes from the frame's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSpan {
    /// First byte of the record's header.
    pub start: u32,
    /// End of the record, after its padding.
    pub end: u32,
    /// First byte of the body.
    pub body_start: u32,
    /// End of the body.
    pub body_end: u32,
}

/// A WAL frame: one write batch, under construction or sealed (finished).
#[derive(Debug)]
pub struct Frame {
    buf: AlignedBuf,
    records: u32,
    records_crc: u32,
}

impl Frame {
    /// An empty frame that grows in `buf`; the contents of `buf` are discarded.
    ///
    /// # Panics
    /// If `buf` is larger than [`FRAME_BYTES_MAX`].
    pub fn new(mut buf: AlignedBuf) -> Self {
        assert!(buf.capacity() <= FRAME_BYTES_MAX, "a frame in a buffer of {} bytes", buf.capacity());
        buf.clear();
        buf.resize(FRAME_HEADER_BYTES);
        Self { buf, records: 0, records_crc: 0 }
    }

    /// Bytes left for padded records.
    pub fn remaining(&self) -> usize {
        // The capacity is whole pages, so there is always room for the padding.
        self.buf.remaining()
    }

    /// Whether a record with a body of `body_len` bytes still fits.
    pub fn fits(&self, body_len: usize) -> bool {
        record_bytes(body_len) <= self.remaining()
    }

    /// Whether there is no record.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// The number of records in the frame.
    pub fn records(&self) -> u32 {
        self.records
    }

    /// Bytes of header and records so far; with the padding once sealed.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        &self.buf
    }

    /// Moves the frame to a larger buffer; earlier spans stay valid.
    ///
    /// # Panics
    /// If `buf` is smaller than the frame's contents, or larger than [`FRAME_BYTES_MAX`].
    pub fn grow(&mut self, mut buf: AlignedBuf) {
        assert!(buf.capacity() <= FRAME_BYTES_MAX, "a frame in a buffer of {} bytes", buf.capacity());
        buf.clear();
        buf.extend_from_slice(&self.buf);
        self.buf = buf;
    }

    /// Appends a record whose body is the concatenation of the `body` slices.
    ///
    /// # Panics
    /// If it does not fit, or the header's `body_len` differs (in debug builds also its `body_crc`).
    #[inline(always)]
    pub fn push(&mut self, header: &RecordHeader, body: &[&[u8]]) -> RecordSpan {
        debug_assert_eq!(body_crc(body), header.body_crc, "the header states another body CRC");
        self.push_unchecked(header, body)
    }

    #[inline(always)]
    fn push_unchecked(&mut self, header: &RecordHeader, body: &[&[u8]]) -> RecordSpan {
        let body_len: usize = body.iter().map(|part| part.len()).sum();
        assert!(body_len == header.body_len as usize, "the header states another body length");
        let start = self.buf.len();
        let body_end = start + RECORD_HEADER_BYTES + body_len;
        let end = start + header.record_bytes();
        let record = self.buf.extend_by(header.record_bytes());
        // The padding is the part of these zeros that is not overwritten.
        *record.last_chunk_mut().expect("a record has a header") = [0; RECORD_ALIGN];
        let (encoded, mut rest) = record.split_first_chunk_mut().expect("a record has a header");
        let crc = header.encode_into(encoded);
        for part in body {
            rest.split_off_mut(..part.len()).expect("the parts fit the body").copy_from_slice(part);
        }
        self.records += 1;
        self.records_crc = crc32c_append_array(self.records_crc, &crc.to_le_bytes());
        RecordSpan {
            start: start as u32,
            end: end as u32,
            body_start: (start + RECORD_HEADER_BYTES) as u32,
            body_end: body_end as u32,
        }
    }

    /// Writes the header and pads to whole pages. Returns the header's CRC, which the next frame carries.
    ///
    /// # Panics
    /// If `durable_through` is not below `sequence`.
    pub fn seal(&mut self, meta: FrameMeta) -> u32 {
        assert!(
            meta.durable_through < meta.sequence,
            "frame {} durable through {}",
            meta.sequence,
            meta.durable_through
        );
        let header = FrameHeader {
            generation: meta.generation,
            sequence: meta.sequence,
            durable_through: meta.durable_through,
            body_len: (self.buf.len() - FRAME_HEADER_BYTES) as u32,
            records: self.records,
            prev_crc: meta.prev_crc,
            records_crc: self.records_crc,
            tag: meta.tag,
            crc: 0,
        };
        let crc = header.encode_into(&mut self.buf[..FRAME_HEADER_BYTES]);
        self.buf.resize(header.frame_bytes());
        crc
    }
}

/// A WAL frame shared by the WAL, the send queues and the log cache: append-only while built, read-only once sealed.
#[derive(Debug)]
pub struct SharedFrame {
    building: RefCell<Option<Frame>>,
    sealed: OnceCell<Frame>,
}

impl SharedFrame {
    /// Shares `frame`, which is still to be filled.
    pub fn new(frame: Frame) -> Rc<Self> {
        Rc::new(Self { building: RefCell::new(Some(frame)), sealed: OnceCell::new() })
    }

    /// Appends a record, as [`Frame::push`] does.
    ///
    /// # Panics
    /// As [`Frame::push`], and after the seal.
    pub fn push(&self, header: &RecordHeader, body: &[&[u8]]) -> RecordSpan {
        self.building.borrow_mut().as_mut().expect("a sealed frame takes no records").push(header, body)
    }

    /// Like [`Self::push`], for a record from another WAL. A damaged record stays damaged.
    pub fn push_copy(&self, header: &RecordHeader, body: &[u8]) -> RecordSpan {
        self.building.borrow_mut().as_mut().expect("a sealed frame takes no records").push_unchecked(header, &[body])
    }

    /// Like [`Self::push`], unless the frame would exceed its buffer or `bytes_max`.
    #[inline(always)]
    pub fn push_within(&self, bytes_max: usize, header: &RecordHeader, body: &[&[u8]]) -> Option<RecordSpan> {
        let mut building = self.building.borrow_mut();
        let frame = building.as_mut()?;
        if frame.buf.len() + header.record_bytes() > bytes_max.min(frame.buf.capacity()) {
            return None;
        }
        Some(frame.push(header, body))
    }

    /// Moves the frame to a larger buffer, as [`Frame::grow`] does.
    ///
    /// # Panics
    /// As [`Frame::grow`], and after the seal.
    pub fn grow(&self, buf: AlignedBuf) {
        self.building.borrow_mut().as_mut().expect("a sealed frame does not grow").grow(buf);
    }

    /// Bytes left for padded records; 0 once sealed.
    pub fn remaining(&self) -> usize {
        self.building.borrow().as_ref().map_or(0, Frame::remaining)
    }

    /// Whether a record with a body of `body_len` bytes still fits; never once sealed.
    pub fn fits(&self, body_len: usize) -> bool {
        record_bytes(body_len) <= self.remaining()
    }

    /// Whether there is no record.
    pub fn is_empty(&self) -> bool {
        self.records() == 0
    }

    /// The number of records in the frame.
    pub fn records(&self) -> u32 {
        self.with(Frame::records)
    }

    /// Whether the frame is sealed: finished and read-only.
    pub fn is_sealed(&self) -> bool {
        self.sealed.get().is_some()
    }

    /// Finishes the frame, as [`Frame::seal`] does; from now on its bytes are read-only.
    ///
    /// # Panics
    /// As [`Frame::seal`], and at a second seal.
    pub fn seal(&self, meta: FrameMeta) -> u32 {
        let mut frame = self.building.borrow_mut().take().expect("a frame is sealed once");
        let crc = frame.seal(meta);
        assert!(self.sealed.set(frame).is_ok(), "a frame is sealed once");
        crc
    }

    /// The whole frame, padded.
    ///
    /// # Panics
    /// Before the seal.
    pub fn sealed_bytes(&self) -> &[u8] {
        self.sealed.get().expect("the frame is sealed").bytes()
    }

    /// Calls `f` with the bytes so far, sealed or not. `f` must not push to this frame.
    #[inline(always)]
    pub fn with_bytes<R>(&self, f: impl FnOnce(&[u8]) -> R) -> R {
        self.with(|frame| f(frame.bytes()))
    }

    #[inline(always)]
    fn with<R>(&self, f: impl FnOnce(&Frame) -> R) -> R {
        let building;
        f(match self.sealed.get() {
            Some(frame) => frame,
            None => {
                building = self.building.borrow();
                building.as_ref().expect("a frame that is not sealed is being built")
            }
        })
    }
}

/// A frame's header as read from disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// The generation (number) of the segment that holds the frame.
    pub generation: u64,
    /// The frame's sequence number in the WAL.
    pub sequence: u64,
    /// Every frame up to this number was durable when this one was sealed.
    pub durable_through: u64,
    /// The total size of the frame's records, in bytes.
    pub body_len: u32,
    /// The number of records in the frame.
    pub records: u32,
    /// CRC of the previous frame's header.
    pub prev_crc: u32,
    /// CRC over the records' header CRCs.
    pub records_crc: u32,
    /// Distinguishes this WAL's frames from any other's.
    pub tag: u64,
    /// CRC of this header.
    pub crc: u32,
}

/// The bytes of a [`FrameHeader`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct FrameLayout {
    magic: U32,
    version: U16,
    /// Must be zero.
    reserved_1: U16,
    generation: U64,
    sequence: U64,
    durable_through: U64,
    body_len: U32,
    records: U32,
    prev_crc: U32,
    records_crc: U32,
    tag: U64,
    /// Must be zero.
    reserved_2: U32,
    /// Covers all the fields above.
    crc: U32,
}

const _: () = assert!(size_of::<FrameLayout>() == FRAME_HEADER_BYTES);

impl FrameLayout {
    /// The header at the start of `bytes`. Panics if there are too few bytes.
    fn at_start_of(bytes: &[u8]) -> &Self {
        Self::ref_from_bytes(&bytes[..FRAME_HEADER_BYTES]).expect("the layout has the header's size")
    }

    /// The CRC is seeded with the segment's generation, so that a stale frame in a recycled file fails the check.
    fn compute_crc(&self, generation: u64) -> u32 {
        let seed = crc32c(&generation.to_le_bytes());
        crc32c_append(seed, &self.as_bytes()[..offset_of!(Self, crc)])
    }
}

/// Why bytes are not an intact frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    /// Fewer bytes than the frame needs.
    #[error("a frame of {need} bytes is truncated to {have}")]
    Short {
        /// Bytes needed.
        need: usize,
        /// Bytes available.
        have: usize,
    },
    /// No frame starts here.
    #[error("no frame starts here")]
    Magic,
    /// The header's checksum, which is seeded with the segment's generation, does not match.
    #[error("the frame header's CRC does not match under this segment's generation")]
    Crc,
    /// An unknown format version.
    #[error("frame version {0} is unknown; this program reads version {FRAME_VERSION}")]
    Version(u16),
    /// A field is out of bounds, though the checksum matches.
    #[error("a field of the frame header is out of bounds")]
    Field,
    /// A record is not intact.
    #[error("record {index} of the frame is not intact: {error}")]
    Record {
        /// The record's position in the frame, from 0.
        index: u32,
        /// The record's error.
        error: RecordError,
    },
    /// The records' count or checksums do not match the frame's header.
    #[error("the frame's records do not match its header")]
    Records,
    /// Padding that is not zero.
    #[error("the frame's padding is not zero")]
    Padding,
}

impl FrameHeader {
    /// Reads a header from the first 64 bytes of `bytes`, in a segment of `generation`.
    ///
    /// # Errors
    /// If there is no intact frame header of this generation.
    pub fn decode(bytes: &[u8], generation: u64) -> Result<Self, FrameError> {
        if bytes.len() < FRAME_HEADER_BYTES {
            return Err(FrameError::Short { need: FRAME_HEADER_BYTES, have: bytes.len() });
        }
        let layout = FrameLayout::at_start_of(bytes);
        if layout.magic.get() != FRAME_MAGIC {
            return Err(FrameError::Magic);
        }
        if layout.compute_crc(generation) != layout.crc.get() {
            return Err(FrameError::Crc);
        }
        let version = layout.version.get();
        if version != FRAME_VERSION {
            return Err(FrameError::Version(version));
        }
        let header = Self {
            generation: layout.generation.get(),
            sequence: layout.sequence.get(),
            durable_through: layout.durable_through.get(),
            body_len: layout.body_len.get(),
            records: layout.records.get(),
            prev_crc: layout.prev_crc.get(),
            records_crc: layout.records_crc.get(),
            tag: layout.tag.get(),
            crc: layout.crc.get(),
        };
        let body_len = header.body_len as usize;
        let reserved_are_zero = layout.reserved_1.get() == 0 && layout.reserved_2.get() == 0;
        let position_is_legal = header.generation == generation
            && header.durable_through < header.sequence
            && header.sequence <= NUMBER_MAX;
        let sizes_are_legal = body_len <= FRAME_BYTES_MAX - FRAME_HEADER_BYTES
            && body_len.is_multiple_of(RECORD_ALIGN)
            && header.records as usize <= body_len / RECORD_HEADER_BYTES;
        if reserved_are_zero && position_is_legal && sizes_are_legal { Ok(header) } else { Err(FrameError::Field) }
    }

    /// Bytes of the whole frame, with padding.
    pub fn frame_bytes(&self) -> usize {
        round_up(FRAME_HEADER_BYTES + self.body_len as usize, PAGE_BYTES)
    }

    /// Overwrites `bytes`, which has the size of a header. Computes the CRC, ignoring `self.crc`, and returns it.
    fn encode_into(&self, bytes: &mut [u8]) -> u32 {
        let layout = FrameLayout::mut_from_bytes(bytes).expect("the layout has the header's size");
        layout.magic.set(FRAME_MAGIC);
        layout.version.set(FRAME_VERSION);
        layout.reserved_1.set(0);
        layout.generation.set(self.generation);
        layout.sequence.set(self.sequence);
        layout.durable_through.set(self.durable_through);
        layout.body_len.set(self.body_len);
        layout.records.set(self.records);
        layout.prev_crc.set(self.prev_crc);
        layout.records_crc.set(self.records_crc);
        layout.tag.set(self.tag);
        layout.reserved_2.set(0);
        let crc = layout.compute_crc(self.generation);
        layout.crc.set(crc);
        crc
    }
}

/// Whether a page has the magic and the generation of a frame in this segment. The rest of the header may be torn.
pub(crate) fn begins_like_frame(page: &[u8], generation: u64) -> bool {
    let layout = FrameLayout::at_start_of(page);
    layout.magic.get() == FRAME_MAGIC && layout.generation.get() == generation
}

/// Checks everything after a decoded header: the records, their CRCs and number, and the padding. `bytes` is the whole
/// frame.
///
/// # Errors
/// If the frame is not intact.
pub fn check_frame(header: &FrameHeader, bytes: &[u8]) -> Result<(), FrameError> {
    let need = header.frame_bytes();
    if bytes.len() < need {
        return Err(FrameError::Short { need, have: bytes.len() });
    }
    let body_end = FRAME_HEADER_BYTES + header.body_len as usize;
    let body = &bytes[FRAME_HEADER_BYTES..body_end];
    let mut records = 0;
    let mut records_crc = 0;
    for record in Records::new(body) {
        let (_, _, range) = record.map_err(|error| FrameError::Record { index: records, error })?;
        records_crc = crc32c_append(records_crc, stored_header_crc(&body[range.start..]));
        records += 1;
    }
    if records != header.records || records_crc != header.records_crc {
        return Err(FrameError::Records);
    }
    if !is_zero(&bytes[body_end..need]) {
        return Err(FrameError::Padding);
    }
    Ok(())
}
