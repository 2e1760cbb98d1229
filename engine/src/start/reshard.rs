//! Resharding: changes a node's shard count by copying its WALs into a new *era*, a generation of the on-disk layout.
//!
//! A group's shard is its sharding key modulo the shard count, so a new count moves most groups. Resharding runs offline, at
//! startup. All records are copied, in order and unchanged, into new WALs next to the old ones. The copies are read
//! back and verified, and then one durable write of `meta` switches to them. The replica ids stay the same (see
//! [`crate::api::shard_map`]), so no other node has to agree.
//!
//! Invariants:
//! - Before the switch the old era is unchanged, and a partial new era is discarded unread. After it the new era is
//!   complete, and the old one is discarded unread. Nothing votes in between.
//! - If any WAL is damaged, suspect or missing, or a new one would be full, there is no new era.
//! - The switch happens only if every group's state digest is the same after the copy.
//! - The end of each old WAL is recorded, so a peer that has seen votes beyond that end still reveals their loss.

pub(crate) mod checkpoints;
pub(crate) mod copy;
pub(crate) mod survey;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use synod_transport::hello::REPLICA_RULES_MAX;
use synod_wal::disk::{SyncMode, private};
use synod_wal::record::RecordHeader;
use synod_wal::recover::{Expect, RecoverError, Recovery, Verdict, recover};

use crate::api::limits::MIB;
use crate::checkpoint::files::SystemFiles;
use crate::config::Config;
use crate::data_dir::disks;
use crate::data_dir::meta::{self, DataDir, MetaV8};
use crate::data_dir::peers::Peers;
use crate::data_dir::sealed;
use crate::data_dir::superblock::SuperblockFile;
use crate::log_store::{LogPlace, LogStore};
use crate::shard::storage::recovery::Recoverer;
use crate::start::new_log::NewLog;
use checkpoints::{Link, Linker};
use copy::Copier;
use survey::{NewLayout, OldLayout, Survey};

/// Why a data directory cannot be resharded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the directory has {from} shard(s) and the configuration says {to}, but its logs cannot be copied: {reason}")]
pub struct ReshardError {
    /// The current shard count.
    pub from: usize,
    /// The configured shard count.
    pub to: usize,
    /// The cause and the remedy.
    pub reason: String,
}

/// A resharding in progress.
struct Resharding<'a> {
    config: &'a Config,
    directory: &'a DataDir,
    now: MetaV8,
    next: MetaV8,
    old: OldLayout,
    new: NewLayout,
    logs: &'a dyn LogStore,
}

type Step = fn(&Resharding<'_>) -> Result<(), String>;

/// Each step is durable before the next begins. The last one writes `meta`, and is the commit point.
const STEPS: [Step; 6] = [
    |resharding| resharding.begin(),
    |resharding| resharding.write_logs(),
    |resharding| resharding.link_checkpoints(),
    |resharding| resharding.finish_era(),
    |resharding| resharding.compare(),
    |resharding| resharding.commit(),
];

fn at(path: &Path) -> impl FnOnce(io::Error) -> String + '_ {
    move |error| {
        let hint = if error.kind() == ErrorKind::StorageFull {
            " (the disk must have room for a second copy of the logs)"
        } else {
            ""
        };
        format!("{}: {error}{hint}", path.display())
    }
}

/// Checks that, with `shards` shards, every shard's replica ids can be described in a handshake.
pub(crate) fn check_rules(meta: &MetaV8, shards: usize) -> Result<(), ReshardError> {
    let most = (0..shards).map(|shard| meta.rules_of(shard, shards).len()).max().unwrap_or(0);
    if most <= REPLICA_RULES_MAX {
        return Ok(());
    }
    let reason = format!(
        "a shard would hold groups from {most} earlier WALs, and the limit is {REPLICA_RULES_MAX}: choose more shards"
    );
    Err(ReshardError { from: meta.logs.len(), to: shards, reason })
}

/// Reshards a data directory to the config's shard count. The config's `first_shards` must match the data directory.
///
/// # Errors
/// The cause, and the state that the data directory is left in.
pub(crate) fn reshard(
    logs: &dyn LogStore,
    config: &Config,
    directory: &DataDir,
    peers: &Peers,
) -> Result<(), ReshardError> {
    reshard_on(logs, STEPS.len(), config, directory, peers)
}

fn reshard_on(
    logs: &dyn LogStore,
    steps: usize,
    config: &Config,
    directory: &DataDir,
    peers: &Peers,
) -> Result<(), ReshardError> {
    let now = directory.snapshot();
    let from = now.logs.len();
    let to = config.shards;
    let failed = |reason: String| {
        let reason = format!("{reason}. Nothing was changed: with `shards = {from}` the node starts as before");
        ReshardError { from, to, reason }
    };
    check_rules(&now, to)?;
    tracing::warn!(from, to, "the shard count has changed: copying the WALs before the node starts");
    let resharding = Resharding::examine(logs, config, directory, peers).map_err(failed)?;
    let (prepare, commit) = STEPS[..steps].split_at(steps.min(STEPS.len() - 1));
    for step in prepare {
        if let Err(reason) = step(&resharding) {
            // Leftovers only waste space, and the next start removes any that are files.
            resharding.forget(&resharding.new_logs(), &resharding.next);
            let _ = disks::remove_all(&resharding.new_logs());
            return Err(failed(reason));
        }
    }
    if let Some(commit) = commit.first() {
        // On failure keep both the old and the new WALs, which are complete: `meta` may name either set.
        let unknown = |reason| {
            let reason =
                format!("{reason}. The switch may have happened anyway: start the node again, with either number");
            ReshardError { from, to, reason }
        };
        let old = directory.logs();
        commit(&resharding).map_err(unknown)?;
        // The resharding is committed: the node now has `to` shards instead of `from`.
        tracing::info!(from, to, era = resharding.next.era, "the node has another number of shards");
        resharding.forget(&old, &resharding.now);
        directory.remove_other_eras();
    }
    Ok(())
}

impl<'a> Resharding<'a> {
    /// Reads all WALs without changing anything.
    fn examine(
        logs: &'a dyn LogStore,
        config: &'a Config,
        directory: &'a DataDir,
        peers: &Peers,
    ) -> Result<Self, String> {
        let now = directory.snapshot();
        let from = now.logs.len();
        let waits = |shard: &usize| {
            peers.is_initial_member() && directory.is_founder(*shard) && peers.genesis(*shard).is_none()
        };
        if let Some(shard) = (0..from).find(waits) {
            return Err(format!(
                "the groups of shard {shard} have not begun, since node(s) {:?} have never connected: start all nodes \
                 with `shards = {from}` once",
                peers.missing(shard)
            ));
        }
        let old = OldLayout::new(config, from, &now.moved);
        let mut survey = Survey::new(&old);
        let mut ends = Vec::new();
        for (shard, ids) in now.logs.iter().enumerate() {
            let place = place(config, &directory.logs(), shard, ids.log);
            ends.push(read_log(logs, &directory.logs(), &place, from, &mut survey)?);
            let dir = checkpoint_dir(&directory.logs(), shard);
            survey.add_checkpoints(&mut SystemFiles::read_only(dir.clone())).map_err(at(&dir))?;
        }
        let new = survey.finish(now.roster.clone(), config.segment_mib * MIB)?;
        let next =
            MetaV8 { moved: new.moved.clone(), roster: new.roster.clone(), ..now.next_era(config.shards, &ends) };
        Ok(Self { config, directory, now, next, old, new, logs })
    }

    fn new_logs(&self) -> PathBuf {
        meta::era_dir(self.directory.path(), self.next.era)
    }

    fn place(&self, logs: &Path, shard: usize, log: u128) -> LogPlace {
        place(self.config, logs, shard, log)
    }

    fn forget(&self, logs: &Path, of: &MetaV8) {
        for (shard, ids) in of.logs.iter().enumerate() {
            self.logs.forget(&self.place(logs, shard, ids.log));
        }
    }

    fn begin(&self) -> Result<(), String> {
        let dir = self.new_logs();
        match disks::remove_all(&dir) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(at(&dir)(error)),
            _ => {}
        }
        private::directory().create(&dir).map_err(at(&dir))?;
        sealed::sync_dir(self.directory.path()).map_err(at(self.directory.path()))
    }

    fn write_logs(&self) -> Result<(), String> {
        let old = self.directory.logs();
        let new = self.new_logs();
        let mut logs = Vec::new();
        for (shard, ids) in self.next.logs.iter().enumerate() {
            let place = self.place(&new, shard, ids.log);
            disks::arrange(self.config, shard, &place.directory).map_err(|error| error.to_string())?;
            let disk = self.logs.open(&place, None).map_err(|error| error.to_string())?;
            logs.push(NewLog::create(disk, shard, ids.log, place.segment_bytes)?);
        }
        let mut copier = Copier::new(&self.new.shards, logs);
        for (shard, ids) in self.now.logs.iter().enumerate() {
            let place = self.place(&old, shard, ids.log);
            let dir = &place.directory;
            if !dir.try_exists().map_err(at(dir))? {
                continue;
            }
            let mut outcome = Ok(());
            let mut segments = self.logs.segments(&place).map_err(at(dir))?;
            recover(&mut *segments, expect(&place), &mut |place, _, header, body| {
                if outcome.is_ok() && !self.old.is_elsewhere(header.uid, shard) {
                    outcome = copier.take(place, header, body);
                }
            })
            .map_err(|error| error.to_string())?;
            outcome?;
            tracing::info!(shard, bytes = copier.bytes(), "copied the WAL of an old shard");
        }
        copier.finish()
    }

    /// Checkpoints are immutable, so on one file system hard links replace copies.
    fn link_checkpoints(&self) -> Result<(), String> {
        let old = self.directory.logs();
        let new = self.new_logs();
        let mut linker = Linker::new(&self.old, &self.new, self.config.shards);
        for old_shard in 0..self.now.logs.len() {
            let dir = checkpoint_dir(&old, old_shard);
            let links = linker.links(old_shard, &mut SystemFiles::read_only(dir.clone())).map_err(at(&dir))?;
            for Link { from, shard, to } in links {
                let to = checkpoint_dir(&new, shard).join(to);
                disks::link_or_copy(&dir.join(from), &to).map_err(at(&to))?;
            }
        }
        Ok(())
    }

    /// Marks the new WALs as opened, so that an empty one counts as lost, and syncs the directories.
    fn finish_era(&self) -> Result<(), String> {
        let new = self.new_logs();
        for shard in 0..self.config.shards {
            meta::mark_opened(&new, shard).map_err(at(&new))?;
            for dir in [checkpoint_dir(&new, shard), meta::log_dir(&new, shard)] {
                sealed::sync_dir(&dir).map_err(at(&dir))?;
            }
        }
        sealed::sync_dir(&new).map_err(at(&new))
    }

    /// Verifies the new WALs by recovering them as a starting node would.
    fn compare(&self) -> Result<(), String> {
        let new = self.new_logs();
        let mut recoverer = Recoverer::default();
        for (shard, ids) in self.next.logs.iter().enumerate() {
            let place = self.place(&new, shard, ids.log);
            let dir = &place.directory;
            let mut misplaced = false;
            let mut segments = self.logs.segments(&place).map_err(at(dir))?;
            let recovery = recover(&mut *segments, expect(&place), &mut |place, _, header, body| {
                if self.new.shards.get(&header.uid) != Some(&shard) {
                    misplaced = true;
                }
                recoverer.replay_unindexed(place, header, body);
            })
            .map_err(|error| error.to_string())?;
            if recovery.verdict != Verdict::Clean || recoverer.malformed.is_some() || misplaced {
                return Err(format!("{}: the new log is not what was written", dir.display()));
            }
        }
        for uid in self.new.shards.keys() {
            if recoverer.group(*uid).map(|group| group.digest(*uid)).as_ref() != self.new.digests.get(uid) {
                return Err(format!("a bug: group {uid:032x} is not the same in the new logs"));
            }
        }
        Ok(())
    }

    /// The commit point: switches the data directory to the new WALs.
    fn commit(&self) -> Result<(), String> {
        self.directory.begin_era(&self.next).map_err(|error| error.to_string())
    }
}

fn damaged(what: &str, shards: usize) -> String {
    format!(
        "{what}. Start the node with `shards = {shards}` first, and let it run until `synod wal verify` succeeds: it \
         repairs this WAL from the other nodes, or replaces it. If `synod status` reports lost entries, first run \
         `synod trim --before 1` for their group on this node, which deletes only the damaged records"
    )
}

/// The location and settings of an old or new WAL. It syncs whatever the config says: no other node has this copy.
fn place(config: &Config, logs: &Path, shard: usize, log: u128) -> LogPlace {
    let directory = meta::log_dir(logs, shard);
    let segment_bytes = config.segment_mib * MIB;
    LogPlace {
        log,
        shard,
        directory,
        segment_bytes,
        sync: SyncMode::Durable,
        lone_write: config.lone_write,
        io: config.io,
    }
}

fn checkpoint_dir(logs: &Path, shard: usize) -> PathBuf {
    meta::log_dir(logs, shard).join("checkpoints")
}

fn expect(place: &LogPlace) -> Expect {
    Expect::new(place.shard as u32, place.log, place.segment_bytes)
}

/// Reads the WAL of one of `shards` shards, and returns the sequence number of its last WAL frame.
fn read_log(
    store: &dyn LogStore,
    logs: &Path,
    place: &LogPlace,
    shards: usize,
    survey: &mut Survey<'_>,
) -> Result<u64, String> {
    let shard = place.shard;
    let dir = &place.directory;
    if let Some(reason) = meta::suspect_reason(logs, shard).map_err(at(dir))? {
        return Err(damaged(&format!("the log in {}: {reason}", dir.display()), shards));
    }
    let mut recovery = Recovery::empty();
    if dir.try_exists().map_err(at(dir))? {
        let visit = &mut |place, _, header: &RecordHeader, body: &_| survey.add_record(shard, place, header, body);
        let mut segments = store.segments(place).map_err(at(dir))?;
        let extent = SuperblockFile::new(logs, shard).extent(place.log, 0);
        recovery = recover(&mut *segments, expect(place).with(extent), visit).map_err(|error| match &error {
            RecoverError::Damaged { .. } => damaged(&error.to_string(), shards),
            _ => error.to_string(),
        })?;
    }
    if recovery.segments.is_empty() && meta::was_opened(logs, shard).map_err(at(dir))? {
        return Err(format!("the log in {} is lost: restore its files (is its disk mounted?)", dir.display()));
    }
    if survey.has_malformed_record() {
        return Err(format!(
            "{} holds records that this version cannot read: run the one that wrote them",
            dir.display()
        ));
    }
    if let Verdict::TornTail { file, offset } = &recovery.verdict {
        tracing::warn!(file, offset, "the WAL ends with a torn tail: skipping it");
    }
    Ok(recovery.durable_through)
}

#[cfg(test)]
mod tests;
