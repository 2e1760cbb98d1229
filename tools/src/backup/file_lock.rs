//! File locking and directory sync.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use synod_wal::disk::private;

/// Opens or creates a private file without truncating it, and locks it exclusively until it is closed.
///
/// # Errors
/// `WouldBlock` if another process holds the lock.
pub(crate) fn open_locked(path: &Path) -> io::Result<File> {
    loop {
        let file = private::options().read(true).write(true).create(true).truncate(false).open(path)?;
        if !file.metadata()?.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
        }
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        // The previous lock holder may have renamed or deleted the file since it was opened. If so, retry.
        let id = |metadata: fs::Metadata| (metadata.dev(), metadata.ino());
        let locked = id(file.metadata()?);
        if fs::metadata(path).is_ok_and(|there| id(there) == locked) {
            // An earlier run may have left it readable. Some file systems have no permissions.
            let _ = private::restrict(path);
            return Ok(file);
        }
    }
}

/// Syncs the parent directory, so that the file's name is durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}
