//! UDP heartbeats: heartbeats and their acknowledgements bypass the queue of the peer's TCP connection.
//!
//! Enabled only if the driver has a UDP socket, which the shard then advertises in its TCP heartbeats. A peer that also
//! has one responds over TCP with an *offer*: its port and a random token for this connection. (Releases without UDP
//! ignore the advertisement, and never get an offer.) Heartbeats then use both TCP and UDP until a datagram is
//! acknowledged, and UDP alone while datagrams keep being acknowledged.
//!
//! Invariants:
//! - A UDP channel ends with its connection, and its token is rejected from then on.
//! - Only TCP traffic proves the connection alive, so a heartbeat uses TCP at least once per [`STREAM_NS`].
//! - Every datagram is equivalent to a delayed or duplicated TCP message.

use std::net::SocketAddr;

use synod_transport::datagram::Datagram;
use synod_transport::lane::{Lane, LaneOffer};

use super::Shard;
use crate::api::outcome::NodeId;
use crate::codec::wire::{HEARTBEAT, HEARTBEAT_ACK, Heartbeat, LANE, Malformed, TAKES_DATAGRAMS};
use crate::marks::{Mark, mark};
use crate::metrics::Datagrams;

/// The interval of TCP heartbeats while UDP works. They detect a half-open connection.
const STREAM_NS: u64 = 1_000_000_000;

const _: () = assert!(2 * STREAM_NS < super::peers::PEER_SILENT_NS);

/// Generates an unguessable, nonzero token.
pub(crate) type DrawToken = Box<dyn FnMut() -> u128>;

/// The transport over which a heartbeat arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Way {
    Connection,
    Datagram,
}

/// A datagram for the driver to send to the host at the other end of `connection`.
#[derive(Clone, Debug)]
pub(crate) struct Parcel {
    pub(crate) connection: u64,
    pub(crate) port: u16,
    pub(crate) bytes: Vec<u8>,
}

/// The UDP channel of one connection.
#[derive(Debug)]
pub(crate) struct PeerLane {
    lane: Lane,
    /// When a heartbeat was last sent over TCP.
    streamed_ns: u64,
    /// The warning about unacknowledged datagrams has been logged.
    told: bool,
}

/// The state shared by a shard's UDP channels.
#[derive(Default)]
pub(crate) struct Lanes {
    /// The port of the driver's UDP socket, if any, and the token generator.
    socket: Option<(u16, DrawToken)>,
    /// Datagrams to send in this turn.
    pub(crate) outgoing: Vec<Parcel>,
    counts: Datagrams,
}

impl Lanes {
    /// Enables UDP heartbeats. The driver receives datagrams on `port`.
    pub(crate) fn open(&mut self, port: u16, draw_token: DrawToken) {
        self.socket = Some((port, draw_token));
    }

    /// The value by which heartbeats advertise UDP support.
    pub(super) fn announcement(&self) -> u64 {
        if self.socket.is_some() { TAKES_DATAGRAMS } else { 0 }
    }
}

impl Shard {
    /// Another node's listen address.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.made.maker.config.members.iter().find(|member| member.node == node).map(|member| member.address)
    }

    /// Datagram counters, and the number of peers currently reachable by UDP.
    pub(crate) fn datagrams(&self) -> Datagrams {
        let carries = |peer: &&super::Peer| peer.lane.as_ref().is_some_and(|udp| udp.lane.carries());
        Datagrams { peers: self.peers.iter().filter(carries).count(), ..self.lanes.counts }
    }

    /// Sends a peer this shard's UDP port and a token, once per connection.
    pub(super) fn offer_lane(&mut self, peer: usize) {
        let Some((port, draw_token)) = &mut self.lanes.socket else { return };
        if self.peers[peer].lane.is_none() {
            assert!(self.peers[peer].connection.is_some(), "a UDP channel needs a connection");
            let offer = LaneOffer { port: *port, token: draw_token() };
            self.peers[peer].lane = Some(PeerLane { lane: Lane::new(offer.token), streamed_ns: 0, told: false });
            self.push_frame(peer, LANE, &offer.encode());
        }
    }

    /// Handles a peer's offer of a UDP port and token.
    pub(super) fn on_lane_offer(&mut self, peer: usize, body: &[u8]) -> Result<(), Malformed> {
        let offer = LaneOffer::decode(body).ok_or(Malformed("a UDP heartbeat offer"))?;
        self.offer_lane(peer);
        if let Some(udp) = &mut self.peers[peer].lane {
            udp.lane.open(offer);
        }
        Ok(())
    }

    /// Handles a datagram from an untrusted source. Returns whether it was accepted.
    pub(crate) fn on_datagram(&mut self, bytes: &[u8]) -> bool {
        let taken = Datagram::decode(bytes).ok().and_then(|datagram| self.take_datagram(&datagram));
        if taken.is_none() {
            mark(Mark::DatagramRefused);
            self.lanes.counts.refused += 1;
        }
        taken == Some(true)
    }

    /// Returns `None` if the token is unknown or the datagram is malformed, and `Some(false)` if it is stale.
    fn take_datagram(&mut self, datagram: &Datagram<'_>) -> Option<bool> {
        let has_token = |peer: &super::Peer| peer.lane.as_ref().is_some_and(|udp| udp.lane.token() == datagram.token);
        let peer = self.peers.iter().position(has_token)?;
        debug_assert!(self.peers[peer].connection.is_some(), "a UDP channel ends with its connection");
        let udp = self.peers[peer].lane.as_mut().expect("the peer was found by its token");
        if !udp.lane.take(datagram.sequence) {
            mark(Mark::DatagramStale);
            self.lanes.counts.stale += 1;
            return Some(false);
        }
        match datagram.kind {
            HEARTBEAT => self.on_heartbeat(peer, datagram.body, Way::Datagram).ok()?,
            HEARTBEAT_ACK => {
                let ack = Heartbeat::decode(datagram.body).ok()?;
                udp.lane.answered();
                self.note_support(peer, ack.support, ack.sent_ns);
            }
            _ => return None,
        }
        self.lanes.counts.taken += 1;
        Some(true)
    }

    /// Sends a heartbeat by UDP if possible, and by TCP unless UDP alone suffices.
    pub(super) fn push_question(&mut self, peer: usize, body: &[u8]) {
        let sent = self.push_datagram(peer, HEARTBEAT, body);
        let now_ns = self.now_ns;
        if let Some(udp) = &mut self.peers[peer].lane {
            let carried = udp.lane.carries();
            let enough = sent && udp.lane.ask();
            if carried && !enough {
                mark(Mark::LaneFellSilent);
            }
            if enough && now_ns < udp.streamed_ns + STREAM_NS {
                return;
            }
            udp.streamed_ns = now_ns;
        }
        self.push_frame(peer, HEARTBEAT, body);
    }

    /// Acknowledges a heartbeat over the transport on which it arrived.
    pub(super) fn push_answer(&mut self, peer: usize, body: &[u8], way: Way) {
        if way == Way::Connection || !self.push_datagram(peer, HEARTBEAT_ACK, body) {
            self.push_frame(peer, HEARTBEAT_ACK, body);
        }
    }

    /// Queues a datagram. Returns false if the peer has no UDP channel.
    fn push_datagram(&mut self, peer: usize, kind: u8, body: &[u8]) -> bool {
        let peer = &mut self.peers[peer];
        let (Some(connection), Some(udp)) = (peer.connection, &mut peer.lane) else { return false };
        let Some((port, bytes)) = udp.lane.next(kind, body) else { return false };
        self.lanes.counts.sent += 1;
        self.lanes.outgoing.push(Parcel { connection, port, bytes });
        true
    }

    /// Called on a TCP acknowledgement, which shows that the peer is up. Warns once if its datagrams are not getting
    /// through.
    pub(super) fn note_silent_lane(&mut self, peer: usize) {
        let peer = &mut self.peers[peer];
        if let Some(udp) = &mut peer.lane
            && udp.lane.is_silent()
            && !std::mem::replace(&mut udp.told, true)
        {
            tracing::warn!(peer = peer.node, "UDP heartbeats are not acknowledged: also sending them over TCP");
        }
    }
}
