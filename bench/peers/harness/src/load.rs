//! The load of `synod-bench local --client inside`: a closed or an open loop in the leader's process.
//!
//! An open loop's schedule never waits, so a stall counts for every entry that it delays. After the measurement, each
//! group gets one last entry, by which every replica knows that it has applied the whole log.

use bytes::Bytes;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::Flags;
use crate::replica::Event;

const NS_PER_SECOND: u128 = 1_000_000_000;
/// The shortest sleep of an open loop, as in `synod-bench`.
const SLEEP_MIN_NS: u64 = 100_000;
/// Backpressure for an open loop, since the libraries accept any backlog. Later entries keep their due times.
const OPEN_IN_FLIGHT_MAX: u64 = 16_384;
/// Random payloads repeat after this many bytes, as in `synod-bench`.
const NOISE_BYTES: usize = 68 << 10;

/// The first 16 bytes of an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stamp {
    pub(crate) group: usize,
    pub(crate) sequence: u64,
    pub(crate) due_ns: u64,
}

impl Stamp {
    /// The `due_ns` of a group's last entry.
    pub(crate) const LAST: u64 = u64::MAX;

    fn write(self, entry: &mut [u8]) {
        entry[..8].copy_from_slice(&(self.sequence << 16 | self.group as u64).to_le_bytes());
        entry[8..16].copy_from_slice(&self.due_ns.to_le_bytes());
    }

    pub(crate) fn read(entry: &[u8]) -> Self {
        let [id, due_ns] = [0, 8].map(|at| u64::from_le_bytes(entry[at..at + 8].try_into().expect("8 bytes")));
        Self { group: usize::from(id as u16), sequence: id >> 16, due_ns }
    }
}

/// The entries that the leader applied during the measurement.
#[derive(Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) commits: u64,
    pub(crate) seconds: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Warmup,
    Measuring { since_ns: u64 },
    Over,
}

pub(crate) struct Load {
    flags: Flags,
    start_ns: u64,
    stage: Stage,
    /// The samples, or random bytes; and where the next payload starts.
    content: Vec<u8>,
    next: usize,
    /// For each group, the sequence number of the next entry.
    sequences: Vec<u64>,
    /// For each group, how many entries its next batch has.
    room: Vec<u64>,
    /// The groups whose `room` is not 0.
    due_groups: Vec<usize>,
    /// Open loop: the entries taken from the schedule, which assigns them to the groups round-robin.
    scheduled: u64,
    completed: u64,
    latencies: Histogram<u64>,
}

impl Load {
    pub(crate) fn new(flags: &Flags, now_ns: u64) -> Self {
        let xorshift = |state: &u64| {
            let state = state ^ state << 13;
            let state = state ^ state >> 7;
            Some(state ^ state << 17)
        };
        let noise = std::iter::successors(Some(0x9e37_79b9_7f4a_7c15), xorshift).map(|state| state as u8);
        let mut content = match &flags.samples {
            Some(path) => std::fs::read(path).expect("the samples are readable"),
            None => noise.take(flags.payload as usize + NOISE_BYTES).collect(),
        };
        content.resize(content.len().max(flags.payload as usize), 0);
        let groups = flags.groups as usize;
        let mut load = Self {
            flags: flags.clone(),
            start_ns: now_ns,
            stage: Stage::Warmup,
            content,
            next: 0,
            sequences: vec![0; groups],
            room: vec![0; groups],
            due_groups: Vec::new(),
            scheduled: 0,
            completed: 0,
            latencies: Histogram::new_with_max(3600 * NS_PER_SECOND as u64, 3).expect("the bounds are valid"),
        };
        if flags.rate.is_none() {
            (0..groups).for_each(|group| load.add_room(group, flags.window.into()));
        }
        load
    }

    fn add_room(&mut self, group: usize, entries: u64) {
        if self.room[group] == 0 {
            self.due_groups.push(group);
        }
        self.room[group] += entries;
    }

    /// When entry `number` of the schedule is due.
    fn due_ns(&self, number: u64, rate: u64) -> u64 {
        self.start_ns + (u128::from(number) * NS_PER_SECOND / u128::from(rate)) as u64
    }

    fn stage_end_ns(&self) -> Option<u64> {
        match self.stage {
            Stage::Warmup => Some(self.start_ns + self.flags.warmup.as_nanos() as u64),
            Stage::Measuring { since_ns } => Some(since_ns + self.flags.seconds.as_nanos() as u64),
            Stage::Over => None,
        }
    }

    /// Ends a stage whose time is up. Once the load is over, returns the last entries that are still to be proposed.
    pub(crate) fn advance(&mut self, now_ns: u64) -> Option<Vec<(usize, Vec<Bytes>)>> {
        let Some(end_ns) = self.stage_end_ns() else { return Some(Vec::new()) };
        if end_ns <= now_ns {
            self.next_stage(now_ns);
        }
        (self.stage == Stage::Over)
            .then(|| (0..self.sequences.len()).map(|group| self.batch(group, 1, |_, _| Stamp::LAST)).collect())
    }

    pub(crate) fn take_due(&mut self, now_ns: u64) -> Vec<(usize, Vec<Bytes>)> {
        let groups = self.sequences.len();
        if let Some(last_entries) = self.advance(now_ns) {
            return last_entries;
        }
        if let Some(rate) = self.flags.rate {
            let due = (u128::from(now_ns - self.start_ns) * u128::from(rate) / NS_PER_SECOND) as u64 + 1;
            while self.scheduled < due.min(self.completed + OPEN_IN_FLIGHT_MAX) {
                self.add_room(self.scheduled as usize % groups, 1);
                self.scheduled += 1;
            }
        }
        let due_groups = std::mem::take(&mut self.due_groups);
        let batch = |group| {
            let entries = std::mem::take(&mut self.room[group]);
            self.batch(group, entries, |load, sequence| match load.flags.rate {
                Some(rate) => load.due_ns(sequence * groups as u64 + group as u64, rate),
                None => now_ns,
            })
        };
        due_groups.into_iter().map(batch).collect()
    }

    fn next_stage(&mut self, now_ns: u64) {
        if let Stage::Measuring { since_ns } = self.stage {
            let [p50_us, p99_us] = [0.5, 0.99].map(|quantile| self.latencies.value_at_quantile(quantile) as f64 / 1e3);
            let (commits, seconds) = (self.latencies.len(), (now_ns - since_ns) as f64 / 1e9);
            Event::Measured(Measurement { commits, seconds, p50_us, p99_us }).emit();
            self.stage = Stage::Over;
        } else {
            Event::Measuring.emit();
            self.latencies.reset();
            self.stage = Stage::Measuring { since_ns: now_ns };
        }
    }

    /// The group's next entries, which share one allocation.
    fn batch(&mut self, group: usize, entries: u64, due_ns: impl Fn(&Self, u64) -> u64) -> (usize, Vec<Bytes>) {
        let mut bytes = self.entries(group, entries, due_ns);
        (group, (0..entries).map(|_| bytes.split_to(self.flags.payload as usize)).collect())
    }

    /// The group's next entries, concatenated.
    pub(crate) fn entries(&mut self, group: usize, entries: u64, due_ns: impl Fn(&Self, u64) -> u64) -> Bytes {
        let (first, payload) = (self.sequences[group], self.flags.payload as usize);
        self.sequences[group] += entries;
        let mut bytes = Vec::with_capacity(entries as usize * payload);
        for sequence in first..first + entries {
            let (offset, start) = (bytes.len(), if self.next + payload <= self.content.len() { self.next } else { 0 });
            self.next = start + payload;
            bytes.extend_from_slice(&self.content[start..self.next]);
            Stamp { group, sequence, due_ns: due_ns(self, sequence) }.write(&mut bytes[offset..]);
        }
        bytes.into()
    }

    pub(crate) fn idle_ns(&self, now_ns: u64) -> Option<u64> {
        let until_end_ns = self.stage_end_ns()?.saturating_sub(now_ns);
        Some(match self.flags.rate {
            Some(rate) if self.scheduled < self.completed + OPEN_IN_FLIGHT_MAX => {
                self.due_ns(self.scheduled, rate).saturating_sub(now_ns).max(SLEEP_MIN_NS).min(until_end_ns)
            }
            None if !self.due_groups.is_empty() => 0,
            _ => until_end_ns,
        })
    }

    pub(crate) fn record(&mut self, stamp: Stamp, now_ns: u64) {
        self.completed += 1;
        self.latencies.saturating_record(now_ns.saturating_sub(stamp.due_ns));
    }

    pub(crate) fn complete(&mut self, stamp: Stamp, now_ns: u64) {
        self.record(stamp, now_ns);
        if self.flags.rate.is_none() {
            self.add_room(stamp.group, 1);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    pub(crate) fn flags(line: &str) -> Flags {
        let command = Flags::augment_args(Command::new("test").no_binary_name(true));
        Flags::from_arg_matches(&command.get_matches_from(line.split(' '))).unwrap()
    }

    fn stamps(load: &mut Load, now_ns: u64) -> Vec<Stamp> {
        load.take_due(now_ns).iter().flat_map(|(_, entries)| entries).map(|entry| Stamp::read(entry)).collect()
    }

    #[test]
    fn a_closed_loop_replaces_only_completed_entries() {
        let mut load = Load::new(&flags("--groups 2 --window 3"), 0);
        let first = stamps(&mut load, 0);
        assert_eq!((first.len(), stamps(&mut load, 5).len()), (6, 0));
        load.complete(first[3], 7);
        assert!(matches!(stamps(&mut load, 9)[..], [Stamp { group: 1, sequence: 3, due_ns: 9 }]));
    }

    #[test]
    fn an_open_loop_keeps_its_due_times_through_a_stall() {
        let mut load = Load::new(&flags("--groups 2 --rate 1000"), 0);
        let due: Vec<_> = stamps(&mut load, 3_500_000).iter().map(|stamp| (stamp.group, stamp.due_ns)).collect();
        assert_eq!(due, [(0, 0), (0, 2_000_000), (1, 1_000_000), (1, 3_000_000)]);
        assert_eq!(load.idle_ns(3_500_000), Some(500_000));
    }

    #[test]
    fn the_warm_up_is_not_counted_and_each_group_gets_one_last_entry() {
        let mut load = Load::new(&flags("--groups 2 --window 1 --warmup 1 --seconds 1"), 0);
        let first = stamps(&mut load, 0);
        load.complete(first[0], 10);
        load.take_due(1_000_000_000);
        load.complete(first[1], 1_500_000_000);
        assert_eq!(load.latencies.len(), 1);
        let last: Vec<_> = stamps(&mut load, 2_000_000_000).iter().map(|stamp| stamp.due_ns).collect();
        assert_eq!(last, [Stamp::LAST; 2]);
        assert!(load.take_due(3_000_000_000).is_empty());
    }
}
