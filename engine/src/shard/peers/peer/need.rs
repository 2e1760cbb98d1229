//! Whether the connection to a peer is still needed. With placed groups, most nodes share no group.

/// A connection is closed once neither side has needed it for a while.
#[derive(Debug)]
pub(crate) struct ConnectionNeed {
    pub(crate) by_this_shard: bool,
    pub(crate) by_peer: bool,
    /// When either side last needed the connection.
    pub(crate) last_ns: u64,
}

impl Default for ConnectionNeed {
    /// Each side needs the connection until it says otherwise.
    fn default() -> Self {
        Self { by_this_shard: true, by_peer: true, last_ns: 0 }
    }
}
