//! Passes a group's entries from the load of one replica to that of the next leader, through a file.
//!
//! Invariant: at any time, a group's entries belong to one replica or lie in the file. So none is proposed twice or skipped.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

/// A flag that is 1 while the entries lie in the file, and the two numbers of a [`Remainder`].
type Record = [[u8; 8]; 3];

/// The entries of a group that have not ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Remainder {
    /// Open loop: the oldest entry's position. Closed loop: its due time, counted from the start of the load.
    pub(super) oldest: u64,
    /// Closed loop: the number of entries.
    pub(super) count: u64,
}

/// The file of one shard's groups, which all replicas open.
#[derive(Debug)]
pub(super) struct Handover(File);

/// The exclusive use of the file.
pub(super) struct Locked<'a>(&'a File);

impl Handover {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        File::options().read(true).write(true).create(true).truncate(false).open(path).map(Self)
    }

    /// Does not wait, because the holder's process may be frozen.
    pub(super) fn try_lock(&self) -> io::Result<Locked<'_>> {
        flock(&self.0, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Locked(&self.0))
    }

    pub(super) fn lock(&self) -> io::Result<Locked<'_>> {
        flock(&self.0, FlockOperation::LockExclusive)?;
        Ok(Locked(&self.0))
    }
}

impl Locked<'_> {
    /// Leaves a group's entries to the next leader. After an error, they still belong to this replica.
    pub(super) fn put(&self, idx: usize, remainder: Remainder) -> io::Result<()> {
        self.write(idx, [1, remainder.oldest, remainder.count])
    }

    /// Takes a group's entries, if their last owner has left them.
    pub(super) fn take(&self, idx: usize) -> Option<Remainder> {
        let mut record = Record::default();
        // The file ends after the last record that was ever written.
        self.0.read_exact_at(record.as_flattened_mut(), offset(idx)).ok()?;
        let [flag, oldest, count] = record.map(u64::from_le_bytes);
        if flag == 0 {
            return None;
        }
        self.write(idx, [0; 3]).ok()?;
        Some(Remainder { oldest, count })
    }

    fn write(&self, idx: usize, numbers: [u64; 3]) -> io::Result<()> {
        self.0.write_all_at(numbers.map(u64::to_le_bytes).as_flattened(), offset(idx))
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        let _ = flock(self.0, FlockOperation::Unlock);
    }
}

const fn offset(idx: usize) -> u64 {
    (idx * size_of::<Record>()) as u64
}
