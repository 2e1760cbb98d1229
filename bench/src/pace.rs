//! Pacing and outcome tracking for all load generators. A *stream* is the sequence of entries proposed to one group.
//!
//! Invariants: a closed loop has at most `window` entries in flight per group; an open loop's schedule never waits, so
//! latency counts from the due time (no coordinated omission); each entry completes exactly once; a producer id is
//! retired at its first entry that fails for another reason than backpressure.

use crate::conditions::Load;
use crate::messages::Sample;
use crate::verify::{Acknowledged, Stamp};
use crate::workload::{EntrySource, SamplesError, Workload};

const NS_PER_SECOND: u128 = 1_000_000_000;

/// When the load generator proposes entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Closed loop: when an earlier entry completes.
    Closed {
        /// Entries in flight per group.
        window: u64,
    },
    /// Open loop: at fixed times.
    Open(Schedule),
}

/// Evenly spaced proposal times, assigned to the groups round-robin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    start_ns: u64,
    rate: u64,
    streams: u64,
}

impl Pace {
    /// The pace of `load` over `streams` groups, from `now_ns` on.
    ///
    /// # Panics
    /// If `streams` or the rate is 0.
    #[must_use]
    pub fn new(load: Load, streams: u64, now_ns: u64) -> Self {
        assert!(0 < streams, "a load has at least one group");
        match load {
            Load::Closed { window } => Self::Closed { window: window.into() },
            Load::Open { rate } => {
                assert!(0 < rate, "a rate is positive");
                Self::Open(Schedule { start_ns: now_ns, rate, streams })
            }
        }
    }
}

impl Schedule {
    /// The time when entry `number` (counted over all groups, from 0) is due.
    #[must_use]
    pub fn due_ns(&self, number: u64) -> u64 {
        let after = u128::from(number) * NS_PER_SECOND / u128::from(self.rate);
        self.start_ns.saturating_add(u64::try_from(after).unwrap_or(u64::MAX))
    }

    /// The zero-based group of entry `number`.
    #[must_use]
    pub const fn stream_of(&self, number: u64) -> u64 {
        number % self.streams
    }

    /// How many entries, over all groups, are due at `now_ns`.
    #[must_use]
    pub fn due_count(&self, now_ns: u64) -> u64 {
        let Some(since_ns) = now_ns.checked_sub(self.start_ns) else { return 0 };
        let behind_the_first = u128::from(since_ns) * u128::from(self.rate) / NS_PER_SECOND;
        u64::try_from(behind_the_first).unwrap_or(u64::MAX - 1) + 1
    }

    /// The zero-based groups in which entries became due after the first `seen`, each at most once. Updates `seen`.
    pub fn newly_due(&self, seen: &mut u64, now_ns: u64) -> impl Iterator<Item = u64> + use<> {
        let due = self.due_count(now_ns);
        let first = (*seen).max(due.saturating_sub(self.streams));
        *seen = due.max(*seen);
        let streams = self.streams;
        (first..due).map(move |number| number % streams)
    }

    /// How many entries of the zero-based group `stream` are due at `now_ns`.
    fn stream_due(&self, stream: u64, now_ns: u64) -> u64 {
        let due = self.due_count(now_ns);
        if due <= stream { 0 } else { (due - 1 - stream) / self.streams + 1 }
    }
}

/// Entries that were proposed together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Chunk {
    /// The first entry's producer and sequence number; the other entries follow in sequence.
    pub first: Stamp,
    /// The number of entries.
    pub count: u64,
    /// Closed loop: the time of the proposal. Open loop: the first entry's position in its group's schedule.
    from: u64,
}

impl Chunk {
    /// Splits off up to `count` leading entries.
    pub fn split(&mut self, count: u64, pace: &Pace) -> Self {
        let count = count.min(self.count);
        let head = Self { count, ..*self };
        self.count -= count;
        self.first.sequence += count;
        if let Pace::Open(_) = pace {
            self.from += count;
        }
        head
    }

    /// Merges `next` into this chunk if it is contiguous and was proposed at the same time. Returns whether it did.
    pub fn join(&mut self, next: &Self) -> bool {
        let follows = next.first.producer == self.first.producer
            && next.first.sequence == self.first.sequence + self.count
            && next.from == self.from;
        if follows {
            self.count += next.count;
        }
        follows
    }
}

/// The outcome of proposed entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    /// Committed.
    Committed,
    /// The entries may or may not have been committed.
    Unknown,
    /// Rejected: the entries will never take effect.
    Refused,
    /// Rejected for backpressure. The leader is unchanged, so later entries keep their order and their producer id.
    Overloaded,
}

/// The stream of entries proposed to one group.
#[derive(Debug)]
pub struct Stream {
    /// The group.
    pub group: u64,
    /// The first group of the load.
    first_group: u64,
    next: Stamp,
    outstanding: u64,
    /// Open loop: the next entry's position in the schedule.
    position: u64,
    outcomes: Acknowledged,
}

impl Stream {
    /// Starts a group's stream of entries. `origin` is the upper 32 bits of its producer ids.
    #[must_use]
    pub fn new(group: u64, origin: u32) -> Self {
        let next = Stamp { producer: u64::from(origin) << 32, sequence: 1 };
        Self { group, next, first_group: 1, outstanding: 0, position: 0, outcomes: Acknowledged::new() }
    }

    /// For a load that begins at another group than 1.
    #[must_use]
    pub fn counted_from(self, first_group: u64) -> Self {
        Self { first_group, ..self }
    }

    /// The zero-based index of this stream's group.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.group - self.first_group
    }

    /// The next entry's producer and sequence number.
    #[must_use]
    pub const fn next(&self) -> Stamp {
        self.next
    }

    /// Entries in flight.
    #[must_use]
    pub const fn outstanding(&self) -> u64 {
        self.outstanding
    }

    /// How many entries are due now.
    #[must_use]
    pub fn room(&self, pace: &Pace, now_ns: u64) -> u64 {
        match pace {
            Pace::Closed { window } => window.saturating_sub(self.outstanding),
            Pace::Open(schedule) => schedule.stream_due(self.number(), now_ns).saturating_sub(self.position),
        }
    }

    /// Skips all entries due so far, because another load generator has proposed them.
    pub fn skip(&mut self, pace: &Pace, now_ns: u64) {
        if let Pace::Open(schedule) = pace {
            self.position = schedule.stream_due(self.number(), now_ns).max(self.position);
        }
    }

    /// Takes the next `count` entries, to be proposed.
    ///
    /// # Panics
    /// When `count` is 0.
    pub fn take(&mut self, count: u64, pace: &Pace, now_ns: u64) -> Chunk {
        assert!(0 < count, "a chunk holds at least one entry");
        let from = match pace {
            Pace::Closed { .. } => now_ns,
            Pace::Open(_) => self.position,
        };
        self.position += count;
        Chunk { first: self.issue(count), count, from }
    }

    /// Puts `count` entries in flight, for a caller that does its own pacing. Returns the first entry's stamp.
    pub const fn issue(&mut self, count: u64) -> Stamp {
        let first = self.next;
        self.next.sequence += count;
        self.outstanding += count;
        first
    }

    /// Records the outcome of a chunk of entries, received at `now_ns`.
    ///
    /// # Panics
    /// If the chunk is larger than the number of entries in flight.
    pub fn complete(&mut self, chunk: Chunk, completion: Completion, pace: &Pace, now_ns: u64, sample: &mut Sample) {
        self.settle(chunk.first, chunk.count, completion, sample);
        match pace {
            _ if completion != Completion::Committed => {}
            Pace::Closed { .. } => sample.latencies.record_n(now_ns.saturating_sub(chunk.from), chunk.count),
            Pace::Open(schedule) => {
                for position in chunk.from..chunk.from + chunk.count {
                    let due_ns = schedule.due_ns(position * schedule.streams + self.number());
                    sample.latencies.record_n(now_ns.saturating_sub(due_ns), 1);
                }
            }
        }
    }

    /// Records the outcome of `count` entries from `first` on, but not their latencies.
    ///
    /// # Panics
    /// If fewer entries are in flight.
    pub fn settle(&mut self, first: Stamp, count: u64, completion: Completion, sample: &mut Sample) {
        assert!(count <= self.outstanding, "an entry is settled once");
        self.outstanding -= count;
        let Stamp { producer, sequence } = first;
        match completion {
            Completion::Committed => {
                self.outcomes.acknowledge(producer, sequence, count);
                sample.commits += count;
            }
            Completion::Unknown => {
                self.outcomes.unknown(producer, sequence, count);
                sample.unknown += count;
            }
            Completion::Refused | Completion::Overloaded => sample.refused += count,
        }
        // Switch to a new producer id, so that verification does not order new entries relative to failed ones.
        if matches!(completion, Completion::Unknown | Completion::Refused) && producer == self.next.producer {
            self.next = Stamp { producer: producer + 1, sequence: 1 };
        }
    }

    /// The outcomes of all entries, as the cluster reported them.
    #[must_use]
    pub const fn outcomes(&self) -> &Acknowledged {
        &self.outcomes
    }
}

/// Generates payloads: a producer id and a sequence number, followed by incompressible bytes or the rest of a sample.
#[derive(Debug)]
pub struct Payloads {
    samples: Option<EntrySource>,
    noise: Vec<u8>,
    payload: usize,
    /// The number of the next sample, or the offset of the next noise.
    next: usize,
}

impl Payloads {
    /// Noise repeats after this many bytes, which is further than LZ4 looks back.
    const PERIOD_BYTES: usize = 68 << 10;

    /// A generator for the workload's samples, in their order, or else for entries of `payload` bytes.
    ///
    /// # Errors
    /// If the samples are unreadable.
    pub fn new(workload: &Workload, payload: u32) -> Result<Self, SamplesError> {
        let samples = workload.samples.as_ref().map(|_| EntrySource::new(workload, payload)).transpose()?;
        let mut noise = vec![0; payload as usize + Self::PERIOD_BYTES];
        fastrand::Rng::with_seed(1).fill(&mut noise);
        Ok(Self { samples, noise, payload: payload as usize, next: 0 })
    }

    /// A payload that begins with `stamp`.
    #[inline]
    pub fn entry(&mut self, stamp: Stamp) -> &[u8] {
        let entry = if let Some(samples) = &mut self.samples {
            self.next += 1;
            samples.nth_mut(self.next - 1)
        } else {
            let start = if self.next < Self::PERIOD_BYTES { self.next } else { 0 };
            self.next = start + self.payload;
            &mut self.noise[start..self.next]
        };
        stamp.write(entry);
        entry
    }
}

/// By default, Linux may end this thread's sleeps 50 us late, which would count as latency.
pub(crate) fn sleep_precisely() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1000));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn closed(window: u32) -> Pace {
        Pace::new(Load::Closed { window }, 4, 0)
    }

    #[test]
    fn a_closed_loop_refills_what_is_settled() {
        let (pace, mut sample) = (closed(10), Sample::default());
        let mut stream = Stream::new(1, 2);
        assert_eq!(stream.room(&pace, 0), 10);
        let mut chunk = stream.take(10, &pace, 100);
        assert_eq!(stream.room(&pace, 500), 0);
        let head = chunk.split(4, &pace);
        stream.complete(head, Completion::Committed, &pace, 600, &mut sample);
        assert_eq!((stream.room(&pace, 600), chunk.first.sequence, chunk.count), (4, 5, 6));
        assert_eq!((sample.commits, sample.latencies.count()), (4, 4));
        assert_eq!(sample.latencies.max_us(), Some(0.5));
        assert_eq!(stream.next(), Stamp { producer: 2 << 32, sequence: 11 });
    }

    #[test]
    fn what_came_to_nothing_ends_its_producer() {
        let (pace, mut sample) = (closed(10), Sample::default());
        let mut stream = Stream::new(1, 0);
        let (one, two) = (stream.take(2, &pace, 0), stream.take(3, &pace, 0));
        stream.complete(one, Completion::Unknown, &pace, 1, &mut sample);
        assert_eq!(stream.next(), Stamp { producer: 1, sequence: 1 });
        stream.complete(two, Completion::Refused, &pace, 1, &mut sample);
        assert_eq!(stream.next(), Stamp { producer: 1, sequence: 1 });
        assert_eq!((sample.commits, sample.unknown, sample.refused, stream.outstanding()), (0, 2, 3, 0));
        assert_eq!((stream.outcomes().acknowledged_count(), stream.outcomes().unknown_count()), (0, 2));
    }

    #[test]
    fn an_open_loop_counts_a_stall_for_every_entry_it_delayed() {
        let pace = Pace::new(Load::Open { rate: 1_000_000 }, 2, 1_000);
        let mut sample = Sample::default();
        let mut stream = Stream::new(2, 0);
        // Entries of the second stream are due at 2, 4, 6 and so on, in microseconds.
        assert_eq!((stream.room(&pace, 999), stream.room(&pace, 1_999), stream.room(&pace, 2_000)), (0, 0, 1));
        assert_eq!(stream.room(&pace, 8_000), 4);
        let chunk = stream.take(4, &pace, 8_000);
        assert_eq!(stream.room(&pace, 8_000), 0);
        stream.complete(chunk, Completion::Committed, &pace, 10_000, &mut sample);
        let near = |us: Option<f64>, expected: f64| (us.unwrap() / expected - 1.0).abs() < 0.001;
        assert!(near(sample.latencies.max_us(), 8.0), "due at 2, told at 10");
        assert!(near(sample.latencies.quantile_us(0.0), 2.0), "due at 8, told at 10");
        stream.skip(&pace, 20_000);
        assert_eq!(stream.room(&pace, 20_000), 0);
    }

    #[test]
    fn chunks_join_only_when_nothing_tells_them_apart() {
        let pace = closed(100);
        let mut stream = Stream::new(1, 0);
        let (mut one, two, three) = (stream.take(2, &pace, 5), stream.take(3, &pace, 5), stream.take(1, &pace, 6));
        assert!(one.join(&two));
        assert!(!one.join(&three));
        assert_eq!(one.count, 5);
    }

    #[test]
    fn entries_bear_their_stamp_and_differ() {
        let mut noise = Payloads::new(&Workload::default(), 128).unwrap();
        let stamp = |sequence| Stamp { producer: 7, sequence };
        let one = noise.entry(stamp(1)).to_vec();
        let two = noise.entry(stamp(2)).to_vec();
        assert_eq!((Stamp::read(&one), Stamp::read(&two)), (Some(stamp(1)), Some(stamp(2))));
        assert_ne!(one[16..], two[16..]);
        assert_eq!(Payloads::new(&Workload::default(), 16).unwrap().entry(stamp(3)).len(), 16);
    }

    proptest! {
        #[test]
        fn every_entry_of_a_schedule_is_due_once(
            rate in 1u64..3_000_000, streams in 1u64..9, steps in prop::collection::vec(0u64..3_000_000, 1..20),
        ) {
            let pace = Pace::new(Load::Open { rate }, streams, 77);
            let Pace::Open(schedule) = pace else { unreachable!() };
            let mut all: Vec<Stream> = (1..=streams).map(|group| Stream::new(group, 0)).collect();
            let (mut now_ns, mut taken, mut seen) = (0, 0, 0);
            for step in steps {
                now_ns += step;
                for stream in schedule.newly_due(&mut seen, now_ns) {
                    let stream = &mut all[stream as usize];
                    let room = stream.room(&pace, now_ns);
                    if 0 < room {
                        stream.take(room, &pace, now_ns);
                        taken += room;
                    }
                }
                prop_assert_eq!(taken, schedule.due_count(now_ns));
                prop_assert!(taken == 0 || schedule.due_ns(taken - 1) <= now_ns);
            }
        }
    }
}
