//! Prefetches groups into the CPU cache shortly before a loop reaches them.
//!
//! Thousands of busy groups do not fit in the cache. Prefetching overlaps the cache misses that would otherwise stall
//! each slot in turn. It never changes behavior, and is a no-op except on x86-64.

use std::collections::VecDeque;
use std::mem::offset_of;

use synod_core::{Body, Replica};

use super::Groups;
use crate::shard::group::Group;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// Fewer groups than this fit in the CPU cache anyway.
pub(super) const GROUPS_MIN: usize = 128;
/// A pointer can be followed only once its owner is cached, so a group is prefetched in stages, this many groups apart.
const STAGE_GROUPS: usize = 3;
const LINE_BYTES: usize = 64;

/// What a loop does with each group, which determines the fields to prefetch.
#[derive(Clone, Copy)]
pub(crate) enum PrefetchFor {
    /// Accepts a slot as a follower.
    Accept,
    /// Counts a vote as the leader.
    Vote,
    /// Closes the open batch into a slot.
    Close,
    /// Applies the next slot.
    Apply,
    /// Evicts the oldest Paxos value from memory.
    Evict,
}

impl Groups {
    /// Call before each step of a loop. `group` maps a step to its group's index.
    #[inline(always)]
    pub(crate) fn prefetch(&self, work: PrefetchFor, step: usize, group: impl Fn(usize) -> Option<GroupIdx>) {
        if self.are_many() {
            let ahead = |stages: usize| self.all.get(group(step + stages * STAGE_GROUPS)?.position());
            if let Some(group) = ahead(2) {
                group.prefetch_fields(work);
            }
            if let Some(group) = ahead(1) {
                group.prefetch_heap(work);
            }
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
    fn prefetch_fields(&self, work: PrefetchFor) {
        // A group is aligned, so the number of lines is a constant.
        let fields = |from: usize, to: usize| {
            for line in from / LINE_BYTES..to.div_ceil(LINE_BYTES) {
                fetch_line(std::ptr::from_ref(self).cast::<u8>().wrapping_add(line * LINE_BYTES));
            }
        };
        let (ids, replica, checkpoints) =
            (offset_of!(Self, ids), offset_of!(Self, replica), offset_of!(Self, checkpoints));
        match work {
            PrefetchFor::Accept => fields(ids, replica + Replica::<Payload>::FOLLOWER_BYTES),
            PrefetchFor::Vote | PrefetchFor::Close => {
                fields(ids, replica + Replica::<Payload>::LEADER_BYTES);
                fields(offset_of!(Self, transfer), checkpoints);
            }
            PrefetchFor::Evict => {
                fetch_one(self.replica.log());
                fields(ids + LINE_BYTES, offset_of!(Self, routes));
            }
            PrefetchFor::Apply => {
                fields(offset_of!(Self, apply) + ApplyState::HOT_START, ids);
                fields(checkpoints, checkpoints + 1);
                fetch_one(self.replica.log());
            }
        }
    }

    #[inline(always)]
    fn prefetch_heap(&self, work: PrefetchFor) {
        match work {
            PrefetchFor::Accept => self.replica.visit_heap(fetch_line),
            PrefetchFor::Evict => {
                let log = self.replica.log();
                log.get(log.floor().next()).into_iter().for_each(fetch_one);
            }
            PrefetchFor::Vote => {
                self.replica.visit_heap(fetch_line);
                self.proposals.in_flight().front().into_iter().for_each(fetch_one);
            }
            PrefetchFor::Close => {
                self.replica.visit_heap(fetch_line);
                self.proposals.open().front().into_iter().for_each(fetch_one);
                fetch_end(self.proposals.in_flight());
            }
            PrefetchFor::Apply => {
                self.indexes
                    .back()
                    .into_iter()
                    .for_each(|last| fetch_line(std::ptr::from_ref(last).wrapping_add(1).cast()));
                self.apply.sessions.visit_heap(fetch);
                if self.replica.leads() {
                    self.proposals.in_flight().front().into_iter().for_each(fetch_one);
                    fetch(std::ptr::from_ref(self.delivery.responses()).cast(), LINE_BYTES);
                }
                self.delivery.machine().into_iter().for_each(|machine| fetch_line(std::ptr::from_ref(machine).cast()));
                let next = self.replica.log().get(self.apply.slot.next());
                if let Some(Body::Batch(Payload::Framed(frame, start))) = next.map(|entry| &entry.value.body) {
                    fetch(frame.with_bytes(<[u8]>::as_ptr).wrapping_add(*start as usize), 3 * LINE_BYTES);
                }
            }
        }
    }
}

/// Prefetches the likely address of the next `push_back`.
fn fetch_end<T>(queue: &VecDeque<T>) {
    let (front, back) = queue.as_slices();
    fetch(if back.is_empty() { front } else { back }.as_ptr_range().end.cast(), size_of::<T>());
}

/// Prefetches the cache lines that cover one value.
#[inline(always)]
fn fetch_one<T>(item: &T) {
    fetch(std::ptr::from_ref(item).cast(), size_of::<T>());
}

/// Prefetches the cache lines that cover `bytes` bytes from `start`.
#[inline(always)]
fn fetch(start: *const u8, bytes: usize) {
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
