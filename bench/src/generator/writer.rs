//! A thread that proposes entries to its share of the groups, and makes their linearizable reads.
//!
//! Invariant: an operation waits in its group's backlog, or is in flight, or has been counted exactly once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use synod::client::Connector;
use synod::client::protocol::{RejectionV1, ReplyV1, Request};
use synod::{Consistency, now_ns};

use super::discovery::{Survey, Wanted};
use super::links::{Ended, Links};
use super::{CpuMeter, GroupOutcome, Job, Shared};
use crate::conditions::Load;
use crate::messages::Sample;
use crate::pace::{Completion, Stream};
use crate::verify::{PAYLOAD_BYTES_MIN, Positions, Stamp};
use crate::workload::{EntrySource, GroupChoice, Piece, Timetable, Workload, group_weights};

/// The size limit of a request, in bytes; a single entry may exceed it.
const REQUEST_BYTES_MAX: u32 = 256 << 10;
/// An open loop stops filling the backlogs at this many operations. The others keep their due times.
const BACKLOG_MAX: usize = 1 << 21;
/// The most operations that become due in one wake-up, so that responses are read in between.
const ARRIVALS_PER_WAKE_UP: usize = 1 << 14;
/// An open loop's wake-ups are at least this far apart: a share of the latency, up to a limit. A request for each entry
/// of a high rate would take a whole CPU. The delay counts as latency.
const SPACING_DIVISOR: u64 = 16;
const SPACING_NS_MAX: u64 = 250_000;
/// How long a stopping thread waits for requests in flight.
const DRAIN_TIMEOUT_NS: u64 = 30_000_000_000;
const BACKPRESSURE_PAUSE_NS: u64 = 1_000_000;
const READ_TIMEOUT_MS: u32 = 10_000;

/// A request in flight, for the group at position `group`.
enum Operation {
    /// `starts_ns` has the time from which each entry's latency counts.
    Append { group: usize, first: Stamp, bytes: u64, starts_ns: Vec<u64> },
    /// `acknowledged` is the highest index that was acknowledged before the read was sent.
    Read { group: usize, start_ns: u64, acknowledged: u64 },
}

struct Group {
    stream: Stream,
    positions: Positions,
    /// The due times of the entries and of the reads that are not yet sent.
    appends: VecDeque<u64>,
    reads: VecDeque<u64>,
    /// Whether the group is in [`Writer::due`].
    is_due: bool,
    /// Whether the group is in [`Writer::paused`].
    is_paused: bool,
}

pub(super) struct Writer {
    links: Links<Operation>,
    groups: Vec<Group>,
    /// The groups to send for in this wake-up.
    due: Vec<usize>,
    /// The groups whose leader signalled backpressure, and when they resume.
    paused: Vec<usize>,
    resume_ns: u64,
    /// The least time between two wake-ups for arrivals, and the last such wake-up.
    spacing_ns: u64,
    arrived_ns: u64,
    backlog: usize,
    load: Load,
    workload: Workload,
    /// This thread's share of the load, and its offset among the threads, from 0 to 1.
    share: f64,
    phase: f64,
    /// The number of groups of all threads.
    all_groups: usize,
    append_choice: GroupChoice,
    read_choice: GroupChoice,
    /// Chooses the kind and the group of operations. Apart from `entry_rng`, so that timing does not affect it.
    operation_rng: Rng,
    entry_rng: Rng,
    source: Arc<EntrySource>,
    /// The next entry, which may not have fitted into the last request.
    next_piece: Piece,
    /// Buffers that are reused, to avoid allocations.
    pieces: Vec<Piece>,
    spare_starts: Vec<Vec<u64>>,
}

impl Writer {
    pub(super) fn new(
        cluster: &Connector,
        job: &Job,
        thread: usize,
        source: &Arc<EntrySource>,
        survey: &Survey,
    ) -> Self {
        let ids = || job.groups.iter().skip(thread).step_by(job.threads);
        let weights = group_weights(job.groups.len(), job.workload.zipf);
        let weights: Vec<f64> = weights.into_iter().skip(thread).step_by(job.threads).collect();
        let group = |id: &u64| Group {
            stream: Stream::new(*id, 1),
            positions: Positions::default(),
            appends: VecDeque::new(),
            reads: VecDeque::new(),
            is_due: false,
            is_paused: false,
        };
        let mut operation_rng = Rng::with_seed(job.seed ^ (thread as u64) << 48);
        let mut entry_rng = operation_rng.fork();
        let wanted = Wanted { replicas: ids().map(|id| (*id, None)).collect(), per_connection: usize::MAX };
        Self {
            links: Links::new(cluster, wanted, survey),
            groups: ids().map(group).collect(),
            due: Vec::new(),
            paused: Vec::new(),
            resume_ns: u64::MAX,
            spacing_ns: 0,
            arrived_ns: 0,
            backlog: 0,
            load: job.load,
            workload: job.workload.clone(),
            share: weights.iter().sum(),
            phase: thread as f64 / job.threads as f64,
            all_groups: job.groups.len(),
            append_choice: GroupChoice::new(&job.workload, &weights),
            read_choice: GroupChoice::new(&job.workload, &weights),
            next_piece: source.choose(&mut entry_rng),
            operation_rng,
            entry_rng,
            source: Arc::clone(source),
            pieces: Vec::new(),
            spare_starts: Vec::new(),
        }
    }

    pub(super) fn run(mut self, start_ns: u64, shared: &Shared) -> Vec<GroupOutcome> {
        crate::pace::sleep_precisely();
        let mut timetable = self.start(start_ns);
        let (mut ended, mut cpu) = (Vec::new(), CpuMeter::default());
        while !shared.is_stopping() {
            let now = now_ns();
            let mut sample = shared.sample();
            ended.drain(..).for_each(|ended| self.on_end(ended, now, &mut sample));
            let next_due_ns = timetable.as_mut().map_or(u64::MAX, |timetable| self.arrive(timetable, now, &mut sample));
            cpu.record(now, &mut sample);
            drop(sample);
            self.send(now);
            let sleep = Duration::from_nanos(next_due_ns.min(self.resume_ns).saturating_sub(now_ns()));
            if self.links.exchange(sleep, &mut ended) && 0 < self.backlog {
                (0..self.groups.len()).for_each(|group| self.set_due(group));
            }
        }
        let end_ns = now_ns() + DRAIN_TIMEOUT_NS;
        while !self.links.is_idle() && now_ns() < end_ns {
            self.links.exchange(Duration::MAX, &mut ended);
        }
        self.links.close(&mut ended);
        let mut unmeasured = Sample::default();
        ended.into_iter().for_each(|ended| self.on_end(ended, end_ns, &mut unmeasured));
        let outcome = |Group { stream, positions, .. }| GroupOutcome {
            group: stream.group,
            acknowledged: stream.outcomes().clone(),
            positions,
        };
        self.groups.into_iter().map(outcome).collect()
    }

    /// Fills a closed loop's windows, or returns an open loop's timetable.
    fn start(&mut self, start_ns: u64) -> Option<Timetable> {
        match self.load {
            Load::Closed { window } if self.workload.zipf.is_some() => {
                let operations = f64::from(window) * self.all_groups as f64 * self.share;
                (0..operations.round().max(1.0) as usize).for_each(|_| self.add(None, 0));
                None
            }
            Load::Closed { window } => {
                (0..self.groups.len()).for_each(|group| self.refill(group, window as usize));
                None
            }
            Load::Open { rate } => {
                let operations = rate as f64 * self.share / (1.0 - self.workload.reads);
                Some(Timetable::new(&self.workload, operations, start_ns, self.phase, self.operation_rng.fork()))
            }
        }
    }

    /// Adds an open loop's due operations to the backlogs. Returns when to wake up for more.
    fn arrive(&mut self, timetable: &mut Timetable, now_ns: u64, sample: &mut Sample) -> u64 {
        // Behind a long backlog, the cluster is the cause of any lateness.
        let is_keeping_up = self.backlog < ARRIVALS_PER_WAKE_UP;
        for _ in 0..ARRIVALS_PER_WAKE_UP {
            let due_ns = timetable.due_ns();
            if now_ns < due_ns {
                return due_ns.max(self.arrived_ns + self.spacing_ns);
            }
            if BACKLOG_MAX <= self.backlog {
                return u64::MAX;
            }
            if is_keeping_up {
                sample.scheduled += 1;
                sample.late_ns = sample.late_ns.saturating_add(now_ns - due_ns);
            }
            self.add(None, due_ns);
            self.arrived_ns = now_ns;
            timetable.advance();
        }
        now_ns
    }

    /// In a closed loop, replaces operations of a group that have ended.
    fn refill(&mut self, group: usize, count: usize) {
        if let Load::Closed { .. } = self.load {
            let group = self.workload.zipf.is_none().then_some(group);
            (0..count).for_each(|_| self.add(group, 0));
        }
    }

    /// Adds an operation to the backlog of `group`, or of a group that the workload chooses.
    #[inline]
    fn add(&mut self, group: Option<usize>, due_ns: u64) {
        let is_read = 0.0 < self.workload.reads && self.operation_rng.f64() < self.workload.reads;
        let choice = if is_read { &mut self.read_choice } else { &mut self.append_choice };
        let position = group.unwrap_or_else(|| choice.next(&mut self.operation_rng));
        let group = &mut self.groups[position];
        if is_read { &mut group.reads } else { &mut group.appends }.push_back(due_ns);
        self.backlog += 1;
        self.set_due(position);
    }

    fn set_due(&mut self, group: usize) {
        if !std::mem::replace(&mut self.groups[group].is_due, true) {
            self.due.push(group);
        }
    }

    /// Queues the requests of all due groups.
    fn send(&mut self, now_ns: u64) {
        if self.resume_ns <= now_ns {
            self.resume_ns = u64::MAX;
            while let Some(group) = self.paused.pop() {
                self.groups[group].is_paused = false;
                self.set_due(group);
            }
        }
        let mut due = std::mem::take(&mut self.due);
        // If a connection fills up, the same groups must not always come last.
        if 1 < due.len() {
            let first = now_ns as usize % due.len();
            due.rotate_left(first);
        }
        for group in due.drain(..) {
            self.groups[group].is_due = false;
            self.send_backlog(group, now_ns);
        }
        self.due = due;
    }

    fn send_backlog(&mut self, position: usize, now_ns: u64) {
        let group = &mut self.groups[position];
        let Some(link) = self.links.route(position).filter(|_| !group.is_paused) else { return };
        let (id, is_timed) = (group.stream.group, 0 < self.workload.tailers);
        let closed_start_ns = matches!(self.load, Load::Closed { .. }).then_some(now_ns);
        while !link.is_full()
            && let Some(due_ns) = group.reads.pop_front()
        {
            let (start_ns, acknowledged) = (closed_start_ns.unwrap_or(due_ns), group.positions.last_index());
            let (client, request) = link.begin(Operation::Read { group: position, start_ns, acknowledged });
            let consistency = Consistency::Linearizable;
            client.queue(request, &Request::ReadPoint { group: id, consistency, wait_ms: READ_TIMEOUT_MS });
            self.backlog -= 1;
        }
        while !link.is_full() && !group.appends.is_empty() {
            self.pieces.clear();
            let mut bytes = 0;
            while self.pieces.len() < group.appends.len()
                && (bytes == 0 || bytes + self.next_piece.bytes <= REQUEST_BYTES_MAX)
            {
                bytes += self.next_piece.bytes;
                self.pieces.push(std::mem::replace(&mut self.next_piece, self.source.choose(&mut self.entry_rng)));
            }
            let count = self.pieces.len();
            let start_ns = |due_ns: &u64| closed_start_ns.unwrap_or(*due_ns);
            let mut starts_ns = self.spare_starts.pop().unwrap_or_default();
            starts_ns.extend(group.appends.range(..count).map(start_ns));
            let first = group.stream.issue(count as u64);
            let (client, request) =
                link.begin(Operation::Append { group: position, first, bytes: bytes.into(), starts_ns });
            client.queue_append(request, id, count, |number, out| {
                let start = out.len();
                out.extend_from_slice(self.source.bytes(self.pieces[number]));
                Stamp { sequence: first.sequence + number as u64, ..first }.write(&mut out[start..]);
                if is_timed {
                    out[start + PAYLOAD_BYTES_MIN..][..8]
                        .copy_from_slice(&start_ns(&group.appends[number]).to_le_bytes());
                }
            });
            group.appends.drain(..count);
            self.backlog -= count;
        }
    }

    fn on_end(&mut self, Ended { request, from, response }: Ended<Operation>, now_ns: u64, sample: &mut Sample) {
        let (group, count, succeeded) = match request {
            Operation::Append { group, first, bytes, mut starts_ns } => {
                let count = starts_ns.len();
                let completion = match response {
                    Some(ReplyV1::Committed { first_index, .. }) => {
                        self.groups[group].positions.record(first, count as u64, first_index);
                        sample.bytes += bytes;
                        self.spacing_ns =
                            (now_ns.saturating_sub(starts_ns[count - 1]) / SPACING_DIVISOR).min(SPACING_NS_MAX);
                        for same in starts_ns.chunk_by(|one, other| one == other) {
                            sample.latencies.record_n(now_ns.saturating_sub(same[0]), same.len() as u64);
                        }
                        Completion::Committed
                    }
                    Some(ReplyV1::Rejected { rejection: RejectionV1::Overloaded { .. }, .. }) => Completion::Overloaded,
                    Some(ReplyV1::Rejected { rejection: RejectionV1::Refused, .. }) => {
                        sample.refused_by_machine += count as u64;
                        Completion::Refused
                    }
                    Some(ReplyV1::Rejected { .. } | ReplyV1::Superseded) => Completion::Refused,
                    _ => Completion::Unknown,
                };
                self.groups[group].stream.settle(first, count as u64, completion, sample);
                starts_ns.clear();
                self.spare_starts.push(starts_ns);
                (group, count, completion == Completion::Committed)
            }
            Operation::Read { group, start_ns, acknowledged } => {
                let reads = sample.readers.reads.get_or_insert_default();
                match response {
                    Some(ReplyV1::Point { index, .. }) => {
                        reads.latencies.record_n(now_ns.saturating_sub(start_ns), 1);
                        reads.stale += u64::from(index < acknowledged);
                    }
                    _ => reads.failed += 1,
                }
                (group, 1, matches!(response, Some(ReplyV1::Point { .. })))
            }
        };
        match response {
            _ if succeeded => {}
            Some(ReplyV1::Rejected { rejection: RejectionV1::Overloaded { .. }, .. }) => {
                if !std::mem::replace(&mut self.groups[group].is_paused, true) {
                    self.paused.push(group);
                }
                self.resume_ns = self.resume_ns.min(now_ns + BACKPRESSURE_PAUSE_NS);
            }
            _ => self.links.reroute(group, from),
        }
        self.refill(group, count);
    }
}
