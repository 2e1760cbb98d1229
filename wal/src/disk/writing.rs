//! The parts of a write that all drivers share: the open segment, the blocking call, and when to block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use super::SyncMode;
use super::files::SegmentFiles;
use crate::platform;
use crate::writer::BLOCKING_WRITE_BYTES_MAX;

/// A blocking write saves about 0.1 ms, which does not justify stalling the shard's thread for longer than this.
const BLOCKING_TIME_MAX: Duration = Duration::from_millis(2);
/// The newest write's weight in the moving average of write latency is 1 / this.
const LATENCY_AVERAGE_WRITES: u32 = 16;

/// The newest segment that was written to.
#[derive(Debug, Default)]
pub(super) struct OpenSegment {
    /// The segment that `file` belongs to.
    generation: u64,
    /// `None` before the first write.
    file: Option<Arc<File>>,
}

impl OpenSegment {
    pub(super) fn file(&mut self, files: &SegmentFiles, generation: u64) -> io::Result<Arc<File>> {
        if self.file.is_none() || self.generation < generation {
            self.file = Some(Arc::new(files.writer(&files.path(generation), false)?));
            self.generation = generation;
        }
        assert_eq!(self.generation, generation, "a sealed segment is never written");
        Ok(Arc::clone(self.file.as_ref().expect("opened above")))
    }
}

/// The system calls of a blocking write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteCall {
    Synced,
    ThenSync,
    Unsynced,
}

impl WriteCall {
    pub(super) fn new(sync: SyncMode, writes_can_sync: bool) -> Self {
        match sync {
            SyncMode::Durable if writes_can_sync => Self::Synced,
            SyncMode::Durable => Self::ThenSync,
            SyncMode::Os => Self::Unsynced,
        }
    }

    /// The method's name, as shown by [`Disk::lone_write`](super::Disk::lone_write).
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Synced => "blocking, RWF_DSYNC",
            Self::ThenSync => "blocking, fdatasync",
            Self::Unsynced => "blocking, no sync",
        }
    }

    pub(super) fn write(self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let check = |written| if written == bytes.len() { Ok(()) } else { Err(short_write(written, bytes)) };
        if self == Self::Synced
            && let Some(written) = platform::write_synced(file, bytes, offset)
        {
            return check(written?);
        }
        loop {
            match file.write_at(bytes, offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                written => break check(written?)?,
            }
        }
        if self == Self::Unsynced { Ok(()) } else { file.sync_data() }
    }
}

pub(super) fn short_write(written: usize, bytes: &[u8]) -> io::Error {
    io::Error::new(io::ErrorKind::WriteZero, format!("only {written} of {} bytes were written", bytes.len()))
}

/// Decides whether a small write with nothing else in flight blocks the shard: by default, only on a fast disk.
#[derive(Debug, Default)]
pub(super) struct BlockingPolicy {
    average: Duration,
    forced: Option<bool>,
}

impl BlockingPolicy {
    pub(super) fn force(&mut self, blocks: Option<bool>) {
        self.forced = blocks;
    }

    pub(super) fn may_block(&self) -> bool {
        self.forced.unwrap_or(self.average < BLOCKING_TIME_MAX)
    }

    pub(super) fn record(&mut self, bytes: usize, latency: Duration) {
        if bytes <= BLOCKING_WRITE_BYTES_MAX {
            self.average = (self.average * (LATENCY_AVERAGE_WRITES - 1) + latency) / LATENCY_AVERAGE_WRITES;
        }
    }
}
