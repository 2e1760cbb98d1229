//! The descriptor that wakes a shard's thread: an eventfd, or a pipe on systems without one.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
    sync::Arc,
};

use rustix::io::{Errno, read, write};

use crate::platform::{SignalEnds, signal_ends};

/// A wake-up descriptor that any thread or io_uring can raise, which makes it readable. Clones share it.
#[derive(Debug, Clone)]
pub struct Signal {
    ends: Arc<SignalEnds>,
}

impl Signal {
    /// A signal that is not raised.
    ///
    /// # Errors
    /// If the process has too many open files.
    pub fn new() -> io::Result<Self> {
        Ok(Self { ends: Arc::new(signal_ends()?) })
    }

    /// Makes the descriptor readable.
    pub fn raise(&self) {
        let SignalEnds { reader, writer } = &*self.ends;
        // Only a write to a full pipe fails, and a full pipe is readable already.
        let _ = write(writer.as_ref().unwrap_or(reader), &1u64.to_ne_bytes());
    }

    /// Waits until the signal is raised, and resets it. May return early.
    pub(crate) fn wait(&self) {
        match read(self, &mut [0; 512]) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("the read of an open signal failed: {error}"),
        }
    }
}

impl AsFd for Signal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ends.reader.as_fd()
    }
}
