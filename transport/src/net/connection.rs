//! An asynchronous connection, driven by its thread's [`Reactor`].
//!
//! Invariants:
//! - One reader and one writer at a time: the reactor keeps one waker for each direction.
//! - The socket is shut down before it is closed: a poll that is still armed keeps the file open, and the other end
//!   would not notice the close.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::rc::Rc;

use super::encrypted::PolledTls;
use super::own::CustomStream;
use super::platform::prepare_socket;
use super::polled::PolledStream;
use super::reactor::Reactor;
use super::socket::Socket;

/// One connection that belongs to the executor of this thread.
pub struct Connection {
    stream: Stream,
    reads: Cell<bool>,
    writes: Cell<bool>,
}

enum Stream {
    Polled(PolledStream),
    Tls(Box<PolledTls>),
    Own(CustomStream),
}

impl Connection {
    /// Takes over a connected socket, and sets `TCP_NODELAY`.
    ///
    /// # Errors
    /// When the socket is already broken.
    ///
    /// # Panics
    /// For a system socket, on a thread without a [`Reactor`].
    pub fn from_socket(socket: impl Into<Socket>) -> io::Result<Rc<Self>> {
        let stream = match socket.into() {
            Socket::Tcp(socket) => {
                // An embedder's own connection may be a Unix socket.
                if !socket2::SockRef::from(&socket).local_addr()?.is_unix() {
                    socket.set_nodelay(true)?;
                }
                prepare_socket(&socket)?;
                Stream::Polled(PolledStream::new(&Reactor::current(), socket))
            }
            Socket::Tls(stream) => {
                prepare_socket(stream.socket())?;
                Stream::Tls(Box::new(PolledTls::new(&Reactor::current(), *stream)))
            }
            Socket::Own(stream) => Stream::Own(CustomStream::new(stream)),
        };
        Ok(Rc::new(Self { stream, reads: Cell::new(false), writes: Cell::new(false) }))
    }

    /// Reads some bytes; 0 once the other end or [`shutdown`](Self::shutdown) has ended the stream. Cancel-safe. Never
    /// yields while bytes are available, so a reader that must not starve the executor has to yield explicitly.
    ///
    /// # Errors
    /// On a socket error, which ends the connection.
    ///
    /// # Panics
    /// When another read is in progress, or `buf` is empty: its 0 would look like the end.
    pub async fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        assert!(!buf.is_empty(), "an empty read would look like the end of the stream");
        let _guard = DirectionGuard::begin(&self.reads, "reader");
        poll_fn(|cx| match &self.stream {
            Stream::Polled(stream) => stream.poll_read(cx, buf),
            Stream::Tls(stream) => stream.poll_read(cx, buf),
            Stream::Own(stream) => stream.poll_read(cx, buf),
        })
        .await
    }

    /// Shrinks the TLS receive buffer, which long messages enlarge.
    pub fn shrink(&self) {
        if let Stream::Tls(stream) = &self.stream {
            stream.shrink();
        }
    }

    /// Sends without waiting. Returns the bytes sent: 0 if the socket is full.
    ///
    /// # Errors
    /// On a socket error, which ends the connection.
    pub fn try_send(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match &self.stream {
            Stream::Polled(stream) => stream.try_send(slices),
            Stream::Tls(stream) => stream.try_send(slices),
            Stream::Own(stream) => stream.try_send(slices),
        }
    }

    /// Waits until at least one byte is sent: for the remainder after a partial [`try_send`](Self::try_send).
    /// Cancel-safe.
    ///
    /// # Errors
    /// On a socket error, which ends the connection.
    ///
    /// # Panics
    /// When another write is in progress, or `buf` is empty.
    pub async fn write_some(&self, buf: &[u8]) -> io::Result<usize> {
        assert!(!buf.is_empty(), "a write must not be empty");
        let _guard = DirectionGuard::begin(&self.writes, "writer");
        poll_fn(|cx| match &self.stream {
            Stream::Polled(stream) => stream.poll_write(cx, buf),
            Stream::Tls(stream) => stream.poll_write(cx, buf),
            Stream::Own(stream) => stream.poll_write(cx, buf),
        })
        .await
    }

    /// Whether bytes reported as sent are still in the TLS buffer. If so, call [`flush`](Self::flush).
    pub fn has_unsent(&self) -> bool {
        matches!(&self.stream, Stream::Tls(stream) if stream.has_unsent())
    }

    /// Waits until the TLS buffer is written to the socket.
    ///
    /// # Errors
    /// On a socket error, which ends the connection.
    ///
    /// # Panics
    /// When another write is in progress.
    pub async fn flush(&self) -> io::Result<()> {
        let Stream::Tls(stream) = &self.stream else { return Ok(()) };
        let _guard = DirectionGuard::begin(&self.writes, "writer");
        poll_fn(|cx| stream.poll_flush(cx)).await
    }

    /// Shuts down both directions: the other end is notified, and pending reads and writes return. Idempotent.
    pub fn shutdown(&self) {
        match &self.stream {
            Stream::Polled(stream) => stream.shutdown(),
            Stream::Tls(stream) => stream.socket.shutdown(),
            Stream::Own(stream) => stream.shutdown(),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shutdown();
    }
}

/// Asserts that a connection has only one reader, or one writer, at a time.
struct DirectionGuard<'a>(&'a Cell<bool>);

impl<'a> DirectionGuard<'a> {
    fn begin(taken: &'a Cell<bool>, who: &str) -> Self {
        assert!(!taken.replace(true), "a connection has one {who} at a time");
        Self(taken)
    }
}

impl Drop for DirectionGuard<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}
