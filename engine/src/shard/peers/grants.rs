//! The lease grants between this shard and each peer. Heartbeats renew them for all groups at once;
//! [`leases`](crate::shard::leadership::leases) builds each group's lease on them.

use super::Peers;
use crate::shard::context::Context;
use crate::state::peer_idx::PeerIdx;

/// The duration of a lease grant. Shorter than the timeout after which a leader counts as failed.
pub(crate) const LEASE_GRANT_NS: u64 = 500_000_000;

/// The lease grant that this shard has issued to a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IssuedGrant {
    pub(crate) id: u64,
    until_ns: u64,
}

impl IssuedGrant {
    /// Grant ids must differ across restarts, so they start at a random number.
    pub(super) fn starting_at(random: u64) -> Self {
        Self { id: random >> 1, until_ns: 0 }
    }

    /// Extends the lease grant on a heartbeat. Returns its id, which is never 0.
    fn renew(&mut self, now_ns: u64) -> u64 {
        if now_ns >= self.until_ns {
            // The grant has lapsed, so this shard may have voted for another node. A new id keeps the lease promises
            // from before the lapse from counting again.
            self.revoke();
        }
        self.until_ns = now_ns + LEASE_GRANT_NS;
        self.id
    }

    /// Changes the id, which ends all lease promises made under this grant.
    fn revoke(&mut self) {
        self.id += 1;
        self.until_ns = 0;
    }

    pub(crate) fn holds(&self, id: u64, now_ns: u64) -> bool {
        self.id == id && now_ns < self.until_ns
    }
}

/// The lease grant in a peer's latest heartbeat response. Id 0 stands for no grant.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReceivedGrant {
    pub(crate) id: u64,
    /// When the heartbeat was sent, on this shard's clock. The peer started to time the grant later, on receipt, so a
    /// lease that counts from this time ends first, however long the messages took.
    pub(crate) sent_ns: u64,
}

impl ReceivedGrant {
    pub(crate) fn on_response(&mut self, id: u64, sent_ns: u64, now_ns: u64) {
        if sent_ns > now_ns {
            return; // Not a heartbeat that this process sent.
        }
        // Ignore reordered responses: heartbeats travel over both UDP and TCP.
        if sent_ns > self.sent_ns {
            *self = Self { id, sent_ns };
        }
    }
}

impl Peers {
    /// Discards all received grants. Called when the host and its clock may have been suspended, so that the grants may
    /// have expired unnoticed.
    pub(crate) fn discard_lease_grants(&mut self, cx: &Context) {
        for peer in &mut self.all {
            // With this send time, late responses to earlier heartbeats cannot bring a grant back.
            peer.received_grant = ReceivedGrant { id: 0, sent_ns: cx.now_ns };
        }
    }

    /// Renews a peer's lease grant on its heartbeat. Returns the grant's id.
    pub(crate) fn renew_lease_grant(&mut self, peer: PeerIdx, cx: &Context) -> u64 {
        self[peer].issued_grant.renew(cx.now_ns)
    }

    /// Handles a heartbeat response.
    pub(crate) fn on_heartbeat_response(&mut self, peer: PeerIdx, grant_id: u64, sent_ns: u64, cx: &Context) {
        let peer = &mut self[peer];
        peer.liveness.acked_ns = cx.now_ns;
        peer.liveness.round_trip_ns = cx.now_ns.checked_sub(sent_ns);
        if let Some(took_ns) = peer.liveness.round_trip_ns {
            peer.link.on_heartbeat_response(took_ns);
        }
        peer.received_grant.on_response(grant_id, sent_ns, cx.now_ns);
    }

    /// Revokes the lease grants to and from a restarted peer, which no longer leads any group.
    pub(super) fn revoke_lease_grants(&mut self, peer: PeerIdx) {
        self[peer].issued_grant.revoke();
        self[peer].received_grant = ReceivedGrant::default();
    }

    /// The id of this shard's lease grant to a peer; 0 if there is no valid grant.
    pub(crate) fn issued_grant_id(&self, peer: PeerIdx, cx: &Context) -> u64 {
        let grant = &self[peer].issued_grant;
        if grant.holds(grant.id, cx.now_ns) { grant.id } else { 0 }
    }
}
