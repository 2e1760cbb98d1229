//! Creates a data directory: one process at a time, and so that an interrupted attempt can be repeated.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::io::Errno;
use synod_wal::disk::private;

use super::error::{DataDirError, io_error};
use super::file_lock::{FileLock, LOCK_TIMEOUT};
use super::meta::{META, MetaV8, encode_meta, is_initialised, is_of_volume};
use super::peers::{self, PEERS};
use super::sealed;
use crate::api::outcome::NodeId;

/// Creates a data directory at `dir`, which may be missing. See [`EmptyVolume::init`].
pub(crate) fn init(dir: &Path, meta: &MetaV8, founding: Vec<NodeId>) -> Result<(), DataDirError> {
    let volume = EmptyVolume::of_locked(dir, create_and_lock(dir)?)?;
    volume.ok_or_else(|| DataDirError::NotEmpty(dir.to_owned()))?.init(meta, founding)
}

/// Creates `dir` if it is missing, and keeps other processes from initializing it.
pub(crate) fn create_and_lock(dir: &Path) -> Result<Option<FileLock>, DataDirError> {
    private::create_dir_durably(dir).map_err(io_error(dir))?;
    let opened = File::open(dir).map_err(io_error(dir))?;
    lock_directory(dir, opened)
}

fn lock_directory(dir: &Path, opened: File) -> Result<Option<FileLock>, DataDirError> {
    match FileLock::acquire(opened, LOCK_TIMEOUT) {
        Err(Errno::WOULDBLOCK) => Err(DataDirError::InUse(dir.to_owned())),
        // Some network file systems cannot lock a directory. The node's own lock still lets only one process start.
        lock => Ok(lock.ok()),
    }
}

/// A directory without a node. No other process can initialize it until this is dropped.
pub(crate) struct EmptyVolume<'a> {
    dir: &'a Path,
    _lock: Option<FileLock>,
}

impl<'a> EmptyVolume<'a> {
    /// Locks a volume for bootstrap; it must be mounted, writable and empty. `None` if it is already initialized.
    pub(crate) fn claim(dir: &'a Path, allow_root_disk: bool) -> Result<Option<Self>, DataDirError> {
        if is_initialised(dir)? {
            return Ok(None);
        }
        let opened = open_mounted(dir, allow_root_disk).map_err(io_error(dir))?;
        Self::of_locked(dir, lock_directory(dir, opened)?)
    }

    fn of_locked(dir: &'a Path, lock: Option<FileLock>) -> Result<Option<Self>, DataDirError> {
        if is_initialised(dir)? {
            return Ok(None);
        }
        check_empty(dir)?;
        // This reports a read-only volume now, and not after a bootstrap's wait for peers.
        let probe = sealed::temporary(dir, META);
        private::create(&probe).and_then(|_| fs::remove_file(&probe)).map_err(io_error(dir))?;
        Ok(Some(Self { dir, _lock: lock }))
    }

    /// Writes a new node's files. `founding` lists the cluster's initial members: see [`peers::init`].
    pub(crate) fn init(self, meta: &MetaV8, founding: Vec<NodeId>) -> Result<(), DataDirError> {
        // A volume's root may belong to another user. The files in it are private in any case.
        let _ = private::restrict(self.dir);
        peers::init(self.dir, meta.incarnation, founding)?;
        // No write may follow this one: as soon as `meta` exists, another process can start the node.
        sealed::create(self.dir, META, &encode_meta(meta)).map_err(io_error(&self.dir.join(META)))
    }
}

/// Whether `dir` is initialized, and was never started. A lost volume that is being copied back has further files.
pub(crate) fn is_new(dir: &Path) -> Result<bool, DataDirError> {
    if !is_initialised(dir)? {
        return Ok(false);
    }
    let mut names = fs::read_dir(dir).map_err(io_error(dir))?.flatten().map(|entry| entry.file_name());
    Ok(names.all(|name| name == META || is_of_volume(&name) || is_leftover(dir, &dir.join(name))))
}

fn check_empty(dir: &Path) -> Result<(), DataDirError> {
    for entry in fs::read_dir(dir).map_err(io_error(dir))? {
        let entry = entry.map_err(io_error(dir))?;
        if !is_of_volume(&entry.file_name()) && !is_leftover(dir, &entry.path()) {
            return Err(DataDirError::NotEmpty(dir.to_owned()));
        }
    }
    Ok(())
}

/// Whether an interrupted initialization may have left `file`. A data directory that was ever started also has a lock
/// file and WALs.
fn is_leftover(dir: &Path, file: &Path) -> bool {
    // An operator may have a file of the same name.
    let is_ours = |bytes: Vec<u8>| bytes.is_empty() || bytes.starts_with(&peers::MAGIC);
    [META, PEERS].iter().any(|name| file == sealed::temporary(dir, name))
        || (file == dir.join(PEERS) && sealed::read(file).is_ok_and(is_ours))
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

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;
    use crate::data_dir::meta::DataDir;

    /// Returns the new incarnation.
    fn init_node(dir: &Path) -> Result<u128, DataDirError> {
        let meta = MetaV8::generate_plain(5, 1, 1, 1);
        init(dir, &meta, vec![1]).map(|()| meta.incarnation)
    }

    fn assert_whole(dir: &Path, incarnation: u128) {
        assert_eq!(DataDir::open(dir, 5, 1, 1, 0, false).unwrap().0.incarnation(), incarnation);
        let expected = tempfile::tempdir().unwrap();
        peers::init(expected.path(), incarnation, vec![1]).unwrap();
        assert_eq!(fs::read(dir.join(PEERS)).unwrap(), fs::read(expected.path().join(PEERS)).unwrap());
    }

    #[test]
    fn one_of_several_concurrent_initializations_succeeds() {
        let (dir, barrier) = (tempfile::tempdir().unwrap(), Barrier::new(4));
        let attempt = || {
            barrier.wait();
            init_node(dir.path())
        };
        let results = std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(attempt)).map(|of| of.join().unwrap()));
        let is_refused = |result: &_| matches!(result, Err(DataDirError::NotEmpty(_) | DataDirError::InUse(_)));
        let others = Vec::from_iter(results.into_iter().filter(|result| !is_refused(result)));
        let [Ok(incarnation)] = others[..] else { panic!("{others:?}") };
        assert_whole(dir.path(), incarnation);
    }

    #[test]
    fn an_interrupted_initialization_can_be_repeated() {
        let dir = tempfile::tempdir().unwrap();
        init_node(dir.path()).unwrap();
        fs::rename(dir.path().join(META), sealed::temporary(dir.path(), META)).unwrap();
        assert_whole(dir.path(), init_node(dir.path()).unwrap());

        // Now the node has started, and may have voted.
        fs::remove_file(dir.path().join(META)).unwrap();
        assert!(matches!(init_node(dir.path()), Err(DataDirError::NotEmpty(_))));
    }

    #[test]
    fn a_directory_is_new_only_until_its_first_start() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_new(dir.path()).unwrap());
        let incarnation = init_node(dir.path()).unwrap();
        assert!(is_new(dir.path()).unwrap());
        assert_whole(dir.path(), incarnation);
        assert!(!is_new(dir.path()).unwrap());
    }

    #[test]
    fn an_operators_file_is_no_leftover() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(PEERS), "db-1\n").unwrap();
        assert!(matches!(init_node(dir.path()), Err(DataDirError::NotEmpty(_))));
        assert!(matches!(EmptyVolume::claim(dir.path(), true), Err(DataDirError::NotEmpty(_))));
        assert_eq!(fs::read(dir.path().join(PEERS)).unwrap(), b"db-1\n");
    }
}
