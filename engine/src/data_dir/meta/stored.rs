//! The content of the `meta` file. The order and the types of the fields are its format on disk.

use rkyv::with::Skip;
use synod_core::ReplicaId;
use synod_transport::hello::ReplicaRule;

use super::formats::FormatsInUse;
use super::migrations::{MigratedGroup, groups_on, places};
use crate::api::outcome::GroupId;
use crate::api::roster::Roster;
use crate::api::shard_map;
use crate::api::shard_table::MigratedTo;
use crate::config::Config;
use crate::random::random_u128;
use crate::stable_layout::archived;
#[cfg(feature = "simulation")]
use crate::state::catalog::InitialConfig;

/// How many WALs from before reshardings are remembered; the oldest are evicted first.
const PAST_LOGS_MAX: usize = 1 << 14;

archived! {
    /// The content of the `meta` file.
    #[derive(Clone, PartialEq, Eq, Debug)]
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
        /// The newer data formats in use. Serialized after the other fields, and only in `FORMAT_MARKED`.
        pub(crate) formats: FormatsInUse as Skip,
        /// Serialized last, and only in `FORMAT_ROSTER`.
        pub(crate) roster: Roster as Skip,
    }
}

archived! {
    /// The ids of a shard's WAL.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) struct LogIds {
        /// The id of the current WAL.
        pub(crate) log: u128,
        /// The id of the damaged WAL that is being quarantined, or 0.
        pub(super) aside: u128,
    }
}

impl LogIds {
    pub(crate) fn new(log: u128) -> Self {
        Self { log, aside: 0 }
    }
}

archived! {
    /// The replica id that all groups of a shard got when its damaged WAL was replaced.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) struct Renewed {
        /// The node's shard count when the WAL was replaced.
        pub(super) shards: u32,
        pub(super) shard: u32,
        pub(super) replica: u128,
    }
}

archived! {
    /// A former WAL, whose records resharding has copied into new WALs.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) struct PastLog {
        pub(crate) log: u128,
        /// The node's shard count while this WAL was in use.
        pub(crate) shards: u32,
        pub(super) shard: u32,
        /// The sequence number of the last WAL frame, or 0.
        pub(crate) end: u64,
    }
}

/// The settings of a new data directory.
#[derive(Clone, Copy)]
pub(crate) struct NewDataDir {
    pub(crate) cluster: u128,
    pub(crate) node: u64,
    pub(crate) shards: usize,
    /// The cluster's original shard count.
    pub(crate) first_shards: usize,
    pub(crate) groups: u64,
    pub(crate) phase_2: u16,
    pub(crate) witness: bool,
    pub(crate) replacement: bool,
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
                    made: Some(super::migrations::Creation { slot: 3, initial: InitialConfig::specimen() }),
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
    pub(crate) fn generate(new: NewDataDir) -> Self {
        let NewDataDir { cluster, node, shards, first_shards, groups, phase_2, witness, replacement } = new;
        let first: Vec<u128> = (0..first_shards).map(|_| random_replica_id(witness)).collect();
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

    /// [`Self::generate`] for a full replica with majority quorums, in a cluster that began with `shards` shards.
    #[cfg(test)]
    pub(crate) fn generate_plain(cluster: u128, node: u64, shards: usize, groups: u64) -> Self {
        Self::generate(NewDataDir {
            cluster,
            node,
            shards,
            first_shards: shards,
            groups,
            phase_2: 0,
            witness: false,
            replacement: false,
        })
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
        let old_shards = self.logs.len() as u32;
        let mut past = self.past.clone();
        for ((shard, ids), end) in (0..old_shards).zip(&self.logs).zip(ends) {
            past.push(PastLog { log: ids.log, shards: old_shards, shard, end: *end });
        }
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
        groups_on(&self.moved, config.groups, shard, self.logs.len())
    }

    /// The groups that have migrated away from their default shard, each with its current shard.
    pub(crate) fn places(&self, config: &Config) -> Vec<(GroupId, MigratedTo)> {
        places(&self.moved, config)
    }
}

pub(super) fn random_replica_id(witness: bool) -> u128 {
    ReplicaId(random_u128()).of_kind(witness).0
}
