//! Replays a damaged WAL, and decides whether its replicas may still vote. `docs/internals/recovery.md` has the
//! safety argument.
//!
//! A chosen batch with a damaged body costs no vote: every replica's copy is the same, so
//! [repair](crate::shard::storage::repair) can fetch one. A lost promise or unapplied value is never fetched:
//! [`Salvager::check_votes`] reports the loss.
//!
//! Invariant: a replica votes only if its promise, its commit index and its unapplied values are restored exactly.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use synod_core::{Ballot, Slot};
use synod_wal::index::Index;
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;
use synod_wal::recover::{RecoverError, Recovery, Salvaged, SegmentSource, find_strays};

use super::history::{Gap, History};
use super::{AcceptedValue, RecoveredGroup, Recoverer};
use crate::api::groups::{catalog_group, name_of};
use crate::api::outcome::GroupId;
use crate::api::shard_table::ShardTable;
use crate::codec::persist::{Summary, born_incarnation, is_interim};
use crate::codec::wire::{kind, packed_ballot, record_slot};
use crate::config::Config;
use crate::shard::storage::repair::damage::{DamagedValue, GroupDamage, OwnedRecord};
use crate::shard::storage::wal::position::WalPosition;
use crate::state::catalog::CatalogState;
use crate::state::holes::Holes;
use crate::state::payload::{BATCH, PART};

/// The limit on the bytes of damaged batches that are kept, to be spliced with other nodes' damaged copies.
const REMAINS_BYTES_MAX: usize = 64 << 20;

/// Feeds the findings of [`synod_wal::salvage`] to a [`Recoverer`].
#[derive(Default)]
pub(crate) struct Salvager {
    gaps: Vec<Gap>,
    groups: HashMap<u128, SalvagedGroup>,
    /// By uid and incarnation: how many gaps precede a replica's birth record, and so hide none of its records.
    births: HashMap<(u128, u64), usize>,
    /// The generations of the damaged segments.
    segments: BTreeSet<u64>,
    remains_bytes: usize,
}

#[derive(Default)]
struct SalvagedGroup {
    /// How many gaps precede the group's last record.
    gaps_seen: usize,
    /// Records may be hidden since the last summary.
    needs_summary: bool,
    /// Unapplied values that a hidden record may have replaced.
    doubtful: BTreeSet<Slot>,
    /// The last slot with a value, according to the first summary after the last gap.
    last_slot: Slot,
    /// The catalog in that summary.
    catalog: CatalogState,
    /// Each slot's last damaged record, and the positions of all.
    damaged: BTreeMap<Slot, DamagedValue>,
    damaged_at: BTreeSet<WalPosition>,
    history: History,
}

/// A catalog's state at two points of the WAL.
struct CatalogStates<'a> {
    at_end: &'a CatalogState,
    /// According to the catalog's first summary after the last gap.
    after_gap: &'a CatalogState,
}

impl Salvager {
    /// Takes the next finding of the scan, in WAL order: a record, or damage between records.
    pub(crate) fn on_finding(&mut self, found: Salvaged<'_>, recoverer: &mut Recoverer) {
        match found {
            Salvaged::Damage { generation, .. } => {
                self.segments.insert(generation);
            }
            Salvaged::Gap { generation, offset, bytes } => {
                self.segments.insert(generation);
                self.gaps.push(Gap { position: WalPosition { generation, offset }, bytes });
            }
            Salvaged::Record { place, sequence, header, body, is_intact } => {
                self.take_record(sequence, place, header, body, is_intact, recoverer)
            }
        }
    }

    fn take_record(
        &mut self,
        sequence: u64,
        location: RecordPlace,
        header: &RecordHeader,
        body: &[u8],
        is_intact: bool,
        recoverer: &mut Recoverer,
    ) {
        if let Some(incarnation) = born_incarnation(header) {
            self.births.insert((header.uid, incarnation), self.gaps.len());
            return;
        }
        let slot = record_slot(header);
        let group = self.groups.entry(header.uid).or_default();
        let is_first = !recoverer.groups.contains_key(&header.uid);
        let recovered = recoverer.groups.entry(header.uid).or_default();
        let follows_gap = group.gaps_seen < self.gaps.len();
        group.gaps_seen = self.gaps.len();
        if follows_gap {
            group.lose_track(recovered);
            // Without earlier records nothing is doubtful, and the group may have been created after the gap.
            if is_first {
                recovered.is_paused = false;
            }
        }
        let is_value = matches!(header.kind, kind::ACCEPT | kind::LEARNED | kind::KEPT);
        let has_body = is_intact || header.check_body(body).is_ok();
        // The apply state needs only the header of a batch.
        let is_batch = is_value && matches!(header.flags, BATCH | PART);
        if !has_body && !is_batch {
            return group.skip_record(location, header, recovered);
        }
        if header.kind == kind::ARRIVAL {
            *group = SalvagedGroup { gaps_seen: group.gaps_seen, ..SalvagedGroup::default() };
        } else if is_value {
            group.doubtful.remove(&slot);
            if !is_intact {
                self.remains_bytes += body.len();
                let remains = if self.remains_bytes <= REMAINS_BYTES_MAX {
                    Some(OwnedRecord { header: *header, body: body.to_vec() })
                } else {
                    None
                };
                group.damaged_at.insert(WalPosition::start_of(location));
                group.damaged.insert(slot, DamagedValue { location, ballot: packed_ballot(header), remains });
            }
        } else if group.needs_summary
            && let Some(summary) = Summary::decode(header, body)
        {
            group.resume_from(summary, recovered);
            recoverer.index.trim(header.uid, slot.0);
        }
        let body = if has_body { body } else { &[] };
        group.history.record(sequence, location, header, body, recovered.written());
        recoverer.record_in(sequence, location, header, body);
    }

    /// Scans the gaps for *strays*: records that are intact although the frame around them is lost. Call this after all
    /// other records were replayed.
    ///
    /// A stray may be a leftover from the file's previous use, so it never restores a promise or a vote. Its value or
    /// apply state only enters the group's [`History`], from which [`Self::finish`] rebuilds the log before the gap.
    pub(crate) fn scan_gaps_for_records(
        &mut self,
        source: &mut dyn SegmentSource,
        recovery: &Recovery,
    ) -> Result<(), RecoverError> {
        for gap in &self.gaps {
            let WalPosition { generation, offset } = gap.position;
            let segment = recovery.segments.iter().find(|segment| segment.generation == generation);
            let end = segment.map_or(offset, |segment| segment.bytes_used).min(gap.end().offset);
            find_strays(source, generation, offset..end, &mut |location, header, body| {
                if let Some(group) = self.groups.get_mut(&header.uid) {
                    group.history.record_inside_gap(location, header, body);
                }
            })?;
        }
        Ok(())
    }

    /// The generations of the damaged segments.
    pub(crate) fn segments(&self) -> &BTreeSet<u64> {
        &self.segments
    }

    /// Checks that the damage hides no live promise or vote. `groups` are the shard's static groups and those that
    /// migrated here, each with its creation slot.
    ///
    /// # Errors
    /// A text that names the promise or vote that a replica may have lost.
    pub(crate) fn check_votes(
        &self,
        recoverer: &Recoverer,
        config: &Config,
        shard: usize,
        mut groups: Vec<(GroupId, Slot)>,
        shard_table: &ShardTable,
    ) -> Result<(), String> {
        let mut catalogs = HashMap::new();
        for number in config.shard_map().catalogs(shard) {
            let uid = config.catalog_uid(number);
            let predates_gap = true;
            self.check_replica(recoverer, catalog_group(number), uid, 0, predates_gap)?;
            if let Some(recovered) = recoverer.group(uid)
                && let Some(salvaged) = self.groups.get(&uid)
            {
                let dynamic = recovered.apply.catalog.iter().map(|(slot, created)| (created.id, slot));
                groups.extend(dynamic.filter(|(id, _)| shard_table.away(*id).is_none()));
                catalogs
                    .insert(number, CatalogStates { at_end: &recovered.apply.catalog, after_gap: &salvaged.catalog });
            }
        }
        for (id, created) in groups {
            let incarnation_in = |catalog: &CatalogState| {
                catalog.assignment(id).map_or(Some(0), |assignment| assignment.incarnation_of(config.node))
            };
            let entry = shard_table.roster_entry((id, created));
            let catalog_decides = entry.is_none() && config.shard_map().is_with_catalog(id);
            let catalog = if catalog_decides { catalogs.get(&config.shard_map().catalog(id)) } else { None };
            let incarnation = match catalog {
                Some(catalog) => incarnation_in(catalog.at_end),
                None => entry.unwrap_or_default().incarnation(),
            };
            let Some(incarnation) = incarnation else { continue };
            // A gap can hide all records of a replica, unless the catalog shows that the replica began after the gap.
            let predates_gap = catalog.is_none_or(|CatalogStates { after_gap, .. }| {
                let group_existed = created == Slot::ZERO || after_gap.get(created).is_some();
                group_existed && incarnation_in(after_gap) == Some(incarnation)
            });
            self.check_replica(recoverer, id, config.uid_of_group(id, created), incarnation, predates_gap)?;
        }
        Ok(())
    }

    fn check_replica(
        &self,
        recoverer: &Recoverer,
        id: GroupId,
        uid: u128,
        incarnation: u64,
        predates_gap: bool,
    ) -> Result<(), String> {
        let found = recoverer.group(uid).filter(|group| group.incarnation == incarnation).zip(self.groups.get(&uid));
        if found.is_none() && self.births.get(&(uid, incarnation)) == Some(&self.gaps.len()) {
            return Ok(());
        }
        let is_summarized = found.is_some_and(|(_, group)| group.gaps_seen == self.gaps.len() && !group.needs_summary);
        let is_paused = recoverer.group(uid).is_some_and(|group| group.is_paused);
        // A gap can hide any record. Only a later summary states the promise and lists the votes again.
        let lacks_summary = predates_gap && !self.gaps.is_empty() && !is_summarized;
        if is_paused || lacks_summary {
            return Err(format!("The damage may hide a promise or a vote in {}", name_of(id)));
        }
        let Some((recovered, group)) = found else { return Ok(()) };
        let last = recovered.values.keys().next_back().copied().unwrap_or(recovered.apply.slot);
        let mut unapplied = group.damaged.range(recovered.apply.slot.next()..);
        let damaged = unapplied
            .find(|(slot, value)| value.good_copy().is_none() && group.history.is_newest(**slot, value.location))
            .map(|(slot, _)| *slot);
        let missing_at_end = if last < group.last_slot { Some(last.next()) } else { None };
        // Each unapplied value is a vote that an election may need, so all of them must be present and intact.
        let lost = recovered.hole().or(missing_at_end).or(damaged);
        match lost {
            Some(slot) => Err(format!("The vote for slot {slot} of {} is lost", name_of(id))),
            None => Ok(()),
        }
    }

    /// Extends a finished group's log back across the damage. Returns what remains to be repaired.
    pub(crate) fn finish(
        &mut self,
        uid: u128,
        recovered: &mut RecoveredGroup,
        index: &mut Index,
        oldest_generation: u64,
        is_witness: bool,
    ) -> GroupDamage {
        let SalvagedGroup { mut damaged, damaged_at, history, .. } = self.groups.remove(&uid).unwrap_or_default();
        let replacements: Vec<_> = damaged.keys().filter_map(|slot| Some((*slot, history.newest(*slot)?))).collect();
        let mut damage = history.rebuild(uid, &self.gaps, recovered, index, oldest_generation, is_witness);
        for (slot, newest) in replacements {
            let value = damaged.remove(&slot).expect("the slot was listed");
            let is_indexed =
                index.get(uid, slot.0).is_some_and(|at| damaged_at.contains(&WalPosition::start_of(at.record())));
            if slot > recovered.apply.slot || !is_indexed {
                continue;
            }
            if newest.record() == value.location {
                // No later record replaces the damaged one, so the slot has no location until it is repaired.
                index.vacate(uid, slot.0);
                damage.values.insert(slot, value);
            } else {
                index.insert(uid, slot.0, newest);
            }
        }
        damage
    }
}

impl SalvagedGroup {
    /// Stops applying values until the next summary, because records may be hidden here.
    fn lose_track(&mut self, recovered: &mut RecoveredGroup) {
        self.needs_summary = true;
        self.doubtful = recovered.values.keys().copied().collect();
        self.history.doubt_unchosen();
        recovered.is_paused = true;
        recovered.arrived = false;
        recovered.arriving = false;
    }

    /// Handles a record that is of no use without its body.
    fn skip_record(&mut self, location: RecordPlace, header: &RecordHeader, recovered: &mut RecoveredGroup) {
        self.history.lose_record(location);
        let [slot, promised, migration, _, _, incarnation, _] = header.numbers;
        let is_redundant = match header.kind {
            kind::BASE | kind::KEPT | kind::REQUESTS => true,
            kind::SUMMARY => {
                let is_same_replica = (migration, incarnation) == (recovered.migration, recovered.incarnation);
                // No vote depends on an interim summary's commit index. But the summary may be the group's only one.
                let has_slots = Slot(slot) <= recovered.apply.slot
                    || is_interim(header)
                        && (recovered.apply.slot.0 + 1..=slot).all(|slot| recovered.values.contains_key(&Slot(slot)));
                has_slots && Ballot::unpack(promised) <= recovered.promised && is_same_replica && !recovered.arriving
            }
            _ => false,
        };
        if !is_redundant {
            self.lose_track(recovered);
        }
    }

    /// Takes the acceptor's state from the first summary after a gap. The log begins there until it is rebuilt.
    fn resume_from(&mut self, summary: Summary, recovered: &mut RecoveredGroup) {
        let doubtful = std::mem::take(&mut self.doubtful);
        self.needs_summary = false;
        self.last_slot = summary.accepted.last().map_or(summary.chosen, |(slot, ..)| *slot);
        self.catalog = summary.apply.catalog.clone();
        recovered.reclaimed_to = summary.apply.slot;
        // A summary omits the applied parts of an unfinished large entry.
        if recovered.apply.slot <= summary.apply.slot || recovered.incarnation != summary.stay {
            recovered.apply = summary.apply;
        }
        let applied = recovered.apply.slot;
        // A doubtful value is still this replica's vote only if the summary lists the same ballot and origin.
        recovered.values.retain(|slot, AcceptedValue { ballot, value }| {
            *slot > applied && (!doubtful.contains(slot) || summary.accepted.contains(&(*slot, *ballot, value.origin)))
        });
        recovered.promised = summary.promised;
        recovered.chosen = summary.chosen;
        recovered.is_paused = false;
        recovered.indexes.clear();
        recovered.anchors.clear();
        recovered.holes = Holes::default();
        recovered.follows_gap = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::persist::birth_header;

    /// Whether incarnation 5 of a replica without records may start. `None` is a gap, a number a birth record.
    fn may_start(wal: &[Option<u64>]) -> bool {
        let (mut salvager, mut recoverer) = (Salvager::default(), Recoverer::default());
        for (generation, born) in (1..).zip(wal) {
            let header = born.map(|incarnation| birth_header(7, incarnation));
            let place = RecordPlace { generation, offset: 4096, bytes: 96 };
            let found = match &header {
                Some(header) => Salvaged::Record { place, sequence: generation, header, body: &[], is_intact: true },
                None => Salvaged::Gap { generation, offset: 4096, bytes: 4096 },
            };
            salvager.on_finding(found, &mut recoverer);
        }
        salvager.check_replica(&recoverer, 1, 7, 5, true).is_ok()
    }

    #[test]
    fn only_a_gap_before_its_birth_record_cannot_hide_a_replica() {
        assert!(may_start(&[None, Some(5)]) && may_start(&[Some(5), None, Some(5)]));
        assert!(!may_start(&[None]) && !may_start(&[None, Some(4)]) && !may_start(&[None, Some(5), None]));
    }
}
