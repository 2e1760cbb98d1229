//! A log store with fault injection, for tests.

use std::fmt;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use super::{Disk, DiskDone, DiskError, DiskOp, LogPlace, LogStore, SegmentSource};

/// Called once per disk operation. Returning an error fails the operation without executing it.
type Fails = Arc<dyn Fn(&DiskOp) -> Option<DiskError> + Send + Sync>;

/// Wraps a store, and fails its writes and segment preallocations on request.
#[derive(Clone)]
pub struct FailingStore {
    store: Arc<dyn LogStore>,
    fails: Fails,
}

impl FailingStore {
    /// Wraps `store`; a write or preallocation fails if `fails` returns an error for it.
    pub fn new(store: Arc<dyn LogStore>, fails: impl Fn(&DiskOp) -> Option<DiskError> + Send + Sync + 'static) -> Self {
        Self { store, fails: Arc::new(fails) }
    }
}

impl fmt::Debug for FailingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FailingStore")
    }
}

impl LogStore for FailingStore {
    fn segments(&self, place: &LogPlace) -> io::Result<Box<dyn SegmentSource>> {
        self.store.segments(place)
    }

    fn open(&self, place: &LogPlace, tail: Option<u64>) -> Result<Box<dyn Disk>, DiskError> {
        let disk = self.store.open(place, tail)?;
        Ok(Box::new(FailingDisk { disk, fails: Arc::clone(&self.fails), failed: Vec::new() }))
    }

    fn forget(&self, place: &LogPlace) {
        self.store.forget(place);
    }
}

struct FailingDisk {
    disk: Box<dyn Disk>,
    fails: Fails,
    failed: Vec<DiskDone>,
}

impl Disk for FailingDisk {
    fn submit(&mut self, op: DiskOp) {
        match ((self.fails)(&op), op) {
            (Some(error), DiskOp::Write { ticket, .. }) => {
                self.failed.push(DiskDone::Written { ticket, result: Err(error) });
            }
            (Some(error), DiskOp::Prepare { generation, .. }) => {
                self.failed.push(DiskDone::Prepared { generation, result: Err(error) });
            }
            (_, op) => self.disk.submit(op),
        }
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        done.append(&mut self.failed);
        self.disk.poll(done);
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        self.disk.event_fd()
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        done.append(&mut self.failed);
        if done.is_empty() {
            self.disk.wait(done);
        }
    }

    fn in_flight(&self) -> usize {
        self.disk.in_flight() + self.failed.len()
    }
}
