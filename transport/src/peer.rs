//! Reconnect backoff. The caller supplies the time.
//!
//! Invariants:
//! - A pause is at least half of [`BACKOFF_US_MIN`] and at most [`BACKOFF_US_MAX`].
//! - Only a long-lived connection or an explicit call resets the backoff, so a flapping peer is not redialled rapidly.

/// The first pause before reconnecting, in microseconds.
pub const BACKOFF_US_MIN: u64 = 10_000;
/// The longest pause before reconnecting, in microseconds.
pub const BACKOFF_US_MAX: u64 = 1_000_000;
/// A connection that lasted this many microseconds resets the backoff.
pub const LIVED_US_MIN: u64 = 1_000_000;

/// Exponential backoff with jitter, so that nodes that disconnected together do not all reconnect together.
#[derive(Clone, Debug)]
pub struct Backoff {
    pause_us: u64,
    random: u64,
}

impl Backoff {
    /// `seed` determines the jitter: pass a different one for each peer.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { pause_us: BACKOFF_US_MIN, random: seed }
    }

    /// The next pause, in microseconds: random, between half of the current backoff and all of it. Doubles the backoff.
    #[must_use]
    pub fn next_pause_us(&mut self) -> u64 {
        assert!((BACKOFF_US_MIN..=BACKOFF_US_MAX).contains(&self.pause_us));
        let half = self.pause_us / 2;
        let pause = half + self.next_random() % (half + 1);
        self.pause_us = (self.pause_us * 2).min(BACKOFF_US_MAX);
        pause
    }

    /// Reports that a connection ended after `lived_us` microseconds. A short-lived one does not reset the backoff.
    pub fn lived(&mut self, lived_us: u64) {
        if LIVED_US_MIN <= lived_us {
            self.reset();
        }
    }

    /// Resets the backoff to its minimum.
    pub fn reset(&mut self) {
        self.pause_us = BACKOFF_US_MIN;
    }

    /// SplitMix64: small, and good enough for jitter.
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_within_bounds_and_start_again_after_a_good_connection() {
        for seed in 0..100 {
            let mut backoff = Backoff::new(seed);
            let mut pause_us = BACKOFF_US_MIN;
            for _ in 0..20 {
                let paused_us = backoff.next_pause_us();
                assert!(pause_us / 2 <= paused_us && paused_us <= pause_us);
                pause_us = (pause_us * 2).min(BACKOFF_US_MAX);
            }
            backoff.lived(LIVED_US_MIN - 1);
            assert!(BACKOFF_US_MAX / 2 <= backoff.next_pause_us());
            backoff.lived(LIVED_US_MIN);
            assert!(backoff.next_pause_us() <= BACKOFF_US_MIN);
        }
    }

    #[test]
    fn seeds_give_different_pauses() {
        let pauses: std::collections::BTreeSet<_> = (0..100).map(|seed| Backoff::new(seed).next_pause_us()).collect();
        assert!(90 < pauses.len());
    }
}
