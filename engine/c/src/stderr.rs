//! The default destination of log messages. A thread of its own writes them, because a pipe's reader may stall.

use std::fs::File;
use std::io::{self, Write};
use std::mem::{self, ManuallyDrop};
use std::os::fd::{AsRawFd, FromRawFd};
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

use crate::boundary::lock;
use crate::process::PerProcess;
use crate::threads;

/// Further messages are dropped, and counted.
const QUEUE_BYTES_MAX: usize = 256 << 10;
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The condition is signalled when the thread ends.
static QUEUE: PerProcess<(Mutex<Queue>, Condvar)> = PerProcess::new(Default::default);

#[derive(Default)]
struct Queue {
    lines: Vec<u8>,
    dropped: u64,
    /// The thread runs only while there are messages.
    has_thread: bool,
}

impl Queue {
    fn push(&mut self, line: &[u8]) {
        if self.lines.len() < QUEUE_BYTES_MAX { self.lines.extend_from_slice(line) } else { self.dropped += 1 }
    }

    fn take(&mut self) -> Vec<u8> {
        if let count @ 1.. = mem::take(&mut self.dropped) {
            let _ = writeln!(self.lines, "synod: {count} messages were dropped, because standard error was stalled");
        }
        mem::take(&mut self.lines)
    }
}

#[derive(Default)]
pub(crate) struct Stderr {
    /// The process ends after this message, without running exit handlers.
    is_fatal: bool,
}

impl MakeWriter<'_> for Stderr {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        Self::default()
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Self {
        Self { is_fatal: metadata.target() == "synod::node::fatal" }
    }
}

impl Write for Stderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = lock(&QUEUE.get().0);
        queue.push(line);
        queue.has_thread = queue.has_thread || threads::spawn("synod-log", drain).is_ok();
        drop(queue);
        if self.is_fatal {
            flush();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn drain() {
    // A stalled write to `io::stderr` would hold a lock that panics and forked children need.
    // SAFETY: any code may write to this descriptor, and the file is never closed.
    let mut stderr = ManuallyDrop::new(unsafe { File::from_raw_fd(libc::STDERR_FILENO) });
    let (queue, drained) = QUEUE.get();
    loop {
        let mut queue = lock(queue);
        let lines = queue.take();
        if lines.is_empty() {
            queue.has_thread = false;
            return drained.notify_all();
        }
        drop(queue);
        // A pipe would mix a longer write with the program's own lines.
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            if stderr.write_all(line).is_err() {
                break;
            }
        }
    }
}

/// Waits briefly until the queued messages are written.
pub(crate) extern "C" fn flush() {
    let (queue, drained) = QUEUE.get();
    drop(drained.wait_timeout_while(lock(queue), FLUSH_TIMEOUT, |queue| queue.has_thread));
}

/// Opens /dev/null for each standard stream that a daemon has closed, as Rust programs do at their start. Otherwise a
/// WAL or a socket would get that descriptor, and with it the messages.
pub(crate) fn occupy_closed_streams() {
    while let Ok(null) = File::options().read(true).write(true).open("/dev/null")
        && null.as_raw_fd() <= libc::STDERR_FILENO
    {
        mem::forget(null);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_messages_and_says_so_once() {
        let mut queue = Queue::default();
        (0..7).for_each(|_| queue.push(&[b'x'; QUEUE_BYTES_MAX / 4]));
        assert!(queue.take()[QUEUE_BYTES_MAX..].starts_with(b"synod: 3 messages"));
        assert!(queue.take().is_empty());
    }
}
