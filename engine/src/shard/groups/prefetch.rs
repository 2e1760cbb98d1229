//! Prefetches groups into the CPU cache shortly before a loop reaches them.
//!
//! Thousands of busy groups do not fit in the cache. Prefetching overlaps the cache misses that would otherwise stall
//! each slot in turn. It never changes behavior, and is a no-op except on x86-64.

use std::collections::VecDeque;
use std::mem::offset_of;

use synod_core::{Body, Replica};

use super::Groups;
use crate::shard::group::{CHOSEN_FLAG, EVENT_START, Group};
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// Fewer groups than this fit in the CPU cache anyway.
pub(super) const GROUPS_MIN: usize = 128;
/// A pointer can be followed only once its owner is cached, so a group is prefetched in stages, this many groups apart.
const STAGE_GROUPS: usize = 3;
const LINE_BYTES: usize = 64;
/// The hardware prefetcher loads the rest of a longer batch.
const BATCH_BYTES_MAX: usize = 256;

/// The part of `Group` that a typical slot touches.
const HOT_START: usize = offset_of!(Group, apply) + ApplyState::HOT_START;
const HOT_END: usize = offset_of!(Group, replica) + Replica::<Payload>::HOT_BYTES;
const _: () = assert!(EVENT_START < HOT_END && HOT_END <= size_of::<Group>());

/// What a loop does with each group, which determines the fields to prefetch.
#[derive(Clone, Copy)]
pub(crate) enum PrefetchFor {
    /// Passes an event to the replica.
    Event,
    /// Notes that records are durable, and sends their votes.
    Durable,
    /// Closes the open batch into a slot.
    Close,
    /// Applies the next slot.
    Apply,
    /// Evicts the oldest Paxos value from memory.
    Evict,
}

impl PrefetchFor {
    /// How many steps a stage is ahead of the loop.
    fn lead(self, stage: usize) -> usize {
        (self.stages().max(2) - 1 - stage) * STAGE_GROUPS + 1
    }

    fn stages(self) -> usize {
        match self {
            Self::Durable => 1,
            Self::Event => 2,
            Self::Close | Self::Evict => 3,
            Self::Apply => 4,
        }
    }
}

impl Groups {
    /// Call before each step of a loop, counting from 0. `group` maps a step to its group's index.
    #[inline(always)]
    pub(crate) fn prefetch(&self, work: PrefetchFor, step: usize, group: impl Fn(usize) -> Option<GroupIdx>) {
        if !self.are_many() {
            return;
        } else if step == 0 {
            self.prefetch_first(work, &group);
        }
        // Unrolled, so that each stage compiles to its few instructions.
        self.prefetch_stage(work, 0, step, &group);
        self.prefetch_stage(work, 1, step, &group);
        self.prefetch_stage(work, 2, step, &group);
        self.prefetch_stage(work, 3, step, &group);
    }

    #[inline(always)]
    fn prefetch_stage(&self, work: PrefetchFor, stage: usize, step: usize, group: impl Fn(usize) -> Option<GroupIdx>) {
        if stage < work.stages()
            && let Some(idx) = group(step + work.lead(stage))
        {
            self[idx].prefetch(work, stage);
        }
    }

    #[inline(never)]
    fn prefetch_first(&self, work: PrefetchFor, group: &dyn Fn(usize) -> Option<GroupIdx>) {
        for stage in 0..work.stages() {
            (0..work.lead(stage)).map_while(group).for_each(|idx| self[idx].prefetch(work, stage));
        }
    }

    /// Prefetches one field of each group, before a loop that does little else with them.
    pub(crate) fn prefetch_all<T>(&self, indexes: impl Iterator<Item = GroupIdx>, field: impl Fn(&Group) -> &T) {
        if self.are_many() {
            indexes.for_each(|idx| fetch_one(field(&self[idx])));
        }
    }

    /// Resolves the group uids in a wire frame to group indexes, in order. Empty if prefetching is off.
    pub(crate) fn resolve_uids(&self, uids: impl Iterator<Item = u128>) -> Vec<Option<GroupIdx>> {
        if !self.are_many() {
            return Vec::new();
        }
        uids.map(|uid| self.find_uid(uid)).collect()
    }
}

impl Group {
    #[inline(always)]
    fn prefetch(&self, work: PrefetchFor, stage: usize) {
        // A group is aligned, so the number of lines is a constant.
        let fields = |from: usize, to: usize| {
            for line in from / LINE_BYTES..to.div_ceil(LINE_BYTES) {
                fetch_line(std::ptr::from_ref(self).cast::<u8>().wrapping_add(line * LINE_BYTES));
            }
        };
        let log = self.replica.log();
        let payload = |slot| match &log.get(slot)?.value.body {
            Body::Batch(payload) => Some(payload),
            _ => None,
        };
        match (work, stage) {
            (PrefetchFor::Event, 0) => {
                fields(EVENT_START, HOT_END);
                fields(CHOSEN_FLAG, CHOSEN_FLAG + 1);
            }
            (PrefetchFor::Durable, _) => {
                fields(offset_of!(Self, ids), offset_of!(Self, election));
                fetch_one(self.checkpoints.restore());
            }
            (PrefetchFor::Event, _) => {
                self.replica.visit_heap(fetch);
                self.proposals.in_flight().front().into_iter().for_each(fetch_one);
            }
            (PrefetchFor::Close, 0) => fields(offset_of!(Self, transfer), HOT_END),
            (PrefetchFor::Close, 1) => {
                self.replica.visit_heap(fetch);
                self.proposals.open().front().into_iter().for_each(fetch_one);
                fetch_end(self.proposals.in_flight());
            }
            (PrefetchFor::Close, _) => {
                if let Some(batch) = self.proposals.open().front() {
                    batch.entries.ends.first().into_iter().for_each(fetch_one);
                    fetch_start(&batch.entries.bytes);
                }
            }
            (PrefetchFor::Apply, 0) => {
                fields(HOT_START, HOT_END);
                fetch_one(self.checkpoints.restore());
            }
            (PrefetchFor::Apply, 1) => {
                log.get(self.apply.slot.next()).into_iter().for_each(fetch_one);
                self.proposals.in_flight().front().into_iter().for_each(fetch_one);
                fetch_end(&self.indexes);
                self.apply.sessions.visit_heap(fetch);
                if self.apply.sessions.len() > 0 && self.replica.leads() {
                    fetch(std::ptr::from_ref(self.delivery.responses()).cast(), LINE_BYTES);
                }
                self.delivery.machine().into_iter().for_each(|machine| fetch(std::ptr::from_ref(machine).cast(), 1));
            }
            (PrefetchFor::Apply, 2) => {
                payload(self.apply.slot.next()).into_iter().for_each(|payload| payload.visit_heap(fetch));
                self.apply.sessions.visit_positions(fetch);
            }
            (PrefetchFor::Apply, _) => {
                if let Some(body) = payload(self.apply.slot.next()).and_then(|payload| payload.framed_body()) {
                    fetch(body.cast(), body.len().min(BATCH_BYTES_MAX));
                }
            }
            (PrefetchFor::Evict, 0) => {
                fetch_one(log);
                fetch_one(self.records.reappended());
            }
            (PrefetchFor::Evict, 1) => log.get(log.floor().next()).into_iter().for_each(fetch_one),
            (PrefetchFor::Evict, _) => {
                payload(log.floor().next()).into_iter().for_each(|payload| payload.visit_heap(fetch))
            }
        }
    }
}

/// Prefetches the likely address of the next `push_back`.
pub(crate) fn fetch_end<T>(queue: &VecDeque<T>) {
    let (front, back) = queue.as_slices();
    fetch(if back.is_empty() { front } else { back }.as_ptr_range().end.cast(), size_of::<T>());
}

/// Prefetches the first bytes of a batch.
pub(crate) fn fetch_start(bytes: &[u8]) {
    fetch(bytes.as_ptr(), bytes.len().min(BATCH_BYTES_MAX));
}

/// Prefetches the cache lines that cover one value.
#[inline(always)]
pub(crate) fn fetch_one<T>(item: &T) {
    fetch(std::ptr::from_ref(item).cast(), size_of::<T>());
}

/// Prefetches the cache lines that cover `bytes` bytes from `start`.
#[inline(always)]
pub(crate) fn fetch(start: *const u8, bytes: usize) {
    let mut offset = 0;
    while offset < bytes {
        fetch_line(start.wrapping_add(offset));
        offset += LINE_BYTES;
    }
    fetch_line(start.wrapping_add(bytes.saturating_sub(1)));
}

#[inline(always)]
#[allow(unsafe_code)]
fn fetch_line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch is a hint. It reads nothing that the program sees, and ignores invalid addresses.
    unsafe {
        std::arch::x86_64::_mm_prefetch(address.cast(), std::arch::x86_64::_MM_HINT_T1);
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
