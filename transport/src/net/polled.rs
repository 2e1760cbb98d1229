//! An asynchronous TCP socket, driven by its thread's [`Reactor`].

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::net::TcpStream;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, Shutdown};

use super::platform::SEND_FLAGS;
use super::reactor::{BUFFER_BYTES, Direction, Reactor, Readiness};

/// After this many consecutive short reads, the socket returns to io_uring multishot receives.
const SHORT_READS: u8 = 16;

pub(super) struct PolledStream {
    // Declared first, so that they are dropped before the socket closes. An active receive has its own reference.
    readable: Box<dyn Readiness>,
    writable: Box<dyn Readiness>,
    socket: Rc<TcpStream>,
    /// The next read asks the reactor first. Only the reactor's result clears this: it may have buffered earlier bytes.
    is_empty: Cell<bool>,
    /// Short reads remaining until the socket returns to io_uring multishot receives.
    short_reads_due: Cell<u8>,
}

impl PolledStream {
    pub(super) fn new(reactor: &Rc<Reactor>, socket: TcpStream) -> Self {
        Self {
            readable: reactor.readiness(&socket, Direction::Read),
            writable: reactor.readiness(&socket, Direction::Write),
            socket: Rc::new(socket),
            is_empty: Cell::new(false),
            short_reads_due: Cell::new(0),
        }
    }

    pub(super) fn poll_read(&self, context: &Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        loop {
            if self.is_empty.get() {
                let received = self.readable.poll_receive(context, &self.socket, buf, self.short_reads_due.get() > 0);
                if let Some(bytes) = ready!(received)? {
                    self.record_read(bytes);
                    return Poll::Ready(Ok(bytes));
                }
                self.is_empty.set(false);
            }
            match rustix::net::recv(&self.socket, &mut *buf, RecvFlags::DONTWAIT) {
                Ok((bytes, _)) => {
                    self.record_read(bytes);
                    // After a read that did not fill its buffer, the socket is most likely empty.
                    self.is_empty.set(0 < bytes && bytes < buf.len());
                    return Poll::Ready(Ok(bytes));
                }
                Err(Errno::AGAIN) => self.is_empty.set(true),
                Err(Errno::INTR) => {}
                Err(error) => return Poll::Ready(Err(error.into())),
            }
        }
    }

    fn record_read(&self, bytes: usize) {
        self.short_reads_due.set(if bytes >= BUFFER_BYTES {
            SHORT_READS
        } else {
            self.short_reads_due.get().saturating_sub(1)
        });
    }

    /// Makes the next read wait for the reactor instead of trying the socket directly.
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
        // This fails only if the connection is already closed.
        let _ = rustix::net::shutdown(&self.socket, Shutdown::Both);
    }
}

/// A write to a full socket returns 0.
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

/// Sends without waiting. Returns 0 if the socket is full.
fn send(socket: impl std::os::fd::AsFd, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    loop {
        match rustix::net::sendmsg(&socket, slices, &mut SendAncillaryBuffer::default(), SEND_FLAGS) {
            Ok(sent) => return Ok(sent),
            Err(Errno::AGAIN) => return Ok(0),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}
