//! Files that can be overwritten on a full disk. A copy of such a file may have lost that property: it can be sparse,
//! share its blocks with the original, or lack btrfs's NOCOW flag.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::private;
use crate::{PAGE_BYTES, platform};

/// Creates an empty file, in place of any other, whose overwrites need no new blocks where the file system allows that.
///
/// # Errors
/// If the file cannot be created.
pub fn create_overwritable(path: &Path) -> io::Result<File> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let file = private::create_new(path)?;
    if platform::file_system(path)?.has_nocow {
        // Without the flag, the file works for as long as the disk has room.
        let _ = platform::disable_copy_on_write(&file);
    }
    Ok(file)
}

/// Gives a file blocks of its own for all of its bytes, and keeps its content. Returns false if only a new file can
/// have them, or the disk is full. Does nothing on a file system that reserves no blocks.
///
/// # Errors
/// If the file cannot be opened for writing.
pub fn restore_blocks(path: &Path) -> io::Result<bool> {
    let file = File::options().write(true).open(path)?;
    let kind = platform::file_system(path)?;
    let bytes = file.metadata()?.len();
    if kind.has_nocow {
        // btrfs stores a shorter file in its metadata, and needs a free block to overwrite it.
        let has_block = bytes >= PAGE_BYTES as u64;
        return Ok(has_block && platform::is_copy_on_write_disabled(&file) && !is_sparse(&file)?);
    }
    if !kind.keeps_reservations || bytes == 0 {
        return Ok(true);
    }
    // XFS demands free space for a reservation even if the file has all its blocks.
    let reserved = if is_sparse(&file)? { platform::reserve(&file, bytes) } else { Ok(()) };
    match reserved.and_then(|()| platform::unshare(&file, bytes)) {
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => {
            Ok(!is_sparse(&file)?)
        }
        restored => restored.map(|()| true),
    }
}

fn is_sparse(file: &File) -> io::Result<bool> {
    let found = file.metadata()?;
    Ok(found.blocks() * 512 < found.len())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_sparse_file_gets_its_blocks_and_keeps_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = create_overwritable(&path).unwrap();
        file.write_all_at(b"data", 0).unwrap();
        file.set_len(1 << 20).unwrap();
        let is_restored = restore_blocks(&path).unwrap();
        if platform::file_system(&path).unwrap().keeps_reservations {
            assert!(is_restored && file.metadata().unwrap().blocks() * 512 >= 1 << 20);
        }
        assert!(std::fs::read(&path).unwrap().starts_with(b"data\0"));
    }
}
