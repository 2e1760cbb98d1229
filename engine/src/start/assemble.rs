//! Builds a shard from its WAL: runs recovery on any segment source, then creates the groups and the WAL writer.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use synod_core::{Configuration, Slot};
use synod_wal::recover::{Expect, RecoverError, Recovery, SegmentSource, recover, salvage};
use synod_wal::writer::{Writer, WriterConfig};

use crate::api::groups::catalog_group;
use crate::api::limits::MIB;
use crate::api::machine::{MachineFactory, StateMachine};
use crate::api::outcome::{GroupId, NodeId};
use crate::api::roster::RosterEntry;
use crate::api::shard_map::ReplicaIds;
use crate::api::shard_table::ShardTable;
use crate::checkpoint::CheckpointInfo;
use crate::checkpoint::store::Store;
use crate::config::Config;
use crate::data_dir::meta::{MigratedGroup, migrated_dynamic_groups};
use crate::data_dir::peers::Genesis;
use crate::data_dir::seen::PeerWatermarks;
use crate::data_dir::superblock::Superblock;
use crate::shard::catalog::dynamic_groups::GroupFactory;
use crate::shard::catalog::openings::OldData;
use crate::shard::catch_up::checkpoints::CheckpointPolicy;
use crate::shard::catch_up::limit::RateLimit;
use crate::shard::group::checkpoints::GroupCheckpoints;
use crate::shard::group::{Group, GroupIds, GroupKind};
use crate::shard::storage::cache::MemoryLimits;
use crate::shard::storage::recovery::salvage::Salvager;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
use crate::shard::writes::admission::Admission;
use crate::shard::writes::sessions::Expiry;
use crate::shard::{Shard, ShardParts};
use crate::state::catalog::CatalogState;
use crate::state::large::SplitLimits;
use crate::state::placements::replica_in;

/// The identity and settings of the shard to build.
#[derive(Clone, Debug)]
pub(crate) struct ShardSpec {
    pub(crate) shard: usize,
    /// The WAL's id. A WAL with a different id is foreign.
    pub(crate) log: u128,
    /// The superblock that the shard last wrote, and the node's boot count, which includes this start.
    pub(crate) superblock: Superblock,
    pub(crate) boot: u64,
    /// The replica ids of the shard's groups.
    pub(crate) names: ReplicaIds,
    /// Maps each group to its shard.
    pub(crate) shard_table: Arc<ShardTable>,
    /// The static groups on this shard, sorted.
    pub(crate) groups: Vec<GroupId>,
    /// All groups of the node that have migrated between shards.
    pub(crate) moved: Vec<MigratedGroup>,
    pub(crate) segment_bytes: u64,
    /// The memory budget for Paxos values.
    pub(crate) memory: MemoryLimits,
    /// How large entries are split.
    pub(crate) split_limits: SplitLimits,
    /// Seeds the randomized timeouts.
    pub(crate) seed: u64,
    /// The initial members of each of the cluster's original shards, if known and if that shard has groups here.
    pub(crate) initial_members: Vec<(usize, Genesis)>,
    /// Whether the data directory is an initial member's, which learns the others only by its first contacts.
    pub(crate) is_initial_member: bool,
    /// Tracks the highest WAL sequence number seen from each peer.
    pub(crate) seen: Arc<PeerWatermarks>,
    /// Bytes of a checkpoint to request from a peer at a time.
    pub(crate) pull_bytes: u32,
}

impl ShardSpec {
    /// The migration record of a group on this shard, if it ever migrated.
    fn moved_here(&self, id: GroupId, kind: GroupKind) -> Option<&MigratedGroup> {
        let made = match kind {
            GroupKind::Static => Slot::ZERO,
            GroupKind::Dynamic(slot) => slot,
            GroupKind::Catalog | GroupKind::Vacant => return None,
        };
        self.moved.iter().find(|moved| (moved.group, moved.made()) == (id, made))
    }
}

/// Why the shard cannot be built, and the remedy.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AssembleError {
    /// Acknowledged entries may be lost, so this WAL must never vote again.
    #[error("{0}")]
    Damaged(String),
    /// The WAL is unusable, but shows no sign of damage.
    #[error("{0}")]
    Refused(String),
}

/// Finds a group's newest intact checkpoint, and restores the state machine from it if the state machine is empty or
/// too far behind to catch up from the log. Returns the checkpoint and the restored index, or 0.
fn restore(
    store: &mut Store,
    (id, uid): (GroupId, u128),
    machine: Option<&mut Box<dyn StateMachine>>,
    first_index: u64,
) -> Result<(Option<CheckpointInfo>, u64), AssembleError> {
    let Some(machine) = machine.filter(|machine| machine.takes_checkpoints()) else { return Ok((None, 0)) };
    let refused = |error: String| AssembleError::Refused(format!("the checkpoints of group {id}: {error}"));
    let newest = store.newest(uid).map_err(|error| refused(error.to_string()))?;
    let durable = machine.durable_index();
    let mut restored = 0;
    if let Some(kept) = &newest
        && durable < kept.index()
        && (durable == 0 || durable + 1 < first_index)
    {
        restored = store.restore(uid, kept.slot().0, &mut **machine).map_err(refused)?;
    }
    Ok((newest, restored))
}

/// Replays a shard's WAL. A damaged one is read again, past the damage, and returned with its salvager.
fn replay(
    config: &Config,
    place: &ShardSpec,
    source: &mut dyn SegmentSource,
    name: impl Fn(u128) -> String,
) -> Result<(Recoverer, Option<Salvager>, Recovery), AssembleError> {
    let expect = Expect::new(place.shard as u32, place.log, place.segment_bytes);
    let extent = place.superblock.extent(place.log, place.boot - 1);
    let expect = expect.with(extent);
    let mut recoverer = Recoverer::default();
    let recovered = recover(source, expect, &mut |place, sequence, header, body| {
        recoverer.record_in(sequence, place, header, body);
    });
    let damage = match recovered {
        Ok(recovery) => return Ok((recoverer, None, recovery)),
        Err(error @ RecoverError::Damaged { uid: Some(uid), .. }) => format!("{error} (a record of {})", name(uid)),
        Err(error @ RecoverError::Damaged { .. }) => error.to_string(),
        Err(error) => return Err(AssembleError::Refused(error.to_string())),
    };
    let mut salvager = Salvager::default();
    recoverer = Recoverer::default();
    let recovery = salvage(source, expect, &mut |found| salvager.take(found, &mut recoverer))
        .map_err(|error| AssembleError::Refused(error.to_string()))?;
    let migrated = migrated_dynamic_groups(&place.moved, config.shard_map(), place.shard);
    let groups = place.groups.iter().map(|id| (*id, Slot::ZERO)).chain(migrated.map(|(of, slot, _)| (of.group, slot)));
    salvager.check_votes(&recoverer, (config, place.shard), groups.collect(), &place.shard_table).map_err(|loss| {
        AssembleError::Damaged(format!("{damage}. {loss}, so this log must never be used for voting again"))
    })?;
    salvager.collect_strays(source, &recovery).map_err(|error| AssembleError::Refused(error.to_string()))?;
    let files: Vec<String> = salvager.segments().iter().map(|generation| source.name(*generation)).collect();
    tracing::error!(first = damage, ?files, "found damaged WAL records: no vote is lost, so they are being repaired");
    Ok((recoverer, Some(salvager), recovery))
}

/// The ids of this shard's catalogs' dynamic groups that have records in the WAL, including dropped groups.
fn hosted_ids(recoverer: &Recoverer, config: &Config, shard: usize) -> BTreeSet<GroupId> {
    let catalogs = config.shard_map().catalogs(shard).filter_map(|number| recoverer.group(config.catalog_uid(number)));
    let listed = catalogs.flat_map(|catalog| &catalog.listed);
    listed
        .filter(|(slot, id)| recoverer.group(config.uid_of_group(**id, **slot)).is_some())
        .map(|(_, id)| *id)
        .collect()
}

/// Recovers a shard's WAL and builds its groups. The recovered data may not be durable yet: sync it before the shard
/// starts.
///
/// # Errors
/// The reason why the node cannot vote with this WAL, and the remedy.
pub(crate) fn assemble(
    config: &Config,
    place: &ShardSpec,
    source: &mut dyn SegmentSource,
    store: &mut Store,
    machines: Option<&MachineFactory>,
) -> Result<(Shard, Recovery), AssembleError> {
    let shard_map = config.shard_map();
    let name = |uid: u128| {
        place
            .groups
            .iter()
            .find(|id| config.group_uid(**id) == uid)
            .map_or("an unknown group".into(), |id| format!("group {id}"))
    };
    let (mut recoverer, mut salvager, recovery) = replay(config, place, source, name)?;
    if let Some((record, uid)) = recoverer.malformed {
        return Err(AssembleError::Refused(format!(
            "{} holds a record of {} at offset {} that this version cannot read: run the version that wrote it, or \
             replace this node",
            source.name(record.generation),
            name(uid),
            record.offset
        )));
    }

    let peers: Vec<NodeId> = config.nodes().into_iter().filter(|node| *node != config.node).collect();
    // A witness runs no state machines.
    let factory = machines.filter(|_| !config.is_witness(config.node)).cloned();
    let maker = GroupFactory { replica_ids: place.names.clone(), machines: factory, peers: peers.len() };
    let mut groups = Vec::new();
    let mut damage = Vec::new();
    let oldest_generation = recovery.segments.first().map_or(0, |oldest| oldest.generation);
    let absent = recoverer.absent(config, &place.shard_table.roster());
    let hosted = hosted_ids(&recoverer, config, place.shard);
    let mut add = |recoverer: &mut Recoverer, names: GroupIds, kind: GroupKind, genesis: Option<Configuration>| {
        let GroupIds { id, uid, home } = names;
        let stay = recoverer.incarnation(uid);
        let is_absent = absent.contains(&uid);
        let moved = place.moved_here(id, kind);
        let number = moved.map_or(0, |moved| moved.number);
        // A later replica incarnation begins empty, on the shard that the earlier one had migrated to.
        let entry = moved.and_then(|moved| place.shard_table.roster_entry((id, moved.made())));
        let needs_copy = entry.map_or(stay == 0 && !is_absent, RosterEntry::has_migrated);
        let found = recoverer.group(uid).map_or(0, |group| group.migration);
        // If the WAL was replaced by an empty one, it has no record of the group's migration to this shard.
        let may_lack_it = moved.is_some_and(|moved| moved.renewed) && found == 0;
        if needs_copy && (found != number || is_absent) && !may_lack_it {
            return Err(AssembleError::Damaged(format!(
                "group {id} arrived from another shard in migration {number}, but the WAL holds migration {found}: the \
                 end of the WAL is damaged, or it is an older copy"
            )));
        }
        if is_absent {
            // The replica moved off this node, perhaps just before a crash. If it moves back, the shard starts a new
            // one.
            let has_data = |group: &RecoveredGroup| match kind {
                GroupKind::Static => group.apply.next_index > 1,
                // The groups of this shard's catalogs are handled below.
                _ => place.shard_table.away(id).is_some(),
            };
            if recoverer.group(uid).is_some_and(has_data) {
                maker.delete_data(id).map_err(AssembleError::Refused)?;
            }
            return Ok(CatalogState::default());
        }
        let (state, mut recovered) =
            recoverer.finish(id, uid).map_err(|error| AssembleError::Damaged(error.to_string()))?;
        if let Some(salvager) = &mut salvager {
            let wal = (oldest_generation, config.is_witness(config.node));
            damage.push((uid, salvager.finish(uid, &mut recovered, &mut recoverer.index, wal)));
        }
        let directory = recovered.apply.catalog.clone();
        let replica = maker.replica(replica_in(maker.replica_id(uid, home), stay), genesis, state);
        let is_new = recovered.apply.slot == Slot::ZERO && replica.log().last() == Slot::ZERO;
        let mut machine = match kind {
            // A crash may have interrupted the deletion of an earlier group's data.
            GroupKind::Dynamic(_) if is_new => maker.machine(id, OldData::Delete).map_err(AssembleError::Refused)?,
            GroupKind::Static | GroupKind::Dynamic(_) => {
                maker.machine(id, OldData::Keep).map_err(AssembleError::Refused)?
            }
            GroupKind::Catalog | GroupKind::Vacant => None,
        };
        let first_index = recovered.indexes.get(0).map_or(recovered.apply.next_index, |(_, index)| index);
        let (newest, restored) = restore(store, (id, uid), machine.as_mut(), first_index)?;
        let checkpoints = GroupCheckpoints::new(uid, machine.as_deref(), newest);
        let written = recovered.written();
        let counted = recovered.counted;
        let copied = recovered.copied;
        let anchors = recovered.anchors;
        let bases = recovered.bases;
        let log = (recovered.indexes, recovered.reclaimed_to);
        let group = Group::new(names, replica, recovered.apply, log, machine, checkpoints, restored);
        let mut group = Group { kind, migration: number, incarnation: stay, requests: recovered.requests, ..group };
        group.records.resume(written, counted);
        group.retention.resume(anchors, bases, copied);
        groups.push(group);
        Ok::<_, AssembleError>(directory)
    };
    for id in place.groups.iter().copied() {
        let names = GroupIds { id, uid: config.group_uid(id), home: shard_map.home(id) };
        add(&mut recoverer, names, GroupKind::Static, None)?;
    }
    for (moved, slot, birth) in migrated_dynamic_groups(&place.moved, shard_map, place.shard) {
        let id = moved.group;
        let names = GroupIds { id, uid: moved.uid(config), home: shard_map.home(id) };
        add(&mut recoverer, names, GroupKind::Dynamic(slot), birth.genesis())?;
    }
    let mut directories = HashMap::new();
    for number in shard_map.catalogs(place.shard) {
        let names = GroupIds { id: catalog_group(number), uid: config.catalog_uid(number), home: number };
        let directory = add(&mut recoverer, names, GroupKind::Catalog, None)?;
        for (slot, made) in directory.iter() {
            // The group may be on another shard, or an earlier group with the same id may not be deleted there yet.
            if place.shard_table.away(made.id).is_none() {
                let names = GroupIds { id: made.id, uid: config.uid_of_group(made.id, slot), home: number };
                add(&mut recoverer, names, GroupKind::Dynamic(slot), made.initial.genesis())?;
            }
        }
        directories.insert(number, directory);
    }
    for group in &mut groups {
        if let (GroupKind::Dynamic(slot), Some(directory)) = (group.kind, directories.get(&group.ids.home)) {
            group.dropping = directory.get(slot).is_some_and(|made| made.dropping);
        }
    }
    // A crash may have come between a replica's removal and the deletion of its state machine's data.
    let present: HashSet<GroupId> = groups.iter().map(|group| group.ids.id).collect();
    let is_removed = |id: &GroupId| !present.contains(id) && place.shard_table.away(*id).is_none();
    for group in hosted.into_iter().filter(is_removed) {
        if let Err(reason) = maker.delete_data(group) {
            tracing::warn!(group, reason, "a removed group's data may be left");
        }
    }
    // Any remaining records belong to dropped groups.
    recoverer.discard_unfinished();
    let known: HashSet<u128> = groups.iter().map(|group| group.ids.uid).collect();
    // Resharding links whole checkpoint files (packs), so other shards' groups can have checkpoints here.
    let elsewhere: HashSet<u128> = (1..=config.groups).map(|id| config.group_uid(id)).collect();
    let is_over = |uid| !known.contains(&uid) && (config.is_dynamic_uid(uid) || elsewhere.contains(&uid));
    store.remove_groups(is_over).map_err(|error| AssembleError::Refused(format!("the checkpoints: {error}")))?;
    let writer_config = WriterConfig {
        segment_bytes: place.segment_bytes,
        bytes_max: config.wal_mib_max * MIB,
        ..WriterConfig::new(place.shard as u32, place.log)
    };
    let mut shard = Shard::new(ShardParts {
        config: config.clone(),
        peers,
        seen: Arc::clone(&place.seen),
        clock_drift_percent: config.clock_drift_percent,
        groups,
        factory: maker,
        writer: Writer::new(writer_config, &recovery),
        index: recoverer.index,
        seed: place.seed,
        memory: place.memory,
        split_limits: place.split_limits,
        retain_bytes: config.retain_mib * MIB,
        index_bytes_max: config.index_mib << 20,
        expiry: Expiry::new(config),
        admission: Admission::new(config.queue_ms_max * 1_000_000, config.batch_entries_max),
        checkpoints: CheckpointPolicy::new(config, place.pull_bytes),
        catch_up_limit: (config.learn_mib_per_second > 0).then(|| RateLimit::new(config.learn_mib_per_second * MIB)),
        shard: place.shard,
        shard_table: Arc::clone(&place.shard_table),
        migrated: &place.moved,
    });
    shard.restore_superblock(&place.superblock, place.log, place.boot);
    shard.set_checkpoint_damage(store.take_startup_damage());
    if let Some(generation) = salvager.as_ref().and_then(|salvager| salvager.segments().last()) {
        shard.begin_repairs(*generation, damage);
    }
    if !place.is_initial_member {
        shard.learn_initial_members();
    }
    for (first_shard, genesis) in &place.initial_members {
        shard.set_initial_members(*first_shard, genesis);
    }
    Ok((shard, recovery))
}
