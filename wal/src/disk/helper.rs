//! The file thread, one per shard, for blocking work: creating, recycling and deleting segments, and reading records.
//!
//! Invariants:
//! - jobs run one at a time in submission order, so segments are reclaimed oldest first, and never while open for
//!   reads. Only reads may overtake, during the slow zero-filling of a new file; released segments are never read;
//! - once deleting or renaming an old file fails, all later ones are kept too: recovery must not find a gap;
//! - no external length is trusted: a location is checked against its file, a record against its checksums;
//! - the shard's thread never waits for this thread, except when the driver is dropped.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, Sender, TryRecvError, TrySendError, bounded};

use crate::disk::zeros::FrameSizes;
use crate::{
    disk::{
        files::{OpenFile, SegmentFiles, sync_directory},
        runs::{DIRECT_BYTES_MIN, RUN_BYTES_MAX, RUNS_IN_FLIGHT, Run, first_run, is_legal, runs},
        signal::Signal,
        smooth::PIECE_BYTES,
    },
    huge_pages::{HUGE_PAGE_BYTES, HugePages},
    ops::{DiskDone, DiskError, DiskOp, RecordPlace, UNCACHED_READ, WriteData},
    platform,
    segment::{End, SegmentHeader},
};

/// The capacity of the channel to the file thread; further jobs wait in the backlog.
const JOBS_MAX: usize = 256;
/// How many segments stay open between reads. Reads may be spread over many segments, but all shards share the
/// process's file descriptors.
const OPEN_SEGMENTS_MAX: usize = 8;
/// The buffer for direct reads is freed after this long without a job.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

const _: () = assert!(RUN_BYTES_MAX <= HUGE_PAGE_BYTES);

/// Lowers this thread's priority, so that shards run first when CPUs are scarce. Does nothing where the system does not
/// allow it.
pub fn yield_to_shards() {
    platform::lower_thread_priority();
}

/// The shard's handle to the file thread.
#[derive(Debug)]
pub(crate) struct FileThread {
    /// `None` only while being dropped.
    jobs: Option<Sender<Job>>,
    done: Option<Receiver<DiskDone>>,
    backlog: VecDeque<Job>,
    files: SegmentFiles,
    /// The previous segment's end, held until the open segment's first frame proves that its header is durable.
    previous_end: Option<End>,
    completions_due: usize,
    stop: Arc<AtomicBool>,
    frame_sizes: FrameSizes,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
pub(crate) enum Job {
    Prepare {
        generation: u64,
        recycle: Option<u64>,
    },
    Discard {
        generation: u64,
    },
    /// Writes go to this segment from now on, and those to the previous one have completed.
    Open {
        generation: u64,
    },
    /// Free the unused tail of a segment that ended at `bytes`.
    Shorten {
        generation: u64,
        bytes: u64,
    },
    Read {
        request: u64,
        places: Vec<RecordPlace>,
    },
}

impl FileThread {
    pub(crate) fn start(files: SegmentFiles, signal: Signal) -> io::Result<Self> {
        let (jobs, jobs_out) = bounded(JOBS_MAX);
        let (done_in, done) = bounded(JOBS_MAX);
        let stop = Arc::new(AtomicBool::new(false));
        let frame_sizes = FrameSizes::default();
        let worker = Worker {
            frame_sizes: frame_sizes.clone(),
            files: files.clone(),
            stop: Arc::clone(&stop),
            jobs: jobs_out,
            deferred: VecDeque::new(),
            done: done_in,
            signal,
            open: Vec::new(),
            written: None,
            run_memory: None,
            reclaim_failed: false,
        };
        let thread = std::thread::Builder::new().name("synod-wal-files".into()).spawn(move || {
            yield_to_shards();
            worker.run();
        })?;
        Ok(Self {
            jobs: Some(jobs),
            done: Some(done),
            backlog: VecDeque::new(),
            files,
            previous_end: None,
            completions_due: 0,
            frame_sizes,
            stop,
            thread: Some(thread),
        })
    }

    pub(crate) fn submit(&mut self, job: Job) {
        if matches!(job, Job::Prepare { .. } | Job::Read { .. }) {
            self.completions_due += 1;
        }
        self.backlog.push_back(job);
        self.flush_backlog();
    }

    /// Notes the size of each frame. Shortens a segment when the first frame is written to its successor, whose header
    /// then durably records the end.
    pub(crate) fn observe(&mut self, op: &DiskOp) {
        match op {
            DiskOp::Write { generation, offset, data: WriteData::Page(page), .. } => {
                // The file may have been deleted too recently for the writer to know.
                if *offset == 0
                    && let Err(error) = self.files.replace_missing_spare(*generation)
                {
                    tracing::error!(file = self.files.file(*generation), %error, "cannot create a spare segment again");
                }
                self.submit(Job::Open { generation: *generation });
                self.previous_end = SegmentHeader::decode(page).ok().and_then(|header| header.previous);
            }
            DiskOp::Write { data: WriteData::Frame(frame), .. } => {
                self.frame_sizes.record(frame.sealed_bytes().len());
                if let Some(End { generation, offset, .. }) = self.previous_end.take() {
                    self.submit(Job::Shorten { generation, bytes: offset });
                }
            }
            _ => {}
        }
    }

    pub(crate) fn poll(&mut self, done: &mut Vec<DiskDone>) {
        while self.completions_due > 0 {
            match self.done.as_ref().expect("the helper is not being dropped").try_recv() {
                Ok(completion) => {
                    self.completions_due -= 1;
                    done.push(completion);
                }
                Err(TryRecvError::Empty) => break,
                // The thread ends only by panicking: fail loudly instead of waiting forever.
                Err(TryRecvError::Disconnected) => panic!("the log's file thread died"),
            }
        }
        self.flush_backlog();
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.completions_due
    }

    fn flush_backlog(&mut self) {
        let jobs = self.jobs.as_ref().expect("the helper is not being dropped");
        while let Some(job) = self.backlog.pop_front() {
            match jobs.try_send(job) {
                Ok(()) => {}
                Err(TrySendError::Full(job)) => {
                    self.backlog.push_front(job);
                    return;
                }
                Err(TrySendError::Disconnected(job)) => {
                    panic!("the log's file thread died before {job:?}")
                }
            }
        }
    }
}

impl Drop for FileThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // Close both channels, so that the file thread blocks on neither.
        self.jobs = None;
        self.done = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the log's file thread panicked");
        }
    }
}

/// A verified record, or why it cannot be read.
type Record = Result<Vec<u8>, DiskError>;

struct Worker {
    files: SegmentFiles,
    stop: Arc<AtomicBool>,
    frame_sizes: FrameSizes,
    jobs: Receiver<Job>,
    /// Jobs that were postponed so that reads could run while a file was zero-filled.
    deferred: VecDeque<Job>,
    done: Sender<DiskDone>,
    signal: Signal,
    /// Segments open for reads. Not memory-mapped, because a lost sector would then kill the process.
    open: Vec<OpenFile>,
    /// The segment that is being written. If its file is deleted, the data can still be read through this.
    written: Option<OpenFile>,
    /// The buffer for direct reads.
    run_memory: Option<HugePages>,
    reclaim_failed: bool,
}

impl Worker {
    fn run(mut self) {
        while let Some(job) = self.next_job() {
            // Released segments are reclaimed even during a stop: otherwise the next start would recover their entries.
            let reclaims = matches!(job, Job::Discard { .. } | Job::Prepare { recycle: Some(_), .. });
            if self.stop.load(Ordering::Relaxed) && !reclaims {
                continue;
            }
            match job {
                Job::Prepare { generation, recycle } => {
                    let result = self.prepare(generation, recycle);
                    self.complete(DiskDone::Prepared { generation, result });
                }
                Job::Read { request, places } => self.serve_read(request, &places),
                Job::Discard { generation } => self.discard(generation),
                Job::Shorten { generation, bytes } => self.shorten(generation, bytes),
                Job::Open { generation } => {
                    self.restore_written();
                    self.written =
                        File::open(self.files.path(generation)).ok().map(|file| OpenFile { generation, file });
                }
            }
        }
        self.restore_written();
    }

    /// Restores the segment whose writes have ended, if its file was deleted meanwhile.
    fn restore_written(&mut self) {
        let Some(OpenFile { generation, file: written }) = self.written.take() else { return };
        self.close(generation);
        let file = self.files.file(generation);
        match self.files.restore(generation, &written) {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!(file, "restored a segment that was deleted or replaced while it was being written")
            }
            Err(error) => tracing::error!(file, %error, "cannot restore a segment that was deleted"),
        }
    }

    /// Waits for the next job; `None` once the driver is dropped.
    fn next_job(&mut self) -> Option<Job> {
        if let Some(job) = self.deferred.pop_front() {
            return Some(job);
        }
        if self.run_memory.is_some()
            && let Ok(job) = self.jobs.recv_timeout(IDLE_TIMEOUT)
        {
            return Some(job);
        }
        self.run_memory = None;
        self.jobs.recv().ok()
    }

    /// Sends a completion to the shard's thread. If the receiver is gone, no further jobs come either.
    fn complete(&self, completion: DiskDone) {
        if self.done.send(completion).is_ok() {
            self.signal.raise();
        }
    }

    fn serve_read(&mut self, request: u64, places: &[RecordPlace]) {
        let mut result = Vec::with_capacity(places.len());
        let is_uncached = request & UNCACHED_READ != 0;
        for window in Vec::from_iter(runs(places)).chunks(RUNS_IN_FLIGHT) {
            // Beside other groups' records, each run is short, and would wait for the WAL's writes in its turn.
            if window.len() > 1 && !is_uncached {
                self.prefetch_short_runs(window);
            }
            for run in window {
                let is_direct = is_uncached || run.bytes() >= DIRECT_BYTES_MIN;
                if is_direct && let Some(Ok(records)) = self.read_direct(run) {
                    result.extend(records);
                    continue;
                }
                // After a failed direct read, reading the records singly shows which of them the error affects.
                for place in run.places {
                    result.push(if is_uncached { self.read_uncached(place) } else { self.read(place) });
                }
            }
        }
        self.complete(DiskDone::Read { request, result });
    }

    fn prefetch_short_runs(&mut self, runs: &[Run<'_>]) {
        for run in runs {
            if (1..DIRECT_BYTES_MIN).contains(&run.bytes())
                && let Ok(file) = self.open(run.generation())
            {
                platform::prefetch(file, run.pages.start, run.bytes());
            }
        }
    }

    /// Serves queued reads until they total `bytes_max` bytes. Returns the bytes read.
    fn serve_reads(&mut self, bytes_max: u64) -> u64 {
        let mut bytes = 0;
        while bytes < bytes_max
            && let Ok(job) = self.jobs.try_recv()
        {
            if let Job::Read { request, places } = job {
                bytes += places.iter().map(|place| u64::from(place.bytes)).sum::<u64>();
                self.serve_read(request, &places);
            } else {
                self.deferred.push_back(job);
            }
        }
        bytes
    }

    fn prepare(&mut self, generation: u64, recycle: Option<u64>) -> Result<(), DiskError> {
        if let Err(error) = self.files.check_room() {
            // Deleting the old file frees its blocks.
            if let Some(old) = recycle {
                self.discard(old);
            }
            return Err(self.error("prepare", generation, &error));
        }
        let mut recycled = false;
        // After a failed reclamation all later files stay, so that recovery finds no gap.
        if let Some(old) = recycle
            && !self.reclaim_failed
        {
            match self.recycle(old, generation) {
                Ok(is_reused) => recycled = is_reused,
                Err(error) => {
                    self.reclaim_failed = true;
                    return Err(self.error(DiskError::RECYCLE, old, &error));
                }
            }
        }
        if !recycled && let Err(error) = self.create(generation) {
            // The partial file only wastes space.
            let _ = std::fs::remove_file(self.files.unfinished_path(generation));
            return Err(self.error("prepare", generation, &error));
        }
        if let Err(error) = sync_directory(self.files.directory()) {
            self.reclaim_failed = true;
            return Err(self.error("prepare", generation, &error));
        }
        Ok(())
    }

    /// Reuses an old segment's file by renaming it; false if the file was unsuitable and has been deleted.
    fn recycle(&mut self, old: u64, generation: u64) -> io::Result<bool> {
        self.close(old);
        let path = self.files.path(old);
        match std::fs::metadata(&path) {
            Ok(found) if found.len() == self.files.segment_bytes && self.files.restore_reserve(old)? => {}
            Ok(_) => {
                std::fs::remove_file(&path)?;
                return Ok(false);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(error),
        }
        let target = self.files.path(generation);
        if old != generation {
            ensure_absent(&target)?;
            std::fs::rename(&path, &target)?;
        }
        self.files.writer(&target, false)?.sync_all()?;
        Ok(true)
    }

    /// Creates a file whose blocks are all allocated, and [written](super::zeros) if that pays.
    fn create(&mut self, generation: u64) -> io::Result<()> {
        let target = self.files.path(generation);
        ensure_absent(&target)?;
        let unfinished = self.files.unfinished_path(generation);
        self.allocate(&unfinished)?;
        std::fs::rename(&unfinished, &target)
    }

    fn allocate(&mut self, unfinished: &Path) -> io::Result<()> {
        let file = self.files.create(unfinished)?;
        let is_reserved = self.files.reserve(&file)?;
        let mut memory = HugePages::map(1)?;
        let zeros = &mut memory.bytes()[..PIECE_BYTES];
        // Touch the memory: untouched pages all map to the same zero page.
        zeros.fill(0);
        let mut offset = 0;
        let mut read = 0;
        let mut took = Duration::ZERO;
        // No pauses between writes: each would still delay the WAL syncs behind it, and more syncs would be affected
        // (measured: p90 rose by half).
        while offset < self.files.segment_bytes && (!is_reserved || self.frame_sizes.need_zeros(offset, took)) {
            if self.stop.load(Ordering::Relaxed) {
                return Err(io::Error::new(io::ErrorKind::Interrupted, "the node is stopping"));
            }
            let bytes = (self.files.segment_bytes - offset).min(PIECE_BYTES as u64);
            let began = Instant::now();
            file.write_all_at(&zeros[..bytes as usize], offset)?;
            took += began.elapsed();
            offset += bytes;
            // Serve at most as many read bytes as zeros were written, so reads at most double the wait for this file.
            read += self.serve_reads(offset.saturating_sub(read));
        }
        file.sync_all()
    }

    fn discard(&mut self, generation: u64) {
        self.close(generation);
        if self.reclaim_failed {
            return;
        }
        let removed = match std::fs::remove_file(self.files.path(generation)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => sync_directory(self.files.directory()),
        };
        if let Err(error) = removed {
            self.reclaim_failed = true;
            let error = self.error("delete", generation, &error);
            tracing::warn!(%error, "cannot delete an old segment; no later one is deleted or reused until the node restarts");
        }
    }

    fn shorten(&mut self, generation: u64, bytes: u64) {
        self.close(generation);
        self.files.shorten(generation, bytes);
    }

    fn read_uncached(&mut self, place: &RecordPlace) -> Record {
        match self.read_direct(&first_run(&[*place])) {
            Some(Ok(mut records)) => records.remove(0),
            Some(Err(error)) => Err(self.error("read", place.generation, &error)),
            None => self.read(place),
        }
    }

    /// Reads a run with direct I/O; `None` where that is impossible.
    fn read_direct(&mut self, run: &Run<'_>) -> Option<io::Result<Vec<Record>>> {
        let pages = &run.pages;
        if pages.is_empty() {
            return None;
        }
        let file = self.files.direct_reader(run.generation())?;
        if self.run_memory.is_none() {
            self.run_memory = HugePages::map(1).ok();
        }
        let buffer = &mut self.run_memory.as_mut()?.bytes()[..run.bytes() as usize];
        let read = file.read_exact_at(buffer, pages.start);
        let record = |place: &RecordPlace| {
            let record = buffer[(place.offset - pages.start) as usize..][..place.bytes as usize].to_vec();
            place.check(|| self.files.file(place.generation), &record).map(|()| record)
        };
        Some(read.map(|()| run.places.iter().map(record).collect()))
    }

    fn read(&mut self, place: &RecordPlace) -> Record {
        if !is_legal(place) {
            let text = format!("invalid record location: {} bytes at byte {}", place.bytes, place.offset);
            return Err(DiskError::invalid("read", self.files.file(place.generation), text));
        }
        let record = self.read_file(place).map_err(|error| self.error("read", place.generation, &error))?;
        place.check(|| self.files.file(place.generation), &record).map(|()| record)
    }

    fn read_file(&mut self, place: &RecordPlace) -> io::Result<Vec<u8>> {
        let mut record = vec![0; place.bytes as usize];
        self.open(place.generation)?.read_exact_at(&mut record, place.offset)?;
        Ok(record)
    }

    fn open(&mut self, generation: u64) -> io::Result<&File> {
        let at = match self.open.iter().position(|open| open.generation == generation) {
            Some(at) => at,
            None => {
                let file = File::open(self.files.path(generation))?;
                if self.open.len() == OPEN_SEGMENTS_MAX {
                    self.open.remove(0);
                }
                self.open.push(OpenFile { generation, file });
                self.open.len() - 1
            }
        };
        Ok(&self.open[at].file)
    }

    fn close(&mut self, generation: u64) {
        self.open.retain(|open| open.generation != generation);
    }

    fn error(&self, operation: &'static str, generation: u64, error: &io::Error) -> DiskError {
        DiskError::from_io(operation, self.files.file(generation), error)
    }
}

fn ensure_absent(path: &Path) -> io::Result<()> {
    if path.try_exists()? {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, "a file of that name is there already"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PAGE_BYTES;
    use crate::disk::{DiskConfig, SyncMode};
    use crate::record::{RECORD_HEADER_BYTES, RecordHeader, body_crc};

    fn worker(directory: &Path) -> (Worker, Sender<Job>, Receiver<DiskDone>) {
        let config = DiskConfig { directory: directory.into(), segment_bytes: 4 << 20, sync: SyncMode::Durable };
        let (jobs_in, jobs) = bounded(JOBS_MAX);
        let (done, answers) = bounded(JOBS_MAX);
        let frame_sizes = FrameSizes::default();
        let worker = Worker {
            frame_sizes: frame_sizes.clone(),
            files: SegmentFiles::open(&config).unwrap(),
            stop: Arc::default(),
            jobs,
            deferred: VecDeque::new(),
            done,
            signal: Signal::new().unwrap(),
            open: Vec::new(),
            written: None,
            run_memory: None,
            reclaim_failed: false,
        };
        (worker, jobs_in, answers)
    }

    #[test]
    fn in_a_long_run_only_damaged_or_missing_records_fail() {
        let directory = tempfile::tempdir().unwrap();
        let (mut worker, _jobs, answers) = worker(directory.path());
        let record = |byte| {
            let body = vec![byte; 300_000];
            let header = RecordHeader { body_len: 300_000, body_crc: body_crc(&[&body]), ..RecordHeader::default() };
            [&header.encode()[..], &body].concat()
        };
        let records: Vec<_> = (1..=10).map(record).collect();
        let mut file = vec![0; PAGE_BYTES];
        let append = |record: &Vec<u8>| {
            file.extend_from_slice(&[0xff; 64]);
            let place = RecordPlace { generation: 1, offset: file.len() as u64, bytes: record.len() as u32 };
            file.extend_from_slice(record);
            place
        };
        let places: Vec<_> = records.iter().map(append).collect();
        file[places[2].offset as usize + 1000] ^= 1;
        file.truncate(places[9].offset as usize + 1000);
        std::fs::write(worker.files.path(1), file).unwrap();

        worker.serve_read(1, &places);
        let Ok(DiskDone::Read { result, .. }) = answers.try_recv() else { panic!("the read has completed") };
        let expected = (0..).zip(records).map(|(number, record)| (number != 2 && number != 9).then_some(record));
        assert!(result.into_iter().map(Result::ok).eq(expected));
        assert_eq!(worker.run_memory.is_some(), worker.files.direct_reader(1).is_some());
    }

    #[test]
    fn reads_do_not_wait_for_a_file_that_is_filled_with_zeros() {
        let directory = tempfile::tempdir().unwrap();
        let (mut worker, jobs_in, answers) = worker(directory.path());
        let places = [RecordPlace { generation: 1, offset: PAGE_BYTES as u64, bytes: RECORD_HEADER_BYTES as u32 }];
        let read = |request| Job::Read { request, places: places.into() };
        for job in [read(1), Job::Discard { generation: 1 }, read(2)] {
            jobs_in.send(job).unwrap();
        }
        worker.prepare(2, None).unwrap();
        let answered: Vec<u64> = answers
            .try_iter()
            .map(|completion| match completion {
                DiskDone::Read { request, .. } => request,
                other => panic!("nothing else was asked for: {other:?}"),
            })
            .collect();
        assert_eq!(answered, [1, 2]);
        assert!(
            matches!(worker.deferred.make_contiguous(), [Job::Discard { generation: 1 }]),
            "nothing else is done sooner"
        );
    }
}
