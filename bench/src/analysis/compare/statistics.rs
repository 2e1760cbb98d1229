//! Tells a change from noise: a t-test on the logarithms of repeated measurements.
//!
//! Logarithms, because latencies scatter by factors, and the change is wanted as a ratio.

use distrs::StudentsT;

/// Nobody would make more runs.
const RUNS_MAX: u32 = 1000;
/// Stands in for zero, which has no logarithm. No report has a smaller positive value.
const VALUE_MIN: f64 = 1e-3;

/// The values of one metric in repeated runs; never empty.
#[derive(Debug, Clone)]
pub(super) struct Repeats(Vec<f64>);

impl Repeats {
    pub(super) fn new(values: Vec<f64>) -> Self {
        assert!(!values.is_empty(), "a side has runs");
        Self(values)
    }

    /// The geometric mean.
    pub(super) fn mean(&self) -> f64 {
        mean(&self.logs()).exp()
    }

    /// The lowest and the highest value, if there are several.
    pub(super) fn range(&self) -> Option<(f64, f64)> {
        let values = || self.0.iter().copied();
        (1 < self.0.len()).then(|| (values().fold(f64::MAX, f64::min), values().fold(0.0, f64::max)))
    }

    fn runs(&self) -> f64 {
        self.0.len() as f64
    }

    fn logs(&self) -> Vec<f64> {
        self.0.iter().map(|value| value.max(VALUE_MIN).ln()).collect()
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

fn variance(values: &[f64]) -> Option<f64> {
    let mean = mean(values);
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    (1 < values.len()).then(|| squares / (values.len() - 1) as f64)
}

/// A change from a baseline.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    /// The logarithm of the ratio.
    shift: f64,
    /// `None` if neither side was repeated.
    noise: Option<Noise>,
    /// Of the side that has fewer.
    runs: f64,
}

/// The variance of a [`Change::shift`], and its degrees of freedom.
#[derive(Debug, Clone, Copy)]
struct Noise {
    variance: f64,
    freedom: f64,
}

impl Noise {
    /// Half the width of the 95% confidence interval.
    fn margin(self) -> f64 {
        // `max` also replaces the NaN of two sides without any variance, and the sum covers rounding errors.
        StudentsT::ppf(0.975, (self.freedom + 1e-9).floor().max(1.0)) * self.variance.sqrt() + 1e-9
    }
}

impl Change {
    /// Welch's test, for independent runs.
    pub(super) fn between(baseline: &Repeats, other: &Repeats) -> Self {
        let (n, m) = (baseline.runs(), other.runs());
        let noise = match (variance(&baseline.logs()), variance(&other.logs())) {
            (None, None) => None,
            // A single run is assumed to scatter like the other side's runs.
            (Some(variance), None) | (None, Some(variance)) => {
                Some(Noise { variance: variance / n + variance / m, freedom: n + m - 2.0 })
            }
            (Some(first), Some(second)) => {
                let (a, b) = (first / n, second / m);
                Some(Noise { variance: a + b, freedom: (a + b).powi(2) / (a * a / (n - 1.0) + b * b / (m - 1.0)) })
            }
        };
        Self { shift: mean(&other.logs()) - mean(&baseline.logs()), noise, runs: n.min(m) }
    }

    /// The paired test, for sides that took turns: a drift of the host affects both runs of a pair, and cancels.
    pub(super) fn of_pairs(baseline: &Repeats, other: &Repeats) -> Self {
        let shifts = Vec::from_iter(baseline.logs().into_iter().zip(other.logs()).map(|(from, to)| to - from));
        let runs = shifts.len() as f64;
        let noise = variance(&shifts).map(|variance| Noise { variance: variance / runs, freedom: runs - 1.0 });
        Self { shift: mean(&shifts), noise, runs }
    }

    pub(super) fn percent(&self) -> f64 {
        100.0 * self.shift.exp_m1()
    }

    /// The 95% confidence interval, in percent.
    pub(super) fn interval(&self) -> Option<(f64, f64)> {
        let margin = self.noise?.margin();
        Some((100.0 * (self.shift - margin).exp_m1(), 100.0 * (self.shift + margin).exp_m1()))
    }

    pub(super) fn is_noise(&self) -> bool {
        self.interval().is_some_and(|(low, high)| low <= 0.0 && 0.0 <= high)
    }

    /// The runs a side with which the interval is likely to exclude a change of `percent`, if further runs scatter alike.
    pub(super) fn runs_to_tell_from(&self, percent: f64) -> Option<u32> {
        // With the whole distance, the next estimate would be too close to the limit half of the time.
        const SHARE_OF_DISTANCE: f64 = 0.7;
        let Noise { variance, freedom } = self.noise?;
        let distance = ((percent / 100.0).ln_1p() - self.shift).abs();
        (self.runs as u32 + 1..=RUNS_MAX).find(|runs| {
            let factor = f64::from(*runs) / self.runs;
            Noise { variance: variance / factor, freedom: freedom * factor }.margin() <= SHARE_OF_DISTANCE * distance
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(baseline: &[f64], other: &[f64]) -> Change {
        Change::between(&Repeats(baseline.to_vec()), &Repeats(other.to_vec()))
    }

    #[test]
    fn pairs_cancel_a_drift() {
        let (baseline, other) = ([100.0, 200.0, 400.0], [110.0, 222.0, 436.0]);
        assert!(change(&baseline, &other).is_noise());
        let (low, high) = Change::of_pairs(&Repeats(baseline.into()), &Repeats(other.into())).interval().unwrap();
        assert_eq!([low, high].map(|percent| (10.0 * percent).round()), [75.0, 125.0]);
    }

    #[test]
    fn the_runs_that_are_asked_for_decide() {
        let (baseline, other) = ([90.0, 100.0, 110.0], [92.0, 102.0, 112.0]);
        let few = change(&baseline, &other);
        assert!(10.0 < few.interval().unwrap().1);
        let repeats = few.runs_to_tell_from(10.0).unwrap().div_ceil(3) as usize;
        assert!(change(&baseline.repeat(repeats), &other.repeat(repeats)).interval().unwrap().1 < 10.0);
        assert_eq!(few.runs_to_tell_from(few.percent()), None);
    }

    #[test]
    fn the_interval_is_that_of_welch() {
        // Both sides have a variance of 1 in their logarithms, so there are 4 degrees of freedom.
        let found = change(&[0.0, 1.0, 2.0].map(f64::exp), &[3.0, 4.0, 5.0].map(f64::exp));
        let low = (found.interval().unwrap().0 / 100.0).ln_1p();
        assert!((low - (3.0 - 2.776 * (2.0_f64 / 3.0).sqrt())).abs() < 1e-3, "{found:?}");
    }

    #[test]
    fn the_same_change_is_noise_only_where_runs_scatter() {
        assert!(change(&[80.0, 100.0, 125.0], &[88.0, 110.0, 137.5]).is_noise());
        assert!(!change(&[99.0, 100.0, 101.0], &[109.0, 110.0, 111.0]).is_noise());
        assert!(change(&[80.0, 100.0, 125.0], &[110.0]).is_noise());
        assert!(!change(&[99.0, 100.0, 101.0], &[110.0]).is_noise());
        assert!(change(&[0.0, 0.0], &[0.0, 0.0, 0.0]).is_noise());
        assert!(change(&[100.0], &[110.0]).interval().is_none());
    }
}
