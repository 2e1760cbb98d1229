//! An asynchronous UDP socket, driven by its thread's [`Reactor`].

use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::task::{Poll, ready};

use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::platform::{SEND_FLAGS, prepare_socket};
use super::reactor::{Direction, Reactor, Readiness};

/// A bound socket that belongs to the executor of this thread.
pub struct DatagramSocket {
    // Declared first, so that it is dropped before the socket closes.
    readable: Box<dyn Readiness>,
    socket: UdpSocket,
    port: u16,
}

impl DatagramSocket {
    /// Binds a socket to an address, at a port that the system chooses; the port in `address` is ignored.
    ///
    /// # Errors
    /// If the socket cannot be bound.
    ///
    /// # Panics
    /// On a thread without a [`Reactor`].
    pub fn bind(mut address: SocketAddr) -> io::Result<Self> {
        address.set_port(0);
        let socket = UdpSocket::bind(address)?;
        let port = socket.local_addr()?.port();
        prepare_socket(&socket)?;
        Ok(Self { readable: Reactor::current().readiness(&socket, Direction::Read), socket, port })
    }

    /// The local UDP port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Waits for a datagram from any sender, and returns its length. A datagram longer than `buf` is truncated. Only
    /// one task may wait.
    ///
    /// # Errors
    /// On a socket error.
    pub async fn receive(&self, buf: &mut [u8]) -> io::Result<usize> {
        poll_fn(|context| {
            loop {
                match rustix::net::recv(&self.socket, &mut *buf, RecvFlags::DONTWAIT) {
                    Ok((bytes, _)) => return Poll::Ready(Ok(bytes)),
                    Err(Errno::AGAIN) => ready!(self.readable.poll(context)),
                    Err(Errno::INTR) => {}
                    Err(error) => return Poll::Ready(Err(error.into())),
                }
            }
        })
        .await
    }

    /// Sends a datagram without waiting. If the socket is full, the datagram is dropped.
    ///
    /// # Errors
    /// On a socket error; the datagram is lost.
    pub fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        match rustix::net::sendto(&self.socket, bytes, SEND_FLAGS, &to) {
            Ok(_) | Err(Errno::AGAIN) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
