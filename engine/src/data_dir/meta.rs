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

mod formats;

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};
use rustix::fs::{FlockOperation, flock};

use synod_core::{ReplicaId, Slot};
use synod_transport::hello::ReplicaRule;

use super::superblock::SuperblockFile;
use crate::api::formats::Format;
use crate::api::outcome::GroupId;
use crate::api::roster::{Roster, RosterEntry};
use crate::api::shard_map::{self, ReplicaIds, ShardMap};
use crate::api::shard_table::MigratedTo;
use crate::config::Config;
use crate::data_dir::disks;
use crate::data_dir::error::{DataDirError, io_error};
use crate::data_dir::file_lock::{FileLock, LOCK_TIMEOUT};
use crate::data_dir::peers;
use crate::data_dir::sealed::{self, Broken};
use crate::random::random_u128;
use crate::state::catalog::InitialConfig;
pub(crate) use formats::FormatsInUse;

const MAGIC: [u8; 8] = *b"SYNODMET";
pub(crate) const FORMAT: u32 = 8;
/// The `meta` version that adds [`FormatsInUse`] to [`FORMAT`]. Only written once that list is not empty.
pub(crate) const FORMAT_MARKED: u32 = 9;
/// The `meta` version that adds the [`Roster`] to [`FORMAT_MARKED`]. Only written while the roster has entries.
const FORMAT_ROSTER: u32 = 10;
pub(super) const META: &str = "meta";
const LOCK: &str = "lock";
/// The space for a shard's superblock and for the spare copies of the small files.
const START_BYTES: u64 = 256 << 10;
const REPAIRED: &str = "repaired";
const ERA: &str = "era-";

/// How many WALs from before reshardings are remembered; the oldest are evicted first.
const PAST_LOGS_MAX: usize = 1 << 14;

/// The content of the `meta` file.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct MetaV8 {
    pub(crate) cluster: u128,
    pub(crate) node: u64,
    pub(crate) incarnation: u128,
    pub(crate) boot: u64,
    /// The number of static groups.
    pub(crate) groups: u64,
    /// The initial phase-2 quorum of the static groups; 0 means a majority.
    pub(crate) phase_2: u16,
    /// The node's replicas are witnesses.
    pub(crate) witness: bool,
    /// The number of reshardings so far. Only the WALs created by the last one are valid.
    pub(crate) era: u64,
    /// The WAL ids, indexed by shard.
    pub(crate) logs: Vec<LogIds>,
    /// The initial replica ids, one for each of the cluster's original shards.
    pub(crate) first: Vec<u128>,
    /// The replica ids assigned when a damaged WAL was replaced; later ones take precedence.
    pub(crate) renewed: Vec<Renewed>,
    /// The WALs from before reshardings, oldest first.
    pub(crate) past: Vec<PastLog>,
    /// The data directory replaces a lost one, so its replicas are not initial members.
    pub(crate) replacement: bool,
    /// The groups that have migrated between shards, and where they are now.
    pub(crate) moved: Vec<MigratedGroup>,
    /// The newer data formats in use. Serialized after the other fields, and only in [`FORMAT_MARKED`].
    #[rkyv(with = rkyv::with::Skip)]
    pub(crate) formats: FormatsInUse,
    /// Serialized last, and only in [`FORMAT_ROSTER`].
    #[rkyv(with = rkyv::with::Skip)]
    pub(crate) roster: Roster,
}

/// A group that has migrated to another shard, or back.
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(crate) struct MigratedGroup {
    pub(crate) group: GroupId,
    /// For a dynamic group: the slot of its create command, and its initial configuration.
    pub(crate) made: Option<(u64, InitialConfig)>,
    /// Counts this group's migrations, from 1. The WAL records the same number, unless it is an older copy.
    pub(crate) number: u64,
    /// Whether the shard's WAL was replaced by an empty one after the migration.
    pub(crate) renewed: bool,
    /// The group's current shard.
    pub(crate) shard: u32,
    /// The group's replica id.
    pub(crate) replica: u128,
}

impl MigratedGroup {
    /// The slot of the group's create command; 0 for a static group.
    pub(crate) fn made(&self) -> Slot {
        Slot(self.made.as_ref().map_or(0, |(slot, _)| *slot))
    }

    pub(crate) fn uid(&self, config: &Config) -> u128 {
        config.uid_of_group(self.group, self.made())
    }

    pub(crate) fn is_on(&self, shard: usize) -> bool {
        self.shard as usize == shard
    }
}

/// Applies a change to the list of migrated groups, which has one entry per group, and to the roster.
pub(crate) fn apply_migration_update(moved: &mut Vec<MigratedGroup>, roster: &mut Roster, update: MigrationUpdate) {
    match update {
        MigrationUpdate::Moved(new, entry) => {
            roster.advance(entry.map(|entry| ((new.group, new.made()), entry)));
            moved.retain(|old| old.group != new.group);
            moved.push(new);
        }
        MigrationUpdate::Gone { group, made } => {
            roster.forget((group, made));
            moved.retain(|old| (old.group, old.made()) != (group, made));
        }
        MigrationUpdate::Roster(entries) => roster.advance(entries.iter()),
    }
}

/// The (group uid, replica id) of each group that migrated to a shard. These override the shard's `ReplicaRule`s.
pub(crate) fn named_on(moved: &[MigratedGroup], config: &Config, shard: usize) -> impl Iterator<Item = (u128, u128)> {
    moved.iter().filter(move |moved| moved.is_on(shard)).map(|moved| (moved.uid(config), moved.replica))
}

/// The dynamic groups that migrated to `shard` from their default shard, each with the slot of its create command and
/// its initial configuration.
pub(crate) fn migrated_dynamic_groups(
    moved: &[MigratedGroup],
    shard_map: ShardMap,
    shard: usize,
) -> impl Iterator<Item = (&MigratedGroup, Slot, &InitialConfig)> {
    let migrated = moved.iter().filter(move |moved| moved.is_on(shard) && shard_map.shard(moved.group) != shard);
    migrated.filter_map(|moved| {
        let (slot, initial) = moved.made.as_ref()?;
        Some((moved, Slot(*slot), initial))
    })
}

/// A change to the list of migrated groups, or to the roster.
pub(crate) enum MigrationUpdate {
    /// The group has migrated to another shard. A placed group enters the roster in the same write.
    Moved(MigratedGroup, Option<RosterEntry>),
    /// Replicas of placed groups are about to be created or deleted.
    Roster(Roster),
    /// The group that was created in catalog slot `made` was dropped.
    Gone { group: GroupId, made: Slot },
}

/// The ids of a shard's WAL.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogIds {
    /// The id of the current WAL.
    pub(crate) log: u128,
    /// The id of the damaged WAL that is being quarantined, or 0.
    aside: u128,
}

impl LogIds {
    pub(crate) fn new(log: u128) -> Self {
        Self { log, aside: 0 }
    }
}

/// The replica id that all groups of a shard got when its damaged WAL was replaced.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Renewed {
    /// The node's shard count when the WAL was replaced.
    shards: u32,
    shard: u32,
    replica: u128,
}

/// A former WAL, whose records resharding has copied into new WALs.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PastLog {
    pub(crate) log: u128,
    /// The node's shard count while this WAL was in use.
    pub(crate) shards: u32,
    shard: u32,
    /// The sequence number of the last WAL frame, or 0.
    pub(crate) end: u64,
}

impl MetaV8 {
    /// A fixed, valid `meta`, for tests of the encoding.
    #[cfg(feature = "simulation")]
    pub(crate) fn specimen() -> Self {
        Self {
            cluster: 5,
            node: 2,
            incarnation: 9,
            boot: 3,
            groups: 4,
            phase_2: 2,
            witness: false,
            era: 1,
            logs: vec![LogIds::new(12)],
            first: vec![7, 8],
            renewed: vec![Renewed { shards: 2, shard: 1, replica: 11 }],
            past: vec![
                PastLog { log: 7, shards: 2, shard: 0, end: 40 },
                PastLog { log: 11, shards: 2, shard: 1, end: 3 },
            ],
            replacement: false,
            moved: vec![
                MigratedGroup { group: 4, made: None, number: 9, renewed: false, shard: 0, replica: 8 },
                MigratedGroup {
                    group: 6,
                    made: Some((3, InitialConfig::specimen())),
                    number: 1,
                    renewed: true,
                    shard: 0,
                    replica: 7,
                },
            ],
            formats: FormatsInUse::default(),
            roster: Roster::default(),
        }
    }

    /// The `meta` of a new data directory, with random ids.
    pub(crate) fn generate(
        cluster: u128,
        node: u64,
        (shards, first): (usize, usize),
        (groups, phase_2): (u64, u16),
        (witness, replacement): (bool, bool),
    ) -> Self {
        let first: Vec<u128> = (0..first).map(|_| random_replica_id(witness)).collect();
        let log =
            |shard: usize| LogIds::new(if shards == first.len() { first[shard] } else { random_replica_id(witness) });
        Self {
            cluster,
            node,
            incarnation: random_u128(),
            boot: 0,
            groups,
            phase_2,
            witness,
            era: 0,
            logs: (0..shards).map(log).collect(),
            first,
            renewed: Vec::new(),
            past: Vec::new(),
            replacement,
            moved: Vec::new(),
            formats: FormatsInUse::default(),
            roster: Roster::default(),
        }
    }

    /// The format version to write.
    pub(crate) fn file_format(&self) -> u32 {
        match (self.formats.is_empty(), self.roster.is_empty()) {
            (true, true) => FORMAT,
            (false, true) => FORMAT_MARKED,
            (_, false) => FORMAT_ROSTER,
        }
    }

    /// The rules that map groups to replica ids.
    fn all_rules(&self) -> Vec<ReplicaRule> {
        let shards = self.first.len() as u32;
        let first =
            (0..shards).zip(&self.first).map(|(shard, replica)| ReplicaRule { shards, shard, replica: *replica });
        let mut rules: Vec<ReplicaRule> = first.collect();
        for Renewed { shards, shard, replica } in &self.renewed {
            shard_map::add_rule(&mut rules, ReplicaRule { shards: *shards, shard: *shard, replica: *replica });
        }
        rules
    }

    /// The rules that give a shard's groups their replica ids, as sent in the handshake, given `shards` shards.
    pub(crate) fn rules_of(&self, shard: usize, shards: usize) -> Vec<ReplicaRule> {
        shard_map::rules_of_shard(&self.all_rules(), (shard, shards))
    }

    /// The replica id of a group that has never migrated. `home`, modulo the shard count, is its default shard.
    pub(crate) fn replica_at(&self, home: u64) -> u128 {
        shard_map::named(&self.all_rules(), home)
    }

    /// The `meta` after resharding to `shards`. `ends` has the last WAL frame's sequence number for each current WAL.
    /// The caller must set the migrated groups' new shards.
    pub(crate) fn next_era(&self, shards: usize, ends: &[u64]) -> Self {
        let of = self.logs.len() as u32;
        let now = (0..of).zip(&self.logs).zip(ends);
        let now = now.map(|((shard, ids), end)| PastLog { log: ids.log, shards: of, shard, end: *end });
        let mut past: Vec<PastLog> = self.past.iter().copied().chain(now).collect();
        past.drain(..past.len().saturating_sub(PAST_LOGS_MAX));
        let logs = (0..shards).map(|_| LogIds::new(random_replica_id(self.witness))).collect();
        Self { era: self.era + 1, logs, past, ..self.clone() }
    }

    /// Whether a shard's WAL replaced a quarantined one.
    pub(crate) fn is_renewed(&self, shard: usize) -> bool {
        self.renewed.iter().any(|renewed| renewed.replica == self.logs[shard].log)
    }

    /// Reinstates a quarantined WAL. Its groups get the replica id `renewed` if that is given, or else the ids that
    /// they had before the shard's WAL was first replaced.
    pub(crate) fn undo_renewal(&mut self, shard: usize, log: u128, renewed: Option<u128>) {
        self.logs[shard] = LogIds::new(log);
        let shards = self.logs.len() as u32;
        let shard = shard as u32;
        self.renewed.retain(|old| (old.shards, old.shard) != (shards, shard));
        self.renewed.extend(renewed.map(|replica| Renewed { shards, shard, replica }));
    }

    /// The static groups on a shard, sorted.
    pub(crate) fn groups_of(&self, config: &Config, shard: usize) -> Vec<GroupId> {
        groups_on(&self.moved, config.groups, (shard, self.logs.len()))
    }

    /// The groups that have migrated away from their default shard, each with its current shard.
    pub(crate) fn places(&self, config: &Config) -> Vec<(GroupId, MigratedTo)> {
        places(&self.moved, config)
    }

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
        (cluster, node, shards): (u128, Option<u64>, Option<usize>),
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

/// The groups that have migrated away from their default shard, each with its current shard.
pub(crate) fn places(moved: &[MigratedGroup], config: &Config) -> Vec<(GroupId, MigratedTo)> {
    let shard_map = config.shard_map();
    let is_known = |moved: &&MigratedGroup| moved.made.is_some() == (moved.group > shard_map.groups);
    let is_away = |moved: &&MigratedGroup| !moved.is_on(shard_map.shard(moved.group));
    let place =
        |moved: &MigratedGroup| (moved.group, MigratedTo { created_slot: moved.made(), shard: moved.shard as usize });
    moved.iter().filter(is_known).filter(is_away).map(place).collect()
}

/// The static groups on a shard, sorted, given `groups` static groups.
pub(crate) fn groups_on(moved: &[MigratedGroup], groups: u64, (shard, shards): (usize, usize)) -> Vec<GroupId> {
    let is_static = |moved: &&MigratedGroup| moved.made.is_none() && moved.group <= groups;
    let is_moved = |group: &GroupId| moved.iter().filter(is_static).any(|moved| moved.group == *group);
    let at_home = (1..=groups).filter(|group| group % shards as u64 == shard as u64 && !is_moved(group));
    let here = moved.iter().filter(is_static).filter(|moved| moved.is_on(shard));
    let mut on: Vec<GroupId> = at_home.chain(here.map(|moved| moved.group)).collect();
    on.sort_unstable();
    on
}

fn random_replica_id(witness: bool) -> u128 {
    ReplicaId(random_u128()).of_kind(witness).0
}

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

/// A data directory opened by this process.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    meta: Arc<Mutex<MetaV8>>,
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
    /// Locks the data directory and increments its boot count.
    pub(crate) fn open(
        path: &Path,
        cluster: u128,
        node: u64,
        (groups, phase_2, witness): (u64, u16, bool),
    ) -> Result<(Self, DataDirLock), DataDirError> {
        if !is_initialised(path)? {
            return Err(DataDirError::NotInitialised(path.to_owned()));
        }
        let lock_path = path.join(LOCK);
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(&lock_path);
        let lock = take_lock(path, lock.map_err(io_error(&lock_path))?)?;
        refuse_repaired(path)?;
        let mut meta = read_meta(path)?;
        meta.check_formats(path)?;
        meta.check_owner(path, (cluster, Some(node), None))?;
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
        // Earlier releases leave no blocks for a full disk.
        for shard in 0..meta.logs.len() {
            let has_blocks = sealed::temporary(path, META).metadata().is_ok_and(|spare| spare.len() > 0)
                && SuperblockFile::new(&logs, shard).path().exists();
            let is_full = || {
                rustix::fs::statvfs(path)
                    .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) < (shard as u64 + 1) * START_BYTES)
            };
            if !has_blocks && is_full() {
                let _ = synod_wal::disk::free_tails(&log_dir(&logs, shard), START_BYTES);
            }
        }
        write_meta(path, &meta)?;
        for name in [peers::PEERS, super::pins::PINS, super::cursors::CURSORS] {
            sealed::reserve(path, name);
        }
        // Finish any WAL replacement that a crash interrupted.
        for shard in 0..meta.logs.len() {
            if meta.logs[shard].aside != 0 {
                RENEWAL[1..].iter().try_for_each(|step| step(path, &mut meta, shard))?;
            }
        }
        let directory = Self { path: path.to_owned(), meta: Arc::new(Mutex::new(meta)) };
        directory.remove_other_eras();
        Ok((directory, lock))
    }

    /// Deletes the WALs of earlier or incomplete reshardings. They are never read, so a failure only wastes space.
    pub(crate) fn remove_other_eras(&self) {
        if let Err(error) = remove_other_eras(&self.path, self.meta().era) {
            tracing::warn!(%error, "cannot delete the WALs left over from resharding");
        }
    }

    pub(crate) fn marker(&self) -> FormatRecorder {
        FormatRecorder { path: self.path.clone(), meta: Arc::clone(&self.meta) }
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
        RENEWAL.iter().try_for_each(|step| step(&self.path, &mut meta, shard))?;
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

/// Whether a file was created by the file system or the platform, and so may appear in an empty directory.
pub(crate) fn is_of_volume(name: &OsStr) -> bool {
    let Some(name) = name.to_str() else { return false };
    // ext4; snapshots of NetApp, btrfs and ZFS; quotas; a projected Kubernetes volume; a network mount; macOS.
    let whole = ["lost+found", ".snapshot", ".snapshots", ".zfs", "quota.user", "quota.group", ".DS_Store"];
    whole.contains(&name) || ["aquota.", "..", ".nfs"].iter().any(|begin| name.starts_with(begin))
}

fn take_lock(path: &Path, file: File) -> Result<DataDirLock, DataDirError> {
    let file = FileLock::acquire(file, LOCK_TIMEOUT).map_err(|_| DataDirError::InUse(path.to_owned()))?;
    Ok(DataDirLock { _file: file, disks: Vec::new() })
}

/// Locks a stopped node's data directory and reads its `meta`, without changing anything. It may belong to any node of
/// the cluster, unless `node` is given; then the shard count must match too.
pub(crate) fn open_stopped(
    path: &Path,
    (cluster, node, shards): (u128, Option<u64>, usize),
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
    meta.check_owner(path, (cluster, node, node.map(|_| shards)))?;
    meta.check_groups(path, groups)?;
    if meta.logs.iter().any(|log| log.aside != 0) {
        return Err(DataDirError::HalfDone(path.to_owned()));
    }
    Ok((meta, lock))
}

/// Reads `meta` and whether a node is running, without changing anything or keeping the lock.
pub(crate) fn peek(path: &Path) -> Result<(MetaV8, bool), DataDirError> {
    let meta = read_meta(path)?;
    // A node that is starting right now retries until this lock is released.
    let is_held =
        File::open(path.join(LOCK)).is_ok_and(|lock| flock(&lock, FlockOperation::NonBlockingLockShared).is_err());
    Ok((meta, is_held))
}

pub(crate) fn is_initialised(path: &Path) -> Result<bool, DataDirError> {
    path.join(META).try_exists().map_err(io_error(path))
}

/// Retires a data directory after a repair. `text` says which data directory now has its groups.
pub(crate) fn mark_repaired(path: &Path, text: &str) -> Result<(), DataDirError> {
    sealed::create(path, REPAIRED, text.as_bytes()).map_err(io_error(&path.join(REPAIRED)))
}

fn refuse_repaired(path: &Path) -> Result<(), DataDirError> {
    let file = path.join(REPAIRED);
    match sealed::read(&file) {
        Ok(text) => Err(DataDirError::Repaired {
            path: path.to_owned(),
            text: String::from_utf8_lossy(&text).trim().to_owned(),
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(io_error(&file)(error)),
    }
}

type RenewalStep = fn(&Path, &mut MetaV8, usize) -> Result<(), DataDirError>;

/// The steps that replace a damaged WAL with an empty one. Each is idempotent, and durable before the next begins;
/// recovery after a crash resumes at the second. The first changes the shard's WAL id, so that the old WAL can never
/// vote again. The new WAL is created only after the last step, so it is never quarantined by mistake.
const RENEWAL: [RenewalStep; 4] = [
    |path, meta, shard| {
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
    },
    |path, meta, shard| {
        let logs = era_dir(path, meta.era);
        let log = log_dir(&logs, shard);
        let aside = aside_dir(path, shard, meta.logs[shard].aside);
        if log.is_symlink() || log.try_exists().map_err(io_error(&log))? {
            fs::rename(&log, &aside).map_err(io_error(&aside))?;
        }
        sealed::sync_dir(path).map_err(io_error(path))?;
        sealed::sync_dir(&logs).map_err(io_error(&logs))
    },
    |path, meta, shard| {
        let logs = era_dir(path, meta.era);
        for file in [opened_file(&logs, shard), suspect_file(&logs, shard)] {
            match fs::remove_file(&file) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_error(&file)(error)),
                _ => {}
            }
        }
        sealed::sync_dir(&logs).map_err(io_error(&logs))
    },
    |path, meta, shard| {
        let mut next = meta.clone();
        next.logs[shard].aside = 0;
        write_meta(path, &next)?;
        *meta = next;
        Ok(())
    },
];

/// Gives all migrated groups on a shard the replica id of the empty WAL that replaces its damaged one.
pub(crate) fn renew_migrated_groups(moved: &mut [MigratedGroup], shard: usize, replica: u128) {
    for moved in moved.iter_mut().filter(|moved| moved.is_on(shard)) {
        moved.replica = replica;
        moved.renewed = true;
    }
}

/// The directory of the WALs after `era` reshardings.
pub(crate) fn era_dir(path: &Path, era: u64) -> PathBuf {
    if era == 0 { path.to_owned() } else { path.join(format!("{ERA}{era}")) }
}

fn remove_other_eras(path: &Path, era: u64) -> Result<(), DataDirError> {
    let mut removed = false;
    for entry in fs::read_dir(path).map_err(io_error(path))? {
        let entry = entry.map_err(io_error(path))?;
        let name = entry.file_name();
        let Some(of) = name.to_str().and_then(era_of) else { continue };
        if of != era {
            let path = entry.path();
            disks::remove_all(&path).map_err(io_error(&path))?;
            removed = true;
        }
    }
    if removed { sealed::sync_dir(path).map_err(io_error(path)) } else { Ok(()) }
}

/// The era (number of reshardings) that a file in the data directory belongs to. Quarantined WALs belong to none.
pub(super) fn era_of(name: &str) -> Option<u64> {
    if let Some(era) = name.strip_prefix(ERA) {
        return era.parse().ok();
    }
    let rest = name.strip_prefix("shard-")?;
    let shard = [".opened", ".suspect", ".moving", super::superblock::SUFFIX]
        .into_iter()
        .find_map(|suffix| rest.strip_suffix(suffix))
        .unwrap_or(rest);
    shard.parse::<usize>().ok().map(|_| 0)
}

/// The directory of a shard's WAL; `path` is the result of [`era_dir`].
pub(crate) fn log_dir(path: &Path, shard: usize) -> PathBuf {
    path.join(format!("shard-{shard}"))
}

/// The path of a quarantined WAL within the data directory.
pub(crate) fn aside_dir(path: &Path, shard: usize, log: u128) -> PathBuf {
    path.join(format!("{}{:016x}", aside_prefix(shard), log as u64))
}

/// All quarantined WALs of a shard.
pub(crate) fn aside_dirs(path: &Path, shard: usize) -> io::Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&aside_prefix(shard)) && entry.path().is_dir() {
            dirs.push(entry.path());
        }
    }
    dirs.sort();
    Ok(dirs)
}

/// For a full disk: names a shard's quarantined WALs, and says when they may be deleted.
pub(crate) fn aside_advice(path: &Path, shard: usize) -> Vec<String> {
    let describe = |dir: PathBuf| {
        let files = fs::read_dir(&dir).into_iter().flatten().filter_map(|entry| entry.ok()?.metadata().ok());
        let mib = files.map(|file| file.len()).sum::<u64>() >> 20;
        let dir = dir.canonicalize().unwrap_or(dir);
        format!(
            "{} takes {mib} MiB: it is a WAL that was set aside, which only `synod repair` reads. Delete it if \
             `synod status` shows a leader for every group",
            dir.display()
        )
    };
    aside_dirs(path, shard).unwrap_or_default().into_iter().map(describe).collect()
}

fn aside_prefix(shard: usize) -> String {
    format!("shard-{shard}.damaged-")
}

fn opened_file(path: &Path, shard: usize) -> PathBuf {
    path.join(format!("shard-{shard}.opened"))
}

fn suspect_file(path: &Path, shard: usize) -> PathBuf {
    path.join(format!("shard-{shard}.suspect"))
}

/// Persists that a shard's WAL was opened: from now on, an empty WAL counts as lost.
pub(crate) fn mark_opened(path: &Path, shard: usize) -> io::Result<()> {
    let file = opened_file(path, shard);
    if !file.try_exists()? {
        File::create(&file)?.sync_all()?;
        sealed::sync_dir(path)?;
    }
    Ok(())
}

/// Whether a shard's WAL was ever opened.
pub(crate) fn was_opened(path: &Path, shard: usize) -> io::Result<bool> {
    opened_file(path, shard).try_exists()
}

/// Marks a shard's WAL as *suspect*: it must never vote again, for this reason.
pub(crate) fn mark_suspect(path: &Path, shard: usize, reason: &str) -> io::Result<()> {
    let mut file = File::create(suspect_file(path, shard))?;
    // The name alone is the mark, so a full disk costs only the reason.
    let _ = io::Write::write_all(&mut file, reason.as_bytes());
    file.sync_all()?;
    sealed::sync_dir(path)
}

/// The reason why a shard's WAL must never vote again, if it was marked so.
pub(crate) fn suspect_reason(path: &Path, shard: usize) -> io::Result<Option<String>> {
    match sealed::read(&suspect_file(path, shard)) {
        Ok(bytes) if bytes.is_empty() => Ok(Some("it has lost votes that a peer has seen".into())),
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn read_meta(path: &Path) -> Result<MetaV8, DataDirError> {
    let file = path.join(META);
    let bytes = sealed::read(&file).map_err(io_error(&file))?;
    decode_meta(&bytes).map_err(|broken| DataDirError::broken(file, broken))
}

/// The content of a `meta` file of version [`FORMAT_MARKED`].
#[derive(Archive, Serialize, Deserialize)]
struct MetaV9 {
    meta: MetaV8,
    formats: FormatsInUse,
}

/// The content of a `meta` file of version [`FORMAT_ROSTER`].
#[derive(Archive, Serialize, Deserialize)]
struct MetaV10 {
    marked: MetaV9,
    /// Each entry with its group's id and creation slot.
    roster: Vec<(GroupId, u64, RosterEntry)>,
}

pub(crate) fn decode_meta(bytes: &[u8]) -> Result<MetaV8, Broken> {
    let unseal = |format| Some(sealed::unseal(MAGIC, format, bytes)).filter(|of| !matches!(of, Err(Broken::Format)));
    let decoded = if let Some(archive) = unseal(FORMAT) {
        rkyv::from_bytes::<MetaV8, Failure>(&archive?)
    } else if let Some(archive) = unseal(FORMAT_MARKED) {
        rkyv::from_bytes(&archive?).map(|MetaV9 { meta, formats }| MetaV8 { formats, ..meta })
    } else {
        let archive = sealed::unseal(MAGIC, FORMAT_ROSTER, bytes)?;
        rkyv::from_bytes(&archive).map(|MetaV10 { marked: MetaV9 { mut meta, formats }, roster }| {
            meta.roster.advance(roster.into_iter().map(|(id, slot, entry)| ((id, Slot(slot)), entry)));
            MetaV8 { formats, ..meta }
        })
    };
    decoded.map_err(|_| Broken::Damaged)
}

pub(crate) fn encode_meta(meta: &MetaV8) -> Vec<u8> {
    let marked = || MetaV9 { meta: meta.clone(), formats: meta.formats.clone() };
    let archive = match meta.file_format() {
        FORMAT => rkyv::to_bytes::<Failure>(meta),
        FORMAT_MARKED => rkyv::to_bytes(&marked()),
        _ => {
            let roster = meta.roster.iter().map(|((id, slot), entry)| (id, slot.0, entry)).collect();
            rkyv::to_bytes(&MetaV10 { marked: marked(), roster })
        }
    };
    sealed::seal(MAGIC, meta.file_format(), &archive.expect("plain numbers always have an archive"))
}

pub(crate) fn write_meta(path: &Path, meta: &MetaV8) -> Result<(), DataDirError> {
    sealed::replace(path, META, &encode_meta(meta)).map_err(io_error(&path.join(META)))
}

#[cfg(test)]
mod tests;
