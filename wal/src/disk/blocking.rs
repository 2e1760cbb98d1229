//! The blocking driver: pwrite and fdatasync on the caller's thread. For tests, offline work, and tools that inject
//! faults into system calls.
//!
//! Invariant: a write succeeds only after all its bytes are written and, if configured, synced.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd},
};

use crate::{
    disk::{
        Disk, DiskConfig, SyncMode,
        files::SegmentFiles,
        helper::{FileThread, Job},
        signal::Signal,
        writing::{OpenSegment, WriteCall},
    },
    ops::{DiskDone, DiskError, DiskOp},
};

/// A driver that blocks on every write.
#[derive(Debug)]
pub struct BlockingDisk {
    files: SegmentFiles,
    sync: SyncMode,
    open: OpenSegment,
    written: Vec<DiskDone>,
    helper: FileThread,
    signal: Signal,
}

impl BlockingDisk {
    /// A driver for a directory that the caller has locked.
    ///
    /// # Errors
    /// If the directory cannot be used, or a thread or an eventfd cannot be created.
    pub fn new(config: DiskConfig) -> Result<Self, DiskError> {
        let files = SegmentFiles::open(&config)?;
        let failed = |error: io::Error| DiskError::from_io("start", config.directory.display().to_string(), &error);
        let signal = Signal::new().map_err(failed)?;
        let helper = FileThread::start(files.clone(), signal.clone()).map_err(failed)?;
        Ok(Self { files, sync: config.sync, open: OpenSegment::default(), written: Vec::new(), helper, signal })
    }

    fn write(&mut self, generation: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        WriteCall::new(self.sync, false).write(&*self.open.file(&self.files, generation)?, bytes, offset)
    }
}

impl Disk for BlockingDisk {
    fn submit(&mut self, op: DiskOp) {
        self.helper.observe(&op);
        match op {
            DiskOp::Write { ticket, generation, offset, data, .. } => {
                let result = self
                    .write(generation, offset, data.bytes())
                    .map_err(|error| DiskError::from_io("write", self.files.file(generation), &error));
                self.written.push(DiskDone::Written { ticket, result });
            }
            DiskOp::Prepare { generation, recycle } => self.helper.submit(Job::Prepare { generation, recycle }),
            DiskOp::Discard { generation } => self.helper.submit(Job::Discard { generation }),
            DiskOp::Read { request, places } => {
                self.helper.submit(Job::Read { request, places });
            }
        }
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        done.append(&mut self.written);
        self.helper.poll(done);
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        self.signal.as_fd()
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        super::wait_on(self.signal.clone(), self, done);
    }

    fn in_flight(&self) -> usize {
        self.written.len() + self.helper.in_flight()
    }
}
