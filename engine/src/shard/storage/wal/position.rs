//! Positions in the WAL.

use synod_wal::ops::RecordPlace;

/// A byte position in the WAL. Positions compare in WAL order, and the default precedes all records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct WalPosition {
    /// The segment. The derived order needs this field to come first.
    pub(crate) generation: u64,
    /// The offset in the segment's file.
    pub(crate) offset: u64,
}

impl WalPosition {
    /// The position at which a record begins.
    #[inline]
    pub(crate) fn start_of(record: RecordPlace) -> Self {
        Self { generation: record.generation, offset: record.offset }
    }
}
