//! The memory for a shard's values: what may come in, and what leaves first.
//!
//! Values are in the buffers of the frames that hold their records. A buffer is free once nothing refers to it: what is applied
//! leaves, the rest stays.

use synod_core::planted::{Bug, is};
use synod_core::{Message, Slot};

use super::Shard;
use super::prefetch::Work;
use crate::api::limits::{REPLACED_BYTES_MAX, SHARD_WINDOW_BYTES, UNAPPLIED_BYTES_MAX};
use crate::marks::{Mark, mark};
use crate::state::payload::Payload;

/// How much memory a shard's values may take, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    /// Applied values that are kept for peers and readers.
    pub(crate) cache_bytes: usize,
    /// See [`SHARD_WINDOW_BYTES`].
    pub(crate) window_bytes: usize,
    /// See [`UNAPPLIED_BYTES_MAX`].
    pub(crate) unapplied_bytes: usize,
    /// See [`REPLACED_BYTES_MAX`].
    pub(crate) replaced_bytes: usize,
}

impl Memory {
    /// The limits of a shard with a cache of this size.
    pub(crate) fn new(cache_bytes: usize) -> Self {
        Self {
            cache_bytes,
            window_bytes: SHARD_WINDOW_BYTES,
            unapplied_bytes: UNAPPLIED_BYTES_MAX,
            replaced_bytes: REPLACED_BYTES_MAX,
        }
    }

    /// An eighth of the limits, and less of what may be in flight; the cache stays as it is.
    #[cfg(feature = "simulation")]
    pub(crate) fn tight(self) -> Self {
        Self {
            cache_bytes: self.cache_bytes,
            window_bytes: self.window_bytes / 32,
            unapplied_bytes: self.unapplied_bytes / 8,
            replaced_bytes: self.replaced_bytes / 8,
        }
    }

    /// A size that all buffers together never reach.
    pub(crate) fn pool_bytes(&self) -> usize {
        4 * self.cache_bytes + 2 * UNAPPLIED_BYTES_MAX
    }

    /// Above this many bytes in use, only the values that [`REPLACED_BYTES_MAX`] is for are accepted.
    pub(crate) fn full_bytes(&self) -> usize {
        self.cache_bytes + self.unapplied_bytes
    }
}

/// Log frames whose values a witness keeps in memory.
const WITNESS_FRAMES_MAX: usize = 256;
/// What the cache holds of values that nobody seems to want. Memory that is used again soon stays in the processor's caches,
/// and each new huge page holds up a commit while the system clears it.
const UNWANTED_BYTES_MAX: usize = 4 << 20;
/// How long after a read of the log the whole cache is used.
const WANTED_NS: u64 = 10_000_000_000;

impl Shard {
    /// Whether proposals are refused for lack of memory.
    pub(super) fn memory_full(&self) -> bool {
        self.frames.bytes_in_use() > self.memory.full_bytes()
    }

    /// Whether there is memory for the value that a message brings. Values that make a log longer are the first to wait. A
    /// value that replaces another, or that is chosen and so leaves memory soon, may use a reserve: without it, a memory full
    /// of values not known to be chosen would stay full.
    pub(super) fn has_memory_for(&self, at: u32, message: &Message<Payload>) -> bool {
        let longer = match message {
            Message::Accept { slot, .. } => *slot > self.groups[at as usize].replica.log().last(),
            Message::Learned { .. } => false,
            _ => return true,
        };
        let reserve = if longer { 0 } else { self.memory.replaced_bytes };
        self.frames.bytes_in_use() <= self.memory.full_bytes() + reserve
    }

    /// Lets values leave memory, oldest first, while there are more than the cache may hold.
    pub(super) fn release_cache(&mut self) {
        // A witness's values are not in buffers, so the bytes in use do not show them.
        let frames_max = if self.is_witness() { WITNESS_FRAMES_MAX } else { usize::MAX };
        while let Some(oldest) = self.cached.front() {
            let is_full = self.frames.bytes_in_use() > self.memory.cache_bytes || self.cached.len() > frames_max;
            if !is_full && !self.is_unwanted(oldest) {
                return;
            }
            // The parts of a large entry stay until it has been put together, while there is room.
            let applied = |(at, slot): &(u32, Slot)| *slot <= self.groups[*at as usize].spare();
            // Values in frames that are not durable yet stay, and so do those that are not applied.
            let durable = self.cached.len() > self.frames.flying.len() || is(Bug::ValuesLeaveEarly);
            if !durable || !oldest.iter().all(applied) {
                return;
            }
            mark(Mark::CacheReleased);
            let oldest = self.cached.pop_front().expect("it is the front");
            self.release_values(&oldest);
        }
    }

    /// Somebody reads the log, so others may soon.
    pub(super) fn want_cache(&mut self) {
        self.reads.cache_wanted_until_ns = self.now_ns + WANTED_NS;
    }

    /// Whether the oldest frame's values may leave a cache that has room: nobody reads, and no voter waits for them from here.
    fn is_unwanted(&self, held: &[(u32, Slot)]) -> bool {
        let is_everywhere = |(at, slot): &(u32, Slot)| {
            let replica = &self.groups[*at as usize].replica;
            !replica.leads() || *slot <= replica.low()
        };
        self.frames.bytes_in_use() > UNWANTED_BYTES_MAX.min(self.memory.cache_bytes / 2)
            && self.now_ns >= self.reads.cache_wanted_until_ns
            && held.iter().all(is_everywhere)
    }

    /// When memory is nearly full: lets applied values go even if older frames hold values that are not chosen.
    pub(super) fn release_cache_behind(&mut self) {
        if self.frames.bytes_in_use() <= self.memory.cache_bytes + self.memory.unapplied_bytes / 2 {
            return;
        }
        let durable = self.cached.len().saturating_sub(self.frames.flying.len());
        for place in 0..durable {
            let applied = |(at, slot): &(u32, Slot)| *slot <= self.groups[*at as usize].apply.slot;
            if !self.cached[place].is_empty() && self.cached[place].iter().all(applied) {
                mark(Mark::CacheReleasedBehind);
                let held = std::mem::take(&mut self.cached[place]);
                self.release_values(&held);
            }
        }
    }

    fn release_values(&mut self, held: &[(u32, Slot)]) {
        for (step, (at, slot)) in held.iter().enumerate() {
            self.prefetch(Work::Release, step, |step| held.get(step).map(|(at, _)| *at));
            let group = &mut self.groups[*at as usize];
            if let Some((lowest, frame)) = group.recorded_again
                && *slot >= lowest
            {
                if self.frames.waits(frame).is_some() {
                    continue;
                }
                group.recorded_again = None;
            }
            if *slot > group.replica.log().floor() {
                group.replica.release(*slot);
            }
        }
    }
}
