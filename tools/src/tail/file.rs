//! A reader's stdout as a regular file. An entry is safe once it is synced.
//!
//! Entries have no separators, so a run that follows a crash must not append behind half an entry. After each sync, an
//! extended attribute of the file records where the next entry begins. The next run compares what the file has from
//! there on with the entries, and writes only what is missing. Nothing is ever removed from the file.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};
use synod::CommittedEntries;

use super::consumer::{Consumer, Start};
use crate::error::ToolError;

/// Its value is `INDEX OFFSET READER`.
const ATTRIBUTE: &str = "user.synod.reader";

/// Where an entry begins in the file.
#[derive(Clone, Copy)]
struct Position {
    index: u64,
    offset: u64,
}

struct Written {
    next: Position,
    /// What an earlier run has written from `next` on, for as long as it matches the entries.
    ahead: Option<BufReader<File>>,
}

pub(super) struct SyncedFile {
    file: File,
    reader: String,
    written: Mutex<Written>,
    /// The first index that is not synced. The lock is held during a sync, so that no thread misses its failure.
    synced: Mutex<u64>,
    /// A failed sync may have lost the data, although the next one succeeds.
    failure: OnceLock<io::Error>,
    interrupted: Arc<AtomicBool>,
}

impl SyncedFile {
    pub(super) fn open(start: &Start, interrupted: &Arc<AtomicBool>) -> io::Result<Self> {
        let file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let (reader, bytes) = (start.reader.clone(), file.metadata()?.len());
        let recorded = recorded_position(&file, &reader);
        let written = match recorded.filter(|next| !start.is_new && start.index <= next.index && next.offset <= bytes) {
            Some(next) => {
                // Stdout is open for writing only.
                let mut ahead = File::open("/proc/self/fd/1")?;
                ahead.seek(SeekFrom::Start(next.offset))?;
                Written { next, ahead: Some(BufReader::new(ahead)) }
            }
            None => Written { next: Position { index: start.index, offset: bytes }, ahead: None },
        };
        let (next, interrupted) = (written.next, Arc::clone(interrupted));
        let (written, synced) = (Mutex::new(written), Mutex::new(start.index));
        let opened = Self { file, reader, written, synced, failure: OnceLock::new(), interrupted };
        opened.sync(next)?;
        Ok(opened)
    }

    /// Makes the entries before `next` durable, and then their end.
    fn sync(&self, next: Position) -> io::Result<()> {
        // After a failure, the file may show bytes that are not on the disk, which the next run must not trust.
        self.file.sync_all().inspect_err(|_| _ = fremovexattr(&self.file, ATTRIBUTE))?;
        let value = format!("{} {} {}", next.index, next.offset, self.reader);
        // Without the attribute, the next run begins again at the cursor.
        let _ = fsetxattr(&self.file, ATTRIBUTE, value.as_bytes(), XattrFlags::empty());
        self.file.sync_all()
    }

    fn append(&self, read: &CommittedEntries, next: u64) -> io::Result<()> {
        let mut written = self.written.lock().unwrap_or_else(PoisonError::into_inner);
        // The bytes of the batch: all that are wanted, and those at its start that the file has.
        let (mut wanted, mut present, mut offset) = (0, 0, written.next.offset);
        for (index, entry) in (read.first_index..next).zip(read.entries.iter()) {
            wanted += entry.len();
            if index < written.next.index {
                present = wanted;
            } else if let Some(ahead) = &mut written.ahead {
                let mut found = Vec::new();
                ahead.take(entry.len() as u64).read_to_end(&mut found)?;
                if entry.starts_with(&found) {
                    present += found.len();
                    offset += found.len() as u64;
                }
                if found != entry {
                    written.ahead = None;
                }
            }
        }
        (&self.file).write_all(&read.entries.concatenated()[present..wanted])?;
        if written.ahead.is_none() {
            offset = self.file.metadata()?.len();
        }
        written.next = Position { index: next.max(written.next.index), offset };
        Ok(())
    }
}

fn recorded_position(file: &File, reader: &str) -> Option<Position> {
    let mut value = [0; 512];
    let bytes = fgetxattr(file, ATTRIBUTE, &mut value).ok()?;
    let position = str::from_utf8(&value[..bytes]).ok()?.strip_suffix(&format!(" {reader}"))?;
    let (index, offset) = position.split_once(' ')?;
    Some(Position { index: index.parse().ok()?, offset: offset.parse().ok()? })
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
        let mut synced = self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        // Read before the sync, which covers only earlier writes.
        let next = self.written.lock().unwrap_or_else(PoisonError::into_inner).next;
        if *synced < next.index && self.failure.get().is_none() {
            match self.sync(next) {
                Ok(()) => *synced = next.index,
                Err(error) => _ = self.failure.set(error),
            }
        }
        *synced
    }

    fn finish(&self) -> Result<(), ToolError> {
        let next = self.cursor();
        let Some(error) = self.failure.get() else { return Ok(()) };
        Err(ToolError::Failed(format!("cannot sync stdout: {error}; the next run delivers index {next} again")))
    }
}
