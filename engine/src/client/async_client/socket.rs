//! A client's TCP connection on tokio, with or without TLS.

use std::io::{self, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use synod_transport::Socket;
use synod_transport::tls::{Inbox, Session};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;

use crate::client::polled_client::split_socket;

pub(super) struct AsyncSocket {
    tcp: TcpStream,
    tls: Option<Box<(Session, Inbox)>>,
}

impl AsyncSocket {
    /// Takes over a socket after its handshake.
    pub(super) fn new(socket: Socket) -> io::Result<Self> {
        let (tcp, tls) = split_socket(socket);
        tcp.set_nonblocking(true)?;
        Ok(Self { tcp: TcpStream::from_std(tcp)?, tls })
    }

    /// Reads some bytes; returns 0 at end of stream.
    pub(super) fn poll_read(&mut self, context: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        let Some((session, inbox)) = self.tls.as_deref_mut() else { return poll_read(&mut self.tcp, context, buf) };
        loop {
            if let Some(bytes) = session.decrypt(inbox, buf)? {
                return Poll::Ready(Ok(bytes));
            }
            match ready!(poll_read(&mut self.tcp, context, inbox.space()))? {
                0 => return Poll::Ready(Ok(0)),
                bytes => inbox.filled(bytes),
            }
        }
    }

    /// Sends bytes and advances `unsent`. Ready once the kernel has accepted all of them.
    pub(super) fn poll_send(&mut self, context: &mut Context<'_>, unsent: &mut &[u8]) -> Poll<io::Result<()>> {
        while !unsent.is_empty() || self.tls.as_deref().is_some_and(|(session, _)| session.has_unsent()) {
            ready!(self.tcp.poll_write_ready(context))?;
            let mut tcp = NonBlocking(&self.tcp);
            let taken = match self.tls.as_deref_mut() {
                None => tcp.write(unsent)?,
                Some((session, _)) => match session.send(&mut tcp)? {
                    true => session.encrypt(&[IoSlice::new(unsent)])?,
                    false => 0,
                },
            };
            *unsent = &unsent[taken..];
        }
        Poll::Ready(Ok(()))
    }
}

/// Unlike `try_read`, this takes a short read for an empty socket, which saves a system call per response.
fn poll_read(tcp: &mut TcpStream, context: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
    let mut buf = ReadBuf::new(buf);
    Pin::new(tcp).poll_read(context, &mut buf).map_ok(|()| buf.filled().len())
}

/// Maps `WouldBlock` to a write of 0 bytes, as a TLS [`Session`] expects.
struct NonBlocking<'a>(&'a TcpStream);

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self.0.try_write_vectored(slices) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            written => written,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
