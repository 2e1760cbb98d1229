//! The handle to a batch, which the Paxos core and the shard pass around instead of bytes.
//!
//! A batch starts in an open batch or a receive buffer, and is copied once, into a WAL frame. The log then holds only
//! the record's position in that frame, so a slot has no allocation of its own.

use std::ops::Range;
use std::rc::Rc;

use synod_wal::frame::SharedFrame;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader};

use crate::api::batch::Entries;
use crate::state::kind::{BatchKind, KindFields};
use crate::state::large::PartOf;

/// The kinds of Paxos value in a slot, as encoded in records and messages.
pub(crate) const NOOP: u8 = 0;
pub(crate) const EPOCH_START: u8 = 1;
pub(crate) const BATCH: u8 = 2;
pub(crate) const CONFIGURATION: u8 = 3;
/// A part of a large entry; the header's `entries` field holds its number and the part count.
pub(crate) const PART: u8 = 4;
/// A witness's stub of a batch: the same header, and a body that holds the original body's length and checksum.
pub(crate) const BATCH_STUB: u8 = 5;
/// A witness's stub (header without payload) of a part of a large entry.
pub(crate) const PART_STUB: u8 = 6;

/// Where the bytes of a batch are, if not in a WAL frame.
#[derive(Debug)]
pub(crate) enum PayloadLocation {
    /// In the receive buffer that is being processed.
    Received(Range<usize>),
    /// In a batch of proposals that was just closed to further entries.
    Closed(Entries),
    /// In a buffer of the leader: a part of a large entry, or a compressed batch, that is being proposed.
    Shared(Rc<Vec<u8>>, Range<usize>),
    /// In a separate allocation: the batch was read back from the WAL, or reported in phase 1.
    Owned(Box<[u8]>),
    /// Not on this node: a witness stores only the header.
    Stub,
}

impl PayloadLocation {
    /// Passes the batch's bytes to `f` as one or two slices. `received` is the current receive buffer.
    #[inline]
    pub(crate) fn with_parts<R>(&self, received: &[u8], f: impl FnOnce(&[&[u8]]) -> R) -> R {
        match self {
            Self::Received(range) => f(&[&received[range.clone()]]),
            Self::Closed(entries) => entries.with_parts(f),
            Self::Shared(entry, range) => f(&[&entry[range.clone()]]),
            Self::Owned(body) => f(&[body]),
            Self::Stub => unreachable!("nobody asks a witness for bytes"),
        }
    }
}

/// The fields of a batch's record header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct BatchHeader {
    pub(crate) entries: u32,
    pub(crate) bytes: u32,
    pub(crate) crc: u32,
    /// These two fields encode the [`BatchKind`].
    pub(crate) client: u64,
    pub(crate) sequence: u64,
    /// Set if the batch is one part of a large entry.
    pub(crate) part: Option<PartOf>,
}

impl BatchHeader {
    /// For a valid record of a [`BATCH`] or a [`PART`].
    #[inline(always)]
    pub(crate) fn of(record: &RecordHeader) -> Self {
        let RecordHeader { flags, entries, body_len: bytes, body_crc: crc, numbers: [.., client, sequence], .. } =
            *record;
        let (entries, part) = if flags == PART { (1, PartOf::unpack(entries, bytes)) } else { (entries, None) };
        Self { entries, bytes, crc, client, sequence, part }
    }

    #[inline]
    pub(crate) fn kind(&self) -> BatchKind {
        BatchKind::of(self.kind_fields())
    }

    #[inline]
    pub(crate) fn kind_fields(&self) -> KindFields {
        KindFields { client: self.client, sequence: self.sequence }
    }

    /// The number of slots occupied by the entries that end in this batch.
    pub(crate) fn slots(&self) -> u64 {
        self.part.map_or(1, |part| u64::from(part.count))
    }
}

/// A shared handle to a batch.
#[derive(Clone, Debug)]
pub(crate) enum Payload {
    /// The record at this offset of a WAL frame.
    Framed(Rc<SharedFrame>, u32),
    Separate(Rc<SeparateBatch>),
}

/// A batch that is not in a WAL frame.
#[derive(Debug)]
pub(crate) struct SeparateBatch {
    header: BatchHeader,
    location: PayloadLocation,
}

impl Payload {
    pub(crate) fn new(header: BatchHeader, location: PayloadLocation) -> Self {
        Self::Separate(Rc::new(SeparateBatch { header, location }))
    }

    #[inline(always)]
    pub(crate) fn header(&self) -> BatchHeader {
        match self {
            Self::Framed(frame, start) => BatchHeader::of(&header_at(frame, *start)),
            Self::Separate(batch) => batch.header,
        }
    }

    /// Like [`PayloadLocation::with_parts`].
    pub(crate) fn with_parts<R>(&self, received: &[u8], f: impl FnOnce(&[&[u8]]) -> R) -> R {
        match self {
            Self::Framed(frame, start) => frame.with_bytes(|bytes| {
                let (header, rest) = bytes[*start as usize..].split_at(RECORD_HEADER_BYTES);
                f(&[&rest[..RecordHeader::decode_unchecked(header).body_len as usize]])
            }),
            Self::Separate(batch) => batch.location.with_parts(received, f),
        }
    }

    /// Passes the bytes of a batch that is no longer in a receive buffer to `f`, as one slice.
    pub(crate) fn with_body<R>(&self, f: impl FnOnce(&[u8]) -> R) -> R {
        self.with_parts(&[], |parts| if let [body] = parts { f(body) } else { f(&parts.concat()) })
    }

    /// The batch's own buffer, for reuse, if no other handle is left.
    pub(crate) fn into_location(self) -> Option<PayloadLocation> {
        if let Self::Separate(batch) = self { Some(Rc::into_inner(batch)?.location) } else { None }
    }
}

/// The header of the record at an offset of a WAL frame.
#[inline(always)]
pub(crate) fn header_at(frame: &SharedFrame, start: u32) -> RecordHeader {
    frame.with_bytes(
        #[inline(always)]
        |bytes| RecordHeader::decode_unchecked(&bytes[start as usize..]),
    )
}

impl synod_core::Payload for Payload {
    #[inline]
    fn bytes(&self) -> u32 {
        self.header().bytes
    }

    fn stub(&self) -> Self {
        if self.is_stub() { self.clone() } else { Self::new(self.header(), PayloadLocation::Stub) }
    }

    fn is_stub(&self) -> bool {
        matches!(self, Self::Separate(batch) if matches!(batch.location, PayloadLocation::Stub))
    }

    fn agrees(&self, other: &Self) -> bool {
        self.header() == other.header()
    }
}
