//! A reader's stdout as a regular file. An entry is safe once it is synced.
//!
//! Invariant: the file holds consecutive entries of the log, and nothing else. So a run appends only where it has
//! [found the file's end](super::resume) in the log, and stops if another program writes to the file.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rustix::fs::{FlockOperation, OFlags, XattrFlags, fcntl_getfl, fcntl_lock, fcntl_setfl, fgetxattr, fsetxattr};
use rustix::io::Errno;
use synod::CommittedEntries;

use super::consumer::Consumer;
use super::output::unusable;
use crate::error::ToolError;

/// The extended attribute with a file's [`Mark`], as `INDEX OFFSET CHECKSUM UID`.
const ATTRIBUTE: &str = "user.synod.reader";
/// A mark has the checksum of this many bytes before it, since the attribute stays when a file is overwritten.
const CHECKED_BYTES: u64 = 4096;

/// Where an entry begins in the file.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Position {
    pub(super) index: u64,
    pub(super) offset: u64,
}

/// Where the synced entries end, and of which group they are.
pub(super) struct Mark {
    pub(super) next: Position,
    pub(super) uid: u128,
}

/// Stdout, locked against other readers.
pub(super) struct LockedFile {
    out: File,
    /// Stdout is open for writing only. An empty file needs no reading, so the error waits until it matters.
    contents: io::Result<File>,
    /// The file's length when it was locked.
    pub(super) bytes: u64,
    had_name: bool,
}

impl LockedFile {
    pub(super) fn lock(out: File) -> Result<Self, ToolError> {
        // Unlike `flock`, this lock ends with the process, even if a shell keeps the file open. It also ends when the
        // process closes any descriptor of the file. Without locks, the check of each write finds another reader.
        if let Err(Errno::AGAIN | Errno::ACCESS) = fcntl_lock(&out, FlockOperation::NonBlockingLockExclusive) {
            return Err(ToolError::Failed(
                "another reader is writing to stdout's file: stop it, or give each reader its own file".into(),
            ));
        }
        // Otherwise a write would leave a hole in a file that was emptied, or overwrite entries.
        let appending = fcntl_getfl(&out).and_then(|flags| fcntl_setfl(&out, flags | OFlags::APPEND));
        appending.map_err(|error| unusable(error.into()))?;
        // The cursor may pass the entries that the file has already.
        out.sync_all().map_err(unusable)?;
        let found = out.metadata().map_err(unusable)?;
        Ok(Self { out, contents: File::open("/proc/self/fd/1"), bytes: found.len(), had_name: found.nlink() > 0 })
    }

    pub(super) fn contents(&self) -> Result<&File, ToolError> {
        self.contents.as_ref().map_err(|error| {
            ToolError::Failed(format!(
                "cannot read stdout's file to find its end ({error}): make it readable, or use an empty file"
            ))
        })
    }

    /// The file's mark, if the file still has the bytes before it.
    pub(super) fn mark(&self) -> Option<Mark> {
        let mut value = [0; 128];
        let bytes = fgetxattr(&self.out, ATTRIBUTE, &mut value).ok()?;
        let [index, offset, checksum, uid] = str::from_utf8(&value[..bytes]).ok()?.split(' ').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let next = Position { index: index.parse().ok()?, offset: offset.parse().ok()? };
        let uid = u128::from_str_radix(uid, 16).ok()?;
        (checksum.parse() == Ok(self.checksum_before(next.offset)?)).then_some(Mark { next, uid })
    }

    /// Makes the entries before `next` durable, and then their mark.
    fn sync(&self, next: Position, uid: u128) -> io::Result<()> {
        self.out.sync_all()?;
        if let Some(checksum) = self.checksum_before(next.offset) {
            let value = format!("{} {} {checksum} {uid:032x}", next.index, next.offset);
            // Without the attribute, the next run compares more of the file with the log.
            let _ = fsetxattr(&self.out, ATTRIBUTE, value.as_bytes(), XattrFlags::empty());
        }
        self.out.sync_all()
    }

    fn checksum_before(&self, offset: u64) -> Option<u32> {
        let start = offset.saturating_sub(CHECKED_BYTES);
        let mut bytes = vec![0; (offset - start) as usize];
        self.contents.as_ref().ok()?.read_exact_at(&mut bytes, start).ok()?;
        Some(crc32c::crc32c(&bytes))
    }
}

#[derive(Clone, Copy)]
struct Written {
    next: Position,
    /// The file's length. It exceeds `next.offset` if an earlier run has written a part of that entry.
    bytes: u64,
}

pub(super) struct SyncedFile {
    file: LockedFile,
    uid: u128,
    written: Mutex<Written>,
    /// The first entry that is not synced. The lock is held during a sync, so that no thread misses its failure.
    synced: Mutex<Position>,
    /// A failed sync may have lost the data, although the next one succeeds.
    failure: OnceLock<io::Error>,
    interrupted: Arc<AtomicBool>,
}

impl SyncedFile {
    /// Continues a file with the entry at `next`, of the group with this uid.
    pub(super) fn new(
        file: LockedFile,
        next: Position,
        uid: u128,
        interrupted: &Arc<AtomicBool>,
    ) -> Result<Self, ToolError> {
        file.sync(next, uid).map_err(unusable)?;
        Ok(Self {
            written: Mutex::new(Written { next, bytes: file.bytes }),
            file,
            uid,
            synced: Mutex::new(next),
            failure: OnceLock::new(),
            interrupted: Arc::clone(interrupted),
        })
    }

    /// Appends the entries before index `next`.
    fn append(&self, read: &CommittedEntries, next: u64) -> io::Result<()> {
        let before = *lock(&self.written);
        let wanted = read.entries.iter().take((next - read.first_index) as usize).map(<[u8]>::len).sum();
        let missing = &read.entries.concatenated()[(before.bytes - before.next.offset) as usize..wanted];
        (&self.file.out).write_all(missing)?;
        let found = self.file.out.metadata()?;
        let bytes = found.len();
        if self.file.had_name && found.nlink() == 0 {
            return Err(io::Error::other("its file was deleted: run the command again after each rotation"));
        }
        // As by logrotate's `copytruncate`, before or after this write.
        let was_emptied = bytes == 0 || bytes == wanted as u64 && missing.len() == wanted;
        let is_continued = bytes == before.bytes + missing.len() as u64;
        if !is_continued && !was_emptied {
            return Err(io::Error::other("another program has changed its file"));
        }
        *lock(&self.written) = Written { next: Position { index: next, offset: bytes }, bytes };
        if !is_continued {
            // The old mark is void.
            self.cursor();
        }
        Ok(())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each change is a single step, so a panicking thread leaves consistent data.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Consumer for SyncedFile {
    fn write(&self, read: &CommittedEntries, end: u64) -> Result<u64, ToolError> {
        let first = read.first_index;
        let next = end.min(first + read.entries.len() as u64);
        let what = || format!("cannot write entries {first} to {} to stdout", next - 1);
        self.append(read, next).map_err(|error| ToolError::Io { what: what(), error })?;
        Ok(next)
    }

    fn has_stopped(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed) || self.failure.get().is_some()
    }

    fn cursor(&self) -> u64 {
        let mut synced = lock(&self.synced);
        // Read before the sync, which covers only earlier writes.
        let next = lock(&self.written).next;
        if *synced != next && self.failure.get().is_none() {
            match self.file.sync(next, self.uid) {
                Ok(()) => *synced = next,
                Err(error) => _ = self.failure.set(error),
            }
        }
        synced.index
    }

    fn finish(&self) -> Result<(), ToolError> {
        let next = self.cursor();
        let Some(error) = self.failure.get() else { return Ok(()) };
        // The file may show bytes that are not on the disk, which the next run would take for synced entries.
        let synced = lock(&self.synced).offset;
        if synced < lock(&self.written).bytes {
            let _ = self.file.out.set_len(synced);
        }
        Err(ToolError::Failed(format!("cannot sync stdout: {error}; the next run delivers index {next} again")))
    }
}
