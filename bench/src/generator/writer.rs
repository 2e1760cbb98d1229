//! A thread that proposes entries to its share of the groups, and makes their linearizable reads.
//!
//! Invariant: an operation waits in the backlog, or is in flight, or has been recorded exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use synod::Consistency;
use synod::client::Connector;
use synod::client::protocol::{RejectionV1, ReplyV1, Request};
use synod::clock::now_ns;

use super::backlog::{Backlog, Kind, Waiting};
use super::discovery::{Survey, Wanted};
use super::links::{Ended, Links};
use super::{CpuMeter, GroupOutcome, Job, Shared};
use crate::account::{Ending, Reason, Scope};
use crate::load::OUTCOME_TIMEOUT;
use crate::messages::Sample;
use crate::stream::{Completion, Stream};
use crate::trace::{CallTimes, EntryId, Sampled};
use crate::verify::{PAYLOAD_BYTES_MIN, Positions, Stamp};
use crate::workload::{EntrySource, Piece};

/// The size limit of a request, in bytes; a single entry may exceed it.
const REQUEST_BYTES_MAX: u32 = 256 << 10;
const BACKPRESSURE_PAUSE_NS: u64 = 1_000_000;
const READ_TIMEOUT_MS: u32 = 10_000;

/// A request in flight, for the group at position `group`.
enum Operation {
    /// `due_times` has a time for each entry.
    Append { group: usize, first: Stamp, bytes: u64, due_times: Vec<u64>, sent_ns: u64 },
    /// `acknowledged` is the highest index that was acknowledged before the read was sent.
    Read { group: usize, due_ns: u64, acknowledged: u64 },
}

impl Operation {
    fn record(&self, backlog: &mut Backlog, ending: Ending, now_ns: u64, sample: &mut Sample) {
        match self {
            Self::Append { group, due_times, .. } => {
                backlog.record(*group, Kind::Append, due_times, ending, now_ns, sample)
            }
            Self::Read { group, due_ns, .. } => backlog.record(*group, Kind::Read, &[*due_ns], ending, now_ns, sample),
        }
    }
}

struct Group {
    stream: Stream,
    positions: Positions,
    /// Publishes the highest acknowledged index, if the group has tailing readers.
    acknowledged: Option<Arc<AtomicU64>>,
    /// Whether the group is in [`Writer::paused`].
    is_paused: bool,
}

pub(super) struct Writer {
    job: Arc<Job>,
    thread: usize,
    links: Links<Operation>,
    groups: Vec<Group>,
    /// The groups whose leader signalled backpressure, and when they resume.
    paused: Vec<usize>,
    resume_ns: u64,
    /// For the backlog. Apart from `entry_rng`, so that timing does not affect the choice of operations.
    operation_rng: Rng,
    entry_rng: Rng,
    source: Arc<EntrySource>,
    /// The next entry, which may not have fitted into the last request.
    next_piece: Piece,
    call_times: Sampled<CallTimes>,
    /// Buffers that are reused, to avoid allocations.
    pieces: Vec<Piece>,
    spare_due_times: Vec<Vec<u64>>,
}

impl Writer {
    /// `acknowledged` has an element for each of the job's groups, or none.
    pub(super) fn new(
        cluster: &Connector,
        job: &Arc<Job>,
        thread: usize,
        source: &Arc<EntrySource>,
        survey: &Survey,
        acknowledged: &[Arc<AtomicU64>],
    ) -> Self {
        let own = || job.groups.iter().enumerate().skip(thread).step_by(job.threads);
        let group = |(position, id): (usize, &u64)| Group {
            stream: Stream::new(*id, 1),
            positions: Positions::default(),
            acknowledged: acknowledged.get(position).cloned(),
            is_paused: false,
        };
        let mut operation_rng = Rng::with_seed(job.seed ^ (thread as u64) << 48);
        let mut entry_rng = operation_rng.fork();
        let wanted = Wanted { replicas: own().map(|(_, id)| (*id, None)).collect(), per_connection: usize::MAX };
        Self {
            job: Arc::clone(job),
            thread,
            links: Links::new(cluster, wanted, survey),
            groups: own().map(group).collect(),
            paused: Vec::new(),
            resume_ns: u64::MAX,
            next_piece: source.choose(&mut entry_rng),
            operation_rng,
            entry_rng,
            source: Arc::clone(source),
            call_times: Sampled::preallocated(),
            pieces: Vec::new(),
            spare_due_times: Vec::new(),
        }
    }

    pub(super) fn run(mut self, scope: Scope, shared: &Shared) -> Vec<GroupOutcome> {
        crate::pace::sleep_precisely();
        let rng = self.operation_rng.clone();
        let mut backlog = Backlog::new(&self.job, self.thread, scope, rng, now_ns(), &mut shared.sample());
        let (mut ended, mut cpu) = (Vec::new(), CpuMeter::default());
        loop {
            let now = now_ns();
            let mut sample = shared.sample();
            for ended in ended.drain(..) {
                self.on_end(ended, &scope, now, &mut backlog, &mut sample);
            }
            if shared.is_stopping() || (backlog.is_exhausted(now) && self.links.is_idle()) {
                for operation in self.links.in_flight() {
                    operation.record(&mut backlog, Ending::Unfinished, now, &mut sample);
                }
                backlog.record_rest(now, &mut sample);
                break;
            }
            let next_due_ns = backlog.arrive(now, &mut sample);
            cpu.record(now, scope.contains(now), &mut sample);
            drop(sample);
            self.send(&mut backlog, now);
            let sleep = Duration::from_nanos(next_due_ns.min(self.resume_ns).saturating_sub(now_ns()));
            if self.links.exchange(sleep, &mut ended) {
                backlog.set_all_due();
            }
        }
        shared.call_times.get_or_init(|| std::mem::take(&mut self.call_times));
        shared.close_account();
        self.outcomes()
    }

    /// Waits for the requests in flight, and returns all outcomes.
    fn outcomes(mut self) -> Vec<GroupOutcome> {
        let (mut ended, end_ns) = (Vec::new(), now_ns() + OUTCOME_TIMEOUT.as_nanos() as u64);
        while !self.links.is_idle() && now_ns() < end_ns {
            self.links.exchange(Duration::MAX, &mut ended);
        }
        self.links.close(&mut ended);
        for Ended { request, response, .. } in ended {
            if let Operation::Append { group, first, due_times, .. } = request {
                self.groups[group].complete(first, due_times.len() as u64, &response);
            }
        }
        let outcome = |Group { stream, positions, .. }| GroupOutcome {
            group: stream.group,
            acknowledged: stream.outcomes().clone(),
            positions,
        };
        self.groups.into_iter().map(outcome).collect()
    }

    /// Queues the requests of all due groups.
    fn send(&mut self, backlog: &mut Backlog, now_ns: u64) {
        if self.resume_ns <= now_ns {
            self.resume_ns = u64::MAX;
            while let Some(group) = self.paused.pop() {
                self.groups[group].is_paused = false;
                backlog.set_due(group);
            }
        }
        backlog.visit_due(now_ns, |group, waiting| self.send_waiting(group, waiting, now_ns));
    }

    fn send_waiting(&mut self, position: usize, waiting: &mut Waiting, now_ns: u64) {
        let group = &mut self.groups[position];
        if group.is_paused {
            return;
        }
        let Some(link) = self.links.route(position) else { return };
        let (id, is_timed) = (group.stream.group, 0 < self.job.workload.tailers);
        while !link.is_full()
            && let Some(due_ns) = waiting.reads.pop_front()
        {
            let acknowledged = group.positions.last_index();
            let (client, request) = link.begin(Operation::Read { group: position, due_ns, acknowledged });
            let consistency = Consistency::Linearizable;
            client.queue(request, &Request::ReadPoint { group: id, consistency, wait_ms: READ_TIMEOUT_MS });
        }
        while !link.is_full() && !waiting.appends.is_empty() {
            self.pieces.clear();
            let mut bytes = 0;
            while self.pieces.len() < waiting.appends.len()
                && (bytes == 0 || bytes + self.next_piece.bytes <= REQUEST_BYTES_MAX)
            {
                bytes += self.next_piece.bytes;
                self.pieces.push(std::mem::replace(&mut self.next_piece, self.source.choose(&mut self.entry_rng)));
            }
            let count = self.pieces.len();
            let mut due_times = self.spare_due_times.pop().unwrap_or_default();
            due_times.extend(waiting.appends.range(..count));
            let first = group.stream.issue(count as u64);
            let (client, request) = link.begin(Operation::Append {
                group: position,
                first,
                bytes: bytes.into(),
                due_times,
                sent_ns: now_ns,
            });
            client.queue_append(request, id, count, |number, out| {
                let start = out.len();
                out.extend_from_slice(self.source.bytes(self.pieces[number]));
                Stamp { sequence: first.sequence + number as u64, ..first }.write(&mut out[start..]);
                if is_timed {
                    out[start + PAYLOAD_BYTES_MIN..][..8].copy_from_slice(&waiting.appends[number].to_le_bytes());
                }
            });
            waiting.appends.drain(..count);
        }
    }

    fn on_end(
        &mut self,
        ended: Ended<Operation>,
        scope: &Scope,
        now_ns: u64,
        backlog: &mut Backlog,
        sample: &mut Sample,
    ) {
        let Ended { request, from, response } = ended;
        let ending = match response {
            Ok(ReplyV1::Point { .. }) => Ending::Committed,
            _ => completion(&response).ending(),
        };
        request.record(backlog, ending, now_ns, sample);
        let (group, count) = match request {
            Operation::Append { group, first, bytes, mut due_times, sent_ns } => {
                let count = due_times.len();
                self.groups[group].complete(first, count as u64, &response);
                if let Ok(ReplyV1::Committed { first_index, .. }) = response {
                    let entry = EntryId { group: self.groups[group].stream.group, index: first_index };
                    let due_ns = |offset| due_times[offset as usize];
                    let times = |due_ns| CallTimes::of_call(due_ns, sent_ns, now_ns);
                    self.call_times.add_measured(scope, entry, count as u64, now_ns, due_ns, times);
                    backlog.adapt_spacing(now_ns.saturating_sub(due_times[count - 1]));
                    if scope.contains(now_ns) {
                        sample.bytes += bytes;
                    }
                }
                due_times.clear();
                self.spare_due_times.push(due_times);
                (group, count)
            }
            Operation::Read { group, acknowledged, .. } => {
                if matches!(response, Ok(ReplyV1::Point { index, .. }) if index < acknowledged) {
                    sample.stale_reads += 1;
                }
                (group, 1)
            }
        };
        if ending == Ending::Error(Reason::Overloaded) {
            self.pause(group, now_ns);
        } else if ending != Ending::Committed {
            self.links.reroute(group, from);
        }
        backlog.replace(group, count, now_ns, sample);
    }

    fn pause(&mut self, group: usize, now_ns: u64) {
        if !self.groups[group].is_paused {
            self.groups[group].is_paused = true;
            self.paused.push(group);
        }
        self.resume_ns = self.resume_ns.min(now_ns + BACKPRESSURE_PAUSE_NS);
    }
}

impl Group {
    /// Keeps the outcome of an append for the verification.
    fn complete(&mut self, first: Stamp, count: u64, response: &Result<ReplyV1, Reason>) {
        self.stream.complete(first, count, completion(response));
        if let Ok(ReplyV1::Committed { first_index, .. }) = response {
            self.positions.record(first, count, *first_index);
            if let Some(acknowledged) = &self.acknowledged {
                acknowledged.store(self.positions.last_index(), Ordering::Relaxed);
            }
        }
    }
}

const fn completion(response: &Result<ReplyV1, Reason>) -> Completion {
    Completion::Error(match response {
        Ok(ReplyV1::Committed { .. }) => return Completion::Committed,
        Ok(ReplyV1::Rejected { rejection, .. }) => match rejection {
            RejectionV1::NotLeader => Reason::NotLeader,
            RejectionV1::Overloaded { .. } => Reason::Overloaded,
            RejectionV1::Refused => Reason::StateMachine,
            _ => Reason::Rejected,
        },
        Ok(ReplyV1::Superseded) => Reason::Superseded,
        Ok(_) => Reason::OutcomeUnknown,
        Err(reason) => *reason,
    })
}
