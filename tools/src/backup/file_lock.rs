//! File locking and directory sync.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

/// Opens or creates a file without truncating it, and locks it exclusively until it is closed.
///
/// # Errors
/// `WouldBlock` if another process holds the lock.
pub(crate) fn open_locked(path: &Path) -> io::Result<File> {
    loop {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
        }
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        // The previous lock holder may have renamed or deleted the file since it was opened. If so, retry.
        let id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let locked = id(file.metadata()?);
        if fs::metadata(path).is_ok_and(|there| id(there) == locked) {
            return Ok(file);
        }
    }
}

/// Syncs the parent directory, so that the file's name is durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}
