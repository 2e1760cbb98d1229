//! A disk in memory: one shard's directory of segment files, exact to the byte and to what a crash may leave of it.
//!
//! It takes the log's [`DiskOp`]s and returns its [`DiskDone`]s. Starting an operation and finishing it are separate calls,
//! and it proceeds step by step in between, so the caller decides the order, the delay (a hung disk is one whose operations
//! are not finished), the faults, and between which two steps the power goes.
//!
//! Invariants:
//! - the same calls leave the same bytes: there is no clock, and no randomness except in a [`CrashChoice`];
//! - `Prepare`, `Discard` and `Read` run one by one in the order in which they were started, as on the helper thread of the
//!   real drivers, except that reads overtake a `Prepare` under way; a write may overtake all of them, and other writes;
//! - a crash chooses only about what is not synced; what is synced stays, whatever the choice;
//! - a copy shares its pages with the original until one of them is written.

use std::{collections::VecDeque, io, rc::Rc};

use synod_wal::{DiskDone, DiskError, DiskOp, RecordPlace, SegmentSource, WriteData, segment_name};

mod choice;
mod content;
mod directory;
mod rot;
mod steps;
#[cfg(test)]
mod tests;

pub use choice::{CrashChoice, Dice, Fate, Prefix, SECTOR_BYTES, Sector, Subset};
pub use steps::Step;

use directory::{Directory, Name};
use steps::Job;

/// Names an operation that was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(u64);

/// How the next step of an operation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It and all later steps succeed, unless the state of the disk prevents it.
    Done,
    /// It fails with EIO. The failed write may have left any of its bytes; the failed sync has dropped what it could not
    /// write.
    Eio,
    /// It fails with ENOSPC and has no effect.
    NoSpace,
    /// A write takes only this many bytes.
    Short(usize),
}

/// What an operation is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpKind {
    /// A write of some bytes.
    Write {
        /// The segment.
        generation: u64,
        /// Where, in bytes from the file's start.
        offset: u64,
        /// How many bytes.
        bytes: usize,
    },
    /// The creation of a segment's file.
    Prepare {
        /// The segment.
        generation: u64,
    },
    /// A read of some records.
    Read {
        /// How many.
        places: usize,
    },
    /// The deletion of a segment's file.
    Discard {
        /// The segment.
        generation: u64,
    },
}

/// An operation that was started and not finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pending {
    /// Its name.
    pub id: OpId,
    /// What it is.
    pub kind: OpKind,
    /// Whether it may go on now, or waits for an earlier one.
    pub ready: bool,
}

/// The disk of one shard.
#[derive(Debug, Clone)]
pub struct SimDisk {
    segment_bytes: u64,
    directory: Directory,
    writes: Vec<Job>,
    helper: VecDeque<Job>,
    id_next: u64,
    /// As in the real helper: after a failed deletion or renaming nothing is deleted or recycled until the next start.
    old_stay: bool,
    bytes_max: u64,
    bad_reads: Vec<rot::BadRead>,
}

impl SimDisk {
    /// An empty directory for segments of this size.
    pub fn new(segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            directory: Directory::default(),
            writes: Vec::new(),
            helper: VecDeque::new(),
            id_next: 0,
            old_stay: false,
            bytes_max: u64::MAX,
            bad_reads: Vec::new(),
        }
    }

    /// Starts an operation. A `Discard` gets an id too: it has no answer, but it takes time and may fail.
    pub fn start(&mut self, op: DiskOp) -> OpId {
        let id = OpId(self.id_next);
        self.id_next += 1;
        let job = Job::new(id, op);
        match job.kind() {
            OpKind::Write { .. } => self.writes.push(job),
            OpKind::Read { .. } if self.is_preparing() => {
                let reads = self.helper.iter().skip(1).take_while(|job| matches!(job.kind(), OpKind::Read { .. }));
                let at = 1 + reads.count();
                self.helper.insert(at, job);
            }
            _ => self.helper.push_back(job),
        }
        id
    }

    /// What was started and not finished, in the order in which it was started.
    pub fn pending(&self) -> Vec<Pending> {
        let pending = |job: &Job, ready| Pending { id: job.id, kind: job.kind(), ready };
        let writes = self.writes.iter().map(|job| pending(job, true));
        let helper = self.helper.iter().enumerate().map(|(at, job)| pending(job, self.is_ready(at)));
        let mut all: Vec<_> = writes.chain(helper).collect();
        all.sort_unstable_by_key(|pending| pending.id);
        all
    }

    /// Carries out the next step of an operation, and returns it; `None` if only its answer is left. A step that the disk
    /// itself refuses (no such file, no room) does not count: the operation has then failed.
    ///
    /// # Panics
    /// If the operation is not pending or not ready.
    pub fn advance(&mut self, id: OpId) -> Option<Step> {
        let at = self.helper.iter().position(|job| job.id == id);
        let mut job = self.take(id);
        let step = self.step(&mut job, Outcome::Done);
        match at {
            Some(at) => self.helper.insert(at, job),
            None => self.writes.push(job),
        }
        step
    }

    /// Ends an operation: a fault hits its next step; without one, all remaining steps are carried out. Returns its answer,
    /// `None` for a `Discard`.
    ///
    /// # Panics
    /// If the operation is not pending or not ready, or a fault has no step left to hit.
    pub fn finish(&mut self, id: OpId, outcome: Outcome) -> Option<DiskDone> {
        let mut job = self.take(id);
        if outcome != Outcome::Done {
            let met = self.step(&mut job, outcome);
            assert!(met.is_some() || job.has_failed(), "no step of {:?} is left to fail", job.kind());
        }
        while self.step(&mut job, Outcome::Done).is_some() {}
        self.answer(job)
    }

    /// Carries out and ends every operation, always the first one that may go on, and returns the answers.
    pub fn finish_all(&mut self) -> Vec<DiskDone> {
        let mut done = Vec::new();
        while let Some(next) = self.pending().iter().find(|pending| pending.ready) {
            done.extend(self.finish(next.id, Outcome::Done));
        }
        done
    }

    /// The power goes. What is synced stays; of the rest, including writes that were only started, `choice` decides what is
    /// there. Operations are no longer answered.
    pub fn crash(&mut self, choice: &mut dyn CrashChoice) {
        self.land_started(&mut true);
        self.directory.crash(choice);
        self.drop_process();
    }

    /// The process ends but the machine stays up: what has landed is there for the next process to read, but no more
    /// durable than before. Writes that were only started land or do not, as [`CrashChoice::change`] says.
    pub fn kill(&mut self, choice: &mut dyn CrashChoice) {
        self.land_started(choice);
        self.drop_process();
    }

    /// A driver opens the directory: it deletes what an earlier process left unfinished.
    ///
    /// # Panics
    /// If operations are pending.
    pub fn open(&mut self) {
        assert!(self.writes.is_empty() && self.helper.is_empty(), "the process before is over");
        let unfinished: Vec<_> = self.directory.names().filter(|name| matches!(name, Name::Unfinished(_))).collect();
        for name in unfinished {
            self.directory.remove(name).expect("it was listed");
        }
    }

    /// Makes a segment's file durable: the first half of [`flush_tail`](synod_wal::flush_tail).
    ///
    /// # Errors
    /// If there is no such file.
    pub fn flush_file(&mut self, generation: u64) -> io::Result<()> {
        self.directory.sync_file(Name::Segment(generation))
    }

    /// Makes the names of files durable: the second half of [`flush_tail`](synod_wal::flush_tail).
    pub fn flush_directory(&mut self) {
        self.directory.sync();
    }

    /// Like [`flush_tail`](synod_wal::flush_tail): a segment's file, then the directory.
    ///
    /// # Errors
    /// If there is no such file.
    pub fn flush_tail(&mut self, generation: u64) -> io::Result<()> {
        self.flush_file(generation)?;
        self.flush_directory();
        Ok(())
    }

    /// For each unsynced write, the number of sectors that a [`crash`](Self::crash) would choose about, and the write's
    /// bytes, in the order in which it asks.
    pub fn unsynced(&self) -> Vec<(usize, Vec<u8>)> {
        let mut landed = self.clone();
        landed.land_started(&mut true);
        landed.directory.unsynced_writes().map(|(sectors, bytes)| (sectors, bytes.to_vec())).collect()
    }

    /// How many changes of names and sizes a [`crash`](Self::crash) would choose about.
    pub fn unsynced_changes(&self) -> usize {
        self.directory.unsynced_changes()
    }

    /// Limits the total size of all files: making a file beyond that fails with ENOSPC.
    pub fn limit_bytes(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
    }

    /// How many more bytes the limit allows.
    pub fn free_bytes(&self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes())
    }

    /// The total size of all files.
    pub fn bytes(&self) -> u64 {
        self.directory.bytes()
    }

    fn land_started(&mut self, choice: &mut dyn CrashChoice) {
        for job in std::mem::take(&mut self.writes) {
            if job.is_untouched() && choice.change() {
                job.land(&mut self.directory);
            }
        }
    }

    fn drop_process(&mut self) {
        self.writes.clear();
        self.helper.clear();
        self.old_stay = false;
    }

    fn take(&mut self, id: OpId) -> Job {
        if let Some(at) = self.writes.iter().position(|job| job.id == id) {
            return self.writes.remove(at);
        }
        let at = self.helper.iter().position(|job| job.id == id).filter(|at| self.is_ready(*at));
        let at = at.unwrap_or_else(|| panic!("{id:?} is not pending, or one before it is not finished"));
        self.helper.remove(at).expect("just found")
    }

    /// Whether the helper may run the job at this place in its queue: the first one may, and so may a read before the first
    /// one is finished.
    fn is_ready(&self, at: usize) -> bool {
        at == 0 || at == 1 && self.is_preparing() && matches!(self.helper[1].kind(), OpKind::Read { .. })
    }

    fn is_preparing(&self) -> bool {
        self.helper.front().is_some_and(|job| matches!(job.kind(), OpKind::Prepare { .. }))
    }

    fn read(&mut self, place: &RecordPlace) -> Result<Vec<u8>, DiskError> {
        let failed = |error: &io::Error| DiskError::from_io("read", segment_name(place.generation), error);
        let mut record = vec![0; place.bytes as usize];
        let read = self.read_bytes(place.generation, place.offset, &mut record).map_err(|error| failed(&error))?;
        if read < record.len() {
            return Err(failed(&io::ErrorKind::UnexpectedEof.into()));
        }
        place.check(|| segment_name(place.generation), &record).map(|()| record)
    }

    fn read_bytes(&mut self, generation: u64, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.meet_bad_read(generation, offset, buf.len())?;
        Ok(self.directory.file(Name::Segment(generation))?.current.read(offset, buf))
    }
}

impl SegmentSource for SimDisk {
    fn generations(&mut self) -> io::Result<Vec<u64>> {
        Ok(self.segments())
    }

    fn len(&mut self, generation: u64) -> io::Result<u64> {
        Ok(self.directory.file(Name::Segment(generation))?.current.len())
    }

    fn read_at(&mut self, generation: u64, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.read_bytes(generation, offset, buf)
    }

    fn name(&self, generation: u64) -> String {
        segment_name(generation)
    }
}

/// What a write carries, shared by the copies of a disk.
type Data = Rc<WriteData>;
