//! Silent corruption of durable data (bit rot).
//!
//! Invariant: each fault changes both the visible and the durable bytes, so a crash does not undo it.

use std::io;

use synod_wal::PAGE_BYTES;

use super::{
    SimDisk,
    choice::{Dice, SECTOR_BYTES},
    directory::{File, Name, bytes_of},
};

/// A range whose next reads fail.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BadRead {
    generation: u64,
    start: u64,
    end: u64,
    times: u32,
}

impl SimDisk {
    /// Flips one bit of a segment's file, counted from its start.
    ///
    /// # Panics
    /// If there is no such bit.
    pub fn flip_bit(&mut self, generation: u64, bit: u64) {
        let file = self.segment(generation);
        assert!(bit / 8 < file.current.len(), "bit {bit} is behind the file's end");
        for content in [&mut file.current, &mut file.durable] {
            let mut byte = [0];
            content.read(bit / 8, &mut byte);
            content.write(bit / 8, &[byte[0] ^ (1 << (bit % 8))]);
        }
    }

    /// Overwrites bytes of a segment's file, as a stray write does.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn overwrite(&mut self, generation: u64, offset: u64, bytes: &[u8]) {
        let file = self.segment(generation);
        file.current.write(offset, bytes);
        file.durable.write(offset, bytes);
    }

    /// A sector reads as zeros from now on.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn zero_sector(&mut self, generation: u64, sector: u64) {
        self.overwrite(generation, sector * SECTOR_BYTES as u64, &[0; SECTOR_BYTES]);
    }

    /// Simulates a lost write: a sector reverts to its content before its page was last made durable.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn stale_sector(&mut self, generation: u64, sector: u64) {
        let offset = sector * SECTOR_BYTES as u64;
        let mut older = [0; SECTOR_BYTES];
        self.segment(generation).older.read(offset, &mut older);
        self.overwrite(generation, offset, &older);
    }

    /// Swaps two sectors, each given as (segment, sector number).
    ///
    /// # Panics
    /// If there is no such file.
    pub fn swap_sectors(&mut self, one: (u64, u64), other: (u64, u64)) {
        let offset = |sector: u64| sector * SECTOR_BYTES as u64;
        let one_bytes = self.peek(one.0, offset(one.1), SECTOR_BYTES);
        let other_bytes = self.peek(other.0, offset(other.1), SECTOR_BYTES);
        self.overwrite(one.0, offset(one.1), &other_bytes);
        self.overwrite(other.0, offset(other.1), &one_bytes);
    }

    /// Simulates a misdirected write of `bytes` bytes: the data meant for `from` is at `to`, and `from` has its old
    /// content. Both are (segment, sector-aligned offset).
    ///
    /// # Panics
    /// If there are no such files.
    pub fn misdirect(&mut self, from: (u64, u64), to: (u64, u64), bytes: usize) {
        let moved = self.peek(from.0, from.1, bytes);
        let sector = SECTOR_BYTES as u64;
        for at in from.1 / sector..(from.1 + bytes as u64).div_ceil(sector) {
            self.stale_sector(from.0, at);
        }
        self.overwrite(to.0, to.1, &moved);
    }

    /// Simulates a power cut on a disk that acknowledged syncs without performing them. `earlier` is the disk before
    /// those syncs: some of the sectors written since then revert.
    pub fn lose_ignored_syncs(&mut self, earlier: &Self, dice: &mut Dice) {
        for generation in self.segments() {
            let name = Name::Segment(generation);
            let bytes = self.directory.file(name).expect("it was listed").current.len();
            for offset in (PAGE_BYTES as u64..bytes).step_by(SECTOR_BYTES) {
                let before = match earlier.directory.file(name) {
                    Ok(file) => bytes_of(file, offset..offset + SECTOR_BYTES as u64),
                    Err(_) => vec![0; SECTOR_BYTES],
                };
                if self.peek(generation, offset, SECTOR_BYTES) != before && dice.below(4) == 0 {
                    self.overwrite(generation, offset, &before);
                }
            }
        }
    }

    /// Makes the next `times` reads that overlap this range fail with EIO.
    ///
    /// # Panics
    /// If `times` is zero.
    pub fn fail_reads(&mut self, generation: u64, offset: u64, bytes: u64, times: u32) {
        assert!(0 < times, "no read would fail");
        self.bad_reads.push(BadRead { generation, start: offset, end: offset + bytes, times });
    }

    /// Removes a segment's file, as after a partial restore of the directory.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn lose_file(&mut self, generation: u64) {
        self.directory.remove(Name::Segment(generation)).expect("the segment is there");
        self.directory.sync();
    }

    /// Reads from a segment's file. Bytes past its end are zeros.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn peek(&self, generation: u64, offset: u64, bytes: usize) -> Vec<u8> {
        let file = self.directory.file(Name::Segment(generation)).expect("the segment is there");
        bytes_of(file, offset..offset + bytes as u64)
    }

    /// Whether the segments have not changed since `earlier` was cloned.
    pub fn reads_like(&self, earlier: &Self) -> bool {
        let is_shared = |name| match (self.directory.file(name), earlier.directory.file(name)) {
            (Ok(file), Ok(earlier)) => file.current.is_shared_with(&earlier.current),
            _ => false,
        };
        self.bad_reads == earlier.bad_reads
            && self.segments() == earlier.segments()
            && self.segments().into_iter().map(Name::Segment).all(is_shared)
    }

    /// Generations of all segment files, ascending.
    pub fn segments(&self) -> Vec<u64> {
        let segment = |name| if let Name::Segment(generation) = name { Some(generation) } else { None };
        self.directory.names().filter_map(segment).collect()
    }

    pub(super) fn meet_bad_read(&mut self, generation: u64, offset: u64, bytes: usize) -> io::Result<()> {
        let end = offset + bytes as u64;
        let touches = |bad: &BadRead| bad.generation == generation && bad.start < end && offset < bad.end;
        let Some(at) = self.bad_reads.iter().position(touches) else {
            return Ok(());
        };
        self.bad_reads[at].times -= 1;
        if self.bad_reads[at].times == 0 {
            self.bad_reads.remove(at);
        }
        Err(io::Error::from_raw_os_error(5))
    }

    fn segment(&mut self, generation: u64) -> &mut File {
        self.directory.file_mut(Name::Segment(generation)).expect("the segment is there")
    }
}
