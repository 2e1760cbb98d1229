//! Adapts a custom transport's stream to an executor.
//!
//! Invariant: only the executor's thread owns its wakers, because a task of a dropped executor must not be woken. The
//! stream gets a [`ProxyWaker`] instead, which is disconnected at shutdown.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use super::socket::{check_count, check_written};
use super::transport::ByteStream;

/// A custom transport's byte stream, and the tasks that wait for it.
pub(super) struct CustomStream {
    stream: Box<dyn ByteStream>,
    reader: ProxyWaker,
    writer: ProxyWaker,
    closed: Cell<bool>,
}

impl CustomStream {
    pub(super) fn new(stream: Box<dyn ByteStream>) -> Self {
        Self { stream, reader: ProxyWaker::default(), writer: ProxyWaker::default(), closed: Cell::new(false) }
    }

    pub(super) fn poll_read(&self, context: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.closed.get() {
            return Poll::Ready(Ok(0));
        }
        let most = buf.len();
        let read = self.reader.poll(context, |context| self.stream.poll_read(context, buf));
        read.map(|read| check_count(read?, most))
    }

    pub(super) fn try_send(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        // No waker is needed: if bytes remain, the writer polls again and waits.
        match self.send(&mut Context::from_waker(Waker::noop()), slices) {
            Poll::Ready(sent) => sent,
            Poll::Pending => Ok(0),
        }
    }

    pub(super) fn poll_write(&self, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writer.poll(context, |context| self.send(context, &[IoSlice::new(buf)]))
    }

    fn send(&self, context: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let most = slices.iter().map(|slice| slice.len()).sum();
        if self.closed.get() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        if most == 0 {
            return Poll::Ready(Ok(0));
        }
        self.stream.poll_write(context, slices).map(|sent| check_written(sent?, most))
    }

    pub(super) fn shutdown(&self) {
        self.closed.set(true);
        self.stream.shutdown();
        self.reader.close();
        self.writer.close();
    }
}

/// A waker that a custom transport may use from any thread, and that forwards to the waiting task.
struct ProxyWaker {
    task: Arc<Task>,
    waker: Waker,
}

#[derive(Default)]
struct Task(Mutex<Option<Waker>>);

impl Default for ProxyWaker {
    fn default() -> Self {
        let task = Arc::<Task>::default();
        Self { waker: Waker::from(Arc::clone(&task)), task }
    }
}

impl ProxyWaker {
    fn poll<R>(&self, context: &Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> R) -> R {
        let mut task = self.task.lock();
        if !task.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
            *task = Some(context.waker().clone());
        }
        drop(task);
        poll(&mut Context::from_waker(&self.waker))
    }

    /// Wakes the waiting task one last time.
    fn close(&self) {
        let waker = self.task.lock().take();
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Task {
    fn lock(&self) -> MutexGuard<'_, Option<Waker>> {
        // Each update is a single step, so a poisoned lock still guards consistent data.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    /// The task's waker stays here, to be dropped on its own thread. It is used under the lock, so
    /// [`ProxyWaker::close`] waits for a concurrent wake.
    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(waker) = &*self.lock() {
            waker.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests;
