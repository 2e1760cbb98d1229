//! The stdout and stderr of a process that runs a node. Each has a queue and a writer thread, so that a reader that
//! stalls blocks neither the shards nor the process's exit. `tracing-appender` cannot do that: it flushes only at its
//! end, and if its queue is full then, it prints to stdout, which may be the stalled stream.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use tracing_subscriber::fmt::MakeWriter;

/// Log lines are dropped while this much output is queued.
const QUEUED_BYTES_MAX: usize = 1 << 20;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The target of the event after which the engine ends the process at once.
const FATAL_TARGET: &str = "synod::node::fatal";

pub(crate) static STDOUT: Stream =
    Stream::new(|bytes| io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()));
pub(crate) static STDERR: Stream = Stream::new(|bytes| io::stderr().write_all(bytes));

/// An output stream. It writes directly until [`detach`] is called. A write error stops nothing.
pub(crate) struct Stream {
    write: fn(&[u8]) -> io::Result<()>,
    is_detached: AtomicBool,
    /// The first error of a direct write.
    failure: OnceLock<io::Error>,
    queue: Mutex<Queue>,
    changed: Condvar,
}

struct Queue {
    bytes: Vec<u8>,
    dropped_lines: u64,
    is_writing: bool,
}

impl Stream {
    const fn new(write: fn(&[u8]) -> io::Result<()>) -> Self {
        let queue = Mutex::new(Queue { bytes: Vec::new(), dropped_lines: 0, is_writing: false });
        Self { write, is_detached: AtomicBool::new(false), failure: OnceLock::new(), queue, changed: Condvar::new() }
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn print(&self, text: &[u8]) {
        if !self.is_detached.load(Ordering::Relaxed) {
            if let Err(error) = (self.write)(text) {
                let _ = self.failure.set(error);
            }
            return;
        }
        let mut queue = self.queue();
        if queue.bytes.len() < QUEUED_BYTES_MAX {
            queue.bytes.extend_from_slice(text);
            self.changed.notify_all();
        } else {
            queue.dropped_lines += 1;
        }
    }

    pub(crate) fn failure(&self) -> Option<&io::Error> {
        self.failure.get()
    }

    fn detach(&'static self) -> io::Result<()> {
        std::thread::Builder::new().name("synod-output".into()).spawn(|| self.write_forever())?;
        self.is_detached.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn write_forever(&self) {
        loop {
            let queue = self.changed.wait_while(self.queue(), |queue| queue.bytes.is_empty());
            let writing = Queue { bytes: Vec::new(), dropped_lines: 0, is_writing: true };
            let Queue { mut bytes, dropped_lines, .. } =
                std::mem::replace(&mut *queue.unwrap_or_else(PoisonError::into_inner), writing);
            if dropped_lines > 0 {
                let _ = writeln!(bytes, "WARN {dropped_lines} lines were dropped: this output is read too slowly");
            }
            // Line by line, because other processes may share the pipe.
            let _ = bytes.split_inclusive(|byte| *byte == b'\n').try_for_each(self.write);
            self.queue().is_writing = false;
            self.changed.notify_all();
        }
    }

    fn flush_by(&self, deadline: Instant) {
        let timeout = deadline.saturating_duration_since(Instant::now());
        drop(
            self.changed.wait_timeout_while(self.queue(), timeout, |queue| queue.is_writing || !queue.bytes.is_empty()),
        );
    }
}

/// Queues all further output, including the messages of panics. Call [`flush`] before the process exits.
pub(crate) fn detach() -> io::Result<()> {
    STDOUT.detach()?;
    STDERR.detach()?;
    std::panic::set_hook(Box::new(|panic| {
        let (thread, trace) = (std::thread::current(), Backtrace::capture());
        let trace = if trace.status() == BacktraceStatus::Captured { trace.to_string() } else { String::new() };
        STDERR.print(format!("thread '{}' {panic}\n{trace}", thread.name().unwrap_or("<unnamed>")).as_bytes());
        flush();
    }));
    Ok(())
}

/// Waits briefly for the queued output to be written.
pub(crate) fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    STDERR.flush_by(deadline);
    STDOUT.flush_by(deadline);
}

/// Writes `tracing` events to [`STDERR`].
#[derive(Default)]
pub(crate) struct LogWriter {
    is_fatal: bool,
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self::default()
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> Self {
        Self { is_fatal: event.target() == FATAL_TARGET }
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        STDERR.print(line);
        if self.is_fatal {
            flush();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_is_written_or_counted_as_dropped() {
        static WRITTEN: Mutex<Vec<u8>> = Mutex::new(Vec::new());
        static STREAM: Stream = Stream::new(|bytes| WRITTEN.lock().unwrap().write_all(bytes));
        let (stalled, line) = (WRITTEN.lock().unwrap(), "x".repeat(1023) + "\n");
        STREAM.detach().unwrap();
        (0..5000).for_each(|_| STREAM.print(line.as_bytes()));
        drop(stalled);
        STREAM.flush_by(Instant::now() + Duration::from_secs(60));
        let text = String::from_utf8(WRITTEN.lock().unwrap().clone()).unwrap();
        let count = |line: &str| line.split(' ').nth(1).map_or(1, |dropped| dropped.parse().unwrap());
        assert_eq!(text.lines().map(count).sum::<u64>(), 5000);
        assert!(text.len() < 3 * QUEUED_BYTES_MAX);
    }
}
