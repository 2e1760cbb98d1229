//! Memory limits for a shard's Paxos values: backpressure and cache eviction.
//!
//! Values live in the buffers of the WAL frames that hold their records. A buffer is freed when its last value is
//! evicted, or is [copied out](super::stalled).
//!
//! Invariant: a value is evicted only after it is applied and can be read back from the WAL.

use smallvec::SmallVec;
use synod_core::{Message, Slot};

use super::Wal;
use super::stalled::StalledValues;
use crate::api::limits::{REPLACED_BYTES_MAX, SHARD_WINDOW_BYTES, UNAPPLIED_BYTES_MAX};
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::group::stored::Reappended;
use crate::shard::groups::Groups;
use crate::shard::groups::prefetch::{FAR, PrefetchFor};
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;

/// Memory limits for a shard's Paxos values, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryLimits {
    /// The cache of applied Paxos values, for peers and readers.
    pub(crate) cache_bytes: usize,
    /// See [`SHARD_WINDOW_BYTES`].
    pub(crate) window_bytes: usize,
    /// See [`UNAPPLIED_BYTES_MAX`].
    pub(crate) unapplied_bytes: usize,
    /// See [`REPLACED_BYTES_MAX`].
    pub(crate) replaced_bytes: usize,
}

impl MemoryLimits {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            cache_bytes: config.cache_mib << 20,
            // Any peer must be able to hold a leader's window, and to report it in an election.
            window_bytes: config.buffer_share(SHARD_WINDOW_BYTES).min(SHARD_WINDOW_BYTES),
            unapplied_bytes: config.buffer_share(UNAPPLIED_BYTES_MAX),
            replaced_bytes: config.buffer_share(REPLACED_BYTES_MAX),
        }
    }

    /// Limits small enough for the simulator to reach. The cache size is unchanged.
    #[cfg(feature = "simulation")]
    pub(crate) fn tight(self) -> Self {
        Self {
            cache_bytes: self.cache_bytes,
            window_bytes: self.window_bytes / 32,
            unapplied_bytes: self.unapplied_bytes / 8,
            replaced_bytes: self.replaced_bytes / 8,
        }
    }

    /// The buffer pool's capacity, which backpressure keeps out of reach.
    pub(crate) fn pool_bytes(&self) -> usize {
        4 * self.cache_bytes + 2 * self.unapplied_bytes.max(UNAPPLIED_BYTES_MAX)
    }

    /// Above this memory usage, only Paxos values covered by [`REPLACED_BYTES_MAX`] are accepted.
    pub(crate) fn full_bytes(&self) -> usize {
        self.cache_bytes + self.unapplied_bytes
    }
}

/// The number of WAL frames whose Paxos values a witness caches.
const WITNESS_FRAMES_MAX: usize = 256;
/// The cache size while no reader or follower needs the cache. Promptly reused memory stays in the CPU cache, and each
/// new huge page delays a commit while the kernel zeroes it.
const IDLE_CACHE_BYTES_MAX: usize = 128 << 10;
const IDLE_FRAMES_MAX: usize = 16;
/// How long the full cache size applies after a log read.
const FULL_CACHE_NS: u64 = 10_000_000_000;

// The buffer pool must hold `full_bytes` plus the reserve of `REPLACED_BYTES_MAX`.
const _: () = assert!(REPLACED_BYTES_MAX < UNAPPLIED_BYTES_MAX);

/// Names a Paxos value that may be in memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CachedValue {
    pub(super) idx: GroupIdx,
    pub(super) slot: Slot,
}

/// The Paxos values of a submitted WAL frame.
pub(super) type CachedFrame = SmallVec<CachedValue, 1>;

impl Wal {
    /// The memory of all Paxos values.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.frames.bytes_in_use() + self.stalled.bytes()
    }

    /// Whether proposals are rejected for lack of memory.
    pub(crate) fn memory_full(&self) -> bool {
        self.memory_bytes() > self.memory.full_bytes()
    }

    /// Whether half of the memory beyond the cache is in use.
    pub(crate) fn is_memory_low(&self) -> bool {
        self.memory_bytes() > self.memory.cache_bytes + self.memory.unapplied_bytes / 2
    }

    /// Whether there is memory for a message's value. Values that extend the log are dropped first. A value that
    /// replaces another, or is chosen and thus soon evictable, may use a reserve: otherwise memory full of unchosen
    /// values could never drain.
    pub(crate) fn has_memory_for(&self, group: &Group, message: &Message<Payload>) -> bool {
        let extends_log = match message {
            Message::Accept { slot, .. } => *slot > group.replica.log().last(),
            Message::Learned { .. } => false,
            _ => return true,
        };
        let reserve = if extends_log { 0 } else { self.memory.replaced_bytes };
        self.memory_bytes() <= self.memory.full_bytes() + reserve
    }

    /// Evicts Paxos values, oldest first, while the cache is over its limit. Without recent readers, values leave as
    /// soon as no voter needs them from this leader.
    pub(crate) fn evict_cache(&mut self, cx: &Context, groups: &mut Groups) {
        while let Some(oldest) = self.cached.front() {
            // Values stay in memory until they are durable and applied.
            if self.cached.len() <= self.frames.in_flight.len() {
                return;
            }
            // A witness's values use no buffers, so they are limited by frame count.
            let is_full = self.frames.bytes_in_use() > self.memory.cache_bytes
                || self.cached.len() > WITNESS_FRAMES_MAX && cx.is_witness();
            let is_unread = cx.now_ns >= self.full_cache_until_ns
                && (self.frames.bytes_in_use() > IDLE_CACHE_BYTES_MAX.min(self.memory.cache_bytes / 2)
                    || self.cached.len() > IDLE_FRAMES_MAX);
            if !is_full && !is_unread {
                return;
            }
            for (step, &CachedValue { idx, slot }) in oldest.iter().enumerate() {
                if let Some(&CachedValue { idx: far, .. }) = oldest.get(step + FAR) {
                    groups.prefetch(PrefetchFor::Apply, far);
                    if groups[idx].replica.leads() {
                        groups.prefetch(PrefetchFor::Vote, far);
                    }
                }
                let group = &mut groups[idx];
                // The parts of a large entry stay until reassembled, unless memory is nearly full.
                if slot > group.evictable_to() || !is_full && group.replica.awaits_votes_for(slot) {
                    self.cached[0].drain(..step);
                    if self.is_crowded() && self.release_frame(0, groups) {
                        break;
                    }
                    return;
                }
                self.evict_value(group, slot);
            }
            mark(Mark::CacheReleased);
            self.cached.pop_front();
        }
    }

    /// Whether frames with unapplied values are released too. That begins well before the memory is low.
    fn is_crowded(&self) -> bool {
        self.memory_bytes() > self.memory.cache_bytes + self.memory.unapplied_bytes / 4
    }

    /// Evicts a durable frame's applied values and copies the others, unless the copies would free little.
    #[cold]
    fn release_frame(&mut self, position: usize, groups: &mut Groups) -> bool {
        let is_applied = |group: &Group, slot: Slot| slot <= group.apply.slot;
        let values = &self.cached[position];
        // The parts of a large entry stay until reassembled, unless memory is nearly full.
        let is_part = |&CachedValue { idx, slot }: &CachedValue| {
            is_applied(&groups[idx], slot) && slot > groups[idx].evictable_to()
        };
        let keeps_parts = !self.is_memory_low() && values.iter().any(is_part);
        if keeps_parts || !StalledValues::are_worth_copying(values, groups) {
            return false;
        }
        for CachedValue { idx, slot } in std::mem::take(&mut self.cached[position]) {
            if is_applied(&groups[idx], slot) {
                self.evict_value(&mut groups[idx], slot);
            } else {
                self.stalled.add(&mut groups[idx], slot);
            }
        }
        true
    }

    /// Enables the full cache size for a while: one log read predicts more.
    pub(crate) fn enable_full_cache(&mut self, cx: &Context) {
        self.full_cache_until_ns = cx.now_ns + FULL_CACHE_NS;
    }

    /// Periodically frees the memory that a turn's eviction leaves behind.
    pub(crate) fn reclaim_memory(&mut self, cx: &Context, groups: &mut Groups) {
        self.evict_out_of_order(groups);
        for CachedValue { idx, slot } in self.stalled.take(|value| value.slot <= groups[value.idx].evictable_to()) {
            self.evict_value(&mut groups[idx], slot);
        }
        self.frames.release_unused_buffers(cx.now_ns);
    }

    /// When memory is nearly full, releases frames out of order, past older ones that are full of unchosen values.
    fn evict_out_of_order(&mut self, groups: &mut Groups) {
        if !self.is_memory_low() {
            return;
        }
        let durable = self.cached.len().saturating_sub(self.frames.in_flight.len());
        for position in 0..durable {
            if !self.cached[position].is_empty() && self.release_frame(position, groups) {
                mark(Mark::CacheReleasedBehind);
            }
        }
    }

    #[inline(always)]
    fn evict_value(&self, group: &mut Group, slot: Slot) {
        debug_assert!(slot <= group.apply.slot, "only applied values are evicted");
        // The index locates a re-appended value in its new frame, which cannot be read before it is durable.
        let is_readable = group
            .records
            .reappended
            .is_none_or(|Reappended { lowest, last_frame }| slot < lowest || self.is_durable(last_frame));
        group.records.reappended.take_if(|reappended| is_readable && slot >= reappended.lowest);
        if is_readable && slot > group.replica.log().floor() {
            group.replica.release(slot);
        }
    }
}
