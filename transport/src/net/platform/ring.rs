//! The io_uring reactor: receives from sockets, and polls other descriptors.
//!
//! One system call submits the queued requests, waits, and returns the short messages that multishot receives have
//! collected. For long messages, and before Linux 6.1, the ring only polls, and the task reads with an ordinary
//! non-blocking call. Writes are always such calls.
//!
//! Invariants:
//! - the ring gets only the reactor's own memory, so the kernel never writes to freed memory, whatever the drop order;
//! - a socket stays open until its receive has ended, so that a reused descriptor's bytes cannot be stolen;
//! - while a socket has an active receive, or buffered bytes from one, it is not read in any other way.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::TcpStream;
use std::os::fd::{BorrowedFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue, types};
use rustix::event::PollFlags;
use rustix::io::{Errno, ReadWriteFlags};

use crate::net::reactor::{BUFFER_BYTES, Backend, Direction, Readiness};

mod buffers;

use buffers::{Buffers, Filled};

/// The submission queue's size. Overflowing it costs one more system call.
const RING_ENTRIES: u32 = 256;
/// The completion queue's size: about one per connection at most. The kernel buffers any overflow.
const COMPLETIONS: u32 = 4096;
/// An `io_uring_enter` that yields this many completions may have left more: the kernel runs only about twenty deferred
/// polls per call.
const FULL_BATCH: usize = 8;
/// The `user_data` of completions to ignore.
const IGNORED: u64 = u64::MAX;

/// One thread's io_uring, and the receives and polls in flight on it.
struct Ring {
    ring: RefCell<IoUring>,
    waits: RefCell<Waits>,
}

impl Drop for Ring {
    fn drop(&mut self) {
        if let Some(buffers) = self.waits.get_mut().buffers.take() {
            // SAFETY: only a ring that defers its work has buffers.
            unsafe { buffers.unregister(self.ring.get_mut()) };
        }
    }
}

#[derive(Default)]
struct Waits {
    all: Vec<Wait>,
    free: Vec<usize>,
    /// The buffers for multishot receives; `None` if the ring only polls.
    buffers: Option<Buffers>,
}

/// The state of waiting for one file descriptor, in one direction.
#[derive(Default)]
struct Wait {
    request: Request,
    has_fired: bool,
    /// The socket, while the kernel receives from it.
    socket: Option<Rc<TcpStream>>,
    received: VecDeque<Filled>,
    /// The error that ended the receive, after the `received` bytes. The socket will not report it again.
    error: Option<Errno>,
    /// The [`Readiness`] was dropped: free this entry at the final completion.
    is_dropped: bool,
    waker: Option<Waker>,
}

/// The state of a wait's poll or receive in the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Request {
    /// There is none, or its final completion has arrived.
    #[default]
    Idle,
    Active,
    /// Still active, but its cancellation is queued.
    Cancelling,
}

/// Creates the io_uring backend. Without `may_receive`, it only polls, and needs only Linux 5.15.
pub(in crate::net) fn open(may_receive: bool) -> io::Result<Rc<dyn Backend>> {
    let mut plain = IoUring::builder();
    plain.setup_cqsize(COMPLETIONS);
    // From Linux 6.1 on, a ready descriptor need not interrupt the thread: the kernel defers its work to the next call.
    let mut deferring = plain.clone();
    deferring.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
    let mut buffers = None;
    let ring = if may_receive && let Ok(ring) = deferring.build(RING_ENTRIES) {
        match Buffers::register(&ring) {
            Ok(registered) => buffers = Some(registered),
            Err(error) => tracing::warn!(%error, "io_uring has no receive buffers: each message costs one more call"),
        }
        ring
    } else {
        plain.build(RING_ENTRIES)?
    };
    Ok(Rc::new(Ring { ring: RefCell::new(ring), waits: RefCell::new(Waits { buffers, ..Waits::default() }) }))
}

impl Ring {
    fn enter_once(ring: &mut IoUring, wait: Duration) -> io::Result<()> {
        let queued = ring.submission().len() as u32;
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        // Otherwise `top` shows an idle shard as waiting for the disk.
        flags.set(EnterFlags::NO_IOWAIT, ring.params().is_feature_no_iowait());
        let time = wait.into();
        let wanted = if wait.is_zero() { 0 } else { 1 };
        let args = types::SubmitArgs::new().timespec(&time);
        // SAFETY: `args` is the argument that `EXT_ARG` announces; it and the time that it points to outlive the call.
        let entered = unsafe { ring.submitter().enter(queued, wanted, flags.bits(), Some(&args)) };
        match entered {
            Ok(_) => Ok(()),
            // Timeout, signal, temporary lack of memory, or a completion backlog: the entries stay queued.
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::TIME | Errno::INTR | Errno::AGAIN | Errno::BUSY) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Queues a submission entry for the next system call; false if there is no room.
    fn push(&self, entry: &squeue::Entry) -> bool {
        let mut ring = self.ring.borrow_mut();
        if ring.submission().is_full() && ring.submit().is_err() {
            return false;
        }
        // SAFETY: no entry points to memory of its own, and the buffers live as long as the ring uses them.
        unsafe { ring.submission().push(entry) }.is_ok()
    }
}

impl Backend for Ring {
    fn receives(&self) -> bool {
        self.waits.borrow().buffers.is_some()
    }

    fn enter(&self, wait: Duration) -> io::Result<()> {
        let mut ring = self.ring.borrow_mut();
        if wait.is_zero() && ring.submission().is_empty() && !ring.submission().taskrun() {
            return Ok(());
        }
        loop {
            let before = ring.completion().len();
            Self::enter_once(&mut ring, if before == 0 { wait } else { Duration::ZERO })?;
            if ring.completion().len() < before + FULL_BATCH {
                return Ok(());
            }
        }
    }

    fn is_ready(&self) -> bool {
        let mut ring = self.ring.borrow_mut();
        let is_deferred = ring.submission().taskrun();
        is_deferred || !ring.completion().is_empty()
    }

    fn wake(&self) {
        let mut ring = self.ring.borrow_mut();
        let mut waits = self.waits.borrow_mut();
        let Waits { all, free, buffers } = &mut *waits;
        for entry in ring.completion().filter(|entry| entry.user_data() != IGNORED) {
            let index = entry.user_data() as usize;
            let wait = &mut all[index];
            if let Some(buffers) = buffers
                && let Some(filled) = buffers.take(&entry)
            {
                if wait.is_dropped || filled.len() == 0 {
                    buffers.release(filled);
                } else {
                    wait.received.push_back(filled);
                }
            }
            if !cqueue::more(entry.flags()) {
                wait.request = Request::Idle;
                if wait.socket.take().is_some() && entry.result() < 0 {
                    wait.error = match Errno::from_raw_os_error(-entry.result()) {
                        // These end only the receive, and not the connection.
                        Errno::NOBUFS | Errno::CANCELED => None,
                        error => Some(error),
                    };
                }
                if wait.is_dropped {
                    free.push(index);
                }
            }
            // The end of a receive or an error also counts as ready: the next read reports the details.
            if wait.socket.is_none() {
                wait.has_fired = true;
            }
            if let Some(waker) = wait.waker.take() {
                waker.wake();
            }
        }
    }

    fn readiness(self: Rc<Self>, fd: RawFd, direction: Direction) -> Box<dyn Readiness> {
        let events = match direction {
            Direction::Read => PollFlags::IN | PollFlags::RDHUP,
            Direction::Write => PollFlags::OUT,
        };
        let mut waits = self.waits.borrow_mut();
        let at = waits.free.pop().unwrap_or_else(|| {
            waits.all.push(Wait::default());
            waits.all.len() - 1
        });
        waits.all[at] = Wait::default();
        Box::new(Registration { reactor: Rc::clone(&self), fd, events, at })
    }
}

struct Registration {
    reactor: Rc<Ring>,
    fd: RawFd,
    events: PollFlags,
    at: usize,
}

impl Registration {
    fn poll_entry(&self) -> opcode::PollAdd {
        opcode::PollAdd::new(types::Fd(self.fd), self.events.bits().into())
    }

    /// Ready if `wait` has fired. Otherwise submits the request that `entry` builds, unless one is active.
    fn poll_with(
        &self,
        wait: &mut Wait,
        context: &Context<'_>,
        entry: impl FnOnce(&mut Wait) -> squeue::Entry,
    ) -> Poll<()> {
        if std::mem::take(&mut wait.has_fired) {
            return Poll::Ready(());
        }
        if !wait.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            wait.waker = Some(context.waker().clone());
        }
        if wait.request == Request::Idle {
            wait.socket = None;
            if self.reactor.push(&entry(wait).user_data(self.at as u64)) {
                wait.request = Request::Active;
            } else {
                // The submission queue is full: retry.
                context.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    fn cancel(&self, wait: &mut Wait) {
        if wait.request != Request::Active {
            return;
        }
        // If the cancellation cannot be queued, the request ends with the connection.
        if self.reactor.push(&opcode::AsyncCancel::new(self.at as u64).build().user_data(IGNORED)) {
            wait.request = Request::Cancelling;
        }
    }
}

impl Readiness for Registration {
    fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.poll_with(&mut self.reactor.waits.borrow_mut().all[self.at], context, |_| self.poll_entry().build())
    }

    fn poll_event(&self, context: &Context<'_>, fd: BorrowedFd<'_>) -> Poll<()> {
        let mut waits = self.reactor.waits.borrow_mut();
        let wait = &mut waits.all[self.at];
        // A multishot poll reports each write to the eventfd, whatever its counter's value.
        ready!(self.poll_with(wait, context, |_| self.poll_entry().multi(true).build()));
        // The kernel ends the poll if another ring signals the eventfd. Reset its counter, or the next poll fires
        // immediately.
        if wait.request == Request::Idle {
            let mut counter = [0; 8];
            let mut parts = [io::IoSliceMut::new(&mut counter)];
            // Non-blocking, in case another reader was faster.
            if rustix::io::preadv2(fd, &mut parts, u64::MAX, ReadWriteFlags::NOWAIT) == Err(Errno::OPNOTSUPP) {
                let _ = rustix::io::read(fd, &mut counter);
            }
        }
        Poll::Ready(())
    }

    fn poll_receive(
        &self,
        context: &Context<'_>,
        socket: &Rc<TcpStream>,
        buf: &mut [u8],
        expects_long: bool,
    ) -> Poll<Result<Option<usize>, Errno>> {
        let mut waits = self.reactor.waits.borrow_mut();
        let Waits { all, buffers, .. } = &mut *waits;
        let wait = &mut all[self.at];
        let mut bytes = 0;
        while let Some(buffers) = buffers.as_mut()
            && let Some(filled) = wait.received.front_mut()
            && bytes < buf.len()
        {
            let is_long = filled.len() == BUFFER_BYTES;
            bytes += buffers.read(filled, &mut buf[bytes..]);
            if filled.len() == 0 {
                buffers.release(wait.received.pop_front().expect("it is the front"));
            }
            if is_long {
                self.cancel(wait);
            }
        }
        if bytes > 0 {
            return Poll::Ready(Ok(Some(bytes)));
        }
        if let Some(error) = wait.error.take() {
            return Poll::Ready(Err(error));
        }
        let entry = |wait: &mut Wait| {
            if expects_long || buffers.as_ref().is_none_or(Buffers::are_exhausted) {
                return self.poll_entry().build();
            }
            wait.socket = Some(Rc::clone(socket));
            opcode::RecvMulti::new(types::Fd(self.fd), buffers::GROUP).build()
        };
        self.poll_with(wait, context, entry).map(|()| Ok(None))
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut waits = self.reactor.waits.borrow_mut();
        let Waits { all, free, buffers } = &mut *waits;
        let wait = &mut all[self.at];
        wait.is_dropped = true;
        wait.waker = None;
        if let Some(buffers) = buffers {
            for filled in wait.received.drain(..) {
                buffers.release(filled);
            }
        }
        self.cancel(wait);
        if wait.request == Request::Idle {
            free.push(self.at);
        }
    }
}
