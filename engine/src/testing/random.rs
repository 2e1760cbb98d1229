//! Random numbers for a simulated load.

use crate::simulation::disk::Dice;

/// Random numbers that depend only on the seed of a simulation.
#[derive(Debug)]
pub struct Random(pub(super) Dice);

impl Random {
    /// A number in `0..end`.
    ///
    /// # Panics
    /// If `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        assert!(end > 0, "`Random::below` needs an end above 0");
        self.0.roll() % end
    }

    /// 64 random bits: a unique id, or the seed of another generator.
    pub fn bits(&mut self) -> u64 {
        self.0.roll()
    }
}
