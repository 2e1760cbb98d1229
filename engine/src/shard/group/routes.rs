//! Caches which peer runs each voter of a group, so that a slot compares no replica ids.

use synod_core::replica::VOTERS_MAX;

use crate::state::peer_idx::PeerIdx;

const NO_PEER: PeerIdx = PeerIdx::MAX;

/// The voters' peers, in the order of the replica's members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
pub(crate) struct VoterRoutes {
    /// Identifies the state from which the routes were derived; 0 for none.
    revision: u64,
    peers: [PeerIdx; VOTERS_MAX],
}

impl VoterRoutes {
    pub(crate) fn new(revision: u64, mut peers: impl Iterator<Item = Option<PeerIdx>>) -> Self {
        Self { revision, peers: std::array::from_fn(|_| peers.next().flatten().unwrap_or(NO_PEER)) }
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn peer_at(&self, position: usize) -> Option<PeerIdx> {
        let peer = self.peers[position];
        if peer == NO_PEER { None } else { Some(peer) }
    }

    #[inline]
    pub(crate) fn position_of(&self, peer: PeerIdx) -> Option<usize> {
        self.peers.iter().position(|other| *other == peer)
    }
}
