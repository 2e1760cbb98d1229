//! Caches which peer runs each voter of a group, so that a slot compares no replica ids.

use synod_core::replica::VOTERS_MAX;

const NO_PEER: u16 = u16::MAX;

/// The voters' peers, in the order of the replica's members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub(crate) struct VoterRoutes {
    /// Identifies the state from which the routes were derived; 0 for none.
    revision: u64,
    peers: [u16; VOTERS_MAX],
}

impl VoterRoutes {
    pub(crate) fn new(revision: u64, mut peers: impl Iterator<Item = Option<usize>>) -> Self {
        Self { revision, peers: std::array::from_fn(|_| peers.next().flatten().map_or(NO_PEER, |peer| peer as u16)) }
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn peer_at(&self, position: usize) -> Option<u16> {
        Some(self.peers[position]).filter(|peer| *peer != NO_PEER)
    }

    #[inline]
    pub(crate) fn position_of(&self, peer: usize) -> Option<usize> {
        self.peers.iter().position(|other| usize::from(*other) == peer)
    }
}
