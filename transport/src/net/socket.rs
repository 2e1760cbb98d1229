//! A connection that no shard owns yet, with the blocking operations that a handshake needs.

use std::fmt;
use std::io::{self, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use super::encrypted::TlsStream;
use super::keepalive;
use super::transport::ByteStream;
use crate::tls::Proof;

/// A connection over TCP, TLS or a custom transport.
pub enum Socket {
    /// A plaintext TCP socket.
    Tcp(TcpStream),
    /// A TCP socket with TLS.
    Tls(Box<TlsStream>),
    /// A custom transport's stream.
    Own(Box<dyn ByteStream>),
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(stream) => stream.fmt(f),
            Self::Tls(_) => f.write_str("Tls"),
            Self::Own(_) => f.write_str("Own"),
        }
    }
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(stream)
    }
}

impl Socket {
    /// The TCP socket, if this is a plaintext one.
    pub fn into_tcp(self) -> Option<TcpStream> {
        match self {
            Self::Tcp(stream) => Some(stream),
            Self::Tls(_) | Self::Own(_) => None,
        }
    }

    /// The other end's authenticated identity, with TLS.
    pub fn proof(&self) -> Option<&Proof> {
        if let Self::Tls(stream) = self { stream.proof() } else { None }
    }

    /// The system's socket; `None` for a custom transport.
    pub fn tcp(&self) -> Option<&TcpStream> {
        match self {
            Self::Tcp(stream) => Some(stream),
            Self::Tls(stream) => Some(stream.socket()),
            Self::Own(_) => None,
        }
    }

    /// Sets the TCP options of every connection.
    pub(super) fn configure(&self) -> io::Result<()> {
        let Some(stream) = self.tcp() else { return Ok(()) };
        stream.set_nodelay(true)?;
        keepalive::enable(stream)
    }

    /// Reads some bytes before the deadline; 0 at the end.
    ///
    /// # Errors
    /// If the connection is broken, or [`io::ErrorKind::TimedOut`].
    pub fn read_by(&self, buf: &mut [u8], deadline: Instant) -> io::Result<usize> {
        match self {
            Self::Tcp(stream) => read_tcp_by(stream, deadline, |mut socket| socket.read(buf)),
            Self::Tls(stream) => {
                stream.read_with(buf, |space| read_tcp_by(stream.socket(), deadline, |mut socket| socket.read(space)))
            }
            Self::Own(stream) => {
                let read = wait_for(deadline, |context| stream.poll_read(context, buf))?;
                check_count(read, buf.len())
            }
        }
    }

    /// Fills `buf` before the deadline. It covers all reads together, so that a slow sender cannot hold the thread
    /// forever.
    pub(super) fn read_exact_by(&self, mut buf: &mut [u8], deadline: Instant) -> io::Result<()> {
        while !buf.is_empty() {
            time_left(deadline)?;
            match self.read_by(buf, deadline) {
                Ok(0) => return Err(ended()),
                Ok(n) => buf = &mut buf[n..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends all bytes before the deadline.
    ///
    /// # Errors
    /// If the connection is broken, or the deadline passes. Some bytes may have been sent then.
    pub fn write_all_by(&self, mut bytes: &[u8], deadline: Instant) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => {
                let mut socket = stream;
                stream.set_write_timeout(Some(time_left(deadline)?))?;
                socket.write_all(bytes)
            }
            Self::Tls(stream) => {
                stream.socket().set_write_timeout(Some(time_left(deadline)?))?;
                stream.write_all(bytes)
            }
            Self::Own(stream) => {
                while !bytes.is_empty() {
                    let sent = wait_for(deadline, |context| stream.poll_write(context, &[IoSlice::new(bytes)]))?;
                    bytes = &bytes[check_written(sent, bytes.len())?..];
                }
                Ok(())
            }
        }
    }

    pub(super) fn try_write_once(&self, bytes: &[u8]) {
        // One non-blocking attempt: the connection is about to be closed anyway.
        match self {
            Self::Tcp(stream) => {
                let mut socket = stream;
                let _ = stream.set_nonblocking(true);
                let _ = socket.write(bytes);
            }
            Self::Tls(stream) => {
                if stream.socket().set_nonblocking(true).is_ok() {
                    let _ = stream.write_all(bytes);
                }
            }
            Self::Own(stream) => {
                let _ = stream.poll_write(&mut Context::from_waker(Waker::noop()), &[IoSlice::new(bytes)]);
            }
        }
    }

    /// Ends the handshake's timeouts, for the connection's next owner.
    pub(super) fn clear_timeouts(&self) -> io::Result<()> {
        let Some(stream) = self.tcp() else { return Ok(()) };
        stream.set_write_timeout(None)?;
        stream.set_read_timeout(None)
    }

    /// Shuts down both directions. Errors are ignored: they only mean that the connection is already closed.
    pub fn shutdown(&self) {
        match self {
            Self::Tcp(stream) => drop(stream.shutdown(Shutdown::Both)),
            Self::Tls(stream) => drop(stream.socket().shutdown(Shutdown::Both)),
            Self::Own(stream) => stream.shutdown(),
        }
    }
}

pub(super) fn ended() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the other end closed the connection")
}

/// Reads or peeks before the deadline.
pub(super) fn read_tcp_by(
    stream: &TcpStream,
    deadline: Instant,
    mut read: impl FnMut(&TcpStream) -> io::Result<usize>,
) -> io::Result<usize> {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    loop {
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        match read(stream) {
            // Platforms report timeouts differently; the next iteration checks the deadline.
            Err(error) if matches!(error.kind(), Interrupted | TimedOut | WouldBlock) => {}
            read => return read,
        }
    }
}

/// Validates the byte count that a custom transport reported.
pub(super) fn check_count(given: usize, most: usize) -> io::Result<usize> {
    if given <= most {
        return Ok(given);
    }
    let text = format!("the transport breaks its contract: it moved {given} of {most} bytes");
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

/// Like [`check_count`], for a write, which must not be empty.
pub(super) fn check_written(given: usize, most: usize) -> io::Result<usize> {
    if given == 0 {
        return Err(io::Error::new(io::ErrorKind::WriteZero, "the transport breaks its contract: it wrote 0 bytes"));
    }
    check_count(given, most)
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Polls on this thread until the deadline.
fn wait_for<T>(deadline: Instant, mut poll: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>) -> io::Result<T> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut context = Context::from_waker(&waker);
    loop {
        match poll(&mut context) {
            Poll::Ready(result) => return result,
            Poll::Pending => thread::park_timeout(time_left(deadline)?),
        }
    }
}

pub(super) fn time_left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() {
        Err(io::Error::new(io::ErrorKind::TimedOut, "the other end did not finish the handshake in time"))
    } else {
        Ok(left)
    }
}

#[cfg(test)]
mod tests;
