//! The simulated nodes, and the schedule of their events.
//!
//! Invariants: every choice comes from the seed. Only running processes have scheduled events.

use std::collections::{BTreeMap, VecDeque};

use synod::config::Retention;
use synod::simulation::{
    Files, NoShard, SimFiles, SimJob, SimMoves, SimPass, SimPlace, SimShard, SimStoreDone, SimStoreOp, member,
};
use synod::{Config, GroupId};
use synod_wal::Expect;

use super::features::{Feature, Features};
use super::machine::{Row, Shared};
use super::network::Network;
use crate::disk::harm::{Harm, records};
use crate::disk::{Dice, OpKind, Outcome, SimDisk};
use crate::shards::MS;

/// A node and one of its shards.
pub(super) type At = (usize, usize);

/// Entries of more than twice this size are split.
pub(super) const PART_BYTES: usize = 500;
const SEGMENT_BYTES: u64 = 64 << 10;
const DIAL_NS: u64 = 100 * MS;

pub(super) enum Event {
    Turn,
    Wake,
    Dial,
    Receive {
        from: usize,
        connection: u64,
        bytes: Vec<u8>,
    },
    Disk,
    Store,
    /// A `restore` replaces its table. The completion follows later.
    Restored((GroupId, Vec<Row>), Box<SimStoreDone>),
    /// A state machine returns from a checkpoint's write or restore.
    Returned(Box<SimStoreDone>),
    Job(Box<SimJob>),
    Pass(Box<SimPass>),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum DiskFault {
    Full,
    Slow,
    Failing,
}

/// An event's time and sequence number.
type Key = (u64, u64);

struct Node {
    config: Config,
    moves: SimMoves,
    volumes: Vec<(SimDisk, SimFiles)>,
    /// How often the node has lost its WALs.
    losses: u128,
    has_rotted: bool,
    /// A replica has skipped entries by a checkpoint, so its log may have a hole.
    has_restored: bool,
    disk_fault: Option<DiskFault>,
    /// How far the node's clock is ahead.
    skew_ns: u64,
    boot: u64,
    /// Empty while the node is down.
    threads: Vec<Thread>,
}

struct Thread {
    shard: SimShard,
    store_ops: VecDeque<SimStoreOp>,
    is_turn_due: bool,
    has_written: bool,
    wake: Key,
    blocked_until_ns: u64,
}

pub(super) struct Cluster {
    pub(super) now_ns: u64,
    pub(super) round_trip_ns: u64,
    pub(super) network: Network,
    pub(super) shared: Shared,
    /// The node whose apply jobs, checkpoints and restores do not return.
    pub(super) hanging: Option<usize>,
    dice: Dice,
    nodes: Vec<Node>,
    agenda: BTreeMap<Key, (At, Event)>,
    scheduled: u64,
}

fn empty_volumes(shards: usize) -> Vec<(SimDisk, SimFiles)> {
    (0..shards).map(|_| (SimDisk::new(SEGMENT_BYTES), SimFiles::default())).collect()
}

fn first_replica((node, shard): At) -> u128 {
    (node as u128 + 1) | (shard as u128) << 16
}

impl Cluster {
    /// Nodes that have never run.
    pub(super) fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let mut features = Features::draw(&mut dice);
        let is_placed = features.allows(Feature::Placement) || features.allows(Feature::ReplicaMoves);
        let nodes = if is_placed { [3, 4, 4, 5][dice.below(4)] } else { 3 };
        let shards = 1 + usize::from(features.allows(Feature::Migration));
        let round_trips_ms = if features.uses(Feature::LongRoundTrips) { [20, 40, 80, 300] } else { [1, 1, 2, 5] };
        let round_trip_ms = round_trips_ms[dice.below(4)];
        let mut config = Config::new(7, 1, "", (1..=nodes).map(member).collect());
        (config.shards, config.cache_mib, config.checkpoint_entries) = (shards, 0, 4 + dice.below(20) as u64);
        if features.uses(Feature::Trimming) {
            config.retain_mib = 0;
        }
        // A batch must fit into a frame of these small segments.
        config.batch_entries_max = 20;
        config.compression = features.uses(Feature::Compression);
        config.quorum_reads = features.allows(Feature::ClockJumps);
        config.keep = Retention::UntilTrimmed;
        let node = |node| {
            let mut config = config.clone();
            config.node = node;
            Node {
                moves: SimMoves::new(&config),
                config,
                volumes: empty_volumes(shards),
                losses: 0,
                has_rotted: false,
                has_restored: false,
                disk_fault: None,
                skew_ns: 0,
                boot: 0,
                threads: Vec::new(),
            }
        };
        Self {
            now_ns: 1,
            round_trip_ns: round_trip_ms * MS,
            network: Network::default(),
            shared: Shared::new(nodes as usize, features, Dice::new(dice.roll())),
            hanging: None,
            dice,
            nodes: (1..=nodes).map(node).collect(),
            agenda: BTreeMap::new(),
            scheduled: 0,
        }
    }

    pub(super) fn below(&mut self, end: u64) -> u64 {
        self.dice.roll() % end
    }

    pub(super) fn any_node(&mut self) -> usize {
        self.dice.below(self.nodes.len())
    }

    pub(super) fn uses(&self, feature: Feature) -> bool {
        self.shared.lock().features.uses(feature)
    }

    pub(super) fn allows(&self, feature: Feature) -> bool {
        self.shared.lock().features.allows(feature)
    }

    /// The unit of a run's durations, which grows with the round trip.
    pub(super) fn failover_ns(&self) -> u64 {
        (self.nodes[0].config.leader_timeout_ms * MS).max(10 * self.round_trip_ns)
    }

    pub(super) fn has_restored(&self, node: usize) -> bool {
        self.nodes[node].has_restored
    }

    pub(super) fn has_rotted(&self, node: usize) -> bool {
        self.nodes[node].has_rotted
    }

    pub(super) fn clock_ns(&self, node: usize) -> u64 {
        self.now_ns + self.nodes[node].skew_ns
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_ns / MS
    }

    pub(super) fn events(&self) -> u64 {
        self.scheduled
    }

    pub(super) fn nodes(&self) -> usize {
        self.nodes.len()
    }

    pub(super) fn shards(&self) -> usize {
        self.nodes[0].config.shards
    }

    /// Changes whenever the node starts or ends.
    pub(super) fn boot(&self, node: usize) -> u64 {
        self.nodes[node].boot
    }

    pub(super) fn replica(&self, at: At) -> u128 {
        first_replica(at) | self.nodes[at.0].losses << 32
    }

    pub(super) fn has_lost_wal(&self, node: usize) -> bool {
        self.nodes[node].losses > 0
    }

    /// The shard that gets a node's requests for a group.
    pub(super) fn host_of(&self, node: usize, id: GroupId) -> At {
        (node, self.nodes[node].moves.shard(id))
    }

    pub(super) fn catalog_of(&self, node: usize, id: GroupId) -> At {
        (node, self.nodes[node].moves.directory_shard(id))
    }

    pub(super) fn checkpoint_files(&self, (node, shard): At) -> Vec<String> {
        self.nodes[node].volumes[shard].1.clone().list().expect("the power is on")
    }

    pub(super) fn shard(&self, (node, shard): At) -> Option<&SimShard> {
        Some(&self.nodes[node].threads.get(shard)?.shard)
    }

    /// Whether a shard is up and not blocked.
    pub(super) fn runs(&self, (node, shard): At) -> bool {
        self.nodes[node].threads.get(shard).is_some_and(|thread| thread.blocked_until_ns < self.now_ns)
    }

    /// When a state machine last stopped, or will stop, blocking one of the node's shards.
    pub(super) fn blocked_until_ns(&self, node: usize) -> u64 {
        self.nodes[node].threads.iter().map(|thread| thread.blocked_until_ns).max().unwrap_or(0)
    }

    fn thread(&mut self, (node, shard): At) -> &mut Thread {
        &mut self.nodes[node].threads[shard]
    }

    pub(super) fn running(&mut self, at: At) -> &mut SimShard {
        let now_ns = self.clock_ns(at.0);
        let shard = &mut self.thread(at).shard;
        shard.set_now(now_ns);
        shard
    }

    /// Delivers an event to a shard, if its node is up, and schedules a turn.
    pub(super) fn with_shard(&mut self, at: At, event: impl FnOnce(&mut SimShard)) {
        if self.shard(at).is_some() {
            event(self.running(at));
            if !std::mem::replace(&mut self.thread(at).is_turn_due, true) {
                self.schedule_within(MS / 10, at, Event::Turn);
            }
        }
    }

    pub(super) fn schedule(&mut self, at_ns: u64, at: At, event: Event) -> Key {
        self.scheduled += 1;
        self.agenda.insert((at_ns, self.scheduled), (at, event));
        (at_ns, self.scheduled)
    }

    fn schedule_within(&mut self, delay_ns_max: u64, at: At, event: Event) {
        let at_ns = self.now_ns + 1 + self.below(delay_ns_max);
        self.schedule(at_ns, at, event);
    }

    /// Schedules the end of a state machine's call, which `slow` delays once in `calls`.
    fn schedule_call(&mut self, (slow, calls): (Feature, usize), at: At, event: Event) {
        let is_slow = self.shared.lock().strikes(slow, calls);
        self.schedule_within(if is_slow { 6 * self.failover_ns() } else { 3 * MS }, at, event);
    }

    pub(super) fn run_for(&mut self, duration_ns: u64) {
        let end_ns = self.now_ns + duration_ns;
        while let Some(next) = self.agenda.first_entry().filter(|next| next.key().0 <= end_ns) {
            let ((at_ns, number), (at, event)) = next.remove_entry();
            self.now_ns = at_ns;
            let blocked_until_ns = self.thread(at).blocked_until_ns;
            if blocked_until_ns > at_ns {
                // The sequence number keeps each connection's bytes in order.
                self.agenda.insert((blocked_until_ns, number), (at, event));
                continue;
            }
            let _span = tracing::error_span!("at", ms = self.now_ms(), node = at.0 + 1, shard = at.1).entered();
            self.on_event(at, event);
            if self.shared.lock().hosts[at.0].is_dead {
                self.crash(at.0);
            }
        }
        self.now_ns = end_ns;
    }

    fn on_event(&mut self, at: At, event: Event) {
        match event {
            Event::Job(_) | Event::Restored(..) | Event::Returned(_) if self.hanging == Some(at.0) => {
                self.schedule_within(self.failover_ns(), at, event);
            }
            Event::Turn => self.turn(at),
            Event::Wake => {
                self.running(at).wake();
                self.turn(at);
            }
            Event::Dial => {
                self.dial(at);
                self.schedule(self.now_ns + DIAL_NS, at, Event::Dial);
            }
            Event::Receive { from, connection, bytes } => self.receive(at, from, connection, &bytes),
            Event::Disk => self.finish_disk_op(at),
            Event::Store => self.run_store_op(at),
            Event::Restored(table, done) => {
                self.shared.lock().hosts[at.0].finish_restore(table);
                self.schedule_call((Feature::SlowRestore, 4), at, Event::Returned(done));
            }
            Event::Returned(done) => self.with_shard(at, |shard| shard.on_store(*done)),
            Event::Job(job) => self.with_shard(at, |shard| shard.run_job(*job)),
            Event::Pass(pass) => self.with_shard(at, |shard| shard.on_pass(*pass)),
        }
    }

    fn finish_disk_op(&mut self, at: At) {
        let Node { volumes, disk_fault, .. } = &mut self.nodes[at.0];
        let (disk, _) = &mut volumes[at.1];
        let ready = Vec::from_iter(disk.pending().into_iter().filter(|op| op.ready));
        let op = ready[self.dice.below(ready.len())];
        let fails = *disk_fault == Some(DiskFault::Failing) && matches!(op.kind, OpKind::Write { generation: 1.., .. });
        let (is_full, mut stops) = (*disk_fault == Some(DiskFault::Full), false);
        if let Some(done) = disk.finish(op.id, if fails { Outcome::Eio } else { Outcome::Done }) {
            self.with_shard(at, |shard| stops = shard.on_disk(done).is_err());
        }
        // A node cannot start without room for a segment.
        assert!(
            stops == fails || is_full && !self.thread(at).has_written,
            "node {} stops: {stops}, after {op:?}",
            at.0 + 1
        );
        self.thread(at).has_written |= matches!(op.kind, OpKind::Write { generation: 1.., .. });
        self.shared.lock().hosts[at.0].is_dead |= stops;
    }

    /// Writes and restores have threads of their own, so later operations overtake them.
    fn run_store_op(&mut self, at: At) {
        let op = self.thread(at).store_ops.pop_front().expect("each event has its operation");
        self.nodes[at.0].has_restored |= op.is_restore();
        let is_write = op.is_write();
        for done in self.running(at).run_store([op]) {
            let restored = self.shared.lock().hosts[at.0].restored.take();
            match restored {
                Some(table) => self.schedule_call((Feature::SlowRestore, 2), at, Event::Restored(table, done.into())),
                None if is_write => self.schedule_call((Feature::SlowCheckpoint, 6), at, Event::Returned(done.into())),
                None => self.with_shard(at, |shard| shard.on_store(done)),
            }
        }
    }

    fn turn(&mut self, at: At) {
        let turned = self.running(at).turn();
        let mut database = self.shared.lock();
        database.bind(at.0, |id| self.shard(at)?.uid(id));
        let host = &mut database.hosts[at.0];
        if let Err(reason) = turned {
            assert!(host.has_failed || host.is_dead, "node {} stops: {reason}", at.0 + 1);
            host.is_dead = true;
        }
        if host.is_dead {
            return;
        }
        let is_blocked = std::mem::take(&mut host.is_blocked);
        drop(database);
        if is_blocked {
            self.thread(at).blocked_until_ns = self.now_ns + self.below(3 * self.failover_ns());
        }
        self.thread(at).is_turn_due = false;
        self.start_io(at);
        let wake_ns = self.running(at).next_wake_ns().saturating_sub(self.nodes[at.0].skew_ns).max(self.now_ns + 1000);
        let earlier = self.thread(at).wake;
        if earlier.0 != wake_ns {
            self.agenda.remove(&earlier);
            self.thread(at).wake = self.schedule(wake_ns, at, Event::Wake);
        }
    }

    fn start_io(&mut self, at: At) {
        for job in self.running(at).take_jobs() {
            self.schedule_call((Feature::SlowApply, 50), at, Event::Job(job.into()));
        }
        for op in self.running(at).take_disk_ops() {
            self.nodes[at.0].volumes[at.1].0.start(op);
            let is_slow = self.nodes[at.0].disk_fault == Some(DiskFault::Slow);
            self.schedule_within(if is_slow { 2 * self.failover_ns() } else { 2 * MS }, at, Event::Disk);
        }
        for op in self.running(at).take_store_ops() {
            self.thread(at).store_ops.push_back(op);
            self.schedule_within(10 * MS, at, Event::Store);
        }
        for (to, pass) in self.running(at).take_passes() {
            self.schedule(self.now_ns + MS / 20, (at.0, to), Event::Pass(pass.into()));
        }
        let closed = self.running(at).take_closed();
        if !closed.is_empty() {
            self.close(at, |_, connection| closed.contains(&connection));
        }
        self.transmit(at);
    }

    /// Starts a node, unless it is up. A state machine's fault may end the attempt.
    pub(super) fn start(&mut self, node: usize) {
        if !self.nodes[node].threads.is_empty() {
            return;
        }
        let _span = tracing::error_span!("start", ms = self.now_ms(), node = node + 1).entered();
        self.set_disk_fault(node, None);
        self.nodes[node].boot += 1;
        self.nodes[node].moves = self.nodes[node].moves.started(&self.nodes[node].config);
        self.shared.lock().hosts[node].moves = Some(self.nodes[node].moves.clone());
        for shard in 0..self.shards() {
            let shard = match self.recover((node, shard)) {
                Ok(Some(shard)) => shard,
                Ok(None) => return self.crash(node),
                Err(NoShard::Damaged(_)) if self.nodes[node].has_rotted => {
                    self.lose_wals(node);
                    return self.start(node);
                }
                Err(reason) => panic!("node {} does not start: {reason}", node + 1),
            };
            let thread = Thread {
                shard,
                store_ops: VecDeque::new(),
                is_turn_due: false,
                has_written: false,
                wake: (0, 0),
                blocked_until_ns: 0,
            };
            self.nodes[node].threads.push(thread);
        }
        for shard in 0..self.shards() {
            self.with_shard((node, shard), |shard| shard.start(2));
            self.schedule_within(DIAL_NS, (node, shard), Event::Dial);
        }
    }

    fn recover(&mut self, at: At) -> Result<Option<SimShard>, NoShard> {
        let founders =
            |shard| (shard, (0..self.nodes()).map(|node| (node as u64 + 1, first_replica((node, shard)))).collect());
        let place = SimPlace {
            shard: at.1,
            replica: self.replica(at),
            // A replaced data directory knows no initial members; a node that has only set its WALs aside does.
            founders: (0..self.shards()).filter(|_| !self.has_lost_wal(at.0) || at.0 % 2 == 1).map(founders).collect(),
            segment_bytes: SEGMENT_BYTES,
            tight_memory: false,
            part_bytes: PART_BYTES,
            seed: self.dice.roll(),
            pull_bytes: 512,
            moves: self.nodes[at.0].moves.clone(),
        };
        self.shared.lock().hosts[at.0].is_starting = true;
        let Node { config, volumes, .. } = &mut self.nodes[at.0];
        let (disk, files) = &mut volumes[at.1];
        let recovered = SimShard::recover(config, place, disk, files, Some(&self.shared.factory(at.0)));
        let mut database = self.shared.lock();
        let host = &mut database.hosts[at.0];
        host.is_starting = false;
        if host.has_failed || host.is_dead {
            return Ok(None);
        }
        let (mut shard, _) = recovered?;
        database.bind(at.0, |id| shard.uid(id));
        if database.features.uses(Feature::ApplyThreads) {
            shard.use_apply_threads(2000);
        }
        Ok(Some(shard))
    }

    pub(super) fn set_disk_fault(&mut self, node: usize, fault: Option<DiskFault>) {
        fault.inspect(|fault| tracing::info!(ms = self.now_ms(), node = node + 1, ?fault, "a disk fault"));
        self.nodes[node].disk_fault = fault;
        let is_full = fault == Some(DiskFault::Full);
        for (disk, files) in &mut self.nodes[node].volumes {
            disk.limit_bytes(if is_full { disk.bytes() } else { u64::MAX });
            files.set_full(is_full);
        }
    }

    pub(super) fn pause(&mut self, node: usize) {
        let until_ns = self.blocked_until_ns(node).max(self.now_ns + self.below(3 * self.failover_ns()));
        tracing::info!(ms = self.now_ms(), node = node + 1, until_ms = until_ns / MS, "a pause");
        self.nodes[node].threads.iter_mut().for_each(|thread| thread.blocked_until_ns = until_ns);
    }

    pub(super) fn jump_clock(&mut self, node: usize) {
        let by_ms = 3_600_000 >> self.below(14);
        tracing::info!(ms = self.now_ms(), node = node + 1, by_ms, "a clock jumps");
        self.nodes[node].skew_ns += by_ms * MS;
    }

    /// Kills a node's process, or cuts its power.
    pub(super) fn crash(&mut self, node: usize) {
        let is_power_cut = self.dice.below(2) == 0;
        tracing::info!(ms = self.now_ms(), node = node + 1, is_power_cut, "crash");
        let Node { threads, volumes, boot, .. } = &mut self.nodes[node];
        *boot += 1;
        for Thread { shard, store_ops, .. } in threads.drain(..) {
            shard.crash(store_ops, is_power_cut, &mut self.dice);
        }
        for (disk, _) in volumes {
            if is_power_cut { disk.crash(&mut self.dice) } else { disk.kill(&mut self.dice) }
        }
        if let Some(moves) = self.shared.lock().hosts[node].moves.take() {
            self.nodes[node].moves = moves;
        }
        self.shared.lock().crash(node);
        self.agenda.retain(|_, (at, _)| at.0 != node);
        (0..self.shards()).for_each(|shard| self.close((node, shard), |_, _| true));
    }

    /// Ends a node's process, and flips a bit of a checkpoint or a WAL record.
    pub(super) fn rot(&mut self, node: usize) {
        self.crash(node);
        let shard = self.dice.below(self.shards());
        let expect = Expect::new(shard as u32, self.replica((node, shard)), SEGMENT_BYTES);
        self.nodes[node].has_rotted = true;
        let (disk, files) = &mut self.nodes[node].volumes[shard];
        if self.dice.below(3) == 0 && files.rot(&mut self.dice) {
            return tracing::info!(node = node + 1, shard, "a checkpoint rots");
        }
        // Damage in the last frames looks like a torn write.
        let mut stored = records(disk, expect);
        let last = stored.last().map_or(0, |record| record.frame);
        stored.retain(|record| record.frame + 4 <= last);
        if !stored.is_empty() {
            let (record, harm) =
                (stored[self.dice.below(stored.len())], [Harm::HeaderBit, Harm::BodyBit][self.dice.below(2)]);
            tracing::info!(node = node + 1, shard, ?record, ?harm, "a record rots");
            harm.apply(disk, &record, &mut self.dice);
        }
    }

    pub(super) fn lose_wals(&mut self, node: usize) {
        self.crash(node);
        tracing::info!(node = node + 1, "the WALs are lost");
        self.nodes[node].volumes = empty_volumes(self.shards());
        self.nodes[node].losses += 1;
        self.nodes[node].has_rotted = false;
        (0..self.shards())
            .for_each(|shard| self.nodes[node].moves.renew((shard, self.shards()), self.replica((node, shard))));
    }
}
