//! The portable driver: positioned writes and syncs on a writer thread.
//!
//! Invariants:
//! - writes run one at a time, each with its own sync. The system reports a failed write-back to only one sync, so of
//!   two concurrent syncs, the wrong one could succeed;
//! - a write's data is held until the thread has finished with it; dropping the driver waits for that;
//! - a lone write may run within `submit`, unless the disk is slow.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};

use super::files::SegmentFiles;
use super::helper::{FileThread, Job};
use super::writing::{BlockingPolicy, OpenSegment, WriteCall};
use super::{Disk, DiskConfig, Signal};
use crate::ops::{DiskDone, DiskError, DiskOp, WriteData};

/// A driver that needs only standard Unix calls.
pub struct PortableDisk {
    files: SegmentFiles,
    open: OpenSegment,
    call: WriteCall,
    blocking_policy: BlockingPolicy,
    thread: WriterThread,
    completed: Vec<DiskDone>,
    helper: FileThread,
    signal: Signal,
}

struct Write {
    ticket: u64,
    generation: u64,
    data: WriteData,
}

struct Completion {
    result: io::Result<()>,
    latency: Duration,
}

fn timed_write(call: WriteCall, file: &File, bytes: &[u8], offset: u64) -> Completion {
    let start = Instant::now();
    let result = call.write(file, bytes, offset);
    Completion { result, latency: start.elapsed() }
}

impl PortableDisk {
    /// A driver for a directory that the caller has locked.
    ///
    /// # Errors
    /// If the directory cannot be used, or a thread or a descriptor cannot be created.
    pub fn new(config: DiskConfig) -> Result<Self, DiskError> {
        let files = SegmentFiles::open(&config)?;
        let failed = |error: io::Error| DiskError::from_io("start", config.directory.display().to_string(), &error);
        let signal = Signal::new().map_err(failed)?;
        let call = WriteCall::new(config.sync, files.writes_can_sync());
        Ok(Self {
            open: OpenSegment::default(),
            call,
            blocking_policy: BlockingPolicy::default(),
            thread: WriterThread::start(call, signal.clone()).map_err(failed)?,
            completed: Vec::new(),
            helper: FileThread::start(files.clone(), signal.clone()).map_err(failed)?,
            files,
            signal,
        })
    }

    /// Whether a small write with nothing else in flight blocks the caller. `None` decides by the disk's latency.
    #[must_use]
    pub fn blocking_alone(mut self, blocks: Option<bool>) -> Self {
        self.blocking_policy.force(blocks);
        self
    }

    fn write(&mut self, write: Write, offset: u64, alone: bool) {
        let completion = match self.open.file(&self.files, write.generation) {
            Ok(file) if alone && self.thread.in_flight.is_empty() && self.blocking_policy.may_block() => {
                timed_write(self.call, &file, write.data.bytes(), offset)
            }
            Ok(file) => return self.thread.submit(write, file, offset),
            Err(error) => Completion { result: Err(error), latency: Duration::ZERO },
        };
        self.complete(&write, completion);
    }

    fn complete(&mut self, write: &Write, completion: Completion) {
        let Completion { result, latency } = completion;
        self.blocking_policy.record(write.data.bytes().len(), latency);
        let result = result.map_err(|error| DiskError::from_io("write", self.files.file(write.generation), &error));
        self.completed.push(DiskDone::Written { ticket: write.ticket, result });
    }
}

impl Disk for PortableDisk {
    fn submit(&mut self, op: DiskOp) {
        self.helper.observe(&op);
        match op {
            DiskOp::Write { ticket, generation, offset, data, alone } => {
                self.write(Write { ticket, generation, data }, offset, alone);
            }
            DiskOp::Prepare { generation, recycle } => self.helper.submit(Job::Prepare { generation, recycle }),
            DiskOp::Discard { generation } => self.helper.submit(Job::Discard { generation }),
            DiskOp::Read { request, places } => self.helper.submit(Job::Read { request, places }),
        }
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        while let Some((write, completion)) = self.thread.next_completion() {
            self.complete(&write, completion);
        }
        done.append(&mut self.completed);
        self.helper.poll(done);
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        self.signal.as_fd()
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        super::wait_on(self.signal.clone(), self, done);
    }

    fn in_flight(&self) -> usize {
        self.thread.in_flight.len() + self.completed.len() + self.helper.in_flight()
    }

    fn lone_write(&self) -> &'static str {
        if self.blocking_policy.may_block() { self.call.name() } else { "writer thread" }
    }
}

/// A thread that writes WAL frames without copying them. Its queues are bounded: at most three writes are in flight.
struct WriterThread {
    /// The submitted writes, oldest first: the order in which they complete.
    in_flight: VecDeque<Write>,
    completions: Receiver<Completion>,
    /// `None` only while being dropped.
    running: Option<Running>,
}

struct Running {
    requests: Sender<Request>,
    thread: JoinHandle<()>,
}

struct Request {
    file: Arc<File>,
    /// The data to write, owned by [`WriterThread::in_flight`].
    bytes: *const [u8],
    offset: u64,
}

// SAFETY: the pointer is used only as a `&[u8]`, which is `Send`.
#[allow(unsafe_code)]
unsafe impl Send for Request {}

impl WriterThread {
    fn start(call: WriteCall, signal: Signal) -> io::Result<Self> {
        let (requests, queue) = unbounded();
        let (complete, completions) = unbounded();
        let thread = std::thread::Builder::new().name("synod-wal-write".into()).spawn(move || {
            for Request { file, bytes, offset } in queue {
                // SAFETY: the bytes are a sealed frame or a page on the heap, which nobody changes. `in_flight` holds them
                // until their completion, sent below, has been received, or this thread has been joined.
                #[allow(unsafe_code)]
                let completion = timed_write(call, &file, unsafe { &*bytes }, offset);
                complete.send(completion).expect("the receiver outlives this thread");
                signal.raise();
            }
        })?;
        Ok(Self { in_flight: VecDeque::new(), completions, running: Some(Running { requests, thread }) })
    }

    fn submit(&mut self, write: Write, file: Arc<File>, offset: u64) {
        let request = Request { file, bytes: write.data.bytes(), offset };
        self.in_flight.push_back(write);
        let Running { requests, .. } = self.running.as_ref().expect("it is not being dropped");
        requests.send(request).expect("the thread runs until it is dropped");
    }

    fn next_completion(&mut self) -> Option<(Write, Completion)> {
        if self.in_flight.is_empty() {
            return None;
        }
        let completion = self.completions.try_recv().ok()?;
        Some((self.in_flight.pop_front().expect("each completion has a write"), completion))
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        if let Some(Running { requests, thread }) = self.running.take() {
            drop(requests);
            let _ = thread.join();
        }
    }
}
