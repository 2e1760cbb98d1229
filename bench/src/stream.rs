//! A *stream* is the sequence of entries that a load proposes to one group: their stamps, payloads and outcomes.
//!
//! Invariants: each entry completes exactly once; a producer id is retired at its first entry that fails for another
//! reason than backpressure.

use synod::ErrorKind;

use crate::account::{Ending, Reason};
use crate::verify::{Acknowledged, Order, Stamp};
use crate::workload::{EntrySource, SamplesError, Workload};

/// The outcome of proposed entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Completion {
    /// Committed.
    Committed,
    /// Failed or refused.
    Error(Reason),
}

impl Completion {
    /// The entries may or may not have been committed.
    pub(crate) const UNKNOWN: Self = Self::Error(Reason::OutcomeUnknown);

    /// The entries will never take effect.
    pub(crate) const fn refused(kind: ErrorKind) -> Self {
        Self::Error(Reason::of_refusal(kind))
    }

    pub(crate) const fn ending(self) -> Ending {
        match self {
            Self::Committed => Ending::Committed,
            Self::Error(reason) => Ending::Error(reason),
        }
    }
}

/// The stream of entries proposed to one group.
#[derive(Debug)]
pub struct Stream {
    /// The group.
    pub group: u64,
    next: Stamp,
    in_flight: u64,
    outcomes: Acknowledged,
}

impl Stream {
    /// Starts a group's stream of entries. `origin` is the upper 32 bits of its producer ids.
    #[must_use]
    pub fn new(group: u64, origin: u32) -> Self {
        let next = Stamp { producer: u64::from(origin) << 32, sequence: 1 };
        Self { group, next, in_flight: 0, outcomes: Acknowledged::new() }
    }

    /// This stream, for entries that need not be applied in the order of their sequence numbers.
    #[must_use]
    pub fn with_order(self, order: Order) -> Self {
        Self { outcomes: Acknowledged::with_order(order), ..self }
    }

    /// See [`Acknowledged::note_order_violation`].
    pub const fn note_order_violation(&mut self) {
        self.outcomes.note_order_violation();
    }

    /// The next entry's producer and sequence number.
    #[must_use]
    pub const fn next(&self) -> Stamp {
        self.next
    }

    /// Entries in flight.
    #[must_use]
    pub const fn in_flight(&self) -> u64 {
        self.in_flight
    }

    /// Puts `count` entries in flight. Returns the first entry's stamp.
    pub const fn issue(&mut self, count: u64) -> Stamp {
        let first = self.next;
        self.next.sequence += count;
        self.in_flight += count;
        first
    }

    /// Records the outcome of `count` entries from `first` on.
    ///
    /// # Panics
    /// If fewer entries are in flight.
    pub fn complete(&mut self, first: Stamp, count: u64, completion: Completion) {
        assert!(count <= self.in_flight, "an entry completes once");
        self.in_flight -= count;
        let Stamp { producer, sequence } = first;
        let Completion::Error(reason) = completion else {
            return self.outcomes.acknowledge(producer, sequence, count);
        };
        if !reason.is_refusal() {
            self.outcomes.unknown(producer, sequence, count);
        }
        // Switch to a new producer id, so that verification does not order new entries relative to failed ones. After
        // backpressure the leader is unchanged, so later entries keep their order.
        if reason != Reason::Overloaded && producer == self.next.producer {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_entry_retires_its_producer_once() {
        let mut stream = Stream::new(1, 0);
        let one = stream.issue(2);
        let two = stream.issue(3);
        stream.complete(one, 2, Completion::UNKNOWN);
        assert_eq!(stream.next(), Stamp { producer: 1, sequence: 1 });
        stream.complete(two, 3, Completion::Error(Reason::NotLeader));
        assert_eq!((stream.next(), stream.in_flight()), (Stamp { producer: 1, sequence: 1 }, 0));
        assert_eq!((stream.outcomes().acknowledged_count(), stream.outcomes().unknown_count()), (0, 2));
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
}
