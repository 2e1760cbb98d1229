//! Predicts the next light slot, so that a WAL frame of bulk can wait for it.
//!
//! A light slot that just misses a frame waits for two writes of bulk, and one that the frame has waited for only for
//! one. Every replica sees the slot at about the same time, so none of them is in the middle of another write.

/// The newest interval has a weight of one over this in the average.
const AVERAGE_OVER: u64 = 8;
/// Frames wait only for light slots that come at least once per this many small writes. Otherwise the disk would idle.
const INTERVAL_WRITES_MAX: u64 = 4;

#[derive(Default, Debug)]
pub(super) struct Arrivals {
    last_ns: u64,
    average_ns: u64,
    interval_ns_max: u64,
    /// A light slot has arrived since the last frame started.
    is_framed: bool,
}

impl Arrivals {
    /// Sets the latency of a small write; with 0, no frame waits.
    pub(super) fn set_write_ns(&mut self, write_ns: u64) {
        self.interval_ns_max = INTERVAL_WRITES_MAX * write_ns;
    }

    pub(super) fn on_light_slot(&mut self, now_ns: u64) {
        // One pause must not outweigh the steady intervals after it.
        let interval_ns = now_ns.saturating_sub(self.last_ns).min(2 * self.interval_ns_max);
        self.average_ns = (self.average_ns * (AVERAGE_OVER - 1) + interval_ns) / AVERAGE_OVER;
        (self.last_ns, self.is_framed) = (now_ns, true);
    }

    pub(super) fn on_frame_started(&mut self) {
        self.is_framed = false;
    }

    /// The average interval of light slots; 0 if they are too rare to wait for.
    pub(super) fn interval_ns(&self) -> u64 {
        if self.average_ns <= self.interval_ns_max { self.average_ns } else { 0 }
    }

    /// The time until which the next frame waits, unless a light slot comes first.
    pub(super) fn delays_frame(&self, now_ns: u64) -> Option<u64> {
        Some(self.last_ns + self.interval_ns() / 2 * 3).filter(|until_ns| !self.is_framed && now_ns < *until_ns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Light slots every `interval_us` up to the time of one second, on a disk whose writes take 1 ms.
    fn steady(interval_us: u64) -> Arrivals {
        let mut arrivals = Arrivals::default();
        arrivals.set_write_ns(1_000_000);
        (0..100).rev().for_each(|before| arrivals.on_light_slot((1_000_000 - before * interval_us) * 1000));
        arrivals
    }

    #[test]
    fn a_frame_without_a_light_slot_waits_for_one_and_a_half_intervals() {
        let mut arrivals = steady(2000);
        assert_eq!(arrivals.delays_frame(1_001_000_000), None);
        arrivals.on_frame_started();
        assert_eq!(arrivals.delays_frame(1_001_000_000).map(|until_ns| (until_ns + 500) / 1000), Some(1_003_000));
        assert_eq!(arrivals.delays_frame(1_003_001_000), None);
    }

    #[test]
    fn no_frame_waits_for_rare_light_slots() {
        let mut arrivals = steady(5000);
        arrivals.on_frame_started();
        assert_eq!((arrivals.interval_ns(), arrivals.delays_frame(1_000_000_001)), (0, None));
    }
}
