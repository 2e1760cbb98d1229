//! Rebuilds a shard's groups by replaying its WAL.
//!
//! Records arrive in WAL order. A group's promise is the highest ballot in any record. Its commit index is the highest
//! that a record reports, limited to the values present. Its apply state starts from a summary and replays the headers
//! of later chosen values.
//!
//! A vote is sent only once its record is durable, so an intact WAL has every promise and vote that a peer may have
//! counted. Chosen values are applied and stay readable through the index. All later values go back to the replica as
//! its votes: one of them may be an acknowledged entry whose commit index was not recorded here yet. A WAL with damage
//! is replayed through [`salvage`].
//!
//! Invariants:
//! - Only values above the apply state are held in memory.
//! - A malformed record is reported in [`Recoverer::malformed`], and replay continues.

mod history;
pub(crate) mod salvage;

use std::collections::{BTreeMap, HashMap, HashSet};

use synod_core::{Ballot, Body, Record, Recovered, Slot, Value};
use synod_wal::PAGE_BYTES;
use synod_wal::frame::FRAME_HEADER_BYTES;
use synod_wal::index::{Index, SlotLocation};
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use crate::api::groups::name_of;
use crate::api::roster::Roster;
use crate::codec::persist::{Summary, base_of, is_interim, kept_effect, page_of, readable_runs, record_header};
use crate::codec::wire::{RECORD_VERSION, kind, packed_ballot, value_with};
use crate::config::Config;
use crate::shard::group::stored::LogExtent;
use crate::state::anchors::{Anchor, Anchors, WRITTEN_AT_START, padding};
use crate::state::apply::{ApplyState, Effect};
use crate::state::compacted::{CompactedValue, CompactedValues, Copied, LogStart};
use crate::state::compression;
use crate::state::holes::{Holes, RecordedHoles};
use crate::state::indexes::Indexes;
use crate::state::kind::has_user_entries;
use crate::state::payload::{BATCH, Payload, PayloadLocation};
use crate::state::requests::pages::PagePlace;
use crate::state::requests::table::RequestTable;

/// The last value that the WAL has for a slot.
struct AcceptedValue {
    /// The ballot at which the value was accepted.
    ballot: Ballot,
    value: Value<Payload>,
}

/// One group's state, as recovered from the WAL.
#[derive(Default)]
pub(crate) struct RecoveredGroup {
    promised: Ballot,
    chosen: Slot,
    pub(crate) apply: ApplyState,
    /// Paxos values above the apply state.
    values: BTreeMap<Slot, AcceptedValue>,
    pub(crate) indexes: Indexes,
    pub(crate) requests: RequestTable,
    /// Slots up to this one may be missing from the WAL.
    pub(crate) reclaimed_to: Slot,
    /// The number of the migration that brought the group into this WAL; 0 if it never migrated.
    pub(crate) migration: u64,
    /// The replica incarnation that the records belong to.
    pub(crate) incarnation: u64,
    /// The migration's `ARRIVAL` record was replayed, so all `READABLE` records after it are present too.
    arrived: bool,
    /// The next summary is the migration's: chosen values that it already covers follow it.
    arriving: bool,
    /// Damage may hide records since the last summary, so no value is applied.
    is_paused: bool,
    /// Where the group's log can begin: at summaries (`anchors`), and before compaction copies (`bases`).
    pub(crate) anchors: Anchors,
    pub(crate) bases: Anchors,
    /// WAL bytes used by the group's values up to slot `counted`.
    written: u64,
    pub(crate) counted: Slot,
    /// The chosen values that compaction copied to the WAL's tail.
    copies: CompactedValues,
    pub(crate) copied: Copied,
    pub(crate) holes: Holes,
    /// According to the last summary.
    pub(crate) recorded_holes: Option<RecordedHoles>,
    /// The log begins at the first summary after a gap. The values before the gap are not absent, but yet to be salvaged.
    follows_gap: bool,
    /// For a catalog: every dynamic group that it has listed in this WAL, by creation slot.
    pub(crate) listed: BTreeMap<Slot, u64>,
}

/// The Paxos values of one WAL frame, which are charged equal shares of its padding.
#[derive(Default)]
struct FramePadding {
    sequence: u64,
    /// The offset of the frame's first record.
    start: u64,
    end: u64,
    uids: Vec<u128>,
}

/// Replays WAL records into per-group state.
#[derive(Default)]
pub(crate) struct Recoverer {
    groups: HashMap<u128, RecoveredGroup>,
    pub(crate) index: Index,
    /// The location and group uid of the first malformed record.
    pub(crate) malformed: Option<(RecordPlace, u128)>,
    padding: FramePadding,
}

/// The WAL's records are intact, but a group's slots have a gap.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the log of {} lacks slot {slot}, which was chosen: it cannot vote. Replace this replica", name_of(*.group))]
pub(crate) struct MissingSlot {
    group: u64,
    slot: Slot,
}

impl Recoverer {
    /// Replays the next record.
    pub(crate) fn record(&mut self, location: RecordPlace, header: &RecordHeader, body: &[u8]) {
        self.record_in(0, location, header, body);
    }

    /// Like [`Recoverer::record`], with the sequence number of the record's WAL frame.
    pub(crate) fn record_in(&mut self, sequence: u64, location: RecordPlace, header: &RecordHeader, body: &[u8]) {
        if sequence != self.padding.sequence {
            self.share_padding();
            self.padding = FramePadding { sequence, start: location.offset, ..FramePadding::default() };
        }
        self.padding.end = location.offset + u64::from(location.bytes);
        let reclaimed_to = self.reclaimed_to(header.uid);
        self.replay_unindexed(location, header, body);
        if header.kind == kind::ARRIVAL {
            self.index.remove(header.uid);
        }
        if self.reclaimed_to(header.uid) > reclaimed_to {
            // Values stored for these slots may never have been chosen, so they must not be served.
            self.index.trim(header.uid, self.reclaimed_to(header.uid).0);
        }
        if header.kind == kind::ACCEPT || header.kind == kind::LEARNED {
            let RecordPlace { generation, offset, bytes } = location;
            let [slot, ballot, .., client, _] = header.numbers;
            let location = SlotLocation { generation, offset, bytes, ballot };
            self.index.insert(header.uid, slot, location);
            let group = self.groups.get_mut(&header.uid).expect("replay has added the group");
            if slot > group.counted.0 && has_user_entries(header.flags, client) {
                group.counted = Slot(slot);
                group.written += u64::from(bytes);
                self.padding.uids.push(header.uid);
            }
        }
    }

    /// Charges the last WAL frame's padding to its Paxos values.
    fn share_padding(&mut self) {
        let FramePadding { start, end, uids, .. } = std::mem::take(&mut self.padding);
        let begin = start.saturating_sub(FRAME_HEADER_BYTES as u64);
        let used = end.saturating_sub(begin);
        let each = padding(used.next_multiple_of(PAGE_BYTES as u64), used, uids.len());
        for uid in uids {
            if let Some(group) = self.groups.get_mut(&uid) {
                group.written += each;
            }
        }
    }

    /// Like [`Recoverer::record`], without updating the WAL index.
    pub(crate) fn replay_unindexed(&mut self, location: RecordPlace, header: &RecordHeader, body: &[u8]) {
        let group = self.groups.entry(header.uid).or_default();
        let is_malformed = group.replay(self.padding.sequence, location, header, body).is_none();
        if is_malformed && self.malformed.is_none() {
            self.malformed = Some((location, header.uid));
        }
    }

    /// A group's state so far; `None` if it has no records.
    pub(crate) fn group(&self, uid: u128) -> Option<&RecoveredGroup> {
        self.groups.get(&uid)
    }

    /// Takes a group's recovered state. A group without records starts empty.
    ///
    /// # Errors
    /// If the group's slots have a gap.
    pub(crate) fn finish(
        &mut self,
        group: u64,
        uid: u128,
    ) -> Result<(Recovered<Payload>, RecoveredGroup), MissingSlot> {
        let (recovered, found, hole) = self.finish_up_to_hole(uid);
        match hole {
            Some(slot) => Err(MissingSlot { group, slot }),
            None => Ok((recovered, found)),
        }
    }

    /// Like [`Recoverer::finish`], but on a gap returns the state before it and the first missing slot.
    pub(crate) fn finish_up_to_hole(&mut self, uid: u128) -> (Recovered<Payload>, RecoveredGroup, Option<Slot>) {
        self.share_padding();
        let mut recovered = self.groups.remove(&uid).unwrap_or_default();
        recovered.advance();
        recovered.requests.truncate(recovered.apply.next_index);
        recovered.restore_copies(uid, &mut self.index);
        let floor = recovered.apply.slot;
        debug_assert!(recovered.values.keys().all(|slot| *slot > floor), "only unapplied values are held");
        let mut entries = Vec::new();
        let mut next = floor.next();
        let mut hole = None;
        // The unapplied values are the replica's votes. A missing slot among them is a lost vote, which is reported.
        for (slot, AcceptedValue { ballot, value }) in std::mem::take(&mut recovered.values) {
            if slot != next {
                hole = Some(next);
                break;
            }
            next = next.next();
            entries.push((ballot, value));
        }
        // The apply state now covers all chosen values. Chosen values lost in a crash are learned again from peers.
        let promised = recovered.promised;
        let configuration = recovered.apply.configuration.clone();
        (Recovered { promised, floor, configuration, chosen: floor, entries }, recovered, hole)
    }

    /// The last slot of a group that may be missing from the WAL, according to the records so far.
    pub(crate) fn reclaimed_to(&self, uid: u128) -> Slot {
        self.groups.get(&uid).map_or(Slot::ZERO, |group| group.reclaimed_to)
    }

    /// The replica incarnation that a group's records belong to.
    pub(crate) fn incarnation(&self, uid: u128) -> u64 {
        self.groups.get(&uid).map_or(0, |group| group.incarnation)
    }

    /// The uids of groups that are placed only on other nodes. Their remaining records are incomplete. Call this before
    /// any group is finished.
    pub(crate) fn absent(&self, config: &Config, roster: &Roster) -> HashSet<u128> {
        let mut absent = HashSet::new();
        for ((id, slot), entry) in roster.iter() {
            let uid = config.uid_of_group(id, slot);
            if entry.incarnation() != Some(self.incarnation(uid)) {
                absent.insert(uid);
            }
        }
        for number in 0..config.first_shards() as u64 {
            let Some(catalog) = self.group(config.catalog_uid(number)).map(|group| &group.apply.catalog) else {
                continue;
            };
            let Some(placements) = catalog.placements() else { continue };
            for (id, assignment) in &placements.groups {
                let slot = catalog.find(*id).map_or(Slot::ZERO, |(slot, _)| slot);
                let uid = config.uid_of_group(*id, slot);
                let catalog_decides = config.shard_map().is_with_catalog(*id) && roster.get((*id, slot)).is_none();
                if catalog_decides && assignment.incarnation_of(config.node) != Some(self.incarnation(uid)) {
                    absent.insert(uid);
                }
            }
        }
        absent
    }

    /// Discards the groups that were not finished: they have been dropped.
    pub(crate) fn discard_unfinished(&mut self) {
        for (uid, _) in self.groups.drain() {
            self.index.remove(uid);
        }
    }
}

/// A group's essential state, which must be equal before and after its WAL is copied.
#[derive(PartialEq, Debug)]
pub(crate) struct GroupDigest {
    promised: Ballot,
    recorded_chosen: Slot,
    reclaimed_to: Slot,
    apply: ApplyState,
    indexes: Indexes,
    /// The values accepted above the apply state, as record headers.
    accepted: Vec<RecordHeader>,
    /// Compaction copies: their slots with their entries, and the slots of their bases.
    copies: (Vec<(Slot, u64, u64)>, Vec<Slot>),
    holes: Holes,
}

impl RecoveredGroup {
    /// The group's essential state, for comparison.
    pub(crate) fn digest(&self, uid: u128) -> GroupDigest {
        let record = |(slot, AcceptedValue { ballot, value }): (&Slot, &AcceptedValue)| {
            let record = Record::Accept { slot: *slot, ballot: *ballot, first: Slot::ZERO, value: value.clone() };
            record_header(uid, Slot::ZERO, &record)
        };
        GroupDigest {
            promised: self.promised,
            recorded_chosen: self.chosen,
            reclaimed_to: self.reclaimed_to,
            apply: self.apply.clone(),
            indexes: self.indexes.clone(),
            accepted: self.values.iter().map(record).collect(),
            copies: self.copies.digest(),
            holes: self.holes.clone(),
        }
    }

    /// WAL bytes used by the group's values, as [`Anchor::written`] counts them.
    pub(crate) fn written(&self) -> u64 {
        WRITTEN_AT_START + self.written
    }

    /// Takes the part of the log that the WAL holds.
    pub(crate) fn take_extent(&mut self) -> LogExtent {
        LogExtent {
            indexes: std::mem::take(&mut self.indexes),
            reclaimed_to: self.reclaimed_to,
            holes: std::mem::take(&mut self.holes),
            floor: self.recorded_holes.map_or(0, |holes| holes.floor),
        }
    }

    /// The first missing slot that is followed by a present one.
    pub(crate) fn hole(&self) -> Option<Slot> {
        let mut expected = self.apply.slot.next();
        for present in self.values.keys() {
            if *present != expected {
                return Some(expected);
            }
            expected = expected.next();
        }
        None
    }

    /// The group's summary: promise, commit index, apply state and unapplied slots.
    pub(crate) fn summary(&self) -> Summary {
        let accepted = self.values.iter().map(|(slot, accepted)| (*slot, accepted.ballot, accepted.value.origin));
        Summary {
            promised: self.promised,
            chosen: self.chosen,
            apply: self.apply.at_entry_boundary(),
            arrival: self.migration,
            stay: self.incarnation,
            accepted: accepted.collect(),
            holes: self.recorded_holes,
        }
    }

    /// The highest commit index in the records. Values below it may be missing.
    pub(crate) fn recorded_chosen(&self) -> Slot {
        self.chosen
    }

    /// Completes the log with the copies, once all records are replayed.
    fn restore_copies(&mut self, uid: u128, index: &mut Index) {
        let copies = std::mem::take(&mut self.copies);
        let recorded = self.recorded_holes.map(RecordedHoles::slots);
        let skipped = self.holes.clone();
        for hole in skipped.iter() {
            let slots = Slot(hole.start)..Slot(hole.end);
            let bytes = copies.values.range(slots.clone()).map(|(_, value)| u64::from(value.location.bytes)).sum();
            self.written += bytes;
            self.anchors.add_written(slots.end.prev(), bytes);
        }
        let late_bases = Vec::from_iter(copies.bases.values().copied().filter(|base| skipped.contains(base.slot)));
        let Self { reclaimed_to, indexes, anchors, bases, holes, apply, .. } = self;
        let start = LogStart { gone: reclaimed_to, indexes, anchors, bases, holes, next_index: apply.next_index };
        self.copied = copies.restore(uid, if self.follows_gap { None } else { recorded.clone() }, start, index);
        // A hole that the last summary does not list was trimmed.
        let listed_from = recorded.map_or(u64::MAX, |slots| slots.start().0);
        let Some(hole) = self.holes.iter().rfind(|hole| hole.start < listed_from) else { return };
        let start = Slot(hole.end.min(listed_from) - 1);
        for base in late_bases.into_iter().filter(|base| base.slot == start) {
            self.bases.insert(Anchor { written: WRITTEN_AT_START, ..base });
        }
        self.reclaimed_to = start;
        self.holes.remove(Slot::ZERO..=start);
        self.indexes.trim(start);
        self.anchors.trim(start);
        self.bases.trim(start);
        index.trim(uid, start.0);
    }

    /// Replays one record of the WAL frame `sequence`; `None` if the record is malformed.
    pub(crate) fn replay(
        &mut self,
        sequence: u64,
        location: RecordPlace,
        header: &RecordHeader,
        body: &[u8],
    ) -> Option<()> {
        if header.version != RECORD_VERSION {
            return None;
        }
        let [slot, ballot, _, _, chosen, _, _] = header.numbers;
        let slot = Slot(slot);
        let ballot = Ballot::unpack(ballot);
        let value = || value_with(header, body, PayloadLocation::Owned(body.into())).ok();
        match header.kind {
            kind::PROMISE => self.promised = self.promised.max(ballot),
            kind::CHOSEN => {}
            kind::ACCEPT | kind::LEARNED => {
                // A damaged batch is replayed without its body.
                let has_body = body.len() == header.body_len as usize;
                if header.flags == BATCH
                    && has_body
                    && compression::count_entries(body).ok()? != header.entries as usize
                {
                    return None;
                }
                // An Accept is also a promise of its ballot, which may have no record of its own.
                self.promised = self.promised.max(ballot);
                // A later record for a slot replaces the earlier vote.
                if slot > self.apply.slot {
                    self.values.insert(slot, AcceptedValue { ballot, value: value()? });
                } else if self.arrived {
                    self.holes.remove(slot..=slot);
                }
            }
            kind::SUMMARY => {
                self.replay_summary(Summary::decode(header, body)?, is_interim(header), sequence, location)
            }
            // All earlier records belong to a previous incarnation of the group in this WAL.
            kind::ARRIVAL => {
                let [migration, .., incarnation, _] = header.numbers;
                *self = if incarnation > 0 {
                    Self { incarnation, ..Self::default() }
                } else {
                    Self { migration, arrived: true, arriving: true, ..Self::default() }
                };
            }
            kind::BASE => {
                let (apply, _) = base_of(header, body)?;
                let slot = apply.slot;
                let next_index = apply.next_index;
                let anchor = Anchor { slot, next_index, written: self.written(), location, sequence };
                self.copies.bases.insert(slot, anchor);
            }
            kind::KEPT => {
                self.promised = self.promised.max(ballot);
                let RecordPlace { generation, offset, bytes } = location;
                let location = SlotLocation { generation, offset, bytes, ballot: packed_ballot(header) };
                self.copies.values.insert(slot, CompactedValue { location, effect: kept_effect(header)? });
                if slot > self.apply.slot {
                    self.values.insert(slot, AcceptedValue { ballot, value: value()? });
                    // Compaction and repair copy only chosen values.
                    self.chosen = self.chosen.max(slot);
                }
            }
            kind::REQUESTS => {
                let page = page_of(header, body)?;
                let place = PagePlace { generation: location.generation, sequence };
                self.requests.saved.insert(&page.indexes, location.bytes.into(), Some(place));
                // The pages of earlier hours must not pile up in memory.
                self.requests.sweep(self.apply.request_span().start, 2 * page.requests.len());
                self.requests.insert_page(page);
            }
            // The `ARRIVAL` record was in a reclaimed segment, so a later summary defines the readable range.
            kind::READABLE if !self.arrived => {}
            kind::READABLE => self.replay_readable(slot, body)?,
            _ => return None,
        }
        // Every record carries a commit index, and a learned value is itself chosen.
        self.chosen = self.chosen.max(Slot(chosen));
        if header.kind == kind::LEARNED {
            self.chosen = self.chosen.max(slot);
        }
        self.advance();
        Some(())
    }

    fn replay_summary(&mut self, summary: Summary, is_interim: bool, sequence: u64, location: RecordPlace) {
        let slot = summary.apply.slot;
        let next_index = summary.apply.next_index;
        let anchor = Anchor { slot, next_index, written: self.written(), location, sequence };
        self.promised = self.promised.max(summary.promised);
        let kept = summary.holes.and_then(|holes| holes.kept);
        self.advance_to(kept.unwrap_or(slot));
        let is_ahead = slot > self.apply.slot;
        let differs = slot == self.apply.slot && !self.apply.is_persisted_as(&summary.apply);
        if is_ahead || differs {
            if kept == Some(self.apply.slot) {
                self.holes.open(self.apply.slot.next()..=slot, self.apply.next_index..next_index, &mut self.indexes);
            } else {
                // Either the slots in between were in reclaimed segments, or the replica installed a peer's state
                // and its own values for those slots were never chosen.
                if !self.arriving {
                    self.reclaimed_to = slot;
                }
                // Compaction may have copied the slots in between, and writes no base where a summary stays.
                for anchor in self.anchors.iter().filter(|anchor| anchor.slot < slot) {
                    self.copies.bases.entry(anchor.slot).or_insert(*anchor);
                }
                self.indexes.clear();
                self.anchors.clear();
                self.holes = Holes::default();
            }
            self.apply = summary.apply;
            self.listed.extend(self.apply.catalog.iter().map(|(slot, group)| (slot, group.id)));
            // The summary holds no values, so the votes for later slots stay.
            self.values = self.values.split_off(&slot.next());
        }
        // An anchor lets earlier segments go. An interim summary may be lost, so it is one only if the log begins there.
        let begins_log = slot > Slot::ZERO && slot == self.reclaimed_to && self.anchors.last().is_none();
        if !self.arriving && (!is_interim || begins_log) {
            self.anchors.insert(anchor);
        }
        if let Some(holes) = summary.holes
            && self.arriving
        {
            // The values that follow take their slots out again.
            self.holes.add(holes.slots());
        }
        self.recorded_holes = summary.holes.map(|holes| RecordedHoles { kept: None, ..holes });
        self.chosen = self.chosen.max(summary.chosen);
        self.migration = summary.arrival;
        self.incarnation = summary.stay;
        self.arriving = false;
    }

    /// Replays a migrated group's readable slots after `reclaimed_to`. Its summary has already been replayed.
    fn replay_readable(&mut self, reclaimed_to: Slot, body: &[u8]) -> Option<()> {
        for (first, slots, index) in readable_runs(body)? {
            let last = first.0.checked_add(slots)?.checked_sub(1)?;
            let is_ordered = self.indexes.last().is_none_or(|(previous, before)| previous < first && before < index);
            let is_in_log = first > reclaimed_to && last <= self.apply.slot.0 && index < self.apply.next_index;
            if slots == 0 || !is_in_log || !is_ordered {
                return None;
            }
            self.indexes.push(Slot(last), slots, index);
        }
        self.reclaimed_to = reclaimed_to;
        Some(())
    }

    /// Applies the chosen values that are present.
    fn advance(&mut self) {
        self.advance_to(self.chosen);
    }

    fn advance_to(&mut self, up_to: Slot) {
        while self.apply.slot < up_to
            && !self.is_paused
            && let Some(AcceptedValue { value, .. }) = self.values.remove(&self.apply.slot.next())
        {
            let slot = self.apply.slot.next();
            let span_end = self.apply.request_span().end;
            let effect = self.apply.apply(slot, &value);
            if let Body::Batch(batch) = &value.body {
                self.requests.on_applied(batch, span_end, &self.apply, drop);
            }
            if let (Effect::Entries { first_index }, Body::Batch(batch)) = (effect, &value.body) {
                // A witness (a vote-only replica) has no entries to read.
                if !value.is_stub() {
                    self.indexes.push(slot, batch.header().slots(), first_index);
                }
            } else if let Some(created) = self.apply.catalog.get(slot) {
                self.listed.insert(slot, created.id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_core::MemberId;
    use synod_wal::record::body_crc;

    use super::*;
    use crate::api::batch::Entries;
    use crate::codec::persist::{arrival_header, base_record, kept_header, readable_record};
    use crate::state::kind::KindFields;
    use crate::state::large::PartOf;
    use crate::state::payload::BatchHeader;
    use crate::state::sessions::command::Command;
    use crate::state::sessions::ids::SessionId;

    fn ballot(round: u64) -> Ballot {
        Ballot::new(round, MemberId(1))
    }

    fn batch(origin: Ballot, entry: &[u8]) -> Value<Payload> {
        let entries = Entries::one(entry).unwrap();
        let crc = body_crc(&entries.parts(&mut Vec::new()));
        let header =
            BatchHeader { entries: 1, bytes: entries.body_bytes() as u32, crc, client: 0, sequence: 0, part: None };
        Value { origin, body: Body::Batch(Payload::new(header, PayloadLocation::Closed(entries))) }
    }

    fn feed(recoverer: &mut Recoverer, chosen: u64, record: &Record<Payload>) {
        let header = record_header(7, Slot(chosen), record);
        let body = match record {
            Record::Accept { value: Value { body: Body::Batch(p), .. }, .. }
            | Record::Learned { value: Value { body: Body::Batch(p), .. }, .. } => p.with_body(<[u8]>::to_vec),
            _ => Vec::new(),
        };
        recoverer.record(RecordPlace { generation: 1, offset: 0, bytes: 96 }, &header, &body);
    }

    fn accept(slot: u64, round: u64, value: Value<Payload>) -> Record<Payload> {
        Record::Accept { slot: Slot(slot), ballot: ballot(round), first: Slot(1), value }
    }

    fn epoch_start(round: u64) -> Value<Payload> {
        Value { origin: ballot(round), body: Body::EpochStart }
    }

    fn feed_raw(recoverer: &mut Recoverer, (header, body): (RecordHeader, Vec<u8>)) {
        recoverer.record(RecordPlace { generation: 2, offset: 0, bytes: 96 }, &header, &body);
    }

    /// Replays a migration into this WAL: the summary is newer than the values that follow it.
    fn arrive(recoverer: &mut Recoverer, number: u64) {
        feed_raw(recoverer, (arrival_header(7, number), Vec::new()));
        let mut apply = ApplyState::default();
        apply.apply(Slot(1), &epoch_start(1));
        for slot in 2..=4 {
            apply.apply(Slot(slot), &batch(ballot(1), b"entry"));
        }
        let accepted = vec![(Slot(5), ballot(1), ballot(1))];
        let summary =
            Summary { promised: ballot(6), chosen: Slot(4), apply, arrival: number, stay: 0, accepted, holes: None };
        feed_raw(recoverer, summary.encode(7));
        (3..=4).for_each(|slot| feed(recoverer, 0, &accept(slot, 1, batch(ballot(1), b"entry"))));
        feed(recoverer, 0, &accept(5, 1, batch(ballot(1), b"not chosen")));
        let runs = [(Slot(3), 1, 2), (Slot(4), 1, 3)];
        feed_raw(recoverer, readable_record(7, Slot(2), &runs));
    }

    #[test]
    fn a_group_that_came_from_another_shard_is_what_it_was() {
        let mut recoverer = Recoverer::default();
        // Records of an earlier incarnation must be ignored.
        feed(&mut recoverer, 0, &Record::Promise { ballot: ballot(9) });
        feed(&mut recoverer, 1, &accept(1, 9, epoch_start(9)));
        arrive(&mut recoverer, 3);
        assert!((1..=2).all(|slot| recoverer.index.get(7, slot).is_none()));
        assert!((3..=5).all(|slot| recoverer.index.get(7, slot).is_some()));
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!((recovered.promised, recovered.chosen, recovered.entries.len()), (ballot(6), Slot(4), 1));
        assert_eq!((group.migration, group.reclaimed_to, group.apply.next_index), (3, Slot(2), 4));
        assert_eq!(Vec::from_iter(group.indexes.iter_from(0)), [(Slot(3), 2), (Slot(4), 3)]);
        assert_eq!(recoverer.malformed, None);
    }

    #[test]
    fn an_arrival_may_be_gone_behind_a_later_summary() {
        let mut complete = Recoverer::default();
        arrive(&mut complete, 3);
        let summary = complete.group(7).unwrap().summary();
        // The segment with the `ARRIVAL` record was reclaimed; the rest is meaningless until the next summary.
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 0, &accept(4, 1, batch(ballot(1), b"entry")));
        feed(&mut recoverer, 0, &accept(5, 1, batch(ballot(1), b"not chosen")));
        feed_raw(&mut recoverer, readable_record(7, Slot(2), &[(Slot(3), 1, 2), (Slot(4), 1, 3)]));
        feed_raw(&mut recoverer, summary.encode(7));
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!((recovered.promised, recovered.chosen, recovered.entries.len()), (ballot(6), Slot(4), 1));
        assert_eq!((group.migration, group.reclaimed_to), (3, Slot(4)));
        assert!(recoverer.malformed.is_none() && group.indexes.last().is_none());
    }

    /// Recovers a WAL whose oldest segment was compacted into copies of `slots`. A summary covers the chosen slots up
    /// to 4.
    fn copied(slots: &[u64]) -> (Recoverer, RecoveredGroup) {
        let mut recoverer = Recoverer::default();
        let mut apply = ApplyState::default();
        apply.apply(Slot(1), &epoch_start(1));
        apply.apply(Slot(2), &batch(ballot(1), b"entry"));
        feed_raw(&mut recoverer, base_record(7, &apply, true));
        for slot in slots {
            let value = record_header(7, Slot(4), &accept(*slot, 1, batch(ballot(1), b"entry")));
            feed_raw(&mut recoverer, (kept_header(&value, slot - 1), Vec::new()));
        }
        for slot in 3..=4 {
            apply.apply(Slot(slot), &batch(ballot(1), b"entry"));
        }
        let summary = Summary {
            promised: ballot(1),
            chosen: Slot(4),
            apply,
            arrival: 0,
            stay: 0,
            accepted: Vec::new(),
            holes: None,
        };
        feed_raw(&mut recoverer, summary.encode(7));
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!((recovered.chosen, group.apply.next_index, recoverer.malformed), (Slot(4), 4, None));
        (recoverer, group)
    }

    #[test]
    fn what_was_written_again_is_the_beginning_of_the_log() {
        let (recoverer, group) = copied(&[4, 3, 4]);
        assert_eq!((group.reclaimed_to, group.copied.to), (Slot(2), Slot(4)));
        assert_eq!(Vec::from_iter(group.indexes.iter_from(0)), [(Slot(3), 2), (Slot(4), 3)]);
        assert!((3..=4).all(|slot| recoverer.index.get(7, slot).is_some()));
    }

    #[test]
    fn copies_with_a_gap_before_the_rest_of_the_log_do_not_count() {
        for slots in [&[3][..], &[4], &[]] {
            let (recoverer, group) = copied(slots);
            assert_eq!(group.reclaimed_to, Slot(4), "{slots:?}");
            assert!(group.indexes.last().is_none() && (1..=4).all(|slot| recoverer.index.get(7, slot).is_none()));
        }
    }

    #[test]
    fn what_can_be_read_of_a_group_must_make_sense() {
        for runs in [vec![(Slot(2), 1, 2)], vec![(Slot(5), 1, 3)], vec![(Slot(3), 0, 2)], vec![(Slot(3), 1, 9)]] {
            let mut recoverer = Recoverer::default();
            arrive(&mut recoverer, 1);
            feed_raw(&mut recoverer, readable_record(7, Slot(2), &runs));
            assert!(recoverer.malformed.is_some(), "{runs:?}");
        }
    }

    #[test]
    fn a_promise_made_only_by_an_accept_is_found() {
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 0, &Record::Promise { ballot: ballot(2) });
        feed(&mut recoverer, 0, &accept(1, 5, epoch_start(5)));
        let (recovered, _) = recoverer.finish(1, 7).unwrap();
        assert_eq!(recovered.promised, ballot(5));
        assert_eq!(recovered.entries.len(), 1);
    }

    #[test]
    fn the_last_vote_for_a_slot_counts_and_the_chosen_are_applied() {
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 0, &accept(1, 1, epoch_start(1)));
        feed(&mut recoverer, 0, &accept(2, 1, batch(ballot(1), b"old")));
        feed(&mut recoverer, 1, &accept(2, 2, epoch_start(2)));
        feed(&mut recoverer, 2, &accept(3, 2, batch(ballot(2), b"new")));
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!((recovered.floor, recovered.chosen), (Slot(2), Slot(2)));
        assert_eq!(recovered.entries.len(), 1);
        assert_eq!(group.apply.next_index, 1);
        // A lagging replica requests epoch starts too, though they have no entries.
        assert!((1..=3).all(|slot| recoverer.index.get(7, slot).is_some()));
    }

    #[test]
    fn a_chosen_prefix_beyond_the_values_is_learned_again() {
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 0, &accept(1, 1, epoch_start(1)));
        feed(&mut recoverer, 9, &Record::Chosen);
        let (recovered, _) = recoverer.finish(1, 7).unwrap();
        assert_eq!(recovered.chosen, Slot(1));
    }

    #[test]
    fn a_summary_replaces_what_was_trimmed() {
        let mut apply = ApplyState::default();
        apply.apply(Slot(1), &epoch_start(1));
        apply.apply(Slot(2), &batch(ballot(1), b"gone"));
        let summary =
            Summary { promised: ballot(4), chosen: Slot(2), apply, arrival: 0, stay: 0, accepted: vec![], holes: None };
        let mut recoverer = Recoverer::default();
        let (header, body) = summary.encode(7);
        recoverer.record(RecordPlace { generation: 2, offset: 0, bytes: 96 }, &header, &body);
        feed(&mut recoverer, 3, &accept(3, 4, batch(ballot(1), b"kept")));
        feed(&mut recoverer, 3, &Record::Chosen);
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!(recovered.promised, ballot(4));
        assert_eq!(Vec::from_iter(group.indexes.iter_from(0)), [(Slot(3), 2)]);
    }

    /// A batch of one entry in a session, or a command if `client` is a command's.
    fn in_session(client: u64, sequence: u64) -> Value<Payload> {
        let entries = Entries::one(b"").unwrap();
        let crc = body_crc(&entries.parts(&mut Vec::new()));
        let header = BatchHeader { entries: 1, bytes: entries.body_bytes() as u32, crc, client, sequence, part: None };
        Value { origin: ballot(1), body: Body::Batch(Payload::new(header, PayloadLocation::Closed(entries))) }
    }

    #[test]
    fn sessions_survive_summary_and_restart_and_ended_ones_do_not_come_back() {
        let KindFields { client: open, sequence: max } = Command::Open { sessions_max: 8 }.kind_fields();
        let KindFields { client: close, sequence: third } = Command::Close { session: SessionId(3) }.kind_fields();
        let mut apply = ApplyState::default();
        apply.apply(Slot(1), &epoch_start(1));
        apply.apply(Slot(2), &in_session(open, max));
        apply.apply(Slot(3), &in_session(open, max));
        apply.apply(Slot(4), &in_session(2, 1));
        let summary = Summary {
            promised: ballot(1),
            chosen: Slot(4),
            apply: apply.clone(),
            arrival: 0,
            stay: 0,
            accepted: vec![],
            holes: None,
        };
        let mut recoverer = Recoverer::default();
        let (header, body) = summary.encode(7);
        recoverer.record(RecordPlace { generation: 2, offset: 0, bytes: 96 }, &header, &body);
        // After the summary: one more batch, and the end of the other session.
        feed(&mut recoverer, 6, &accept(5, 1, in_session(2, 2)));
        feed(&mut recoverer, 6, &accept(6, 1, in_session(close, third)));
        feed(&mut recoverer, 6, &Record::Chosen);
        let (_, mut group) = recoverer.finish(1, 7).unwrap();
        apply.apply(Slot(5), &in_session(2, 2));
        apply.apply(Slot(6), &in_session(close, third));
        assert_eq!(group.apply, apply);
        let again = [in_session(2, 1), in_session(2, 2), in_session(3, 1)];
        let effects: Vec<Effect> =
            (7..).zip(&again).map(|(slot, value)| group.apply.apply(Slot(slot), value)).collect();
        assert_eq!(
            effects,
            [Effect::Duplicate(Some((Slot(4), 1))), Effect::Duplicate(Some((Slot(5), 2))), Effect::UnknownSession]
        );
    }

    fn part(number: u16) -> Value<Payload> {
        let (bytes, crc, part) = (2, body_crc(&[b"xy"]), Some(PartOf { number, count: 3 }));
        let header = BatchHeader { entries: 1, bytes, crc, client: 0, sequence: 0, part };
        Value { origin: ballot(1), body: Body::Batch(Payload::new(header, PayloadLocation::Owned((*b"xy").into()))) }
    }

    /// A summary written in the middle of a large entry: earlier slots may be reclaimed, but not the entry's parts.
    #[test]
    fn the_parts_behind_a_summary_are_read_again() {
        let mut apply = ApplyState::default();
        apply.apply(Slot(1), &epoch_start(1));
        apply.apply(Slot(2), &batch(ballot(1), b"gone"));
        apply.apply(Slot(3), &part(0));
        let summary = Summary {
            promised: ballot(1),
            chosen: Slot(3),
            apply: apply.at_entry_boundary(),
            arrival: 0,
            stay: 0,
            accepted: vec![],
            holes: None,
        };
        let (header, body) = summary.encode(7);
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 2, &accept(3, 1, part(0)));
        recoverer.record(RecordPlace { generation: 2, offset: 0, bytes: 96 }, &header, &body);
        feed(&mut recoverer, 5, &accept(4, 1, part(1)));
        feed(&mut recoverer, 5, &accept(5, 1, part(2)));
        feed(&mut recoverer, 5, &Record::Chosen);
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!((recovered.floor, group.apply.next_index), (Slot(5), 3));
        assert_eq!((Vec::from_iter(group.indexes.iter_from(0)), group.indexes.slots(Slot(3))), (vec![(Slot(3), 2)], 3));
        assert!((3..=5).all(|slot| recoverer.index.get(7, slot).is_some()));
    }

    #[test]
    fn a_summary_between_an_abandoned_entry_and_the_next_keeps_the_log() {
        let (mut apply, mut recoverer) = (ApplyState::default(), Recoverer::default());
        for (slot, value) in (1..).zip([epoch_start(1), batch(ballot(1), b"kept"), part(0), part(0)]) {
            apply.apply(Slot(slot), &value);
            feed(&mut recoverer, 0, &accept(slot, 1, value));
        }
        let apply = apply.at_entry_boundary();
        let summary =
            Summary { promised: ballot(1), chosen: Slot(4), apply, arrival: 0, stay: 0, accepted: vec![], holes: None };
        feed_raw(&mut recoverer, summary.encode(7));
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!((group.reclaimed_to, recovered.floor), (Slot::ZERO, Slot(4)));
        assert_eq!(Vec::from_iter(group.indexes.iter_from(0)), [(Slot(2), 1)]);
    }

    /// A replica had accepted values that were never chosen, installed a peer's state, and restarted.
    #[test]
    fn what_was_taken_over_beats_the_values_that_were_held_there() {
        let mut apply = ApplyState::default();
        apply.apply(Slot(1), &epoch_start(1));
        apply.apply(Slot(2), &batch(ballot(1), b"chosen"));
        let installed = Summary {
            promised: ballot(4),
            chosen: Slot(2),
            apply: apply.clone(),
            arrival: 0,
            stay: 0,
            accepted: vec![],
            holes: None,
        };
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 0, &accept(1, 1, epoch_start(1)));
        feed(&mut recoverer, 0, &accept(2, 2, batch(ballot(2), b"never chosen")));
        feed(&mut recoverer, 0, &accept(3, 2, epoch_start(2)));
        let (header, body) = installed.encode(7);
        recoverer.record(RecordPlace { generation: 1, offset: 0, bytes: 96 }, &header, &body);
        let (recovered, group) = recoverer.finish(1, 7).unwrap();
        assert_eq!(group.apply, apply);
        assert_eq!((recovered.floor, recovered.promised), (Slot(2), ballot(4)));
        // Accepted values above the installed slot stay; those below must not be served to a lagging replica.
        assert_eq!(recovered.entries.len(), 1);
        assert_eq!(
            (1..=3).map(|slot| recoverer.index.get(7, slot).is_some()).collect::<Vec<_>>(),
            [false, false, true]
        );
    }

    #[test]
    fn a_record_of_another_version_or_with_another_number_of_entries_is_told() {
        let value = batch(ballot(1), b"one");
        let Body::Batch(payload) = &value.body else { unreachable!("it is a batch") };
        let body = payload.with_body(<[u8]>::to_vec);
        let header = record_header(7, Slot(0), &accept(1, 1, value));
        let malformed = |header: &RecordHeader| {
            let mut recoverer = Recoverer::default();
            recoverer.record(RecordPlace { generation: 1, offset: 64, bytes: 112 }, header, &body);
            recoverer.malformed.is_some()
        };
        assert!(!malformed(&header));
        assert!(malformed(&RecordHeader { version: RECORD_VERSION + 1, ..header }));
        assert!(malformed(&RecordHeader { entries: 2, ..header }));
    }

    #[test]
    fn a_hole_is_refused() {
        let mut recoverer = Recoverer::default();
        feed(&mut recoverer, 0, &accept(1, 1, epoch_start(1)));
        feed(&mut recoverer, 0, &accept(3, 1, epoch_start(1)));
        assert_eq!(recoverer.finish(1, 7).err(), Some(MissingSlot { group: 1, slot: Slot(2) }));
    }
}
