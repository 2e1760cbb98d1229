//! What a peer has said about placement, since it last connected.

use crate::codec::wire::placement::Profile;

/// The contents of a peer's greeting, and of its response to this shard's.
#[derive(Debug, Default)]
pub(crate) struct Greeting {
    /// The peer's greeting has asked for the cluster's initial members.
    pub(crate) lacks_initial_members: bool,
    /// The placement profile from the peer's last connection.
    pub(crate) profile: Option<Profile>,
    /// When the peer's placement profile was requested.
    pub(crate) profile_requested_ns: u64,
}
