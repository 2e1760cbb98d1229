//! Startup policy for a shard's WAL: recover it, refuse to start, or quarantine it and begin an empty one.

use std::collections::VecDeque;
use std::sync::Arc;

use synod_core::{Configuration, Quorums, ReplicaId, Slot};
use synod_wal::recover::{Expect, Recovery, recover};

use crate::api::formats::Format;
use crate::api::groups::{catalog_group, name_of};
use crate::api::limits::MIB;
use crate::api::machine::MachineFactory;
use crate::api::outcome::GroupId;
use crate::api::shard_table::ShardTable;
use crate::checkpoint::files::SystemFiles;
use crate::checkpoint::store::Store;
use crate::codec::checkpoints::PULL_BYTES_MAX;
use crate::config::Config;
use crate::data_dir::disks;
use crate::data_dir::error::DataDirError;
use crate::data_dir::meta::{self, DataDir};
use crate::data_dir::peers::{Genesis, Peers};
use crate::data_dir::seen::PeerWatermarks;
use crate::data_dir::superblock::SuperblockFile;
use crate::log_store::{LogPlace, LogStore};
use crate::random::random_u128;
use crate::shard::Shard;
use crate::shard::storage::recovery::Recoverer;
use crate::shard::storage::wal::cache::MemoryLimits;
use crate::start::assemble::{AssembleError, ShardSpec, assemble};
use crate::state::large::SplitLimits;
use crate::state::placements::replica_in;

/// The inputs for opening a shard's WAL.
pub(crate) struct Opening<'a> {
    pub(crate) config: &'a Config,
    /// The cluster size, including nodes registered at run time.
    pub(crate) nodes: usize,
    pub(crate) directory: &'a DataDir,
    pub(crate) peers: &'a Peers,
    pub(crate) seen: &'a Arc<PeerWatermarks>,
    pub(crate) logs: &'a dyn LogStore,
    pub(crate) machines: Option<&'a MachineFactory>,
    /// Maps each group to its shard.
    pub(crate) shard_table: &'a Arc<ShardTable>,
}

impl Opening<'_> {
    /// The current location and settings of a shard's WAL.
    pub(crate) fn place(&self, shard: usize) -> LogPlace {
        LogPlace {
            log: self.directory.log_id(shard),
            shard,
            lone_write: self.config.lone_write,
            io: self.config.io,
            directory: meta::log_dir(&self.directory.logs(), shard),
            segment_bytes: self.config.segment_mib * MIB,
            sync: self.config.sync.into(),
        }
    }

    /// Recovers a shard's WAL. One that may lack votes is quarantined and replaced by an empty one, whose replica is
    /// not an initial member and must be made a voter by the other nodes. There are two exceptions: a missing WAL,
    /// whose disk may just be unmounted, perhaps on every node; and a WAL without which the other voters have no quorum to
    /// add the new replica.
    ///
    /// # Errors
    /// The reason why the node cannot start with this WAL, and the remedy.
    pub(crate) fn recover_or_renew(&self, shard: usize) -> Result<(Shard, Recovery, Store), String> {
        match self.recover(shard) {
            Err(AssembleError::Damaged(reason)) if self.others_are_a_quorum() => {
                if let Some(group) = self.needs_this_vote(shard) {
                    return Err(format!(
                        "{reason}. In {} the other voters have no quorum without this replica, according to the \
                         readable part of the WAL, so they could not add a new one. Restore an undamaged copy of \
                         these same files, or continue from the intact data (`synod repair --damaged-too`). If the \
                         group has more voters by now, replace this node by a new one (`synod init --replace` in an \
                         empty directory). Nothing was changed",
                        name_of(group)
                    ));
                }
                let old = self.directory.log_id(shard);
                let new = self.directory.renew_replica(shard).map_err(|error| error.to_string())?;
                tracing::error!(
                    shard,
                    old = format!("{old:032x}"),
                    new = format!("{new:032x}"),
                    reason,
                    "this log must not be voted with again: it is set aside in the data directory and replaced by an \
                     empty WAL. The new replica catches up from the other nodes, which then make it a voter"
                );
                self.recover(shard).map_err(|error| error.to_string())
            }
            Err(AssembleError::Damaged(reason)) => Err(format!(
                "{reason}. The other members have no quorum without this node, so they could not add a new replica. \
                 Restore an undamaged copy of these same files; nothing was changed"
            )),
            recovered => recovered.map_err(|error| error.to_string()),
        }
    }

    /// Whether the other members have a quorum to make this node's new replica a voter.
    fn others_are_a_quorum(&self) -> bool {
        Quorums::of(self.nodes, self.config.phase_2).both() < self.nodes
    }

    /// Finds a group or catalog that has no quorum without this shard's replica, according to the last configuration
    /// known to be chosen in the intact part of the WAL.
    fn needs_this_vote(&self, shard: usize) -> Option<GroupId> {
        let config = self.config;
        let incarnation = self.directory.log_id(shard);
        let names = self.directory.names(config, shard);
        let expect = Expect::new(shard as u32, incarnation, config.segment_mib * MIB);
        let mut found = Recoverer::default();
        let visit = &mut |place, _, header: &_, body: &_| found.record(place, header, body);
        if let Ok(mut segments) = self.logs.segments(&self.place(shard)) {
            // The WAL is already known to be damaged.
            let _ = recover(&mut *segments, expect, visit);
        }
        let shard_map = config.shard_map();
        let meta = self.directory.snapshot();
        let configured = meta.groups_of(config, shard).into_iter().map(|id| (id, Slot::ZERO, None));
        let guests = meta::migrated_dynamic_groups(&meta.moved, shard_map, shard);
        let guests = guests.map(|(moved, slot, birth)| (moved.group, slot, birth.genesis()));
        let directories = shard_map.catalogs(shard).map(|number| (catalog_group(number), Slot::ZERO, None));
        let mut left: VecDeque<(GroupId, Slot, Option<Configuration>)> =
            configured.chain(guests).chain(directories).collect();
        let absent = found.absent(config, &meta.roster);
        while let Some((id, made, genesis)) = left.pop_front() {
            let uid = config.uid_of_group(id, made);
            let (recovered, group, _) = found.finish_up_to_hole(uid);
            let replica = ReplicaId(names.override_of(uid).unwrap_or_else(|| names.of(shard_map.home(id))));
            let replica = replica_in(replica, group.incarnation);
            let needs = |configuration: Configuration| {
                let votes = configuration.member_of(replica).is_some();
                votes && configuration.voters.len() - 1 < configuration.quorums().both()
            };
            if !absent.contains(&uid) && recovered.configuration.or(genesis).is_some_and(needs) {
                return Some(id);
            }
            // For a catalog, also check its dynamic groups, except those that migrated to another shard's WAL.
            let made = group.apply.catalog.iter().filter(|(_, made)| self.shard_table.away(made.id).is_none());
            left.extend(made.map(|(slot, made)| (made.id, slot, made.initial.genesis())));
        }
        None
    }

    /// The known initial members of the groups on a shard.
    fn founders(&self, shard: usize) -> Vec<(usize, Genesis)> {
        let shards = self.directory.shards();
        let first_shards = self.directory.first().len();
        let meta = self.directory.snapshot();
        let guests = meta.moved.iter().filter(|moved| moved.is_on(shard));
        let guests: Vec<usize> = guests.map(|moved| (moved.group % first_shards as u64) as usize).collect();
        let here = |first: &usize| shards != first_shards || *first == shard || guests.contains(first);
        (0..first_shards).filter(here).filter_map(|first| Some((first, self.peers.genesis(first)?))).collect()
    }

    /// Wraps the factory so that it rejects a state machine that is too old for the formats in the data directory.
    fn wrap_factory(&self, machines: &MachineFactory) -> MachineFactory {
        let machines = Arc::clone(machines);
        let in_use = self.directory.snapshot().formats;
        let path = self.directory.path().to_owned();
        Arc::new(move |group| {
            let machine = machines(group)?;
            let known: Vec<Format> =
                machine.as_ref().map_or_else(Vec::new, |machine| machine.formats().iter().collect());
            match in_use.refusal_by_machine(&path, &known) {
                Some(reason) => Err(reason.into()),
                None => Ok(machine),
            }
        })
    }

    /// Moves a shard's files to their configured disks, and restores the reserved space of its superblock.
    fn arrange_files(&self, shard: usize) -> Result<(), DataDirError> {
        let logs = self.directory.logs();
        let superblock = SuperblockFile::new(&logs, shard);
        let arrange = || disks::arrange(self.config, shard, &meta::log_dir(&logs, shard));
        let arranged = match arrange() {
            // The link to another disk needs a block, although the move frees many.
            Err(DataDirError::Io { error, .. })
                if error.kind() == std::io::ErrorKind::StorageFull && superblock.free_unused_blocks().is_ok() =>
            {
                arrange()
            }
            arranged => arranged,
        };
        if let Err(error) = superblock.reserve() {
            tracing::warn!(file = %superblock.path().display(), %error, "cannot reserve the superblock's space");
        }
        arranged
    }

    fn recover(&self, shard: usize) -> Result<(Shard, Recovery, Store), AssembleError> {
        let logs = self.directory.logs();
        let log = meta::log_dir(&logs, shard);
        let failed = |error: std::io::Error| AssembleError::Refused(format!("{}: {error}", log.display()));
        if let Some(reason) = meta::suspect_reason(&logs, shard).map_err(failed)? {
            return Err(AssembleError::Damaged(format!("the log in {}: {reason}", log.display())));
        }
        self.arrange_files(shard).map_err(|error| AssembleError::Refused(error.to_string()))?;
        // Fail here, because recovery's errors do not include the path.
        std::fs::read_dir(&log).map_err(failed)?;
        let meta = self.directory.snapshot();
        let superblock = SuperblockFile::new(&logs, shard).read().inspect_err(|error| {
            tracing::warn!(
                shard,
                error,
                "starting without a superblock: only peers can detect a loss at the WAL's end"
            );
        });
        let place = ShardSpec {
            superblock: superblock.unwrap_or_default(),
            boot: meta.boot,
            shard,
            log: self.directory.log_id(shard),
            names: self.directory.names(self.config, shard),
            shard_table: Arc::clone(self.shard_table),
            groups: meta.groups_of(self.config, shard),
            moved: meta.moved,
            segment_bytes: self.config.segment_mib * MIB,
            memory: MemoryLimits::new(self.config),
            split_limits: SplitLimits::default(),
            seed: random_u128() as u64,
            initial_members: self.founders(shard),
            is_initial_member: self.peers.is_initial_member(),
            seen: Arc::clone(self.seen),
            machines_file: Arc::clone(self.directory.machines()),
            pull_bytes: PULL_BYTES_MAX,
        };
        let cluster = self.config.cluster_id().expect("validated");
        let check_not_lost = |is_empty: bool| {
            if is_empty && meta::was_opened(&logs, shard).map_err(failed)? {
                return Err(AssembleError::Refused(format!(
                    "the log in {} is lost, and with it this node's votes: restore its files (is the disk mounted, and is \
                 it the log store that this node was made with?) or, if they are permanently lost, replace this node \
                 by a new one (`synod init --replace` in an empty directory)",
                    log.display()
                )));
            }
            Ok(())
        };
        let mut segments = self.logs.segments(&self.place(shard)).map_err(failed)?;
        // Before recovery, which would take the absence of a migrated group for damage, and replace the WAL.
        check_not_lost(segments.generations().map_err(failed)?.is_empty())?;
        let files = SystemFiles::open(log.join("checkpoints")).map_err(failed)?;
        let mut store = Store::open(Box::new(files), cluster).map_err(failed)?;
        let machines = self.machines.map(|machines| self.wrap_factory(machines));
        let (mut shard_machine, recovery) =
            assemble(self.config, &place, &mut *segments, &mut store, machines.as_ref())?;
        for (group, uid) in shard_machine.bare_groups() {
            let checked = self.directory.machines().check_bare_group(group, !store.slots(uid).is_empty());
            checked.map_err(|error| AssembleError::Refused(format!("{}: {error}", name_of(group))))?;
        }
        let marker = self.directory.marker();
        shard_machine
            .record_formats_with(Arc::new(move |format| marker.require(format).map_err(|error| error.to_string())));
        check_not_lost(recovery.segments.is_empty())?;
        // No group commits before every initial member has opened its first WAL.
        if recovery.segments.is_empty() && self.peers.is_initial_member() && self.directory.is_founder(shard) {
            shard_machine.check_empty_machines().map_err(AssembleError::Refused)?;
        }
        Ok((shard_machine, recovery, store))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use synod_core::{Ballot, Body, Configuration, Slot, Value};
    use synod_wal::{End, SegmentHeader, segment_name};

    use super::*;
    use crate::codec::persist::Summary;
    use crate::config::{DiskBackend, Member};
    use crate::data_dir::meta::{DataDirLock, MetaV8};
    use crate::data_dir::peers::Owner;
    use crate::data_dir::volume;
    use crate::start::repair::ShardWriter;
    use crate::state::apply::ApplyState;

    struct Node {
        config: Config,
        directory: DataDir,
        peers: Peers,
        _lock: DataDirLock,
    }

    fn node(path: &Path) -> Node {
        let members = (1..=3).map(|node| Member { node, address: "127.0.0.1:1".parse().unwrap() });
        let config = Config::new(5, 1, path, members.collect());
        volume::init(path, &MetaV8::generate_plain(5, 1, 1, 1), vec![1]).unwrap();
        let (directory, _lock) = DataDir::open(path, 5, 1, 1, 0, false).unwrap();
        let founders = Some(directory.first());
        let owner = Owner { node: 1, incarnation: directory.incarnation(), founders, shards: 1 };
        let peers = Peers::open(path, owner).unwrap();
        Node { config, directory, peers, _lock }
    }

    impl Node {
        fn open(&self) -> Result<(Shard, Recovery), String> {
            let (seen, machines, logs) = (&Arc::default(), None, &DiskBackend::Uring);
            let Self { config, directory, peers, .. } = self;
            let shard_table = &Arc::new(ShardTable::new(config.shard_map(), []));
            let nodes = config.members.len();
            let opening = Opening { config, nodes, directory, peers, seen, logs, machines, shard_table };
            let opened = opening.recover_or_renew(0);
            opened.map(|(shard, recovery, _)| (shard, recovery))
        }
    }

    /// Checks that a WAL damaged by `spoil` is rejected with `word` if the other nodes have no quorum, and replaced
    /// otherwise.
    fn check_spoilt(spoil: impl FnOnce(&DataDir), word: &str) {
        let dir = tempfile::tempdir().unwrap();
        let mut node = node(&dir.path().join("node"));
        let path = node.directory.path().to_owned();
        node.open().unwrap();
        let first = node.directory.log_id(0);
        assert!(node.directory.is_founder(0), "a new log is not renewed");
        meta::mark_opened(&path, 0).unwrap();
        spoil(&node.directory);
        let third = node.config.members.pop();
        let Err(error) = node.open() else { panic!("it should say {word}") };
        assert!(error.contains(word), "{error}");
        assert_eq!(node.directory.log_id(0), first, "a refusal changes nothing");

        node.config.members.extend(third);
        let (_, recovery) = node.open().unwrap();
        assert!(recovery.segments.is_empty());
        assert!(node.directory.log_id(0) != first && !node.directory.is_founder(0));
        assert_eq!(node.peers.genesis(0), Some(vec![(1, first)]), "the founders stay as they were");
        let aside = path.join(format!("shard-0.damaged-{:016x}", first as u64));
        assert!(aside.is_dir());
    }

    #[test]
    fn a_lost_log_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let node = node(&dir.path().join("node"));
        node.open().unwrap();
        meta::mark_opened(node.directory.path(), 0).unwrap();
        let moved = meta::MigratedGroup {
            group: 1,
            made: None,
            number: 2,
            renewed: false,
            shard: 0,
            replica: node.directory.log_id(0),
        };
        node.directory.persist_migration(meta::MigrationUpdate::Moved(moved, None)).unwrap();
        fs::remove_dir_all(meta::log_dir(node.directory.path(), 0)).unwrap();
        for _ in 0..2 {
            let Err(error) = node.open() else { panic!("its disk may only be missing") };
            assert!(error.contains("is lost"), "{error}");
        }
        assert!(node.directory.is_founder(0));
    }

    #[test]
    fn a_suspect_log_is_begun_anew() {
        let reason = "a peer has seen more";
        check_spoilt(|dir| meta::mark_suspect(dir.path(), 0, reason).unwrap(), reason);
    }

    /// The group's only voters are this replica and `others` more, on nodes 2 and up.
    fn check_with_others(group: GroupId, others: u64) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let node = node(&dir.path().join("node"));
        node.open().unwrap();
        let (path, replica) = (node.directory.path(), node.directory.log_id(0));
        let voters = (1..=1 + others).map(|of| (of, if of == 1 { ReplicaId(replica) } else { ReplicaId(of.into()) }));
        let configuration = Configuration { version: 2, ..Configuration::genesis(voters) };
        let mut apply = ApplyState::default();
        let body = Body::Configuration(Box::new(configuration));
        apply.apply(Slot(1), &Value { origin: Ballot::ZERO, body });
        let mut writer =
            ShardWriter::create(&meta::log_dir(path, 0), 0, replica, node.config.segment_mib * MIB).unwrap();
        let summary = Summary {
            promised: Ballot::ZERO,
            chosen: Slot(1),
            apply,
            arrival: 0,
            stay: 0,
            accepted: vec![],
            holes: None,
        };
        let (header, body) = summary.encode(node.config.uid_of_group(group, Slot::ZERO));
        writer.push(&header, &body).unwrap();
        writer.finish().unwrap();
        meta::mark_opened(path, 0).unwrap();
        meta::mark_suspect(path, 0, "a peer has seen more").unwrap();
        let opened = node.open();
        assert_eq!(opened.is_err(), node.directory.log_id(0) == replica, "a refusal changes nothing");
        opened.map(|_| ())
    }

    /// Enough members, but too few voters: if this WAL were quarantined, the node could never vote again.
    #[test]
    fn a_log_without_which_the_others_are_no_quorum_is_not_set_aside() {
        for (group, name) in [(1, "group 1"), (catalog_group(0), "directory 0")] {
            for others in [0, 1] {
                let error = check_with_others(group, others).unwrap_err();
                let says = format!("In {name} the other voters");
                assert!(error.contains("a peer has seen more") && error.contains(&says), "{error}");
            }
            for others in [2, 3, 4] {
                check_with_others(group, others).unwrap();
            }
        }
    }

    /// Writes a segment without frames, under the name of the generation `named`.
    fn write_segment(dir: &DataDir, header: SegmentHeader, named: u64) {
        let mut file = header.encode().to_vec();
        file.resize(header.segment_bytes as usize, 0);
        let log = meta::log_dir(dir.path(), 0);
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join(segment_name(named)), file).unwrap();
    }

    fn first_segment(replica: u128) -> SegmentHeader {
        SegmentHeader {
            generation: 1,
            segment_bytes: 4 * MIB,
            shard: 0,
            incarnation: replica,
            first_sequence: 1,
            recycled: false,
            previous: None,
        }
    }

    #[test]
    fn a_damaged_log_is_begun_anew() {
        let damage = |dir: &DataDir| {
            let first = first_segment(dir.log_id(0));
            let previous = Some(End { generation: 2, sequence: 0, offset: 4096, crc: 0 });
            write_segment(dir, SegmentHeader { generation: 3, previous, ..first }, 2);
        };
        check_spoilt(damage, "the file was renamed");
    }

    /// A foreign WAL is not damaged, so it is never quarantined.
    #[test]
    fn a_foreign_log_is_only_refused() {
        let dir = tempfile::tempdir().unwrap();
        let node = node(&dir.path().join("node"));
        write_segment(&node.directory, first_segment(node.directory.log_id(0) + 1), 1);
        let Err(error) = node.open() else { panic!("it should be refused") };
        assert!(error.contains("mixed up"), "{error}");
        assert!(node.directory.is_founder(0));
    }
}
