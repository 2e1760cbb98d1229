//! Other Unixes: buffered writes and plain syncs. `linux.rs` documents the functions.

use std::fs::File;
use std::io;
use std::path::Path;

use memmap2::MmapMut;
use rustix::io::Errno;

use super::{FileSystem, SignalEnds};

pub(crate) const DIRECT_FLAG: i32 = 0;
pub(crate) const MEDIA_ERRORS: &[Errno] = &[Errno::IO];

pub(crate) fn file_system(_: &Path) -> io::Result<FileSystem> {
    // APFS and ZFS copy on write. Elsewhere this assumption only keeps more free space than needed.
    Ok(FileSystem { copies_on_write: true, ..FileSystem::default() })
}

pub(crate) fn disable_copy_on_write(_: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn is_copy_on_write_disabled(_: &File) -> bool {
    false
}

pub(crate) fn unshare(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

pub(crate) fn write_synced(_: &File, _: &[u8], _: u64) -> Option<io::Result<usize>> {
    None
}

pub(crate) fn reserve(_: &File, _: u64) -> io::Result<()> {
    Ok(())
}

pub(crate) fn write_back(_: &File, _: u64, _: usize) -> io::Result<()> {
    Ok(())
}

pub(crate) fn start_write_back(_: &File) -> io::Result<()> {
    Ok(())
}

pub(crate) fn prefetch(_: &File, _: u64, _: u64) {}

pub(crate) fn advise_huge_pages(_: &MmapMut) {}

/// Does nothing: outside Linux, `setpriority` would slow down the whole process.
pub(crate) fn lower_thread_priority() {}

pub(crate) fn signal_ends() -> io::Result<SignalEnds> {
    let (reader, writer) = io::pipe()?;
    rustix::io::ioctl_fionbio(&writer, true)?;
    Ok(SignalEnds { reader: reader.into(), writer: Some(writer.into()) })
}
