//! One wait for everything that a thread's tasks wait for: sockets, the disk and the mailbox.
//!
//! The loop that runs the tasks calls [`Reactor::enter`] when none of them is ready, and then [`Reactor::wake`]. The backend is
//! an io_uring, or readiness polling.

use std::cell::RefCell;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::io::Errno;

use super::platform::ring;
use super::poller::Poller;

/// A message of this length costs less to read by a call of its own than to copy from a buffer of the ring.
pub(super) const BUFFER_BYTES: usize = 16 << 10;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

/// [`Reactor`] documents the methods.
pub(super) trait Backend {
    fn receives(&self) -> bool;
    fn enter(&self, wait: Duration) -> io::Result<()>;
    fn is_ready(&self) -> bool;
    fn wake(&self);
    fn readiness(self: Rc<Self>, fd: RawFd, direction: Direction) -> Box<dyn Readiness>;
}

/// One descriptor that is waited for, in one direction, by one task at a time.
pub(super) trait Readiness {
    /// Ready once for each time that the descriptor was found ready, also if it was so before the wait began.
    fn poll(&self, context: &Context<'_>) -> Poll<()>;

    /// As [`Event::poll`]; `fd` is this descriptor.
    fn poll_event(&self, context: &Context<'_>, fd: BorrowedFd<'_>) -> Poll<()>;

    /// Takes bytes that the backend has received from the socket, which is this descriptor. `None`: the caller is to read by
    /// itself. If the caller expects much, no receive is begun.
    fn poll_receive(
        &self,
        context: &Context<'_>,
        _socket: &Rc<TcpStream>,
        _buf: &mut [u8],
        _expects_much: bool,
    ) -> Poll<Result<Option<usize>, Errno>> {
        self.poll(context).map(|()| Ok(None))
    }
}

/// The receives and polls of one thread.
pub struct Reactor(Rc<dyn Backend>);

impl Reactor {
    /// Creates a reactor on io_uring. From now on, connections that are made on this thread wait with it.
    ///
    /// # Errors
    /// When io_uring cannot be used.
    pub fn install() -> io::Result<Rc<Self>> {
        ring::open(true).map(Self::install_with)
    }

    /// Like [`Reactor::install`], with only what Linux 5.15 has.
    ///
    /// # Errors
    /// When io_uring cannot be used.
    pub fn install_polling() -> io::Result<Rc<Self>> {
        ring::open(false).map(Self::install_with)
    }

    /// Like [`Reactor::install`], on epoll or kqueue.
    ///
    /// # Errors
    /// When the process has too many open files.
    pub fn install_portable() -> io::Result<Rc<Self>> {
        Ok(Self::install_with(Rc::new(Poller::new()?)))
    }

    fn install_with(backend: Rc<dyn Backend>) -> Rc<Self> {
        let reactor = Rc::new(Self(backend));
        CURRENT.set(Some(Rc::clone(&reactor)));
        reactor
    }

    /// Drops the thread's reference to its reactor.
    pub fn uninstall() {
        CURRENT.take();
    }

    pub(super) fn current() -> Rc<Self> {
        CURRENT.with_borrow(Clone::clone).expect("sockets need a reactor on their thread")
    }

    /// Whether the backend receives short messages itself.
    pub fn receives(&self) -> bool {
        self.0.receives()
    }

    /// Waits until a descriptor is ready, for at most this long.
    ///
    /// # Errors
    /// When the backend fails: nobody will be woken any more.
    pub fn enter(&self, wait: Duration) -> io::Result<()> {
        self.0.enter(wait)
    }

    /// Whether a descriptor has become ready. On io_uring this makes no system call.
    pub fn is_ready(&self) -> bool {
        self.0.is_ready()
    }

    /// Wakes the tasks whose descriptors are ready.
    pub fn wake(&self) {
        self.0.wake();
    }

    /// `fd` must stay open until the result is dropped.
    pub(super) fn readiness(&self, fd: &impl AsRawFd, direction: Direction) -> Box<dyn Readiness> {
        Rc::clone(&self.0).readiness(fd.as_raw_fd(), direction)
    }
}

/// An eventfd or a pipe that other threads or rings raise.
pub struct Event<'fd> {
    fd: BorrowedFd<'fd>,
    readiness: Box<dyn Readiness>,
}

impl<'fd> Event<'fd> {
    /// An event that tasks of this reactor's thread wait for.
    pub fn new(reactor: &Reactor, fd: BorrowedFd<'fd>) -> Self {
        Self { fd, readiness: reactor.readiness(&fd, Direction::Read) }
    }

    /// Ready when it was raised since the last time.
    pub fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.readiness.poll_event(context, self.fd)
    }
}
