//! What a peer has said about placement, since it last connected.

use crate::codec::wire::placement::Profile;

/// The contents of a peer's greeting, and of its response to this shard's.
#[derive(Debug, Default)]
pub(crate) struct Greeting {
    /// The peer's greeting has asked for the cluster's initial members.
    pub(crate) lacks_initial_members: bool,
    /// The peer may be sent the records that fill holes, and reports of room.
    pub(crate) knows_holes: bool,
    /// The placement profile from the peer's last connection.
    pub(crate) profile: Option<Profile>,
    /// When the peer's placement profile was requested.
    pub(crate) profile_requested_ns: u64,
    pub(crate) sent_room: Option<SentRoom>,
}

/// Identifies the last report of this shard's room on a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SentRoom {
    pub(crate) version: u64,
    pub(crate) has_replicas: bool,
}

impl Greeting {
    /// Whether the peer is known to run release 0.1.3. Its profile follows its greeting.
    pub(crate) fn lacks_holes(&self) -> bool {
        self.profile.is_some() && !self.knows_holes
    }
}
