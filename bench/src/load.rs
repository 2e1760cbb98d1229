//! In-process load generator: one producer per shard, which replaces completed entries in the same event loop turn.
//!
//! The hot path is refilling a group's window. Per entry, it only numbers a payload and proposes it; everything else is
//! done once per chunk of entries. Each shard's state is thread-local, and is accessed through `Handle::on_shard`.
//!
//! Invariants: a turn visits only groups that have work; a group's outcomes arrive in proposal order.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::{Duration, Instant};

use synod::{GroupId, Handle, LocalShard, Outcome, Producer, ProposeError, Rejection};

use crate::messages::{LoadPlan, Sample};
use crate::pace::{Chunk, Completion, Pace, Payloads, Stream};
use crate::verify::{Acknowledged, Stamp};

thread_local! {
    /// The loads of this shard, by their first groups.
    static LOADS: RefCell<BTreeMap<GroupId, Rc<RefCell<ShardLoad>>>> = const { RefCell::new(BTreeMap::new()) };
}

/// The interval for rechecking the groups that this node does not lead. It grows with their number, to bound the CPU
/// cost.
const RECHECK_NS: RangeInclusive<u64> = 10_000_000..=200_000_000;
const RECHECK_GROUP_NS: u64 = 50_000;
/// How long a stopping load generator waits for entries in flight.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum timer interval of a fixed-rate load.
const TIMER_INTERVAL_MIN_NS: u64 = 100_000;

/// A node's in-process load generator, usable from any thread.
pub struct InsideLoad {
    handle: Handle,
    first_group: GroupId,
    shards: u64,
}

impl InsideLoad {
    /// Starts proposing to all groups that this node leads, now or later.
    ///
    /// # Errors
    /// When the node is stopping, or the samples are unreadable.
    pub fn start(handle: &Handle, plan: &LoadPlan) -> std::io::Result<Self> {
        let pace = plan.pace();
        for shard in 0..plan.shards {
            let (plan, payloads) = (plan.clone(), plan.payloads()?);
            handle
                .on_shard(shard, move |local| {
                    let load = Rc::new(RefCell::new(ShardLoad::new(&plan, shard, pace, payloads)));
                    LOADS.with_borrow_mut(|loads| loads.insert(plan.first_group, Rc::clone(&load)));
                    local.attach(Box::new(ShardProducer(load)));
                })
                .map_err(std::io::Error::other)?;
        }
        Ok(Self { handle: handle.clone(), first_group: plan.first_group, shards: plan.shards })
    }

    fn on_all<T: Send + 'static>(&self, run: fn(&mut ShardLoad) -> T) -> impl Iterator<Item = T> {
        let first_group = self.first_group;
        let on_shard = move |_: &mut LocalShard<'_>| {
            let load = LOADS.with_borrow(|loads| Rc::clone(&loads[&first_group]));
            run(&mut load.borrow_mut())
        };
        (0..self.shards).filter_map(move |shard| self.handle.on_shard(shard, on_shard).ok())
    }

    /// The counts and latencies since the last call.
    #[must_use]
    pub fn sample(&self) -> Sample {
        let mut sum = Sample::default();
        self.on_all(|load| std::mem::take(&mut load.sample)).for_each(|sample| sum.merge(&sample));
        sum
    }

    /// Runs `during`, and returns the commits per second and the p99 latency in microseconds over that time.
    pub(crate) fn measure<T>(&self, during: impl FnOnce() -> T) -> ([f64; 2], T) {
        drop(self.sample());
        let (start, result) = (Instant::now(), during());
        let (seconds, Sample { commits, latencies, .. }) = (start.elapsed().as_secs_f64(), self.sample());
        ([commits as f64 / seconds, latencies.quantile_us(0.99).unwrap_or(f64::NAN)], result)
    }

    /// Stops proposing, waits for entries in flight, and returns all outcomes. Entries still in flight after 30 seconds
    /// count as unknown.
    #[must_use]
    pub fn stop(&self) -> Vec<(GroupId, Acknowledged)> {
        let start = Instant::now();
        self.on_all(|load| load.stopping = true).for_each(drop);
        while 0 < self.on_all(|load| load.outstanding()).sum::<u64>() && start.elapsed() < DRAIN_TIMEOUT {
            std::thread::sleep(Duration::from_millis(2));
        }
        self.on_all(ShardLoad::outcomes).flatten().collect()
    }
}

struct Group {
    stream: Stream,
    /// The chunks of entries in flight, in proposal order.
    in_flight: VecDeque<Chunk>,
    /// The next proposal's tag. `completed_tag` is that of the oldest proposal in flight.
    next_tag: u64,
    completed_tag: u64,
    /// Whether the group is in [`ShardLoad::due`], to be visited in the next turn.
    due: bool,
    /// Whether this node is not the group's leader.
    not_led: bool,
}

/// The load generator's state on one shard.
struct ShardLoad {
    pace: Pace,
    shards: u64,
    first_group: GroupId,
    groups: Vec<Group>,
    due: Vec<u32>,
    not_led_count: usize,
    recheck_ns: u64,
    /// Open loop: how many scheduled entries were due at the last check.
    seen: u64,
    payloads: Payloads,
    sample: Sample,
    stopping: bool,
}

struct ShardProducer(Rc<RefCell<ShardLoad>>);

impl Producer for ShardProducer {
    fn completed(&mut self, group: GroupId, tag: u64, count: u32, outcome: Outcome, now_ns: u64) {
        self.0.borrow_mut().completed(group, tag, count.into(), outcome, now_ns);
    }

    fn wake(&mut self, shard: &mut LocalShard<'_>) {
        self.0.borrow_mut().wake(shard);
    }
}

impl ShardLoad {
    fn new(plan: &LoadPlan, shard: u64, pace: Pace, payloads: Payloads) -> Self {
        let group = |group| Group {
            stream: Stream::new(group, plan.origin).counted_from(plan.first_group),
            in_flight: VecDeque::new(),
            next_tag: 1,
            completed_tag: 1,
            due: false,
            not_led: true,
        };
        let groups: Vec<Group> = plan.groups_of(shard).map(group).collect();
        Self {
            pace,
            shards: plan.shards,
            first_group: groups.first().map_or(0, |g| g.stream.group),
            due: Vec::with_capacity(groups.len()),
            not_led_count: groups.len(),
            groups,
            recheck_ns: 0,
            seen: 0,
            payloads,
            sample: Sample::default(),
            stopping: false,
        }
    }

    fn index_of(&self, group: GroupId) -> usize {
        ((group - self.first_group) / self.shards) as usize
    }

    fn set_due(&mut self, idx: usize) {
        let group = &mut self.groups[idx];
        if !group.due && !group.not_led {
            group.due = true;
            self.due.push(idx as u32);
        }
    }

    fn completed(&mut self, group: GroupId, tag: u64, count: u64, outcome: Outcome, now_ns: u64) {
        let idx = self.index_of(group);
        let group = &mut self.groups[idx];
        assert_eq!(tag, group.completed_tag, "outcomes come in the order of proposing");
        group.completed_tag += count;
        let completion = match outcome {
            Ok(_) => Completion::Committed,
            Err(ProposeError::Rejected(_) | ProposeError::Superseded) => Completion::Refused,
            Err(
                ProposeError::Unknown
                | ProposeError::Duplicate
                | ProposeError::OutOfSession
                | ProposeError::SessionExpired,
            ) => Completion::Unknown,
        };
        let mut rest = count;
        while 0 < rest {
            let chunk = group.in_flight.front_mut().expect("what is told was proposed");
            let part = chunk.split(rest, &self.pace);
            if chunk.count == 0 {
                group.in_flight.pop_front();
            }
            rest -= part.count;
            group.stream.complete(part, completion, &self.pace, now_ns, &mut self.sample);
        }
        if completion != Completion::Committed && !group.not_led {
            group.not_led = true;
            self.not_led_count += 1;
        }
        self.set_due(idx);
    }

    fn wake(&mut self, shard: &mut LocalShard<'_>) {
        let now_ns = shard.now_ns();
        if 0 < self.not_led_count && self.recheck_ns <= now_ns {
            let pause_ns = RECHECK_GROUP_NS * self.not_led_count as u64;
            self.recheck_ns = now_ns + pause_ns.clamp(*RECHECK_NS.start(), *RECHECK_NS.end());
            self.find_led_groups(shard, now_ns);
        }
        if let Pace::Open(schedule) = self.pace {
            let mut seen = self.seen;
            for stream in schedule.newly_due(&mut seen, now_ns) {
                let first = self.groups.first().and_then(|group| stream.checked_sub(group.stream.number()));
                if let Some(offset) = first.filter(|offset| offset % self.shards == 0) {
                    self.set_due((offset / self.shards) as usize);
                }
            }
            self.seen = seen;
            if self.not_led_count < self.groups.len() && !self.stopping {
                shard.wake_at(schedule.due_ns(seen).max(now_ns + TIMER_INTERVAL_MIN_NS));
            }
        }
        for idx in std::mem::take(&mut self.due) {
            self.groups[idx as usize].due = false;
            if !self.stopping {
                self.refill(idx as usize, shard, now_ns);
            }
        }
    }

    /// Finds the groups whose leader this node has become.
    fn find_led_groups(&mut self, shard: &LocalShard<'_>, now_ns: u64) {
        for idx in 0..self.groups.len() {
            let group = &mut self.groups[idx];
            if group.not_led && shard.epoch(group.stream.group).is_some() {
                group.not_led = false;
                self.not_led_count -= 1;
                // Entries that were due earlier were the previous leader's to propose.
                group.stream.skip(&self.pace, now_ns);
                self.set_due(idx);
            }
        }
    }

    /// Proposes a group's due entries.
    fn refill(&mut self, idx: usize, shard: &mut LocalShard<'_>, now_ns: u64) {
        let group = &mut self.groups[idx];
        let Stamp { producer, sequence } = group.stream.next();
        let room = group.stream.room(&self.pace, now_ns);
        let mut accepted = 0;
        let mut refused = None;
        while accepted < room {
            let entry = self.payloads.entry(Stamp { producer, sequence: sequence + accepted });
            if let Err(rejection) = shard.propose(group.stream.group, group.next_tag + accepted, entry) {
                refused = Some(rejection);
                break;
            }
            accepted += 1;
        }
        if 0 < accepted {
            group.next_tag += accepted;
            let chunk = group.stream.take(accepted, &self.pace, now_ns);
            if !group.in_flight.back_mut().is_some_and(|last| last.join(&chunk)) {
                group.in_flight.push_back(chunk);
            }
        }
        match refused {
            None => {}
            Some(Rejection::Overloaded { .. }) => self.set_due(idx),
            Some(_) => {
                group.not_led = true;
                self.not_led_count += 1;
            }
        }
    }

    fn outstanding(&mut self) -> u64 {
        self.groups.iter().map(|group| group.stream.outstanding()).sum()
    }

    fn outcomes(&mut self) -> Vec<(GroupId, Acknowledged)> {
        let finish = |group: &mut Group| {
            for chunk in group.in_flight.drain(..) {
                group.stream.complete(chunk, Completion::Unknown, &self.pace, 0, &mut self.sample);
            }
            (group.stream.group, group.stream.outcomes().clone())
        };
        self.groups.iter_mut().map(finish).collect()
    }
}
