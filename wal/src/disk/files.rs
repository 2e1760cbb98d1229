//! Segment files in a directory: names, opening, flushing, and reading for recovery.
//!
//! Invariants: a `*.seg` file always has its full size, because it is created under a temporary name. The caller locks
//! the directory.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::io::Errno;

use crate::{
    PAGE_BYTES,
    buf::AlignedBuf,
    disk::{DiskConfig, private, restore_blocks},
    ops::DiskError,
    platform::{self, DIRECT_FLAG, FileSystem, disable_copy_on_write},
    recover::SegmentSource,
    segment::{End, SEGMENT_BYTES_MIN, SegmentHeader, sealed_disk_usage, segment_generation, segment_name},
};

/// Suffix of a segment file that is still being created.
const UNFINISHED: &str = ".seg.tmp";
/// On copy-on-write file systems, a segment is preallocated only if there is free space for this many segments: the
/// existing spare segments and the new one.
const UNRESERVED_SEGMENTS: u64 = 3;

/// Syncs the newest segment and the directory. Must be called after recovery and before any write: the recovered tail
/// may not be durable yet.
///
/// # Errors
/// If the file or the directory cannot be synced.
pub fn flush_tail(directory: &Path, generation: u64) -> Result<(), DiskError> {
    let path = directory.join(segment_name(generation));
    let flush = || OpenOptions::new().read(true).write(true).open(&path)?.sync_all();
    flush().map_err(|error| DiskError::from_io("flush", path.display().to_string(), &error))?;
    sync_directory(directory).map_err(|error| DiskError::from_io("flush", directory.display().to_string(), &error))
}

/// Frees about `bytes` behind the last frames of sealed segments, for a start on a disk without a free block.
///
/// # Errors
/// If the directory cannot be read, or a file cannot be changed.
pub fn free_tails(directory: &Path, mut bytes: u64) -> io::Result<()> {
    // A sparse file cannot be reused, so those that are reclaimed last go first.
    let mut ends = sealed_ends(directory)?;
    while bytes > 0
        && let Some(end) = ends.pop()
    {
        let file = File::options().write(true).open(directory.join(segment_name(end.generation)))?;
        let before = file.metadata()?;
        make_sparse(&file, end.offset, before.len())?;
        bytes = bytes.saturating_sub(before.blocks().saturating_sub(file.metadata()?.blocks()) * 512);
    }
    Ok(())
}

/// Frees a file's blocks from `end` to `size`. That needs no free space.
fn make_sparse(file: &File, end: u64, size: u64) -> io::Result<()> {
    file.set_len(end)?;
    file.set_len(size)?;
    file.sync_all()
}

/// The intact headers of the segments that are in use, oldest first.
fn headers(directory: &Path) -> io::Result<Vec<SegmentHeader>> {
    let mut source = FileSource::new(directory);
    let mut generations = source.generations()?;
    generations.sort_unstable();
    let mut headers = Vec::new();
    for generation in generations {
        let mut page = [0; PAGE_BYTES];
        // Unreadable files are left to recovery.
        if let Ok(PAGE_BYTES) = source.read_at(generation, 0, &mut page)
            && let Ok(header) = SegmentHeader::decode(&page)
            && header.generation == generation
        {
            headers.push(header);
        }
    }
    Ok(headers)
}

/// The ends that segments' headers record for their predecessors, oldest first.
fn sealed_ends(directory: &Path) -> io::Result<Vec<End>> {
    let headers = headers(directory)?;
    let mut ends = Vec::new();
    for (sealed, next) in headers.iter().zip(headers.iter().skip(1)) {
        let has_same_owner = sealed.incarnation == next.incarnation && sealed.shard == next.shard;
        if has_same_owner
            && let Some(end) = next.previous
            && end.generation == sealed.generation
        {
            ends.push(end);
        }
    }
    Ok(ends)
}

/// Whether a path is on an in-memory file system, where nothing survives a reboot. Always false outside Linux.
///
/// # Errors
/// If the path cannot be examined.
pub fn is_in_memory(path: &Path) -> io::Result<bool> {
    Ok(platform::file_system(path)?.is_in_memory)
}

pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// The directory of one shard's segments, as the drivers use it.
#[derive(Debug, Clone)]
pub(crate) struct SegmentFiles {
    directory: PathBuf,
    directory_inode: u64,
    pub(crate) segment_bytes: u64,
    direct: bool,
    kind: FileSystem,
    /// Whether a preallocated segment can be written even when the disk is full.
    reserves: bool,
}

impl SegmentFiles {
    /// Probes which I/O the directory supports, and deletes an earlier process's temporary files.
    pub(crate) fn open(config: &DiskConfig) -> Result<Self, DiskError> {
        let directory = config.directory.clone();
        let failed = |error: &io::Error| DiskError::from_io("use", directory.display().to_string(), error);
        for entry in std::fs::read_dir(&directory).map_err(|error| failed(&error))? {
            let entry = entry.map_err(|error| failed(&error))?;
            if entry.file_name().to_string_lossy().ends_with(UNFINISHED) {
                std::fs::remove_file(entry.path()).map_err(|error| failed(&error))?;
            }
        }
        let kind = platform::file_system(&directory).map_err(|error| failed(&error))?;
        let segment_bytes = config.segment_bytes;
        let directory_inode = directory.metadata().map_err(|error| failed(&error))?.ino();
        let files =
            Self { directory: directory.clone(), directory_inode, segment_bytes, direct: false, kind, reserves: true };
        files.shorten_sealed().map_err(|error| failed(&error))?;
        let reserves = !kind.copies_on_write
            || (kind.has_nocow && files.probe(|path| disable_copy_on_write(&private::create(path)?)).is_ok());
        let direct = !files.is_in_memory() && files.supports_direct_io().map_err(|error| failed(&error))?;
        let files = Self { direct, reserves, ..files };
        files.reserve_newest().map_err(|error| failed(&error))?;
        Ok(files)
    }

    /// Restores the blocks of the newest segment, which a start on a full disk continues.
    fn reserve_newest(&self) -> io::Result<()> {
        if let Some(newest) = headers(&self.directory)?.pop()
            && !self.restore_reserve(newest.generation)?
        {
            tracing::warn!(
                file = self.file(newest.generation),
                "the newest segment has no reserved space, as after a copy: this start needs free space"
            );
        }
        Ok(())
    }

    /// Whether an existing segment is as good as a new one for writes on a full disk, or has been made so.
    pub(crate) fn restore_reserve(&self, generation: u64) -> io::Result<bool> {
        if self.reserves { restore_blocks(&self.path(generation)) } else { Ok(true) }
    }

    /// Creates the file of a spare segment if it has been deleted. Blocks the caller, and so writes no zeros.
    pub(crate) fn replace_missing_spare(&self, generation: u64) -> io::Result<()> {
        // Another directory at this path may belong to another node.
        if self.path(generation).try_exists()? || self.directory.metadata()?.ino() != self.directory_inode {
            return Ok(());
        }
        tracing::warn!(file = self.file(generation), "a spare WAL segment was deleted: creating it again");
        let unfinished = self.unfinished_path(generation);
        let file = self.create(&unfinished)?;
        self.reserve(&file)?;
        file.set_len(self.segment_bytes)?;
        file.sync_all()?;
        std::fs::rename(&unfinished, self.path(generation))?;
        sync_directory(&self.directory)
    }

    /// Frees the unused tails of sealed segments, in case a crash or an older release left them allocated.
    fn shorten_sealed(&self) -> io::Result<()> {
        for end in sealed_ends(&self.directory)? {
            self.shorten(end.generation, end.offset);
        }
        Ok(())
    }

    /// Gives a segment's name to a copy of its open file, if that file has lost the name. Returns whether it had.
    pub(crate) fn restore(&self, generation: u64, mut file: &File) -> io::Result<bool> {
        let path = self.path(generation);
        let has_name = path.try_exists()? && path.metadata()?.ino() == file.metadata()?.ino();
        // Another directory at this path may belong to another node.
        if has_name || self.directory.metadata()?.ino() != self.directory_inode {
            return Ok(false);
        }
        let unfinished = self.unfinished_path(generation);
        let mut copy = private::create(&unfinished)?;
        if let Err(error) = io::copy(&mut file, &mut copy).and_then(|_| copy.sync_all()) {
            let _ = std::fs::remove_file(&unfinished);
            return Err(error);
        }
        std::fs::rename(&unfinished, self.path(generation))?;
        sync_directory(&self.directory)?;
        Ok(true)
    }

    /// Frees the tail of a segment that ended at `bytes`, if another frame would have fit there. Best effort: after a
    /// failure or crash, the file is merely larger than necessary.
    pub(crate) fn shorten(&self, generation: u64, bytes: u64) {
        match self.try_shorten(generation, bytes) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(file = self.file(generation), %error, "cannot free the unused tail of an old segment");
            }
            _ => {}
        }
    }

    /// The file's size must match its header: release bb8ef8d treats a shorter file as corruption, and quarantines the
    /// whole WAL. So the file is replaced by a smaller segment with the same frames, as is one that 3b0b169 truncated.
    fn try_shorten(&self, generation: u64, bytes: u64) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(self.path(generation))?;
        let mut page = [0; PAGE_BYTES];
        file.read_exact_at(&mut page, 0)?;
        let header = SegmentHeader::decode(&page).map_err(io::Error::other)?;
        let full = header.segment_bytes;
        let wanted = bytes.max(SEGMENT_BYTES_MIN);
        let size = file.metadata()?.len();
        let has_rest = sealed_disk_usage(full, bytes) < full && wanted < full;
        if size < bytes || (size >= full && !has_rest) {
            return Ok(());
        }
        let unfinished = self.unfinished_path(generation);
        if let Err(error) = copy_frames(&file, bytes, &SegmentHeader { segment_bytes: wanted, ..header }, &unfinished) {
            tracing::debug!(file = self.file(generation), %error, "an old segment cannot be copied: it is made sparse");
            let _ = std::fs::remove_file(&unfinished);
            return make_sparse(&file, bytes, full);
        }
        std::fs::rename(&unfinished, self.path(generation))?;
        sync_directory(&self.directory)
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.kind.is_in_memory
    }

    /// Whether the file system honors `RWF_DSYNC`, so that one call both writes and syncs.
    pub(crate) fn writes_can_sync(&self) -> bool {
        self.kind.syncs_writes
    }

    /// Whether the ring may use `RWF_DSYNC`. A copy-on-write file system can fail such a write for lack of space, and
    /// the completion would not tell a write that may be retried from a failed sync.
    #[cfg(all(feature = "uring", target_os = "linux"))]
    pub(crate) fn ring_writes_can_sync(&self) -> bool {
        self.kind.syncs_writes && self.direct && !self.kind.copies_on_write
    }

    /// Fails unless a new segment leaves enough free space for the writes to the existing spares. That always holds
    /// where preallocation reserves blocks.
    pub(crate) fn check_room(&self) -> io::Result<()> {
        if self.reserves {
            return Ok(());
        }
        let disk = rustix::fs::statvfs(&self.directory)?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < self.segment_bytes.saturating_mul(UNRESERVED_SEGMENTS) { Err(Errno::NOSPC.into()) } else { Ok(()) }
    }

    /// Reserves the blocks of a new segment. Returns whether they can be written on a full disk without further steps.
    pub(crate) fn reserve(&self, file: &File) -> io::Result<bool> {
        platform::reserve(file, self.segment_bytes)?;
        Ok(self.kind.keeps_reservations && file.metadata()?.len() == self.segment_bytes)
    }

    /// Creates the file of a new segment.
    pub(crate) fn create(&self, unfinished: &Path) -> io::Result<File> {
        let file = self.writer(unfinished, true)?;
        if self.kind.has_nocow && self.reserves {
            disable_copy_on_write(&file)?;
        }
        Ok(file)
    }

    pub(crate) fn path(&self, generation: u64) -> PathBuf {
        self.directory.join(segment_name(generation))
    }

    pub(crate) fn unfinished_path(&self, generation: u64) -> PathBuf {
        self.directory.join(format!("{generation:016x}{UNFINISHED}"))
    }

    pub(crate) fn file(&self, generation: u64) -> String {
        self.path(generation).display().to_string()
    }

    /// Tests a file system capability on a temporary file.
    fn probe<R>(&self, test: impl FnOnce(&Path) -> io::Result<R>) -> io::Result<R> {
        let path = self.directory.join(format!("probe{UNFINISHED}"));
        let result = test(&path);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => result,
        }
    }

    fn supports_direct_io(&self) -> io::Result<bool> {
        let mut page = AlignedBuf::new(PAGE_BYTES);
        page.resize(PAGE_BYTES);
        let tried = self.probe(|path| {
            let file =
                private::options().write(true).create(true).truncate(true).custom_flags(DIRECT_FLAG).open(path)?;
            file.write_all_at(&page, 0)
        });
        match tried {
            Ok(()) => Ok(true),
            // A full disk must not prevent a start. The segments that it has can be asked instead.
            Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
                let newest = FileSource::new(&self.directory).generations()?.into_iter().max().ok_or(error)?;
                let file = OpenOptions::new().read(true).custom_flags(DIRECT_FLAG).open(self.path(newest));
                Ok(file.and_then(|file| file.read_at(&mut page, 0)).is_ok())
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Opens a segment for direct reads, if the system has them.
    pub(crate) fn direct_reader(&self, generation: u64) -> Option<File> {
        if !self.direct || DIRECT_FLAG == 0 {
            return None;
        }
        OpenOptions::new().read(true).custom_flags(DIRECT_FLAG).open(self.path(generation)).ok()
    }

    /// Opens a file for aligned writes, with direct I/O where the file system supports it.
    pub(crate) fn writer(&self, path: &Path, create: bool) -> io::Result<File> {
        let flags = if self.direct { DIRECT_FLAG } else { 0 };
        private::options().read(true).write(true).create(create).truncate(create).custom_flags(flags).open(path)
    }
}

/// Durably writes a segment with this header, and with the frames of `source`, which end at `bytes`.
fn copy_frames(mut source: &File, bytes: u64, header: &SegmentHeader, target: &Path) -> io::Result<()> {
    let mut copy = private::create(target)?;
    copy.write_all(&header.encode())?;
    let frames = bytes - source.seek(SeekFrom::Start(PAGE_BYTES as u64))?;
    if io::copy(&mut source.take(frames), &mut copy)? < frames {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    copy.set_len(header.segment_bytes)?;
    copy.sync_all()
}

/// A segment's file, open for reading.
#[derive(Debug)]
pub(super) struct OpenFile {
    pub(super) generation: u64,
    pub(super) file: File,
}

/// The segment files of a directory, for recovery and for offline tools. Uses direct I/O where the file system supports
/// it, so that a scan does not fill the page cache.
#[derive(Debug)]
pub struct FileSource {
    directory: PathBuf,
    open: Option<OpenFile>,
}

impl FileSource {
    /// Reads the segment files in `directory`.
    pub fn new(directory: impl Into<PathBuf>) -> Self {
        Self { directory: directory.into(), open: None }
    }

    fn file(&mut self, generation: u64) -> io::Result<&File> {
        if self.open.as_ref().is_none_or(|open| open.generation != generation) {
            let path = self.directory.join(segment_name(generation));
            let direct = OpenOptions::new().read(true).custom_flags(DIRECT_FLAG).open(&path);
            let file = match direct {
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => File::open(&path)?,
                other => other?,
            };
            self.open = Some(OpenFile { generation, file });
        }
        Ok(&self.open.as_ref().expect("opened above").file)
    }
}

impl SegmentSource for FileSource {
    fn generations(&mut self) -> io::Result<Vec<u64>> {
        let mut generations = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            generations.extend(entry?.file_name().to_str().and_then(segment_generation));
        }
        Ok(generations)
    }

    fn len(&mut self, generation: u64) -> io::Result<u64> {
        Ok(self.file(generation)?.metadata()?.len())
    }

    fn read_at(&mut self, generation: u64, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        match self.file(generation)?.read_at(buf, offset) {
            // The file opened, but direct reads are refused.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                let file = File::open(self.directory.join(segment_name(generation)))?;
                let read = file.read_at(buf, offset);
                self.open = Some(OpenFile { generation, file });
                read
            }
            other => other,
        }
    }

    fn name(&self, generation: u64) -> String {
        self.directory.join(segment_name(generation)).display().to_string()
    }
}
