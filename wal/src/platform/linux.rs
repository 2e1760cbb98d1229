//! Linux-specific system calls.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::path::Path;

use memmap2::{Advice, MmapMut};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{FallocateFlags, IFlags, OFlags, fallocate, ioctl_getflags, ioctl_setflags};
use rustix::io::{Errno, ReadWriteFlags, pwritev2, retry_on_intr};

use super::{FileSystem, SignalEnds};

/// Opens a file for I/O that bypasses the page cache.
pub(crate) const DIRECT_FLAG: i32 = OFlags::DIRECT.bits() as i32;
/// The errors of a read from a lost sector. File systems report their own failed checks as the last two.
pub(crate) const MEDIA_ERRORS: &[Errno] =
    &[Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::REMOTEIO, Errno::BADMSG, Errno::UCLEAN];
/// The nice value of background threads: a thread of normal priority gets about ten times their CPU share.
const BACKGROUND_NICE: i32 = 10;

const TMPFS_MAGIC: u64 = 0x0102_1994;
const RAMFS_MAGIC: u64 = 0x8584_58f6;
const EXT_MAGIC: u64 = 0xef53;
const XFS_MAGIC: u64 = 0x5846_5342;
const BTRFS_MAGIC: u64 = 0x9123_683e;
const ZFS_MAGIC: u64 = 0x2fc1_2fc1;
const BCACHEFS_MAGIC: u64 = 0xca45_1a4e;

pub(crate) fn file_system(path: &Path) -> io::Result<FileSystem> {
    let kind = rustix::fs::statfs(path)?.f_type as u64 & 0xffff_ffff;
    Ok(FileSystem {
        is_in_memory: matches!(kind, TMPFS_MAGIC | RAMFS_MAGIC),
        syncs_writes: matches!(kind, EXT_MAGIC | XFS_MAGIC | BTRFS_MAGIC | TMPFS_MAGIC),
        copies_on_write: matches!(kind, BTRFS_MAGIC | ZFS_MAGIC | BCACHEFS_MAGIC),
        has_nocow: kind == BTRFS_MAGIC,
        keeps_reservations: matches!(kind, EXT_MAGIC | XFS_MAGIC | TMPFS_MAGIC),
    })
}

/// Sets btrfs's NOCOW flag, so that overwrites need no new blocks. The file must be empty.
pub(crate) fn disable_copy_on_write(file: &File) -> io::Result<()> {
    Ok(ioctl_setflags(file, ioctl_getflags(file)? | IFlags::NOCOW)?)
}

pub(crate) fn is_copy_on_write_disabled(file: &File) -> bool {
    ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Copies the blocks that a file shares with another, as after `cp` on XFS.
pub(crate) fn unshare(file: &File, bytes: u64) -> io::Result<()> {
    match retry_on_intr(|| fallocate(file, FallocateFlags::UNSHARE_RANGE, 0, bytes)) {
        Err(Errno::NOTSUP | Errno::NOSYS | Errno::INVAL) => Ok(()),
        unshared => Ok(unshared?),
    }
}

/// Writes and syncs in one call. `None`: there is no such call, and nothing was written.
pub(crate) fn write_synced(file: &File, bytes: &[u8], offset: u64) -> Option<io::Result<usize>> {
    match retry_on_intr(|| pwritev2(file, &[IoSlice::new(bytes)], offset, ReadWriteFlags::DSYNC)) {
        Err(Errno::NOSYS | Errno::NOTSUP) => None,
        written => Some(written.map_err(Into::into)),
    }
}

/// Reserves a file's blocks, if the file system can.
pub(crate) fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    match retry_on_intr(|| fallocate(file, FallocateFlags::empty(), 0, bytes)) {
        Err(Errno::NOTSUP | Errno::NOSYS) => Ok(()),
        reserved => Ok(reserved?),
    }
}

/// Starts writing part of a file from the page cache to the disk, and waits for it; without its metadata.
pub(crate) fn write_back(file: &File, offset: u64, bytes: usize) -> io::Result<()> {
    sync_file_range(file, offset, bytes, libc::SYNC_FILE_RANGE_WAIT_AFTER)
}

/// Waits for the file's pages that are being written to the disk, and then starts writing the others.
pub(crate) fn start_write_back(file: &File) -> io::Result<()> {
    // A length of 0 means the rest of the file.
    sync_file_range(file, 0, 0, 0)
}

#[allow(unsafe_code)]
fn sync_file_range(file: &File, offset: u64, bytes: usize, more_flags: libc::c_uint) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | more_flags;
    // SAFETY: the call takes only integers, and the descriptor is open as long as `file` is borrowed.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), offset as i64, bytes as i64, flags) };
    if result == 0 {
        return Ok(());
    }
    let error = io::Error::last_os_error();
    // A failed write is reported once, here or by the following sync. If this call is unsupported, that sync does all
    // the work.
    match error.raw_os_error() {
        Some(libc::ENOSYS | libc::EINVAL | libc::ESPIPE | libc::EOPNOTSUPP) => Ok(()),
        _ => Err(error),
    }
}

pub(crate) fn advise_huge_pages(memory: &MmapMut) {
    let _ = memory.advise(Advice::HugePage);
}

pub(crate) fn lower_thread_priority() {
    let _ = rustix::process::setpriority_process(None, BACKGROUND_NICE);
}

/// Creates a wake-up descriptor.
pub(crate) fn signal_ends() -> io::Result<SignalEnds> {
    // Blocking on purpose: io_uring fails a read of a non-blocking eventfd immediately with EAGAIN.
    Ok(SignalEnds { reader: eventfd(0, EventfdFlags::CLOEXEC)?, writer: None })
}

/// Starts to read a range into the page cache. A failure shows in the read that follows.
pub(crate) fn prefetch(file: &File, offset: u64, bytes: u64) {
    let _ = rustix::fs::fadvise(file, offset, std::num::NonZeroU64::new(bytes.max(1)), rustix::fs::Advice::WillNeed);
}
