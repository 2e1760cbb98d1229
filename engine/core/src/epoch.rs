//! Decides which chosen batches take effect. An *epoch* is a leader's term, begun by its *epoch start* (a no-op).
//!
//! Adopting the highest ballot's value slot by slot can, after two leader changes, commit a leader's second proposal
//! without its first. Every replica runs [`EpochRun`] over the same chosen log, so all agree on which batches to skip.
//!
//! Invariants: a batch takes effect only in an unbroken run from its proposer's epoch start; the epoch never decreases.

use crate::ids::Ballot;
use crate::value::{Body, Value};

/// The current leader epoch, and whether its batches have been chosen without gaps since its epoch start.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct EpochRun {
    /// The highest ballot among the chosen epoch starts (a new leader's no-ops). Never decreases.
    pub origin: Ballot,
    /// Whether no other leader's batch and no no-op was chosen since the current epoch started.
    pub open: bool,
}

impl EpochRun {
    /// Processes the next chosen value. Returns true for a batch that takes effect. Any other batch is *void*: it is
    /// not applied, gets no index, and its proposals fail as superseded.
    pub fn apply<P>(&mut self, value: &Value<P>) -> bool {
        match value.body {
            Body::EpochStart if value.origin >= self.origin => {
                *self = Self { origin: value.origin, open: true };
                false
            }
            Body::EpochStart | Body::Noop => {
                self.open = false;
                false
            }
            // A configuration is proposed only once all earlier slots are chosen, so it leaves no gap in the epoch.
            Body::Configuration(_) => false,
            Body::Batch(_) => {
                // Another leader's batch breaks the run. Only an epoch start begins a new run, so no later batch of
                // this epoch can take effect without its predecessors.
                if value.origin != self.origin {
                    self.open = false;
                }
                self.open
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::MemberId;

    fn ballot(round: u64) -> Ballot {
        Ballot::new(round, MemberId(1))
    }

    fn check(log: &[(u64, Body<u32>)], takes_effect: &[bool]) {
        let mut epoch = EpochRun::default();
        for ((round, body), want) in log.iter().zip(takes_effect) {
            let value = Value { origin: ballot(*round), body: body.clone() };
            assert_eq!(epoch.apply(&value), *want, "{value:?} in {log:?}");
        }
    }

    #[test]
    fn a_batch_takes_effect_behind_its_epoch_start() {
        check(&[(1, Body::EpochStart), (1, Body::Batch(1)), (1, Body::Batch(2))], &[false, true, true]);
    }

    #[test]
    fn proposal_two_without_one_is_void() {
        // Leader 1 proposed batches in slots 2 and 3. Leader 2 saw neither and put its epoch start in slot 2; leader 3
        // then found leader 1's slot 3. Slot 3 must not take effect, since slot 2 was lost.
        check(
            &[(1, Body::EpochStart), (2, Body::EpochStart), (1, Body::Batch(2)), (2, Body::Batch(3))],
            &[false, false, false, false],
        );
    }

    #[test]
    fn a_fill_closes_the_epoch() {
        check(&[(1, Body::EpochStart), (3, Body::Noop), (1, Body::Batch(2))], &[false, false, false]);
    }

    #[test]
    fn an_older_epoch_start_closes_and_never_goes_back() {
        check(
            &[(5, Body::EpochStart), (3, Body::EpochStart), (3, Body::Batch(1)), (5, Body::Batch(2))],
            &[false, false, false, false],
        );
    }

    #[test]
    fn a_batch_before_any_epoch_start_is_void() {
        check(&[(1, Body::Batch(1))], &[false]);
    }
}
