//! The load of `synod-bench local --client inside`: a closed or an open loop in the leader's process.
//!
//! The rule of `synod-bench` decides which entries count: those that are due in the measured time, however late they are
//! committed, and in a closed loop also those in flight at its start. Once all are proposed, each
//! group gets one last entry, by which every replica knows that it has applied the whole log.

use std::ops::Range;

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

/// The number of entries that the leader applied within the measured time, and the latencies of the entries that count.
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
    Measuring,
    /// The measured time is over, but an open loop's backlog is not yet proposed.
    Backlog,
    /// All entries are proposed.
    Waiting,
    Over,
}

pub(crate) struct Load {
    flags: Flags,
    start_ns: u64,
    measured: Range<u64>,
    stage: Stage,
    /// Random bytes, and where the next payload starts.
    content: Vec<u8>,
    next: usize,
    /// For each group, the sequence number of the next entry.
    sequences: Vec<u64>,
    /// For each group, how many entries its next batch has, and in a closed loop since when they are due.
    room: Vec<u64>,
    room_since_ns: Vec<u64>,
    /// The groups whose `room` is not 0.
    due_groups: Vec<usize>,
    /// Open loop: the entries taken from the schedule, which assigns them to the groups round-robin.
    scheduled: u64,
    /// The entries that were made, except for the groups' last ones.
    issued: u64,
    completed: u64,
    /// The entries that completed within the measured time.
    commits: u64,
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
        let content = noise.take(flags.payload as usize + NOISE_BYTES).collect();
        let groups = flags.groups as usize;
        let measured_from_ns = now_ns + flags.warmup.as_nanos() as u64;
        let mut load = Self {
            flags: flags.clone(),
            start_ns: now_ns,
            measured: measured_from_ns..measured_from_ns + flags.seconds.as_nanos() as u64,
            stage: Stage::Warmup,
            content,
            next: 0,
            sequences: vec![0; groups],
            room: vec![0; groups],
            room_since_ns: vec![0; groups],
            due_groups: Vec::new(),
            scheduled: 0,
            issued: 0,
            completed: 0,
            commits: 0,
            latencies: Histogram::new_with_max(3600 * NS_PER_SECOND as u64, 3).expect("the bounds are valid"),
        };
        if flags.rate.is_none() && !flags.tasks {
            (0..groups).for_each(|group| load.add_room(group, flags.window.into(), now_ns));
        }
        load
    }

    fn add_room(&mut self, group: usize, entries: u64, now_ns: u64) {
        if self.room[group] == 0 {
            self.room_since_ns[group] = now_ns;
            self.due_groups.push(group);
        }
        self.room[group] += entries;
    }

    /// When entry `number` of the schedule is due.
    fn due_ns(&self, number: u64, rate: u64) -> u64 {
        self.start_ns + (u128::from(number) * NS_PER_SECOND / u128::from(rate)) as u64
    }

    /// How many entries of the schedule are due before `time_ns`. None is due after the measured time.
    fn due_before(&self, time_ns: u64, rate: u64) -> u64 {
        (u128::from(time_ns.min(self.measured.end) - self.start_ns) * u128::from(rate)).div_ceil(NS_PER_SECOND) as u64
    }

    /// Whether due entries wait to be proposed. Tasks make their own entries, and have no room.
    fn has_backlog(&self) -> bool {
        match self.flags.rate {
            Some(rate) => self.scheduled < self.due_before(self.measured.end, rate),
            None => !self.due_groups.is_empty(),
        }
    }

    /// Ends the stages whose time is up. Once the load is over, returns the last entries that are still to be proposed.
    pub(crate) fn advance(&mut self, now_ns: u64) -> Option<Vec<(usize, Vec<Bytes>)>> {
        if self.stage == Stage::Warmup && self.measured.start <= now_ns {
            Event::Measuring.emit();
            self.stage = Stage::Measuring;
        }
        if self.stage == Stage::Measuring && self.measured.end <= now_ns {
            Event::Ended.emit();
            self.stage = Stage::Backlog;
        }
        match self.stage {
            Stage::Warmup | Stage::Measuring => None,
            Stage::Backlog if self.has_backlog() => None,
            Stage::Backlog => {
                self.stage = Stage::Waiting;
                self.finish_if_complete();
                let groups = 0..self.sequences.len();
                Some(groups.map(|group| (group, vec![self.stamped(group, 1, |_, _| Stamp::LAST)])).collect())
            }
            Stage::Waiting | Stage::Over => Some(Vec::new()),
        }
    }

    pub(crate) fn take_due(&mut self, now_ns: u64) -> Vec<(usize, Vec<Bytes>)> {
        let groups = self.sequences.len();
        if let Some(last_entries) = self.advance(now_ns) {
            return last_entries;
        }
        if let Some(rate) = self.flags.rate {
            let due = self.due_before(now_ns + 1, rate);
            while self.scheduled < due.min(self.completed + OPEN_IN_FLIGHT_MAX) {
                self.add_room(self.scheduled as usize % groups, 1, now_ns);
                self.scheduled += 1;
            }
        }
        let due_groups = std::mem::take(&mut self.due_groups);
        let batch = |group| {
            let entries = std::mem::take(&mut self.room[group]);
            self.batch(group, entries, |load, sequence| match load.flags.rate {
                Some(rate) => load.due_ns(sequence * groups as u64 + group as u64, rate),
                None => load.room_since_ns[group],
            })
        };
        due_groups.into_iter().map(batch).collect()
    }

    fn finish_if_complete(&mut self) {
        if self.stage == Stage::Waiting && self.completed == self.issued {
            let [p50_us, p99_us] = [0.5, 0.99].map(|quantile| self.latencies.value_at_quantile(quantile) as f64 / 1e3);
            let seconds = self.flags.seconds.as_secs_f64();
            Event::Measured(Measurement { commits: self.commits, seconds, p50_us, p99_us }).emit();
            self.stage = Stage::Over;
        }
    }

    /// The group's next entries, which share one allocation.
    fn batch(&mut self, group: usize, entries: u64, due_ns: impl Fn(&Self, u64) -> u64) -> (usize, Vec<Bytes>) {
        let mut bytes = self.entries(group, entries, due_ns);
        (group, (0..entries).map(|_| bytes.split_to(self.flags.payload as usize)).collect())
    }

    /// The group's next entries, concatenated.
    pub(crate) fn entries(&mut self, group: usize, entries: u64, due_ns: impl Fn(&Self, u64) -> u64) -> Bytes {
        self.issued += entries;
        self.stamped(group, entries, due_ns)
    }

    fn stamped(&mut self, group: usize, entries: u64, due_ns: impl Fn(&Self, u64) -> u64) -> Bytes {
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
        let until_next_stage_ns = match self.stage {
            Stage::Warmup => Some(self.measured.start.saturating_sub(now_ns)),
            Stage::Measuring => Some(self.measured.end.saturating_sub(now_ns)),
            Stage::Backlog if self.has_backlog() => None,
            Stage::Backlog => Some(0),
            Stage::Waiting | Stage::Over => return None,
        };
        let until_entry_ns = match self.flags.rate {
            Some(rate) if self.scheduled < self.completed + OPEN_IN_FLIGHT_MAX => {
                Some(self.due_ns(self.scheduled, rate).saturating_sub(now_ns).max(SLEEP_MIN_NS))
            }
            None if !self.due_groups.is_empty() => Some(0),
            _ => None,
        };
        until_next_stage_ns.into_iter().chain(until_entry_ns).min()
    }

    pub(crate) fn record(&mut self, stamp: Stamp, now_ns: u64) {
        self.completed += 1;
        if self.measured.contains(&now_ns) {
            self.commits += 1;
        }
        let deciding_ns = if self.flags.rate.is_some() { stamp.due_ns } else { now_ns };
        if self.measured.start <= deciding_ns {
            self.latencies.saturating_record(now_ns.saturating_sub(stamp.due_ns));
        }
        self.finish_if_complete();
    }

    pub(crate) fn complete(&mut self, stamp: Stamp, now_ns: u64) {
        self.record(stamp, now_ns);
        if self.flags.rate.is_none() && now_ns < self.measured.end {
            self.add_room(stamp.group, 1, now_ns);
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
        assert!(matches!(stamps(&mut load, 9)[..], [Stamp { group: 1, sequence: 3, due_ns: 7 }]));
    }

    #[test]
    fn an_open_loop_keeps_its_due_times_through_a_stall() {
        let mut load = Load::new(&flags("--groups 2 --rate 1000"), 0);
        let due: Vec<_> = stamps(&mut load, 3_500_000).iter().map(|stamp| (stamp.group, stamp.due_ns)).collect();
        assert_eq!(due, [(0, 0), (0, 2_000_000), (1, 1_000_000), (1, 3_000_000)]);
        assert_eq!(load.idle_ns(3_500_000), Some(500_000));
    }

    #[test]
    fn a_stall_at_the_end_counts_for_every_due_entry() {
        const MS: u64 = 1_000_000;
        let mut load = Load::new(&flags("--groups 2 --rate 10000 --warmup 1 --seconds 4"), 0);
        let mut in_flight: Vec<Stamp> = Vec::new();
        for ms in 0..6000 {
            if !(3000..5500).contains(&ms) {
                for stamp in in_flight.drain(..).filter(|stamp| stamp.due_ns != Stamp::LAST) {
                    load.complete(stamp, ms * MS);
                }
            }
            in_flight.extend(stamps(&mut load, ms * MS));
        }
        // More than `OPEN_IN_FLIGHT_MAX` entries were due during the stall, so some waited in the backlog.
        assert!(load.stage == Stage::Over && load.latencies.len() == 40_000 && load.commits == 20_000);
        assert!(load.latencies.value_at_quantile(0.9).abs_diff(2100 * MS) < 5 * MS);
    }

    #[test]
    fn the_warm_up_is_not_counted_and_each_group_gets_one_last_entry() {
        let mut load = Load::new(&flags("--groups 2 --window 1 --warmup 1 --seconds 1"), 0);
        let first = stamps(&mut load, 0);
        load.complete(first[0], 10);
        load.take_due(1_000_000_000);
        load.complete(first[1], 1_500_000_000);
        assert_eq!(load.latencies.len(), 1);
        assert_eq!(stamps(&mut load, 1_500_000_000).len(), 1);
        let last: Vec<_> = stamps(&mut load, 2_000_000_000).iter().map(|stamp| stamp.due_ns).collect();
        assert_eq!(last, [Stamp::LAST; 2]);
        assert!(load.take_due(3_000_000_000).is_empty());
    }
}
