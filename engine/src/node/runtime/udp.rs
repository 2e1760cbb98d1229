//! Socket I/O for UDP heartbeats.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use synod_transport::datagram::DATAGRAM_BYTES_MAX;
use synod_transport::net::datagrams::DatagramSocket;

use super::Driver;

use crate::api::yielding::yield_now;
use crate::clock::now_ns;
use crate::config::hosts;
use crate::shard::Shard;
use crate::shard::peers::udp_heartbeats::OutgoingDatagram;

/// A shard's UDP socket. Datagrams go to a node's listen address, because a connection that the node dialed may come
/// from another address of the same host.
pub(super) struct HeartbeatSocket {
    socket: DatagramSocket,
}

impl HeartbeatSocket {
    /// Binds a socket for a node that listens at `own`.
    pub(super) fn open(own: SocketAddr) -> Result<Self, String> {
        let socket = DatagramSocket::bind(own).map_err(|error| {
            format!("cannot bind the UDP heartbeat socket at {}: {error}; see `udp_lane`", own.ip())
        })?;
        Ok(Self { socket })
    }

    pub(super) fn port(&self) -> u16 {
        self.socket.port()
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.receive(buffer).await
    }

    /// Sends a datagram to the node that listens at `address`. A failure counts as packet loss.
    fn send(&self, mut address: SocketAddr, datagram: &OutgoingDatagram) {
        address.set_port(datagram.port);
        if let Err(error) = self.socket.send(&datagram.bytes, address) {
            tracing::debug!(%address, %error, "cannot send a UDP heartbeat");
        }
    }
}

impl Driver {
    /// Sends the shard's queued datagrams without blocking.
    pub(super) fn send_datagrams(&self, shard: &Shard, datagrams: &mut Vec<OutgoingDatagram>) {
        for datagram in datagrams.drain(..) {
            if let Some(udp) = &*self.udp.borrow()
                && let Some(peer) = self.links.borrow().get(&datagram.connection).and_then(|link| link.peer)
                && let Some(address) = shard.address_of(peer.node).and_then(hosts::known)
            {
                udp.send(address, &datagram);
            }
        }
    }

    /// Receives heartbeat datagrams. Those from unknown senders do not trigger the event loop.
    pub(super) async fn receive_datagrams(self: Rc<Self>, udp: Rc<HeartbeatSocket>) {
        // The extra byte detects oversized datagrams, which would otherwise be truncated silently.
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        loop {
            match udp.receive(&mut buffer).await {
                Ok(len) => {
                    let mut shard = self.shard.borrow_mut();
                    shard.set_now(now_ns());
                    if shard.on_datagram(&buffer[..len]) {
                        self.turn.set();
                    }
                }
                // The peers notice, and fall back to heartbeats over TCP.
                Err(error) => {
                    return tracing::warn!(%error, "the UDP heartbeat socket failed: no longer receiving on it");
                }
            }
            yield_now().await;
        }
    }
}
