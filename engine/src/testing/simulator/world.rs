//! The simulated nodes, each with one real shard, and the events that drive them.
//!
//! Invariants: every choice comes from the seeded RNG. Only running processes have scheduled events. Once a state
//! machine's disk has crashed, its process has no further effect on its WAL, checkpoints or peers.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard};

use super::checker::Checker;
use super::network::Network;
use super::outcome::Check;
use super::watched;
use crate::api::limits::APPLY_QUEUE_BYTES_MAX;
use crate::api::outcome::NodeId;
use crate::config::Config;
use crate::simulation::disk::{Dice, OpId, Outcome, SimDisk};
use crate::simulation::{SimFiles, SimJob, SimMoves, SimPlace, SimShard, SimStoreOp};
use crate::testing::{Disk, lock};

/// Nanoseconds per millisecond.
pub(super) const MS: u64 = 1_000_000;
const TICK_NS: u64 = 20 * MS;
const LOG_NS_MAX: u64 = 4 * MS;
/// Long enough that a state machine often applies more entries before its frozen view is written.
const STORE_NS_MAX: u64 = 60 * MS;
const JOB_NS_MAX: u64 = 30 * MS;
/// One in this many restores is crashed deliberately, since restores are too short to be hit by chance.
const CRASHES_WHILE_RESTORING: u64 = 2;

pub(super) enum Event {
    Tick,
    Turn,
    Receive {
        from: NodeId,
        connection: u64,
        bytes: Vec<u8>,
    },
    /// The WAL's disk completes an operation.
    Log,
    /// The checkpoint store executes an operation.
    Store,
    Job(Box<SimJob>),
    Crash,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Crash {
    Kill,
    PowerCut,
}

struct Node {
    config: Config,
    log: SimDisk,
    checkpoints: SimFiles,
    disk: Disk,
    boot: u64,
    process: Option<Process>,
}

struct Process {
    shard: SimShard,
    store_ops: VecDeque<SimStoreOp>,
    is_turn_due: bool,
    /// The planned crash.
    crash: Option<Crash>,
}

pub(super) struct World {
    pub(super) now_ns: u64,
    pub(super) network: Network,
    /// Whether restores may be hit by crashes.
    pub(super) has_faults: bool,
    dice: Dice,
    checker: Arc<Mutex<Checker>>,
    nodes: Vec<Node>,
    segment_bytes: u64,
    has_apply_threads: bool,
    /// The scheduled events and their nodes, ordered by time and then by sequence number.
    agenda: BTreeMap<(u64, u64), (NodeId, Event)>,
    scheduled: u64,
}

impl World {
    /// Nodes that have never run.
    pub(super) fn new(checker: Arc<Mutex<Checker>>, configs: Vec<Config>, segment_bytes: u64, mut dice: Dice) -> Self {
        let node = |config| Node {
            config,
            log: SimDisk::new(segment_bytes),
            checkpoints: SimFiles::default(),
            disk: Disk::default(),
            boot: 0,
            process: None,
        };
        Self {
            now_ns: 1,
            network: Network::default(),
            has_faults: true,
            has_apply_threads: dice.below(2) == 0,
            dice,
            checker,
            nodes: configs.into_iter().map(node).collect(),
            segment_bytes,
            agenda: BTreeMap::new(),
            scheduled: 0,
        }
    }

    pub(super) fn checker(&self) -> MutexGuard<'_, Checker> {
        lock(&self.checker)
    }

    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.dice.roll() % end
    }

    pub(super) fn node_ids(&self) -> RangeInclusive<NodeId> {
        1..=self.nodes.len() as u64
    }

    pub(super) fn boot(&self, node: NodeId) -> u64 {
        self.nodes[node as usize - 1].boot
    }

    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.nodes[node as usize - 1].process.is_some()
    }

    fn process(&mut self, node: NodeId) -> Option<&mut Process> {
        self.nodes[node as usize - 1].process.as_mut()
    }

    pub(super) fn shard(&mut self, node: NodeId) -> Option<&mut SimShard> {
        let now_ns = self.now_ns;
        let shard = &mut self.process(node)?.shard;
        shard.set_now(now_ns);
        Some(shard)
    }

    /// Delivers an event to a node's shard, if the node is running, and schedules a turn.
    pub(super) fn with_shard(&mut self, node: NodeId, event: impl FnOnce(&mut SimShard)) {
        let Some(shard) = self.shard(node) else { return };
        event(shard);
        if self.process(node).is_some_and(|process| !std::mem::replace(&mut process.is_turn_due, true)) {
            self.schedule_within(MS / 10, node, Event::Turn);
        }
    }

    pub(super) fn schedule_at(&mut self, at_ns: u64, node: NodeId, event: Event) {
        self.scheduled += 1;
        self.agenda.insert((at_ns, self.scheduled), (node, event));
    }

    fn schedule_within(&mut self, delay_ns_max: u64, node: NodeId, event: Event) {
        let at_ns = self.now_ns + 1 + self.below(delay_ns_max);
        self.schedule_at(at_ns, node, event);
    }

    /// Advances simulated time, stopping early on a failure.
    pub(super) fn run_for(&mut self, duration_ns: u64) {
        let end_ns = self.now_ns + duration_ns;
        while !self.checker().has_failed()
            && let Some(next) = self.agenda.first_entry().filter(|next| next.key().0 <= end_ns)
        {
            let ((at_ns, _), (node, event)) = next.remove_entry();
            self.set_now(at_ns);
            self.on_event(node, event);
            if self.nodes[node as usize - 1].disk.has_crashed() {
                self.end(node);
            }
        }
        self.set_now(end_ns);
    }

    fn set_now(&mut self, now_ns: u64) {
        self.now_ns = now_ns;
        self.checker().now_ms = now_ns / MS;
    }

    fn on_event(&mut self, node: NodeId, event: Event) {
        match event {
            Event::Tick => {
                self.dial(node);
                self.with_shard(node, SimShard::tick);
                self.schedule_at(self.now_ns + TICK_NS, node, Event::Tick);
            }
            Event::Turn => self.turn(node),
            Event::Receive { from, connection, bytes } => self.receive(from, node, connection, &bytes),
            Event::Log => self.finish_log_op(node),
            Event::Store => self.finish_store_op(node),
            Event::Job(job) => self.with_shard(node, |shard| shard.run_job(*job)),
            Event::Crash => self.end(node),
        }
    }

    fn turn(&mut self, node: NodeId) {
        if let Err(reason) = self.shard(node).expect("it is up").turn() {
            return self.checker().fail(Check::Error, format!("node {node} stops: {reason}"));
        }
        let Node { log, disk, process, .. } = &mut self.nodes[node as usize - 1];
        if disk.has_crashed() {
            return;
        }
        let Process { shard, store_ops, is_turn_due, .. } = process.as_mut().expect("it is up");
        *is_turn_due = false;
        let mut events =
            Vec::from_iter(shard.take_jobs().into_iter().map(|job| (JOB_NS_MAX, Event::Job(Box::new(job)))));
        for op in shard.take_disk_ops() {
            log.start(op);
            events.push((LOG_NS_MAX, Event::Log));
        }
        for op in shard.take_store_ops() {
            store_ops.push_back(op);
            events.push((STORE_NS_MAX, Event::Store));
        }
        if shard.wants_turn() {
            self.with_shard(node, |_| {});
        }
        for (delay_ns_max, event) in events {
            self.schedule_within(delay_ns_max, node, event);
        }
        self.transmit(node);
    }

    fn finish_log_op(&mut self, node: NodeId) {
        let log = &mut self.nodes[node as usize - 1].log;
        let ready: Vec<OpId> = log.pending().iter().filter(|op| op.ready).map(|op| op.id).collect();
        if let Some(done) = log.finish(ready[self.dice.below(ready.len())], Outcome::Done) {
            self.with_shard(node, |shard| shard.on_disk(done).expect("the log's disk never fails"));
        }
    }

    fn finish_store_op(&mut self, node: NodeId) {
        let op =
            self.process(node).and_then(|process| process.store_ops.pop_front()).expect("each event has its operation");
        if op.is_restore() {
            self.checker().report.restores += 1;
            if self.has_faults && self.below(CRASHES_WHILE_RESTORING) == 0 {
                self.crash_within(STORE_NS_MAX, node, Crash::PowerCut);
            }
        }
        for done in self.process(node).expect("it is up").shard.run_store([op]) {
            self.with_shard(node, |shard| shard.on_store(done));
        }
    }

    /// Starts a node from its disks, unless it is running.
    pub(super) fn start(&mut self, id: NodeId) {
        if self.is_up(id) {
            return;
        }
        self.checker().record(id, "starts");
        let founders = self.node_ids().map(|node| (node, node.into())).collect();
        let node = &mut self.nodes[id as usize - 1];
        let place = SimPlace {
            shard: 0,
            replica: id.into(),
            founders: vec![(0, founders)],
            segment_bytes: self.segment_bytes,
            tight_memory: false,
            part_bytes: 0,
            seed: self.dice.roll(),
            pull_bytes: 256 << 10,
            moves: SimMoves::new(&node.config),
        };
        let machines = watched::factory(&self.checker, id, &node.disk);
        let (mut shard, _) =
            match SimShard::recover(&node.config, place, &mut node.log, &node.checkpoints, Some(&machines)) {
                Ok(recovered) => recovered,
                Err(reason) => return self.checker().fail(Check::Error, format!("node {id} does not start: {reason}")),
            };
        if self.has_apply_threads {
            shard.use_apply_threads(APPLY_QUEUE_BYTES_MAX);
        }
        node.boot += 1;
        node.process = Some(Process { shard, store_ops: VecDeque::new(), is_turn_due: false, crash: None });
        self.with_shard(id, |shard| shard.start(2));
        self.schedule_within(TICK_NS, id, Event::Tick);
    }

    /// Crashes a running node within the delay: in the middle of a call, if its state machine writes before then.
    pub(super) fn crash_within(&mut self, delay_ns_max: u64, node: NodeId, crash: Crash) {
        let Some(process) = self.process(node) else { return };
        process.crash = Some(crash);
        self.nodes[node as usize - 1].disk.plan_crash(Dice::new(self.dice.roll()));
        self.schedule_within(delay_ns_max, node, Event::Crash);
    }

    fn end(&mut self, id: NodeId) {
        let node = &mut self.nodes[id as usize - 1];
        let process = node.process.take().expect("it is up");
        let is_power_cut = process.crash == Some(Crash::PowerCut);
        // Capture the disk before the state machine is dropped, since dropping may write and sync.
        node.disk = node.disk.after_crash(is_power_cut.then_some(&mut self.dice));
        process.shard.crash([], is_power_cut, &mut self.dice);
        let mut checker = lock(&self.checker);
        if is_power_cut {
            node.log.crash(&mut self.dice);
            checker.report.power_cuts += 1;
            checker.record(id, "loses power");
        } else {
            node.log.kill(&mut self.dice);
            checker.report.kills += 1;
            checker.record(id, "is killed");
        }
        drop(checker);
        self.agenda.retain(|_, (node, ..)| *node != id);
        self.disconnect(id, |_| true);
    }
}
