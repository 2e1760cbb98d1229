//! Commit latency breakdown: one histogram per phase, weighted by entry count.

use hdrhistogram::Histogram;

/// Latency histograms of the phases of a commit, measured at the leader, in nanoseconds.
#[derive(Clone, Debug)]
pub struct Phases {
    /// From submitting a proposal until it is added to a batch.
    pub queue: Histogram<u64>,
    /// From a batch's first entry until the batch is closed.
    pub batch: Histogram<u64>,
    /// From closing the batch until the leader's own record is durable.
    pub wal: Histogram<u64>,
    /// From sending the batch until the acknowledgement that, with the leader's own vote, completes a quorum.
    pub remote: Histogram<u64>,
    /// The WAL write latency reported by the follower whose acknowledgement completed the quorum.
    pub remote_wal: Histogram<u64>,
    /// `remote` minus `remote_wal`: the network round trip, plus queueing on both nodes.
    pub network: Histogram<u64>,
    /// From closing the batch until its slot is chosen.
    pub quorum: Histogram<u64>,
    /// From chosen to applied.
    pub apply: Histogram<u64>,
    /// From applied until the proposer is notified, including the other work of that event loop iteration.
    pub complete: Histogram<u64>,
    /// From submitting a proposal until the proposer is notified.
    pub total: Histogram<u64>,
}

pub(crate) fn histogram() -> Histogram<u64> {
    // 1 ns to 120 s with two significant digits: about 50 KiB.
    Histogram::new_with_bounds(1, 120_000_000_000, 2).expect("legal bounds")
}

impl Default for Phases {
    fn default() -> Self {
        Self {
            queue: histogram(),
            batch: histogram(),
            wal: histogram(),
            remote: histogram(),
            remote_wal: histogram(),
            network: histogram(),
            quorum: histogram(),
            apply: histogram(),
            complete: histogram(),
            total: histogram(),
        }
    }
}

impl Phases {
    /// The phases by name, in the order in which a commit goes through them.
    pub fn named(&self) -> [(&'static str, &Histogram<u64>); 10] {
        [
            ("queue", &self.queue),
            ("batch", &self.batch),
            ("wal", &self.wal),
            ("remote", &self.remote),
            ("remote_wal", &self.remote_wal),
            ("network", &self.network),
            ("quorum", &self.quorum),
            ("apply", &self.apply),
            ("complete", &self.complete),
            ("total", &self.total),
        ]
    }

    /// Clears all histograms.
    pub fn reset(&mut self) {
        for histogram in [
            &mut self.queue,
            &mut self.batch,
            &mut self.wal,
            &mut self.remote,
            &mut self.remote_wal,
            &mut self.network,
            &mut self.quorum,
            &mut self.apply,
            &mut self.complete,
            &mut self.total,
        ] {
            histogram.reset();
        }
    }
}

/// A shard's UDP heartbeat counters, since startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Datagrams {
    /// Datagrams sent to peers.
    pub sent: u64,
    /// Datagrams received and accepted.
    pub taken: u64,
    /// Datagrams dropped as reordered or duplicate.
    pub stale: u64,
    /// Datagrams dropped as corrupt, invalid, or having an unknown token.
    pub refused: u64,
    /// The number of peers currently believed reachable by UDP; their heartbeats bypass TCP.
    pub peers: usize,
}

/// A slot's timestamps at its leader, in nanoseconds of the shard's clock; 0 means "not yet".
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct SlotTimes {
    pub(crate) opened: u64,
    pub(crate) closed: u64,
    pub(crate) durable: u64,
    pub(crate) acknowledged: u64,
    pub(crate) remote_wal: u64,
    pub(crate) chosen: u64,
}

impl SlotTimes {
    /// Records a slot that was applied at `applied`, for `entries` entries.
    pub(crate) fn record(&self, phases: &mut Phases, applied: u64, entries: u64) {
        let phase = |histogram: &mut Histogram<u64>, from: u64, to: u64| {
            if from > 0 && to >= from {
                histogram.record_weighted(to - from, entries);
            }
        };
        phase(&mut phases.batch, self.opened, self.closed);
        phase(&mut phases.wal, self.closed, self.durable);
        phase(&mut phases.remote, self.closed, self.acknowledged);
        phase(&mut phases.quorum, self.closed, self.chosen);
        phase(&mut phases.apply, self.chosen, applied);
        if self.acknowledged > 0 {
            let remote = self.acknowledged - self.closed;
            phases.remote_wal.record_weighted(self.remote_wal, entries);
            phases.network.record_weighted(remote.saturating_sub(self.remote_wal), entries);
        }
    }
}

/// Merges consecutive equal samples. The slots of a WAL frame have the same times, so they are recorded together.
#[derive(Default)]
pub(crate) struct Repeats<T>(Option<(T, u64)>);

impl<T: PartialEq> Repeats<T> {
    /// Adds a sample. Returns the previous sample with its total weight, if the two differ.
    #[must_use]
    pub(crate) fn add(&mut self, sample: T, weight: u64) -> Option<(T, u64)> {
        match &mut self.0 {
            Some((last, total)) if *last == sample => {
                *total += weight;
                None
            }
            last => last.replace((sample, weight)),
        }
    }

    pub(crate) fn take(&mut self) -> Option<(T, u64)> {
        self.0.take()
    }
}

/// Infallible weighted recording: out-of-range values are clamped.
pub(crate) trait RecordWeighted {
    fn record_weighted(&mut self, value: u64, n: u64);
}

impl RecordWeighted for Histogram<u64> {
    fn record_weighted(&mut self, value: u64, n: u64) {
        self.saturating_record_n(value.max(1), n);
    }
}
