//! The load of one shard. It reaches its shard only through [`Leader`], so that tests can control the clock.
//!
//! The hot path is refilling a group's window. Per entry, it only numbers a payload and proposes it.
//!
//! Invariants: a turn visits only groups that have work; a group's outcomes arrive in proposal order; a group's entries in
//! flight have consecutive stamps and tags.

use std::io;
use std::ops::RangeInclusive;

use synod::GroupId;
use synod::error::Rejection;
use synod::shard_local::LocalShard;

use super::handover::{Handover, Locked, Remainder};
use crate::account::{Availability, Ending, Ledger, Scope};
use crate::conditions::Load;
use crate::messages::LoadPlan;
use crate::pace::{Chunk, GroupSchedule, Schedule, Window};
use crate::stream::{Completion, Payloads, Stream};
use crate::trace::{CallTimes, EntryId, Sampled};
use crate::verify::{Acknowledged, Stamp};

/// The interval for rechecking the groups that this node does not propose to. It grows with their number, to bound the CPU
/// cost.
const RECHECK_NS: RangeInclusive<u64> = 10_000_000..=200_000_000;
const RECHECK_GROUP_NS: u64 = 50_000;
/// The minimum timer interval of a fixed-rate load.
const TIMER_INTERVAL_MIN_NS: u64 = 100_000;

/// The methods of a [`LocalShard`] that the load calls.
pub(super) trait Leader {
    fn leads(&self, group: GroupId) -> bool;
    fn propose(&mut self, group: GroupId, tag: u64, entry: &[u8]) -> Result<(), Rejection>;
    fn wake_at(&mut self, at_ns: u64);
}

impl Leader for LocalShard<'_> {
    fn leads(&self, group: GroupId) -> bool {
        self.epoch(group).is_some()
    }

    #[inline]
    fn propose(&mut self, group: GroupId, tag: u64, entry: &[u8]) -> Result<(), Rejection> {
        LocalShard::propose(self, group, tag, entry)
    }

    fn wake_at(&mut self, at_ns: u64) {
        LocalShard::wake_at(self, at_ns);
    }
}

/// A group's entries that are due and have not ended. The oldest are in flight, and the others are the backlog.
enum Entries {
    Closed(Window),
    Open { schedule: GroupSchedule, oldest: u64 },
}

/// This replica's part in a group's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It has the group's entries, and proposes them.
    Proposing,
    /// It has the entries, and waits for those in flight. Then it continues if it leads, and hands them over otherwise.
    Paused,
    /// Another replica has the entries.
    Standby,
}

struct Group {
    stream: Stream,
    entries: Entries,
    availability: Availability,
    role: Role,
    /// The stamp and the tag of the oldest entry in flight.
    oldest_stamp: Stamp,
    oldest_tag: u64,
    /// Whether the group is in [`ShardLoad::due`], to be visited in the next turn.
    is_due: bool,
}

impl Group {
    fn backlog(&self, now_ns: u64) -> u64 {
        match &self.entries {
            Entries::Closed(window) => window.count() - self.stream.in_flight(),
            // The clock of the entries' previous owner may have been a little ahead.
            Entries::Open { schedule, oldest } => {
                schedule.due_count(now_ns).saturating_sub(oldest + self.stream.in_flight())
            }
        }
    }

    /// The due time of the entry at this distance from the oldest of the backlog.
    fn backlog_due_ns(&self, offset: u64) -> u64 {
        let older = self.stream.in_flight() + offset;
        match &self.entries {
            Entries::Closed(window) => window.due_ns_from_back(window.count() - 1 - older),
            Entries::Open { schedule, oldest } => schedule.due_ns(oldest + older),
        }
    }

    /// Records how the oldest entry ends, if one is due.
    fn watch_oldest(&mut self, scope: &Scope, ending: Ending, now_ns: u64, ledger: &mut Ledger) {
        let due_ns = match &self.entries {
            Entries::Closed(window) => window.oldest_due_ns(),
            Entries::Open { schedule, oldest } => schedule.try_due_ns(*oldest),
        };
        if let Some(due_ns) = due_ns {
            self.availability.record(scope, ending, due_ns, now_ns, ledger);
        }
    }

    fn hand_over(&mut self, idx: usize, file: &Locked<'_>, scope: &Scope) {
        let remainder = match &self.entries {
            Entries::Closed(window) => {
                let due_ns = window.oldest_due_ns().unwrap_or(scope.load_ns);
                Remainder { oldest: due_ns.saturating_sub(scope.load_ns), count: window.count() }
            }
            Entries::Open { oldest, .. } => Remainder { oldest: *oldest, count: 0 },
        };
        if file.put(idx, remainder).is_ok() {
            self.role = Role::Standby;
        }
    }

    fn take_over(&mut self, idx: usize, file: &Locked<'_>, scope: &Scope) {
        let Some(remainder) = file.take(idx) else { return };
        match &mut self.entries {
            Entries::Closed(window) => {
                *window = Window::default();
                window.push(Chunk { due_ns: scope.load_ns + remainder.oldest, count: remainder.count });
            }
            Entries::Open { oldest, .. } => *oldest = remainder.oldest,
        }
        self.role = Role::Paused;
    }
}

/// The load generator's state on one shard.
pub(super) struct ShardLoad {
    scope: Scope,
    schedule: Option<Schedule>,
    shards: u64,
    /// The first group of the load, and the first on this shard.
    first_of_load: GroupId,
    first_of_shard: GroupId,
    groups: Vec<Group>,
    due: Vec<usize>,
    /// The number of groups whose role is not [`Role::Proposing`].
    not_proposing: usize,
    recheck_ns: u64,
    handover: Option<Handover>,
    /// Open loop: how many scheduled entries were due at the last check.
    seen: u64,
    payloads: Payloads,
    ledger: Ledger,
    call_times: Sampled<CallTimes>,
    is_closed: bool,
}

impl ShardLoad {
    /// A closed loop's first entries are due at `now_ns`.
    pub(super) fn new(plan: &LoadPlan, shard: u64, payloads: Payloads, scope: Scope, now_ns: u64) -> io::Result<Self> {
        let schedule = Schedule::new(plan.load, scope, plan.group_count());
        let mut ledger = Ledger::default();
        let mut groups = Vec::new();
        for group in plan.groups_of(shard) {
            let mut entries = match schedule {
                Some(all) => Entries::Open { schedule: all.of_group(group - plan.first_group), oldest: 0 },
                None => Entries::Closed(Window::default()),
            };
            let role = if plan.is_own(group) { Role::Paused } else { Role::Standby };
            match (&mut entries, plan.load) {
                _ if role == Role::Standby => {}
                (Entries::Closed(window), Load::Closed { window: count }) => {
                    window.add(count.into(), &scope, now_ns.min(scope.start_ns), &mut ledger);
                }
                (Entries::Open { schedule, .. }, _) => schedule.add_due(&mut ledger),
                (Entries::Closed(_), Load::Open { .. }) => unreachable!("an open loop has a schedule"),
            }
            let stream = Stream::new(group, plan.origin);
            let availability = Availability::new(group);
            groups.push(Group {
                oldest_stamp: stream.next(),
                stream,
                entries,
                availability,
                role,
                oldest_tag: 1,
                is_due: false,
            });
        }
        let file = plan.shared_dir.as_ref().map(|dir| dir.join(format!("handover-{}-{shard}", plan.first_group)));
        Ok(Self {
            scope,
            schedule,
            shards: plan.shards,
            first_of_load: plan.first_group,
            first_of_shard: groups.first().map_or(0, |group| group.stream.group),
            due: Vec::with_capacity(groups.len()),
            not_proposing: groups.len(),
            groups,
            recheck_ns: 0,
            handover: file.as_deref().map(Handover::open).transpose()?,
            seen: 0,
            payloads,
            ledger,
            call_times: Sampled::preallocated(),
            is_closed: false,
        })
    }

    /// A group's index in `groups`, if the group is on this shard.
    fn index_of(&self, group: GroupId) -> Option<usize> {
        let distance = group.checked_sub(self.first_of_shard)?;
        let idx = (distance / self.shards) as usize;
        (distance.is_multiple_of(self.shards) && idx < self.groups.len()).then_some(idx)
    }

    fn set_due(&mut self, idx: usize) {
        let group = &mut self.groups[idx];
        if !group.is_due && group.role == Role::Proposing {
            group.is_due = true;
            self.due.push(idx);
        }
    }

    fn pause(&mut self, idx: usize) {
        let group = &mut self.groups[idx];
        if group.role == Role::Proposing {
            group.role = Role::Paused;
            self.not_proposing += 1;
        }
    }

    pub(super) fn completed(&mut self, group: GroupId, tag: u64, count: u64, completion: Completion, now_ns: u64) {
        let idx = self.index_of(group).expect("the entries were proposed on this shard");
        let group = &mut self.groups[idx];
        assert_eq!(tag, group.oldest_tag, "outcomes come in the order of proposing");
        group.stream.complete(group.oldest_stamp, count, completion);
        group.oldest_tag += count;
        group.oldest_stamp.sequence += count;
        group.watch_oldest(&self.scope, completion.ending(), now_ns, &mut self.ledger);
        match &mut group.entries {
            Entries::Closed(window) => {
                window.replace(count, completion.ending(), &self.scope, now_ns, &mut self.ledger)
            }
            Entries::Open { schedule, oldest } => {
                schedule.record(*oldest..*oldest + count, completion.ending(), now_ns, &mut self.ledger);
                *oldest += count;
            }
        }
        if completion == Completion::Committed {
            self.set_due(idx);
        } else {
            self.pause(idx);
        }
    }

    pub(super) fn wake(&mut self, shard: &mut impl Leader, now_ns: u64) {
        if self.is_closed {
            return;
        }
        if 0 < self.not_proposing && self.recheck_ns <= now_ns {
            let pause_ns = RECHECK_GROUP_NS * self.not_proposing as u64;
            self.recheck_ns = now_ns + pause_ns.clamp(*RECHECK_NS.start(), *RECHECK_NS.end());
            self.hand_over_groups(shard);
            self.resume_groups(shard);
        }
        if let Some(schedule) = self.schedule {
            self.follow(&schedule, shard, now_ns);
        }
        for idx in std::mem::take(&mut self.due) {
            self.groups[idx].is_due = false;
            if self.groups[idx].role == Role::Proposing {
                self.propose_backlog(idx, shard, now_ns);
            }
        }
    }

    /// Marks the groups in which entries have become due, and sets the timer for the next entry.
    fn follow(&mut self, schedule: &Schedule, shard: &mut impl Leader, now_ns: u64) {
        let due = schedule.count_before(now_ns + 1);
        for offset in schedule.groups_of(self.seen..due) {
            if let Some(idx) = self.index_of(self.first_of_load + offset) {
                self.set_due(idx);
            }
        }
        self.seen = due;
        if self.not_proposing < self.groups.len()
            && let Some(due_ns) = schedule.due_ns(due)
        {
            shard.wake_at(due_ns.max(now_ns + TIMER_INTERVAL_MIN_NS));
        }
    }

    /// Leaves the entries of the groups that this node has lost, and takes those of the groups that it has won.
    fn hand_over_groups(&mut self, shard: &impl Leader) {
        let is_lost = |group: &Group| {
            group.role == Role::Paused && group.stream.in_flight() == 0 && !shard.leads(group.stream.group)
        };
        let is_won = |group: &Group| group.role == Role::Standby && shard.leads(group.stream.group);
        if !self.groups.iter().any(|group| is_lost(group) || is_won(group)) {
            return;
        }
        let Some(Ok(file)) = self.handover.as_ref().map(Handover::try_lock) else { return };
        for (idx, group) in self.groups.iter_mut().enumerate() {
            if is_lost(group) {
                group.hand_over(idx, &file, &self.scope);
            } else if is_won(group) {
                group.take_over(idx, &file, &self.scope);
            }
        }
    }

    fn resume_groups(&mut self, shard: &impl Leader) {
        for idx in 0..self.groups.len() {
            let group = &mut self.groups[idx];
            if group.role == Role::Paused && group.stream.in_flight() == 0 && shard.leads(group.stream.group) {
                group.role = Role::Proposing;
                // A failure has retired the previous producer id.
                group.oldest_stamp = group.stream.next();
                self.not_proposing -= 1;
                self.set_due(idx);
            }
        }
    }

    fn propose_backlog(&mut self, idx: usize, shard: &mut impl Leader, now_ns: u64) {
        let group = &mut self.groups[idx];
        let Stamp { producer, sequence } = group.stream.next();
        let tag = group.oldest_tag + group.stream.in_flight();
        let backlog = group.backlog(now_ns);
        let mut accepted = 0;
        let mut rejection = None;
        while accepted < backlog {
            let entry = self.payloads.entry(Stamp { producer, sequence: sequence + accepted });
            rejection = shard.propose(group.stream.group, tag + accepted, entry).err();
            if rejection.is_some() {
                break;
            }
            accepted += 1;
        }
        // An entry has no index yet. Its tag serves as well, because a producer's times are not joined with others.
        let first = EntryId { group: group.stream.group, index: tag };
        let due_ns = |offset| group.backlog_due_ns(offset);
        let times = |due_ns| CallTimes::of_producer(due_ns, now_ns);
        self.call_times.add_measured(&self.scope, first, accepted, now_ns, due_ns, times);
        group.stream.issue(accepted);
        // The entries that the shard did not take stay in the backlog, with their due times.
        match rejection {
            None => {}
            Some(Rejection::Overloaded { .. }) => self.set_due(idx),
            Some(_) => self.pause(idx),
        }
    }

    /// The records since the last call.
    pub(super) fn sample(&mut self) -> Ledger {
        std::mem::take(&mut self.ledger)
    }

    /// Like [`Self::sample`], and with all entries that have not ended as unfinished.
    pub(super) fn sample_with_rest(&mut self, now_ns: u64) -> Ledger {
        let mut ledger = self.sample();
        for group in self.groups.iter().filter(|group| group.role != Role::Standby) {
            match &group.entries {
                Entries::Closed(window) => window.record_rest(&self.scope, now_ns, &mut ledger),
                Entries::Open { schedule, oldest } => schedule.record_rest(*oldest, now_ns, &mut ledger),
            }
        }
        ledger
    }

    /// Stops proposing, and returns the last records.
    pub(super) fn close(&mut self, now_ns: u64) -> Ledger {
        self.is_closed = true;
        // Entries that no leader has taken are counted by the first replica that closes its account after they were left.
        if let Some(Ok(file)) = self.handover.as_ref().map(Handover::lock) {
            for (idx, group) in self.groups.iter_mut().enumerate() {
                if group.role == Role::Standby {
                    group.take_over(idx, &file, &self.scope);
                }
            }
        }
        for group in self.groups.iter_mut().filter(|group| group.role != Role::Standby) {
            group.watch_oldest(&self.scope, Ending::Unfinished, now_ns, &mut self.ledger);
        }
        self.sample_with_rest(now_ns)
    }

    pub(super) const fn call_times(&self) -> &Sampled<CallTimes> {
        &self.call_times
    }

    pub(super) fn in_flight(&self) -> u64 {
        self.groups.iter().map(|group| group.stream.in_flight()).sum()
    }

    /// The outcomes of all proposals. Those of the entries in flight are unknown.
    pub(super) fn outcomes(&self) -> Vec<(GroupId, Acknowledged)> {
        let mut all = Vec::new();
        for Group { stream, oldest_stamp, .. } in &self.groups {
            let mut outcomes = stream.outcomes().clone();
            if 0 < stream.in_flight() {
                outcomes.unknown(oldest_stamp.producer, oldest_stamp.sequence, stream.in_flight());
            }
            all.push((stream.group, outcomes));
        }
        all
    }
}
