//! The portable reactor: readiness polling through mio.
//!
//! mio is edge-triggered, and a reader may wait although its socket still has bytes or an end of stream. So each wait
//! re-registers its descriptor, which makes the system report the current state.

use std::cell::RefCell;
use std::io;
use std::os::fd::{BorrowedFd, RawFd};
use std::rc::Rc;
use std::sync::Once;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Registry, Token};
use rustc_hash::FxHashMap;
use rustix::event::{PollFd, PollFlags, Timespec};

use super::platform;
use super::reactor::{Backend, Direction, Readiness};

/// The most events per poll. The system keeps further events for the next call.
const EVENTS_MAX: usize = 4096;

pub(super) struct Poller(RefCell<State>);

struct State {
    poll: mio::Poll,
    events: Events,
    sources: FxHashMap<RawFd, Source>,
    /// Tasks whose descriptors are ready.
    ready: Vec<Waker>,
}

#[derive(Default)]
struct Source {
    is_registered: bool,
    /// The read wait and the write wait, indexed by [`Direction`].
    waits: [Wait; 2],
}

#[derive(Default)]
enum Wait {
    #[default]
    Idle,
    Armed(Waker),
    Fired,
}

impl Source {
    fn register(&mut self, registry: &Registry, fd: RawFd) -> io::Result<()> {
        let interest = match self.waits {
            [Wait::Armed(_), Wait::Armed(_)] => Interest::READABLE | Interest::WRITABLE,
            [Wait::Armed(_), _] => Interest::READABLE,
            _ => Interest::WRITABLE,
        };
        let register = if self.is_registered { Registry::reregister } else { Registry::register };
        register(registry, &mut SourceFd(&fd), Token(fd as usize), interest)?;
        self.is_registered = true;
        Ok(())
    }
}

impl Poller {
    pub(super) fn new() -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        let events = Events::with_capacity(EVENTS_MAX);
        Ok(Self(RefCell::new(State { poll, events, sources: FxHashMap::default(), ready: Vec::new() })))
    }
}

impl Backend for Poller {
    fn receives(&self) -> bool {
        false
    }

    fn enter(&self, wait: Duration) -> io::Result<()> {
        let State { poll, events, sources, ready } = &mut *self.0.borrow_mut();
        match platform::poll(poll, events, if ready.is_empty() { wait } else { Duration::ZERO }) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            polled => polled?,
        }
        for event in &*events {
            let Some(source) = sources.get_mut(&(event.token().0 as RawFd)) else { continue };
            let fired = [event.is_readable() || event.is_read_closed(), event.is_writable() || event.is_write_closed()];
            for (wait, has_fired) in source.waits.iter_mut().zip(fired) {
                *wait = match std::mem::take(wait) {
                    Wait::Armed(waker) if has_fired || event.is_error() => {
                        ready.push(waker);
                        Wait::Fired
                    }
                    unchanged => unchanged,
                };
            }
        }
        Ok(())
    }

    fn is_ready(&self) -> bool {
        // An error counts as ready, so that the next `enter` reports it.
        self.enter(Duration::ZERO).is_err() || !self.0.borrow().ready.is_empty()
    }

    fn wake(&self) {
        for waker in self.0.borrow_mut().ready.drain(..) {
            waker.wake();
        }
    }

    fn readiness(self: Rc<Self>, fd: RawFd, direction: Direction) -> Box<dyn Readiness> {
        Box::new(Registration { poller: self, fd, direction })
    }
}

/// One direction of a descriptor. Dropping it deregisters both directions, so they must be dropped together.
struct Registration {
    poller: Rc<Poller>,
    fd: RawFd,
    direction: Direction,
}

impl Readiness for Registration {
    fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let State { poll, sources, ready, .. } = &mut *self.poller.0.borrow_mut();
        let source = sources.entry(self.fd).or_default();
        match &mut source.waits[self.direction as usize] {
            wait @ Wait::Fired => {
                *wait = Wait::Idle;
                return Poll::Ready(());
            }
            Wait::Armed(waker) => waker.clone_from(context.waker()),
            wait @ Wait::Idle => {
                *wait = Wait::Armed(context.waker().clone());
                if let Err(error) = source.register(poll.registry(), self.fd) {
                    static WARNING: Once = Once::new();
                    WARNING.call_once(|| {
                        tracing::warn!(%error, "a descriptor is busy-polled: free memory, or raise fs.epoll.max_user_watches");
                    });
                    source.waits[self.direction as usize] = Wait::Fired;
                    ready.push(context.waker().clone());
                }
            }
        }
        Poll::Pending
    }

    fn poll_event(&self, context: &Context<'_>, fd: BorrowedFd<'_>) -> Poll<()> {
        ready!(self.poll(context));
        // Poll before reading: the descriptor is blocking, and its owner may have drained it in the meantime.
        if rustix::event::poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&Timespec::default())) == Ok(1) {
            let _ = rustix::io::read(fd, &mut [0; 512]);
        }
        Poll::Ready(())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let State { poll, sources, .. } = &mut *self.poller.0.borrow_mut();
        if sources.remove(&self.fd).is_some() {
            // Closing is not enough for a descriptor that has a duplicate.
            let _ = poll.registry().deregister(&mut SourceFd(&self.fd));
        }
    }
}
