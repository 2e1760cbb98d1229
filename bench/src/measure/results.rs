//! Adds up the samples of a run, and puts the load's results into the report.

use std::time::Duration;

use crate::account::{Period, Reason, Totals};
use crate::conditions::Client;
use crate::format::duration;
use crate::load_results::{ClassResults, ReaderResults, Reads};
use crate::messages::Sample;
use crate::report::{LatencyUs, Report, Second, round3};

/// A thread with this share of a CPU delays the load.
const BUSY_PERCENT: f64 = 85.0;
/// The load generator distorts the results if its lateness is this share of the latency, and at least `LATE_US_MIN`.
const LATE_SHARE: f64 = 0.25;
const LATE_US_MIN: f64 = 200.0;

/// The sum of a run's samples. The fields are those of [`Sample`].
#[derive(Debug, Default)]
pub(crate) struct Results {
    entries: Totals,
    reads: Totals,
    classes: Vec<Totals>,
    timeline: Vec<Second>,
    read_timeline: Vec<Second>,
    stale_reads: u64,
    bytes: u64,
    readers: ReaderResults,
    busiest_thread_ns: u64,
    scheduled: u64,
    late_ns: u64,
    is_busy: bool,
}

impl Results {
    /// Adds the next sample, and returns its entries for the progress line.
    pub(crate) fn add(&mut self, sample: Sample) -> Period {
        let recent = sample.entries.all_periods();
        add_periods(&mut self.timeline, self.entries.add(sample.entries));
        add_periods(&mut self.read_timeline, self.reads.add(sample.reads));
        self.classes.resize_with(self.classes.len().max(sample.classes.len()), Totals::default);
        for (totals, ledger) in self.classes.iter_mut().zip(sample.classes) {
            totals.add(ledger);
        }
        self.stale_reads += sample.stale_reads;
        self.bytes += sample.bytes;
        self.readers.merge(&sample.readers);
        self.busiest_thread_ns += sample.busiest_thread_ns;
        self.scheduled += sample.scheduled;
        self.late_ns = self.late_ns.saturating_add(sample.late_ns);
        self.is_busy = sample.is_busy;
        recent
    }

    /// Whether operations of the measurement may still end.
    pub(crate) fn has_pending(&self) -> bool {
        let mut all = [&self.entries, &self.reads].into_iter().chain(&self.classes);
        self.is_busy || all.any(|totals| 0 < totals.pending())
    }

    /// Linearizable reads that missed an acknowledged entry, also in the warm-up.
    pub(crate) const fn stale_reads(&self) -> u64 {
        self.stale_reads
    }

    /// Why there is nothing to verify, if no entry of the measurement was committed. Empty logs would pass.
    pub(crate) fn total_failure(&self) -> Option<String> {
        let account = self.entries.account();
        let cause = if 0 < account.errors_by_reason.of(Reason::StateMachine) {
            "the nodes' state machine refuses the benchmark's entries, as that of `synod kv` does; load nodes of `synod serve`"
        } else {
            "all entries failed, were refused or are unfinished; see `synod status` and the nodes' logs"
        };
        let is_total = account.committed == 0 && self.entries.commits() == 0 && 0 < account.ended();
        is_total.then(|| format!("nothing was committed: {cause}"))
    }

    /// Puts the results of the measured `time` into the report. Only a closed account can add up, so an open one is left out.
    pub(crate) fn summarize(&mut self, time: Duration, is_closed: bool, report: &mut Report) {
        let account = |totals: &Totals| is_closed.then(|| totals.account());
        for timeline in [&mut self.timeline, &mut self.read_timeline] {
            Second::extend(timeline, time.as_secs_f64().ceil() as u32);
        }
        report.timeline.clone_from(&self.timeline);
        report.measured(self.entries.commits(), time);
        report.refused = Some(self.entries.account().refused);
        report.account = account(&self.entries);
        report.set_latencies(self.entries.latencies().clone());

        let reads = (0.0 < report.conditions.workload.reads).then(|| Reads {
            latencies: self.reads.latencies().clone(),
            failed: self.reads.account().errors(),
            stale: self.stale_reads,
            account: account(&self.reads),
            answered: Some(self.reads.commits()),
            timeline: self.read_timeline.clone(),
            ..Reads::default()
        });
        report.load_results.readers = ReaderResults { reads, ..self.readers.clone() };
        let classes = report.conditions.classes.iter().zip(&self.classes).map(|(&class, totals)| ClassResults {
            class,
            commits_per_second: round3(totals.commits() as f64 / time.as_secs_f64()),
            errors: totals.account().errors(),
            latency_us: LatencyUs::from(totals.latencies()),
            latencies: Some(totals.latencies().clone()),
            commits: Some(totals.commits()),
            account: account(totals),
        });
        report.load_results.class_results = classes.collect();
        if report.conditions.client == Client::Process {
            report.megabytes_per_second = Some(round3(self.bytes as f64 / time.as_secs_f64() / 1e6));
            let percent = (100.0 * self.busiest_thread_ns as f64 / time.as_nanos() as f64).round().min(100.0);
            report.load_results.generator_cpu_percent = Some(percent);
            let late_us = self.late_ns.checked_div(self.scheduled).map(|late_ns| late_ns as f64 / 1e3);
            report.load_results.generator_limit = generator_limit(percent, late_us, report.latency_us.mean);
        }
    }
}

fn add_periods(timeline: &mut Vec<Second>, periods: Vec<Period>) {
    for second in periods.into_iter().filter_map(Second::of) {
        second.add_to(timeline, second.second).expect("the histograms were encoded here");
    }
}

/// Why the load generator limited the results, if it did. `late_us` and `latency_us` are means.
fn generator_limit(cpu_percent: f64, late_us: Option<f64>, latency_us: Option<f64>) -> Option<String> {
    const REMEDY: &str = "use more threads, or more generators on other hosts";
    if BUSY_PERCENT <= cpu_percent {
        return Some(format!("the load generator was the limit: a thread used {cpu_percent:.0}% of a CPU; {REMEDY}"));
    }
    let (late_us, latency_us) = late_us.zip(latency_us)?;
    (LATE_US_MIN.max(LATE_SHARE * latency_us) <= late_us).then(|| {
        let [late, latency] = [late_us, latency_us].map(duration);
        format!(
            "the load generator was the limit: it was {late} late on average, of a mean latency of {latency}; \
             give it a CPU of its own"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_or_late_generator_is_named_as_the_limit() {
        let limit = |cpu_percent, late_us| generator_limit(cpu_percent, late_us, Some(2000.0));
        assert_eq!(limit(50.0, Some(400.0)), None);
        assert_eq!(limit(50.0, None), None);
        assert!(limit(50.0, Some(900.0)).unwrap().contains("900 \u{b5}s late"));
        assert!(limit(97.0, Some(0.0)).unwrap().contains("97% of a CPU"));
    }
}
