//! The blocking reads and writes of a client's connection.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use synod_transport::Socket;
use synod_transport::net::encrypted::TlsStream;

/// The deadline is checked after encrypting and writing this many bytes.
const TLS_WRITE_BYTES_MAX: usize = 64 << 10;
/// An `Instant` cannot be as far away as a timeout.
const WAIT_MAX: Duration = Duration::from_secs(86_400);

/// Clones share the socket.
#[derive(Clone)]
pub(super) enum Stream {
    Plain(Arc<TcpStream>),
    Tls(Arc<TlsStream>),
    /// A node's connection over its custom transport.
    Own(Arc<Socket>),
}

impl Stream {
    fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Plain(stream) => Some(stream),
            Self::Tls(stream) => Some(stream.socket()),
            Self::Own(_) => None,
        }
    }

    /// Makes reads on TCP return at once.
    pub(super) fn set_nonblocking(&self, nonblocking: bool) -> io::Result<()> {
        self.tcp().map_or(Ok(()), |socket| socket.set_nonblocking(nonblocking))
    }

    /// Ends the writes. Errors only mean that the connection is already closed.
    pub(super) fn end(&self) {
        match self {
            Self::Plain(stream) => drop(stream.shutdown(Shutdown::Write)),
            Self::Tls(stream) => drop(stream.socket().shutdown(Shutdown::Write)),
            Self::Own(socket) => socket.shutdown(),
        }
    }

    pub(super) fn read(&self, buf: &mut [u8], wait: Duration) -> io::Result<usize> {
        if let Some(socket) = self.tcp() {
            socket.set_read_timeout(Some(wait))?;
        }
        match self {
            Self::Plain(stream) => (&**stream).read(buf),
            Self::Tls(stream) => stream.read(buf),
            Self::Own(socket) => socket.read_by(buf, Instant::now() + wait.min(WAIT_MAX)),
        }
    }

    /// Writes some of the bytes, and returns their number: 0 if the socket stays full for `wait`. Only a plaintext write
    /// can be resumed, so any other may take until `timeout`.
    pub(super) fn write(&self, bytes: &[u8], wait: Duration, timeout: Duration) -> io::Result<usize> {
        if let Some(socket) = self.tcp()
            && poll(&mut [PollFd::new(socket, PollFlags::OUT)], wait.try_into().ok().as_ref())? == 0
        {
            return Ok(0);
        }
        let limit = |timeout: Duration| Some(timeout.max(Duration::from_millis(1)));
        match self {
            Self::Plain(stream) => stream.set_write_timeout(limit(wait)).and_then(|()| (&**stream).write(bytes)),
            Self::Tls(stream) => {
                // A stall takes two timeouts: the first ends in a partial write.
                stream.socket().set_write_timeout(limit(timeout / 2))?;
                let piece = &bytes[..bytes.len().min(TLS_WRITE_BYTES_MAX)];
                stream.write_all(piece).map(|()| piece.len())
            }
            Self::Own(socket) => {
                socket.write_all_by(bytes, Instant::now() + timeout.min(WAIT_MAX)).map(|()| bytes.len())
            }
        }
    }
}
