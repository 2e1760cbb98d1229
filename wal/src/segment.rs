//! The segment: a fixed-size file whose header page identifies it and records where the previous segment ended.
//!
//! Invariants:
//! - the header page is durable before the first frame of its segment is submitted, and is never written again;
//! - generations of live segments have no gaps, and `previous.generation + 1 == generation`;
//! - the CRC covers the whole page, so any flipped bit in it is detected.

use std::mem::offset_of;

use crc32c::crc32c;
use thiserror::Error;
use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::{
    PAGE_BYTES,
    buf::{AlignedBuf, FRAME_BYTES_MAX},
    padding::is_zero,
};

/// The default size of a segment file, in bytes.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// The segment layout that this code writes and reads.
pub const SEGMENT_VERSION: u16 = 1;
/// The smallest segment: the header page and two frames of one page.
pub const SEGMENT_BYTES_MIN: u64 = 3 * PAGE_BYTES as u64;

/// The limit on generations and sequences, so that incrementing a number read from disk cannot overflow.
pub(crate) const NUMBER_MAX: u64 = i64::MAX as u64;

/// "SYNS", read as little-endian.
const SEGMENT_MAGIC: u32 = u32::from_le_bytes(*b"SYNS");
/// Flag: the file may hold frames of an older generation after its own.
const FLAG_RECYCLED: u16 = 1;
/// Flag: a segment came before this one.
const FLAG_PREVIOUS: u16 = 2;

/// The end of the WAL at the time its next segment was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct End {
    /// The previous segment's number.
    pub generation: u64,
    /// Sequence of the log's last frame, in that segment or an earlier one; 0 if there is none.
    pub sequence: u64,
    /// The file offset after the previous segment's last frame; the end of its header page if it has none.
    pub offset: u64,
    /// CRC of the last frame's header; 0 if there is none.
    pub crc: u32,
}

/// The first page of a segment. See `docs/internals/wal_format.md` for the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    /// Number of the segment, from 1.
    pub generation: u64,
    /// Size of the file, in bytes.
    pub segment_bytes: u64,
    /// The shard that the log belongs to.
    pub shard: u32,
    /// The random id (incarnation) of the data directory that the WAL belongs to.
    pub incarnation: u128,
    /// Sequence of the first frame.
    pub first_sequence: u64,
    /// Whether the file was used before under another generation.
    pub recycled: bool,
    /// Where the previous segment ended; `None` for the first one of a log.
    pub previous: Option<End>,
}

/// The bytes of a [`SegmentHeader`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct SegmentLayout {
    magic: U32,
    version: U16,
    flags: U16,
    generation: U64,
    segment_bytes: U64,
    incarnation: U128,
    first_sequence: U64,
    shard: U32,
    // These four fields count only with `FLAG_PREVIOUS`.
    previous_crc: U32,
    previous_generation: U64,
    previous_sequence: U64,
    previous_offset: U64,
    /// Written as zeros, and ignored.
    unused: [u8; 4012],
    /// Covers the rest of the page.
    crc: U32,
}

const _: () = assert!(size_of::<SegmentLayout>() == PAGE_BYTES);

impl SegmentLayout {
    fn compute_crc(&self) -> u32 {
        crc32c(&self.as_bytes()[..offset_of!(Self, crc)])
    }
}

/// Why a page is not the header of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SegmentError {
    /// Fewer bytes than a page.
    #[error("the header page is truncated to {0} bytes")]
    Short(usize),
    /// All zeros: preallocated, never used.
    #[error("the header page is blank")]
    Blank,
    /// No segment starts here.
    #[error("the header page does not start a segment")]
    Magic,
    /// The checksum does not match.
    #[error("the header page's CRC does not match")]
    Crc,
    /// An unknown format version.
    #[error("segment version {0} is unknown; this program reads version {SEGMENT_VERSION}")]
    Version(u16),
    /// A field is out of bounds, though the checksum matches.
    #[error("a field of the header page is out of bounds")]
    Field,
}

impl SegmentHeader {
    /// The page's bytes.
    pub fn encode(&self) -> AlignedBuf {
        let mut page = AlignedBuf::new(PAGE_BYTES);
        page.resize(PAGE_BYTES);
        let mut flags = 0;
        if self.recycled {
            flags |= FLAG_RECYCLED;
        }
        let layout = SegmentLayout::mut_from_bytes(&mut page).expect("the layout has a page's size");
        layout.magic.set(SEGMENT_MAGIC);
        layout.version.set(SEGMENT_VERSION);
        layout.generation.set(self.generation);
        layout.segment_bytes.set(self.segment_bytes);
        layout.incarnation.set(self.incarnation);
        layout.first_sequence.set(self.first_sequence);
        layout.shard.set(self.shard);
        if let Some(previous) = self.previous {
            flags |= FLAG_PREVIOUS;
            layout.previous_crc.set(previous.crc);
            layout.previous_generation.set(previous.generation);
            layout.previous_sequence.set(previous.sequence);
            layout.previous_offset.set(previous.offset);
        }
        layout.flags.set(flags);
        let crc = layout.compute_crc();
        layout.crc.set(crc);
        debug_assert_eq!(Self::decode(&page), Ok(*self), "what is written can be read");
        page
    }

    /// Reads a header page.
    ///
    /// # Errors
    /// If the page is not an intact header.
    pub fn decode(page: &[u8]) -> Result<Self, SegmentError> {
        if page.len() < PAGE_BYTES {
            return Err(SegmentError::Short(page.len()));
        }
        let page = &page[..PAGE_BYTES];
        if is_zero(page) {
            return Err(SegmentError::Blank);
        }
        let layout = SegmentLayout::ref_from_bytes(page).expect("the layout has a page's size");
        if layout.magic.get() != SEGMENT_MAGIC {
            return Err(SegmentError::Magic);
        }
        // The CRC is at the same offset in every version, so a corrupt version number is not mistaken for a new
        // version.
        if layout.compute_crc() != layout.crc.get() {
            return Err(SegmentError::Crc);
        }
        let version = layout.version.get();
        if version != SEGMENT_VERSION {
            return Err(SegmentError::Version(version));
        }
        let flags = layout.flags.get();
        let end = End {
            generation: layout.previous_generation.get(),
            sequence: layout.previous_sequence.get(),
            offset: layout.previous_offset.get(),
            crc: layout.previous_crc.get(),
        };
        let header = Self {
            generation: layout.generation.get(),
            segment_bytes: layout.segment_bytes.get(),
            incarnation: layout.incarnation.get(),
            first_sequence: layout.first_sequence.get(),
            shard: layout.shard.get(),
            recycled: flags & FLAG_RECYCLED != 0,
            previous: (flags & FLAG_PREVIOUS != 0).then_some(end),
        };
        let legal = flags & !(FLAG_RECYCLED | FLAG_PREVIOUS) == 0 && header.is_legal();
        if legal { Ok(header) } else { Err(SegmentError::Field) }
    }

    fn is_legal(&self) -> bool {
        let page = PAGE_BYTES as u64;
        let size_is_legal = SEGMENT_BYTES_MIN <= self.segment_bytes && self.segment_bytes.is_multiple_of(page);
        let follows_previous = match self.previous {
            None => self.generation == 1 && self.first_sequence == 1,
            Some(end) => {
                end.generation.checked_add(1) == Some(self.generation)
                    && end.sequence.checked_add(1) == Some(self.first_sequence)
                    && page <= end.offset
                    && end.offset.is_multiple_of(page)
            }
        };
        let numbers_are_legal = self.generation <= NUMBER_MAX && self.first_sequence <= NUMBER_MAX;
        size_is_legal && follows_previous && numbers_are_legal
    }
}

/// The largest frame that fits into segments of this size, in bytes, padded.
pub(crate) fn frame_bytes_max(segment_bytes: u64) -> u64 {
    let page = PAGE_BYTES as u64;
    let half = segment_bytes.saturating_sub(page) / 2 / page * page;
    half.min(FRAME_BYTES_MAX as u64)
}

/// A lower bound on the frame bytes in a segment of this size, which is sealed once a maximum-size frame might not fit.
pub fn capacity(segment_bytes: u64) -> u64 {
    segment_bytes - frame_bytes_max(segment_bytes) - PAGE_BYTES as u64
}

/// The disk usage of a sealed (finished) segment, in bytes. A segment that a restart sealed early frees the rest of its
/// file, once its successor's header durably records its end.
pub(crate) fn sealed_disk_usage(segment_bytes: u64, bytes_used: u64) -> u64 {
    if segment_bytes.saturating_sub(bytes_used) < frame_bytes_max(segment_bytes) { segment_bytes } else { bytes_used }
}

/// The tag that all frames of one WAL carry. A payload may contain pages of another WAL, or pages forged without
/// knowing the data directory's incarnation; the tag keeps recovery from mistaking those for frames.
pub fn wal_tag(incarnation: u128, shard: u32) -> u64 {
    (incarnation as u64) ^ ((incarnation >> 64) as u64).rotate_left(32) ^ u64::from(shard)
}

/// The file name of a segment.
pub fn segment_name(generation: u64) -> String {
    format!("{generation:016x}.seg")
}

/// Parses the generation from a segment's file name.
pub fn segment_generation(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".seg")?;
    let canonical = digits.len() == 16 && digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if canonical { u64::from_str_radix(digits, 16).ok() } else { None }
}
