//! Chooses the rate of a curve's next step from the steps so far.

use super::results::{Step, Verdict, best};

/// The rates of one curve.
#[derive(Debug)]
pub(super) struct Ladder {
    /// Ascending.
    pub(super) rates: Vec<u64>,
    /// Whether the rates above an overloaded step are skipped.
    pub(super) stops_at_overload: bool,
    /// The number of bisections afterwards.
    pub(super) refine: usize,
}

/// `from`, its doublings, and `to`.
pub(super) fn doublings(from: u64, to: u64) -> Vec<u64> {
    std::iter::successors(Some(from), |rate| (*rate < to).then(|| to.min(2 * rate))).collect()
}

impl Ladder {
    pub(super) fn next(&self, steps: &[Step]) -> Option<u64> {
        if steps.last().is_some_and(|step| step.verdict.is_failure()) {
            return None;
        }
        let climbed = steps.iter().zip(&self.rates).take_while(|(step, rate)| step.rate == Some(**rate)).count();
        // A missed p99, a late generator or one step with rejections can also occur far below the limit.
        let is_overloaded = match &steps[..climbed] {
            [.., last] if last.verdict == Verdict::RateNotAchieved => true,
            [.., before, last] => [before.verdict, last.verdict] == [Verdict::Rejections; 2],
            _ => false,
        };
        if climbed == steps.len() && climbed < self.rates.len() && !(is_overloaded && self.stops_at_overload) {
            return Some(self.rates[climbed]);
        }
        if self.refine <= steps.len() - climbed {
            return None;
        }
        let low = best(steps)?.rate?;
        let high = steps.iter().filter_map(|step| step.rate).filter(|rate| low < *rate).min()?;
        Some(low.midpoint(high)).filter(|middle| low < *middle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::RATE_MAX;

    fn climb(ladder: &Ladder, verdict: impl Fn(u64) -> Verdict) -> (Vec<u64>, Option<u64>) {
        let mut steps = Vec::new();
        while let Some(rate) = ladder.next(&steps) {
            steps.push(Step { verdict: verdict(rate), ..Step::failed(steps.len(), Some(rate), String::new()) });
        }
        (steps.iter().filter_map(|step| step.rate).collect(), best(&steps).and_then(|step| step.rate))
    }

    fn automatic() -> Ladder {
        Ladder { rates: doublings(100, RATE_MAX), stops_at_overload: true, refine: 2 }
    }

    #[test]
    fn the_curve_runs_to_overload_and_then_the_limit_is_bisected() {
        let found = climb(&automatic(), |rate| match rate {
            ..=330 => Verdict::Counts,
            331..=1000 => Verdict::P99Missed,
            _ => Verdict::RateNotAchieved,
        });
        assert_eq!(found, (vec![100, 200, 400, 800, 1600, 300, 350], Some(300)));
    }

    #[test]
    fn one_disturbed_step_does_not_end_the_curve_but_two_do() {
        let found =
            climb(&automatic(), |rate| if rate == 200 || 400 < rate { Verdict::Rejections } else { Verdict::Counts });
        assert_eq!(found, (vec![100, 200, 400, 800, 1600, 600, 500], Some(400)));
    }

    #[test]
    fn given_rates_all_run_unless_a_step_fails() {
        let ladder = Ladder { rates: doublings(100, 500), stops_at_overload: false, refine: 2 };
        assert_eq!(climb(&ladder, |_| Verdict::RateNotAchieved), (vec![100, 200, 400, 500], None));
        assert_eq!(climb(&ladder, |_| Verdict::Counts), (vec![100, 200, 400, 500], Some(500)));
        assert_eq!(climb(&ladder, |_| Verdict::Violation), (vec![100], None));
    }
}
