//! UDP heartbeats: heartbeats and their acknowledgements bypass the queue of the peer's TCP connection.
//!
//! Enabled only if the driver has a UDP socket, which the shard then advertises in its TCP heartbeats. A peer that also
//! has one responds over TCP with an *offer*: its port and a random token for this connection. (Releases without UDP
//! ignore the advertisement, and never get an offer.) Heartbeats then use both TCP and UDP until a datagram is
//! acknowledged, and UDP alone while datagrams keep being acknowledged.
//!
//! Invariants:
//! - A UDP channel ends with its connection, and its token is rejected from then on.
//! - Only TCP traffic proves the connection alive, so a heartbeat uses TCP at least once per [`TCP_HEARTBEAT_NS`].
//! - Every datagram is equivalent to a delayed or duplicated TCP message.

use synod_transport::lane::{Lane, LaneOffer};

use super::peer::Peer;
use super::{PEER_SILENT_NS, Peers};
use crate::codec::wire::{ACCEPTS_DATAGRAMS, HEARTBEAT, HEARTBEAT_ACK, Malformed, UDP_OFFER};
use crate::marks::{Mark, mark};
use crate::metrics::Datagrams;
use crate::shard::context::Context;
use crate::state::peer_idx::PeerIdx;

/// The interval of TCP heartbeats while UDP works. They detect a half-open connection.
const TCP_HEARTBEAT_NS: u64 = 1_000_000_000;

const _: () = assert!(2 * TCP_HEARTBEAT_NS < PEER_SILENT_NS);

/// Generates an unguessable, nonzero token.
pub(crate) type TokenGenerator = Box<dyn FnMut() -> u128>;

/// The transport over which a heartbeat arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeartbeatPath {
    Connection,
    Datagram,
}

/// A datagram for the driver to send to the host at the other end of `connection`.
#[derive(Clone, Debug)]
pub(crate) struct OutgoingDatagram {
    pub(crate) connection: u64,
    pub(crate) port: u16,
    pub(crate) bytes: Vec<u8>,
}

/// The UDP channel of one connection.
#[derive(Debug)]
pub(crate) struct UdpChannel {
    pub(super) lane: Lane,
    /// When a heartbeat was last sent over TCP.
    tcp_sent_ns: u64,
    /// The warning about unacknowledged datagrams has been logged.
    warned: bool,
}

/// The driver's UDP socket.
struct Socket {
    port: u16,
    new_token: TokenGenerator,
}

/// The state shared by a shard's UDP channels.
#[derive(Default)]
pub(crate) struct UdpHeartbeats {
    /// `None` if the driver has no UDP socket.
    socket: Option<Socket>,
    /// Datagrams to send in this event loop turn.
    pub(crate) outgoing: Vec<OutgoingDatagram>,
    pub(super) counts: Datagrams,
}

impl UdpHeartbeats {
    /// Enables UDP heartbeats. The driver receives datagrams on `port`.
    pub(crate) fn open(&mut self, port: u16, new_token: TokenGenerator) {
        self.socket = Some(Socket { port, new_token });
    }

    /// The value by which heartbeats advertise UDP support.
    pub(crate) fn advertisement(&self) -> u64 {
        if self.socket.is_some() { ACCEPTS_DATAGRAMS } else { 0 }
    }
}

impl Peers {
    /// Datagram counters, and the number of peers currently reachable by UDP.
    pub(crate) fn datagrams(&self) -> Datagrams {
        let is_working = |peer: &&Peer| peer.udp.as_ref().is_some_and(|udp| udp.lane.is_working());
        Datagrams { peers: self.all.iter().filter(is_working).count(), ..self.udp.counts }
    }

    /// Sends a peer this shard's UDP port and a token, once per connection.
    pub(crate) fn offer_udp(&mut self, peer: PeerIdx) {
        if self[peer].udp.is_none()
            && let Some(Socket { port, new_token }) = &mut self.udp.socket
        {
            let offer = LaneOffer { port: *port, token: new_token() };
            assert!(self[peer].connection.is_some(), "a UDP channel needs a connection");
            self[peer].udp = Some(UdpChannel { lane: Lane::new(offer.token), tcp_sent_ns: 0, warned: false });
            self.push_wire_frame(peer, UDP_OFFER, &offer.encode());
        }
    }

    /// Handles a peer's offer of a UDP port and token.
    pub(crate) fn on_udp_offer(&mut self, peer: PeerIdx, body: &[u8]) -> Result<(), Malformed> {
        let offer = LaneOffer::decode(body).ok_or(Malformed("a UDP heartbeat offer"))?;
        self.offer_udp(peer);
        if let Some(udp) = &mut self[peer].udp {
            udp.lane.open(offer);
        }
        Ok(())
    }

    /// Sends a heartbeat by UDP if possible, and by TCP unless UDP alone suffices.
    pub(crate) fn push_heartbeat(&mut self, peer: PeerIdx, body: &[u8], cx: &Context) {
        let sent = self.push_datagram(peer, HEARTBEAT, body);

        if let Some(udp) = &mut self[peer].udp {
            let was_working = udp.lane.is_working();
            let suffices = sent && udp.lane.ask();
            if was_working && !suffices {
                mark(Mark::LaneFellSilent);
            }
            if suffices && cx.now_ns < udp.tcp_sent_ns + TCP_HEARTBEAT_NS {
                return;
            }
            udp.tcp_sent_ns = cx.now_ns;
        }
        self.push_wire_frame(peer, HEARTBEAT, body);
    }

    /// Acknowledges a heartbeat over the transport on which it arrived.
    pub(crate) fn push_heartbeat_ack(&mut self, peer: PeerIdx, body: &[u8], path: HeartbeatPath) {
        if path == HeartbeatPath::Connection || !self.push_datagram(peer, HEARTBEAT_ACK, body) {
            self.push_wire_frame(peer, HEARTBEAT_ACK, body);
        }
    }

    /// Queues a datagram. Returns false if the peer has no UDP channel.
    fn push_datagram(&mut self, peer: PeerIdx, kind: u8, body: &[u8]) -> bool {
        let peer = &mut self[peer];
        let (Some(connection), Some(udp)) = (peer.connection, &mut peer.udp) else { return false };
        let Some((port, bytes)) = udp.lane.next(kind, body) else { return false };
        self.udp.counts.sent += 1;
        self.udp.outgoing.push(OutgoingDatagram { connection, port, bytes });
        true
    }

    /// Called on a TCP acknowledgement, which shows that the peer is up. Warns once if its datagrams are not getting
    /// through.
    pub(crate) fn warn_if_udp_blocked(&mut self, peer: PeerIdx) {
        let peer = &mut self[peer];
        if let Some(udp) = &mut peer.udp
            && udp.lane.is_silent()
            && !udp.warned
        {
            udp.warned = true;
            tracing::warn!(peer = peer.node, "UDP heartbeats are not acknowledged: also sending them over TCP");
        }
    }
}
