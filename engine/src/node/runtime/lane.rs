//! The driver's part of the lanes: a socket for datagrams, and the addresses of the peers' sockets.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use synod_transport::datagram::DATAGRAM_BYTES_MAX;
use synod_transport::net::datagrams::DatagramSocket;

use super::Driver;
use super::connections::Link;
use crate::clock::now_ns;
use crate::config::hosts;
use crate::node::yielding::yield_now;
use crate::shard::Shard;
use crate::shard::lane::Parcel;

/// A node's sockets for datagrams are at the address at which it listens; a connection that it dialled may come from another
/// address of the same machine.
pub(super) struct LaneSocket {
    socket: DatagramSocket,
}

impl LaneSocket {
    /// The socket of a node that listens at `own`.
    pub(super) fn open(own: SocketAddr) -> Result<Self, String> {
        let socket = DatagramSocket::bind(own)
            .map_err(|error| format!("no socket for datagrams at {}: {error}; see `udp_lane`", own.ip()))?;
        Ok(Self { socket })
    }

    pub(super) fn port(&self) -> u16 {
        self.socket.port()
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.socket.receive(buffer).await
    }

    /// Sends a shard's datagram to a node that listens at `address`. If it cannot be sent, it counts as lost on the way.
    fn send(&self, mut address: SocketAddr, parcel: &Parcel) {
        address.set_port(parcel.port);
        if let Err(error) = self.socket.send(&parcel.bytes, address) {
            tracing::debug!(%address, %error, "a datagram is not sent");
        }
    }
}

impl Driver {
    /// Sends a shard's datagrams to its peers, as far as the socket accepts them immediately.
    pub(super) fn send_datagrams(&self, shard: &mut Shard, links: &rustc_hash::FxHashMap<u64, Rc<Link>>) {
        for parcel in std::mem::take(&mut shard.lanes.outgoing) {
            if let Some(lane) = &*self.lane.borrow()
                && let Some((node, _)) = links.get(&parcel.connection).and_then(|link| link.peer)
                && let Some(address) = shard.address_of(node).and_then(hosts::known)
            {
                lane.send(address, &parcel);
            }
        }
    }

    /// Receives datagrams. Those from strangers do not cost a turn.
    pub(super) async fn take_datagrams(self: Rc<Self>, lane: Rc<LaneSocket>) {
        // One byte more, so that a datagram that is too long is noticed instead of being truncated.
        let mut buffer = [0; DATAGRAM_BYTES_MAX + 1];
        loop {
            match lane.receive(&mut buffer).await {
                Ok(len) => {
                    let mut shard = self.shard.borrow_mut();
                    shard.now_ns = now_ns();
                    if shard.on_datagram(&buffer[..len]) {
                        self.turn.set();
                    }
                }
                // The peers notice this, and fall back on their connections.
                Err(error) => return tracing::warn!(%error, "no more datagrams are taken in"),
            }
            yield_now().await;
        }
    }
}
