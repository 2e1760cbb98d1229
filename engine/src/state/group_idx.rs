//! The typed index of a group in its shard's table.

/// A position in the shard's table, and in the upper half how often a group was put there at run time. So an index
/// never names another group, and I/O that completes late finds a tombstone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct GroupIdx(u64);

impl GroupIdx {
    /// The index of a group that the shard starts with.
    pub(crate) fn new(position: usize) -> Self {
        debug_assert!(u32::try_from(position).is_ok(), "the number of groups is limited");
        Self(position as u64)
    }

    pub(crate) fn position(self) -> usize {
        self.0 as u32 as usize
    }

    /// The position of a group that the shard started with; beyond any table for all other groups.
    pub(crate) fn initial_position(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }

    /// The index of the next group in this position; `None` if the count is used up.
    pub(crate) fn successor(self) -> Option<Self> {
        self.0.checked_add(1 << 32).map(Self)
    }
}
