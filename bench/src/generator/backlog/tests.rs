//! The account of the load from a separate process, through stalls and with every shape of arrivals.

use super::*;
use crate::account::Totals;
use crate::account::arithmetic::{self, CLOSE_MS, Driven, GROUPS, MS};
use crate::workload::{Arrivals, Burst, Workload};

struct Thread {
    backlog: Backlog,
    sample: Sample,
    /// The group and the due time of each entry.
    in_flight: Vec<(usize, u64)>,
}

impl Thread {
    fn new(load: Load, workload: Workload) -> Self {
        let job = Job { groups: (1..=GROUPS).collect(), threads: 1, payload: 16, load, workload, seed: 0 };
        let (scope, mut sample) = (arithmetic::scope(load), Sample::default());
        let backlog = Backlog::new(&job, 0, scope, Rng::with_seed(1), 0, &mut sample);
        Self { backlog, sample, in_flight: Vec::new() }
    }
}

impl Driven for Thread {
    fn send(&mut self, now_ns: u64) {
        self.backlog.arrive(now_ns, &mut self.sample);
        self.backlog.visit_due(now_ns, |group, waiting| {
            self.in_flight.extend(waiting.appends.drain(..).map(|due_ns| (group, due_ns)));
        });
    }

    fn commit(&mut self, now_ns: u64) {
        for (group, due_ns) in self.in_flight.drain(..) {
            self.backlog.record(group, Kind::Append, &[due_ns], Ending::Committed, now_ns, &mut self.sample);
            self.backlog.replace(group, 1, now_ns, &mut self.sample);
        }
    }

    fn close(mut self, now_ns: u64) -> Sample {
        for (group, due_ns) in self.in_flight {
            self.backlog.record(group, Kind::Append, &[due_ns], Ending::Unfinished, now_ns, &mut self.sample);
        }
        self.backlog.record_rest(now_ns, &mut self.sample);
        self.sample
    }
}

#[test]
fn stalls_count_as_arithmetic_says() {
    arithmetic::check_stalls(|load| Thread::new(load, Workload::default()));
}

#[test]
fn entries_and_reads_beyond_the_backlog_are_unfinished() {
    const RATE: u64 = 1_000_000_000;
    let burst = Some(Burst { factor: 100.0, every: 1.0, length: 0.1 });
    for (arrivals, burst) in [(Arrivals::Even, None), (Arrivals::Poisson, None), (Arrivals::Even, burst)] {
        let mut thread =
            Thread::new(Load::Open { rate: RATE }, Workload { arrivals, burst, reads: 0.75, ..Workload::default() });
        thread.backlog.arrive(2000 * MS, &mut thread.sample);
        let sample = thread.close(CLOSE_MS * MS);
        for (ledger, expected) in [(sample.entries, 4 * RATE), (sample.reads, 12 * RATE)] {
            let mut totals = Totals::default();
            totals.add(ledger);
            let account = totals.account();
            assert!(account.due.abs_diff(expected) < 1000 && account.unfinished == account.due, "{account:?}");
            arithmetic::assert_near(totals.latencies().max_us(), CLOSE_MS - 1000);
        }
    }
}
