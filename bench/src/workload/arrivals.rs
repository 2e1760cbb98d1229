//! When the operations of an open loop are due, and which group each operation goes to.
//!
//! Invariant: a [`Timetable`] never depends on the cluster's responses, and its mean rate is the requested one.

use std::ops::Range;

use fastrand::Rng;

use super::stages::Profile;
use super::{Arrivals, Burst, Workload};

/// Each group's share of the load. The first group is the busiest.
pub(crate) fn group_weights(groups: usize, zipf: Option<f64>) -> Vec<f64> {
    let weights: Vec<f64> = (1..=groups).map(|rank| (rank as f64).powf(-zipf.unwrap_or(0.0))).collect();
    let total: f64 = weights.iter().sum();
    weights.into_iter().map(|weight| weight / total).collect()
}

/// Chooses the group of each operation.
#[derive(Debug)]
pub(crate) enum GroupChoice {
    RoundRobin { next: usize, groups: usize },
    Weighted { cumulative: Vec<f64> },
}

impl GroupChoice {
    pub(crate) fn new(workload: &Workload, weights: &[f64]) -> Self {
        if workload.zipf.is_none() && workload.arrivals == Arrivals::Even {
            return Self::RoundRobin { next: 0, groups: weights.len() };
        }
        let add = |sum: &mut f64, weight: &f64| {
            *sum += weight;
            Some(*sum)
        };
        Self::Weighted { cumulative: weights.iter().scan(0.0, add).collect() }
    }

    /// The position of the next operation's group in the weights.
    pub(crate) fn next(&mut self, rng: &mut Rng) -> usize {
        match self {
            Self::RoundRobin { next, groups } => std::mem::replace(next, (*next + 1) % *groups),
            Self::Weighted { cumulative } => {
                let last = cumulative.len() - 1;
                let point = rng.f64() * cumulative[last];
                cumulative[..last].partition_point(|sum| *sum <= point)
            }
        }
    }
}

/// The due times of an open loop's operations.
#[derive(Debug)]
pub(crate) struct Timetable {
    start_ns: u64,
    gap_ns: f64,
    /// The next operation's time without bursts and stages, in mean gaps since the start.
    gaps: f64,
    arrivals: Arrivals,
    burst: Option<Burst>,
    profile: Option<Profile>,
    rng: Rng,
}

impl Timetable {
    /// `rate` operations per second. The first is due `phase` gaps into the warm-up, so that threads can interleave.
    pub(crate) fn new(workload: &Workload, rate: f64, warmup_ns: Range<u64>, phase: f64, rng: Rng) -> Self {
        Self {
            start_ns: warmup_ns.start,
            gap_ns: 1e9 / rate,
            gaps: phase,
            arrivals: workload.arrivals,
            burst: workload.burst,
            profile: Profile::new(&workload.stages, (warmup_ns.end - warmup_ns.start) as f64 / 1e9),
            rng,
        }
    }

    /// When the next operation is due.
    pub(crate) fn due_ns(&self) -> u64 {
        self.time_ns(self.gaps)
    }

    fn time_ns(&self, gaps: f64) -> u64 {
        let even_ns = gaps * self.gap_ns;
        let since_ns = match (&self.profile, self.burst) {
            (Some(profile), _) => (1e9 * profile.seconds(even_ns / 1e9)).round(),
            (None, Some(burst)) => with_bursts(even_ns, burst),
            (None, None) => even_ns,
        };
        self.start_ns.saturating_add(since_ns as u64)
    }

    /// Passes all operations that are due before `time_ns`, and returns their number. It takes logarithmic time, because
    /// it does not draw random gaps but takes their mean.
    pub(crate) fn advance_to(&mut self, time_ns: u64) -> u64 {
        let mut passed = 0;
        while self.due_ns() < time_ns {
            let mut step = 1_u64;
            while self.time_ns(self.gaps + (2 * step - 1) as f64) < time_ns {
                step *= 2;
            }
            self.gaps += step as f64;
            passed += step;
        }
        passed
    }

    pub(crate) fn advance(&mut self) {
        self.gaps += match self.arrivals {
            Arrivals::Even => 1.0,
            Arrivals::Poisson => -(1.0 - self.rng.f64()).ln(),
        };
    }
}

/// Moves a time within its period, so that the start of each period is `factor` times as dense as the rest.
fn with_bursts(even_ns: f64, Burst { factor, every, length }: Burst) -> f64 {
    let (every_ns, length_ns) = (every * 1e9, length * 1e9);
    let (periods, in_burst) = (even_ns / every_ns, length_ns * factor);
    let work = periods.fract() * (in_burst + every_ns - length_ns);
    periods.trunc() * every_ns + if work < in_burst { work / factor } else { length_ns + work - in_burst }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The due times of ten seconds at 1,000 operations per second.
    fn times(workload: &Workload, seed: u64) -> Vec<u64> {
        let mut timetable = Timetable::new(workload, 1000.0, 0..1_000_000_000, 0.5, Rng::with_seed(seed));
        let next = || {
            let due_ns = timetable.due_ns();
            timetable.advance();
            (due_ns < 10_000_000_000).then_some(due_ns)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn bursts_keep_the_mean_rate() {
        let burst = Some(Burst { factor: 9.0, every: 1.0, length: 0.1 });
        let times = times(&Workload { burst, ..Workload::default() }, 1);
        assert!(times.is_sorted());
        let in_bursts = times.iter().filter(|ns| *ns % 1_000_000_000 < 100_000_000).count();
        assert_eq!((times.len(), in_bursts), (10_000, 5000));
    }

    #[test]
    fn stages_hold_ramp_and_pause_after_a_warm_up_at_their_first_rate() {
        let stages = ["1s:2000", "2s:0..2000", "1s:0", "1s:2000..0"].map(|stage| stage.parse().unwrap()).into();
        let times = times(&Workload { stages, ..Workload::default() }, 1);
        assert!(times.is_sorted());
        let in_second = |second| times.iter().filter(|ns| *ns / 1_000_000_000 == second).count();
        assert_eq!([0, 1, 2, 3, 4, 5, 6].map(in_second), [2000, 2000, 500, 1500, 0, 1000, 0]);
    }

    #[test]
    fn poisson_gaps_are_exponential_and_seeded() {
        let workload = Workload { arrivals: Arrivals::Poisson, ..Workload::default() };
        let one = times(&workload, 1);
        assert!((9700..10_300).contains(&one.len()), "{}", one.len());
        let above_the_mean = one.windows(2).filter(|pair| 1_000_000 < pair[1] - pair[0]).count();
        assert!((3500..3850).contains(&above_the_mean), "{above_the_mean} is not 10,000 / e");
        assert!(one == times(&workload, 1) && one != times(&workload, 2));
    }

    #[test]
    fn groups_are_chosen_by_their_weights() {
        for (zipf, expected) in [(None, [11_000; 3]), (Some(1.0), [18_000, 9000, 6000])] {
            let mut choice = GroupChoice::new(&Workload { zipf, ..Workload::default() }, &group_weights(3, zipf));
            let (mut rng, mut counts) = (Rng::with_seed(1), [0_u32; 3]);
            (0..33_000).for_each(|_| counts[choice.next(&mut rng)] += 1);
            assert!(counts.iter().zip(expected).all(|(count, expected)| count.abs_diff(expected) < 300), "{counts:?}");
        }
    }
}
