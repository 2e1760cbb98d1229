//! A TCP socket with a TLS [`Session`]: blocking during the handshake, then asynchronous on a shard.

use std::cell::RefCell;
use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::rc::Rc;
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use super::polled::PolledStream;
use super::reactor::Reactor;
use super::socket::{ended, read_tcp_by, time_left};
use crate::tls::{Inbox, Proof, Session, Tls};

/// The most bytes that the other end may send before it is authenticated.
const HANDSHAKE_BYTES_MAX: usize = 32 << 10;

/// A blocking TLS connection. One thread may read while another one writes.
pub struct TlsStream {
    socket: TcpStream,
    /// This lock is never held while the socket blocks.
    session: Mutex<Session>,
    inbox: Mutex<Inbox>,
    proof: Option<Proof>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}

impl TlsStream {
    pub(super) fn new(socket: TcpStream, session: Session) -> Self {
        Self { socket, session: session.into(), inbox: Mutex::default(), proof: None }
    }

    /// The underlying socket, for setting options.
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// The other end's authenticated identity.
    pub fn proof(&self) -> Option<&Proof> {
        self.proof.as_ref()
    }

    /// The socket, the session and the undecrypted bytes, for a non-blocking driver.
    pub fn into_parts(self) -> (TcpStream, Session, Inbox) {
        let session = self.session.into_inner().expect("no holder panics");
        (self.socket, session, self.inbox.into_inner().expect("no holder panics"))
    }

    pub(super) fn prove(&mut self, tls: &Tls) -> Result<&Proof, String> {
        Ok(self.proof.insert(tls.prove(&lock(&self.session))?))
    }

    pub(super) fn shake_hands(&self, deadline: Instant) -> io::Result<()> {
        let mut inbox = lock(&self.inbox);
        let mut total = 0;
        while lock(&self.session).is_handshaking() {
            if total > HANDSHAKE_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, "its TLS handshake is longer than 32 KiB"));
            }
            let read = read_tcp_by(&self.socket, deadline, |mut socket| socket.read(inbox.space()))?;
            if read == 0 {
                return Err(ended());
            }
            total += read;
            inbox.filled(read);
            let progress = lock(&self.session).shake_hands(&mut inbox);
            self.socket.set_write_timeout(Some(time_left(deadline)?))?;
            // Send after a failure too: the TLS alert carries the reason.
            let sent = self.send();
            progress?;
            sent?;
        }
        Ok(())
    }

    pub(super) fn send(&self) -> io::Result<()> {
        let mut bytes = Vec::new();
        lock(&self.session).send(&mut bytes)?;
        (&self.socket).write_all(&bytes)
    }

    /// Reads some plaintext, calling `receive` for ciphertext.
    pub(super) fn read_with(
        &self,
        buf: &mut [u8],
        receive: impl Fn(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let mut inbox = lock(&self.inbox);
        loop {
            if let Some(bytes) = lock(&self.session).decrypt(&mut inbox, buf)? {
                return Ok(bytes);
            }
            match receive(inbox.space())? {
                // Frames carry their lengths, so truncation is detected even without TLS's close_notify.
                0 => return Ok(0),
                bytes => inbox.filled(bytes),
            }
        }
    }

    /// Reads some bytes; 0 at the end.
    ///
    /// # Errors
    /// On a socket error, or if the bytes were altered in transit. After a timeout the stream is still usable.
    pub fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        self.read_with(buf, |space| (&self.socket).read(space))
    }

    /// Sends all bytes.
    ///
    /// # Errors
    /// If the connection has failed.
    pub fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let encrypted = lock(&self.session).encrypt(&[IoSlice::new(bytes)])?;
            bytes = &bytes[encrypted..];
            self.send()?;
        }
        Ok(())
    }
}

/// A non-blocking TLS connection, driven by its thread's [`Reactor`].
pub(super) struct PolledTls {
    pub(super) socket: PolledStream,
    session: RefCell<Session>,
    inbox: RefCell<Inbox>,
}

impl PolledTls {
    pub(super) fn new(reactor: &Rc<Reactor>, stream: TlsStream) -> Self {
        let (socket, session, inbox) = stream.into_parts();
        Self { socket: PolledStream::new(reactor, socket), session: session.into(), inbox: inbox.into() }
    }

    pub(super) fn poll_read(&self, context: &Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut session = self.session.borrow_mut();
        let mut inbox = self.inbox.borrow_mut();
        loop {
            if let Some(bytes) = session.decrypt(&mut inbox, buf)? {
                return Poll::Ready(Ok(bytes));
            }
            let bytes = ready!(self.socket.poll_read(context, inbox.space()))?;
            if bytes == 0 {
                return Poll::Ready(Ok(0));
            }
            inbox.filled(bytes);
            // The reader cannot tell from the plaintext that more input is waiting, and would never yield its thread.
            self.socket.wait_before_reading();
        }
    }

    pub(super) fn shrink(&self) {
        self.inbox.borrow_mut().shrink();
    }

    /// Encrypts and sends until the socket is full. Returns the plaintext bytes consumed.
    pub(super) fn try_send(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut session = self.session.borrow_mut();
        let mut slices = slices.to_vec();
        let mut taken = 0;
        let mut left = &mut slices[..];
        while session.send(&mut &self.socket)? && !left.is_empty() {
            let bytes = session.encrypt(left)?;
            IoSlice::advance_slices(&mut left, bytes);
            taken += bytes;
        }
        Ok(taken)
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.session.borrow().has_unsent()
    }

    pub(super) fn poll_flush(&self, context: &Context<'_>) -> Poll<io::Result<()>> {
        while !self.session.borrow_mut().send(&mut &self.socket)? {
            ready!(self.socket.poll_writable(context));
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn poll_write(&self, context: &Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_flush(context))?;
        Poll::Ready(self.try_send(&[IoSlice::new(buf)]))
    }
}
