//! The `meta` file and the lock of a data directory: the node's identity, its WAL and replica ids, and exclusive
//! access.
//!
//! Only `init` generates the data directory's random id, its *incarnation*, so an empty directory never bootstraps
//! itself. Every start persists an incremented boot count before anything is sent.
//!
//! Each shard's WAL has a 128-bit id, persisted before its first WAL frame. Groups created in that WAL use it as their
//! replica id. A WAL that can no longer be trusted is quarantined ("set aside") and *renewed*: replaced by an empty one
//! with a new id, so that votes of the two are never confused.
//!
//! The WALs for one shard count form an *era*. Resharding ([`crate::start::reshard`]) starts a new era: the WALs get
//! new ids, but the groups keep their replica ids.

mod encoding;
mod formats;
mod markers;
mod migrations;
mod opening;
mod paths;
mod renewal;
mod stored;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use synod_transport::hello::ReplicaRule;
use synod_wal::disk::private;

use crate::api::formats::Format;
use crate::api::shard_map::ReplicaIds;
use crate::config::Config;
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::machines::MachinesFile;
use crate::data_dir::{disks, sealed};
use paths::LOCK;

#[cfg(test)]
pub(crate) use encoding::FORMAT;
#[cfg(feature = "simulation")]
pub(crate) use encoding::decode_meta;
pub(crate) use encoding::{encode_meta, read_meta, write_meta};
pub(crate) use markers::{mark_opened, mark_repaired, mark_suspect, suspect_reason, was_opened};
pub(crate) use migrations::{
    Creation, MigratedGroup, MigrationUpdate, apply_migration_update, migrated_dynamic_groups, named_on,
};
#[cfg(feature = "simulation")]
pub(crate) use migrations::{groups_on, places, renew_migrated_groups};
pub(crate) use opening::{DataDirLock, is_in_use, is_initialised, open_stopped};
pub(super) use paths::{META, era_of};
pub(crate) use paths::{aside_advice, aside_dir, aside_dirs, era_dir, is_of_volume, log_dir};
pub(crate) use stored::{MetaV8, NewDataDir};

/// A data directory opened by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    meta: Arc<Mutex<MetaV8>>,
    machines: Arc<MachinesFile>,
}

/// Records the formats that an open data directory uses, from any thread.
#[derive(Clone, Debug)]
pub(crate) struct FormatRecorder {
    path: PathBuf,
    meta: Arc<Mutex<MetaV8>>,
}

impl FormatRecorder {
    /// Persists that the data directory uses `format`. Call it before writing anything in that format.
    pub(crate) fn require(&self, format: Format) -> Result<(), DataDirError> {
        let mut meta = self.meta.lock().expect("no holder panics");
        if meta.formats.contains(format) {
            return Ok(());
        }
        let mut next = meta.clone();
        next.formats.insert(format.name(), format.version());
        write_meta(&self.path, &next)?;
        *meta = next;
        tracing::warn!(%format, "the data directory now uses a new format: this node cannot be rolled back to a version without it");
        Ok(())
    }
}

impl DataDir {
    /// Deletes the WALs of earlier or incomplete reshardings. They are never read, so a failure only wastes space.
    pub(crate) fn remove_other_eras(&self) {
        if let Err(error) = remove_other_eras(&self.path, self.meta().era) {
            tracing::warn!(%error, "cannot delete the WALs left over from resharding");
        }
    }

    /// Hides from other users what an earlier release or a copy has left readable. A volume's root may belong to another
    /// user, and WALs and checkpoints may be on other disks, so their directories are restricted too.
    fn restrict_access(&self) {
        let mut paths = vec![self.path.clone()];
        for shard in 0..self.shards() {
            for log in aside_dirs(&self.path, shard).into_iter().flatten().chain([log_dir(&self.logs(), shard)]) {
                paths.extend([log.join("checkpoints"), log]);
            }
        }
        for path in paths {
            // New files are private in any case.
            let _ = private::restrict(&path);
        }
    }

    pub(crate) fn marker(&self) -> FormatRecorder {
        FormatRecorder { path: self.path.clone(), meta: Arc::clone(&self.meta) }
    }

    pub(crate) fn machines(&self) -> &Arc<MachinesFile> {
        &self.machines
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn incarnation(&self) -> u128 {
        self.meta().incarnation
    }

    pub(crate) fn boot(&self) -> u64 {
        self.meta().boot
    }

    pub(crate) fn is_replacement(&self) -> bool {
        self.meta().replacement
    }

    pub(crate) fn shards(&self) -> usize {
        self.meta().logs.len()
    }

    /// The initial replica ids, one for each of the cluster's original shards.
    pub(crate) fn first(&self) -> Vec<u128> {
        self.meta().first.clone()
    }

    /// The directory of the current WALs; each resharding creates a new one.
    pub(crate) fn logs(&self) -> PathBuf {
        era_dir(&self.path, self.meta().era)
    }

    /// The paths that must stay in place while the node runs.
    pub(crate) fn watched(&self) -> Vec<PathBuf> {
        let logs = self.logs();
        let shards = (0..self.shards()).map(|shard| log_dir(&logs, shard));
        let checkpoints = shards.clone().map(|log| log.join("checkpoints")).filter(|path| path.is_symlink());
        std::iter::once(self.path.join(LOCK)).chain(shards).chain(checkpoints).collect()
    }

    pub(crate) fn log_id(&self, shard: usize) -> u128 {
        self.meta().logs[shard].log
    }

    /// The rules that give a shard's groups their replica ids, for the handshake; empty if all use the WAL's id.
    pub(crate) fn rules(&self, shard: usize) -> Vec<ReplicaRule> {
        let meta = self.meta();
        let rules = meta.rules_of(shard, meta.logs.len());
        if rules.iter().all(|rule| rule.replica == meta.logs[shard].log) { Vec::new() } else { rules }
    }

    /// The replica ids of a shard's groups.
    pub(crate) fn names(&self, config: &Config, shard: usize) -> ReplicaIds {
        let meta = self.snapshot();
        let names = ReplicaIds::of_shard((shard, meta.logs.len()), meta.logs[shard].log, &self.rules(shard));
        names.with(named_on(&meta.moved, config, shard))
    }

    /// Persists a group's shard. **This is the commit point** of a migration between shards.
    pub(crate) fn persist_migration(&self, update: MigrationUpdate) -> Result<(), DataDirError> {
        let mut meta = self.meta();
        let mut next = meta.clone();
        apply_migration_update(&mut next.moved, &mut next.roster, update);
        write_meta(&self.path, &next)?;
        *meta = next;
        Ok(())
    }

    /// The last frame sequence number of a WAL from before a resharding, if it is remembered.
    pub(crate) fn past_end(&self, log: u128) -> Option<u64> {
        self.meta().past.iter().find(|past| past.log == log).map(|past| past.end)
    }

    /// Whether a shard's WAL replaced a quarantined one, and so holds nothing from before a resharding.
    pub(crate) fn is_renewed(&self, shard: usize) -> bool {
        self.meta().is_renewed(shard)
    }

    /// Whether the replicas in a shard's WAL can be initial members of their groups.
    pub(crate) fn is_founder(&self, shard: usize) -> bool {
        let meta = self.meta();
        !meta.replacement && meta.logs.len() == meta.first.len() && meta.logs[shard].log == meta.first[shard]
    }

    /// Quarantines a shard's WAL, whatever its state, and returns the id of its replacement. The WAL must not be in
    /// use.
    pub(crate) fn renew_replica(&self, shard: usize) -> Result<u128, DataDirError> {
        let mut meta = self.meta();
        renewal::renew(&self.path, &mut meta, shard)?;
        Ok(meta.logs[shard].log)
    }

    pub(crate) fn snapshot(&self) -> MetaV8 {
        self.meta().clone()
    }

    /// Commits a resharding: switches to its new WALs, which must be durable.
    pub(crate) fn begin_era(&self, next: &MetaV8) -> Result<(), DataDirError> {
        let mut meta = self.meta();
        assert_eq!(meta.era + 1, next.era, "eras follow each other");
        write_meta(&self.path, next)?;
        *meta = next.clone();
        Ok(())
    }

    fn meta(&self) -> MutexGuard<'_, MetaV8> {
        self.meta.lock().expect("no holder panics")
    }
}

fn remove_other_eras(path: &Path, era: u64) -> Result<(), DataDirError> {
    let mut removed = false;
    for entry in fs::read_dir(path).map_err(io_error(path))? {
        let entry = entry.map_err(io_error(path))?;
        let name = entry.file_name();
        let Some(entry_era) = name.to_str().and_then(era_of) else { continue };
        if entry_era != era {
            let path = entry.path();
            disks::remove_all(&path).map_err(io_error(&path))?;
            removed = true;
        }
    }
    if removed { sealed::sync_dir(path).map_err(io_error(path)) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
