//! A socket for datagrams, which waits with the thread's [`Reactor`].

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
    // Before the socket, which must stay open until nobody waits for it.
    readable: Box<dyn Readiness>,
    socket: UdpSocket,
    port: u16,
}

impl DatagramSocket {
    /// Binds a socket to an address, at a port that the system chooses; the port in `address` is ignored.
    ///
    /// # Errors
    /// Those of the system.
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

    /// The port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Waits for a datagram from anywhere, and returns its length. What does not fit into `buf` is lost: a datagram
    /// that fills it may have been longer. Only one task may wait.
    ///
    /// # Errors
    /// Those of the socket.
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

    /// Sends a datagram if the socket takes it at once; otherwise it is lost, as it could be on its way.
    ///
    /// # Errors
    /// Those of the socket: this datagram is lost too.
    pub fn send(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        match rustix::net::sendto(&self.socket, bytes, SEND_FLAGS, &to) {
            Ok(_) | Err(Errno::AGAIN) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
