//! A simulated disk: one shard's directory of segment files in memory, with a byte-exact model of crashes.
//!
//! It takes the WAL's [`DiskOp`]s and returns [`DiskDone`]s. Starting, advancing and finishing an operation are
//! separate calls. So the caller controls order, delay (a hung disk never finishes), faults, and the step at which
//! power is lost.
//!
//! Invariants:
//! - the same calls leave the same bytes: there is no clock, and no randomness except in a [`CrashChoice`];
//! - `Prepare`, `Discard` and `Read` run in FIFO order, as on the real drivers' helper thread, except that reads
//!   overtake a `Prepare` in progress; a write may overtake any operation;
//! - a crash affects only unsynced changes;
//! - a clone shares its pages with the original (copy-on-write).

use std::{collections::VecDeque, io, rc::Rc};

use synod_wal::{DiskDone, DiskError, DiskOp, RecordPlace, SegmentSource, WriteData, segment_name};

mod choice;
mod content;
mod directory;
mod rot;
mod steps;
mod superblock;
#[cfg(test)]
mod tests;

pub use choice::{CrashChoice, Dice, Fate, Prefix, SECTOR_BYTES, Sector, Subset};
pub use steps::Step;
pub use superblock::SUPERBLOCK;

use directory::{Directory, Name};
use steps::Job;

/// Identifies a started operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId(u64);

/// How the next step of an operation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// This and all later steps succeed, unless the state of the disk prevents it.
    Done,
    /// It fails with EIO. A failed write may leave any of its bytes; a failed sync drops the unsynced changes.
    Eio,
    /// It fails with ENOSPC and has no effect.
    NoSpace,
    /// A short write of this many bytes.
    Short(usize),
}

/// The kind and target of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpKind {
    /// A write of some bytes.
    Write {
        /// The segment.
        generation: u64,
        /// The offset in the file.
        offset: u64,
        /// The length.
        bytes: usize,
    },
    /// The creation of a segment's file.
    Prepare {
        /// The segment.
        generation: u64,
    },
    /// A read of some records.
    Read {
        /// The number of records.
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
    /// The operation's id.
    pub id: OpId,
    /// The operation's kind.
    pub kind: OpKind,
    /// Whether it may proceed, rather than waiting for an earlier operation.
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
    /// As in the real helper thread, a failed delete or rename stops all deleting and recycling until a restart.
    keeps_old_segments: bool,
    bytes_max: u64,
    bad_reads: Vec<rot::BadRead>,
    superblock: crate::data_dir::superblock::Superblock,
    /// The segment that the process writes to; 0 for none.
    written: u64,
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
            keeps_old_segments: false,
            bytes_max: u64::MAX,
            bad_reads: Vec::new(),
            superblock: Default::default(),
            written: 0,
        }
    }

    /// Starts an operation. A `Discard` gets an id too: it has no completion, but it takes time and may fail.
    pub fn start(&mut self, op: DiskOp) -> OpId {
        let id = OpId(self.id_next);
        self.id_next += 1;
        let job = Job::new(id, op);
        match job.kind() {
            OpKind::Write { generation, .. } => {
                if self.written < generation {
                    self.restore_written();
                    self.written = generation;
                }
                self.writes.push(job);
            }
            OpKind::Read { .. } if self.is_preparing() => {
                let reads = self.helper.iter().skip(1).take_while(|job| matches!(job.kind(), OpKind::Read { .. }));
                let at = 1 + reads.count();
                self.helper.insert(at, job);
            }
            _ => self.helper.push_back(job),
        }
        id
    }

    /// The unfinished operations, in the order in which they were started.
    pub fn pending(&self) -> Vec<Pending> {
        let pending = |job: &Job, ready| Pending { id: job.id, kind: job.kind(), ready };
        let writes = self.writes.iter().map(|job| pending(job, true));
        let helper = self.helper.iter().enumerate().map(|(at, job)| pending(job, self.is_ready(at)));
        let mut all: Vec<_> = writes.chain(helper).collect();
        all.sort_unstable_by_key(|pending| pending.id);
        all
    }

    /// Executes an operation's next step, and returns it. Returns `None` if no step is left, or if the disk rejects the
    /// step (no such file, no space), which fails the operation.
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

    /// Finishes an operation: fails its next step with `outcome`, or with [`Outcome::Done`] executes all remaining
    /// steps. Returns the completion, or `None` for a `Discard`.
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
        self.completion(job)
    }

    /// Finishes all operations, always the oldest ready one first, and returns their completions.
    pub fn finish_all(&mut self) -> Vec<DiskDone> {
        let mut done = Vec::new();
        while let Some(next) = self.pending().iter().find(|pending| pending.ready) {
            done.extend(self.finish(next.id, Outcome::Done));
        }
        done
    }

    /// Cuts the power. Synced data survives; `choice` decides about the rest, including writes that were only started.
    /// Pending operations never complete.
    pub fn crash(&mut self, choice: &mut dyn CrashChoice) {
        self.land_started(&mut true);
        self.directory.crash(choice);
        self.drop_process();
    }

    /// Kills the process, but not the host: the next process can read unsynced writes, which stay unsynced.
    /// [`CrashChoice::change`] decides whether each write that was only started reaches its file.
    pub fn kill(&mut self, choice: &mut dyn CrashChoice) {
        self.land_started(choice);
        self.drop_process();
    }

    /// Deletes the unfinished files of an earlier process, as a driver does when it opens the directory.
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

    /// Syncs the directory: the second half of [`flush_tail`](synod_wal::flush_tail).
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

    /// The sector count and bytes of each unsynced write, in the order in which a [`crash`](Self::crash) decides on
    /// them.
    pub fn unsynced(&self) -> Vec<(usize, Vec<u8>)> {
        let mut landed = self.clone();
        landed.land_started(&mut true);
        landed.directory.unsynced_writes().map(|(sectors, bytes)| (sectors, bytes.to_vec())).collect()
    }

    /// The number of unsynced changes to file names and sizes.
    pub fn unsynced_changes(&self) -> usize {
        self.directory.unsynced_changes()
    }

    /// Limits the total size of all files. Creating a file beyond the limit fails with ENOSPC.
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
                job.land(self);
            }
        }
    }

    fn drop_process(&mut self) {
        if self.directory.remove(Name::Unlinked(std::mem::take(&mut self.written))).is_ok() {
            self.directory.sync();
        }
        self.writes.clear();
        self.helper.clear();
        self.keeps_old_segments = false;
    }

    fn take(&mut self, id: OpId) -> Job {
        if let Some(at) = self.writes.iter().position(|job| job.id == id) {
            return self.writes.remove(at);
        }
        let at = self.helper.iter().position(|job| job.id == id).filter(|at| self.is_ready(*at));
        let at = at.unwrap_or_else(|| panic!("{id:?} is not pending, or one before it is not finished"));
        self.helper.remove(at).expect("just found")
    }

    /// Whether the job at this queue position may run: the first job, or a read that overtakes a `Prepare`.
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

    /// Small, so that the window moves within a small segment, and skips the unused end of one.
    fn read_ahead_bytes(&self) -> usize {
        32 << 10
    }

    fn name(&self, generation: u64) -> String {
        segment_name(generation)
    }
}

/// A write's data, shared by the clones of a disk.
type Data = Rc<WriteData>;
