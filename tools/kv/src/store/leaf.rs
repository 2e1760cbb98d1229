//! Records packed into one shared allocation: a leaf of a [tree](super::tree), or an entire small collection.
//!
//! Layout: the number of records (2 bytes), each record's `order` (`W`), each record's offset (2), and the records. A
//! record is its name's length as a varint, the name, and the value.

use std::ops::Range;
use std::sync::Arc;

const HEAD_BYTES: usize = 2;

/// One element of a tree. Keyed trees are sorted by `order`, then by `name`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record<'a> {
    pub(crate) order: u64,
    pub(crate) name: &'a [u8],
    pub(crate) value: &'a [u8],
}

pub(super) fn push_varint(mut number: u64, out: &mut impl Extend<u8>) {
    while number >= 0x80 {
        out.extend([number as u8 | 0x80]);
        number >>= 7;
    }
    out.extend([number as u8]);
}

pub(super) fn take_varint(bytes: &mut &[u8]) -> u64 {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = bytes[0];
        *bytes = &bytes[1..];
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

impl Record<'_> {
    /// The encoded size, without the order and offset.
    pub(super) fn bytes(&self) -> usize {
        (self.name.len() | 1).ilog2() as usize / 7 + 1 + self.name.len() + self.value.len()
    }

    fn write(&self, out: &mut [u8]) {
        let mut len = smallvec::SmallVec::<u8, 10>::new();
        push_varint(self.name.len() as u64, &mut len);
        let (head, rest) = out.split_at_mut(len.len());
        head.copy_from_slice(&len);
        let (name, value) = rest.split_at_mut(self.name.len());
        name.copy_from_slice(self.name);
        value.copy_from_slice(self.value);
    }
}

/// A source of records for a new leaf.
pub(super) enum Run<'a, const W: usize> {
    Of(&'a Leaf<W>, Range<usize>),
    One(Record<'a>),
}

/// Never empty. Offsets have 16 bits, so every record must start within the first 64 KiB.
#[derive(Clone, Debug)]
pub(super) struct Leaf<const W: usize>(Arc<[u8]>);

fn zeroed(len: usize) -> Arc<[u8]> {
    static ZEROS: [u8; 4096] = [0; 4096];
    ZEROS.get(..len).map_or_else(|| vec![0; len].into(), Arc::from)
}

/// The number of records in the bytes of a leaf.
pub(super) fn packed_len(packed: &[u8]) -> usize {
    u16::from_le_bytes([packed[0], packed[1]]).into()
}

impl<const W: usize> Leaf<W> {
    pub(super) fn from_packed(packed: &[u8]) -> Self {
        Self(packed.into())
    }

    pub(super) fn packed(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn len(&self) -> usize {
        packed_len(&self.0)
    }

    /// The size of the records, which does not depend on how they are split among leaves.
    pub(super) fn bytes(&self) -> usize {
        self.0.len() - HEAD_BYTES
    }

    fn order(&self, index: usize) -> u64 {
        let mut order = [0; 8];
        order[..W].copy_from_slice(&self.0[HEAD_BYTES + index * W..][..W]);
        u64::from_le_bytes(order)
    }

    /// Where the first record begins.
    fn base(&self) -> usize {
        HEAD_BYTES + self.len() * (W + 2)
    }

    /// The total size of the records before `index`.
    pub(super) fn offset(&self, index: usize) -> usize {
        if index == self.len() {
            return self.0.len() - self.base();
        }
        let at = HEAD_BYTES + self.len() * W + 2 * index;
        u16::from_le_bytes([self.0[at], self.0[at + 1]]).into()
    }

    fn span(&self, indexes: Range<usize>) -> Range<usize> {
        self.base() + self.offset(indexes.start)..self.base() + self.offset(indexes.end)
    }

    pub(super) fn get(&self, index: usize) -> Record<'_> {
        let mut bytes = &self.0[self.span(index..index + 1)];
        let len = take_varint(&mut bytes) as usize;
        let (name, value) = bytes.split_at(len);
        Record { order: self.order(index), name, value }
    }

    /// Binary search: the record's index, or else its insertion point.
    pub(super) fn find(&self, order: u64, name: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            match self.order(middle).cmp(&order).then_with(|| self.get(middle).name.cmp(name)) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Loads the record with this order, or a neighbor, into the CPU cache.
    pub(super) fn touch(&self, order: u64) -> u8 {
        let index = (1..self.len()).take_while(|index| self.order(*index) <= order).count();
        let span = self.span(index..index + 1);
        self.0[span.start] ^ self.0[span.end - 1]
    }

    /// Replaces a record in place, if the size is unchanged and no snapshot shares the leaf. Returns whether it did.
    pub(super) fn overwrite(&mut self, index: usize, record: Record<'_>) -> bool {
        let span = self.span(index..index + 1);
        match Arc::get_mut(&mut self.0) {
            Some(out) if span.len() == record.bytes() => {
                record.write(&mut out[span]);
                true
            }
            _ => false,
        }
    }

    pub(super) fn join(runs: &[Run<'_, W>]) -> Self {
        let size = |run: &Run<'_, W>| match run {
            Run::Of(leaf, indexes) => (indexes.len(), leaf.span(indexes.clone()).len()),
            Run::One(record) => (1, record.bytes()),
        };
        let mut len = 0;
        let mut bytes = 0;
        for (run_len, run_bytes) in runs.iter().map(size) {
            len += run_len;
            bytes += run_bytes;
        }
        let mut leaf = zeroed(HEAD_BYTES + len * (W + 2) + bytes);
        let (head, out) = Arc::get_mut(&mut leaf).expect("a new leaf is not shared").split_at_mut(HEAD_BYTES);
        head.copy_from_slice(&(len as u16).to_le_bytes());
        let (orders, out) = out.split_at_mut(len * W);
        let (offsets, records) = out.split_at_mut(len * 2);
        let (offsets, _) = offsets.as_chunks_mut::<2>();
        let mut index = 0;
        let mut offset = 0;
        for run in runs {
            let (len, bytes) = size(run);
            let orders = &mut orders[index * W..][..len * W];
            let records = &mut records[offset..][..bytes];
            match run {
                Run::Of(from, indexes) => {
                    orders.copy_from_slice(&from.0[HEAD_BYTES + indexes.start * W..][..len * W]);
                    records.copy_from_slice(&from.0[from.span(indexes.clone())]);
                    let shift = (offset as u16).wrapping_sub(from.offset(indexes.start) as u16);
                    let old = &from.0[HEAD_BYTES + from.len() * W..].as_chunks::<2>().0[indexes.clone()];
                    for (new, old) in offsets[index..].iter_mut().zip(old) {
                        *new = u16::from_le_bytes(*old).wrapping_add(shift).to_le_bytes();
                    }
                }
                Run::One(record) => {
                    orders.copy_from_slice(&record.order.to_le_bytes()[..W]);
                    record.write(records);
                    offsets[index] = u16::try_from(offset).expect("a large record has its own leaf").to_le_bytes();
                }
            }
            index += len;
            offset += bytes;
        }
        Self(leaf)
    }

    pub(super) fn slice(&self, indexes: Range<usize>) -> Self {
        if indexes.len() == self.len() { self.clone() } else { Self::join(&[Run::Of(self, indexes)]) }
    }
}
