//! A bare WAL for the libraries that bring no durable log: the least work that still puts each record on the disk.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::OFlags;

const PAGE_BYTES: usize = 4096;
const FILE_BYTES: usize = 32 << 20;
const WRITE_BYTES_MAX: usize = 4 << 20;

/// A file that is overwritten in a circle, with direct I/O. It is zero-filled first, as Synod's segments are, so that
/// a sync has no file system metadata to write. It has no checksums, and is never read.
pub struct Wal {
    file: File,
    offset: usize,
    /// Has room for the largest write at a page boundary.
    buffer: Vec<u8>,
}

impl Wal {
    /// Creates the file in `dir`.
    pub fn create(dir: &Path) -> Result<Self> {
        // With O_DSYNC, each write includes an fdatasync.
        let flags = (OFlags::DIRECT | OFlags::DSYNC).bits() as i32;
        let file = File::options().write(true).create_new(true).custom_flags(flags).open(dir.join("wal"));
        let file = file.context("cannot create the WAL for direct I/O")?;
        let mut wal = Self { file, offset: 0, buffer: vec![0; WRITE_BYTES_MAX + PAGE_BYTES] };
        wal.append(&vec![0; FILE_BYTES])?;
        Ok(wal)
    }

    /// Returns once `records` are durable.
    pub fn append(&mut self, records: &[u8]) -> Result<()> {
        let aligned = self.buffer.as_ptr().align_offset(PAGE_BYTES);
        for part in records.chunks(WRITE_BYTES_MAX) {
            let pages = &mut self.buffer[aligned..][..part.len().next_multiple_of(PAGE_BYTES)];
            pages[..part.len()].copy_from_slice(part);
            if FILE_BYTES < self.offset + pages.len() {
                self.offset = 0;
            }
            self.file.write_all_at(pages, self.offset as u64).context("cannot write the WAL")?;
            self.offset += pages.len();
        }
        Ok(())
    }
}
