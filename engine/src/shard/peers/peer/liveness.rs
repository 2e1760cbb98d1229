//! What the failure detector knows of one peer.

/// When a peer was last heard from, and whether it counts as down.
#[derive(Debug)]
pub(crate) struct Liveness {
    /// When anything last arrived over the connection.
    pub(crate) received_ns: u64,
    /// When a heartbeat last arrived. Only heartbeats prove that the peer's clock, timers and WAL work, so that it can
    /// lead.
    pub(crate) heartbeat_ns: u64,
    /// When to send the next heartbeat, which renews the peer's lease grant.
    pub(crate) heartbeat_due_ns: u64,
    /// When the peer last acknowledged a heartbeat.
    pub(crate) acked_ns: u64,
    /// The round-trip time of the last acknowledged heartbeat.
    pub(crate) round_trip_ns: Option<u64>,
    /// The failure detector considers the peer down.
    pub(crate) lost: bool,
    /// Whether the peer has connected since startup.
    pub(crate) has_connected: bool,
}

impl Default for Liveness {
    /// A peer is down until it has connected.
    fn default() -> Self {
        Self {
            received_ns: 0,
            heartbeat_ns: 0,
            heartbeat_due_ns: 0,
            acked_ns: 0,
            round_trip_ns: None,
            lost: true,
            has_connected: false,
        }
    }
}
