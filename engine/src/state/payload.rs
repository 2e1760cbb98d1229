//! A reference-counted handle to a batch, which the Paxos core and the shard pass around instead of bytes.
//!
//! A batch starts in an open batch or a receive buffer, and is copied once, into a WAL frame. From then on the apply
//! path, the outboxes and the cache refer to that frame.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use synod_wal::frame::{RecordSpan, SharedFrame};

use crate::api::batch::Entries;
use crate::state::compression;
use crate::state::kind::BatchKind;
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

/// Where the bytes of a batch are.
#[derive(Debug)]
pub(crate) enum PayloadLocation {
    /// In the receive buffer that is being processed.
    Received(Range<usize>),
    /// In a batch of proposals that was just closed to further entries.
    Closed(Entries),
    /// In a buffer of the leader: a part of a large entry, or a compressed batch, that is being proposed.
    Shared(Rc<Vec<u8>>, Range<usize>),
    /// In a WAL frame.
    Framed(Rc<SharedFrame>, RecordSpan),
    /// In a separate allocation: the batch was read back from the WAL, or reported in phase 1.
    Owned(Box<[u8]>),
    /// Not on this node: a witness stores only the header.
    Stub,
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
    #[inline]
    pub(crate) fn kind(&self) -> BatchKind {
        BatchKind::of((self.client, self.sequence))
    }

    /// The number of slots occupied by the entries that end in this batch.
    pub(crate) fn slots(&self) -> u64 {
        self.part.map_or(1, |part| u64::from(part.count))
    }
}

#[derive(Debug)]
struct Inner {
    header: BatchHeader,
    place: RefCell<PayloadLocation>,
}

/// A shared handle to a batch.
#[derive(Clone, Debug)]
pub(crate) struct Payload(Rc<Inner>);

/// Enough for the slots of a few WAL frames.
const SPARES_MAX: usize = 4096;

thread_local! {
    /// The allocations of dropped batches, so that a slot needs no new one.
    static SPARES: RefCell<Vec<Rc<Inner>>> = const { RefCell::new(Vec::new()) };
}

impl Drop for Payload {
    #[inline]
    fn drop(&mut self) {
        if Rc::strong_count(&self.0) == 1 {
            self.recycle();
        }
    }
}

impl Payload {
    pub(crate) fn new(header: BatchHeader, place: PayloadLocation) -> Self {
        let inner = Inner { header, place: RefCell::new(place) };
        let Some(mut spare) = SPARES.with_borrow_mut(Vec::pop) else { return Self(Rc::new(inner)) };
        *Rc::get_mut(&mut spare).expect("a spare has no handle") = inner;
        Self(spare)
    }

    fn recycle(&self) {
        self.0.place.replace(PayloadLocation::Stub);
        // The list is gone if the thread is ending.
        let _ = SPARES.try_with(|spares| {
            let mut spares = spares.borrow_mut();
            if spares.len() < SPARES_MAX {
                spares.push(Rc::clone(&self.0));
            }
        });
    }

    pub(crate) fn header(&self) -> BatchHeader {
        self.0.header
    }

    /// The WAL frame and record that hold the batch, once it is appended.
    pub(crate) fn framed(&self) -> Option<(Rc<SharedFrame>, RecordSpan)> {
        match &*self.0.place.borrow() {
            PayloadLocation::Framed(frame, span) => Some((Rc::clone(frame), *span)),
            _ => None,
        }
    }

    /// Calls `visit` with the address and size of the handle's allocation, for prefetching.
    pub(crate) fn visit_heap(&self, visit: impl FnOnce(*const u8, usize)) {
        visit_allocation(&self.0, visit);
    }

    /// Likewise, for the allocation of the next new batch.
    pub(crate) fn visit_spare(visit: impl FnOnce(*const u8, usize)) {
        SPARES.with_borrow(|spares| spares.last().map(|spare| visit_allocation(spare, visit)));
    }

    /// The address of the batch's bytes, once they are in a WAL frame.
    pub(crate) fn framed_body(&self) -> Option<*const [u8]> {
        let PayloadLocation::Framed(frame, span) = &*self.0.place.borrow() else { return None };
        Some(frame.with_bytes(|bytes| &raw const bytes[span.body_start as usize..span.body_end as usize]))
    }

    /// Passes the batch's bytes to `f` as one or two slices. `received` is the current receive buffer.
    pub(crate) fn with_parts<R>(&self, received: &[u8], f: impl FnOnce(&[&[u8]]) -> R) -> R {
        match &*self.0.place.borrow() {
            PayloadLocation::Received(range) => f(&[&received[range.clone()]]),
            PayloadLocation::Closed(entries) => entries.with_parts(f),
            PayloadLocation::Shared(entry, range) => f(&[&entry[range.clone()]]),
            PayloadLocation::Framed(frame, span) => {
                frame.with_bytes(|bytes| f(&[&bytes[span.body_start as usize..span.body_end as usize]]))
            }
            PayloadLocation::Owned(body) => f(&[body]),
            PayloadLocation::Stub => unreachable!("nobody asks a witness for bytes"),
        }
    }

    /// Passes the batch's bytes to `f` as one slice.
    pub(crate) fn with_body<R>(&self, f: impl FnOnce(&[u8]) -> R) -> R {
        match &*self.0.place.borrow() {
            PayloadLocation::Received(_) => unreachable!("a received batch is placed before it is used"),
            PayloadLocation::Closed(entries) => f(&entries.parts(&mut Vec::new()).concat()),
            PayloadLocation::Shared(entry, range) => f(&entry[range.clone()]),
            PayloadLocation::Framed(frame, span) => {
                frame.with_bytes(|bytes| f(&bytes[span.body_start as usize..span.body_end as usize]))
            }
            PayloadLocation::Owned(body) => f(body),
            PayloadLocation::Stub => unreachable!("nobody asks a witness for bytes"),
        }
    }

    /// Whether the batch's bytes are here, and [compressed](compression). `received` is the current receive buffer.
    pub(crate) fn is_compressed(&self, received: &[u8]) -> bool {
        self.0.header.part.is_none()
            && !matches!(*self.0.place.borrow(), PayloadLocation::Closed(_) | PayloadLocation::Stub)
            && self.with_parts(received, |parts| compression::is_compressed(parts[0]))
    }

    /// Copies the batch out of its WAL frame.
    pub(crate) fn detach(&self) {
        let body = self.with_body(|body| Box::<[u8]>::from(body));
        self.0.place.replace(PayloadLocation::Owned(body));
    }

    /// Points the handle at the batch's copy in a WAL frame. Returns the original buffers for reuse.
    pub(crate) fn set_framed(&self, frame: Rc<SharedFrame>, span: RecordSpan) -> Option<Entries> {
        match self.0.place.replace(PayloadLocation::Framed(frame, span)) {
            PayloadLocation::Closed(entries) => Some(entries),
            _ => None,
        }
    }
}

fn visit_allocation(inner: &Rc<Inner>, visit: impl FnOnce(*const u8, usize)) {
    // The reference counts precede the value.
    const COUNTS: usize = 2 * size_of::<usize>();
    visit(Rc::as_ptr(inner).cast::<u8>().wrapping_sub(COUNTS), COUNTS + size_of::<Inner>());
}

impl synod_core::Payload for Payload {
    fn bytes(&self) -> u32 {
        self.0.header.bytes
    }

    fn stub(&self) -> Self {
        if self.is_stub() { self.clone() } else { Self::new(self.header(), PayloadLocation::Stub) }
    }

    fn is_stub(&self) -> bool {
        matches!(&*self.0.place.borrow(), PayloadLocation::Stub)
    }

    fn agrees(&self, other: &Self) -> bool {
        self.header() == other.header()
    }
}
