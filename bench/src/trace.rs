//! Follows a sample of the entries from their due time until their caller runs again.
//!
//! The engine measures only an entry's time on the leader's shard. For the rest, a load notes when it called and when it
//! resumed, each replica's state machine notes when it applied the entry, and the controller joins these notes by the
//! entry's group and index.
//!
//! Invariant: all processes choose their samples by the same rule, from the group and the index alone. So the sample does not
//! depend on an entry's latency, and a coarser sample is a subset of a finer one.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex};

use serde::{Deserialize, Serialize};
use synod::GroupId;

use crate::histogram::LatencyHistogram;

/// The most entries in a sample. The controller takes one each second, so this bounds the cost at any rate.
const SAMPLE_ENTRIES_MAX: usize = 4096;
/// A full sample keeps every third entry. Not every second: windows are usually powers of two, and the sample would then
/// always hit the same position in a batch.
const STRIDE_FACTOR: u64 = 3;
/// The controller forgets the older half of the apply times at this number. Entries of the warm-up and of classes have
/// no call to join.
const APPLY_TIMES_MAX: usize = 64 * SAMPLE_ENTRIES_MAX;

/// Identifies an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct EntryId {
    pub(crate) group: GroupId,
    pub(crate) index: u64,
}

impl EntryId {
    /// The distance to the group's next sampled entry; 0 if this one is sampled. Adding the group keeps groups that advance
    /// together from being sampled together.
    const fn distance_to_sampled(self, stride: u64) -> u64 {
        match self.index.wrapping_add(self.group) % stride {
            0 => 0,
            past => stride - past,
        }
    }

    const fn is_sampled(self, stride: u64) -> bool {
        self.distance_to_sampled(stride) == 0
    }
}

/// A note about every `stride`-th entry of each group. The stride grows to keep the size bounded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Sampled<T> {
    stride: u64,
    notes: Vec<(EntryId, T)>,
}

impl<T> Default for Sampled<T> {
    fn default() -> Self {
        Self { stride: 1, notes: Vec::new() }
    }
}

impl<T: Clone> Sampled<T> {
    /// Samples `count` consecutive entries. `note` gets the distance of each sampled entry from the `first`.
    #[inline]
    pub(crate) fn add(&mut self, first: EntryId, count: u64, mut note: impl FnMut(u64) -> T) {
        let mut offset = first.distance_to_sampled(self.stride);
        while offset < count {
            self.notes.push((EntryId { index: first.index + offset, ..first }, note(offset)));
            if SAMPLE_ENTRIES_MAX < self.notes.len() {
                self.thin_out(self.stride * STRIDE_FACTOR);
            }
            let next = EntryId { index: first.index + offset + 1, ..first };
            offset += 1 + next.distance_to_sampled(self.stride);
        }
    }

    /// Raises the stride to at least `stride`.
    fn thin_out(&mut self, stride: u64) {
        self.stride = self.stride.max(stride);
        let stride = self.stride;
        self.notes.retain(|(entry, _)| entry.is_sampled(stride));
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.notes.extend_from_slice(&other.notes);
        self.thin_out(other.stride);
    }
}

/// A caller's times for one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallTimes {
    /// From the entry's due time until the call.
    late_ns: u64,
    /// `None` for a producer, which runs on the leader's shard.
    span: Option<CallSpan>,
}

/// The start and the end of a call, on the host's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct CallSpan {
    called_ns: u64,
    resumed_ns: u64,
}

impl CallTimes {
    /// The times of a committed call, on this process's [clock](synod::now_ns).
    pub(crate) fn of_call(due_ns: u64, called_ns: u64, resumed_ns: u64) -> Self {
        let span = CallSpan { called_ns: host_ns(called_ns), resumed_ns: host_ns(resumed_ns) };
        Self { late_ns: called_ns.saturating_sub(due_ns), span: Some(span) }
    }

    pub(crate) const fn of_producer(due_ns: u64, proposed_ns: u64) -> Self {
        Self { late_ns: proposed_ns.saturating_sub(due_ns), span: None }
    }
}

/// Converts a time of this process's clock to the host's uptime, which all its processes share.
fn host_ns(time_ns: u64) -> u64 {
    static ORIGIN_NS: LazyLock<u64> = LazyLock::new(|| {
        // A preemption between the two readings only enlarges their difference.
        let differences = std::iter::repeat_with(|| {
            let now_ns = synod::now_ns();
            synod::uptime().as_nanos() as u64 - now_ns
        });
        differences.take(5).min().expect("there are readings")
    });
    *ORIGIN_NS + time_ns
}

/// When a replica's state machines applied the sampled entries, on the host's clock.
#[derive(Debug)]
pub(crate) struct ApplyTimes {
    /// A copy of the sample's stride, so that most batches need no lock.
    stride: AtomicU64,
    sample: Mutex<Sampled<u64>>,
}

impl Default for ApplyTimes {
    fn default() -> Self {
        Self { stride: AtomicU64::new(1), sample: Mutex::default() }
    }
}

impl ApplyTimes {
    #[inline]
    pub(crate) fn on_applied(&self, first: EntryId, count: u64) {
        if first.distance_to_sampled(self.stride.load(Ordering::Relaxed)) < count {
            let now_ns = host_ns(synod::now_ns());
            let mut sample = self.sample.lock().expect("no holder panics");
            sample.add(first, count, |_| now_ns);
            self.stride.store(sample.stride, Ordering::Relaxed);
        }
    }

    /// The times since the last call.
    pub(crate) fn take(&self) -> Sampled<u64> {
        let mut sample = self.sample.lock().expect("no holder panics");
        let next = Sampled { stride: sample.stride, notes: Vec::new() };
        std::mem::replace(&mut sample, next)
    }
}

/// The parts of the sampled calls. A sampled entry counts once for each entry that it stands for.
#[derive(Debug, Default)]
pub(crate) struct CallParts {
    /// From the due time until the call.
    pub(crate) late: LatencyHistogram,
    /// From the call until the leader applied the entry.
    pub(crate) until_applied: LatencyHistogram,
    /// From then until the caller resumed.
    pub(crate) after_applied: LatencyHistogram,
}

/// Joins the callers' times with the replicas'.
#[derive(Debug, Default)]
pub(crate) struct Traces {
    /// The calls of the previous round. Their stride is the highest so far, so every process has all of their entries.
    calls: Sampled<CallTimes>,
    /// The earliest time at which any replica applied an entry, which is the leader's.
    applied_ns: HashMap<EntryId, u64>,
    parts: CallParts,
}

impl Traces {
    /// Adds a round of samples from all processes. Its calls wait for the next round, because a replica may have responded
    /// before it applied their entries.
    pub(crate) fn add(&mut self, calls: &Sampled<CallTimes>, applies: &Sampled<u64>) {
        for &(entry, time_ns) in &applies.notes {
            let earliest_ns = self.applied_ns.entry(entry).or_insert(time_ns);
            *earliest_ns = time_ns.min(*earliest_ns);
        }
        self.calls.thin_out(applies.stride);
        self.join();
        self.calls.merge(calls);
        if APPLY_TIMES_MAX <= self.applied_ns.len() {
            self.forget_older_half();
        }
    }

    fn join(&mut self) {
        let weight = self.calls.stride;
        for (entry, CallTimes { late_ns, span }) in self.calls.notes.drain(..) {
            self.parts.late.record_n(late_ns, weight);
            if let Some(CallSpan { called_ns, resumed_ns }) = span
                && let Some(applied_ns) = self.applied_ns.remove(&entry)
                // Otherwise the leader was killed with its notes, and this time is a follower's.
                && (called_ns..=resumed_ns).contains(&applied_ns)
            {
                self.parts.until_applied.record_n(applied_ns - called_ns, weight);
                self.parts.after_applied.record_n(resumed_ns - applied_ns, weight);
            }
        }
    }

    fn forget_older_half(&mut self) {
        let mut times = Vec::from_iter(self.applied_ns.values().copied());
        let middle = times.len() / 2;
        let median_ns = *times.select_nth_unstable(middle).1;
        self.applied_ns.retain(|_, time_ns| median_ns < *time_ns);
    }

    /// The parts of all calls, after the last round.
    pub(crate) fn parts(&mut self) -> &CallParts {
        self.join();
        &self.parts
    }
}

#[cfg(test)]
mod tests;
