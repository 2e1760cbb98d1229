//! The io_uring driver: a direct write linked to an fdatasync, on a dedicated ring.
//!
//! Invariants:
//! - a write may have `RWF_DSYNC` instead, and then succeeds only if it is whole;
//! - any other succeeds only if its fdatasync does, which runs only after the whole write (a short write breaks the
//!   link). Any other completion fails it, except that a write that hit ENOSPC is retried;
//! - a ring that did not submit a write and its sync together is abandoned for blocking calls: a sync submitted
//!   separately proves nothing about the write;
//! - a write's data and file are held until its completion; dropping the driver waits for that;
//! - a lone write may run as a blocking call within `submit`, unless the disk is slow and would stall the thread;
//! - the ring has no DEFER_TASKRUN: completions would be posted only when this thread enters this ring, so the event fd
//!   would never fire while the executor sleeps elsewhere.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    sync::Arc,
    time::Instant,
};

use io_uring::{IoUring, opcode, squeue, types};

use crate::{
    disk::{
        Disk, DiskConfig, SyncMode,
        files::SegmentFiles,
        helper::{FileThread, Job},
        signal::Signal,
        sync_probe::SyncProbe,
        writing::{BlockingPolicy, OpenSegment, WriteCall, short_write},
    },
    ops::{DiskDone, DiskError, DiskOp, WriteData},
    writer::BLOCKING_WRITE_BYTES_MAX,
};

/// Entries of the io_uring: far more than the writer's two WAL frames and a segment header need.
const RING_ENTRIES: u32 = 64;
/// Writes that may be in flight; each takes two ring entries, the write and its sync.
const WRITES_MAX: usize = RING_ENTRIES as usize / 2;
/// The bit that marks a sync's `user_data`.
const SYNC: u64 = 1 << 63;
/// `IORING_ENTER_GETEVENTS`: wait for completions.
const ENTER_GETEVENTS: u32 = 1;

/// The io_uring driver.
pub struct UringDisk {
    ring: IoUring,
    /// Flags of a write that is linked to a sync. Before Linux 5.17, its success completion cannot be suppressed.
    link_flags: squeue::Flags,
    pending: Vec<Pending>,
    /// Writes that ran within `submit`, or failed before reaching the ring.
    completed: Vec<DiskDone>,
    blocking_policy: BlockingPolicy,
    small_probe: SyncProbe,
    large_probe: SyncProbe,
    open: OpenSegment,
    files: SegmentFiles,
    sync: SyncMode,
    /// The segment whose write was only partly submitted. Once set, the ring is no longer used.
    abandoned_at: Option<u64>,
    #[cfg(test)]
    submit_limit: Option<u32>,
    helper: FileThread,
    signal: Signal,
}

/// A write that the kernel may still be reading from.
struct Pending {
    ticket: u64,
    generation: u64,
    offset: u64,
    data: WriteData,
    call: WriteCall,
    since: Instant,
    /// Held open: the kernel looks up the file of a linked request only when that request starts.
    file: Arc<File>,
}

impl UringDisk {
    /// Checks whether io_uring is usable.
    ///
    /// # Errors
    /// The reason, with a remedy.
    pub fn probe() -> Result<(), String> {
        let ring = IoUring::new(2).map_err(|error| explain(&error))?;
        if !ring.params().is_feature_native_workers() {
            return Err("this kernel's io_uring is too old: Linux 5.15 or newer is needed".into());
        }
        // A seccomp profile may allow only some of the three calls.
        ring.submitter().register_probe(&mut io_uring::Probe::new()).map_err(|error| explain(&error))?;
        ring.submit().map(drop).map_err(|error| explain(&error))
    }

    /// Checks whether the memlock limit allows rings totalling `kib` KiB.
    ///
    /// # Errors
    /// The reason, with a remedy.
    pub fn probe_memory(kib: u64) -> Result<(), String> {
        // A completion has 16 bytes.
        let ring_of_64_kib = |_| IoUring::builder().setup_cqsize(4096).build(2);
        match (0..kib.div_ceil(64)).map(ring_of_64_kib).collect::<io::Result<Vec<IoUring>>>() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => Err(explain(&error)),
            _ => Ok(()),
        }
    }

    /// A driver for a directory that the caller has locked. It must be used and dropped on one thread.
    ///
    /// # Errors
    /// If io_uring or the directory cannot be used, or a thread or an eventfd cannot be created.
    pub fn new(config: DiskConfig) -> Result<Self, DiskError> {
        let directory = config.directory.display().to_string();
        Self::probe().map_err(|text| DiskError::invalid("start io_uring for", &directory, text))?;
        let files = SegmentFiles::open(&config)?;
        let failed = |error: io::Error| DiskError::from_io("start io_uring for", &directory, &error);
        let ring = IoUring::new(RING_ENTRIES).map_err(failed)?;
        let signal = Signal::new().map_err(failed)?;
        ring.submitter().register_eventfd(signal.as_fd().as_raw_fd()).map_err(failed)?;
        let helper = FileThread::start(files.clone(), signal.clone()).map_err(failed)?;
        let mut link_flags = squeue::Flags::IO_LINK;
        link_flags.set(squeue::Flags::SKIP_SUCCESS, ring.params().is_feature_skip_cqe_on_success());
        Ok(Self {
            ring,
            link_flags,
            pending: Vec::with_capacity(WRITES_MAX),
            completed: Vec::new(),
            blocking_policy: BlockingPolicy::default(),
            small_probe: SyncProbe::for_small_writes(),
            large_probe: SyncProbe::for_large_writes(),
            open: OpenSegment::default(),
            files,
            sync: config.sync,
            abandoned_at: None,
            #[cfg(test)]
            submit_limit: None,
            helper,
            signal,
        })
    }

    /// Whether a small write with nothing else in flight blocks the caller. `None` decides by the disk's latency.
    #[must_use]
    pub fn blocking_alone(mut self, blocks: Option<bool>) -> Self {
        self.blocking_policy.force(blocks);
        self
    }

    /// Whether a write runs as a blocking call.
    fn blocks(&self, alone: bool) -> bool {
        self.abandoned_at.is_some() || (alone && self.blocking_policy.may_block())
    }

    /// The probe that chooses the sync of a write, if there is a choice.
    fn probe_for(&mut self, data: &WriteData) -> Option<&mut SyncProbe> {
        let is_small = data.bytes().len() <= BLOCKING_WRITE_BYTES_MAX;
        let probe = if is_small { &mut self.small_probe } else { &mut self.large_probe };
        let has_choice = self.sync == SyncMode::Durable && self.files.ring_writes_can_sync();
        has_choice.then_some(probe)
    }

    /// Submits a write to the ring.
    fn write(&mut self, ticket: u64, generation: u64, offset: u64, data: WriteData) -> Result<(), DiskError> {
        assert!(self.pending.len() < WRITES_MAX, "the writer has at most two frames and a header in flight");
        let file = self.open.file(&self.files, generation).map_err(|error| self.error(generation, &error))?;
        let call = WriteCall::new(self.sync, self.probe_for(&data).is_some_and(SyncProbe::choose));
        self.pending.push(Pending { ticket, generation, offset, data, call, since: Instant::now(), file });
        self.push();
        let taken = self.submit_queued();
        if taken.is_ok() && self.ring.submission().is_empty() {
            return Ok(());
        }
        let why = taken.err().map_or_else(|| "partial submission".into(), |error| error.to_string());
        let file = self.files.file(generation);
        tracing::warn!(
            file,
            why,
            "io_uring did not accept a write: this log uses blocking writes until the node restarts"
        );
        self.abandoned_at = Some(generation);
        let pending = self.pending.pop().expect("just added");
        let result = self.write_blocking(generation, offset, &pending.data);
        self.completed.push(DiskDone::Written { ticket, result });
        // The kernel may have taken the write without its sync, and then never reports its completion.
        std::mem::forget(pending);
        Ok(())
    }

    /// Submits the queued entries. The kernel may take only some.
    fn submit_queued(&mut self) -> io::Result<usize> {
        #[cfg(test)]
        if let Some(most) = self.submit_limit.take() {
            return self.enter(most, 0);
        }
        loop {
            match self.ring.submit() {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                other => return other,
            }
        }
    }

    /// Submits `entries` queued entries, and waits for `completions`.
    #[allow(unsafe_code)]
    fn enter(&self, entries: u32, completions: u32) -> io::Result<usize> {
        // SAFETY: no argument is passed, and the queued entries were valid when pushed.
        unsafe { self.ring.submitter().enter::<()>(entries, completions, ENTER_GETEVENTS, None) }
    }

    /// Writes on the caller's thread.
    fn write_blocking(&mut self, generation: u64, offset: u64, data: &WriteData) -> Result<(), DiskError> {
        let file = self.open.file(&self.files, generation).map_err(|error| self.error(generation, &error))?;
        let since = Instant::now();
        self.write_to(&file, generation, offset, data)?;
        self.blocking_policy.record(data.bytes().len(), since.elapsed());
        Ok(())
    }

    fn write_to(&self, file: &File, generation: u64, offset: u64, data: &WriteData) -> Result<(), DiskError> {
        self.call().write(file, data.bytes(), offset).map_err(|error| self.error(generation, &error))
    }

    fn call(&self) -> WriteCall {
        WriteCall::new(self.sync, self.files.writes_can_sync())
    }

    /// Queues the entries of the last pending write.
    #[allow(unsafe_code)]
    fn push(&mut self) {
        let pending = self.pending.last().expect("a write was just added");
        let fd = types::Fd(pending.file.as_raw_fd());
        let bytes = pending.data.bytes();
        let write = opcode::Write::new(fd, bytes.as_ptr(), bytes.len() as u32).offset(pending.offset);
        let write = write.rw_flags(if pending.call == WriteCall::Synced { libc::RWF_DSYNC } else { 0 }).build();
        let pushed = match pending.call {
            WriteCall::ThenSync => {
                let sync = opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build();
                let pair =
                    [write.flags(self.link_flags).user_data(pending.ticket), sync.user_data(pending.ticket | SYNC)];
                // SAFETY: the buffer and the file live in `pending`, unmoved on the heap, until the completion is
                // reaped, or are leaked; a sealed frame or page is immutable.
                unsafe { self.ring.submission().push_multiple(&pair) }
            }
            WriteCall::Synced | WriteCall::Unsynced => {
                // SAFETY: as above.
                unsafe { self.ring.submission().push(&write.user_data(pending.ticket)) }
            }
        };
        pushed.expect("the ring has room for all writes in flight");
    }

    fn reap(&mut self, done: &mut Vec<DiskDone>) {
        loop {
            let next = self.ring.completion().next();
            let Some(entry) = next else {
                return;
            };
            // Ignore the second completion of a write that has already failed.
            let Some(at) = self.pending.iter().position(|pending| pending.ticket == entry.user_data() & !SYNC) else {
                continue;
            };
            let is_from_sync = entry.user_data() & SYNC != 0;
            let is_whole = entry.result() == self.pending[at].data.bytes().len() as i32;
            // A whole write is not durable yet: the completion of its linked sync decides.
            if self.pending[at].call == WriteCall::ThenSync && !is_from_sync && is_whole {
                continue;
            }
            let pending = self.pending.swap_remove(at);
            let latency = pending.since.elapsed();
            self.blocking_policy.record(pending.data.bytes().len(), latency);
            if let Some(probe) = self.probe_for(&pending.data) {
                probe.record(pending.call == WriteCall::Synced, latency);
            }
            let result = self.outcome(&pending, entry.result(), is_from_sync);
            done.push(DiskDone::Written { ticket: pending.ticket, result });
        }
    }

    /// The outcome of a write, given the `result` of its own completion or of its sync's.
    fn outcome(&self, pending: &Pending, result: i32, is_from_sync: bool) -> Result<(), DiskError> {
        let is_done = match pending.call {
            WriteCall::ThenSync => is_from_sync && result == 0,
            WriteCall::Synced | WriteCall::Unsynced => result == pending.data.bytes().len() as i32,
        };
        if is_done {
            return Ok(());
        }
        let error = if result < 0 {
            io::Error::from_raw_os_error(-result)
        } else {
            short_write(result as usize, pending.data.bytes())
        };
        let may_succeed = match error.kind() {
            // The ring has given up without a fault of the disk. A failed sync gives an error, never a short count.
            io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted | io::ErrorKind::WriteZero => true,
            // The ring first tries without blocking, and btrfs then fails instead of making space, even for allocated
            // blocks. A write that syncs may have failed in its sync.
            io::ErrorKind::StorageFull => pending.call != WriteCall::Synced,
            _ => false,
        };
        // A failed sync may have dropped other writes' pages too, so it is never retried.
        if may_succeed && !is_from_sync {
            return self.write_to(&pending.file, pending.generation, pending.offset, &pending.data);
        }
        Err(self.error(pending.generation, &error))
    }

    fn error(&self, generation: u64, error: &io::Error) -> DiskError {
        DiskError::from_io("write", self.files.file(generation), error)
    }
}

impl Disk for UringDisk {
    fn submit(&mut self, op: DiskOp) {
        self.helper.observe(&op);
        match op {
            DiskOp::Write { ticket, generation, offset, data, alone }
                if self.blocks(alone && self.pending.is_empty()) =>
            {
                let result = self.write_blocking(generation, offset, &data);
                self.completed.push(DiskDone::Written { ticket, result });
            }
            DiskOp::Write { ticket, generation, offset, data, .. } => {
                if let Err(error) = self.write(ticket, generation, offset, data) {
                    self.completed.push(DiskDone::Written { ticket, result: Err(error) });
                }
            }
            DiskOp::Prepare { generation, recycle: Some(old) } if self.abandoned_at == Some(old) => {
                // A partly submitted write may still land, so its file must not be recycled.
                self.helper.submit(Job::Discard { generation: old });
                self.helper.submit(Job::Prepare { generation, recycle: None });
            }
            DiskOp::Prepare { generation, recycle } => self.helper.submit(Job::Prepare { generation, recycle }),
            DiskOp::Discard { generation } => self.helper.submit(Job::Discard { generation }),
            DiskOp::Read { request, places } => {
                self.helper.submit(Job::Read { request, places });
            }
        }
    }

    fn poll(&mut self, done: &mut Vec<DiskDone>) {
        done.append(&mut self.completed);
        self.reap(done);
        self.helper.poll(done);
    }

    fn event_fd(&self) -> BorrowedFd<'_> {
        self.signal.as_fd()
    }

    fn wait(&mut self, done: &mut Vec<DiskDone>) {
        crate::disk::wait_on(self.signal.clone(), self, done);
    }

    fn in_flight(&self) -> usize {
        self.pending.len() + self.completed.len() + self.helper.in_flight()
    }

    fn lone_write(&self) -> &'static str {
        match (self.blocks(true), self.sync) {
            (true, _) => self.call().name(),
            (false, SyncMode::Durable) if self.small_probe.prefers_flag() => "ring, RWF_DSYNC",
            (false, SyncMode::Durable) => "ring, fdatasync",
            (false, SyncMode::Os) => "ring, no sync",
        }
    }
}

impl Drop for UringDisk {
    fn drop(&mut self) {
        let mut done = Vec::new();
        while !self.pending.is_empty() {
            // Submit nothing: entries left in an abandoned ring must not be written.
            match self.enter(0, 1) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => {
                    tracing::error!(%error, "cannot wait for writes in flight");
                    // Leak the buffers: the kernel may still read from them.
                    for pending in self.pending.drain(..) {
                        std::mem::forget(pending);
                    }
                }
                _ => self.reap(&mut done),
            }
        }
    }
}

fn explain(error: &io::Error) -> String {
    let advice = match error.kind() {
        io::ErrorKind::PermissionDenied => {
            "it is not allowed here: set sysctl kernel.io_uring_disabled=0, or, in a container, allow the io_uring_* system \
             calls in its seccomp profile"
        }
        io::ErrorKind::Unsupported => {
            "the kernel or a container's seccomp profile does not offer it: use Linux 5.15 or newer, and allow the io_uring_* \
             system calls"
        }
        io::ErrorKind::OutOfMemory => {
            "too little memory may be locked: raise the memlock limit (ulimit -l, LimitMEMLOCK=)"
        }
        _ => "see `man io_uring_setup`",
    };
    format!("io_uring cannot be used ({error}): {advice}")
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt, MetadataExt};
    use std::time::Duration;

    use rustix::io::Errno;

    use super::*;
    use crate::{PAGE_BYTES, segment::segment_name};

    fn execute(disk: &mut UringDisk, op: DiskOp) {
        disk.submit(op);
        let mut done = Vec::new();
        disk.wait(&mut done);
        match &done[..] {
            [DiskDone::Written { result, .. } | DiskDone::Prepared { result, .. }] => result.clone().unwrap(),
            other => panic!("one answer: {other:?}"),
        }
    }

    fn is_refused() -> bool {
        UringDisk::probe().inspect_err(|why| eprintln!("skipped: {why}")).is_err()
    }

    fn page(number: u8) -> WriteData {
        let mut page = crate::AlignedBuf::new(PAGE_BYTES);
        page.resize(PAGE_BYTES);
        page.fill(number);
        WriteData::Page(page)
    }

    #[test]
    fn a_lone_write_blocks_while_the_disk_is_fast_or_as_it_is_set() {
        if is_refused() {
            return;
        }
        // One slow write brings the average exactly to the limit of 2 ms.
        let (fast, slow) = (Duration::ZERO, Duration::from_millis(32));
        for (set, speed, blocks) in
            [(None, fast, true), (None, slow, false), (Some(true), slow, true), (Some(false), fast, false)]
        {
            let directory = tempfile::tempdir().unwrap();
            let segment_bytes = 8 * PAGE_BYTES as u64;
            let config = DiskConfig { directory: directory.path().into(), segment_bytes, sync: SyncMode::Durable };
            let mut disk = UringDisk::new(config).unwrap().blocking_alone(set);
            execute(&mut disk, DiskOp::Prepare { generation: 1, recycle: None });
            disk.blocking_policy.record(PAGE_BYTES, speed);
            assert_eq!(disk.lone_write().starts_with("blocking"), blocks);
            disk.submit(DiskOp::Write { ticket: 1, generation: 1, offset: 0, data: page(1), alone: true });
            assert_eq!(disk.pending.is_empty(), blocks, "{set:?} at {speed:?}");
        }
    }

    #[test]
    fn a_write_that_the_ring_gives_up_is_repeated_but_no_failed_sync() {
        if is_refused() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let segment_bytes = 8 * PAGE_BYTES as u64;
        let config = DiskConfig { directory: directory.path().into(), segment_bytes, sync: SyncMode::Durable };
        let mut disk = UringDisk::new(config).unwrap();
        execute(&mut disk, DiskOp::Prepare { generation: 1, recycle: None });
        let failure = |errno: Errno| -errno.raw_os_error();
        let cases = [
            (WriteCall::Synced, failure(Errno::AGAIN), false, true),
            (WriteCall::ThenSync, failure(Errno::INTR), false, true),
            (WriteCall::ThenSync, 512, false, true),
            (WriteCall::ThenSync, failure(Errno::AGAIN), true, false),
            (WriteCall::Synced, failure(Errno::IO), false, false),
        ];
        for ((call, result, is_from_sync, is_repeated), number) in cases.into_iter().zip(1..) {
            let file = disk.open.file(&disk.files, 1).unwrap();
            let data = page(number);
            let pending = Pending { ticket: 1, generation: 1, offset: 0, data, call, since: Instant::now(), file };
            assert_eq!(disk.outcome(&pending, result, is_from_sync).is_ok(), is_repeated, "case {number}");
            let stored = std::fs::read(directory.path().join(segment_name(1))).unwrap();
            assert_eq!(stored[..PAGE_BYTES] == [number; PAGE_BYTES], is_repeated, "case {number}");
        }
    }

    #[test]
    fn a_kernel_that_tells_of_every_write_is_heard_out_until_the_sync() {
        if is_refused() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let segment_bytes = 8 * PAGE_BYTES as u64;
        let config = DiskConfig { directory: directory.path().into(), segment_bytes, sync: SyncMode::Durable };
        let mut disk = UringDisk::new(config).unwrap();
        disk.link_flags = squeue::Flags::IO_LINK;
        execute(&mut disk, DiskOp::Prepare { generation: 1, recycle: None });
        for ticket in 1..=3 {
            execute(&mut disk, DiskOp::Write { ticket, generation: 1, offset: 0, data: page(1), alone: false });
            assert!(disk.pending.is_empty() && disk.ring.completion().is_empty());
        }
    }

    #[test]
    fn a_write_with_the_sync_flag_completes_by_itself_and_is_not_retried_after_an_error() {
        if is_refused() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let segment_bytes = 8 * PAGE_BYTES as u64;
        let config = DiskConfig { directory: directory.path().into(), segment_bytes, sync: SyncMode::Durable };
        let mut disk = UringDisk::new(config).unwrap();
        execute(&mut disk, DiskOp::Prepare { generation: 1, recycle: None });
        while !disk.small_probe.choose() {}
        disk.submit(DiskOp::Write { ticket: 1, generation: 1, offset: 0, data: page(7), alone: false });
        assert_eq!(disk.pending[0].call == WriteCall::Synced, disk.files.ring_writes_can_sync());
        if disk.files.ring_writes_can_sync() {
            for result in [Errno::IO, Errno::NOSPC].map(|errno| -errno.raw_os_error()) {
                assert!(disk.outcome(&disk.pending[0], result, false).is_err(), "{result}");
            }
        }
        let mut done = Vec::new();
        disk.wait(&mut done);
        assert!(matches!(done[..], [DiskDone::Written { ticket: 1, result: Ok(()) }]));
        assert!(std::fs::read(directory.path().join(segment_name(1))).unwrap().starts_with(&[7; PAGE_BYTES]));
    }

    #[test]
    fn a_write_that_finds_no_room_at_first_is_tried_again() {
        if is_refused() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let segment_bytes = 8 * PAGE_BYTES as u64;
        let config = DiskConfig { directory: directory.path().into(), segment_bytes, sync: SyncMode::Durable };
        let mut disk = UringDisk::new(config).unwrap();
        execute(&mut disk, DiskOp::Prepare { generation: 1, recycle: None });
        let (offset, since) = (PAGE_BYTES as u64, Instant::now());
        let file = disk.open.file(&disk.files, 1).unwrap();
        let pending =
            Pending { ticket: 1, generation: 1, offset, data: page(7), call: WriteCall::ThenSync, since, file };
        assert!(disk.outcome(&pending, -Errno::IO.raw_os_error(), false).is_err());
        assert!(disk.outcome(&pending, -Errno::NOSPC.raw_os_error(), true).is_err(), "a failed sync stays failed");
        assert_eq!(disk.outcome(&pending, -Errno::NOSPC.raw_os_error(), false), Ok(()));
        let mut bytes = [0; PAGE_BYTES];
        File::open(directory.path().join(segment_name(1))).unwrap().read_exact_at(&mut bytes, offset).unwrap();
        assert!(bytes == [7; PAGE_BYTES]);
    }

    #[test]
    fn a_write_that_the_ring_takes_without_its_sync_is_made_durable_by_plain_calls() {
        if is_refused() {
            return;
        }
        // Neither, and the write alone.
        for taken in [0, 1] {
            let directory = tempfile::tempdir().unwrap();
            let config = DiskConfig {
                directory: directory.path().into(),
                segment_bytes: 8 * PAGE_BYTES as u64,
                sync: SyncMode::Durable,
            };
            let mut disk = UringDisk::new(config).unwrap();
            let write = |ticket: u8| DiskOp::Write {
                ticket: u64::from(ticket),
                generation: 1,
                offset: u64::from(ticket) * PAGE_BYTES as u64,
                data: page(ticket),
                alone: false,
            };
            execute(&mut disk, DiskOp::Prepare { generation: 1, recycle: None });
            execute(&mut disk, write(1));
            disk.submit_limit = Some(taken);
            execute(&mut disk, write(2));
            assert_eq!(disk.abandoned_at, Some(1));
            execute(&mut disk, write(3));
            let path = |generation| directory.path().join(segment_name(generation));
            let file = File::open(path(1)).unwrap();
            for number in 1..=3 {
                let mut bytes = [0; PAGE_BYTES];
                file.read_exact_at(&mut bytes, u64::from(number) * PAGE_BYTES as u64).unwrap();
                assert!(bytes == [number; PAGE_BYTES], "page {number} when the ring took {taken}");
            }
            execute(&mut disk, DiskOp::Prepare { generation: 2, recycle: Some(1) });
            assert!(!path(1).exists() && path(2).exists());
            let is_same = file.metadata().unwrap().ino() == path(2).metadata().unwrap().ino();
            assert!(!is_same, "the stray write may still come to the old file");
        }
    }
}
