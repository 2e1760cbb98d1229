//! The typed index of a peer in its shard's table.

/// A position in the shard's table of peers. It stays with one node for the life of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct PeerIdx(u16);

impl PeerIdx {
    pub(crate) const MIN: Self = Self(0);
    /// Beyond any table.
    pub(crate) const MAX: Self = Self(u16::MAX);

    pub(crate) const fn new(position: usize) -> Self {
        debug_assert!(position < Self::MAX.position(), "the number of peers is limited");
        Self(position as u16)
    }

    pub(crate) const fn position(self) -> usize {
        self.0 as usize
    }
}
