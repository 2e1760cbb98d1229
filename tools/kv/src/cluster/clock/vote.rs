//! Majority vote on the time. Sans-IO: a clock is given as its offset from this node's monotonic time, in microseconds.

/// Clocks that differ by no more than this agree.
pub(crate) const TOLERANCE_US: i64 = 1_000_000;

/// The state that a node keeps between votes.
#[derive(Default)]
pub(crate) struct Vote {
    /// The last offset that a majority has confirmed.
    confirmed: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) offset_us: i64,
    /// A majority of all nodes currently agrees with the offset.
    pub(crate) is_agreed: bool,
}

impl Vote {
    /// `peers` has the recent readings, `nodes` is the cluster size, and `floor` the highest time in any group's log.
    pub(crate) fn take(&mut self, own: i64, peers: &[i64], nodes: usize, floor: i64) -> Verdict {
        let mut clocks = [&[own], peers].concat();
        clocks.sort_unstable();
        let spread = |majority: &[i64]| majority[majority.len() - 1] - majority[0];
        let agreeing = || clocks.windows(nodes / 2 + 1).filter(|majority| spread(majority) <= TOLERANCE_US);
        // Prefer the local clock: its reading has no network delay.
        let agreed = if agreeing().any(|majority| majority.contains(&own)) {
            Some(own)
        } else {
            agreeing().next().map(|majority| majority[majority.len() / 2])
        };
        self.confirmed = agreed.or(self.confirmed);
        // Prefer an early time: it can be corrected later, whereas expired keys cannot be restored.
        let earliest = || clocks.iter().copied().find(|clock| *clock >= floor - TOLERANCE_US).unwrap_or(own);
        Verdict { offset_us: self.confirmed.unwrap_or_else(earliest), is_agreed: agreed.is_some() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    #[test]
    fn a_majority_decides_and_without_one_the_time_runs_on() {
        let mut vote = Vote::default();
        for (own, peers, offset_us, is_agreed) in [
            // No majority yet: use the earliest clock that is not behind the log.
            (2 * HOUR, &[0][..], 0, false),
            (-9 * HOUR, &[0], 0, false),
            (5, &[0, 2 * HOUR], 5, true),
            (2 * HOUR, &[7, 7], 7, true),
            (-2 * HOUR, &[8, 8], 8, true),
            (2 * HOUR, &[0], 8, false),
            (2 * HOUR, &[], 8, false),
            (HOUR, &[2 * HOUR, 3 * HOUR], 8, false),
            (HOUR, &[HOUR + 1], HOUR, true),
        ] {
            assert_eq!(vote.take(own, peers, 3, -HOUR), Verdict { offset_us, is_agreed }, "{own} {peers:?}");
        }
        assert!(Vote::default().take(HOUR, &[], 1, 0).is_agreed, "a single node is its own majority");
        assert!(!Vote::default().take(0, &[0, HOUR, HOUR], 4, 0).is_agreed);
    }
}
