//! Writes entries to stdout, and tracks how many of them have left the pipe.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::ioctl_fionread;
use synod::CommittedEntries;

use super::consumer::Consumer;
use crate::error::ToolError;

/// `PIPE_BUF`: a write of this size to a writable pipe never blocks. Files and `/dev/null` get larger writes.
const PIPE_WRITE_BYTES: usize = 4096;
const FILE_WRITE_BYTES: usize = 256 << 10;
/// The polling interval for a full pipe.
const PIPE_POLL: Duration = Duration::from_millis(100);
/// After a signal, how long to wait for the consumer to drain the pipe.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Stdout without the standard library's buffer, which would accept entries that never reach the consumer.
pub(super) fn stdout() -> Result<File, ToolError> {
    std::io::stdout().as_fd().try_clone_to_owned().map(File::from).map_err(unusable)
}

pub(super) fn unusable(error: std::io::Error) -> ToolError {
    ToolError::Io { what: "cannot use stdout".into(), error }
}

/// Stdout, and the consumer's position in it.
pub(super) struct Output {
    out: File,
    kind: FileType,
    piece_bytes: usize,
    /// Whether a write may block. Otherwise a poll precedes each write, so that signals and cursor updates are handled.
    may_block: bool,
    consumed: Mutex<Consumed>,
    /// Set by SIGINT or SIGTERM, to stop writing.
    interrupted: Arc<AtomicBool>,
}

/// The progress of the process that reads stdout.
#[derive(Default)]
struct Consumed {
    /// Bytes written.
    written: u64,
    /// For each entry that may still be in the pipe: its end offset in the output, and the next index.
    in_pipe: VecDeque<(u64, u64)>,
    /// The index of the first entry that the consumer has not read.
    next: u64,
}

impl Output {
    pub(super) fn new() -> Result<Self, ToolError> {
        let out = stdout()?;
        let kind = fstat(&out).map_or(FileType::Unknown, |stat| FileType::from_raw_mode(stat.st_mode));
        let is_file = kind == FileType::RegularFile || kind == FileType::CharacterDevice && !out.is_terminal();
        let piece_bytes = if is_file { FILE_WRITE_BYTES } else { PIPE_WRITE_BYTES };
        Ok(Self { out, kind, piece_bytes, may_block: true, consumed: Mutex::default(), interrupted: Arc::default() })
    }

    /// For a reader that begins at index `from`, and must store its cursor when it is `interrupted`.
    pub(super) fn for_reader(from: u64, interrupted: &Arc<AtomicBool>) -> Result<Self, ToolError> {
        let consumed = Mutex::new(Consumed { next: from, ..Consumed::default() });
        Ok(Self { may_block: false, consumed, interrupted: Arc::clone(interrupted), ..Self::new()? })
    }

    /// Whether stdout is a broken pipe. This needs polling, because an idle log causes no failing write.
    fn has_no_reader(&self) -> bool {
        // `poll` reports errors and hang-ups even with no flags.
        self.poll(PollFlags::empty(), Duration::ZERO).contains(PollFlags::ERR)
    }

    fn poll(&self, wanted: PollFlags, wait: Duration) -> PollFlags {
        let mut polled = [PollFd::new(&self.out, wanted)];
        let wait = Timespec::try_from(wait).expect("it is short");
        // A signal may interrupt the poll.
        if poll(&mut polled, Some(&wait)).is_ok() { polled[0].revents() } else { PollFlags::empty() }
    }

    /// Writes entries; `ends` has each one's end offset and the next index. Returns false on a signal or a closed pipe,
    /// possibly after a partial entry.
    fn write_piece(&self, mut piece: &[u8], ends: &[(u64, u64)]) -> std::io::Result<bool> {
        {
            let mut consumed = self.consumed();
            let before = consumed.written;
            consumed.in_pipe.extend(ends.iter().map(|(end, next)| (before + end, *next)));
        }
        let mut polls = !self.may_block;
        while !piece.is_empty() {
            // After a signal, finish the current entry unless that would block.
            if polls && self.poll(PollFlags::OUT, PIPE_POLL).is_empty() {
                if self.interrupted.load(Ordering::Relaxed) {
                    return Ok(false);
                }
                continue;
            }
            let mut consumed = self.consumed();
            match (&self.out).write(&piece[..piece.len().min(self.piece_bytes)]) {
                Ok(bytes) => {
                    consumed.written += bytes as u64;
                    piece = &piece[bytes..];
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                // The parent process has made stdout non-blocking.
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => polls = true,
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(!self.interrupted.load(Ordering::Relaxed))
    }

    /// Bytes that are still in the pipe, if it is one.
    fn unread(&self) -> u64 {
        if self.kind == FileType::Fifo { ioctl_fionread(&self.out).unwrap_or(0) } else { 0 }
    }

    fn consumed(&self) -> MutexGuard<'_, Consumed> {
        // Each change is a single step, so a panicking thread leaves consistent data.
        self.consumed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Takes an entry as safe once it is completely written and, if stdout is a pipe, has been read from the pipe.
impl Consumer for Output {
    fn write(&self, read: &CommittedEntries, end: u64) -> Result<u64, ToolError> {
        let wanted = usize::try_from(end - read.first_index).unwrap_or(usize::MAX);
        let mut entries = read.entries.iter().take(wanted).peekable();
        let (mut next, mut whole) = (read.first_index, read.first_index);
        let (mut rest, mut piece_bytes, mut ends) = (read.entries.concatenated(), 0, Vec::new());
        while let Some(entry) = entries.next() {
            piece_bytes += entry.len();
            next += 1;
            ends.push((piece_bytes as u64, next));
            if entries.peek().is_some_and(|more| piece_bytes + more.len() <= self.piece_bytes) {
                continue;
            }
            let failed = |error| ToolError::Io { what: format!("cannot write index {whole} to stdout"), error };
            if !self.write_piece(&rest[..piece_bytes], &ends).map_err(failed)? {
                break;
            }
            whole = next;
            (rest, piece_bytes) = (&rest[piece_bytes..], 0);
            ends.clear();
        }
        // Prunes the list of entries in the pipe.
        self.cursor();
        Ok(whole)
    }

    fn has_stopped(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed) || self.has_no_reader()
    }

    fn cursor(&self) -> u64 {
        let mut consumed = self.consumed();
        let read = consumed.written.saturating_sub(self.unread());
        while let Some((end, next)) = consumed.in_pipe.front().copied()
            && end <= read
        {
            consumed.next = next;
            consumed.in_pipe.pop_front();
        }
        consumed.next
    }

    /// Waits until the consumer has drained or closed the pipe.
    fn finish(&self) -> Result<(), ToolError> {
        let begun = Instant::now();
        while self.unread() > 0 && !self.has_no_reader() {
            if self.interrupted.load(Ordering::Relaxed) && DRAIN_TIMEOUT <= begun.elapsed() {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}
