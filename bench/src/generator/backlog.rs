//! A writer thread's operations that are due, and not yet sent. Has no clock and no connections.
//!
//! Invariant: an operation is counted as due when it enters the backlog, or when the account is closed before that.

use std::collections::VecDeque;

use fastrand::Rng;

use super::Job;
use crate::account::{Availability, Ending, Scope};
use crate::conditions::Load;
use crate::messages::Sample;
use crate::pace::AGE_RESOLUTION;
use crate::workload::{GroupChoice, Timetable, group_weights};

/// An open loop stops filling the backlog at this many operations. The others keep their due times.
const OPERATIONS_MAX: usize = 1 << 21;
/// The most operations that become due in one wake-up, so that responses are read in between.
const ARRIVALS_PER_WAKE_UP: usize = 1 << 14;
/// An open loop's wake-ups are at least this far apart: a share of the latency, up to a limit. A request for each entry
/// of a high rate would take a whole CPU. The delay counts as latency.
const SPACING_DIVISOR: u64 = 16;
const SPACING_NS_MAX: u64 = 250_000;

/// The due times of one group's entries and reads.
#[derive(Default)]
pub(super) struct Waiting {
    pub(super) appends: VecDeque<u64>,
    pub(super) reads: VecDeque<u64>,
    /// Whether the group is in [`Backlog::due`].
    is_due: bool,
}

impl Waiting {
    fn len(&self) -> usize {
        self.appends.len() + self.reads.len()
    }
}

/// The kind of an operation.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Append,
    Read,
}

pub(super) struct Backlog {
    scope: Scope,
    groups: Vec<Waiting>,
    /// By group, and by [`Kind`].
    availability: Vec<[Availability; 2]>,
    /// The groups to send for in this wake-up.
    due: Vec<usize>,
    operations: usize,
    /// `None` in a closed loop.
    timetable: Option<Timetable>,
    /// The least time between two wake-ups for arrivals, and the last such wake-up.
    spacing_ns: u64,
    arrived_ns: u64,
    read_share: f64,
    /// Whether the successor of a closed loop's operation goes to the same group.
    has_window_per_group: bool,
    append_choice: GroupChoice,
    read_choice: GroupChoice,
    /// Chooses the kind and the group of operations.
    rng: Rng,
}

impl Backlog {
    /// The backlog of one of the job's threads. A closed loop's first operations are due at `now_ns`.
    pub(super) fn new(job: &Job, thread: usize, scope: Scope, mut rng: Rng, now_ns: u64, sample: &mut Sample) -> Self {
        let workload = &job.workload;
        let weights = group_weights(job.groups.len(), workload.zipf);
        let weights: Vec<f64> = weights.into_iter().skip(thread).step_by(job.threads).collect();
        let share: f64 = weights.iter().sum();
        let timetable = match job.load {
            Load::Closed { .. } => None,
            Load::Open { rate } => {
                let operations = rate as f64 * share / (1.0 - workload.reads);
                let phase = thread as f64 / job.threads as f64;
                Some(Timetable::new(workload, operations, scope.load_ns..scope.start_ns, phase, rng.fork()))
            }
        };
        let ids = job.groups.iter().skip(thread).step_by(job.threads);
        let mut backlog = Self {
            scope,
            groups: weights.iter().map(|_| Waiting::default()).collect(),
            availability: ids.map(|id| [*id; 2].map(Availability::new)).collect(),
            due: Vec::new(),
            operations: 0,
            timetable,
            spacing_ns: 0,
            arrived_ns: 0,
            read_share: workload.reads,
            has_window_per_group: workload.zipf.is_none(),
            append_choice: GroupChoice::new(workload, &weights),
            read_choice: GroupChoice::new(workload, &weights),
            rng,
        };
        if let Load::Closed { window } = job.load {
            let due_ns = now_ns.min(scope.start_ns);
            if backlog.has_window_per_group {
                for group in 0..weights.len() {
                    backlog.replace(group, window as usize, due_ns, sample);
                }
            } else {
                let operations = f64::from(window) * job.groups.len() as f64 * share;
                backlog.replace(0, operations.round().max(1.0) as usize, due_ns, sample);
            }
        }
        backlog
    }

    /// Adds an open loop's due operations. Returns when to wake up for more.
    pub(super) fn arrive(&mut self, now_ns: u64, sample: &mut Sample) -> u64 {
        // Behind a long backlog, the cluster is the cause of any lateness.
        let is_keeping_up = self.operations < ARRIVALS_PER_WAKE_UP;
        for _ in 0..ARRIVALS_PER_WAKE_UP {
            let Some(timetable) = &mut self.timetable else { return u64::MAX };
            let due_ns = timetable.due_ns();
            if self.scope.end_ns <= due_ns || OPERATIONS_MAX <= self.operations {
                return u64::MAX;
            }
            if now_ns < due_ns {
                return due_ns.max(self.arrived_ns + self.spacing_ns);
            }
            timetable.advance();
            if is_keeping_up && self.scope.contains(due_ns) {
                sample.scheduled += 1;
                sample.late_ns = sample.late_ns.saturating_add(now_ns - due_ns);
            }
            self.add(None, due_ns, sample);
            self.arrived_ns = now_ns;
        }
        now_ns
    }

    /// Records the end of a group's operations with these ascending due times.
    pub(super) fn record(
        &mut self,
        group: usize,
        kind: Kind,
        due_times: &[u64],
        ending: Ending,
        now_ns: u64,
        sample: &mut Sample,
    ) {
        let ledger = match kind {
            Kind::Append => &mut sample.entries,
            Kind::Read => &mut sample.reads,
        };
        if let Some(oldest_ns) = due_times.first() {
            self.availability[group][kind as usize].record(&self.scope, ending, *oldest_ns, now_ns, ledger);
        }
        for same in due_times.chunk_by(|one, other| one == other) {
            ledger.record(&self.scope, ending, same[0], now_ns, same.len() as u64);
        }
    }

    /// Spaces the wake-ups by the latency of the latest commit.
    pub(super) fn adapt_spacing(&mut self, latency_ns: u64) {
        self.spacing_ns = (latency_ns / SPACING_DIVISOR).min(SPACING_NS_MAX);
    }

    /// In a closed loop, adds the successors of a group's operations that have ended.
    pub(super) fn replace(&mut self, group: usize, count: usize, now_ns: u64, sample: &mut Sample) {
        if self.timetable.is_none() && now_ns < self.scope.end_ns {
            for _ in 0..count {
                self.add(self.has_window_per_group.then_some(group), now_ns, sample);
            }
        }
    }

    /// Adds an operation for `group`, or for a group that the workload chooses.
    #[inline]
    fn add(&mut self, group: Option<usize>, due_ns: u64, sample: &mut Sample) {
        let is_read = 0.0 < self.read_share && self.rng.f64() < self.read_share;
        let choice = if is_read { &mut self.read_choice } else { &mut self.append_choice };
        let group = group.unwrap_or_else(|| choice.next(&mut self.rng));
        if is_read {
            self.groups[group].reads.push_back(due_ns);
            sample.reads.add_due(&self.scope, due_ns, 1);
        } else {
            self.groups[group].appends.push_back(due_ns);
            sample.entries.add_due(&self.scope, due_ns, 1);
        }
        self.operations += 1;
        self.set_due(group);
    }

    pub(super) fn set_due(&mut self, group: usize) {
        if !self.groups[group].is_due {
            self.groups[group].is_due = true;
            self.due.push(group);
        }
    }

    /// Marks all groups that have operations, after a connection has become available.
    pub(super) fn set_all_due(&mut self) {
        if self.operations == 0 {
            return;
        }
        for group in 0..self.groups.len() {
            self.set_due(group);
        }
    }

    /// Lets `send` take the operations of each due group.
    pub(super) fn visit_due(&mut self, now_ns: u64, mut send: impl FnMut(usize, &mut Waiting)) {
        // If a connection fills up, the same groups must not always come last.
        if 1 < self.due.len() {
            let first = now_ns as usize % self.due.len();
            self.due.rotate_left(first);
        }
        for group in self.due.drain(..) {
            let waiting = &mut self.groups[group];
            waiting.is_due = false;
            self.operations -= waiting.len();
            send(group, waiting);
            self.operations += waiting.len();
        }
    }

    /// Whether all operations of the measurement have been sent.
    pub(super) fn is_exhausted(&self, now_ns: u64) -> bool {
        let is_over = |timetable: &Timetable| self.scope.end_ns <= timetable.due_ns();
        self.scope.end_ns <= now_ns && self.operations == 0 && self.timetable.as_ref().is_none_or(is_over)
    }

    /// Closes the account of the operations that are due and were never sent.
    pub(super) fn record_rest(mut self, now_ns: u64, sample: &mut Sample) {
        for (group, mut waiting) in std::mem::take(&mut self.groups).into_iter().enumerate() {
            self.record(group, Kind::Append, waiting.appends.make_contiguous(), Ending::Unfinished, now_ns, sample);
            self.record(group, Kind::Read, waiting.reads.make_contiguous(), Ending::Unfinished, now_ns, sample);
        }
        let scope = &self.scope;
        let Some(timetable) = &mut self.timetable else { return };
        timetable.advance_to(scope.start_ns);
        let end_ns = scope.end_ns.min(now_ns);
        while timetable.due_ns() < end_ns {
            let due_ns = timetable.due_ns();
            // These operations never got a group. They stand for the first one's, in case the thread itself was stalled.
            self.availability[0][Kind::Append as usize].record(
                scope,
                Ending::Unfinished,
                due_ns,
                now_ns,
                &mut sample.entries,
            );
            let operations = timetable.advance_to(end_ns.min(due_ns + 1 + (now_ns - due_ns) / AGE_RESOLUTION));
            // Rounded at random, so that single operations have the right share too.
            let reads = (operations as f64 * self.read_share + self.rng.f64()) as u64;
            for (ledger, count) in [(&mut sample.entries, operations - reads), (&mut sample.reads, reads)] {
                ledger.add_due(scope, due_ns, count);
                ledger.record(scope, Ending::Unfinished, due_ns, now_ns, count);
            }
        }
    }
}

#[cfg(test)]
mod tests;
