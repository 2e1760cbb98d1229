//! Restores intact WALs that were quarantined ("set aside") by mistake.
//!
//! Release 3b0b169 truncates the unused tail of old segments. Release bb8ef8d treats such a file as damaged,
//! quarantines the WAL, and starts an empty one as a new replica. If that happens on a majority, no quorum is left to
//! make the new replicas voters.
//!
//! Restoring the old WAL is safe if it has all its votes and the new replica has never voted: to the other voters, the
//! old replica was merely offline. So a WAL is restored only if it is intact, has a truncated segment, and is its
//! shard's only WAL with votes.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use synod_core::{Ballot, ReplicaId};
use synod_wal::disk::FileSource;
use synod_wal::recover::SegmentSource;
use synod_wal::{PAGE_BYTES, SegmentHeader, segment_name};

use super::survey::{FoundGroup, ShardLog, open_peers};
use super::{RepairError, at};
use crate::api::groups::catalog_number;
use crate::config::Config;
use crate::data_dir::disks;
use crate::data_dir::meta::{self, DataDirLock, MetaV8};
use crate::data_dir::peers::Peers;
use crate::data_dir::sealed;
use crate::state::placements::replica_in;

/// The WALs that a stopped node has quarantined ("set aside"). The node cannot start while this value lives.
#[doc(alias = "QuarantinedLogs")]
pub struct SetAsideLogs {
    dir: PathBuf,
    meta: MetaV8,
    findings: Vec<SetAsideFinding>,
    returning: Vec<Returning>,
    _lock: DataDirLock,
}

/// Whether a shard's quarantined WAL can be restored.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SetAsideFinding {
    /// The shard.
    pub shard: usize,
    /// The number of committed entries in the WAL, or the reason why it cannot be restored.
    pub entries: Result<u64, String>,
}

/// A quarantined WAL that can be restored.
struct Returning {
    shard: usize,
    path: PathBuf,
    log: u128,
    /// The id of the WAL that replaced the quarantined one.
    replacement: u128,
    /// The replica id of the shard's groups; `None` if they still follow the data directory's earlier replica rules.
    renewed: Option<u128>,
    /// The uid and replica id of each group that migrated to the shard and voted there.
    moved: Vec<(u128, u128)>,
}

/// One of a shard's WALs, active or quarantined.
pub(super) struct LogFiles {
    path: PathBuf,
    pub(super) log: u128,
    has_truncated_segment: bool,
}

impl SetAsideLogs {
    /// Examines a stopped node's data directory without changing it.
    ///
    /// # Errors
    /// When the data directory is in use, belongs to another node, or cannot be read.
    pub fn examine(config: &Config) -> Result<Self, RepairError> {
        config.validate()?;
        let cluster = config.cluster_id().expect("validated");
        let (found, lock) = meta::open_stopped(&config.dir, cluster, Some(config.node), config.shards, config.groups)?;
        for shard in 0..found.logs.len() {
            disks::check_mounts(&meta::log_dir(&meta::era_dir(&config.dir, found.era), shard))?;
        }
        let config = &Config { first_shards: Some(found.first.len()), ..config.clone() };
        let peers = open_peers(&config.dir, &found)?;
        let mut meta = found.clone();
        let mut findings = Vec::new();
        let mut returning = Vec::new();
        for shard in (0..config.shards).filter(|shard| found.is_renewed(*shard)) {
            let entries = match examine_shard(config, &found, &peers, shard)? {
                Ok((log, entries)) => {
                    log.record_in(&mut meta, config);
                    returning.push(log);
                    Ok(entries)
                }
                Err(reason) => Err(reason),
            };
            findings.push(SetAsideFinding { shard, entries });
        }
        Ok(Self { dir: config.dir.clone(), meta, findings, returning, _lock: lock })
    }

    /// A finding for each shard whose WAL was replaced.
    pub fn findings(&self) -> &[SetAsideFinding] {
        &self.findings
    }

    /// Restores the eligible WALs and quarantines their replacements. Nothing is deleted. If interrupted, examine the
    /// data directory and call this again.
    ///
    /// Do this only if the node logged `the file was cut short` as its reason for the quarantine. The files cannot show
    /// whether a WAL was instead quarantined because peers had seen votes that it lacks.
    ///
    /// # Errors
    /// When a file system operation fails.
    #[doc(alias = "restore")]
    pub fn bring_back(self) -> Result<(), RepairError> {
        // Each step is durable before the next. Until `meta` is written, the node finds the WAL lost or foreign, and
        // refuses to start.
        for log in &self.returning {
            let place = meta::log_dir(&self.logs(), log.shard);
            if log.path != place && place.try_exists().map_err(at(&place))? {
                let mut aside = meta::aside_dir(&self.dir, log.shard, log.replacement);
                // The name is taken if an interrupted run was followed by a start, which recreates an empty WAL
                // directory.
                while aside.exists() {
                    aside.as_mut_os_string().push("-again");
                }
                self.rename(&place, &aside)?;
            }
            meta::mark_opened(&self.logs(), log.shard).map_err(at(&self.dir))?;
            self.rename(&log.path, &place)?;
        }
        Ok(meta::write_meta(&self.dir, &self.meta)?)
    }

    fn logs(&self) -> PathBuf {
        meta::era_dir(&self.dir, self.meta.era)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), RepairError> {
        fs::rename(from, to).map_err(at(from))?;
        for dir in [self.dir.clone(), self.logs()] {
            sealed::sync_dir(&dir).map_err(at(&dir))?;
        }
        Ok(())
    }
}

impl Returning {
    fn record_in(&self, meta: &mut MetaV8, config: &Config) {
        meta.undo_renewal(self.shard, self.log, self.renewed);
        for moved in &mut meta.moved {
            let uid = moved.uid(config);
            if let Some((_, replica)) = self.moved.iter().find(|(of, _)| *of == uid) {
                moved.replica = *replica;
            }
        }
    }
}

/// Finds a shard's restorable WAL and its entry count, or the reason why there is none.
fn examine_shard(
    config: &Config,
    meta: &MetaV8,
    peers: &Peers,
    shard: usize,
) -> Result<Result<(Returning, u64), String>, RepairError> {
    let logs = meta::era_dir(&config.dir, meta.era);
    let replacement = meta.logs[shard].log;
    let all = all_log_files(&config.dir, &logs, shard).map_err(at(&config.dir))?;
    let is_accounted_for = all.iter().any(|files| files.log == replacement)
        || meta::aside_dir(&config.dir, shard, replacement).is_dir()
        || !meta::was_opened(&logs, shard).map_err(at(&logs))?;
    if !is_accounted_for || meta::suspect_reason(&logs, shard).map_err(at(&logs))?.is_some() {
        return Ok(Err("the log that replaced it is lost or damaged, and may have voted".into()));
    }
    let mut with_votes = Vec::new();
    for files in all {
        let read = match ShardLog::read_at(config, &files.path, files.log, meta, shard, peers, None) {
            Err(RepairError::Refused(reason)) => return Ok(Err(reason)),
            read => read?,
        };
        if read.damage.is_some() || read.groups.values().any(has_voted) {
            if files.log == replacement {
                return Ok(Err("the log that replaced it has voted since, so the node keeps that one".into()));
            }
            with_votes.push((files, read));
        }
    }
    let (files, read) = match <[_; 1]>::try_from(with_votes) {
        Ok([only]) => only,
        Err(none) if none.is_empty() => return Ok(Err("the shard has no log with votes left".into())),
        Err(several) => {
            let paths: Vec<String> = several.iter().map(|(files, _)| files.path.display().to_string()).collect();
            let paths = paths.join(", ");
            return Ok(Err(format!("move all but the log that was set aside last out of the directory: {paths}")));
        }
    };
    if let Some(damage) = &read.damage {
        return Ok(Err(format!("it is damaged: {damage}")));
    }
    if !files.has_truncated_segment {
        return Ok(Err(format!("{} was set aside for another reason than a truncated segment", files.path.display())));
    }
    let Some(Replicas { renewed, moved }) = replicas(config, meta, shard, files.log, &read) else {
        return Ok(Err(format!("{} does not show which replica id it voted with", files.path.display())));
    };
    let of_users = read.groups.values().filter(|group| catalog_number(group.id).is_none());
    let entries = of_users.map(|group| group.apply.next_index - 1).sum();
    Ok(Ok((Returning { shard, path: files.path, log: files.log, replacement, renewed, moved }, entries)))
}

fn has_voted(group: &FoundGroup) -> bool {
    group.evidence.promised > Ballot::ZERO
}

/// Reconstructs the replica ids of a WAL's groups, which the quarantine overwrote in `meta`. A group that has voted has
/// the replica id that its configuration lists for this node.
fn replicas(config: &Config, meta: &MetaV8, shard: usize, log: u128, read: &ShardLog) -> Option<Replicas> {
    let voted_as = |group: &FoundGroup| {
        let voter = group.evidence.configuration.voters.iter().find(|voter| voter.node == config.node)?;
        let ReplicaId(replica) = replica_in(voter.replica, group.stay);
        has_voted(group).then_some(replica)
    };
    let voted = read.groups.values().filter_map(|group| Some((group, voted_as(group)?)));
    let (moved, at_home): (Vec<_>, Vec<_>) =
        voted.partition(|(group, _)| meta.moved.iter().any(|moved| moved.uid(config) == group.uid));
    let fits = |renewed: &Option<u128>| {
        let mut before = meta.clone();
        before.undo_renewal(shard, log, *renewed);
        at_home.iter().all(|(group, replica)| before.replica_at(config.shard_map().home(group.id)) == *replica)
    };
    let renewed = match at_home.first() {
        Some((_, replica)) => [None, Some(*replica)].into_iter().find(fits)?,
        // Only migrated groups have voted. The others keep the new replica id, which has no votes to lose.
        None => Some(meta.logs[shard].log),
    };
    let moved = moved.into_iter().map(|(group, replica)| (group.uid, replica)).collect();
    Some(Replicas { renewed, moved })
}

/// The replica ids of a WAL's groups.
struct Replicas {
    /// The replica id that a renewal gave the groups which have not migrated, if any did.
    renewed: Option<u128>,
    /// The uid and the replica id of each migrated group that has voted.
    moved: Vec<(u128, u128)>,
}

/// A shard's active and quarantined WALs that have segments.
fn all_log_files(dir: &Path, logs: &Path, shard: usize) -> io::Result<Vec<LogFiles>> {
    let mut paths = meta::aside_dirs(dir, shard)?;
    let active = meta::log_dir(logs, shard);
    if active.is_dir() {
        paths.push(active);
    }
    paths.into_iter().filter_map(|path| log_files(path).transpose()).collect()
}

/// The WAL in a directory, if a segment's header is intact.
pub(super) fn log_files(path: PathBuf) -> io::Result<Option<LogFiles>> {
    let mut log = None;
    let mut has_truncated_segment = false;
    for generation in FileSource::new(&path).generations()? {
        let mut file = File::open(path.join(segment_name(generation)))?;
        let mut page = [0; PAGE_BYTES];
        match file.read_exact(&mut page) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => continue,
            read => read?,
        }
        if let Ok(header) = SegmentHeader::decode(&page) {
            log = Some(header.incarnation);
            if file.metadata()?.len() < header.segment_bytes {
                has_truncated_segment = true;
            }
        }
    }
    Ok(log.map(|log| LogFiles { path, log, has_truncated_segment }))
}
