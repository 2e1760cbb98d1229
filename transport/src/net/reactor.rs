//! The reactor: a thread's single wait for sockets, the disk and the mailbox.
//!
//! The event loop calls [`Reactor::enter`] when no task is ready, and then [`Reactor::wake`]. The backend is io_uring
//! or readiness polling.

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

/// The size of an io_uring receive buffer. From this length on, a separate read call is cheaper than a copy.
pub(super) const BUFFER_BYTES: usize = 16 << 10;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

/// The io_uring or polling implementation of a [`Reactor`], which documents the methods.
pub(super) trait Backend {
    fn receives(&self) -> bool;
    fn enter(&self, wait: Duration) -> io::Result<()>;
    fn is_ready(&self) -> bool;
    fn wake(&self);
    fn readiness(self: Rc<Self>, fd: RawFd, direction: Direction) -> Box<dyn Readiness>;
}

/// One direction of a descriptor, awaited by one task at a time.
pub(super) trait Readiness {
    /// Ready once per readiness event, including readiness that predates the wait.
    fn poll(&self, context: &Context<'_>) -> Poll<()>;

    /// As [`Event::poll`]; `fd` is this descriptor.
    fn poll_event(&self, context: &Context<'_>, fd: BorrowedFd<'_>) -> Poll<()>;

    /// Copies out bytes that the backend received from `socket`, which is this descriptor. `None` means that the caller
    /// must read the socket itself. No receive is started if the caller expects a long message.
    fn poll_receive(
        &self,
        context: &Context<'_>,
        _socket: &Rc<TcpStream>,
        _buf: &mut [u8],
        _expects_long: bool,
    ) -> Poll<Result<Option<usize>, Errno>> {
        self.poll(context).map(|()| Ok(None))
    }
}

/// One thread's I/O event loop backend: waits for its sockets and other descriptors.
pub struct Reactor(Rc<dyn Backend>);

impl Reactor {
    /// Creates an io_uring reactor, which drives all connections created on this thread from now on.
    ///
    /// # Errors
    /// When io_uring cannot be used.
    pub fn install() -> io::Result<Rc<Self>> {
        ring::open(true).map(Self::install_with)
    }

    /// Like [`Reactor::install`], using only features of Linux 5.15.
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

    /// Whether io_uring delivers short messages directly, without a separate read call.
    pub fn receives(&self) -> bool {
        self.0.receives()
    }

    /// Waits until a descriptor is ready, for at most `wait`.
    ///
    /// # Errors
    /// If the backend fails: no task will be woken again.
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

    /// Registers one direction of `fd`, which must stay open until the result is dropped.
    pub(super) fn readiness(&self, fd: &impl AsRawFd, direction: Direction) -> Box<dyn Readiness> {
        Rc::clone(&self.0).readiness(fd.as_raw_fd(), direction)
    }
}

/// An eventfd or a pipe that other threads or io_uring instances signal.
pub struct Event<'fd> {
    fd: BorrowedFd<'fd>,
    readiness: Box<dyn Readiness>,
}

impl<'fd> Event<'fd> {
    /// An event that tasks on the reactor's thread can await.
    pub fn new(reactor: &Reactor, fd: BorrowedFd<'fd>) -> Self {
        Self { fd, readiness: reactor.readiness(&fd, Direction::Read) }
    }

    /// Ready if the event was raised since it was last ready.
    pub fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.readiness.poll_event(context, self.fd)
    }
}
