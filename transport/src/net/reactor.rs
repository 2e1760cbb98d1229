//! One wait for all descriptors that a thread's tasks wait for: an io_uring that polls them.
//!
//! Whoever runs the tasks calls [`Reactor::enter`] when none of them is ready: one system call starts the polls that were asked
//! for since the last one, and waits. A task reads or writes when its descriptor is ready, by an ordinary call that does not
//! block.
//!
//! Invariant: the ring is never given memory, only descriptors, so whatever is closed or dropped first, the kernel writes to
//! nothing that is gone.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use io_uring::{EnterFlags, IoUring, opcode, squeue, types};
use rustix::event::PollFlags;
use rustix::io::{Errno, ReadWriteFlags};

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

/// The polls of one thread.
pub struct Reactor {
    ring: RefCell<IoUring>,
    waits: RefCell<Waits>,
}

#[derive(Default)]
struct Waits {
    all: Vec<Wait>,
    free: Vec<usize>,
}

/// One descriptor, in one direction.
#[derive(Default)]
struct Wait {
    /// The kernel polls it, and will say so once.
    is_armed: bool,
    has_fired: bool,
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
        let mut plain = IoUring::builder();
        plain.setup_cqsize(COMPLETIONS);
        // From Linux 6.1 on, a ready descriptor need not interrupt the thread: the kernel finishes its poll in the next call.
        let deferring =
            plain.clone().setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().build(RING_ENTRIES);
        let ring = deferring.or_else(|_| plain.build(RING_ENTRIES))?;
        let reactor = Rc::new(Self { ring: RefCell::new(ring), waits: RefCell::default() });
        CURRENT.set(Some(Rc::clone(&reactor)));
        Ok(reactor)
    }

    /// Connections that are made on this thread from now on belong to a glommio executor.
    pub fn uninstall() {
        CURRENT.take();
    }

    /// This thread's reactor, if there is one.
    pub(super) fn current() -> Option<Rc<Self>> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Begins the polls that were asked for. Then waits until a descriptor is ready, for at most this long.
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
        for entry in ring.completion() {
            let Some(of) = usize::try_from(entry.user_data()).ok().filter(|_| entry.user_data() != NOBODY) else {
                continue;
            };
            let wait = &mut waits.all[of];
            wait.is_armed = false;
            if wait.is_gone {
                waits.free.push(of);
                continue;
            }
            // An error counts as ready too: the call that follows says what is wrong.
            wait.has_fired = true;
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
        // SAFETY: polls and their removal have no memory that would have to live on; a closed descriptor gives an error.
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
        let mut waits = self.reactor.waits.borrow_mut();
        let wait = &mut waits.all[self.at];
        if std::mem::take(&mut wait.has_fired) {
            return Poll::Ready(());
        }
        if !wait.waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            wait.waker = Some(context.waker().clone());
        }
        if !wait.is_armed {
            let poll = opcode::PollAdd::new(types::Fd(self.fd), self.events.bits().into()).build();
            wait.is_armed = self.reactor.push(&poll.user_data(self.at as u64));
            if !wait.is_armed {
                // To be tried again.
                context.waker().wake_by_ref();
            }
        }
        Poll::Pending
    }
}

impl Drop for Readiness {
    fn drop(&mut self) {
        let mut waits = self.reactor.waits.borrow_mut();
        let wait = &mut waits.all[self.at];
        (wait.is_gone, wait.waker) = (true, None);
        if wait.is_armed {
            // Without this the poll ends with the connection.
            self.reactor.push(&opcode::PollRemove::new(self.at as u64).build().user_data(NOBODY));
        } else {
            waits.free.push(self.at);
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

    /// Ready when it was raised; takes it back to nought.
    pub fn poll(&self, context: &Context<'_>) -> Poll<()> {
        self.readiness.poll(context).map(|()| {
            let mut counter = [0; 8];
            let mut parts = [io::IoSliceMut::new(&mut counter)];
            // Does not wait, should another reader have been faster.
            if rustix::io::preadv2(self.fd, &mut parts, u64::MAX, ReadWriteFlags::NOWAIT) == Err(Errno::OPNOTSUPP) {
                let _ = rustix::io::read(self.fd.as_fd(), &mut counter);
            }
        })
    }
}
