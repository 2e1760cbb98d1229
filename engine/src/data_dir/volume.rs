//! An empty volume on which a node is about to create its data directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rustix::io::Errno;

use super::error::{DataDirError, io_error};
use super::file_lock::FileLock;
use super::meta::{META, is_of_volume};
use super::peers::PEERS;

/// A lock that keeps other processes from bootstrapping on the same volume, released on drop.
pub(crate) struct EmptyVolume {
    _lock: Option<FileLock>,
}

impl EmptyVolume {
    /// Locks a volume for bootstrap; it must be mounted, writable and empty. `None` if it is already initialized.
    pub(crate) fn claim(dir: &Path, allow_root_disk: bool) -> Result<Option<Self>, DataDirError> {
        let has_node = || dir.join(META).try_exists().map_err(io_error(dir));
        if has_node()? {
            return Ok(None);
        }
        let lock = FileLock::acquire(open_mounted(dir, allow_root_disk).map_err(io_error(dir))?, Duration::ZERO);
        // Some network file systems cannot lock a directory. The node's own lock still lets only one process start.
        if matches!(lock, Err(Errno::WOULDBLOCK)) {
            return Err(DataDirError::InUse(dir.to_owned()));
        }
        if has_node()? {
            return Ok(None);
        }
        // An interrupted initialization leaves only these files. A data directory that was ever started also has a lock
        // file and WALs.
        let leftovers = [format!("{META}.new"), format!("{PEERS}.new"), PEERS.to_owned()].map(|name| dir.join(name));
        for entry in fs::read_dir(dir).map_err(io_error(dir))? {
            let entry = entry.map_err(io_error(dir))?;
            if !is_of_volume(&entry.file_name()) && !leftovers.contains(&entry.path()) {
                return Err(DataDirError::NotEmpty(dir.to_owned()));
            }
        }
        // Creating these files reports a read-only volume now, and not after the wait for peers.
        for file in &leftovers {
            File::create(file).and_then(|_| fs::remove_file(file)).map_err(io_error(dir))?;
        }
        Ok(Some(Self { _lock: lock.ok() }))
    }
}

/// A missing mount looks like a lost volume, and a replacement would lock the real volume out of the cluster.
fn open_mounted(dir: &Path, allow_root_disk: bool) -> io::Result<File> {
    let file = File::open(dir).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            io::Error::new(error.kind(), "no such directory: mount the node's volume there, or create it")
        }
        _ => error,
    })?;
    if !allow_root_disk && file.metadata()?.dev() == fs::metadata("/")?.dev() {
        return Err(io::Error::other(
            "it holds no node and is on the root file system, so its volume may not be mounted: mount it, or pass \
             --allow-root-disk if the data belongs there",
        ));
    }
    Ok(file)
}
