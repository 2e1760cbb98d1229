//! Replaces a damaged WAL with an empty one, in steps that survive a crash.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::encoding::write_meta;
use super::migrations::renew_migrated_groups;
use super::paths::{aside_dir, era_dir, log_dir, opened_file, suspect_file};
use super::stored::{LogIds, MetaV8, Renewed, random_replica_id};
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::sealed;

type RenewalStep = fn(&Path, &mut MetaV8, usize) -> Result<(), DataDirError>;

/// The steps that replace a damaged WAL with an empty one. Each is idempotent, and durable before the next begins;
/// recovery after a crash resumes at the second. The first changes the shard's WAL id, so that the old WAL can never
/// vote again. The new WAL is created only after the last step, so it is never quarantined by mistake.
pub(super) const RENEWAL: [RenewalStep; 4] = [assign_new_id, quarantine_wal, remove_markers, mark_complete];

/// Runs all steps for a shard.
pub(super) fn renew(path: &Path, meta: &mut MetaV8, shard: usize) -> Result<(), DataDirError> {
    for step in RENEWAL {
        step(path, meta, shard)?;
    }
    Ok(())
}

/// Finishes any WAL replacement that a crash interrupted.
pub(super) fn finish_interrupted(path: &Path, meta: &mut MetaV8) -> Result<(), DataDirError> {
    for shard in 0..meta.logs.len() {
        if meta.logs[shard].aside != 0 {
            for step in &RENEWAL[1..] {
                step(path, meta, shard)?;
            }
        }
    }
    Ok(())
}

fn assign_new_id(path: &Path, meta: &mut MetaV8, shard: usize) -> Result<(), DataDirError> {
    let mut next = meta.clone();
    let replica = random_replica_id(next.witness);
    next.logs[shard] = LogIds { log: replica, aside: next.logs[shard].log };
    let new = Renewed { shards: next.logs.len() as u32, shard: shard as u32, replica };
    next.renewed.retain(|old| (old.shards, old.shard) != (new.shards, new.shard));
    next.renewed.push(new);
    // All groups on this shard, including migrated ones, get a new replica id, so the ends of the shard's earlier
    // WALs no longer matter.
    renew_migrated_groups(&mut next.moved, shard, replica);
    next.past.retain(|past| !(past.shards.is_multiple_of(new.shards) && past.shard % new.shards == new.shard));
    write_meta(path, &next)?;
    *meta = next;
    Ok(())
}

fn quarantine_wal(path: &Path, meta: &mut MetaV8, shard: usize) -> Result<(), DataDirError> {
    let logs = era_dir(path, meta.era);
    let log = log_dir(&logs, shard);
    let aside = aside_dir(path, shard, meta.logs[shard].aside);
    if log.is_symlink() || log.try_exists().map_err(io_error(&log))? {
        fs::rename(&log, &aside).map_err(io_error(&aside))?;
    }
    sealed::sync_dir(path).map_err(io_error(path))?;
    sealed::sync_dir(&logs).map_err(io_error(&logs))
}

fn remove_markers(path: &Path, meta: &mut MetaV8, shard: usize) -> Result<(), DataDirError> {
    let logs = era_dir(path, meta.era);
    for file in [opened_file(&logs, shard), suspect_file(&logs, shard)] {
        match fs::remove_file(&file) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_error(&file)(error)),
            _ => {}
        }
    }
    sealed::sync_dir(&logs).map_err(io_error(&logs))
}

fn mark_complete(path: &Path, meta: &mut MetaV8, shard: usize) -> Result<(), DataDirError> {
    let mut next = meta.clone();
    next.logs[shard].aside = 0;
    write_meta(path, &next)?;
    *meta = next;
    Ok(())
}
