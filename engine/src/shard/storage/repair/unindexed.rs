//! Closes a hole of which the replica has all values, but not their indexes.
//!
//! A value adds all of its entries to the log, or none. So if the values have just as many entries as the hole lacks,
//! each has taken effect, and counting gives the indexes without a replay.

use std::ops::Range;

use synod_core::Slot;
use synod_wal::ops::DiskError;
use synod_wal::record::RecordHeader;

use super::Repairs;
use crate::api::outcome::NodeId;
use crate::codec::persist::kept_header;
use crate::codec::wire::record_slot;
use crate::shard::group::Group;
use crate::shard::storage::wal::Wal;
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::shard::storage::wal::records::split_value_record;
use crate::state::holes::{Holes, entries_in};
use crate::state::indexes::Indexes;
use crate::state::kind::BatchKind;
use crate::state::payload::{BATCH, BatchHeader, PART};

/// The limit on the bytes that one attempt reads into memory.
const BYTES_MAX: u64 = 64 << 20;

/// A hole's slots, and the entries of exactly their values.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Gap {
    slots: Range<u64>,
    entries: Range<u64>,
}

/// The holes in which a value has had no effect. They are not read again.
#[derive(Default)]
pub(super) struct Uncountable(Vec<Gap>);

/// Reads the values of each hole that lacks none.
pub(super) fn read_unindexed(group: &Group, uncountable: &Uncountable, wal: &mut Wal) {
    let mut budget = BYTES_MAX;
    for gap in gaps_of(group).filter(|gap| !uncountable.0.contains(gap)) {
        let stored = gap.slots.map(|slot| Some(wal.index().get(group.ids.uid, slot)?.record()));
        let Some(locations) = stored.collect::<Option<Vec<_>>>() else { continue };
        if let Some(left) = budget.checked_sub(locations.iter().map(|location| u64::from(location.bytes)).sum()) {
            budget = left;
            wal.read_disk(locations, ReadPurpose::Unindexed { group: group.idx });
        }
    }
}

impl Repairs {
    /// Completes [`read_unindexed`] for one hole. `node` is this node.
    pub(crate) fn on_unindexed_read(
        &mut self,
        node: NodeId,
        result: &[Result<Vec<u8>, DiskError>],
        group: &Group,
        wal: &mut Wal,
    ) {
        let records = result.iter().map(|record| split_value_record(record.as_ref().ok()?));
        let Some(records) = records.collect::<Option<Vec<_>>>() else { return };
        let headers = Vec::from_iter(records.iter().map(|(header, _)| *header));
        let places = || headers.iter().map(|header| (header.uid, record_slot(header).0));
        let is_read = |gap: &Gap| gap.slots.clone().map(|slot| (group.ids.uid, slot)).eq(places());
        let Some(gap) = gaps_of(group).find(is_read) else { return };
        if let Some(first_indexes) = count(&headers, gap.entries.clone()) {
            for ((header, body), first_index) in records.into_iter().zip(first_indexes) {
                self.offer_for_hole(node, &kept_header(&header, first_index), body, group, wal);
            }
        } else if let Some(repair) = self.groups.get_mut(&group.idx) {
            repair.search.uncountable.0.push(gap);
        }
    }
}

fn gaps_of(group: &Group) -> impl Iterator<Item = Gap> {
    gaps(&group.retention.holes, &group.indexes, group.apply.next_index, group.apply.has_backup())
}

/// The holes whose entries are known, in a log that ends before `next_index`.
fn gaps(holes: &Holes, indexes: &Indexes, next_index: u64, may_be_restored: bool) -> impl Iterator<Item = Gap> {
    let next_starts = holes.iter().skip(1).map(|next| Some(Slot(next.start))).chain([None]);
    holes.iter().zip(next_starts).filter_map(move |(slots, next_start)| {
        // Two holes without an entry between them share a stand-in.
        let next_listed = indexes.get(indexes.partition_point(|(slot, _)| slot.0 < slots.end));
        let is_shared = next_start.is_some_and(|start| next_listed.is_none_or(|(slot, _)| start < slot));
        let entries = entries_in(slots.clone(), indexes, next_index);
        // A restore skips from index 1 to that of its first entry.
        let may_skip = entries.start == 1 && may_be_restored;
        (!is_shared && !may_skip).then_some(Gap { slots, entries })
    })
}

/// The first index of each of these consecutive values, or 0; `None` unless their entries are exactly these.
fn count(headers: &[RecordHeader], entries: Range<u64>) -> Option<Vec<u64>> {
    let mut first_indexes = Vec::with_capacity(headers.len());
    let mut next_index = entries.start;
    let mut is_in_entry = false;
    for header in headers {
        let batch = matches!(header.flags, BATCH | PART).then(|| BatchHeader::of(header));
        is_in_entry = batch.and_then(|batch| batch.part).is_some_and(|part| !part.is_last());
        let added = match batch.map(|batch| (batch.kind(), batch.entries)) {
            Some((BatchKind::Command(_) | BatchKind::Log(_) | BatchKind::Backup(_) | BatchKind::Catalog(_), _))
            | None => 0,
            Some(_) if is_in_entry => 0,
            Some((_, entries)) => u64::from(entries),
        };
        first_indexes.push(if added > 0 { next_index } else { 0 });
        next_index += added;
    }
    // A large entry that ends after the hole is among `entries` too.
    (next_index == entries.end && !is_in_entry).then_some(first_indexes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;
    use crate::state::holes::IndexedValue;
    use crate::state::large::PartOf;

    fn batch(entries: u32) -> RecordHeader {
        RecordHeader { flags: BATCH, entries, ..RecordHeader::default() }
    }

    fn no_op() -> RecordHeader {
        RecordHeader { flags: !(BATCH | PART), ..batch(0) }
    }

    /// A log with a no-op, a batch or a large entry for each element of `shapes`, which says whether it has taken effect.
    fn log_of(shapes: &[(u8, bool)], first_index: u64) -> (Vec<RecordHeader>, Vec<IndexedValue>, u64) {
        let part = |number| RecordHeader { flags: PART, body_len: 1, ..batch(PartOf { number, count: 3 }.pack()) };
        let (mut headers, mut values, mut next_index) = (Vec::new(), Vec::new(), first_index);
        for &(shape, has_effect) in shapes {
            let (parts, entries) = match shape {
                0 => (vec![no_op()], 0),
                1 | 2 => (vec![batch(shape.into())], u64::from(shape)),
                _ => (Vec::from_iter((0..3).map(part)), 1),
            };
            let added = if has_effect { entries } else { 0 };
            let slots = parts.len() as u64;
            for (number, header) in (1..).zip(parts) {
                headers.push(header);
                let first_index = if number == slots && added > 0 { next_index } else { 0 };
                values.push(IndexedValue { slot: Slot(headers.len() as u64), slots, first_index, entries });
            }
            next_index += added;
        }
        (headers, values, next_index)
    }

    #[test]
    fn values_get_indexes_only_if_all_have_taken_effect() {
        let values = [batch(2), no_op(), batch(3)];
        assert_eq!(count(&values, 10..15), Some(vec![10, 0, 12]));
        assert_eq!([count(&values, 10..13), count(&values, 10..16)], [None, None]);
    }

    proptest! {
        #![proptest_config(Config {
            cases: 4096,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..Config::default()
        })]

        #[test]
        fn counted_indexes_are_those_of_a_replay(
            shapes in prop::collection::vec((0..4u8, prop::bool::weighted(0.7)), 1..7),
            is_lost in prop::collection::vec(prop::bool::weighted(0.6), 18),
            first_index in 1..4u64,
        ) {
            let (headers, values, next_index) = log_of(&shapes, first_index);
            let (mut holes, mut indexes) = (Holes::default(), Indexes::default());
            holes.open(Slot(1)..=Slot(values.len() as u64), 1..next_index, &mut indexes);
            let kept = Vec::from_iter(values.iter().copied().filter(|value| !is_lost[value.slot.0 as usize - 1]));
            holes.fill(&kept, &mut indexes, next_index);
            for Gap { slots, entries } in gaps(&holes, &indexes, next_index, first_index > 1) {
                let positions = slots.start as usize - 1..slots.end as usize - 1;
                if let Some(counted) = count(&headers[positions.clone()], entries) {
                    prop_assert_eq!(counted, Vec::from_iter(values[positions].iter().map(|value| value.first_index)));
                }
            }
        }
    }
}
