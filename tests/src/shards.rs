//! The driver for scripted scenarios: shards on simulated disks, whose messages, clocks, disks and restarts the test
//! controls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use crate::disk::{CrashChoice, Dice, OpId, OpKind, Pending, SimDisk};
use crate::sim::machine::{Kind, Machine, MachineState};
use synod::admin::{GroupOutcome, MembershipChange, MembershipOutcome};
use synod::client::protocol::GroupInfoV1;
use synod::config::Member;
use synod::error::TransferError;
use synod::machine::MachineFactory;
use synod::propose::{Epoch, Outcome};
use synod::simulation::{Introductions, NoShard, SimFiles, SimJob, SimMoves, SimPass, SimPeer, SimPlace, SimShard};
use synod::{Config, Consistency, Entries, GroupId, ReadError, ReadPoint};
use synod_transport::frame::{Decoder, Frame};
use synod_wal::ops::{DiskDone, DiskOp, RecordPlace};
use synod_wal::record::{RecordHeader, Records};

mod datagrams;
mod distance;
mod reshard;
mod tls;

pub use datagrams::InFlightDatagram;
pub use distance::Distance;
pub use synod::simulation::member;

/// A millisecond, in nanoseconds.
pub const MS: u64 = 1_000_000;

/// The wire frame kind that carries records.
const RECORDS: u8 = 3;
/// The kind of the wire frames between submitters and leaders, which also carry pages of request ids.
const FORWARDING: u8 = 52;
/// The kinds of record in which a peer sends a chosen value.
const COPIES: [u8; 2] = [3, 9];

/// Holds a response once it has arrived.
pub type Told<T> = Arc<Mutex<Option<T>>>;

/// An empty response cell, and the callback that fills it.
pub fn answer<T: Send + 'static>() -> (Told<T>, impl FnOnce(T) + Send + 'static) {
    let told = Told::default();
    let tell = Arc::clone(&told);
    (told, move |answer| *tell.lock().unwrap() = Some(answer))
}

/// The parameters of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    /// The number of initial members.
    pub nodes: usize,
    /// The seed of the randomised timeouts.
    pub seed: u64,
    /// The WAL segment size.
    pub segment_bytes: u64,
    /// The groups' state machines, if they have any.
    pub machines: Option<Kind>,
    /// The part size of large entries; 0: the production size.
    pub part_bytes: usize,
    /// The chunk size of a checkpoint transfer.
    pub pull_bytes: u32,
    /// Whether the shards behave as if they had thousands of groups: see [`SimShard::crowd`].
    pub crowded: bool,
    /// Whether the state machines run on apply threads.
    pub apply_threads: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            nodes: 3,
            seed: 77,
            segment_bytes: 1 << 20,
            machines: None,
            part_bytes: 0,
            pull_bytes: 1 << 20,
            crowded: false,
            apply_threads: false,
        }
    }
}

/// One shard of a node. That is the whole node, except in a cluster made by [`Shards::sharded`].
pub struct Node {
    /// The shard's number within its node.
    index: usize,
    /// Which of its node's shards hosts each group.
    pub moves: SimMoves,
    /// Migration messages from its node's other shards. Each turn takes one.
    pub inbox: VecDeque<SimPass>,
    /// The messages in `inbox` are held back.
    pub holds_inbox: bool,
    /// The shard, while its process runs.
    pub shard: Option<SimShard>,
    /// The WAL's disk.
    pub disk: SimDisk,
    /// The disk accepts operations, but completes none.
    pub stalled: bool,
    /// Its checkpoint operations do not start.
    pub holds_store: bool,
    /// How long each operation of the disk takes, in milliseconds.
    pub sync_ms: u64,
    /// The disk's bandwidth for writes, which it serves one after the other; 0: no limit.
    pub bytes_per_ms: u64,
    /// When the disk has transferred the writes that it has accepted.
    disk_free_ns: u64,
    /// The extra time to preallocate a segment.
    pub prepare_ms: u64,
    /// The groups whose state machines block their apply threads.
    pub blocked: Vec<GroupId>,
    jobs: Vec<SimJob>,
    /// The completion times of the disk operations in flight.
    disk_due_ns: BTreeMap<OpId, u64>,
    pub(crate) files: SimFiles,
    /// The config for the next start.
    pub config: Config,
    /// The node registrations that it has persisted.
    pub known: Introductions,
    boot: u64,
    /// Its clock's offset from simulated time.
    pub ahead_ns: u64,
    /// How much faster than simulated time its clock runs.
    pub drift_ppm: u64,
    /// The replica id of its WAL; initially the node id.
    pub replica: u128,
    /// The id of the WAL, if resharding has made it.
    copied_log: Option<u128>,
    /// Its process is paused.
    pub paused: bool,
    /// The fatal error that it exited with.
    pub ended: Option<String>,
    /// Allows any fatal error. By default only a WAL that has lost votes may stop the node.
    pub may_end: bool,
    /// The uid of a group whose incoming records are dropped.
    pub misses: Option<u128>,
    /// It receives no forwarding messages.
    pub misses_forwarding: bool,
    /// It receives no values for its repairs.
    pub misses_copies: bool,
    /// Bytes written to the WAL.
    pub written: u64,
    /// Writes to the WAL.
    pub writes: usize,
    /// Reads from the WAL. Adjacent records count as one.
    pub reads: usize,
    /// Bytes that it has sent.
    pub sent: u64,
    held: BTreeMap<GroupId, Arc<Mutex<MachineState>>>,
}

/// A shard's replica id until its data directory is replaced. Shards added by resharding share the ids of the initial ones.
fn first_replica(config: &Config, node: u64, shard: usize) -> u128 {
    let shard = shard % config.first_shards.unwrap_or(config.shards);
    synod_core::ReplicaId(u128::from(node) | (shard as u128) << 32).of_kind(config.witnesses.contains(&node)).0
}

impl Node {
    /// A node that has never run, with these members in its configuration.
    fn new(setup: &Setup, node: u64, members: Vec<Member>) -> Self {
        let mut config = Config::new(7, node, "", members);
        (config.cache_mib, config.preferred_leader) = (1, Some(1));
        // Most schedules need logs that shrink by themselves, and many are about leases.
        config.keep = synod::config::Retention::Window;
        config.quorum_reads = false;
        Self {
            index: 0,
            moves: SimMoves::new(&config),
            inbox: VecDeque::new(),
            holds_inbox: false,
            shard: None,
            disk: SimDisk::new(setup.segment_bytes),
            stalled: false,
            holds_store: false,
            sync_ms: 0,
            bytes_per_ms: 0,
            disk_free_ns: 0,
            prepare_ms: 0,
            blocked: Vec::new(),
            jobs: Vec::new(),
            disk_due_ns: BTreeMap::new(),
            files: SimFiles::default(),
            config,
            known: Introductions::default(),
            boot: 0,
            ahead_ns: 0,
            drift_ppm: 0,
            replica: u128::from(node),
            copied_log: None,
            paused: false,
            ended: None,
            may_end: false,
            misses: None,
            misses_forwarding: false,
            misses_copies: false,
            written: 0,
            writes: 0,
            reads: 0,
            sent: 0,
            held: BTreeMap::new(),
        }
    }

    fn place(&self, at: usize, setup: Setup) -> SimPlace {
        let (config, founders) = (&self.config, 1..=setup.nodes as u64);
        let first = self.copied_log.unwrap_or(first_replica(config, config.node, self.index));
        let founds = self.replica == first && founders.contains(&config.node);
        let founders_of = |shard| (shard, founders.clone().map(|of| (of, first_replica(config, of, shard))).collect());
        SimPlace {
            shard: self.index,
            replica: self.replica,
            founders: (0..config.first_shards.unwrap_or(config.shards)).filter(|_| founds).map(founders_of).collect(),
            moves: self.moves.clone(),
            segment_bytes: setup.segment_bytes,
            tight_memory: false,
            part_bytes: setup.part_bytes,
            pull_bytes: setup.pull_bytes,
            seed: setup.seed + at as u64 + 10 * self.boot,
        }
    }

    /// Whether it runs.
    pub fn is_up(&self) -> bool {
        self.shard.is_some()
    }

    /// Whether the node's current shard count includes this shard. Other shards must not be started.
    pub fn exists(&self) -> bool {
        self.index < self.config.shards
    }

    /// Its peer address: node id, shard, and the node's shard count.
    fn address(&self) -> (u64, usize, usize) {
        (self.config.node, self.index, self.config.shards)
    }

    /// Whether it accepts connections from a node.
    fn knows(&self, node: u64) -> bool {
        self.known.members(&self.config).iter().any(|member| member.node == node)
    }
}

/// The shards of a cluster, and the messages between them.
pub struct Shards {
    setup: Setup,
    pub(crate) now_ns: u64,
    /// Overrides the state machines of the setup.
    pub machines: Option<MachineFactory>,
    /// The nodes; node 1 is the first.
    pub nodes: Vec<Node>,
    /// Directions in which messages are held back.
    pub held: Vec<(usize, usize)>,
    /// Nodes that are not notified when connections open or close.
    pub deaf: Vec<usize>,
    /// Nodes that get no ticks.
    pub still: Vec<usize>,
    wires: BTreeMap<(usize, usize), (Vec<u8>, Decoder)>,
    encryption: tls::Encryption,
    /// Without it, messages take no time.
    pub distance: Option<Distance>,
    /// The first this many nodes use UDP heartbeats.
    lanes: usize,
    /// Datagrams in flight.
    pub datagrams: Vec<InFlightDatagram>,
    /// Directions in which datagrams are held back.
    pub late: Vec<(usize, usize)>,
    /// Directions in which datagrams are lost.
    pub drowned: Vec<(usize, usize)>,
}

impl Shards {
    /// Stopped nodes with one group, whose preferred leader is node 1.
    pub fn new(setup: Setup) -> Self {
        let members: Vec<Member> = (1..=setup.nodes as u64).map(member).collect();
        let nodes = (1..=setup.nodes as u64).map(|node| Node::new(&setup, node, members.clone())).collect();
        Self {
            setup,
            now_ns: 1,
            machines: None,
            nodes,
            held: Vec::new(),
            deaf: Vec::new(),
            still: Vec::new(),
            wires: BTreeMap::new(),
            encryption: tls::Encryption::default(),
            distance: None,
            lanes: 0,
            datagrams: Vec::new(),
            late: Vec::new(),
            drowned: Vec::new(),
        }
    }

    /// Like [`Shards::new`], with `counts[n]` shards on node n + 1, in a cluster that began with `first` on each. Every shard
    /// is an element of `nodes`, so a test must crash a node's shards together and start them in order.
    pub fn sharded(setup: Setup, first: usize, counts: &[usize]) -> Self {
        let mut world = Self::new(Setup { nodes: counts.len(), ..setup });
        for (Node { config, .. }, &count) in std::mem::take(&mut world.nodes).into_iter().zip(counts) {
            for index in 0..count {
                let mut node = Node { index, ..Node::new(&setup, config.node, config.members.clone()) };
                (node.config.shards, node.config.first_shards) = (count, Some(first));
                node.replica = first_replica(&node.config, config.node, index);
                world.nodes.push(node);
            }
        }
        world
    }

    /// Changes the nodes' configs. Call before starting them.
    pub fn configured(mut self, configure: impl Fn(&mut Config)) -> Self {
        for node in &mut self.nodes {
            configure(&mut node.config);
            node.replica = first_replica(&node.config, node.config.node, node.index);
        }
        self
    }

    /// A started single-node cluster, in which every durable vote is chosen.
    pub fn lone(seed: u64, configure: impl Fn(&mut Config)) -> Self {
        Self::lone_of(Setup { seed: 1000 * seed, ..Setup::default() }, configure)
    }

    /// Like [`Shards::lone`], with another setup.
    pub fn lone_of(setup: Setup, configure: impl Fn(&mut Config)) -> Self {
        let mut lone = Self::new(Setup { nodes: 1, ..setup }).configured(configure);
        lone.start(0);
        lone
    }

    /// Starts all nodes, and waits until node 1 leads.
    pub fn led(mut self) -> Self {
        (0..self.nodes.len()).for_each(|node| self.start(node));
        self.run_until(3000, |world| world.leads(0));
        self.run(100);
        assert!(self.leads(0), "the preferred node leads");
        self
    }

    /// The cluster's parameters.
    pub fn setup(&self) -> Setup {
        self.setup
    }

    /// What recovery expects of a shard's WAL.
    pub fn expect(&self, at: usize) -> synod_wal::Expect {
        let node = &self.nodes[at];
        synod_wal::Expect::new(node.index as u32, node.replica, self.setup.segment_bytes).with(node.disk.extent())
    }

    /// Adds a stopped node whose config lists all nodes, and returns its index. No other node knows it yet.
    pub fn join(&mut self) -> usize {
        let node = self.nodes.len() as u64 + 1;
        self.nodes.push(Node::new(&self.setup, node, (1..=node).map(member).collect()));
        self.nodes.len() - 1
    }

    /// The id of the connection between two nodes.
    pub fn conn(a: usize, b: usize) -> u64 {
        (a.min(b) * 10_000 + a.max(b)) as u64 + 1
    }

    fn local_ns(&self, node: usize) -> u64 {
        self.now_ns + self.nodes[node].ahead_ns
    }

    // ---- processes ----

    /// Starts a node's process from its disk.
    ///
    /// # Panics
    /// If recovery fails.
    pub fn start(&mut self, at: usize) {
        self.try_start(at).unwrap();
    }

    /// Starts a node's process, or returns the recovery error.
    pub fn try_start(&mut self, at: usize) -> Result<(), NoShard> {
        let (now_ns, setup) = (self.local_ns(at), self.setup);
        let kind = setup.machines.unwrap_or(Kind::InMemory);
        let (earlier, [node, ..]) = self.nodes.split_at_mut(at) else { panic!("there is no node at {at}") };
        if node.index > 0 {
            // The shards of a process share its migration table and its state machines.
            (node.moves, node.held) = (earlier[at - 1].moves.clone(), earlier[at - 1].held.clone());
        } else {
            node.moves = node.moves.started(&node.config);
            node.held.retain(|_, _| kind != Kind::InMemory);
        }
        node.boot += 1;
        let place = node.place(at, setup);
        for group in 1..=node.config.groups {
            node.held.entry(group).or_default();
        }
        let held = node.held.clone();
        let machines: MachineFactory = Arc::new(move |group| {
            // Dynamic groups have no state machine.
            let Some(held) = held.get(&group).map(Arc::clone) else { return Ok(None) };
            Ok(Some(Box::new(Machine { kind, group, held, delivered: Arc::default(), asked: 0 })))
        });
        let machines = self.machines.as_ref().or(setup.machines.map(|_| &machines));
        let (mut shard, _) = SimShard::recover(&node.config, place, &mut node.disk, &node.files, machines)?;
        if setup.crowded {
            shard.crowd();
        }
        if setup.apply_threads {
            shard.use_apply_threads(synod::limits::APPLY_QUEUE_BYTES_MAX);
        }
        node.jobs.clear();
        shard.set_now(now_ns);
        shard.introduce(&node.known);
        shard.start(2);
        node.shard = Some(shard);
        self.open_lanes(at);
        for other in 0..self.nodes.len() {
            if other != at && self.nodes[other].shard.is_some() {
                self.connect(at, other);
            }
        }
        self.turn(at);
        Ok(())
    }

    /// Whether a shard's WAL would be too damaged to vote after a power cut now. Changes nothing.
    pub fn would_lose_vote(&self, at: usize) -> bool {
        let node = &self.nodes[at];
        let place = SimPlace { moves: node.moves.started(&node.config), ..node.place(at, self.setup) };
        let mut disk = node.disk.clone();
        disk.crash(&mut false);
        let recovered = SimShard::recover(&node.config, place, &mut disk, &SimFiles::default(), None);
        matches!(recovered, Err(NoShard::Damaged(_)))
    }

    /// Connects two shards, if they may share groups, their nodes know each other, and one needs the other.
    fn connect(&mut self, a: usize, b: usize) {
        let [(id_a, shard_a, count_a), (id_b, shard_b, count_b)] = [a, b].map(|at| self.nodes[at].address());
        let share = (0..count_a * count_b).any(|home| (home % count_a, home % count_b) == (shard_a, shard_b));
        if id_a == id_b || !share || !self.nodes[a].knows(id_b) || !self.nodes[b].knows(id_a) {
            return;
        }
        if !self.shard(a).needs(id_b) && !self.shard(b).needs(id_a) {
            return;
        }
        self.encryption.connect(a, b);
        for (of, to) in [(a, b), (b, a)] {
            self.wires.insert((of, to), (Vec::new(), Decoder::new()));
            self.distance.iter_mut().for_each(|distance| distance.reset((of, to)));
            if self.deaf.contains(&of) {
                continue;
            }
            let (own, other) = (&self.nodes[of], &self.nodes[to]);
            let seen = other.shard.as_ref().map_or(0, |peer| peer.seen_of(own.address(), own.replica));
            let (address, peer) = (other.address(), SimPeer { boot: other.boot, replica: other.replica, seen });
            let moves = other.moves.clone();
            self.shard(of).disconnected(Self::conn(a, b));
            self.shard(of).shard_connected(address, Self::conn(a, b), peer, &moves);
        }
    }

    /// Connects the running nodes that have no connection and need one, unless a direction is held back.
    pub fn dial(&mut self) {
        for (a, b) in (0..self.nodes.len()).flat_map(|a| (0..a).map(move |b| (a, b))) {
            let needs = |of: usize, to: usize| {
                self.nodes[of].shard.as_ref().map(|shard| shard.needs(self.nodes[to].config.node))
            };
            if needs(a, b).zip(needs(b, a)).is_some_and(|(a, b)| a || b) && !self.wires.contains_key(&(a, b)) {
                self.closed(a, b);
            }
        }
    }

    /// The nodes that `at` is connected to.
    pub fn connected(&self, at: usize) -> Vec<usize> {
        self.wires.range((at, 0)..(at + 1, 0)).map(|((_, to), _)| *to).collect()
    }

    /// Handles a closed connection: reconnects, unless a direction is held back.
    fn closed(&mut self, a: usize, b: usize) {
        for (of, to) in [(a, b), (b, a)] {
            self.wires.remove(&(of, to));
            if self.nodes[of].shard.is_some() {
                self.shard(of).disconnected(Self::conn(a, b));
            }
        }
        let run = [a, b].iter().all(|at| self.nodes[*at].shard.is_some());
        if run && !self.held.contains(&(a, b)) && !self.held.contains(&(b, a)) {
            self.connect(a, b);
        }
    }

    /// Registers `member` at a node.
    ///
    /// # Panics
    /// If the registration is rejected.
    pub fn introduce(&mut self, at: usize, member: Member) {
        let to = &mut self.nodes[at];
        to.known.introduce(&to.config, member, false).expect("it can be");
        self.follow_introductions(at);
        self.turn(at);
    }

    /// Lets a running node write its own entry into the address book.
    pub fn advertise(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.known.advertise(&node.config);
        self.follow_introductions(at);
        self.turn(at);
    }

    /// Merges the registrations that a node has received from its peers.
    fn hear(&mut self, at: usize, heard: &Introductions) {
        let node = &mut self.nodes[at];
        if *heard == Introductions::default() {
            return;
        }
        let before = node.known.clone();
        node.known.merge_all(heard);
        if node.known != before {
            self.follow_introductions(at);
        }
    }

    /// Passes a node's persisted registrations to its shard, and connects nodes that now know each other.
    fn follow_introductions(&mut self, at: usize) {
        let known = self.nodes[at].known.clone();
        self.shard(at).introduce(&known);
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            if self.nodes[other].shard.is_some() && !self.wires.contains_key(&(at, other)) {
                self.connect(at, other);
            }
        }
    }

    /// Breaks the connection between two nodes. Only `to` is notified, and reacts in its next turn.
    pub fn lose(&mut self, from: usize, to: usize) {
        self.wires.remove(&(from, to));
        self.wires.remove(&(to, from));
        self.shard(to).disconnected(Self::conn(from, to));
    }

    /// Kills a node's process. Its peers see their connections close.
    pub fn kill(&mut self, at: usize) {
        self.nodes[at].disk.kill(&mut Dice::new(1));
        self.nodes[at].files.end(false, &mut Dice::new(1));
        self.ended(at);
    }

    /// Ends a node's process as a graceful shutdown does, but without a transfer of leadership.
    pub fn stop(&mut self, at: usize) {
        self.shard(at).stop();
        self.turn(at);
        for _ in 0..20 {
            if self.shard(at).may_end() {
                break;
            }
            self.run(1);
        }
        let Node { shard, disk, .. } = &mut self.nodes[at];
        shard.iter().for_each(|shard| shard.close(disk));
        self.kill(at);
    }

    /// Cuts a node's power. `choice` decides which unsynced WAL writes survive; unsynced checkpoint writes survive at
    /// random. Its peers see their connections close.
    pub fn cut_power(&mut self, at: usize, choice: &mut dyn CrashChoice) {
        self.nodes[at].disk.crash(choice);
        self.nodes[at].files.end(true, &mut Dice::new(self.now_ns));
        self.ended(at);
    }

    /// Flips 16 random bits in a node's checkpoints.
    pub fn rot_checkpoints(&mut self, at: usize) {
        let mut dice = Dice::new(1);
        for _ in 0..16 {
            assert!(self.nodes[at].files.rot(&mut dice), "it has a checkpoint");
        }
    }

    fn ended(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        (node.shard, node.stalled, node.paused) = (None, false, false);
        node.disk_due_ns.clear();
        node.inbox.clear();
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            self.wires.remove(&(at, other));
            self.wires.remove(&(other, at));
            let now_ns = self.local_ns(other);
            let hears = !self.deaf.contains(&other);
            if let Some(shard) = self.nodes[other].shard.as_mut().filter(|_| hears) {
                shard.set_now(now_ns);
                shard.disconnected(Self::conn(at, other));
            }
        }
    }

    // ---- messages and time ----

    /// Holds back messages between two nodes, in both directions.
    pub fn hold(&mut self, a: usize, b: usize) {
        self.held.extend([(a, b), (b, a)]);
    }

    /// Holds back all messages to and from a node.
    pub fn cut_off(&mut self, at: usize) {
        (0..self.nodes.len()).filter(|other| *other != at).for_each(|other| self.hold(at, other));
    }

    /// The bytes in flight in one direction.
    pub fn wire(&mut self, from: usize, to: usize) -> &mut Vec<u8> {
        &mut self.wires.get_mut(&(from, to)).expect("they are connected").0
    }

    /// Runs one turn of a node, and its disk and checkpoint operations. Returns whether it needs another turn. A node
    /// whose WAL has lost votes exits.
    pub fn step(&mut self, at: usize) -> bool {
        let now_ns = self.local_ns(at);
        let node = &mut self.nodes[at];
        let (Some(shard), false) = (&mut node.shard, node.paused) else { return false };
        shard.set_now(now_ns);
        if !node.holds_inbox
            && let Some(pass) = node.inbox.pop_front()
        {
            shard.on_pass(pass);
        }
        if let Err(why) = shard.turn() {
            assert!(shard.is_suspect() || node.may_end, "{why}");
            node.ended = Some(why);
            self.kill(at);
            return false;
        }
        let disk_ops = shard.take_disk_ops();
        let store_ops = if node.holds_store { Vec::new() } else { shard.take_store_ops() };
        let asked = !disk_ops.is_empty() || !store_ops.is_empty() || shard.wants_turn();
        for op in disk_ops {
            if let DiskOp::Write { generation: 1.., data, .. } = &op {
                node.written += data.bytes().len() as u64;
                node.writes += 1;
            }
            if let DiskOp::Read { places, .. } = &op {
                let are_adjacent = |pair: &&[RecordPlace]| pair[0].offset + u64::from(pair[0].bytes) == pair[1].offset;
                node.reads += places.len() - places.windows(2).filter(are_adjacent).count();
            }
            if matches!(op, DiskOp::Prepare { recycle: None, .. }) {
                shard.on_free_space(node.disk.free_bytes());
            }
            node.disk.start(op);
        }
        let mut dones = Vec::new();
        if !node.stalled {
            loop {
                let ready = node.disk.pending().into_iter().filter(|op| op.ready);
                let is_due = |op: &Pending| {
                    let ms = node.sync_ms + if matches!(op.kind, OpKind::Prepare { .. }) { node.prepare_ms } else { 0 };
                    let transferred_ns = || match op.kind {
                        OpKind::Write { bytes, .. } if node.bytes_per_ms > 0 => {
                            node.disk_free_ns = node.disk_free_ns.max(now_ns) + bytes as u64 * MS / node.bytes_per_ms;
                            node.disk_free_ns + ms * MS
                        }
                        _ => now_ns + ms * MS,
                    };
                    *node.disk_due_ns.entry(op.id).or_insert_with(transferred_ns) <= now_ns
                };
                let Some(&op) = ready.filter(is_due).map(|op| op.id).collect::<Vec<_>>().first() else { break };
                node.disk_due_ns.remove(&op);
                dones.extend(node.disk.finish(op, crate::disk::Outcome::Done));
            }
        }
        // A delayed disk completion needs a turn of its own.
        let asked = asked || node.sync_ms + node.prepare_ms + node.bytes_per_ms > 0 && !dones.is_empty();
        if dones.iter().any(|done| matches!(done, DiskDone::Prepared { .. })) {
            shard.on_free_space(node.disk.free_bytes());
        }
        dones.into_iter().for_each(|done| shard.on_disk(done).unwrap());
        for done in shard.run_store(store_ops) {
            shard.on_store(done);
        }
        node.jobs.extend(shard.take_jobs());
        let jobs = Vec::from_iter(node.jobs.extract_if(.., |job| !node.blocked.contains(&job.group())));
        let asked = asked || !jobs.is_empty();
        jobs.into_iter().for_each(|job| shard.run_job(job));
        let (closed, heard) = (shard.take_closed(), shard.take_heard());
        let first = at - node.index;
        for (to, pass) in shard.take_passes() {
            self.nodes[first + to].inbox.push_back(pass);
        }
        for other in (0..self.nodes.len()).filter(|other| closed.contains(&Self::conn(at, *other))) {
            self.closed(at, other);
        }
        self.send_datagrams(at);
        self.hear(at, &heard);
        let node = &mut self.nodes[at];
        let shard = node.shard.as_mut().expect("it runs");
        for ((_, to), (wire, _)) in self.wires.range_mut((at, 0)..(at + 1, 0)) {
            let room = self.distance.as_ref().map_or(1 << 20, |distance| distance.room((at, *to)));
            let bytes = shard.take_output(Self::conn(at, *to), room);
            node.sent += bytes.len() as u64;
            match &mut self.distance {
                Some(distance) => distance.send((at, *to), bytes, self.now_ns),
                None => self.encryption.send((at, *to), &bytes, wire),
            }
        }
        asked
    }

    /// Runs a node's turns until it is idle. Its messages stay in flight.
    pub fn turn(&mut self, at: usize) {
        while self.step(at) {}
    }

    /// Completes all of a node's disk operations, even if the disk is stalled, without running a turn.
    pub fn release_disk(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let shard = node.shard.as_mut().expect("it runs");
        for done in node.disk.finish_all() {
            shard.on_disk(done).unwrap();
        }
    }

    /// Delivers messages until only those that are held back remain.
    pub fn deliver(&mut self) {
        loop {
            if let Some((from, to)) = self.due() {
                self.deliver_one(from, to);
            } else if !self.deliver_datagram() {
                return;
            }
        }
    }

    /// A direction that has deliverable bytes.
    pub fn due(&self) -> Option<(usize, usize)> {
        let may = |way: &(usize, usize)| !self.held.contains(way) && !self.nodes[way.1].paused;
        self.wires.iter().find(|(way, (wire, _))| !wire.is_empty() && may(way)).map(|(way, _)| *way)
    }

    /// Delivers the bytes in flight in one direction, even if it is held back.
    pub fn deliver_one(&mut self, from: usize, to: usize) {
        self.feed(from, to);
        self.turn(to);
    }

    /// Like [`Shards::deliver_one`], without running the receiver's turn.
    pub fn feed(&mut self, from: usize, to: usize) {
        let (wire, mut decoder) = self.wires.remove(&(from, to)).unwrap();
        let Ok(wire) = self.encryption.receive((to, from), wire) else { return self.closed(from, to) };
        self.receive(to, Self::conn(from, to), &mut decoder, &wire);
        self.wires.insert((from, to), (Vec::new(), decoder));
    }

    /// Passes bytes from a connection to a node, without running a turn.
    pub fn receive(&mut self, at: usize, connection: u64, decoder: &mut Decoder, mut bytes: &[u8]) {
        let Node { misses, misses_forwarding, misses_copies, .. } = self.nodes[at];
        let is_missed =
            |header: &RecordHeader| Some(header.uid) == misses || misses_copies && COPIES.contains(&header.kind);
        let shard = self.shard(at);
        while !bytes.is_empty() {
            bytes = &bytes[decoder.push(bytes)..];
            while let Some(frame) = decoder.next().unwrap() {
                if misses_forwarding && frame.header.kind == FORWARDING {
                    continue;
                }
                if frame.header.kind != RECORDS || misses.is_none() && !misses_copies {
                    shard.receive(connection, &frame);
                    continue;
                }
                for (header, _, range) in Records::new(frame.body).map(Result::unwrap).filter(|(of, ..)| !is_missed(of))
                {
                    shard.receive(
                        connection,
                        &Frame { header: frame.header, body: &frame.body[range.start..][..header.record_bytes()] },
                    );
                }
            }
        }
    }

    /// Ticks a node's timers, without running a turn.
    pub fn tick(&mut self, at: usize) {
        let now_ns = self.local_ns(at);
        let node = &mut self.nodes[at];
        if let Some(shard) = node.shard.as_mut().filter(|_| !node.paused) {
            shard.set_now(now_ns);
            shard.tick();
            if (now_ns / MS).is_multiple_of(1000) {
                shard.check_segments(&node.disk);
            }
        }
    }

    /// Advances time by a millisecond, without ticks.
    pub fn pass_ms(&mut self) {
        self.now_ns += MS;
        if let Some(distance) = &mut self.distance {
            distance.advance(self.now_ns, |direction, bytes| {
                if let Some((wire, _)) = self.wires.get_mut(&direction) {
                    self.encryption.send(direction, bytes, wire);
                }
            });
        }
        self.nodes.iter_mut().for_each(|node| node.ahead_ns += node.drift_ppm * MS / 1_000_000);
    }

    /// Advances time by a millisecond, with ticks and turns but no message delivery.
    pub fn pass_tick(&mut self) {
        self.pass_ms();
        for at in 0..self.nodes.len() {
            if !self.still.contains(&at) {
                self.tick(at);
                self.turn(at);
            }
        }
    }

    /// Runs the cluster for `ms` milliseconds.
    pub fn run(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Runs the cluster until `done`, for at most `ms` milliseconds.
    pub fn run_until(&mut self, ms: u64, done: impl Fn(&Self) -> bool) {
        for _ in 0..ms {
            if done(self) {
                return;
            }
            self.pass_tick();
            self.deliver();
        }
    }

    /// Advances time by a millisecond, and gives one node a tick and a single turn, so that a crash can fall between
    /// two turns.
    pub fn step_ms(&mut self, at: usize) {
        self.pass_ms();
        self.tick(at);
        self.step(at);
    }

    /// Like [`Shards::step_ms`], until `done`.
    ///
    /// # Panics
    /// With the message `what`, on timeout.
    pub fn step_until(&mut self, at: usize, what: &str, done: impl Fn(&mut Self) -> bool) {
        for _ in 0..20_000 {
            if done(self) {
                return;
            }
            self.step_ms(at);
        }
        panic!("{what}");
    }

    // ---- state ----

    /// A node's shard.
    ///
    /// # Panics
    /// When the node does not run.
    pub fn shard(&mut self, at: usize) -> &mut SimShard {
        let now_ns = self.local_ns(at);
        let shard = self.nodes[at].shard.as_mut().expect("it runs");
        shard.set_now(now_ns);
        shard
    }

    /// Whether a node leads group 1 and takes proposals.
    pub fn leads(&self, at: usize) -> bool {
        self.leads_in(1, at)
    }

    /// Whether a node leads a group and takes proposals.
    pub fn leads_in(&self, group: GroupId, at: usize) -> bool {
        self.nodes[at].shard.as_ref().is_some_and(|shard| shard.epoch(group).is_some())
    }

    /// A node's status of group 1.
    ///
    /// # Panics
    /// When the node does not run.
    pub fn info(&self, at: usize) -> GroupInfoV1 {
        self.nodes[at].shard.as_ref().expect("it runs").info(1).expect("every node has group 1")
    }

    /// Tells a node that its host was suspended, which invalidates its leases.
    ///
    /// # Panics
    /// When the node does not run.
    pub fn doubt_leases(&mut self, at: usize) {
        self.nodes[at].shard.as_mut().expect("it runs").doubt_leases();
    }

    /// The ballot that a node has promised in group 1.
    ///
    /// # Panics
    /// When the node does not run.
    pub fn promised(&self, at: usize) -> u64 {
        self.nodes[at].shard.as_ref().expect("it runs").held(1).expect("every node has group 1").promised
    }

    /// The applied index of a node's state machine for group 1.
    pub fn machine_index(&self, at: usize) -> u64 {
        self.machine_state(1, at).0
    }

    /// The applied index and the hash of a node's state machine for a group.
    pub fn machine_state(&self, group: GroupId, at: usize) -> (u64, u64) {
        self.nodes[at].held[&group].lock().unwrap().last()
    }

    /// Makes all entries of a node's state machine durable.
    pub fn sync_machine(&self, group: GroupId, at: usize) {
        self.nodes[at].held[&group].lock().unwrap().sync();
    }

    /// Asserts that these nodes have applied the same log in group 1.
    ///
    /// # Panics
    /// When they have not.
    pub fn agree(&self, nodes: &[usize]) {
        let applied = |at: &usize| {
            let info = self.info(*at);
            (info.applied_slot, info.next_index, info.chain)
        };
        let applied: Vec<_> = nodes.iter().map(applied).collect();
        assert!(applied.windows(2).all(|pair| pair[0] == pair[1]), "slot, next index, checksum: {applied:?}");
    }

    // ---- requests ----

    /// Reads group 1 at a node.
    pub fn read(&mut self, at: usize, consistency: Consistency, ms: u64) -> Told<Result<ReadPoint, ReadError>> {
        let told = self.submit_read(at, consistency, ms);
        self.turn(at);
        told
    }

    /// Reads group 1 at a node in its next turn.
    pub fn submit_read(&mut self, at: usize, consistency: Consistency, ms: u64) -> Told<Result<ReadPoint, ReadError>> {
        let (told, tell) = answer();
        self.shard(at).read_index(1, consistency, ms * MS, tell);
        told
    }

    /// Proposes an entry of group 1.
    pub fn propose(&mut self, at: usize) -> Told<Outcome> {
        self.propose_in(1, at, b"entry")
    }

    /// Proposes an entry of a group.
    pub fn propose_in(&mut self, group: GroupId, at: usize, entry: &[u8]) -> Told<Outcome> {
        let told = self.submit(group, at, entry);
        self.turn(at);
        told
    }

    /// Proposes an entry of a group in the node's next turn.
    pub fn submit(&mut self, group: GroupId, at: usize, entry: &[u8]) -> Told<Outcome> {
        let (told, tell) = answer();
        self.shard(at).propose(group, Entries::one(entry).unwrap(), None, None, tell);
        told
    }

    /// Proposes an entry of group 1 in a session, given by its id and the proposal's sequence.
    pub fn propose_in_session(&mut self, at: usize, session: (u64, u64)) -> Told<Outcome> {
        let (told, tell) = answer();
        self.shard(at).propose(1, Entries::one(b"entry").unwrap(), Some(session), None, tell);
        self.turn(at);
        told
    }

    /// Proposes an entry of group 1 through an ordered handle, given by its number and epoch, in the node's next turn.
    pub fn submit_ordered(&mut self, at: usize, handle: (u64, Epoch)) -> Told<Outcome> {
        let (told, tell) = answer();
        self.shard(at).propose(1, Entries::one(b"entry").unwrap(), None, Some(handle), tell);
        told
    }

    /// Opens a session in group 1.
    pub fn open_session(&mut self, at: usize) -> Told<Outcome> {
        let (told, tell) = answer();
        self.shard(at).open_session(1, tell);
        self.turn(at);
        told
    }

    /// Transfers the leadership of group 1 to node `to`.
    pub fn transfer(&mut self, at: usize, to: u64, ms: u64) -> Told<Result<(), TransferError>> {
        let (told, tell) = answer();
        self.shard(at).transfer(1, to, ms * MS, tell);
        self.turn(at);
        told
    }

    /// Removes `node` from the voters of group 1.
    pub fn remove_voter(&mut self, at: usize, node: u64, ms: u64) -> Told<MembershipOutcome> {
        self.change_voters(at, MembershipChange::Remove(node), ms)
    }

    /// Changes the membership of group 1.
    pub fn change_voters(&mut self, at: usize, change: MembershipChange, ms: u64) -> Told<MembershipOutcome> {
        let ((told, tell), version) = (answer(), self.info(at).configuration);
        self.shard(at).change_membership(1, version, change, ms * MS, Box::new(tell));
        self.turn(at);
        told
    }

    /// Creates a group with majority quorums, or drops one, in the node's next turn.
    pub fn change_groups(&mut self, at: usize, group: GroupId, create: bool, ms: u64) -> Told<GroupOutcome> {
        let (told, tell) = answer();
        self.shard(at).change_groups(group, create.then_some(0), ms * MS, Box::new(tell));
        told
    }
}
