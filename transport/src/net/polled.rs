//! A TCP socket that waits with this thread's [`Reactor`].

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::net::TcpStream;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, Shutdown};

use super::reactor::{Reactor, Readiness};

/// A connected socket.
pub(super) struct PolledStream {
    // Before the socket, which must stay open until nobody waits for it.
    readable: Readiness,
    writable: Readiness,
    socket: TcpStream,
    /// The last read did not fill its buffer, so the socket is most likely empty: a poll saves the read that would say so.
    is_empty: Cell<bool>,
}

impl PolledStream {
    pub(super) fn new(reactor: &Rc<Reactor>, socket: TcpStream) -> Self {
        Self {
            readable: Readiness::to_read(reactor, &socket),
            writable: Readiness::to_write(reactor, &socket),
            socket,
            is_empty: Cell::new(false),
        }
    }

    pub(super) fn poll_read(&self, context: &Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            if self.is_empty.get() {
                ready!(self.readable.poll(context));
                self.is_empty.set(false);
            }
            match rustix::net::recv(&self.socket, &mut *buf, RecvFlags::DONTWAIT) {
                Ok((bytes, _)) => {
                    self.is_empty.set(0 < bytes && bytes < buf.len());
                    return Poll::Ready(Ok(bytes));
                }
                Err(Errno::AGAIN) => self.is_empty.set(true),
                Err(Errno::INTR) => {}
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
    }

    /// The next read asks the reactor first.
    pub(super) fn wait_before_reading(&self) {
        self.is_empty.set(true);
    }

    pub(super) fn poll_writable(&self, context: &Context<'_>) -> Poll<()> {
        self.writable.poll(context)
    }

    pub(super) fn try_send(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        send(&self.socket, slices)
    }

    pub(super) fn poll_write(&self, context: &Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            match send(&self.socket, &[IoSlice::new(buf)]) {
                Ok(0) => ready!(self.writable.poll(context)),
                sent => return Poll::Ready(sent),
            }
        }
    }

    pub(super) fn shutdown(&self) {
        // It can only fail because there is no connection any more, which is the goal.
        let _ = rustix::net::shutdown(&self.socket, Shutdown::Both);
    }
}

/// A full socket takes 0 bytes.
impl io::Write for &PolledStream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.try_send(&[IoSlice::new(buf)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_send(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends what a socket takes at once: 0 if it takes nothing.
pub(super) fn send(socket: impl std::os::fd::AsFd, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    loop {
        match rustix::net::sendmsg(&socket, slices, &mut SendAncillaryBuffer::default(), flags) {
            Ok(sent) => return Ok(sent),
            Err(Errno::AGAIN) => return Ok(0),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
