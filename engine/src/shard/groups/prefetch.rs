//! Prefetches groups into the CPU cache shortly before a loop reaches them.
//!
//! Thousands of busy groups do not fit in the cache. Prefetching overlaps the cache misses that would otherwise stall
//! each slot in turn. It never changes behavior, and is a no-op except on x86-64.

use std::mem::offset_of;

use synod_core::{Body, Replica};

use super::Groups;
use crate::shard::group::Group;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;
use crate::state::indexes::Indexes;
use crate::state::payload::Payload;

/// Fewer groups than this fit in the CPU cache anyway.
pub(super) const GROUPS_MIN: usize = 128;
/// A loop prefetches a group this many steps ahead. A pointer can be followed only once its owner is cached, so a second
/// stage is nearer.
pub(crate) const FAR: usize = 8;
pub(crate) const NEAR: usize = 4;
const LINE_BYTES: usize = 64;

/// What a loop does with each group, which determines the fields to prefetch.
#[derive(Clone, Copy)]
pub(crate) enum PrefetchFor {
    /// Queues a submission.
    Submit,
    /// Admits a proposal.
    Admit,
    /// Accepts a slot as a follower.
    Accept,
    /// Accounts for a record that is written, or has become durable.
    Record,
    /// Counts a vote as the leader.
    Vote,
    /// Closes the open batch into a slot.
    Close,
    /// Applies the next slot, or evicts an applied one.
    Apply,
}

impl Groups {
    #[inline(always)]
    pub(crate) fn prefetch(&self, work: PrefetchFor, idx: GroupIdx) {
        let group = self.all.as_ptr().wrapping_add(idx.position()).cast::<u8>();
        // A group is aligned, so the number of lines is a constant.
        let fields = |from: usize, to: usize| {
            for line in from / LINE_BYTES..to.div_ceil(LINE_BYTES) {
                fetch_line(group.wrapping_add(line * LINE_BYTES));
            }
        };
        let replica = offset_of!(Group, replica);
        let applied = offset_of!(Group, apply) + ApplyState::HOT_START;
        match work {
            PrefetchFor::Record => fields(0, LINE_BYTES),
            PrefetchFor::Submit => fields(0, offset_of!(Group, routes)),
            PrefetchFor::Accept => fields(0, replica + Replica::<Payload>::FOLLOWER_BYTES),
            PrefetchFor::Vote | PrefetchFor::Close => fields(0, replica + Replica::<Payload>::LEADER_BYTES),
            PrefetchFor::Admit | PrefetchFor::Apply => {
                fields(0, replica + Replica::<Payload>::FOLLOWER_BYTES);
                fields(applied, offset_of!(Group, indexes) + Indexes::HOT_BYTES);
                fetch_line(group.wrapping_add(offset_of!(Group, checkpoints)));
            }
        }
    }

    /// Looks up a loop's groups in advance, so that the loop can prefetch them. Returns an empty list, without any
    /// lookup, unless the groups [are many](Self::are_many).
    pub(crate) fn resolve(&self, lookups: impl Iterator<Item = Option<GroupIdx>>) -> Vec<Option<GroupIdx>> {
        if self.are_many() { lookups.collect() } else { Vec::new() }
    }
}

impl Group {
    /// The second stage of [`PrefetchFor::Apply`].
    #[inline(always)]
    pub(crate) fn prefetch_next_batch(&self) {
        self.apply.sessions.visit_heap(fetch);
        if self.replica.leads() {
            fetch_one(&*self.delivery.responses);
        }
        if let Some(machine) = self.delivery.machine() {
            fetch_line(std::ptr::from_ref(machine).cast());
        }
        let next = self.replica.log().get(self.apply.slot.next());
        if let Some(Body::Batch(Payload::Framed(frame, start))) = next.map(|entry| &entry.value.body) {
            fetch(frame.with_bytes(<[u8]>::as_ptr).wrapping_add(*start as usize), 3 * LINE_BYTES);
        }
    }
}

/// Prefetches the start of a buffer. The CPU detects a longer read itself.
#[inline(always)]
pub(crate) fn fetch_bytes(bytes: &[u8]) {
    fetch(bytes.as_ptr(), 2 * LINE_BYTES);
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
