//! Knows every durable, intact copy of every acknowledged entry. It reads the disks, and asks the nodes only which shard
//! has a replica.
//!
//! Above a group's floor, which only the run's trims move:
//! - A replica loses a copy only by a fault.
//! - When the catalog lets a replica go, or a node is forgotten, each staying replica has all of its entries.
//! - A dropped group has no entries, and an offline repair keeps all that are intact.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use synod::batch::Batch;
use synod::propose::Outcome;
use synod::simulation::merged_indexes;
use synod::{GroupId, NodeId};
use synod_wal::recover::{Salvaged, SegmentSource, find_strays, salvage};
use synod_wal::{Expect, PAGE_BYTES, SegmentHeader, segment_name};

use super::{GROUPS, World};
use crate::disk::harm::Stored;
use crate::disk::{Dice, SimDisk};
use crate::shards::{Shards, Told};

/// Kinds of records.
const ARRIVAL: u8 = 6;
const VALUES: [u8; 3] = [ACCEPT, 3, 9];
const ACCEPT: u8 = 1;
const SUMMARY: u8 = 5;
/// An entry begins with this mark and its id. So does each 16 bytes of it, and so each part of a large one.
const MARK: [u8; 8] = *b"an entry";

/// An acknowledged entry.
#[derive(Clone, Copy)]
struct Entry {
    id: u64,
    bytes: usize,
    slot: u64,
}

impl Entry {
    fn content(self) -> Vec<u8> {
        [MARK, self.id.to_le_bytes()].concat().repeat(self.bytes / 16)
    }
}

/// One node's replica of a group.
#[derive(Default)]
struct Replica {
    at: usize,
    uid: u128,
    incarnation: u64,
    /// The indexes of the entries with an intact record, as of the last look at the disk.
    copies: BTreeSet<u64>,
    /// The slot and the origin of each intact value, also below the floor: a replay needs them all.
    values: BTreeSet<(u64, u64)>,
    /// The copies that it has not voted for. It may have got them since its last report.
    filled: BTreeSet<u64>,
    /// The slots whose values the replica may be unable to show as chosen: a lost record header hides the proof, or the
    /// replica was down, or had yet to learn of their commit, when the others lost theirs.
    doubtful: BTreeSet<u64>,
    /// The slots with a record inside a lost frame. The replica may have confirmed it, and then needs no other.
    strays: BTreeSet<u64>,
}

#[derive(Default)]
struct Log {
    entries: BTreeMap<u64, Entry>,
    floor: u64,
    replicas: BTreeMap<NodeId, Replica>,
    /// The nodes that the catalog was last seen to assign, or to be waiting for.
    holders: BTreeSet<NodeId>,
    /// The nodes that the catalog has let go, and has not assigned again.
    released: BTreeSet<NodeId>,
    is_moving: bool,
    /// The copies that have rotted when no move could take note of it: under a running node, or during the move.
    unnoticed: BTreeSet<(NodeId, u64)>,
    /// Whether a record's header was ever lost. Entries after it may be intact although nobody knows their indexes.
    has_gaps: bool,
    /// Whether a value has rotted on all replicas.
    has_lost_value: bool,
    /// Both, so the indexes may stay unknown.
    lacks_indexes: bool,
}

#[derive(Default)]
pub(super) struct Audit {
    logs: BTreeMap<GroupId, Log>,
    proposals: Vec<(GroupId, Entry, Told<Outcome>)>,
    proposed: u64,
    /// Each shard's oldest segment when its disk was last read.
    oldest: BTreeMap<usize, u64>,
    /// Each shard's durable files as they were last read, and their values.
    read: BTreeMap<usize, (SimDisk, ValuesByReplica)>,
    /// The version of the catalog's last layout. A deposed leader may show an older one.
    catalog_slot: u64,
}

/// Intact records with values, each with the ids of its entries.
type Values = Vec<(Stored, Vec<u64>)>;

/// By group uid and replica incarnation.
type ValuesByReplica = BTreeMap<(u128, u64), Values>;

/// A disk without its spare segments, in which a salvage would search every page. No fault of these runs damages a
/// segment's header.
fn without_spares(disk: &SimDisk) -> SimDisk {
    let mut used = disk.clone();
    for generation in disk.segments() {
        if !SegmentHeader::decode(&disk.peek(generation, 0, PAGE_BYTES))
            .is_ok_and(|header| header.generation == generation)
        {
            used.lose_file(generation);
        }
    }
    used
}

/// The values in a shard's WAL.
fn values_on(disk: &SimDisk, expect: Expect) -> ValuesByReplica {
    let mut values = BTreeMap::<u128, Vec<_>>::new();
    let mut incarnations = BTreeMap::new();
    let mut visit = |found: Salvaged<'_>| {
        let Salvaged::Record { place, sequence, header, body, .. } = found else { return };
        if [ARRIVAL, SUMMARY].contains(&header.kind) {
            let [.., incarnation, _] = header.numbers;
            let is_new = incarnations.insert(header.uid, incarnation).is_some_and(|last| last != incarnation);
            if is_new || header.kind == ARRIVAL {
                values.remove(&header.uid);
            }
        } else if VALUES.contains(&header.kind) && header.check_body(body).is_ok() {
            let id = |entry: &[u8]| Some(u64::from_le_bytes(*entry.strip_prefix(&MARK)?.first_chunk()?));
            let ids = match id(body) {
                Some(part) => vec![part],
                None => Batch::decode(body).iter().flat_map(Batch::iter).filter_map(id).collect(),
            };
            values.entry(header.uid).or_default().push((Stored { place, frame: sequence, header: *header }, ids));
        }
    };
    salvage(&mut without_spares(disk), expect, &mut visit).expect("the WAL is readable");
    values.into_iter().map(|(uid, values)| ((uid, incarnations.get(&uid).copied().unwrap_or(0)), values)).collect()
}

fn write_segments(mut disk: SimDisk, dir: &Path) -> io::Result<()> {
    fs::create_dir(dir)?;
    for generation in disk.segments() {
        let bytes = disk.len(generation)? as usize;
        fs::write(dir.join(segment_name(generation)), disk.peek(generation, 0, bytes))?;
    }
    Ok(())
}

/// The slots of a group's votes that no commit index confirms.
struct Unconfirmed {
    /// Before a gap or a summary follows them.
    passed: BTreeSet<u64>,
    at_end: BTreeSet<u64>,
}

fn unconfirmed_on(shards: &Shards, at: usize, uid: u128) -> Unconfirmed {
    let (mut pending, mut unconfirmed, mut at_end) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut visit = |found: Salvaged<'_>| match found {
        Salvaged::Record { header, .. } if header.uid == uid => {
            let [slot, _, _, _, chosen, ..] = header.numbers;
            at_end.retain(|slot| *slot > chosen);
            match header.kind {
                SUMMARY => return unconfirmed.append(&mut pending),
                ACCEPT => _ = (pending.insert(slot), at_end.insert(slot)),
                _ => {}
            }
            pending.retain(|slot| *slot > chosen);
        }
        Salvaged::Gap { .. } => unconfirmed.append(&mut pending),
        _ => {}
    };
    salvage(&mut without_spares(&shards.nodes[at].disk), shards.expect(at), &mut visit).expect("the WAL is readable");
    Unconfirmed { passed: unconfirmed, at_end }
}

/// The slots of a group whose records have survived inside lost frames.
fn strays_on(shards: &Shards, at: usize, uid: u128) -> BTreeSet<u64> {
    let (mut gaps, mut slots) = (Vec::new(), BTreeSet::new());
    let disk = &mut without_spares(&shards.nodes[at].disk);
    let mut visit = |found: Salvaged<'_>| {
        if let Salvaged::Gap { generation, offset, bytes } = found {
            gaps.push((generation, offset..offset.saturating_add(bytes).min(shards.setup().segment_bytes)));
        }
    };
    salvage(disk, shards.expect(at), &mut visit).expect("the WAL is readable");
    for (generation, gap) in gaps {
        let found = find_strays(disk, generation, gap, &mut |_, header, _| {
            if header.uid == uid && VALUES.contains(&header.kind) {
                slots.insert(header.numbers[0]);
            }
        });
        found.expect("the WAL is readable");
    }
    slots
}

impl Log {
    /// Whether a replica has an entry, or may have.
    fn is_held(&self, replica: &Replica, index: u64) -> bool {
        replica.copies.contains(&index) || replica.strays.contains(&self.entries[&index].slot)
    }

    /// Whether a replica knows its copy of an entry to be one.
    fn is_certain(&self, replica: &Replica, index: u64) -> bool {
        !replica.doubtful.contains(&self.entries[&index].slot)
    }

    /// The entries above the floor whose last or only record is among these.
    fn copies_in<'a>(&self, stored: impl Iterator<Item = &'a (Stored, Vec<u64>)>) -> BTreeSet<u64> {
        let stored =
            BTreeSet::from_iter(stored.flat_map(|(record, ids)| ids.iter().map(|id| (record.header.numbers[0], *id))));
        let entries = self.entries.range(self.floor..);
        entries.filter(|(_, entry)| stored.contains(&(entry.slot, entry.id))).map(|(index, _)| *index).collect()
    }

    /// Checks that each of the `staying` nodes has the entries of a node whose copy may now go.
    fn check_release(&self, world: &World, group: GroupId, node: NodeId, staying: &[NodeId]) {
        let Some(leaving) = self.replicas.get(&node).filter(|_| !self.lacks_indexes) else { return };
        // Such an entry came from a replica that has to stay, or has been released in turn.
        let is_redundant = |index: &u64| {
            let mut others = staying.iter().filter_map(|other| self.replicas.get(other));
            leaving.filled.contains(index) && others.any(|other| self.is_held(other, *index))
        };
        for &other in staying.iter().filter(|other| world.host(**other, group).is_some()) {
            let Some(staying) = self.replicas.get(&other) else { continue };
            // A staying replica may still be learning the newest entries, which a quorum of its voters has.
            let end = staying.copies.last().copied().unwrap_or(u64::MAX);
            let is_kept = |index: &u64| {
                self.is_held(staying, *index) || *index > end || self.unnoticed.contains(&(other, *index))
            };
            let lacking = Vec::from_iter(
                leaving
                    .copies
                    .range(self.floor..)
                    .filter(|index| !is_kept(index) && !is_redundant(index) && self.is_certain(leaving, **index)),
            );
            assert!(
                lacking.is_empty(),
                "group {group} leaves node {node}, although node {other} lacks its entries {lacking:?}"
            );
        }
    }

    fn has_value(&self, value: &(u64, u64)) -> bool {
        self.replicas.iter().any(|(node, replica)| self.holders.contains(node) && replica.values.contains(value))
    }

    /// The entries above the floor of which an assigned replica has a copy.
    fn intact(&self) -> BTreeSet<u64> {
        let replicas = self.replicas.iter().filter(|(node, _)| self.holders.contains(node));
        replicas.flat_map(|(_, replica)| replica.copies.range(self.floor..)).copied().collect()
    }

    /// Those of which a replica [knows](Self::is_certain) so.
    fn certain(&self) -> BTreeSet<u64> {
        let replicas = Vec::from_iter(self.replicas.iter().filter(|(node, _)| self.holders.contains(node)));
        let mut intact = self.intact();
        intact.retain(|index| replicas.iter().any(|(_, of)| of.copies.contains(index) && self.is_certain(of, *index)));
        intact
    }
}

impl Audit {
    pub(super) fn append(&mut self, shards: &mut Shards, at: usize, group: GroupId, bytes: usize) {
        self.proposed += 1;
        let entry = Entry { id: self.proposed, bytes, slot: 0 };
        self.proposals.push((group, entry, shards.submit(group, at, &entry.content())));
    }

    pub(super) fn acknowledged(&self, group: GroupId) -> u64 {
        self.logs.get(&group).and_then(|log| log.entries.keys().next_back().copied()).unwrap_or(0)
    }

    pub(super) fn on_trim(&mut self, group: GroupId, before: u64) {
        let log = self.logs.entry(group).or_default();
        log.floor = log.floor.max(before);
    }

    /// An entry above the floor.
    pub(super) fn old_entry(&self, group: GroupId, dice: &mut Dice) -> Option<u64> {
        let log = self.logs.get(&group)?;
        let indexes = Vec::from_iter(log.entries.range(log.floor..).map(|(index, _)| *index));
        indexes.get(dice.below(indexes.len().max(1))).copied()
    }

    /// An entry's records on a shard; for a large entry those of its last part.
    pub(super) fn records_of(&self, world: &World, at: usize, group: GroupId, index: u64) -> Vec<Stored> {
        let log = &self.logs[&group];
        let entry = log.entries[&index];
        // The catalog may have just let the replica go.
        let Some(replica) = log.replicas.get(&world.node_at(at)) else { return Vec::new() };
        let mut values = values_on(&world.shards.nodes[at].disk, world.shards.expect(at));
        let values = values.remove(&(replica.uid, replica.incarnation)).unwrap_or_default().into_iter();
        let has_entry =
            |(record, ids): &(Stored, Vec<u64>)| record.header.numbers[0] == entry.slot && ids.contains(&entry.id);
        values.filter(has_entry).map(|(record, _)| record).collect()
    }

    /// Takes note of the copies that a fault has destroyed.
    pub(super) fn on_rot(&mut self, world: &World, at: usize, is_noticed: bool, hides_headers: bool) {
        let node = world.node_at(at);
        let values_of = |log: &Log| log.replicas.get(&node).map(|replica| replica.values.clone()).unwrap_or_default();
        let values_before = Vec::from_iter(self.logs.values().map(values_of));
        for (group, index) in self.read_disk(world, at) {
            let log = self.logs.get_mut(&group).expect("the group has a replica");
            if !is_noticed || log.is_moving {
                log.unnoticed.insert((node, index));
            }
        }
        for (log, values) in self.logs.values_mut().zip(values_before) {
            if let Some(replica) = log.replicas.get_mut(&node).filter(|replica| hides_headers && replica.at == at) {
                let Unconfirmed { passed, at_end } = unconfirmed_on(&world.shards, at, replica.uid);
                replica.doubtful.extend(passed.into_iter().chain(at_end));
                replica.strays.extend(strays_on(&world.shards, at, replica.uid));
                log.has_gaps = true;
            }
            let left = values_of(log);
            let hidden = BTreeSet::from_iter(values.difference(&left).map(|(slot, _)| *slot));
            for (_, replica) in log.replicas.iter_mut().filter(|(other, _)| **other != node) {
                let is_down = !world.shards.nodes[replica.at].is_up();
                if is_down || hides_headers && !hidden.is_empty() {
                    let votes = unconfirmed_on(&world.shards, replica.at, replica.uid).at_end;
                    replica.doubtful.extend(votes.into_iter().filter(|slot| is_down || hidden.contains(slot)));
                }
            }
            log.has_lost_value |= values.iter().any(|value| !log.has_value(value));
            log.lacks_indexes |= log.has_gaps && log.has_lost_value;
            // A lone replica has no second copy of its summaries either.
            log.lacks_indexes |= log.has_gaps && log.replicas.len() < 3;
        }
    }

    pub(super) fn on_replaced(&mut self, world: &World, at: usize) {
        self.read_disk(world, at);
    }

    /// Called once all other nodes have agreed to forget a node.
    pub(super) fn on_forgotten(&self, world: &World, node: NodeId) {
        for (group, log) in &self.logs {
            log.check_release(
                world,
                *group,
                node,
                &Vec::from_iter(log.holders.iter().copied().filter(|of| *of != node)),
            );
        }
    }

    /// Checks that an offline repair from these stopped shards would keep all entries that they have.
    pub(super) fn check_repair(&self, world: &World, group: GroupId, shards: &[usize]) {
        let log = &self.logs[&group];
        let replicas = Vec::from_iter(shards.iter().map(|at| &log.replicas[&world.node_at(*at)]));
        let dir = tempfile::tempdir().expect("there is a directory for temporary files");
        let export = |&at: &usize| {
            let path = dir.path().join(at.to_string());
            write_segments(world.shards.nodes[at].disk.clone(), &path).expect("the files can be written");
            (world.node_at(at), path, world.shards.expect(at))
        };
        let logs = Vec::from_iter(shards.iter().map(export));
        let kept = merged_indexes(&logs, (group, replicas[0].uid), log.floor).expect("the WALs can be merged");
        let intact = replicas.iter().flat_map(|replica| replica.copies.range(log.floor..));
        let lost = BTreeSet::from_iter(intact.filter(|index| !kept.contains(index)));
        assert!(lost.is_empty(), "a repair gives up the entries {lost:?} of group {group}");
    }

    /// A start finds all damage.
    pub(super) fn on_restart(&mut self, node: NodeId) {
        for log in self.logs.values_mut() {
            log.unnoticed.retain(|(other, _)| *other != node);
        }
    }

    /// Updates the copies on a shard's disk, and returns those that have gone.
    fn read_disk(&mut self, world: &World, at: usize) -> Vec<(GroupId, u64)> {
        self.oldest.insert(at, world.shards.nodes[at].disk.extent().oldest);
        let mut durable = world.shards.nodes[at].disk.clone();
        durable.crash(&mut false);
        if !self.read.get(&at).is_some_and(|(earlier, _)| durable.reads_like(earlier)) {
            let values = values_on(&durable, world.shards.expect(at));
            self.read.insert(at, (durable, values));
        }
        let (_, values) = &self.read[&at];
        let mut gone = Vec::new();
        for (group, log) in &mut self.logs {
            let node = world.node_at(at);
            let Some(replica) = log.replicas.get(&node).filter(|replica| replica.at == at) else { continue };
            // A node may learn of its release before the catalog has a leader again. Its copies are checked then.
            if world.shards.nodes[at].is_up() && world.host(node, *group).is_none() {
                continue;
            }
            let records = values.get(&(replica.uid, replica.incarnation)).into_iter().flatten();
            let copies = log.copies_in(records.clone());
            let values =
                records.clone().map(|(record, _)| (record.header.numbers[0], record.header.numbers[2])).collect();
            let voted = log.copies_in(records.filter(|(record, _)| record.header.kind == ACCEPT));
            gone.extend(
                replica.copies.range(log.floor..).filter(|index| !copies.contains(index)).map(|index| (*group, *index)),
            );
            let replica = log.replicas.get_mut(&node).expect("it was just found");
            replica.filled = &copies - &voted;
            replica.copies = copies;
            replica.values = values;
        }
        gone
    }

    fn check_disk(&mut self, world: &World, at: usize) {
        // A stopped node's replica may have migrated with its last step.
        if world.shards.nodes[at].is_up() {
            let mut gone = self.read_disk(world, at);
            gone.retain(|(group, index)| {
                let log = &self.logs[group];
                let node = world.node_at(at);
                // A released replica may run on for a while, and has been checked at its release.
                !log.released.contains(&node) && log.is_certain(&log.replicas[&node], *index)
            });
            assert!(gone.is_empty(), "node {} has given up its copies of (group, index) {gone:?}", world.node_at(at));
        }
    }

    pub(super) fn look_at_all(&mut self, world: &World) {
        self.look(world);
        for at in 0..world.shards.nodes.len() {
            self.check_disk(world, at);
        }
    }

    /// Called after each step.
    pub(super) fn look(&mut self, world: &World) {
        self.proposals.retain(|(group, entry, told)| {
            let outcome = *told.lock().unwrap();
            if let Some(Ok(committed)) = outcome {
                let entries = &mut self.logs.entry(*group).or_default().entries;
                entries.insert(committed.first_index, Entry { slot: committed.slot, ..*entry });
            }
            outcome.is_none()
        });
        let mut changed = BTreeSet::new();
        for group in GROUPS {
            changed.extend(self.follow_replicas(world, group));
        }
        let running = world.running().map(|(at, _)| at);
        changed.extend(running.filter(|at| self.oldest.get(at) != Some(&world.shards.nodes[*at].disk.extent().oldest)));
        for at in changed {
            self.check_disk(world, at);
        }
        self.follow_catalog(world);
    }

    /// Follows a group's replicas to their shards. Returns the shards at which one has arrived.
    fn follow_replicas(&mut self, world: &World, group: GroupId) -> Vec<usize> {
        let log = self.logs.entry(group).or_default();
        let mut arrived = Vec::new();
        for (at, shard) in world.running() {
            let (Some(uid), Some((_, incarnation))) = (shard.uid(group), shard.voters(group)) else { continue };
            let replica = log.replicas.entry(world.node_at(at)).or_insert_with(|| Replica {
                at,
                uid,
                incarnation,
                ..Replica::default()
            });
            if replica.incarnation != incarnation {
                *replica = Replica { at, uid, incarnation, ..Replica::default() };
            } else if replica.at != at {
                replica.at = at;
                arrived.push(at);
            }
        }
        // A replica that the catalog has let go may be deleted at any time.
        log.replicas.retain(|node, _| log.holders.contains(node) || world.host(*node, group).is_some());
        for (node, replica) in &mut log.replicas {
            let is_away = world.shards.nodes[replica.at].shard.as_ref().is_some_and(|shard| shard.uid(group).is_none());
            if is_away && world.host(*node, group).is_none() {
                // It is between two shards, and its old records may go.
                let shards = world.shards_of(*node);
                replica.at = shards[world.shards.nodes[replica.at].moves.shard(group)];
            }
        }
        arrived
    }

    fn follow_catalog(&mut self, world: &World) {
        let leader = world.leader(synod::simulation::DIRECTORIES).and_then(|at| world.shards.nodes[at].shard.as_ref());
        let Some(leader) = leader else { return };
        let slot = leader.info(synod::simulation::DIRECTORIES).map_or(0, |info| info.applied_slot);
        if slot <= self.catalog_slot {
            return;
        }
        self.catalog_slot = slot;
        let layouts = leader.layout().groups;
        for (group, log) in &self.logs {
            let is_dropped = layouts.iter().all(|layout| layout.group != *group);
            let needed = || Vec::from_iter(log.entries.range(log.floor..).map(|(index, _)| index));
            assert!(!is_dropped || needed().is_empty(), "group {group} is dropped with its entries {:?}", needed());
        }
        for layout in layouts {
            let holders = BTreeSet::from_iter(layout.nodes.iter().chain(&layout.leaving).copied());
            let released =
                Vec::from_iter(self.logs.entry(layout.group).or_default().holders.difference(&holders).copied());
            if !released.is_empty() {
                for at in 0..world.shards.nodes.len() {
                    self.check_disk(world, at);
                }
            }
            let log = self.logs.get_mut(&layout.group).expect("it was just added");
            // A further move may have begun since, whose new nodes have nothing yet.
            let staying = Vec::from_iter(log.holders.intersection(&holders).copied());
            for node in &released {
                log.check_release(world, layout.group, *node, &staying);
            }
            for node in released {
                log.replicas.remove(&node);
                log.released.insert(node);
            }
            log.released.retain(|node| !holders.contains(node));
            log.holders = holders;
            log.is_moving = layout.moving;
        }
    }

    /// Whether each replica has all entries that any has.
    pub(super) fn is_complete(&mut self, world: &World) -> bool {
        self.look_at_all(world);
        for (group, log) in self.logs.iter().filter(|(_, log)| !log.lacks_indexes) {
            let mut intact = log.certain();
            intact.retain(|index| log.unnoticed.iter().all(|(_, rotten)| rotten != index));
            for (node, replica) in log.replicas.iter().filter(|(node, _)| log.holders.contains(node)) {
                if let Some(index) = intact.iter().find(|index| !log.is_held(replica, **index)) {
                    tracing::debug!(group, node, index, slot = log.entries[index].slot, "a replica lacks an entry");
                    return false;
                }
            }
        }
        true
    }

    /// The entries that every replica must be able to read.
    pub(super) fn readable(&self, group: GroupId) -> BTreeSet<u64> {
        let log = &self.logs[&group];
        if log.lacks_indexes { BTreeSet::new() } else { log.certain() }
    }

    pub(super) fn check_entry(&self, group: GroupId, index: u64, found: &[u8]) {
        if let Some(entry) = self.logs[&group].entries.get(&index) {
            assert!(entry.content() == found, "entry {index} of group {group} is not the acknowledged one");
        }
    }

    pub(super) fn counts(&self) -> [(&'static str, u64); 3] {
        let sum = |count: fn(&Log) -> usize| self.logs.values().map(count).sum::<usize>() as u64;
        [
            ("entries acknowledged", sum(|log| log.entries.len())),
            ("entries lost on all replicas", sum(|log| log.entries.range(log.floor..).count() - log.intact().len())),
            ("logs with unknown indexes", sum(|log| log.lacks_indexes.into())),
        ]
    }
}
