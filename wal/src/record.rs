//! The record: a header of 96 bytes and a body, the same bytes on disk and on the wire.
//!
//! Invariants:
//! - a header decodes only if its CRC matches and its body length is within bounds, so later code never rechecks;
//! - a record is zero-padded to a multiple of 16 bytes, and other padding is rejected: every stored bit is checked;
//! - the caller defines the meaning of kinds and numbers.

use std::mem::offset_of;
use std::ops::Range;

use thiserror::Error;
use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::checksum::{crc32c, crc32c_append, crc32c_append_array};
use crate::padding::round_up;

/// Bytes of a record header.
pub const RECORD_HEADER_BYTES: usize = 96;
/// Records start at, and are padded to, multiples of this many bytes.
pub const RECORD_ALIGN: usize = 16;
/// The maximum body length, in bytes: a value of 1 MiB plus the caller's framing.
pub const RECORD_BODY_BYTES_MAX: usize = (1 << 20) + 2048;

/// The header before a record's body. See `docs/internals/wal_format.md` for the bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RecordHeader {
    /// The record's type; opaque to the WAL.
    pub kind: u8,
    /// Flags whose meaning depends on the record's type.
    pub flags: u8,
    /// The layout version of this record type.
    pub version: u16,
    /// Bytes of the body, without padding.
    pub body_len: u32,
    /// The unique id of the group that the record belongs to.
    pub uid: u128,
    /// Numbers whose meaning depends on the record's type, such as a slot or a ballot.
    pub numbers: [u64; 7],
    /// How many entries the body holds.
    pub entries: u32,
    /// CRC32C of the body.
    pub body_crc: u32,
}

/// The bytes of a [`RecordHeader`].
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RecordLayout {
    kind: u8,
    flags: u8,
    version: U16,
    body_len: U32,
    uid: U128,
    numbers: [U64; 7],
    entries: U32,
    body_crc: U32,
    /// Must be zero.
    reserved: U32,
    /// Covers all the fields above.
    crc: U32,
}

const _: () = assert!(size_of::<RecordLayout>() == RECORD_HEADER_BYTES);

impl RecordLayout {
    /// The header at the start of `bytes`. Panics if there are too few bytes.
    #[inline(always)]
    fn at_start_of(bytes: &[u8]) -> &Self {
        Self::ref_from_bytes(&bytes[..RECORD_HEADER_BYTES]).expect("the layout has the header's size")
    }

    #[inline]
    fn compute_crc(&self) -> u32 {
        const COVERED_BYTES: usize = offset_of!(RecordLayout, crc);
        crc32c_append_array::<COVERED_BYTES>(0, self.as_bytes().first_chunk().expect("the header is whole"))
    }
}

/// Why bytes are not a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum RecordError {
    /// Fewer bytes than the record needs.
    #[error("a record of {need} bytes is truncated to {have}")]
    Short {
        /// Bytes needed.
        need: usize,
        /// Bytes available.
        have: usize,
    },
    /// The header's checksum does not match.
    #[error("a record header's CRC does not match")]
    HeaderCrc,
    /// Reserved bytes are set: a newer layout, or a broken writer.
    #[error("a record header's reserved bytes are not zero")]
    Reserved,
    /// The body length exceeds [`RECORD_BODY_BYTES_MAX`].
    #[error("a record body of {0} bytes is over the limit of {RECORD_BODY_BYTES_MAX}")]
    BodyTooLong(u32),
    /// The body's length is not what the header states.
    #[error("a record body has {have} bytes, its header states {stated}")]
    BodyLength {
        /// Bytes according to the header.
        stated: u32,
        /// The actual length.
        have: usize,
    },
    /// The body's checksum does not match.
    #[error("a record body's CRC does not match")]
    BodyCrc,
    /// Padding that is not zero.
    #[error("a record's padding is not zero")]
    Padding,
}

impl RecordHeader {
    /// The header's bytes.
    ///
    /// # Panics
    /// If `body_len` is over [`RECORD_BODY_BYTES_MAX`].
    #[inline]
    pub fn encode(&self) -> [u8; RECORD_HEADER_BYTES] {
        let mut bytes = [0u8; RECORD_HEADER_BYTES];
        self.encode_into(&mut bytes);
        bytes
    }

    /// Returns the header's CRC.
    #[inline(always)]
    pub(crate) fn encode_into(&self, bytes: &mut [u8; RECORD_HEADER_BYTES]) -> u32 {
        assert!(self.body_len as usize <= RECORD_BODY_BYTES_MAX, "record body of {} bytes", self.body_len);
        let layout = RecordLayout::mut_from_bytes(bytes).expect("the layout has the header's size");
        layout.kind = self.kind;
        layout.flags = self.flags;
        layout.version.set(self.version);
        layout.body_len.set(self.body_len);
        layout.uid.set(self.uid);
        for (index, number) in self.numbers.iter().enumerate() {
            layout.numbers[index].set(*number);
        }
        layout.entries.set(self.entries);
        layout.body_crc.set(self.body_crc);
        layout.reserved.set(0);
        let crc = layout.compute_crc();
        layout.crc.set(crc);
        crc
    }

    /// Reads a header from the first 96 bytes of `bytes`.
    ///
    /// # Errors
    /// If there are fewer bytes, the CRC does not match, or a field is out of bounds.
    #[inline(always)]
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        if bytes.len() < RECORD_HEADER_BYTES {
            return Err(RecordError::Short { need: RECORD_HEADER_BYTES, have: bytes.len() });
        }
        let layout = RecordLayout::at_start_of(bytes);
        if layout.compute_crc() != layout.crc.get() {
            return Err(RecordError::HeaderCrc);
        }
        if layout.reserved.get() != 0 {
            return Err(RecordError::Reserved);
        }
        let body_len = layout.body_len.get();
        if body_len as usize > RECORD_BODY_BYTES_MAX {
            return Err(RecordError::BodyTooLong(body_len));
        }
        Ok(Self::decode_unchecked(bytes))
    }

    /// Reads a header that this process has encoded. Only the fields that the caller uses are loaded.
    ///
    /// # Panics
    /// If there are fewer than 96 bytes.
    #[inline(always)]
    pub fn decode_unchecked(bytes: &[u8]) -> Self {
        let layout = RecordLayout::at_start_of(bytes);
        let number = |index: usize| layout.numbers[index].get();
        Self {
            kind: layout.kind,
            flags: layout.flags,
            version: layout.version.get(),
            body_len: layout.body_len.get(),
            uid: layout.uid.get(),
            numbers: [number(0), number(1), number(2), number(3), number(4), number(5), number(6)],
            entries: layout.entries.get(),
            body_crc: layout.body_crc.get(),
        }
    }

    /// Checks that `body` is the body of this header.
    ///
    /// # Errors
    /// If its length or its CRC differ.
    #[inline]
    pub fn check_body(&self, body: &[u8]) -> Result<(), RecordError> {
        if body.len() != self.body_len as usize {
            return Err(RecordError::BodyLength { stated: self.body_len, have: body.len() });
        }
        if crc32c(body) != self.body_crc {
            return Err(RecordError::BodyCrc);
        }
        Ok(())
    }

    /// Bytes of the whole record, with padding.
    pub fn record_bytes(&self) -> usize {
        record_bytes(self.body_len as usize)
    }
}

/// Bytes of a record whose body has `body_len` bytes: header, body and padding.
pub const fn record_bytes(body_len: usize) -> usize {
    round_up(RECORD_HEADER_BYTES + body_len, RECORD_ALIGN)
}

/// The bytes of the header CRC in an encoded record. A frame's `records_crc` covers these bytes of each record.
#[inline]
pub(crate) fn stored_header_crc(record: &[u8]) -> &[u8] {
    RecordLayout::at_start_of(record).crc.as_bytes()
}

/// CRC32C of a body given in several parts.
#[inline]
pub fn body_crc(parts: &[&[u8]]) -> u32 {
    parts.iter().fold(0, |crc, part| crc32c_append(crc, part))
}

/// For prefetching: the unverified group uids of consecutive encoded records, ahead of [`Records`].
pub fn unchecked_uids(mut bytes: &[u8]) -> impl Iterator<Item = u128> {
    std::iter::from_fn(move || {
        let header = RecordLayout::at_start_of(bytes.get(..RECORD_HEADER_BYTES)?);
        let body_len = (header.body_len.get() as usize).min(RECORD_BODY_BYTES_MAX);
        bytes = bytes.get(record_bytes(body_len)..)?;
        Some(header.uid.get())
    })
}

/// Iterates over consecutive encoded records, as in a WAL frame or a message. All checks are made before a record is
/// yielded; after an error the iteration ends.
#[derive(Debug, Clone)]
pub struct Records<'a> {
    bytes: &'a [u8],
    at: usize,
    bodies: Bodies,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bodies {
    Check,
    Checked,
}

impl<'a> Records<'a> {
    /// An iterator over `bytes` that checks headers, bodies and padding.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0, bodies: Bodies::Check }
    }

    /// An iterator over records whose bodies have already been checked.
    pub(crate) fn checked(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0, bodies: Bodies::Checked }
    }

    #[inline(always)]
    fn record(&mut self, start: usize) -> Result<(RecordHeader, &'a [u8], Range<usize>), RecordError> {
        let rest = &self.bytes[start..];
        let header = RecordHeader::decode(rest)?;
        let need = header.record_bytes();
        if rest.len() < need {
            return Err(RecordError::Short { need, have: rest.len() });
        }
        let body_end = RECORD_HEADER_BYTES + header.body_len as usize;
        let body = &rest[RECORD_HEADER_BYTES..body_end];
        if self.bodies == Bodies::Check {
            header.check_body(body)?;
        }
        // The padding is the upper end of the record's last word.
        let last_word: &[u8; RECORD_ALIGN] = rest[..need].last_chunk().expect("a record has a header");
        let padding_bits = 8 * (need - body_end);
        if (u128::from_le_bytes(*last_word).leading_zeros() as usize) < padding_bits {
            return Err(RecordError::Padding);
        }
        self.at = start + need;
        Ok((header, body, start..self.at))
    }
}

impl<'a> Iterator for Records<'a> {
    /// The header, the body, and the byte range of the whole padded record.
    type Item = Result<(RecordHeader, &'a [u8], Range<usize>), RecordError>;

    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.at == self.bytes.len() {
            return None;
        }
        // Only an intact record moves `at` back from the end, so an error ends the iteration.
        let start = std::mem::replace(&mut self.at, self.bytes.len());
        Some(self.record(start))
    }
}
