//! The typed index of a group in its shard's table.

/// Where a group is in its shard's table. A removed group leaves a tombstone, so an index never names another group, and I/O that
/// completes late can still be checked against it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct GroupIdx(u32);

impl GroupIdx {
    pub(crate) fn new(position: usize) -> Self {
        debug_assert!(u32::try_from(position).is_ok(), "the number of groups is limited");
        Self(position as u32)
    }

    pub(crate) fn position(self) -> usize {
        self.0 as usize
    }
}
