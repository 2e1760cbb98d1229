//! Reads the old WALs, and decides which new shard gets each group.
//!
//! A group goes to the shard of its home. One that has migrated away from there goes to the shard of its key.

use std::collections::{HashMap, HashSet};
use std::io;

use synod_core::Slot;
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use crate::api::keep::Retention;
use crate::api::limits::MIB;
use crate::api::roster::Roster;
use crate::api::shard_map::ShardMap;
use crate::checkpoint::contents::Contents;
use crate::checkpoint::files::Files;
use crate::codec::wire::kind;
use crate::config::Config;
use crate::config::uids::Origin;
use crate::data_dir::meta::MigratedGroup;
use crate::shard::storage::recovery::{GroupDigest, Recoverer};
use crate::shard::storage::wal::pressure::RESERVED_SEGMENTS;

/// Where the groups are before a resharding.
pub(crate) struct OldLayout {
    /// With the new shard count.
    config: Config,
    shard_map: ShardMap,
    moved: Vec<MigratedGroup>,
    /// The shards of the groups in `moved`, by uid.
    moved_to: HashMap<u128, usize>,
}

impl OldLayout {
    pub(crate) fn new(config: &Config, shards: usize, moved: &[MigratedGroup]) -> Self {
        Self {
            config: config.clone(),
            shard_map: ShardMap { shards: shards as u64, ..config.shard_map() },
            moved: moved.to_vec(),
            moved_to: moved.iter().map(|moved| (moved.uid(config), moved.shard as usize)).collect(),
        }
    }

    /// Whether a group is on another shard. Its records in this shard's WAL are then stale: from before a migration, or
    /// from one that was aborted.
    pub(crate) fn is_elsewhere(&self, uid: u128, shard: usize) -> bool {
        if let Some(host) = self.moved_to.get(&uid) {
            return *host != shard;
        }
        match self.config.origin_of(uid) {
            Origin::Config(id) => id <= self.shard_map.groups && self.shard_map.shard_of(id) != shard,
            Origin::Catalog(number, _) => {
                number < self.shard_map.first_shards && self.shard_map.shard_of(number) != shard
            }
        }
    }
}

/// Where the groups are after a resharding.
pub(crate) struct NewLayout {
    /// The shard of every existing group, by uid.
    pub(crate) shards: HashMap<u128, usize>,
    pub(crate) moved: Vec<MigratedGroup>,
    pub(crate) roster: Roster,
    /// The state digest of each group that has records, by uid.
    pub(crate) digests: HashMap<u128, GroupDigest>,
}

/// The contents of the old WALs.
pub(crate) struct Survey<'a> {
    old: &'a OldLayout,
    recoverer: Recoverer,
    /// By uid: the group's old shard, and the size of the records that hold its values.
    value_bytes: HashMap<u128, (usize, u64)>,
    /// The groups with checkpoints, whose logs no retention policy keeps.
    checkpointed: HashSet<u128>,
}

impl<'a> Survey<'a> {
    pub(crate) fn new(old: &'a OldLayout) -> Self {
        Self { old, recoverer: Recoverer::default(), value_bytes: HashMap::new(), checkpointed: HashSet::new() }
    }

    /// Takes the next record of a shard's WAL.
    pub(crate) fn add_record(&mut self, shard: usize, place: RecordPlace, header: &RecordHeader, body: &[u8]) {
        if self.old.is_elsewhere(header.uid, shard) {
            return;
        }
        if matches!(header.kind, kind::ACCEPT | kind::LEARNED | kind::READABLE | kind::KEPT) {
            self.value_bytes.entry(header.uid).or_insert((shard, 0)).1 += header.record_bytes() as u64;
        }
        self.recoverer.replay_unindexed(place, header, body);
    }

    pub(crate) fn add_checkpoints(&mut self, files: &mut dyn Files) -> io::Result<()> {
        self.checkpointed.extend(Contents::find(files)?.groups());
        Ok(())
    }

    pub(crate) fn has_malformed_record(&self) -> bool {
        self.recoverer.malformed.is_some()
    }

    /// Assigns the groups to new WALs that have segments of this size.
    ///
    /// # Errors
    /// Why the node cannot be resharded, with the remedy.
    pub(crate) fn finish(self, mut roster: Roster, segment_bytes: u64) -> Result<NewLayout, String> {
        self.check_catalogs()?;
        self.enroll_separated(&mut roster);
        let config = &self.old.config;
        let mut shards = self.home_shards(&roster);
        let mut moved = self.old.moved.clone();
        for moved in &mut moved {
            // The `meta` file must not name a WAL that gets none of the group's records, except its home's.
            let mut shard = config.shard_map().shard(moved.group);
            if let Some(destination) = shards.get_mut(&moved.uid(config)) {
                shard = config.shard_map().shard_of(self.key_of(moved));
                *destination = shard;
            }
            moved.shard = shard as u32;
        }
        self.check_room(&shards, segment_bytes)?;

        let mut digests = HashMap::new();
        for uid in shards.keys() {
            let Some(group) = self.recoverer.group(*uid) else { continue };
            if let Some(slot) = group.hole() {
                let hole = format!("slot {slot} of group {uid:032x} is missing");
                return Err(super::damaged(&hole, self.old.shard_map.shards as usize));
            }
            digests.insert(*uid, group.digest(*uid));
        }
        Ok(NewLayout { shards, moved, roster, digests })
    }

    /// Fails if a catalog has yet to relearn a group on another shard, whose votes would be discarded as a dropped group's.
    fn check_catalogs(&self) -> Result<(), String> {
        let OldLayout { config, shard_map, moved, .. } = self.old;
        for moved in moved {
            let catalog = self.recoverer.group(config.catalog_uid(shard_map.catalog(moved.group)));
            if catalog.map_or(Slot::ZERO, |catalog| catalog.apply.slot) < moved.made() {
                return Err(format!(
                    "the catalog of group {} has not caught up: start the node with `shards = {}` first, and let it run \
                     until `synod status --wait` succeeds",
                    moved.group, shard_map.shards
                ));
            }
        }
        Ok(())
    }

    /// Adds to the roster the placed static groups that the new shard count separates from their catalogs.
    fn enroll_separated(&self, roster: &mut Roster) {
        let config = &self.old.config;
        let shard_map = self.old.config.shard_map();
        for id in (1..=config.groups).filter(|id| !shard_map.is_with_catalog(*id)) {
            let catalog = self.recoverer.group(config.catalog_uid(shard_map.catalog(id)));
            let entry = catalog
                .and_then(|catalog| catalog.apply.catalog.assignment(id))
                .map(|assignment| assignment.roster_entry(config.node));
            roster.advance(entry.map(|entry| ((id, Slot::ZERO), entry)));
        }
    }

    /// The new home shards of all existing groups, by uid.
    fn home_shards(&self, roster: &Roster) -> HashMap<u128, usize> {
        let config = &self.old.config;
        let shard_map = self.old.config.shard_map();
        let mut by_uid: HashMap<u128, usize> =
            (1..=config.groups).map(|id| (config.group_uid(id), shard_map.shard(id))).collect();
        for number in 0..shard_map.first_shards {
            let uid = config.catalog_uid(number);
            let shard = shard_map.shard_of(number);
            by_uid.insert(uid, shard);
            let made = self.recoverer.group(uid).into_iter().flat_map(|group| group.apply.catalog.iter());
            by_uid.extend(made.map(|(slot, made)| (config.uid_of_group(made.id, slot), shard)));
        }
        let absent = self.recoverer.absent(config, roster);
        by_uid.retain(|uid, _| !absent.contains(uid));
        by_uid
    }

    /// The key by which a group is resharded. Only a migration takes a group away from its home, since a placed
    /// group then needs its entry in the roster.
    fn key_of(&self, moved: &MigratedGroup) -> u64 {
        let OldLayout { config, shard_map, .. } = self.old;
        let home = shard_map.home(moved.group);
        if moved.is_on(shard_map.shard_of(home)) {
            return home;
        }
        let catalog = self.recoverer.group(config.catalog_uid(shard_map.catalog(moved.group)));
        catalog.map_or(home, |catalog| catalog.apply.catalog.key_of(moved.group, moved.made(), home))
    }

    /// Fails if a new WAL would be full of entries that only a trim can free. A node whose WAL is that full already may
    /// still change to a count that does not make it worse.
    fn check_room(&self, shards: &HashMap<u128, usize>, segment_bytes: u64) -> Result<(), String> {
        let config = &self.old.config;
        let mut before = vec![0; self.old.shard_map.shards as usize];
        let mut after = vec![0; config.shards];
        for (uid, (from, bytes)) in &self.value_bytes {
            // No state machine is open yet, so none is known to free its log.
            let policy = self.recoverer.group(*uid).map(|group| group.apply.retention(config.keep.resolve(false)));
            let is_kept = policy == Some(Retention::UntilTrimmed) && !self.checkpointed.contains(uid);
            if let Some(to) = shards.get(uid)
                && is_kept
            {
                before[*from] += bytes;
                after[*to] += bytes;
            }
        }
        let segments = (config.wal_mib_max * MIB / segment_bytes).saturating_sub(RESERVED_SEGMENTS);
        let room = segments * synod_wal::segment::capacity(segment_bytes);
        let bytes_max = before.into_iter().fold(room, u64::max);
        match after.into_iter().enumerate().max_by_key(|(_, bytes)| *bytes) {
            Some((shard, bytes)) if bytes > bytes_max => Err(format!(
                "shard {shard} would hold {} MiB of untrimmed entries, but with `wal_mib_max = {}` it has room for {} \
                 MiB: raise that limit, choose more shards, or trim the logs first",
                bytes.div_ceil(MIB),
                config.wal_mib_max,
                room / MIB
            )),
            _ => Ok(()),
        }
    }
}
