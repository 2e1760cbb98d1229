//! One wait for everything that a thread's tasks wait for: an io_uring that receives from their sockets, and polls other
//! descriptors.
//!
//! Whoever runs the tasks calls [`Reactor::enter`] when none of them is ready: one system call starts what was asked for since
//! the last one, waits, and brings the short messages that have arrived. A multishot receive does that for as long as its
//! connection lasts. For long messages, and before Linux 6.1, the ring only polls, and the task reads by an ordinary call that
//! does not block. Writes are always such calls.
//!
//! Invariants:
//! - the only memory that the ring is given is the reactor's own, so whatever is dropped first, the kernel writes to nothing
//!   that is gone;
//! - a socket stays open until its receive has ended, so that none can take the bytes of another socket with the same number;
//! - while a socket has a receive, or bytes from one, it is not read in any other way.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::TcpStream;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use io_uring::{EnterFlags, IoUring, cqueue, opcode, squeue, types};
use rustix::event::PollFlags;
use rustix::io::{Errno, ReadWriteFlags};

use super::buffers::{self, BUFFER_BYTES, Buffers, Filled};

/// Entries that are queued between two system calls; with more, one more call is made.
const RING_ENTRIES: u32 = 256;
/// Completions that the ring has room for: more than there are connections, or nearly so. The kernel keeps what is beyond.
const COMPLETIONS: u32 = 4096;
/// A call that brings so many completions may have left others: the kernel finishes only some twenty deferred polls in one.
const MANY: usize = 8;
/// Completions of what nobody waits for.
const NOBODY: u64 = u64::MAX;

thread_local! {
    static CURRENT: RefCell<Option<Rc<Reactor>>> = const { RefCell::new(None) };
}

/// The receives and polls of one thread.
pub struct Reactor {
    ring: RefCell<IoUring>,
    waits: RefCell<Waits>,
}

impl Drop for Reactor {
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
    /// None if the ring only polls.
    buffers: Option<Buffers>,
}

/// One descriptor, in one direction.
#[derive(Default)]
struct Wait {
    /// The kernel polls it or receives from it.
    is_armed: bool,
    /// The kernel was asked to end that.
    is_cancelled: bool,
    has_fired: bool,
    /// The socket, while the kernel receives from it.
    socket: Option<Rc<TcpStream>>,
    received: VecDeque<Filled>,
    /// What ended the receive, after those bytes. The socket does not tell it a second time.
    error: Option<Errno>,
    /// Its [`Readiness`] was dropped: free once the kernel has answered.
    is_gone: bool,
    waker: Option<Waker>,
}

impl Reactor {
    /// Makes a reactor for this thread. From now on, connections that are made on it wait with it.
    ///
    /// # Errors
    /// When io_uring cannot be used.
    pub fn install() -> io::Result<Rc<Self>> {
        // From Linux 6.1 on, a ready descriptor need not interrupt the thread: the kernel defers its work to the next call.
        let mut builder = IoUring::builder();
        builder.setup_cqsize(COMPLETIONS).setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
        let Ok(ring) = builder.build(RING_ENTRIES) else { return Self::install_polling() };
        let buffers = Buffers::register(&ring).ok();
        Ok(Self::install_with(ring, buffers))
    }

    /// Like [`Reactor::install`], with only what Linux 5.15 has.
    ///
    /// # Errors
    /// When io_uring cannot be used.
    pub fn install_polling() -> io::Result<Rc<Self>> {
        Ok(Self::install_with(IoUring::builder().setup_cqsize(COMPLETIONS).build(RING_ENTRIES)?, None))
    }

    fn install_with(ring: IoUring, buffers: Option<Buffers>) -> Rc<Self> {
        let waits = RefCell::new(Waits { buffers, ..Waits::default() });
        let reactor = Rc::new(Self { ring: RefCell::new(ring), waits });
        CURRENT.set(Some(Rc::clone(&reactor)));
        reactor
    }

    /// Whether the ring receives short messages itself.
    pub fn receives(&self) -> bool {
        self.waits.borrow().buffers.is_some()
    }

    /// Connections that are made on this thread from now on belong to a glommio executor.
    pub fn uninstall() {
        CURRENT.take();
    }

    /// This thread's reactor, if there is one.
    pub(super) fn current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Begins what was asked for. Then waits until a descriptor is ready, for at most this long.
    ///
    /// # Errors
    /// When the ring fails: nobody will be woken any more.
    pub fn enter(&self, wait: Duration) -> io::Result<()> {
        let mut ring = self.ring.borrow_mut();
        if wait.is_zero() && ring.submission().is_empty() && !ring.submission().taskrun() {
            return Ok(());
        }
        loop {
            let before = ring.completion().len();
            Self::enter_once(&mut ring, if before == 0 { wait } else { Duration::ZERO })?;
            if ring.completion().len() < before + MANY {
                return Ok(());
            }
        }
    }

    fn enter_once(ring: &mut IoUring, wait: Duration) -> io::Result<()> {
        let queued = ring.submission().len() as u32;
        let mut flags = EnterFlags::GETEVENTS | EnterFlags::EXT_ARG;
        // Otherwise `top` shows an idle shard as waiting for the disk.
        flags.set(EnterFlags::NO_IOWAIT, ring.params().is_feature_no_iowait());
        let (time, wanted) = (wait.into(), u32::from(!wait.is_zero()));
        let args = types::SubmitArgs::new().timespec(&time);
        // SAFETY: `args` is the argument that `EXT_ARG` announces; it and the time that it points to outlive the call.
        let entered = unsafe { ring.submitter().enter(queued, wanted, flags.bits(), Some(&args)) };
        match entered {
            Ok(_) => Ok(()),
            // The time is over, a signal, no memory for now, or completions that must be taken first: what is queued stays so.
            Err(error) => match Errno::from_io_error(&error) {
                Some(Errno::TIME | Errno::INTR | Errno::AGAIN | Errno::BUSY) => Ok(()),
                _ => Err(error),
            },
        }
    }

    /// Whether a descriptor has become ready. This makes no system call.
    pub fn is_ready(&self) -> bool {
        let mut ring = self.ring.borrow_mut();
        let is_deferred = ring.submission().taskrun();
        is_deferred || !ring.completion().is_empty()
    }

    /// Wakes the tasks whose descriptors are ready.
    pub fn wake(&self) {
        let (mut ring, mut waits) = (self.ring.borrow_mut(), self.waits.borrow_mut());
        let Waits { all, free, buffers } = &mut *waits;
        for entry in ring.completion().filter(|entry| entry.user_data() != NOBODY) {
            let of = entry.user_data() as usize;
            let wait = &mut all[of];
            if let Some(buffers) = buffers
                && let Some(filled) = buffers.take(&entry)
            {
                if wait.is_gone || filled.len() == 0 {
                    buffers.give_back(filled);
                } else {
                    wait.received.push_back(filled);
                }
            }
            if !cqueue::more(entry.flags()) {
                (wait.is_armed, wait.is_cancelled) = (false, false);
                if wait.socket.take().is_some() && entry.result() < 0 {
                    let error = Errno::from_raw_os_error(-entry.result());
                    wait.error = Some(error).filter(|error| !matches!(*error, Errno::NOBUFS | Errno::CANCELED));
                }
                if wait.is_gone {
                    free.push(of);
                }
            }
            // The end of a receive counts as ready too, and so does an error: the call that follows says what there is.
            wait.has_fired |= wait.socket.is_none();
            if let Some(waker) = wait.waker.take() {
                waker.wake();
            }
        }
    }

    /// To wait until `fd` is ready for `events`. It must stay open until this is dropped.
    fn readiness(self: &Rc<Self>, fd: RawFd, events: PollFlags) -> Readiness {
        let mut waits = self.waits.borrow_mut();
        let at = waits.free.pop().unwrap_or_else(|| {
            waits.all.push(Wait::default());
            waits.all.len() - 1
        });
        waits.all[at] = Wait::default();
        Readiness { reactor: Rc::clone(self), fd, events, at }
    }

    /// Queues an entry for the next system call; false if there is no room.
    fn push(&self, entry: &squeue::Entry) -> bool {
        let mut ring = self.ring.borrow_mut();
        if ring.submission().is_full() && ring.submit().is_err() {
            return false;
        }
        // SAFETY: no entry has memory of its own, and the buffers live as long as the ring uses them.
        unsafe { ring.submission().push(entry) }.is_ok()
    }
}

/// One descriptor that is waited for, in one direction, by one task at a time.
pub(super) struct Readiness {
    reactor: Rc<Reactor>,
    fd: RawFd,
    events: PollFlags,
    at: usize,
}

impl Readiness {
    pub(super) fn to_read(reactor: &Rc<Reactor>, fd: &impl AsRawFd) -> Self {
        reactor.readiness(fd.as_raw_fd(), PollFlags::IN | PollFlags::RDHUP)
    }

    pub(super) fn to_write(reactor: &Rc<Reactor>, fd: &impl AsRawFd) -> Self {
        reactor.readiness(fd.as_raw_fd(), PollFlags::OUT)
    }

    /// Ready once for each time that the descriptor was found ready.
    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.poll_with(&mut self.reactor.waits.borrow_mut().all[self.at], context, |_| self.poll_entry().build())
    }

    fn poll_entry(&self) -> opcode::PollAdd {
        opcode::PollAdd::new(types::Fd(self.fd), self.events.bits().into())
    }

    /// If the kernel does not wait for the descriptor yet, it is given what `entry` makes.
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
        if !wait.is_armed {
            wait.socket = None;
            wait.is_armed = self.reactor.push(&entry(wait).user_data(self.at as u64));
            if !wait.is_armed {
                // To be tried again.
                context.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }

    /// Takes bytes that the ring has received from `socket`, which is this descriptor. `None`: the caller is to read by itself.
    /// If it `expects_much`, no receive is begun.
    pub(super) fn poll_receive(
        &self,
        context: &Context<'_>,
        socket: &Rc<TcpStream>,
        buf: &mut [u8],
        expects_much: bool,
    ) -> Poll<Result<Option<usize>, Errno>> {
        let mut waits = self.reactor.waits.borrow_mut();
        let Waits { all, buffers, .. } = &mut *waits;
        let (wait, mut bytes) = (&mut all[self.at], 0);
        while let (Some(buffers), Some(filled)) = (buffers.as_mut(), wait.received.front_mut())
            && bytes < buf.len()
        {
            let is_long = filled.len() == BUFFER_BYTES;
            bytes += buffers.read(filled, &mut buf[bytes..]);
            if filled.len() == 0 {
                buffers.give_back(wait.received.pop_front().expect("it is the front"));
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
            if expects_much || buffers.as_ref().is_none_or(Buffers::are_all_held) {
                return self.poll_entry().build();
            }
            wait.socket = Some(Rc::clone(socket));
            opcode::RecvMulti::new(types::Fd(self.fd), buffers::GROUP).build()
        };
        self.poll_with(wait, context, entry).map(|()| Ok(None))
    }

    fn cancel(&self, wait: &mut Wait) {
        if wait.is_armed && !wait.is_cancelled {
            // Without this it ends with the connection.
            wait.is_cancelled = self.reactor.push(&opcode::AsyncCancel::new(self.at as u64).build().user_data(NOBODY));
        }
    }
}

impl Drop for Readiness {
    fn drop(&mut self) {
        let mut waits = self.reactor.waits.borrow_mut();
        let Waits { all, free, buffers } = &mut *waits;
        let wait = &mut all[self.at];
        (wait.is_gone, wait.waker) = (true, None);
        if let Some(buffers) = buffers {
            wait.received.drain(..).for_each(|filled| buffers.give_back(filled));
        }
        self.cancel(wait);
        if !wait.is_armed {
            free.push(self.at);
        }
    }
}

/// An event fd that other threads or rings raise.
pub struct Event<'fd> {
    fd: BorrowedFd<'fd>,
    readiness: Readiness,
}

impl<'fd> Event<'fd> {
    /// An event that tasks of this reactor's thread wait for.
    pub fn new(reactor: &Rc<Reactor>, fd: BorrowedFd<'fd>) -> Self {
        Self { fd, readiness: Readiness::to_read(reactor, &fd) }
    }

    /// Ready when it was raised since the last time.
    pub fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let mut waits = self.readiness.reactor.waits.borrow_mut();
        let wait = &mut waits.all[self.readiness.at];
        // A multishot poll tells of each raise, whatever the counter is.
        ready!(self.readiness.poll_with(wait, context, |_| self.readiness.poll_entry().multi(true).build()));
        // The kernel ends it if another ring raises the event. The next poll would fire at once, unless the counter is nought.
        if !wait.is_armed {
            let mut counter = [0; 8];
            let mut parts = [io::IoSliceMut::new(&mut counter)];
            // Does not wait, should another reader have been faster.
            if rustix::io::preadv2(self.fd, &mut parts, u64::MAX, ReadWriteFlags::NOWAIT) == Err(Errno::OPNOTSUPP) {
                let _ = rustix::io::read(self.fd.as_fd(), &mut counter);
            }
        }
        Poll::Ready(())
    }
}
