//! Locks a data directory, and checks that it belongs to the node.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Mutex};

use rustix::fs::{FlockOperation, flock};
use synod_wal::disk::private;

use super::encoding::{read_meta, write_meta};
use super::markers::refuse_repaired;
use super::paths::{LOCK, META, era_dir, log_dir};
use super::stored::MetaV8;
use super::{DataDir, renewal};
use crate::config::Config;
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::file_lock::{FileLock, LOCK_TIMEOUT};
use crate::data_dir::founders::FOUNDERS;
use crate::data_dir::introductions::{ADDRESSES_FILE, REGISTRATIONS_FILE};
use crate::data_dir::machines::MachinesFile;
use crate::data_dir::superblock::SuperblockFile;
use crate::data_dir::{cursors, disks, peers, pins, sealed};

/// The space for a shard's superblock and for the spare copies of the small files.
const START_BYTES: u64 = 256 << 10;

/// The exclusive lock on a data directory, released on drop.
#[derive(Debug)]
pub(crate) struct DataDirLock {
    _file: FileLock,
    /// The locks of the node's directories on other disks.
    disks: Vec<FileLock>,
}

impl DataDirLock {
    /// Checks that the node's directories on other disks are there, and extends the lock to them.
    pub(crate) fn claim_disks(&mut self, config: &Config, directory: &DataDir) -> Result<(), DataDirError> {
        self.disks.clear();
        for shard in 0..directory.shards() {
            self.disks.extend(disks::claim(config, shard, &log_dir(&directory.logs(), shard))?);
        }
        Ok(())
    }
}

impl DataDir {
    /// Locks the data directory and increments its boot count.
    pub(crate) fn open(
        path: &Path,
        cluster: u128,
        node: u64,
        groups: u64,
        phase_2: u16,
        witness: bool,
    ) -> Result<(Self, DataDirLock), DataDirError> {
        if !is_initialised(path)? {
            return Err(DataDirError::NotInitialised(path.to_owned()));
        }
        let lock_path = path.join(LOCK);
        let lock = private::options().create(true).truncate(false).write(true).open(&lock_path);
        let lock = take_lock(path, lock.map_err(io_error(&lock_path))?)?;
        refuse_repaired(path)?;
        let mut meta = read_meta(path)?;
        meta.check_formats(path)?;
        meta.check_owner(path, cluster, Some(node), None)?;
        meta.check_groups(path, groups)?;
        if meta.phase_2 != phase_2 {
            return Err(DataDirError::Quorum { path: path.to_owned(), theirs: meta.phase_2, ours: phase_2 });
        }
        if meta.witness != witness {
            return Err(DataDirError::Kind { path: path.to_owned(), witness: meta.witness });
        }
        let logs = era_dir(path, meta.era);
        if !logs.try_exists().map_err(io_error(&logs))? {
            // Resharding creates and opens all its new WALs, so a missing directory means that they are lost.
            return Err(DataDirError::Damaged(logs));
        }
        meta.boot += 1;
        make_room_for_start(path, &logs, meta.logs.len());
        // The boot count is durable before any peer hears it, so that no two starts share a count.
        write_meta(path, &meta)?;
        for name in [peers::PEERS, pins::PINS, cursors::CURSORS, FOUNDERS, REGISTRATIONS_FILE, ADDRESSES_FILE] {
            sealed::reserve(path, name);
        }
        renewal::finish_interrupted(path, &mut meta)?;
        let machines = Arc::new(MachinesFile::open(path, meta.incarnation, groups)?);
        let directory = Self { path: path.to_owned(), meta: Arc::new(Mutex::new(meta)), machines };
        directory.remove_other_eras();
        directory.restrict_access();
        Ok((directory, lock))
    }
}

/// Frees the space that a start needs on a full disk, since earlier releases reserve no blocks for that.
fn make_room_for_start(path: &Path, logs: &Path, shards: usize) {
    for shard in 0..shards {
        let has_blocks = sealed::is_reserved(path, META) && SuperblockFile::new(logs, shard).path().exists();
        let is_full = || {
            rustix::fs::statvfs(path)
                .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < (shard as u64 + 1) * START_BYTES)
        };
        if !has_blocks && is_full() {
            let _ = synod_wal::disk::free_tails(&log_dir(logs, shard), START_BYTES);
        }
    }
}

fn take_lock(path: &Path, file: File) -> Result<DataDirLock, DataDirError> {
    let file = FileLock::acquire(file, LOCK_TIMEOUT).map_err(|_| DataDirError::InUse(path.to_owned()))?;
    Ok(DataDirLock { _file: file, disks: Vec::new() })
}

/// Locks a stopped node's data directory and reads its `meta`, without changing anything. It may belong to any node of
/// the cluster, unless `node` is given; then the shard count must match too.
pub(crate) fn open_stopped(
    path: &Path,
    cluster: u128,
    node: Option<u64>,
    shards: usize,
    groups: u64,
) -> Result<(MetaV8, DataDirLock), DataDirError> {
    if !is_initialised(path)? {
        return Err(DataDirError::NotInitialised(path.to_owned()));
    }
    let lock_path = path.join(LOCK);
    let lock = match File::open(&lock_path) {
        // Every start of the node creates the lock file.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(DataDirError::NeverStarted(path.to_owned()));
        }
        opened => take_lock(path, opened.map_err(io_error(&lock_path))?)?,
    };
    refuse_repaired(path)?;
    let meta = read_meta(path)?;
    meta.check_formats(path)?;
    let shards = if node.is_some() { Some(shards) } else { None };
    meta.check_owner(path, cluster, node, shards)?;
    meta.check_groups(path, groups)?;
    if meta.logs.iter().any(|log| log.aside != 0) {
        return Err(DataDirError::HalfDone(path.to_owned()));
    }
    Ok((meta, lock))
}

/// Whether a node is running on the data directory. Changes nothing, and does not keep the lock.
pub(crate) fn is_in_use(path: &Path) -> bool {
    // A node that is starting right now retries until this lock is released.
    File::open(path.join(LOCK)).is_ok_and(|lock| flock(&lock, FlockOperation::NonBlockingLockShared).is_err())
}

pub(crate) fn is_initialised(path: &Path) -> Result<bool, DataDirError> {
    path.join(META).try_exists().map_err(io_error(path))
}

impl MetaV8 {
    /// Fails if the data directory uses a format of a later release.
    fn check_formats(&self, path: &Path) -> Result<(), DataDirError> {
        let Some(reason) = self.formats.refusal_by_engine(path) else { return Ok(()) };
        tracing::error!("{reason}");
        Err(DataDirError::Format(path.join(META)))
    }

    /// Fails unless the data directory belongs to this cluster and, if they are given, has this node id and shard
    /// count.
    fn check_owner(
        &self,
        path: &Path,
        cluster: u128,
        node: Option<u64>,
        shards: Option<usize>,
    ) -> Result<(), DataDirError> {
        let node = node.unwrap_or(self.node);
        let shards = shards.unwrap_or(self.logs.len());
        if (self.cluster, self.node, self.logs.len()) == (cluster, node, shards) {
            return Ok(());
        }
        let name = |cluster: u128, node: u64, shards: usize| {
            format!("node {node} of cluster {cluster:032x} with {shards} shard(s)")
        };
        Err(DataDirError::Foreign {
            path: path.to_owned(),
            theirs: name(self.cluster, self.node, self.logs.len()),
            ours: name(cluster, node, shards),
        })
    }

    /// Fails unless the data directory was created with this many static groups. An unknown group in the WAL would be
    /// treated as dropped, and discarded with its votes.
    fn check_groups(&self, path: &Path, groups: u64) -> Result<(), DataDirError> {
        if self.groups == groups {
            return Ok(());
        }
        Err(DataDirError::Groups { path: path.to_owned(), theirs: self.groups, ours: groups })
    }
}
