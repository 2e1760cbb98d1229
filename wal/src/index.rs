//! The in-memory index from (group, slot) to WAL location, rebuilt by recovery.
//!
//! Invariants:
//! - locations are stored in chunks of consecutive slots, and empty chunks are freed: memory is proportional to the
//!   live slots, and a bogus slot number costs at most one chunk;
//! - no entry is at or below its group's trim point, or points into a forgotten segment;
//! - `segment_slots` is an upper bound: a slot that was overwritten later still counts;
//! - a segment lists a group exactly when the group records a highest slot for that segment.

use std::collections::BTreeMap;
use std::ops::Range;

use rustc_hash::FxHashMap;

use crate::{ops::RecordPlace, record::RECORD_ALIGN};

/// How many consecutive slots of a group share one allocation (chunk) of the index.
const CHUNK_SLOTS: u64 = 64;

/// The location of a slot's record, and the ballot under which it was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotLocation {
    /// The segment's number.
    pub generation: u64,
    /// The file offset of the record's header.
    pub offset: u64,
    /// Bytes of the whole record, with padding.
    pub bytes: u32,
    /// The ballot, packed by the caller.
    pub ballot: u64,
}

impl SlotLocation {
    /// The location without the ballot, for a disk read.
    pub fn record(&self) -> RecordPlace {
        RecordPlace { generation: self.generation, offset: self.offset, bytes: self.bytes }
    }
}

/// Where an [`Index`] last had a group, which spares an insert the lookup. A wrong hint costs only that lookup.
#[derive(Debug, Clone, Copy, Default)]
pub struct RowHint(u32);

/// The groups' locations, in one array.
#[derive(Debug, Default)]
struct Rows {
    all: Vec<GroupSlots>,
    by_uid: FxHashMap<u128, u32>,
}

impl Rows {
    fn get(&self, uid: &u128) -> Option<&GroupSlots> {
        Some(&self.all[*self.by_uid.get(uid)? as usize])
    }

    fn get_mut(&mut self, uid: &u128) -> Option<&mut GroupSlots> {
        Some(&mut self.all[*self.by_uid.get(uid)? as usize])
    }

    fn position_or_add(&mut self, uid: u128) -> u32 {
        *self.by_uid.entry(uid).or_insert_with(|| {
            self.all.push(GroupSlots { uid, ..GroupSlots::default() });
            u32::try_from(self.all.len() - 1).expect("the number of groups is limited")
        })
    }

    fn get_or_add(&mut self, uid: u128) -> &mut GroupSlots {
        let position = self.position_or_add(uid);
        &mut self.all[position as usize]
    }

    fn remove(&mut self, uid: &u128) -> Option<GroupSlots> {
        let position = self.by_uid.remove(uid)?;
        let removed = self.all.swap_remove(position as usize);
        if let Some(moved) = self.all.get(position as usize) {
            self.by_uid.insert(moved.uid, position);
        }
        Some(removed)
    }
}

/// Maps each group's slots to their locations in one shard's WAL.
#[derive(Debug, Default)]
pub struct Index {
    groups: Rows,
    /// For each segment, the groups with slots there, in order of arrival.
    segments: BTreeMap<u64, Vec<u128>>,
    /// The number of allocated chunks, over all groups.
    chunks: usize,
}

impl Index {
    /// An empty index.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records the location of group `uid`'s `slot`, replacing any earlier one. A trimmed slot is ignored.
    ///
    /// # Panics
    /// If the location is empty or misaligned.
    pub fn insert(&mut self, uid: u128, slot: u64, place: SlotLocation) {
        let mut hint = RowHint(self.groups.position_or_add(uid));
        self.insert_at(&mut hint, uid, slot, place);
    }

    /// Like [`insert`](Self::insert), and corrects the group's `hint`.
    #[inline(always)]
    pub fn insert_at(&mut self, hint: &mut RowHint, uid: u128, slot: u64, place: SlotLocation) {
        let place = PackedLoc::new(place);
        if let Some(slots) = self.groups.all.get_mut(hint.0 as usize)
            && slots.uid == uid
            && let Some(open) = &mut slots.open
            && let Some(segment) = &mut slots.segment
            && open.key == slot / CHUNK_SLOTS
            && segment.generation == place.generation
            && slot >= slots.trimmed_end
        {
            segment.highest_slot = slot.max(segment.highest_slot);
            open.chunk.set((slot % CHUNK_SLOTS) as usize, place);
            return;
        }
        self.insert_elsewhere(hint, uid, slot, place);
    }

    /// For a slot outside the chunk or the segment that its group wrote last.
    #[cold]
    fn insert_elsewhere(&mut self, hint: &mut RowHint, uid: u128, slot: u64, place: PackedLoc) {
        hint.0 = self.groups.position_or_add(uid);
        let slots = &mut self.groups.all[hint.0 as usize];
        if slot < slots.trimmed_end {
            return;
        }
        self.chunks += slots.insert(slot, place);
        if slots.record_segment(place.generation, slot) {
            self.segments.entry(place.generation).or_default().push(uid);
        }
    }

    /// For prefetching: reports the address and size of the fields that an insert reads.
    #[inline(always)]
    pub fn visit_row(&self, hint: RowHint, visit: impl FnOnce(*const u8, usize)) {
        visit(self.groups.all.as_ptr().wrapping_add(hint.0 as usize).cast(), std::mem::offset_of!(GroupSlots, chunks));
    }

    /// Likewise, for the memory that the insert of `slot` most likely writes. Reads the group's row.
    #[inline(always)]
    pub fn visit_location(&self, hint: RowHint, slot: u64, visit: impl FnOnce(*const u8, usize)) {
        if let Some(slots) = self.groups.all.get(hint.0 as usize)
            && let Some(OpenChunk { chunk, .. }) = &slots.open
        {
            visit(std::ptr::from_ref(&chunk.places[(slot % CHUNK_SLOTS) as usize]).cast(), size_of::<PackedLoc>());
        }
    }

    /// Like [`insert`](Self::insert), but also accepts a trimmed slot, whose record compaction has copied to the tail.
    pub fn restore(&mut self, uid: u128, slot: u64, place: SlotLocation) {
        let slots = self.groups.get_or_add(uid);
        slots.trimmed_end = slots.trimmed_end.min(slot);
        self.insert(uid, slot, place);
    }

    /// The WAL location of group `uid`'s `slot`.
    pub fn get(&self, uid: u128, slot: u64) -> Option<SlotLocation> {
        self.groups.get(&uid)?.get(slot)
    }

    /// The locations of the slots starting at `from`, up to the first hole or `bytes_max` bytes of records. The first
    /// is returned whatever its size.
    pub fn range(&self, uid: u128, from: u64, bytes_max: u64) -> impl Iterator<Item = (u64, SlotLocation)> + '_ {
        let slots = self.groups.get(&uid);
        let mut bytes = 0;
        (from..).map_while(move |slot| {
            let place = slots?.get(slot)?;
            bytes += u64::from(place.bytes);
            (slot == from || bytes <= bytes_max).then_some((slot, place))
        })
    }

    /// The first slot from `from` on that has a location.
    pub fn next_slot(&self, uid: u128, from: u64) -> Option<u64> {
        let slots = self.groups.get(&uid)?;
        let first_in = |key: u64, chunk: &Chunk| {
            let passed = from.saturating_sub(key * CHUNK_SLOTS);
            let occupied = if passed < CHUNK_SLOTS { chunk.occupied >> passed << passed } else { 0 };
            (occupied != 0).then(|| key * CHUNK_SLOTS + u64::from(occupied.trailing_zeros()))
        };
        let closed = slots.chunks.range(from / CHUNK_SLOTS..).find_map(|(key, chunk)| first_in(*key, chunk));
        let open = slots.open.as_ref().and_then(|open| first_in(open.key, &open.chunk));
        closed.into_iter().chain(open).min()
    }

    /// The total size of the records of group `uid`'s slots from `first` to `last`.
    pub fn bytes_of(&self, uid: u128, first: u64, last: u64) -> u64 {
        let Some(slots) = self.groups.get(&uid) else { return 0 };
        if first > last {
            return 0;
        }
        let bytes_in = |key: u64, chunk: &Chunk| {
            let start = key * CHUNK_SLOTS;
            let first_index = first.saturating_sub(start) as usize;
            let last_index = (last - start).min(CHUNK_SLOTS - 1) as usize;
            let places = &chunk.places[first_index..=last_index];
            if places.len() == chunk.places.len() {
                chunk.bytes
            } else {
                places.iter().map(|place| u64::from(place.bytes)).sum()
            }
        };
        let keys = first / CHUNK_SLOTS..=last / CHUNK_SLOTS;
        let mut bytes = 0;
        for (key, chunk) in slots.chunks.range(keys.clone()) {
            bytes += bytes_in(*key, chunk);
        }
        if let Some(open) = &slots.open
            && keys.contains(&open.key)
        {
            bytes += bytes_in(open.key, &open.chunk);
        }
        bytes
    }

    /// Removes group `uid`'s slots up to and including `up_to`. Later inserts of these slots are ignored.
    pub fn trim(&mut self, uid: u128, up_to: u64) {
        self.chunks -= self.groups.get_or_add(uid).trim(up_to);
    }

    /// Removes the location of a damaged record. Its slot still counts in [`highest_in`](Self::highest_in).
    pub fn vacate(&mut self, uid: u128, slot: u64) {
        let Some(slots) = self.groups.get_mut(&uid) else { return };
        slots.close();
        let Some(chunk) = slots.chunks.get_mut(&(slot / CHUNK_SLOTS)) else { return };
        chunk.set((slot % CHUNK_SLOTS) as usize, PackedLoc::VACANT);
        if chunk.occupied == 0 {
            slots.chunks.remove(&(slot / CHUNK_SLOTS));
            self.chunks -= 1;
        }
    }

    /// [Vacates](Self::vacate) a range of slots.
    pub fn vacate_all(&mut self, uid: u128, slots: Range<u64>) {
        while let Some(slot) = self.next_slot(uid, slots.start).filter(|slot| *slot < slots.end) {
            self.vacate(uid, slot);
        }
    }

    /// Makes a slot count in [`highest_in`](Self::highest_in), because damage in the segment may hide its record.
    pub fn count_in(&mut self, uid: u128, slot: u64, generation: u64) {
        if self.groups.get_or_add(uid).record_segment(generation, slot) {
            self.segments.entry(generation).or_default().push(uid);
        }
    }

    /// The memory used by the locations, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.chunks * size_of::<(u64, ChunkLocations)>()
    }

    /// Forgets a group. Its records no longer count in [`segment_slots`](Self::segment_slots).
    pub fn remove(&mut self, uid: u128) {
        let Some(mut slots) = self.groups.remove(&uid) else { return };
        slots.close();
        self.chunks -= slots.chunks.len();
        for generation in slots.segments.into_keys() {
            let uids = self.segments.get_mut(&generation).expect("the segment lists the group");
            uids.retain(|listed| *listed != uid);
        }
    }

    /// Each group's highest slot in this segment. The segment can be reclaimed once all are trimmed or rewritten.
    pub fn segment_slots(&self, generation: u64) -> impl Iterator<Item = (u128, u64)> + '_ {
        let uids = self.segments.get(&generation).into_iter().flatten();
        uids.map(move |uid| (*uid, self.highest_in(*uid, generation).expect("the group lists the segment")))
    }

    /// The highest slot of one group in this segment; none when it has none there.
    pub fn highest_in(&self, uid: u128, generation: u64) -> Option<u64> {
        self.groups.get(&uid)?.highest_in(generation)
    }

    /// Removes a released segment and every location in it: its file may be recycled.
    pub fn forget(&mut self, generation: u64) {
        for uid in self.segments.remove(&generation).unwrap_or_default() {
            self.chunks -= self.groups.get_mut(&uid).expect("the group is known").forget(generation);
        }
    }
}

/// A group's locations. The fields that the next slot needs are inline: with thousands of groups, each pointer costs a
/// cache miss.
#[derive(Debug, Default)]
#[repr(C, align(64))]
struct GroupSlots {
    uid: u128,
    /// Slots below this one are trimmed.
    trimmed_end: u64,
    open: Option<OpenChunk>,
    segment: Option<LastSegment>,
    /// The other chunks and segments.
    chunks: BTreeMap<u64, Chunk>,
    segments: BTreeMap<u64, u64>,
}

/// The chunk that a group wrote last.
#[derive(Debug)]
struct OpenChunk {
    /// Any of its slots, divided by [`CHUNK_SLOTS`].
    key: u64,
    chunk: Chunk,
}

/// The segment that a group wrote last.
#[derive(Debug, Clone, Copy)]
struct LastSegment {
    generation: u64,
    /// The group's highest slot in the segment.
    highest_slot: u64,
}

/// The WAL locations of [`CHUNK_SLOTS`] consecutive slots.
#[derive(Debug)]
struct Chunk {
    /// A bitmap of the occupied entries.
    occupied: u64,
    /// The total size of their records.
    bytes: u64,
    places: Box<ChunkLocations>,
}

type ChunkLocations = [PackedLoc; CHUNK_SLOTS as usize];

impl Chunk {
    #[inline]
    fn set(&mut self, index: usize, place: PackedLoc) {
        let bit = 1 << index;
        if self.occupied & bit != 0 {
            self.bytes -= u64::from(self.places[index].bytes);
        }
        self.bytes += u64::from(place.bytes);
        if place.is_vacant() {
            self.occupied &= !bit;
        } else {
            self.occupied |= bit;
        }
        self.places[index] = place;
    }
}

impl GroupSlots {
    fn get(&self, slot: u64) -> Option<SlotLocation> {
        let chunk = match &self.open {
            Some(open) if open.key == slot / CHUNK_SLOTS => &open.chunk,
            _ => self.chunks.get(&(slot / CHUNK_SLOTS))?,
        };
        chunk.places[(slot % CHUNK_SLOTS) as usize].place()
    }

    /// Stores a slot's location. Returns how many chunks were allocated.
    fn insert(&mut self, slot: u64, place: PackedLoc) -> usize {
        let key = slot / CHUNK_SLOTS;
        let mut added = 0;
        if let Some(other) = self.open.take_if(|open| open.key != key) {
            self.chunks.insert(other.key, other.chunk);
        }
        if self.open.is_none() {
            let chunk = match self.chunks.remove(&key) {
                Some(chunk) => chunk,
                None => {
                    added = 1;
                    Chunk { occupied: 0, bytes: 0, places: Box::new([PackedLoc::VACANT; CHUNK_SLOTS as usize]) }
                }
            };
            self.open = Some(OpenChunk { key, chunk });
        }
        let open = self.open.as_mut().expect("opened above");
        open.chunk.set((slot % CHUNK_SLOTS) as usize, place);
        added
    }

    /// Moves the inline chunk and segment into their maps.
    fn close(&mut self) {
        if let Some(open) = self.open.take() {
            self.chunks.insert(open.key, open.chunk);
        }
        if let Some(segment) = self.segment.take() {
            self.segments.insert(segment.generation, segment.highest_slot);
        }
    }

    /// Removes the slots up to `up_to`. Returns how many chunks were freed.
    fn trim(&mut self, up_to: u64) -> usize {
        self.close();
        let before = self.chunks.len();
        self.trimmed_end = self.trimmed_end.max(up_to.saturating_add(1));
        let last = self.trimmed_end / CHUNK_SLOTS;
        while self.chunks.first_key_value().is_some_and(|(key, _)| *key < last) {
            self.chunks.pop_first();
        }
        if let Some(chunk) = self.chunks.get_mut(&last) {
            for index in 0..(self.trimmed_end % CHUNK_SLOTS) as usize {
                chunk.set(index, PackedLoc::VACANT);
            }
            if chunk.occupied == 0 {
                self.chunks.remove(&last);
            }
        }
        before - self.chunks.len()
    }

    /// Records that a segment holds a slot. Returns whether it is the group's first slot there.
    fn record_segment(&mut self, generation: u64, slot: u64) -> bool {
        if let Some(other) = self.segment.take_if(|segment| segment.generation != generation) {
            self.segments.insert(other.generation, other.highest_slot);
        }
        let before = match self.segment {
            Some(segment) => Some(segment.highest_slot),
            None => self.segments.remove(&generation),
        };
        self.segment = Some(LastSegment { generation, highest_slot: slot.max(before.unwrap_or(0)) });
        before.is_none()
    }

    fn highest_in(&self, generation: u64) -> Option<u64> {
        match self.segment {
            Some(segment) if segment.generation == generation => Some(segment.highest_slot),
            _ => self.segments.get(&generation).copied(),
        }
    }

    /// Removes the locations in a segment. Returns how many chunks were freed.
    fn forget(&mut self, generation: u64) -> usize {
        self.close();
        let highest = self.segments.remove(&generation).expect("the segment lists the group");
        let before = self.chunks.len();
        let mut empty = Vec::new();
        for (key, chunk) in self.chunks.range_mut(..=highest / CHUNK_SLOTS) {
            for index in 0..CHUNK_SLOTS as usize {
                if chunk.places[index].generation == generation {
                    chunk.set(index, PackedLoc::VACANT);
                }
            }
            if chunk.occupied == 0 {
                empty.push(*key);
            }
        }
        for key in &empty {
            self.chunks.remove(key);
        }
        before - self.chunks.len()
    }
}

/// A location in 24 bytes. No record is empty, so a length of 0 means vacant.
#[derive(Debug, Clone, Copy)]
struct PackedLoc {
    generation: u64,
    ballot: u64,
    /// Offset in units of [`RECORD_ALIGN`]: segments up to 64 GiB.
    offset_units: u32,
    bytes: u32,
}

impl PackedLoc {
    const VACANT: Self = Self { generation: 0, ballot: 0, offset_units: 0, bytes: 0 };

    #[inline]
    fn new(place: SlotLocation) -> Self {
        assert!(place.bytes != 0, "a record has bytes");
        assert!(place.offset.is_multiple_of(RECORD_ALIGN as u64), "a record is aligned");
        let offset_units = u32::try_from(place.offset / RECORD_ALIGN as u64).expect("segments are below 64 GiB");
        Self { generation: place.generation, ballot: place.ballot, offset_units, bytes: place.bytes }
    }

    fn is_vacant(&self) -> bool {
        self.bytes == 0
    }

    fn place(&self) -> Option<SlotLocation> {
        if self.is_vacant() {
            return None;
        }
        Some(SlotLocation {
            generation: self.generation,
            offset: u64::from(self.offset_units) * RECORD_ALIGN as u64,
            bytes: self.bytes,
            ballot: self.ballot,
        })
    }
}

const _: () = assert!(size_of::<PackedLoc>() == 24);
