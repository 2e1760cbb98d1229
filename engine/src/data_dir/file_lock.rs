//! Exclusive locks on files and directories.

use std::fs::File;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::platform::process::Process;

/// A process that was just killed holds its locks until its last write ends.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// A lock that is released on drop.
#[derive(Debug)]
pub(crate) struct FileLock {
    file: File,
    owner: Process,
}

impl FileLock {
    pub(super) fn acquire(file: File, timeout: Duration) -> Result<Self, Errno> {
        let end = Instant::now() + timeout;
        loop {
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::WOULDBLOCK | Errno::INTR) if Instant::now() < end => {
                    std::thread::sleep(Duration::from_millis(20))
                }
                result => return result.map(|()| Self { file, owner: Process::current() }),
            }
        }
    }
}

impl Drop for FileLock {
    /// Closing the file would not release the lock while a forked child has the descriptor too.
    fn drop(&mut self) {
        if self.owner.is_current() {
            let _ = flock(&self.file, FlockOperation::Unlock);
        }
    }
}
