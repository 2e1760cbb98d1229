//! Tells a change from noise: Welch's t-test on the logarithms of repeated measurements.
//!
//! Logarithms, because latencies scatter by factors, and the change is wanted as a ratio.

/// Stands in for zero, which has no logarithm. No report has a smaller positive value.
const VALUE_MIN: f64 = 1e-3;

/// The values of one metric in repeated runs; never empty.
#[derive(Debug, Clone)]
pub(super) struct Repeats(Vec<f64>);

impl Repeats {
    pub(super) fn new(values: Vec<f64>) -> Option<Self> {
        (!values.is_empty()).then_some(Self(values))
    }

    /// The geometric mean.
    pub(super) fn mean(&self) -> f64 {
        self.log_mean().exp()
    }

    /// The lowest and the highest value, if there are several.
    pub(super) fn range(&self) -> Option<(f64, f64)> {
        let values = || self.0.iter().copied();
        (1 < self.0.len()).then(|| (values().fold(f64::MAX, f64::min), values().fold(0.0, f64::max)))
    }

    /// The changes in percent from each run of `baseline` to each of these; `None` with fewer than three runs a side,
    /// where all pairs can agree by chance.
    pub(super) fn pairwise_changes(&self, baseline: &Self) -> Option<Vec<f64>> {
        let changes = baseline.logs().flat_map(|from| self.logs().map(move |to| 100.0 * (to - from).exp_m1()));
        (3 <= self.0.len().min(baseline.0.len())).then(|| changes.collect())
    }

    fn runs(&self) -> f64 {
        self.0.len() as f64
    }

    fn logs(&self) -> impl Iterator<Item = f64> {
        self.0.iter().map(|value| value.max(VALUE_MIN).ln())
    }

    fn log_mean(&self) -> f64 {
        self.logs().sum::<f64>() / self.runs()
    }

    fn log_variance(&self) -> Option<f64> {
        let mean = self.log_mean();
        (1 < self.0.len()).then(|| self.logs().map(|log| (log - mean).powi(2)).sum::<f64>() / (self.runs() - 1.0))
    }
}

/// A change from a baseline, in percent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    pub(super) percent: f64,
    /// The 95% confidence interval; `None` if neither side was repeated.
    pub(super) interval: Option<(f64, f64)>,
}

impl Change {
    pub(super) fn between(baseline: &Repeats, other: &Repeats) -> Self {
        let (n, m) = (baseline.runs(), other.runs());
        let variance_and_freedom = match (baseline.log_variance(), other.log_variance()) {
            (None, None) => None,
            // A single run is assumed to scatter like the other side's runs.
            (Some(variance), None) | (None, Some(variance)) => Some((variance / n + variance / m, n + m - 2.0)),
            (Some(first), Some(second)) => {
                let (a, b) = (first / n, second / m);
                Some((a + b, (a + b).powi(2) / (a * a / (n - 1.0) + b * b / (m - 1.0))))
            }
        };
        let shift = other.log_mean() - baseline.log_mean();
        let percent = |log: f64| 100.0 * log.exp_m1();
        let margin = variance_and_freedom.map(|(variance, freedom)| student_975(freedom) * variance.sqrt() + 1e-9);
        Self {
            percent: percent(shift),
            interval: margin.map(|margin| (percent(shift - margin), percent(shift + margin))),
        }
    }

    pub(super) fn is_noise(&self) -> bool {
        self.interval.is_some_and(|(low, high)| low <= 0.0 && 0.0 <= high)
    }
}

/// The 97.5% quantile of Student's t distribution, interpolated in the reciprocal of the degrees of freedom.
fn student_975(freedom: f64) -> f64 {
    const TABLE: [(f64, f64); 9] = [
        (1.0, 12.706),
        (1.5, 6.017),
        (2.0, 4.303),
        (3.0, 3.182),
        (4.0, 2.776),
        (6.0, 2.447),
        (10.0, 2.228),
        (30.0, 2.042),
        (f64::INFINITY, 1.960),
    ];
    // Also replaces the NaN of two sides without any variance.
    let freedom = freedom.max(1.0);
    let above = TABLE.partition_point(|(at, _)| *at <= freedom).min(TABLE.len() - 1);
    let ((low, t_low), (high, t_high)) = (TABLE[above - 1], TABLE[above]);
    t_low + (t_high - t_low) * (1.0 / low - 1.0 / freedom) / (1.0 / low - 1.0 / high)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(baseline: &[f64], other: &[f64]) -> Change {
        Change::between(&Repeats(baseline.to_vec()), &Repeats(other.to_vec()))
    }

    #[test]
    fn quantiles_match_published_tables() {
        for (freedom, t) in [(1.0, 12.706), (5.0, 2.571), (8.0, 2.306), (20.0, 2.086), (120.0, 1.980)] {
            assert!((student_975(freedom) / t - 1.0).abs() < 0.005, "{freedom}: {}", student_975(freedom));
        }
    }

    #[test]
    fn the_interval_is_that_of_welch() {
        // Both sides have a variance of 1 in their logarithms, so there are 4 degrees of freedom.
        let found = change(&[0.0, 1.0, 2.0].map(f64::exp), &[3.0, 4.0, 5.0].map(f64::exp));
        let low = (found.interval.unwrap().0 / 100.0).ln_1p();
        assert!((low - (3.0 - 2.776 * (2.0_f64 / 3.0).sqrt())).abs() < 1e-6, "{found:?}");
    }

    #[test]
    fn the_same_change_is_noise_only_where_runs_scatter() {
        assert!(change(&[80.0, 100.0, 125.0], &[88.0, 110.0, 137.5]).is_noise());
        assert!(!change(&[99.0, 100.0, 101.0], &[109.0, 110.0, 111.0]).is_noise());
        assert!(change(&[80.0, 100.0, 125.0], &[110.0]).is_noise());
        assert!(!change(&[99.0, 100.0, 101.0], &[110.0]).is_noise());
        assert!(change(&[0.0, 0.0], &[0.0, 0.0, 0.0]).is_noise());
        assert!(change(&[100.0], &[110.0]).interval.is_none());
    }
}
