//! Reads a stopped node's data directory for a repair, without changing it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use synod_core::{Ballot, Configuration, ReplicaId, Slot, Value};
use synod_wal::disk::FileSource;
use synod_wal::index::Index;
use synod_wal::ops::RecordPlace;
use synod_wal::record::{RECORD_HEADER_BYTES, RecordHeader};
use synod_wal::recover::{Expect, RecoverError, Verdict, recover};
use synod_wal::segment_name;

use super::RepairError;
use super::plan::ReplicaState;
use super::prefix::Prefix;
use crate::api::groups::{catalog_group, catalog_number, name_of};
use crate::api::limits::MIB;
use crate::api::outcome::{GroupId, NodeId};
use crate::checkpoint::files::SystemFiles;
use crate::checkpoint::store::Store;
use crate::codec::persist::{Summary, base_of};
use crate::codec::wire::{kind, record_slot, value_with};
use crate::config::Config;
use crate::data_dir::disks;
use crate::data_dir::meta::{self, DataDirLock, MetaV8};
use crate::data_dir::peers::{Owner, Peers};
use crate::data_dir::superblock::SuperblockFile;
use crate::shard::storage::recovery::Recoverer;
use crate::state::apply::ApplyState;
use crate::state::catalog::{CatalogState, InitialConfig, ListedGroup};
use crate::state::payload::{Payload, PayloadLocation};
use crate::state::placements::replica_in;
use crate::state::requests::table::RequestTable;

/// The data directory of a stopped node, locked for as long as this value lives.
pub(crate) struct Survivor {
    pub(crate) path: PathBuf,
    pub(crate) meta: MetaV8,
    pub(crate) shards: Vec<ShardLog>,
    _lock: DataDirLock,
}

/// The content of a shard's WAL.
pub(crate) struct ShardLog {
    pub(crate) dir: PathBuf,
    /// The WAL has no segments.
    is_empty: bool,
    /// The WAL had groups, and its files are gone.
    pub(crate) is_lost: bool,
    /// Why the WAL's votes may be incomplete, if they may be.
    pub(crate) damage: Option<String>,
    /// Where a torn tail was cut off, if there was one.
    pub(crate) torn: Option<String>,
    pub(crate) index: Index,
    /// Keyed by the group's uid.
    pub(crate) groups: BTreeMap<u128, FoundGroup>,
    /// The initial members of each of the cluster's original shards, if known.
    founders: Vec<Configuration>,
}

/// A group of the old cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SourceGroup {
    /// The id of the group or catalog.
    pub(crate) id: GroupId,
    /// For a dynamic group: the slot of its create command, and its initial configuration.
    pub(crate) made: Option<(Slot, InitialConfig)>,
    /// The group is being dropped.
    pub(crate) ending: bool,
}

impl SourceGroup {
    pub(crate) fn of(id: GroupId) -> Self {
        Self { id, made: None, ending: false }
    }

    fn made(slot: Slot, made: &ListedGroup) -> Self {
        Self { id: made.id, made: Some((slot, made.initial.clone())), ending: made.dropping }
    }

    /// The dynamic groups in a catalog.
    pub(crate) fn all_of(directory: &CatalogState) -> impl Iterator<Item = Self> {
        directory.iter().map(|(slot, made)| Self::made(slot, made))
    }

    /// The group's uid in the cluster of `config`.
    pub(crate) fn uid(&self, config: &Config) -> u128 {
        config.uid_of_group(self.id, self.made.as_ref().map_or(Slot::ZERO, |(slot, _)| *slot))
    }

    pub(crate) fn home(&self, config: &Config) -> u64 {
        config.shard_map().home(self.id)
    }

    /// The group's initial configuration; one without voters if it is unknown.
    fn genesis(&self, founders: &Configuration, phase_2: u16) -> Configuration {
        match &self.made {
            Some((_, birth)) => birth.genesis().unwrap_or_else(|| birth.sized(founders.clone())),
            None if catalog_number(self.id).is_some() => founders.clone(),
            None => founders.clone().with_phase_2(phase_2).unwrap_or_else(|| founders.clone()),
        }
    }
}

/// A group's state in a shard's WAL.
pub(crate) struct FoundGroup {
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
    /// The replica incarnation that the WAL holds.
    pub(crate) stay: u64,
    pub(crate) evidence: ReplicaState<Payload>,
    /// The apply state after the trimmed slots; for a migrated group, after the slots that migrated with it.
    pub(crate) base: ApplyState,
    /// The slots up to `base` that are still readable.
    pub(crate) prefix: Prefix,
    /// Whether the replica lacks slots after the start of its log.
    pub(crate) has_holes: bool,
    /// The apply state after the chosen slots.
    pub(crate) apply: ApplyState,
    pub(crate) requests: RequestTable,
}

/// An intact checkpoint.
pub(crate) struct FoundCheckpoint {
    pub(crate) node: NodeId,
    /// The directory of the WAL that it belongs to.
    pub(crate) log_dir: PathBuf,
    pub(crate) state: ApplyState,
}

impl Survivor {
    /// Locks the data directory at `path` and reads all its WALs. It must belong to `node` if that is given, or else to
    /// any node of the cluster. With `damaged_too`, uses the intact part of a damaged or suspect WAL.
    pub(crate) fn read(
        config: &Config,
        path: &Path,
        node: Option<NodeId>,
        damaged_too: bool,
    ) -> Result<Self, RepairError> {
        let cluster = config.cluster_id().expect("validated");
        let (meta, lock) = meta::open_stopped(path, cluster, node, config.shards, config.groups)?;
        if meta.witness {
            return Err(RepairError::Refused(format!(
                "{} is a witness's, which stores no entries: leave it out, and repair from other nodes' data \
                 directories",
                path.display()
            )));
        }
        let config = &Config { first_shards: Some(meta.first.len()), shards: meta.logs.len(), ..config.clone() };
        let peers = open_peers(path, &meta)?;
        let mut shards = Vec::new();
        for shard in 0..config.shards {
            shards.push(ShardLog::read(config, path, &meta, shard, &peers)?);
        }
        if let Some(lost) = shards.iter().find(|log| log.is_lost)
            && shards.iter().all(|log| log.is_empty)
        {
            return Err(RepairError::Refused(format!(
                "the log in {} is lost: there is nothing to repair from. Restore its files (is its disk mounted?)",
                lost.dir.display()
            )));
        }
        if !damaged_too && let Some(damage) = shards.iter().find_map(|log| log.damage.clone()) {
            return Err(RepairError::Damaged(damage));
        }
        Ok(Self { path: path.to_owned(), meta, shards, _lock: lock })
    }

    /// The WAL that holds a group.
    pub(crate) fn log_of(&self, uid: u128) -> &ShardLog {
        self.shards.iter().find(|log| log.groups.contains_key(&uid)).expect("each group is in one of them")
    }

    pub(crate) fn group(&self, uid: u128) -> &FoundGroup {
        self.log_of(uid).group(uid)
    }

    /// Adds an empty entry for a group that only other surviving nodes know.
    pub(crate) fn meet(&mut self, config: &Config, subject: &SourceGroup) {
        let uid = subject.uid(config);
        let home = subject.home(config);
        if self.shards.iter().all(|log| !log.groups.contains_key(&uid)) {
            let shard = &mut self.shards[(home % self.meta.logs.len() as u64) as usize];
            let genesis = subject.genesis(&shard.founders[(home % self.meta.first.len() as u64) as usize], 0);
            let replica = ReplicaId(self.meta.replica_at(home));
            let mut empty = FoundGroup::empty(subject.id, uid, replica, genesis);
            empty.evidence.sound = shard.damage.is_none();
            shard.groups.insert(uid, empty);
        }
    }
}

impl ShardLog {
    fn read(config: &Config, path: &Path, meta: &MetaV8, shard: usize, peers: &Peers) -> Result<Self, RepairError> {
        let logs = &meta::era_dir(path, meta.era);
        let dir = meta::log_dir(logs, shard);
        let at = |error: io::Error| RepairError::Io { path: dir.clone(), error };
        let suspect =
            meta::suspect_reason(logs, shard).map_err(at)?.map(|reason| format!("{}: {reason}", dir.display()));
        let mut log = Self::read_at(config, &dir, meta.logs[shard].log, meta, shard, peers, suspect)?;
        if let Err(error) = disks::check_mounts(&dir) {
            log.damage = Some(error.to_string());
        }
        if log.is_empty && !log.groups.is_empty() && meta::was_opened(logs, shard).map_err(at)? {
            log.is_lost = true;
            log.damage = Some(format!(
                "the log in {} is lost, with the groups that only it had: restore its files if you can (is its disk \
                 mounted?)",
                dir.display()
            ));
        }
        if log.damage.is_some() {
            for group in log.groups.values_mut() {
                group.evidence.sound = false;
            }
        }
        Ok(log)
    }

    /// Reads the WAL with this id in `dir`, up to any damage. `damage` describes damage that is already known.
    pub(super) fn read_at(
        config: &Config,
        dir: &Path,
        log: u128,
        meta: &MetaV8,
        shard: usize,
        peers: &Peers,
        damage: Option<String>,
    ) -> Result<Self, RepairError> {
        let extent = SuperblockFile::new(dir.parent().unwrap_or(dir), shard).extent(log, meta.boot);
        let expect = Expect::new(shard as u32, log, config.segment_mib * MIB).with(extent);
        let mut replay = Replay::read(dir, expect, damage)?;
        let founders = |first: usize| {
            let mut founders = peers.genesis(first).unwrap_or_default();
            founders.sort_unstable();
            let voters = founders.into_iter().map(|(node, replica)| (node, ReplicaId(replica)));
            Configuration::genesis(voters)
        };
        let founders: Vec<Configuration> = (0..meta.first.len()).map(founders).collect();
        let mut groups = BTreeMap::new();
        let absent = replay.recoverer.absent(&Config { node: meta.node, ..config.clone() }, &meta.roster);
        let mut left = subjects(config, meta, shard);
        while let Some(subject) = left.pop_front() {
            let id = subject.id;
            let uid = subject.uid(config);
            let home = subject.home(config);
            if absent.contains(&uid) {
                groups.insert(uid, FoundGroup::empty(id, uid, ReplicaId(0), Configuration::default()));
                continue;
            }
            let noted = |uid: u128| meta.moved.iter().find(|moved| moved.uid(config) == uid);
            let replica = noted(uid).map_or_else(|| meta.replica_at(home), |moved| moved.replica);
            let genesis = || subject.genesis(&founders[(home % meta.first.len() as u64) as usize], meta.phase_2);
            let group = replay.take_group(dir, id, uid, replica, genesis);
            let made = SourceGroup::all_of(&group.apply.catalog);
            left.extend(made.filter(|made| noted(made.uid(config)).is_none_or(|moved| moved.is_on(shard))));
            groups.insert(uid, group);
        }
        let Replay { recoverer, is_empty, damage, torn, .. } = replay;
        Ok(Self {
            dir: dir.to_owned(),
            is_empty,
            is_lost: false,
            damage,
            torn,
            index: recoverer.index,
            groups,
            founders,
        })
    }

    pub(crate) fn group(&self, uid: u128) -> &FoundGroup {
        &self.groups[&uid]
    }
}

/// A WAL's records up to any damage, replayed.
#[derive(Default)]
struct Replay {
    recoverer: Recoverer,
    /// The apply state in the summary that each group's recovery resumes from.
    bases: HashMap<u128, ApplyState>,
    /// The initial apply states of group logs that start with records copied by compaction.
    begins: HashMap<(u128, Slot), ApplyState>,
    /// The uids of the groups that have migrated here, and whose summary is still to come.
    arriving: HashSet<u128>,
    is_empty: bool,
    damage: Option<String>,
    torn: Option<String>,
}

impl Replay {
    /// Replays the WAL in `dir`. `damage` describes damage that is already known.
    fn read(dir: &Path, expect: Expect, damage: Option<String>) -> Result<Self, RepairError> {
        let mut replay = Self { is_empty: true, damage, ..Self::default() };
        if !dir.try_exists().map_err(|error| RepairError::Io { path: dir.to_owned(), error })? {
            return Ok(replay);
        }
        let recovered = recover(&mut FileSource::new(dir), expect, &mut |place, _, header, body| {
            replay.record(place, header, body);
        });
        match recovered {
            Ok(recovery) => {
                if !recovery.segments.is_empty() {
                    replay.is_empty = false;
                }
                if let Verdict::TornTail { file, offset } = recovery.verdict {
                    replay.torn = Some(format!("{file} ends with a torn tail at byte {offset}, which is left out"));
                }
            }
            Err(error @ RecoverError::Damaged { .. }) => {
                replay.is_empty = false;
                replay.damage = Some(error.to_string());
            }
            Err(error) => return Err(RepairError::Refused(error.to_string())),
        }
        if replay.recoverer.malformed.is_some() {
            return Err(RepairError::Refused(format!(
                "{} holds records that this version cannot read: run the version that wrote them",
                dir.display()
            )));
        }
        Ok(replay)
    }

    fn record(&mut self, place: RecordPlace, header: &RecordHeader, body: &[u8]) {
        self.is_empty = false;
        self.recoverer.record(place, header, body);
        // Keep the last summary that recovery resumed from; a repeated one is identical. A migrated group's
        // summary is newer than its first values.
        if header.kind == kind::ARRIVAL {
            self.bases.remove(&header.uid);
            self.arriving.insert(header.uid);
        } else if header.kind == kind::SUMMARY
            && let Some(summary) = Summary::decode(header, body)
            && (self.arriving.remove(&header.uid) || self.recoverer.reclaimed_to(header.uid) == summary.apply.slot)
        {
            self.bases.insert(header.uid, summary.apply);
        } else if header.kind == kind::BASE
            && let Some((state, true)) = base_of(header, body)
        {
            self.begins.insert((header.uid, state.slot), state);
        }
    }

    /// Takes a group's state, up to its first missing slot. Such a slot counts as damage to the WAL in `dir`.
    fn take_group(
        &mut self,
        dir: &Path,
        id: GroupId,
        uid: u128,
        replica: u128,
        genesis: impl FnOnce() -> Configuration,
    ) -> FoundGroup {
        let (recovered, found, hole) = self.recoverer.finish_up_to_hole(uid);
        if let Some(slot) = hole {
            self.damage.get_or_insert(format!("{}: slot {slot} of {} is missing", dir.display(), name_of(id)));
        }
        let told = found.recorded_chosen().max(recovered.chosen);
        let evidence = ReplicaState {
            replica: replica_in(ReplicaId(replica), found.incarnation),
            sound: true,
            promised: recovered.promised,
            configuration: recovered.configuration.unwrap_or_else(genesis),
            gone: found.reclaimed_to,
            chosen: recovered.chosen,
            told,
            accepted: recovered.entries,
        };
        let base = self.bases.remove(&uid).unwrap_or_default();
        let base = if found.reclaimed_to < base.slot {
            self.begins.remove(&(uid, found.reclaimed_to)).unwrap_or(base)
        } else {
            base
        };
        let came = found.indexes.iter_from(0).take_while(|(slot, _)| *slot <= base.slot);
        let readable = came.map(|(slot, index)| (slot, found.indexes.slots(slot), index)).collect();
        FoundGroup {
            id,
            uid,
            stay: found.incarnation,
            evidence,
            base,
            prefix: Prefix { readable, ..Prefix::default() },
            has_holes: !found.holes.is_empty(),
            apply: found.apply,
            requests: found.requests,
        }
    }
}

/// Opens the `peers` file of the data directory at `path`.
pub(crate) fn open_peers(path: &Path, meta: &MetaV8) -> Result<Peers, RepairError> {
    let owner = Owner {
        node: meta.node,
        incarnation: meta.incarnation,
        founders: if meta.replacement { None } else { Some(meta.first.clone()) },
        shards: meta.first.len(),
    };
    Ok(Peers::open(path, owner)?)
}

/// The groups in a shard's WAL, except those listed in its catalogs.
fn subjects(config: &Config, meta: &MetaV8, shard: usize) -> VecDeque<SourceGroup> {
    let shard_map = config.shard_map();
    let directories = shard_map.catalogs(shard).map(|number| SourceGroup::of(catalog_group(number)));
    let configured = meta.groups_of(config, shard).into_iter().map(SourceGroup::of);
    let guests = meta::migrated_dynamic_groups(&meta.moved, shard_map, shard)
        .map(|(moved, slot, birth)| SourceGroup { made: Some((slot, birth.clone())), ..SourceGroup::of(moved.group) });
    directories.chain(configured).chain(guests).collect()
}

impl FoundGroup {
    /// A group of which this node has no data.
    fn empty(id: GroupId, uid: u128, replica: ReplicaId, genesis: Configuration) -> Self {
        let evidence = ReplicaState {
            replica,
            sound: true,
            promised: Ballot::ZERO,
            configuration: genesis,
            gone: Slot::ZERO,
            chosen: Slot::ZERO,
            told: Slot::ZERO,
            accepted: Vec::new(),
        };
        let base = ApplyState::default();
        let apply = ApplyState::default();
        let requests = RequestTable::default();
        Self { id, uid, stay: 0, evidence, base, prefix: Prefix::default(), has_holes: false, apply, requests }
    }

    /// The first index in the log.
    pub(super) fn first_index(&self) -> u64 {
        self.prefix.readable.first().map_or(self.base.next_index, |(_, _, index)| *index)
    }
}

/// The value in a record of `slot`.
pub(super) fn value_in(header: &RecordHeader, body: &[u8], slot: Slot) -> Result<Value<Payload>, RepairError> {
    let holds_value = matches!(header.kind, kind::ACCEPT | kind::LEARNED | kind::KEPT) && record_slot(header) == slot;
    let value = value_with(header, body, PayloadLocation::Owned(body.to_vec().into()));
    match value {
        Ok(value) if holds_value => Ok(value),
        _ => Err(RepairError::Refused(format!(
            "the record of slot {slot} with the uid {:032x} is malformed",
            header.uid
        ))),
    }
}

/// The checkpoint store beside the WAL in `log`.
pub(super) fn look_at_checkpoints(log: &Path, cluster: u128) -> Result<Store, RepairError> {
    let path = log.join("checkpoints");
    let files = SystemFiles::read_only(path.clone());
    Store::read_only(Box::new(files), cluster).map_err(|error| RepairError::Io { path, error })
}

/// Reads WAL records by location.
pub(crate) struct RecordReader {
    dir: PathBuf,
    open: Option<(u64, File)>,
}

impl RecordReader {
    pub(crate) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), open: None }
    }

    /// Reads and verifies a record, and returns its header and body.
    pub(crate) fn read(&mut self, place: RecordPlace) -> Result<(RecordHeader, Vec<u8>), RepairError> {
        let path = self.dir.join(segment_name(place.generation));
        let failed = |error: io::Error| RepairError::Io { path: path.clone(), error };
        if self.open.as_ref().is_none_or(|(open, _)| *open != place.generation) {
            self.open = Some((place.generation, File::open(&path).map_err(failed)?));
        }
        let (_, file) = self.open.as_ref().expect("opened above");
        let mut bytes = vec![0; place.bytes as usize];
        file.read_exact_at(&mut bytes, place.offset).map_err(failed)?;
        let header = RecordHeader::decode(&bytes).map_err(|error| failed(io::Error::other(error)))?;
        let mut body = bytes.split_off(RECORD_HEADER_BYTES);
        body.truncate(header.body_len as usize);
        header.check_body(&body).map_err(|error| failed(io::Error::other(error)))?;
        Ok((header, body))
    }
}
