//! The index of a directory's complete checkpoints. Each is in its own file or in a pack.
//!
//! Invariants: only one copy of a checkpoint is indexed (*live*), so no file leaks. A pack is deleted with its last
//! live member, unless it is damaged: a damaged header may hide the only copy of a group's state.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

use super::files::Files;
use super::packs::{self, Member, number_of, pack_name};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Location {
    /// In its own file.
    OwnFile,
    /// In the pack with this number.
    Packed { pack: u64, offset: u64, bytes: u64 },
}

/// Identifies a checkpoint in its store. Keys sort by group, then by slot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct CheckpointKey {
    pub(super) uid: u128,
    pub(super) slot: u64,
}

/// The name of the file that holds a checkpoint, and the checkpoint's byte range in that file.
#[derive(Clone, Debug)]
pub(super) struct FileRange {
    pub(super) name: String,
    pub(super) range: Range<u64>,
}

impl FileRange {
    /// All of a file, whatever its size.
    pub(super) fn whole(name: String) -> Self {
        Self { name, range: 0..u64::MAX }
    }
}

/// The size of a pack, and the size and count of its live members.
#[derive(Clone, Copy, Debug, Default)]
struct Pack {
    bytes: u64,
    live_bytes: u64,
    live: u64,
    /// The pack cannot be read, so it cannot be compacted.
    is_unreadable: bool,
    is_damaged: bool,
}

/// All complete checkpoints, by group and slot.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    locations: BTreeMap<CheckpointKey, Location>,
    packs: BTreeMap<u64, Pack>,
    next_pack: u64,
}

/// The file name of a checkpoint that is not in a pack.
pub(crate) fn own_file_name(uid: u128, slot: u64) -> String {
    format!("{uid:032x}-{slot:016x}.checkpoint")
}

/// Parses the group's uid and the slot from such a file name.
fn parse_file_name(name: &str) -> Option<CheckpointKey> {
    let (uid, slot) = name.strip_suffix(".checkpoint")?.split_once('-')?;
    if uid.len() != 32 || slot.len() != 16 {
        return None;
    }
    Some(CheckpointKey { uid: u128::from_str_radix(uid, 16).ok()?, slot: u64::from_str_radix(slot, 16).ok()? })
}

impl Contents {
    /// Scans the directory. Packs without live members are left to [`Contents::remove_empty_packs`].
    pub(crate) fn find(files: &mut dyn Files) -> io::Result<Self> {
        let mut found = Self::default();
        let names = files.list()?;
        let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
        numbers.sort_unstable();
        for number in numbers {
            let name = pack_name(number);
            let scanned = files
                .len(&name)
                .and_then(|len| Ok((len, packs::members(len, |offset, bytes| files.read(&name, offset, bytes))?)));
            match scanned {
                Ok((len, members)) => found.add_pack(number, len, &members),
                // The directory of a running node is being inspected.
                Err(_) if !files.list()?.contains(&name) => {}
                Err(error) => return Err(io::Error::new(error.kind(), format!("{name} cannot be read: {error}"))),
            }
        }
        for CheckpointKey { uid, slot } in names.iter().filter_map(|name| parse_file_name(name)) {
            found.add(uid, slot, Location::OwnFile);
        }
        Ok(found)
    }

    pub(crate) fn next_pack(&self) -> u64 {
        self.next_pack
    }

    pub(crate) fn add_pack(&mut self, number: u64, bytes: u64, members: &[Member]) {
        self.next_pack = self.next_pack.max(number + 1);
        self.packs.insert(number, Pack { bytes, is_damaged: !packs::is_complete(bytes, members), ..Pack::default() });
        for Member { uid, slot, offset, bytes } in members {
            self.add(*uid, *slot, Location::Packed { pack: number, offset: *offset, bytes: *bytes });
        }
    }

    /// Adds a checkpoint, which replaces any other of the same group and slot.
    pub(crate) fn add(&mut self, uid: u128, slot: u64, location: Location) {
        self.count_live(&location);
        if let Some(before) = self.locations.insert(CheckpointKey { uid, slot }, location) {
            self.count_dead(&before);
        }
    }

    /// Adds a packed checkpoint to its pack's live members.
    fn count_live(&mut self, location: &Location) {
        if let Location::Packed { pack, bytes, .. } = location {
            let pack = self.packs.get_mut(pack).expect("a pack is there before its members");
            pack.live_bytes += *bytes;
            pack.live += 1;
        }
    }

    /// Subtracts a packed checkpoint from its pack's live members.
    fn count_dead(&mut self, location: &Location) {
        if let Location::Packed { pack, bytes, .. } = location {
            let pack = self.packs.get_mut(pack).expect("a pack is there before its members");
            pack.live_bytes -= *bytes;
            pack.live -= 1;
        }
    }

    /// Locates a checkpoint. An unknown one is assumed to have its own file.
    pub(crate) fn location(&self, uid: u128, slot: u64) -> Location {
        self.locations.get(&CheckpointKey { uid, slot }).copied().unwrap_or(Location::OwnFile)
    }

    pub(super) fn file_range(&self, uid: u128, slot: u64) -> FileRange {
        match self.location(uid, slot) {
            Location::OwnFile => FileRange::whole(own_file_name(uid, slot)),
            Location::Packed { pack, offset, bytes } => {
                FileRange { name: pack_name(pack), range: offset..offset + bytes }
            }
        }
    }

    /// The slots of all checkpoints of a group, the newest first.
    pub(crate) fn slots(&self, uid: u128) -> Vec<u64> {
        let keys = CheckpointKey { uid, slot: 0 }..=CheckpointKey { uid, slot: u64::MAX };
        self.locations.range(keys).rev().map(|(key, _)| key.slot).collect()
    }

    /// Whether a checkpoint exists, and has its own file.
    pub(super) fn has_own_file(&self, uid: u128, slot: u64) -> bool {
        self.locations.get(&CheckpointKey { uid, slot }) == Some(&Location::OwnFile)
    }

    /// The checkpoint after `previous`, or the first.
    pub(super) fn after(&self, previous: Option<CheckpointKey>) -> Option<CheckpointKey> {
        self.locations.range((previous.map_or(Unbounded, Excluded), Unbounded)).next().map(|(key, _)| *key)
    }

    /// The groups that have checkpoints.
    pub(crate) fn groups(&self) -> Vec<u128> {
        let mut groups: Vec<u128> = self.locations.keys().map(|key| key.uid).collect();
        groups.dedup();
        groups
    }

    /// The uid and slot of each checkpoint that has its own file.
    pub(crate) fn in_own_files(&self) -> impl Iterator<Item = (u128, u64)> + '_ {
        self.locations
            .iter()
            .filter(|(_, location)| **location == Location::OwnFile)
            .map(|(key, _)| (key.uid, key.slot))
    }

    /// The uid and slot of each live member of a pack.
    pub(crate) fn members(&self, number: u64) -> impl Iterator<Item = (u128, u64)> + '_ {
        let is_in = move |location: &Location| matches!(location, Location::Packed { pack, .. } if *pack == number);
        self.locations.iter().filter(move |(_, location)| is_in(location)).map(|(key, _)| (key.uid, key.slot))
    }

    pub(crate) fn packs(&self) -> impl Iterator<Item = u64> + '_ {
        self.packs.keys().copied()
    }

    /// A readable pack to compact: less than a quarter of it is live.
    pub(crate) fn sparse_pack(&self) -> Option<u64> {
        let is_sparse = |pack: &Pack| !pack.is_unreadable && pack.live > 0 && pack.live_bytes * 4 < pack.bytes;
        self.packs.iter().find(|(_, pack)| is_sparse(pack)).map(|(number, _)| *number)
    }

    /// Excludes a pack from compaction.
    pub(crate) fn mark_unreadable(&mut self, number: u64) {
        if let Some(pack) = self.packs.get_mut(&number) {
            pack.is_unreadable = true;
        }
    }

    pub(crate) fn damaged_packs(&self) -> Vec<u64> {
        self.packs.iter().filter(|(_, pack)| pack.is_damaged).map(|(number, _)| *number).collect()
    }

    pub(super) fn set_damaged(&mut self, number: u64, is_damaged: bool) {
        if let Some(pack) = self.packs.get_mut(&number) {
            pack.is_damaged = is_damaged;
        }
    }

    /// Deletes a checkpoint.
    pub(crate) fn remove(&mut self, files: &mut dyn Files, uid: u128, slot: u64) -> io::Result<()> {
        let location = self.location(uid, slot);
        if self.locations.remove(&CheckpointKey { uid, slot }).is_some() {
            self.count_dead(&location);
        }
        match location {
            Location::OwnFile => files.remove(&own_file_name(uid, slot)),
            Location::Packed { pack, .. } => self.remove_pack_if_empty(files, pack),
        }
    }

    fn remove_pack_if_empty(&mut self, files: &mut dyn Files, number: u64) -> io::Result<()> {
        if self.packs.get(&number).is_some_and(|pack| pack.live == 0 && !pack.is_damaged) {
            self.packs.remove(&number);
            files.remove(&pack_name(number))?;
        }
        Ok(())
    }

    pub(crate) fn remove_empty_packs(&mut self, files: &mut dyn Files) -> io::Result<()> {
        let numbers: Vec<u64> = self.packs().collect();
        for number in numbers {
            self.remove_pack_if_empty(files, number)?;
        }
        Ok(())
    }
}
