//! The life of a simulated shard: recovery, turns, outputs and crashes. All simulators share this driver, and differ
//! only in how they schedule its events.

use std::sync::Arc;

use synod_transport::frame::Decoder;
use synod_wal::ops::{DiskDone, DiskOp};
use synod_wal::recover::Recovery;

use super::disk::SUPERBLOCK;
use super::disk::{Dice, SimDisk};
use super::{NoShard, SimDatagram, SimFiles, SimJob, SimPass, SimPlace, SimShard};
use crate::api::machine::MachineFactory;
use crate::checkpoint::store::Store;
use crate::checkpoint::{StoreDone, StoreOp};
use crate::config::Config;
use crate::config::introductions::Introductions;
use crate::data_dir::meta::{groups_on, named_on};
use crate::data_dir::seen::PeerWatermarks;
use crate::shard::context::Notice;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::driver::Output;
use crate::shard::peers::udp_heartbeats::OutgoingDatagram;
use crate::shard::storage::wal::cache::MemoryLimits;
use crate::start::assemble::{AssembleError, ShardSpec, assemble};
use crate::state::large::{LargeBudget, SplitLimits};

/// The simulator's checkpoints have a few kilobytes at most, so with this limit only some are packed.
const PACKED_BYTES_MAX: usize = 2500;

/// A shard's request to its checkpoint store.
pub struct SimStoreOp(StoreOp);

/// The result of a [`SimStoreOp`].
pub struct SimStoreDone(StoreDone);

impl SimStoreOp {
    /// The operation's name, for traces.
    pub fn name(&self) -> &'static str {
        self.0.name()
    }

    /// Whether it writes a checkpoint.
    pub fn is_write(&self) -> bool {
        matches!(self.0, StoreOp::Write(_))
    }

    /// Whether it restores a state machine.
    pub fn is_restore(&self) -> bool {
        matches!(self.0, StoreOp::Restore { .. })
    }
}

/// A shard's checkpoint store, and the outputs that the simulator has not taken yet.
pub(super) struct Io {
    store: Store,
    files: SimFiles,
    outputs: Outputs,
}

#[derive(Default)]
struct Outputs {
    jobs: Vec<SimJob>,
    disk: Vec<DiskOp>,
    store: Vec<SimStoreOp>,
    datagrams: Vec<SimDatagram>,
    closed: Vec<u64>,
    passes: Vec<(usize, SimPass)>,
    registrations: Introductions,
}

impl SimShard {
    /// Recovers a shard from its WAL and its checkpoints, and makes the WAL's tail durable.
    ///
    /// # Errors
    /// If the node cannot vote with this WAL.
    pub fn recover(
        config: &Config,
        place: SimPlace,
        disk: &mut SimDisk,
        files: &SimFiles,
        machines: Option<&MachineFactory>,
    ) -> Result<(Self, Recovery), NoShard> {
        let SimPlace { shard, replica, founders, segment_bytes, tight_memory, part_bytes, seed, pull_bytes, moves } =
            place;
        let memory = MemoryLimits::new(config);
        let memory = if tight_memory { memory.tight() } else { memory };
        let split_limits = if part_bytes > 0 { SplitLimits::into(part_bytes) } else { SplitLimits::default() };
        let seen: Arc<PeerWatermarks> = Arc::default();
        let seen_here = Arc::clone(&seen);
        let moved = moves.moved();
        let log = replica;
        let names = moves.replica_ids((shard, config.shards), replica).with(named_on(&moved, config, shard));
        let superblock = disk.superblock();
        let place = ShardSpec {
            boot: superblock.boot + 1,
            superblock,
            shard_table: Arc::clone(&moves.shard_table),
            groups: groups_on(&moved, config.groups, shard, config.shards),
            moved,
            shard,
            log,
            names,
            segment_bytes,
            memory,
            split_limits,
            seed,
            is_initial_member: !founders.is_empty(),
            initial_members: founders,
            seen: seen_here,
            machines_file: Arc::clone(&moves.machines_file),
            pull_bytes,
        };
        let store = Store::open(Box::new(files.clone()), config.cluster_id().expect("a checked configuration"));
        let mut store = store.map_err(|error| NoShard::Refused(error.to_string()))?.pack_up_to(PACKED_BYTES_MAX);
        let assembled = assemble(config, &place, disk, &mut store, machines);
        let (mut shard, recovery) = assembled.map_err(|error| match error {
            AssembleError::Damaged(reason) => NoShard::Damaged(reason),
            AssembleError::Refused(reason) => NoShard::Refused(reason),
        })?;
        if let Some(tail) = recovery.tail_generation() {
            disk.flush_tail(tail).map_err(|error| NoShard::Refused(format!("the tail cannot be flushed: {error}")))?;
        }
        disk.open();
        shard.join_node(None, LargeBudget::default(), Arc::new(move |update| moves.persist(update)));
        if tight_memory {
            shard.tighten();
            shard.crowd();
        }
        let io = Io { store, files: files.clone(), outputs: Outputs::default() };
        Ok((Self { shard, seen, io }, recovery))
    }

    /// Reports the segments that have no file, as a node does once a second.
    pub fn check_segments(&mut self, disk: &SimDisk) {
        for generation in disk.missing_segments() {
            self.shard.on_segment_missing(generation);
        }
    }

    /// Closes the disk after the last turn of a graceful shutdown.
    pub fn close(&self, disk: &mut SimDisk) {
        disk.close(&self.shard.superblock());
    }

    /// Ends the process in the middle of the first of the `queued` store operations. The WAL's disk crashes separately.
    pub fn crash(mut self, queued: impl IntoIterator<Item = SimStoreOp>, is_power_cut: bool, dice: &mut Dice) {
        self.io.files.end_after(dice.below(20));
        self.run_store(queued.into_iter().take_while(|op| !op.is_restore()).take(1 + dice.below(6)));
        self.io.files.end(is_power_cut, dice);
    }

    /// When to call [`wake`](Self::wake), unless an event comes first. Call it after a turn.
    pub fn next_wake_ns(&self) -> u64 {
        self.shard.next_wake().at_ns
    }

    /// Runs the timers that are due, as in production. A turn must follow.
    pub fn wake(&mut self) {
        self.shard.on_wake();
    }

    /// Delivers a peer's bytes.
    ///
    /// # Panics
    /// If they are damaged.
    pub fn receive_bytes(&mut self, connection: u64, decoder: &mut Decoder, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes = &bytes[decoder.push(bytes)..];
            while let Some(frame) = decoder.next().expect("this network damages no bytes") {
                self.receive(connection, &frame);
            }
        }
    }

    /// Executes checkpoint store operations in order.
    pub fn run_store(&mut self, ops: impl IntoIterator<Item = SimStoreOp>) -> Vec<SimStoreDone> {
        let mut dones = Vec::new();
        self.io.store.execute(ops.into_iter().map(|op| op.0), |done| dones.push(SimStoreDone(done)));
        dones
    }

    /// Sets the shard's clock, in nanoseconds, never 0. Call it before every event.
    pub fn set_now(&mut self, now_ns: u64) {
        assert!(now_ns > 0, "a shard's clock is never 0");
        self.shard.set_now(now_ns);
    }

    /// Opens the WAL.
    pub fn start(&mut self, spare_segments: usize) {
        self.shard.start(spare_segments);
    }

    /// Runs the shard's timers, for a simulator that sets its own tick interval.
    pub fn tick(&mut self) {
        self.shard.tick();
    }

    /// When the shard next needs a tick; 0 means every tick.
    pub fn next_tick_ns(&self) -> u64 {
        self.shard.next_tick_ns()
    }

    /// Delivers a disk completion.
    ///
    /// # Errors
    /// If the shard must stop.
    pub fn on_disk(&mut self, done: DiskDone) -> Result<(), String> {
        if let DiskDone::Written { ticket: SUPERBLOCK, .. } = done {
            self.shard.on_superblock_written();
            return Ok(());
        }
        self.shard.on_disk(done).map_err(|error| error.to_string())
    }

    /// Runs one turn at the current time. Call it after delivering events.
    ///
    /// # Errors
    /// If the shard must stop.
    pub fn turn(&mut self) -> Result<(), String> {
        let now_ns = self.shard.probe().cx.now_ns;
        self.shard.complete()?;
        self.shard.flush(now_ns);
        Ok(())
    }

    /// Whether the shard needs another turn even without new events.
    pub fn wants_turn(&self) -> bool {
        self.next_wake_ns() == 0
    }

    /// Delivers a result from the checkpoint store.
    pub fn on_store(&mut self, done: SimStoreDone) {
        self.shard.on_store(done.0);
    }

    /// Delivers a migration message from another shard of the node.
    pub fn on_pass(&mut self, pass: SimPass) {
        self.shard.on_migration_message(pass.0);
    }

    /// Takes up to `bytes_max` bytes from a connection's send queue.
    pub fn take_output(&mut self, connection: u64, bytes_max: usize) -> Vec<u8> {
        let mut taken = Vec::new();
        if let Some(outbox) = self.shard.outbox(connection) {
            let sent: Result<bool, ()> = outbox.flush_with(|slices| {
                let before = taken.len();
                for slice in slices {
                    let room = bytes_max - taken.len();
                    taken.extend_from_slice(&slice[..slice.len().min(room)]);
                }
                Ok(taken.len() - before)
            });
            debug_assert!(sent.is_ok());
        }
        taken
    }

    fn outputs(&mut self) -> &mut Outputs {
        let outputs = &mut self.io.outputs;
        self.shard.drain_outputs(|output| match output {
            Output::Job(job) => outputs.jobs.push(SimJob(job)),
            Output::Disk(op) => outputs.disk.push(op),
            Output::Superblock(superblock) => outputs.disk.push(SimDisk::superblock_write(&superblock)),
            Output::Store(op) => outputs.store.push(SimStoreOp(op)),
            Output::Datagram(OutgoingDatagram { connection, port, bytes }) => {
                outputs.datagrams.push(SimDatagram { connection, port, bytes });
            }
            Output::Notice(Notice::Close(connection)) => outputs.closed.push(connection),
            Output::Migration(to, message) => outputs.passes.push((to, SimPass(message))),
            Output::Notice(Notice::Registrations(heard)) => outputs.registrations.merge_all(&heard),
            Output::Notice(Notice::Forward(RequestAddress { connection, .. }, ..) | Notice::Receive(connection)) => {
                panic!("connection {connection} is no client's")
            }
            // Simulators persist no cursors, and poll `needs`.
            Output::Cursor { .. }
            | Output::Notice(Notice::ForgetCursors(..) | Notice::SharedCursors(..))
            | Output::Needs(..) => {}
        });
        outputs
    }

    /// Takes the new jobs. They may run in any order.
    pub fn take_jobs(&mut self) -> Vec<SimJob> {
        std::mem::take(&mut self.outputs().jobs)
    }

    /// Takes the new disk operations.
    pub fn take_disk_ops(&mut self) -> Vec<DiskOp> {
        std::mem::take(&mut self.outputs().disk)
    }

    /// Takes the new checkpoint store operations.
    pub fn take_store_ops(&mut self) -> Vec<SimStoreOp> {
        std::mem::take(&mut self.outputs().store)
    }

    /// Takes the outgoing datagrams.
    pub fn take_datagrams(&mut self) -> Vec<SimDatagram> {
        std::mem::take(&mut self.outputs().datagrams)
    }

    /// Takes the connections that the shard wants closed.
    pub fn take_closed(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.outputs().closed)
    }

    /// Takes the messages for the node's other shards, with their destinations. All must be delivered, in order.
    pub fn take_passes(&mut self) -> Vec<(usize, SimPass)> {
        std::mem::take(&mut self.outputs().passes)
    }

    /// Takes the node registrations that peers have reported.
    pub fn take_heard(&mut self) -> Introductions {
        std::mem::take(&mut self.outputs().registrations)
    }
}
