//! Measures the disk, and decides whether small WAL frames overlap.
//!
//! With one frame at a time, an entry waits for half a write on average before its own begins. Two frames that overlap
//! halve that wait, if the disk serves them in parallel, as a network volume does. A disk that serializes its syncs, or
//! is at its IOPS limit, would make both slower. So overlapping frames are timed separately.

use std::collections::VecDeque;

/// On a faster disk, a second frame would save less time than it costs the replicas' CPUs.
const SLOW_NS: u64 = 1_000_000;
/// The newest write has a weight of one over this in an average.
const AVERAGE_OVER: u64 = 8;
/// The latency of overlapping frames is forgotten over this many lone frames, so that they are tried again.
const FORGET_OVER: u64 = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Write {
    Lone,
    Overlapping,
    /// A small frame whose latency includes the transfer of a large one.
    BehindLarge,
    Large,
}

#[derive(Debug)]
struct StartedFrame {
    write: Write,
    started_ns: u64,
}

#[derive(Default, Debug)]
pub(super) struct DiskLatency {
    /// The frames in flight, oldest first.
    in_flight: VecDeque<StartedFrame>,
    /// Average latencies of small frames; 0 before the first.
    lone_ns: u64,
    overlapping_ns: u64,
    /// The shortest latency of a lone frame. It creeps up, so that it follows a disk that gets slower.
    shortest_ns: u64,
}

impl DiskLatency {
    pub(super) fn lone_ns(&self) -> u64 {
        self.lone_ns
    }

    pub(super) fn shortest_ns(&self) -> u64 {
        self.shortest_ns
    }

    /// Judges by the shortest latency, because the average includes the writes of other shards to the same disk.
    pub(super) fn is_fast(&self) -> bool {
        self.shortest_ns <= SLOW_NS
    }

    /// The latency of a small write, if such writes should overlap.
    pub(super) fn overlapping_ns(&self) -> Option<u64> {
        let pays = SLOW_NS <= self.lone_ns.min(self.overlapping_ns) && self.overlapping_ns <= self.lone_ns / 4 * 5;
        pays.then_some(self.overlapping_ns)
    }

    /// When a small frame may join the one in flight. Leaders space their rounds more widely, so followers keep up.
    pub(super) fn next_frame_ns(&self) -> Option<u64> {
        let newest = self.in_flight.back()?;
        match self.overlapping_ns() {
            Some(write_ns) if newest.write != Write::Large => Some(newest.started_ns + write_ns / 3),
            _ => Some(u64::MAX),
        }
    }

    pub(super) fn on_started(&mut self, is_small: bool, now_ns: u64) {
        let write = match self.in_flight.back() {
            _ if !is_small => Write::Large,
            None => Write::Lone,
            Some(StartedFrame { write: Write::Large, .. }) => Write::BehindLarge,
            Some(_) => Write::Overlapping,
        };
        self.in_flight.push_back(StartedFrame { write, started_ns: now_ns });
    }

    pub(super) fn on_durable(&mut self, now_ns: u64) {
        let StartedFrame { write, started_ns } = self.in_flight.pop_front().expect("a durable frame was started");
        let took_ns = now_ns.saturating_sub(started_ns);
        match write {
            Write::Lone => {
                let crept_ns = self.shortest_ns + self.shortest_ns / 16;
                self.shortest_ns = if crept_ns == 0 { took_ns } else { took_ns.min(crept_ns) };
                self.lone_ns = average(self.lone_ns, took_ns);
                let excess_ns = self.overlapping_ns.saturating_sub(self.lone_ns);
                self.overlapping_ns = self.lone_ns + excess_ns - excess_ns / FORGET_OVER;
            }
            Write::Overlapping => self.overlapping_ns = average(self.overlapping_ns, took_ns),
            Write::BehindLarge | Write::Large => {}
        }
    }
}

/// A moving average on which a single stall has little effect, even as the first sample.
fn average(old_ns: u64, new_ns: u64) -> u64 {
    if old_ns == 0 {
        return new_ns;
    }
    (old_ns.min(4 * new_ns) * (AVERAGE_OVER - 1) + new_ns.min(2 * old_ns)).div_ceil(AVERAGE_OVER)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 1,000 lone frames that take `lone_us`, how many get a second frame, which takes `overlapping_us`.
    fn overlaps(disk: &mut DiskLatency, lone_us: u64, overlapping_us: u64) -> usize {
        let overlaps = |_: &u32| {
            disk.on_started(true, 0);
            let second_ns = disk.next_frame_ns().filter(|due_ns| *due_ns < u64::MAX);
            second_ns.iter().for_each(|due_ns| disk.on_started(true, *due_ns));
            disk.on_durable(lone_us * 1000);
            second_ns.inspect(|due_ns| disk.on_durable(due_ns + overlapping_us * 1000)).is_some()
        };
        (0..1000).filter(overlaps).count()
    }

    #[test]
    fn frames_overlap_only_while_the_disk_is_slow_and_parallel() {
        let disk = &mut DiskLatency::default();
        assert_eq!(overlaps(disk, 200, 200), 0);
        assert!(overlaps(disk, 2000, 2100) > 950);
        assert!(overlaps(disk, 2000, 3400) < 50);
        assert!(overlaps(disk, 2000, 2100) > 900);
        assert!(overlaps(disk, 200, 200) < 10);
    }
}
