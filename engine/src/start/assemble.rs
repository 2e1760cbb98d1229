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
use crate::api::shard_map::ReplicaIds;
use crate::api::shard_table::ShardTable;
use crate::checkpoint::store::Store;
use crate::config::Config;
use crate::data_dir::machines::MachinesFile;
use crate::data_dir::meta::{MigratedGroup, migrated_dynamic_groups};
use crate::data_dir::peers::Genesis;
use crate::data_dir::seen::PeerWatermarks;
use crate::data_dir::superblock::Superblock;
use crate::shard::catalog::dynamic_groups::GroupFactory;
use crate::shard::catalog::machines::{Machines, Opener};
use crate::shard::catch_up::checkpoints::CheckpointPolicy;
use crate::shard::catch_up::limit::RateLimit;
use crate::shard::group::checkpoints::Restored;
use crate::shard::group::{Group, GroupIds, GroupKind};
use crate::shard::storage::recovery::salvage::Salvager;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
use crate::shard::storage::repair::damage::GroupDamage;
use crate::shard::storage::wal::cache::MemoryLimits;
use crate::shard::writes::admission::Admission;
use crate::shard::writes::sessions::Expiry;
use crate::shard::{Shard, ShardParts};
use crate::state::backup::Phase;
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
    /// The groups whose state machines have run on the node.
    pub(crate) machines_file: Arc<MachinesFile>,
    /// Bytes of a checkpoint to request from a peer at a time.
    pub(crate) pull_bytes: u32,
}

impl ShardSpec {
    /// The name of a group in messages. Only the shard's static groups are known by their uids.
    fn group_name(&self, config: &Config, uid: u128) -> String {
        match self.groups.iter().find(|id| config.group_uid(**id) == uid) {
            Some(id) => format!("group {id}"),
            None => "an unknown group".into(),
        }
    }

    fn writer_config(&self, config: &Config) -> WriterConfig {
        WriterConfig {
            segment_bytes: self.segment_bytes,
            bytes_max: config.wal_mib_max * MIB,
            ..WriterConfig::new(self.shard as u32, self.log)
        }
    }

    /// Tells the shard the initial members, as far as the data directory knows them.
    fn pass_initial_members(&self, shard: &mut Shard) {
        if !self.is_initial_member {
            shard.learn_initial_members();
        }
        for (first_shard, genesis) in &self.initial_members {
            shard.set_initial_members(*first_shard, genesis);
        }
    }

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
/// too far behind to catch up from the log.
fn restore(
    store: &mut Store,
    id: GroupId,
    uid: u128,
    machine: Option<&mut Box<dyn StateMachine>>,
    first_index: u64,
) -> Result<Restored, AssembleError> {
    let Some(machine) = machine.filter(|machine| machine.takes_checkpoints()) else { return Ok(Restored::default()) };
    let refused = |error: String| AssembleError::Refused(format!("the checkpoints of group {id}: {error}"));
    let newest = store.newest(uid).map_err(|error| refused(error.to_string()))?;
    let durable = machine.durable_index();
    let mut restored = 0;
    if let Some(kept) = &newest
        && durable < kept.index()
        && (durable == 0 || durable + 1 < first_index)
    {
        match store.restore(uid, kept.slot().0, &mut **machine) {
            Ok(index) => restored = index,
            // An upload is a user's file. The group waits without its state, and can be dropped.
            Err(reason) if kept.state.backup().phase() == Phase::Loading => {
                tracing::error!(group = id, reason, "the state machine rejects the uploaded state");
            }
            Err(reason) => return Err(refused(reason)),
        }
    }
    Ok(Restored { newest, index: restored })
}

/// The result of replaying a WAL.
struct Replayed {
    recoverer: Recoverer,
    /// Present if the WAL is damaged.
    salvager: Option<Salvager>,
    recovery: Recovery,
}

/// Replays a shard's WAL. A damaged one is read again, past the damage, and returned with its salvager.
fn replay(
    config: &Config,
    spec: &ShardSpec,
    source: &mut dyn SegmentSource,
    name: impl Fn(u128) -> String,
) -> Result<Replayed, AssembleError> {
    let expect = Expect::new(spec.shard as u32, spec.log, spec.segment_bytes);
    let extent = spec.superblock.extent(spec.log, spec.boot - 1);
    let expect = expect.with(extent);
    let mut recoverer = Recoverer::default();
    let recovered = recover(source, expect, &mut |location, sequence, header, body| {
        recoverer.record_in(sequence, location, header, body);
    });
    let damage = match recovered {
        Ok(recovery) => return Ok(Replayed { recoverer, salvager: None, recovery }),
        Err(error @ RecoverError::Damaged { uid: Some(uid), .. }) => format!("{error} (a record of {})", name(uid)),
        Err(error @ RecoverError::Damaged { .. }) => error.to_string(),
        Err(error) => return Err(AssembleError::Refused(error.to_string())),
    };
    let mut salvager = Salvager::default();
    recoverer = Recoverer::default();
    let recovery = salvage(source, expect, &mut |found| salvager.on_finding(found, &mut recoverer))
        .map_err(|error| AssembleError::Refused(error.to_string()))?;
    let migrated = migrated_dynamic_groups(&spec.moved, config.shard_map(), spec.shard);
    let groups =
        spec.groups.iter().map(|id| (*id, Slot::ZERO)).chain(migrated.map(|(moved, slot, _)| (moved.group, slot)));
    salvager.check_votes(&recoverer, config, spec.shard, groups.collect(), &spec.shard_table).map_err(|loss| {
        AssembleError::Damaged(format!("{damage}. {loss}, so this log must never be used for voting again"))
    })?;
    salvager.scan_gaps_for_records(source, &recovery).map_err(|error| AssembleError::Refused(error.to_string()))?;
    let files: Vec<String> = salvager.segments().iter().map(|generation| source.name(*generation)).collect();
    tracing::error!(first = damage, ?files, "found damaged WAL records: no vote is lost, so they are being repaired");
    Ok(Replayed { recoverer, salvager: Some(salvager), recovery })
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

/// Builds a shard's groups from their replayed records.
struct GroupBuilder<'a> {
    config: &'a Config,
    spec: &'a ShardSpec,
    recoverer: &'a mut Recoverer,
    /// Present if the WAL is damaged.
    salvager: Option<&'a mut Salvager>,
    store: &'a mut Store,
    factory: &'a GroupFactory,
    /// The generation of the WAL's oldest segment, or 0.
    oldest_generation: u64,
    /// The uids of the groups whose replicas have moved off this node.
    absent: HashSet<u128>,
    /// The salvager's findings, by group uid.
    damage: Vec<(u128, GroupDamage)>,
    groups: Vec<Group>,
}

impl GroupBuilder<'_> {
    /// Builds the static groups, the dynamic groups that migrated here, and each catalog with its dynamic groups.
    fn add_all(&mut self) -> Result<(), AssembleError> {
        let Self { config, spec, .. } = *self;
        let shard_map = config.shard_map();
        for &id in &spec.groups {
            let ids = GroupIds { id, uid: config.group_uid(id), home: shard_map.home(id) };
            self.add(ids, GroupKind::Static, None)?;
        }
        for (moved, slot, initial) in migrated_dynamic_groups(&spec.moved, shard_map, spec.shard) {
            let id = moved.group;
            let ids = GroupIds { id, uid: moved.uid(config), home: shard_map.home(id) };
            self.add(ids, GroupKind::Dynamic(slot), initial.genesis())?;
        }
        let mut catalogs = HashMap::new();
        for number in shard_map.catalogs(spec.shard) {
            let ids = GroupIds { id: catalog_group(number), uid: config.catalog_uid(number), home: number };
            let catalog = self.add(ids, GroupKind::Catalog, None)?;
            for (slot, made) in catalog.iter() {
                // The group may be on another shard, or an earlier group with the same id may not be deleted there yet.
                if spec.shard_table.away(made.id).is_none() {
                    let ids = GroupIds { id: made.id, uid: config.uid_of_group(made.id, slot), home: number };
                    self.add(ids, GroupKind::Dynamic(slot), made.initial.genesis())?;
                }
            }
            catalogs.insert(number, catalog);
        }
        for group in &mut self.groups {
            if let (GroupKind::Dynamic(slot), Some(catalog)) = (group.kind, catalogs.get(&group.ids.home)) {
                group.dropping = catalog.get(slot).is_some_and(|made| made.dropping);
            }
        }
        Ok(())
    }

    /// Builds one group, unless its replica has moved off this node. Returns its catalog state.
    fn add(
        &mut self,
        ids: GroupIds,
        kind: GroupKind,
        genesis: Option<Configuration>,
    ) -> Result<CatalogState, AssembleError> {
        let GroupIds { id, uid, home } = ids;
        let Self { config, factory, ref absent, .. } = *self;
        let incarnation = self.recoverer.incarnation(uid);
        let is_absent = absent.contains(&uid);
        let migration = self.check_migration(id, uid, kind, incarnation, is_absent)?;
        if is_absent {
            // The replica moved off this node, perhaps just before a crash. If it moves back, the shard starts a new
            // one.
            self.delete_absent_data(id, uid, kind)?;
            return Ok(CatalogState::default());
        }
        let has_records = self.recoverer.group(uid).is_some();
        let (state, mut recovered) =
            self.recoverer.finish(id, uid).map_err(|error| AssembleError::Damaged(error.to_string()))?;
        if let Some(salvager) = &mut self.salvager {
            let is_witness = config.is_witness(config.node);
            let index = &mut self.recoverer.index;
            self.damage.push((uid, salvager.finish(uid, &mut recovered, index, self.oldest_generation, is_witness)));
        }
        let catalog = recovered.apply.catalog.clone();
        let replica = factory.replica(replica_in(factory.replica_id(uid, home), incarnation), genesis, state);
        let is_new = recovered.apply.slot == Slot::ZERO && replica.log().last() == Slot::ZERO;
        let mut machine = match kind {
            GroupKind::Static | GroupKind::Dynamic(_) => {
                // A crash may have interrupted the deletion of an earlier group's data.
                let follows_other_groups = is_new && kind != GroupKind::Static;
                let opener = Opener { id, uid, has_records, follows_other_groups };
                factory.machines.open(opener).map_err(AssembleError::Refused)?
            }
            GroupKind::Catalog | GroupKind::Vacant => None,
        };
        let first_index = recovered.indexes.get(0).map_or(recovered.apply.next_index, |(_, index)| index);
        let restored = restore(self.store, id, uid, machine.as_mut(), first_index)?;
        let written = recovered.written();
        let counted = recovered.counted;
        let copied = recovered.copied;
        let log = recovered.take_extent();
        let anchors = recovered.anchors;
        let bases = recovered.bases;
        let group = Group::new(ids, kind, replica, recovered.apply, log, machine, restored);
        let mut group = Group { migration, incarnation, requests: recovered.requests, ..group };
        group.records.resume(written, counted);
        group.retention.resume(anchors, bases, copied);
        self.groups.push(group);
        Ok(catalog)
    }

    /// Fails if the WAL lacks the group's last migration to this shard. Returns that migration's number, or 0.
    fn check_migration(
        &self,
        id: GroupId,
        uid: u128,
        kind: GroupKind,
        incarnation: u64,
        is_absent: bool,
    ) -> Result<u64, AssembleError> {
        let moved = self.spec.moved_here(id, kind);
        let number = moved.map_or(0, |moved| moved.number);
        // A later replica incarnation begins empty, on the shard that the earlier one had migrated to.
        let entry = moved.and_then(|moved| self.spec.shard_table.roster_entry((id, moved.made())));
        let needs_copy = match entry {
            Some(entry) => entry.has_migrated(),
            None => incarnation == 0 && !is_absent,
        };
        let found = self.recoverer.group(uid).map_or(0, |group| group.migration);
        // If the WAL was replaced by an empty one, it has no record of the group's migration to this shard.
        let may_lack_record = moved.is_some_and(|moved| moved.renewed) && found == 0;
        if needs_copy && (found != number || is_absent) && !may_lack_record {
            return Err(AssembleError::Damaged(format!(
                "group {id} arrived from another shard in migration {number}, but the WAL holds migration {found}: the \
                 end of the WAL is damaged, or it is an older copy"
            )));
        }
        Ok(number)
    }

    /// Deletes the state machine's data that a replica may have left behind when it moved off this node.
    fn delete_absent_data(&self, id: GroupId, uid: u128, kind: GroupKind) -> Result<(), AssembleError> {
        let has_data = |group: &RecoveredGroup| match kind {
            GroupKind::Static => group.apply.next_index > 1,
            // `delete_removed_data` handles the groups of this shard's catalogs.
            _ => self.spec.shard_table.away(id).is_some(),
        };
        if self.recoverer.group(uid).is_some_and(has_data) {
            self.factory.machines.delete_remains(id).map_err(AssembleError::Refused)?;
        }
        Ok(())
    }
}

/// Deletes the state machines' data of the `hosted` groups that are neither among `groups` nor on another shard.
fn delete_removed_data(hosted: BTreeSet<GroupId>, groups: &[Group], spec: &ShardSpec, factory: &GroupFactory) {
    // A crash may have come between a replica's removal and the deletion of its state machine's data.
    let present: HashSet<GroupId> = groups.iter().map(|group| group.ids.id).collect();
    let is_removed = |id: &GroupId| !present.contains(id) && spec.shard_table.away(*id).is_none();
    for group in hosted.into_iter().filter(is_removed) {
        if let Err(reason) = factory.machines.delete_remains(group) {
            tracing::warn!(group, reason, "a removed group's data may be left");
        }
    }
}

/// Deletes the checkpoints of the groups that are not on this shard.
fn remove_stale_checkpoints(store: &mut Store, groups: &[Group], config: &Config) -> Result<(), AssembleError> {
    let known: HashSet<u128> = groups.iter().map(|group| group.ids.uid).collect();
    // Resharding links whole checkpoint files (packs), so other shards' groups can have checkpoints here.
    let elsewhere: HashSet<u128> = (1..=config.groups).map(|id| config.group_uid(id)).collect();
    let is_stale = |uid| !known.contains(&uid) && (config.is_dynamic_uid(uid) || elsewhere.contains(&uid));
    store.remove_groups(is_stale).map_err(|error| AssembleError::Refused(format!("the checkpoints: {error}")))
}

fn catch_up_limit(config: &Config) -> Option<RateLimit> {
    if config.learn_mib_per_second > 0 { Some(RateLimit::new(config.learn_mib_per_second * MIB)) } else { None }
}

/// Recovers a shard's WAL and builds its groups. The recovered data may not be durable yet: sync it before the shard
/// starts.
///
/// # Errors
/// The reason why the node cannot vote with this WAL, and the remedy.
pub(crate) fn assemble(
    config: &Config,
    spec: &ShardSpec,
    source: &mut dyn SegmentSource,
    store: &mut Store,
    machines: Option<&MachineFactory>,
) -> Result<(Shard, Recovery), AssembleError> {
    let name = |uid: u128| spec.group_name(config, uid);
    let Replayed { mut recoverer, mut salvager, recovery } = replay(config, spec, source, name)?;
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
    let machines = if config.is_witness(config.node) { None } else { machines.cloned() };
    let machines = Machines::new(machines, Arc::clone(&spec.machines_file));
    let factory = GroupFactory { replica_ids: spec.names.clone(), machines, peers: peers.len() };
    let oldest_generation = recovery.segments.first().map_or(0, |oldest| oldest.generation);
    let absent = recoverer.absent(config, &spec.shard_table.roster());
    let hosted = hosted_ids(&recoverer, config, spec.shard);
    let mut builder = GroupBuilder {
        config,
        spec,
        recoverer: &mut recoverer,
        salvager: salvager.as_mut(),
        store,
        factory: &factory,
        oldest_generation,
        absent,
        damage: Vec::new(),
        groups: Vec::new(),
    };
    builder.add_all()?;
    let GroupBuilder { groups, damage, .. } = builder;
    delete_removed_data(hosted, &groups, spec, &factory);
    // Any remaining records belong to dropped groups.
    recoverer.discard_unfinished();
    remove_stale_checkpoints(store, &groups, config)?;

    let mut shard = Shard::new(ShardParts {
        config: config.clone(),
        peers,
        seen: Arc::clone(&spec.seen),
        clock_drift_percent: config.clock_drift_percent,
        groups,
        factory,
        writer: Writer::new(spec.writer_config(config), &recovery),
        index: recoverer.index,
        seed: spec.seed,
        memory: spec.memory,
        split_limits: spec.split_limits,
        retain_bytes: config.retain_mib * MIB,
        index_bytes_max: config.index_mib << 20,
        expiry: Expiry::new(config),
        admission: Admission::new(config.queue_ms_max * 1_000_000, config.batch_entries_max),
        checkpoints: CheckpointPolicy::new(config, spec.pull_bytes),
        catch_up_limit: catch_up_limit(config),
        shard: spec.shard,
        shard_table: Arc::clone(&spec.shard_table),
        migrated: &spec.moved,
    });
    shard.restore_superblock(&spec.superblock, spec.log, spec.boot);
    shard.set_checkpoint_damage(store.take_startup_damage());
    // Repairs need the voters, and a log has no record of its first ones.
    spec.pass_initial_members(&mut shard);
    if let Some(generation) = salvager.as_ref().and_then(|salvager| salvager.segments().last()) {
        shard.begin_repairs(*generation, damage);
    }
    shard.watch_holes();
    Ok((shard, recovery))
}
