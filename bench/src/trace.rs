//! Follows a sample of the entries from their due time until their caller runs again.
//!
//! The engine measures only an entry's time on the leader's shard. For the rest, a load records when it called and when it
//! resumed, each replica's state machine records when it applied the entry, and the controller joins these records by the
//! entry's group and index.
//!
//! Invariants:
//! - all processes choose their samples by the same rule, from the group and the index alone. So the sample does not
//!   depend on an entry's latency, and a coarser sample is a subset of a finer one;
//! - a process keeps its records until its load has ended. Sending them takes enough CPU time and fresh memory to show in the
//!   p99 of a light load.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, Mutex};

use serde::{Deserialize, Serialize};
use synod::GroupId;

use crate::account::Scope;
use crate::histogram::LatencyHistogram;

/// The most entries in a sample, which covers a whole run.
const SAMPLE_ENTRIES_MAX: usize = 16_384;
/// A full sample keeps every third entry. Not every second: windows are usually powers of two, and the sample would then
/// always hit the same position in a batch.
const STRIDE_FACTOR: u64 = 3;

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

/// A record of every `stride`-th entry of each group. The stride grows to keep the size bounded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sampled<T> {
    stride: u64,
    records: Vec<(EntryId, T)>,
}

impl<T> Default for Sampled<T> {
    fn default() -> Self {
        Self { stride: 1, records: Vec::new() }
    }
}

impl<T: Clone> Sampled<T> {
    /// An empty sample that never reallocates.
    pub(crate) fn preallocated() -> Self {
        Self { stride: 1, records: Vec::with_capacity(SAMPLE_ENTRIES_MAX + 1) }
    }

    /// Samples `count` consecutive entries. `record` gets the distance of each sampled entry from the `first`.
    #[inline]
    pub(crate) fn add(&mut self, first: EntryId, count: u64, mut record: impl FnMut(u64) -> T) {
        let mut offset = first.distance_to_sampled(self.stride);
        while offset < count {
            self.records.push((EntryId { index: first.index + offset, ..first }, record(offset)));
            if SAMPLE_ENTRIES_MAX < self.records.len() {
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
        self.records.retain(|(entry, _)| entry.is_sampled(stride));
    }

    fn merge(&mut self, other: &Self) {
        self.records.extend_from_slice(&other.records);
        self.thin_out(other.stride);
    }
}

impl Sampled<CallTimes> {
    /// Samples the entries of a batch that belong to the measurement. The batch may begin in the warm-up. `due_ns` gets an
    /// entry's distance from the `first`, and `times` its due time.
    #[inline]
    pub(crate) fn add_measured(
        &mut self,
        scope: &Scope,
        first: EntryId,
        count: u64,
        now_ns: u64,
        due_ns: impl Fn(u64) -> u64,
        times: impl Fn(u64) -> CallTimes,
    ) {
        let is_measured = |offset: &u64| scope.measures(due_ns(*offset), now_ns);
        // Asking for the last entry spares the warm-up a search of each batch.
        if (0..count).next_back().as_ref().is_some_and(is_measured)
            && let Some(skipped) = (0..count).find(is_measured)
        {
            let first = EntryId { index: first.index + skipped, ..first };
            self.add(first, count - skipped, |offset| times(due_ns(skipped + offset)));
        }
    }
}

impl<T: Clone> FromIterator<Self> for Sampled<T> {
    fn from_iter<I: IntoIterator<Item = Self>>(samples: I) -> Self {
        let mut sum = Self::default();
        for sample in samples {
            sum.merge(&sample);
        }
        sum
    }
}

/// A caller's times for one entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CallTimes {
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
    /// The times of a committed call, on this process's [clock](synod::clock::now_ns).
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
            let now_ns = synod::clock::now_ns();
            synod::clock::uptime().as_nanos() as u64 - now_ns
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
        Self { stride: AtomicU64::new(1), sample: Mutex::new(Sampled::preallocated()) }
    }
}

impl ApplyTimes {
    #[inline]
    pub(crate) fn on_applied(&self, first: EntryId, count: u64) {
        if first.distance_to_sampled(self.stride.load(Ordering::Relaxed)) < count {
            let now_ns = host_ns(synod::clock::now_ns());
            let mut sample = self.sample.lock().expect("no holder panics");
            sample.add(first, count, |_| now_ns);
            self.stride.store(sample.stride, Ordering::Relaxed);
        }
    }

    pub(crate) fn copy(&self) -> Sampled<u64> {
        self.sample.lock().expect("no holder panics").clone()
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

/// The records of one or more processes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Traces {
    /// The main load's calls of the measurement.
    pub(crate) calls: Sampled<CallTimes>,
    /// When replicas applied entries.
    pub(crate) applies: Sampled<u64>,
}

impl Traces {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.calls.merge(&other.calls);
        self.applies.merge(&other.applies);
    }

    /// Joins each call with the earliest time at which a replica applied its entry, which is the leader's.
    pub(crate) fn into_parts(mut self) -> CallParts {
        let mut applied_ns = HashMap::new();
        for (entry, time_ns) in self.applies.records {
            let earliest_ns = applied_ns.entry(entry).or_insert(time_ns);
            *earliest_ns = time_ns.min(*earliest_ns);
        }
        self.calls.thin_out(self.applies.stride);
        let weight = self.calls.stride;
        let mut parts = CallParts::default();
        for (entry, CallTimes { late_ns, span }) in self.calls.records {
            parts.late.record_n(late_ns, weight);
            if let Some(CallSpan { called_ns, resumed_ns }) = span
                && let Some(&applied_ns) = applied_ns.get(&entry)
                // Otherwise the leader was killed with its last records, and this time is a follower's.
                && (called_ns..=resumed_ns).contains(&applied_ns)
            {
                parts.until_applied.record_n(applied_ns - called_ns, weight);
                parts.after_applied.record_n(resumed_ns - applied_ns, weight);
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests;
