//! The shard's interface to its drivers: the runtime and the simulators. They cannot reach the shard's parts.
//!
//! A driver repeats these steps:
//!
//! 1. [`Shard::set_now`], then any events: the `on_*` methods.
//! 2. A turn: [`Shard::complete`] and [`Shard::flush`].
//! 3. [`Shard::drain_outputs`] and [`Shard::flush_outboxes`].
//! 4. It sleeps until the next event, or until [`Shard::next_wake`], which is the event [`Shard::on_wake`].
//!
//! Invariant: the shard decides every deadline, so the simulators run the same timing logic as production.

#[cfg(feature = "simulation")]
pub(crate) mod probe;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use synod_transport::tls::Access;
use synod_wal::ops::DiskOp;

use super::Shard;
use super::apply::delivery::{ApplyScheduler, ahead_of_history};
use super::catalog::machines::Machine;
use super::catalog::migration::{MetaWriter, MigrationMessage};
use super::catalog::openings::OpenJob;
use super::clients::sending::SendBudget;
use super::context::Notice;
use super::context::events::OnEvent;
use super::group::apply_job::{ApplyDone, ApplyJob};
use super::peers::peer::PeerOutbox;
use super::peers::udp_heartbeats::{OutgoingDatagram, TokenGenerator};
use super::storage::wal::formats::RecordFormat;
use crate::api::outcome::{GroupId, NodeId};
use crate::api::shard_map::{ShardOf, Target};
use crate::checkpoint::StoreOp;
use crate::config::Config;
use crate::data_dir::superblock::Superblock;
use crate::protocol::log_requests::ShardStatistics;
use crate::protocol::message::Response;
use crate::shard::context::request_address::RequestAddress;
use crate::state::formats::HOLES;
use crate::state::large::LargeBudget;

/// The tick interval while work is in progress. It drives timeouts.
const BUSY_TICK_NS: u64 = 5_000_000;
/// The longest interval between ticks.
const IDLE_TICK_NS: u64 = 100_000_000;

/// Work for the driver, other than bytes for a connection.
pub(crate) enum Output {
    /// For an apply thread. The job returns through [`Shard::on_job_done`].
    Job(Job),
    /// For the WAL's disk, which responds through [`Shard::on_disk`].
    Disk(DiskOp),
    /// Write the superblock, and respond through [`Shard::on_superblock_written`].
    Superblock(Box<Superblock>),
    /// For the checkpoint store, which responds through [`Shard::on_store`].
    Store(StoreOp),
    Datagram(OutgoingDatagram),
    /// Persist a reader's cursor, or delete the cursor if `index` is `None`.
    Cursor {
        group: GroupId,
        uid: u128,
        name: String,
        index: Option<u64>,
    },
    /// Whether the shard needs connections to a node.
    Needs(NodeId, bool),
    /// For another shard of this node.
    Migration(usize, MigrationMessage),
    Notice(Notice),
}

/// Work for an apply thread. A group has one job at a time.
#[allow(clippy::large_enum_variant, reason = "nearly all jobs apply entries")]
pub(crate) enum Job {
    Apply(ApplyJob),
    Open(OpenJob),
}

#[allow(clippy::large_enum_variant, reason = "nearly all jobs apply entries")]
pub(crate) enum JobDone {
    Applied(ApplyDone),
    Opened(GroupId, Result<Machine, String>),
}

impl Job {
    pub(crate) fn group(&self) -> GroupId {
        match self {
            Self::Apply(job) => job.group(),
            Self::Open(job) => job.group(),
        }
    }

    /// Blocks for as long as the user's code does.
    pub(crate) fn run(self) -> JobDone {
        match self {
            Self::Apply(job) => JobDone::Applied(job.run()),
            Self::Open(job) => JobDone::Opened(job.group(), job.run()),
        }
    }
}

impl Shard {
    pub(crate) fn on_job_done(&mut self, done: JobDone) {
        match done {
            JobDone::Applied(done) => self.on_apply_done(done),
            JobDone::Opened(id, Ok(machine)) => self.catalog.on_opened(id, machine, &self.cx, &self.groups),
            JobDone::Opened(_, Err(reason)) => self.cx.fail(reason),
        }
    }
}

/// When a shard must run again if no event arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Wake {
    /// 0 if work was deferred for fairness, and needs another turn at once.
    pub(crate) at_ns: u64,
    pub(crate) proposals: ProposalsWake,
}

/// When proposals wake a sleeping shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProposalsWake {
    AtOnce,
    /// Once this many have arrived.
    After(NonZeroU32),
    /// Proposals would only wait for the replication round in flight.
    Never,
}

/// Setup, before [`Shard::start`].
impl Shard {
    /// Connects the shard to the state that all shards of the node share.
    pub(crate) fn join_node(&mut self, listener: Option<OnEvent>, large: LargeBudget, write_meta: MetaWriter) {
        self.cx.listener = listener;
        self.writes.share_large_budget(large);
        self.writes.forwarding.fragments.set_limit(self.cx.config.large_bytes());
        self.catalog.set_meta_writer(write_meta);
    }

    /// Sets how the data directory records a format, and records the formats of the recovered state: the node may have
    /// crashed between storing a peer's checkpoint and restoring it.
    pub(crate) fn record_formats_with(&mut self, record: RecordFormat) {
        self.storage.wal.set_format_recorder(record);
        for group in self.groups.iter() {
            self.storage.wal.require_formats_of_state(group, &mut self.cx);
            if !group.retention.holes.is_empty() {
                self.storage.wal.require_format(HOLES, &mut self.cx);
            }
        }
    }

    /// Continues from the superblock that a start has found, for the WAL `log` and this process's `boot`.
    pub(crate) fn restore_superblock(&mut self, found: &Superblock, log: u128, boot: u64) {
        self.storage.wal.restore_superblock(found, log, boot, &mut self.groups);
        self.peers.restore_watermarks(&found.watermarks);
    }

    /// In a new cluster: fails if a state machine claims to have entries.
    pub(crate) fn check_empty_machines(&self) -> Result<(), String> {
        for group in self.groups.iter() {
            if let Some(durable_index) = group.machine_beyond_log() {
                return Err(ahead_of_history(group.ids.id, durable_index, 0));
            }
        }
        Ok(())
    }

    /// The id and uid of each group that has no state machine.
    pub(crate) fn bare_groups(&self) -> impl Iterator<Item = (GroupId, u128)> {
        self.groups.iter().filter(|group| !group.role.has_machine()).map(|group| (group.ids.id, group.ids.uid))
    }

    pub(crate) fn set_apply_scheduler(&mut self, scheduler: ApplyScheduler) {
        self.catalog.openings.use_threads(scheduler.has_threads());
        self.applier.configure(scheduler);
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn set_listener(&mut self, listener: OnEvent) {
        self.cx.listener = Some(listener);
    }

    pub(crate) fn open_udp(&mut self, port: u16, new_token: TokenGenerator) {
        self.peers.udp.open(port, new_token);
    }
}

/// Time.
impl Shard {
    pub(crate) fn set_now(&mut self, now_ns: u64) {
        self.cx.now_ns = now_ns;
    }

    /// The next tick, the end of a batching delay, or a producer's deadline. Valid from a turn until the next event.
    pub(crate) fn next_wake(&self) -> Wake {
        let now_ns = self.cx.now_ns;
        if self.applier.reassembly().has_more_work()
            || self.writes.wants_turn(now_ns)
            || self.clients.has_stream_read()
            || self.clients.has_ready_responses()
            || self.reads.may_resume()
        {
            return Wake { at_ns: 0, proposals: ProposalsWake::AtOnce };
        }
        let (due_ns, proposals) = match self.writes.delays_proposals(now_ns) {
            // A producer's entries would only wait.
            Some(until_ns) => {
                let awaited = NonZeroU32::new(self.writes.scheduler.awaited_proposals(now_ns));
                (until_ns, awaited.map_or(ProposalsWake::Never, ProposalsWake::After))
            }
            None => (
                self.producers.due_ns().max(now_ns).min(self.writes.scheduler.next_slot_ns(now_ns)),
                ProposalsWake::AtOnce,
            ),
        };
        // A frame that is already due waits for another event, such as a vote.
        let next_frame_ns = self.writes.next_frame_ns(&self.storage, now_ns);
        let frame_ns = if next_frame_ns > now_ns { next_frame_ns } else { u64::MAX };
        let reads_ns = self.storage.wal.next_read_ns().min(self.reads.read_index_requests_due_ns());
        let at_ns = due_ns.min(reads_ns).min(self.tick_due_ns()).min(frame_ns);
        Wake { at_ns, proposals }
    }

    /// The time of [`Shard::next_wake`] has come.
    pub(crate) fn on_wake(&mut self) {
        if self.producers.due_ns() <= self.cx.now_ns {
            self.producers.due = true;
        }
        if self.tick_due_ns() <= self.cx.now_ns {
            self.tick();
        }
    }

    fn tick_due_ns(&self) -> u64 {
        self.next_tick_ns().clamp(self.ticked_ns + BUSY_TICK_NS, self.ticked_ns + IDLE_TICK_NS)
    }
}

/// Outputs.
impl Shard {
    /// Passes all new work to the driver. Outputs of one kind keep their order.
    pub(crate) fn drain_outputs(&mut self, mut take: impl FnMut(Output)) {
        drain(self.applier.jobs(), |job| take(Output::Job(Job::Apply(job))));
        drain(self.catalog.openings.jobs(), |job| take(Output::Job(Job::Open(job))));
        self.storage.wal.drain_disk_ops(self.cx.now_ns, |op| take(Output::Disk(op)));
        if let Some(superblock) = self.storage.take_superblock(&self.cx, &self.groups, &self.peers) {
            take(Output::Superblock(superblock));
        }
        drain(self.catch_up.store_ops(), |op| take(Output::Store(op)));
        drain(&mut self.peers.udp.outgoing, |datagram| take(Output::Datagram(datagram)));
        drain(self.catalog.cursor_updates(), |(group, uid, name, index)| {
            take(Output::Cursor { group, uid, name, index })
        });
        drain(self.peers.needed_changes(), |(node, needs)| take(Output::Needs(node, needs)));
        drain(&mut self.catalog.mail.0, |(to, message)| take(Output::Migration(to, message)));
        drain(&mut self.cx.notices, |notice| take(Output::Notice(notice)));
    }

    /// Calls `send` for each connection that may have new bytes to send.
    pub(crate) fn flush_outboxes(&mut self, mut send: impl FnMut(u64, &mut PeerOutbox)) {
        for peer in self.peers.iter_mut() {
            if let Some(connection) = peer.connection
                && !peer.outbox.is_empty()
            {
                send(connection, &mut peer.outbox);
            }
        }
        self.clients.flush_outboxes(send);
    }

    /// The outbox of a connection to a peer or a client.
    pub(crate) fn outbox(&mut self, connection: u64) -> Option<&mut PeerOutbox> {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.connection == Some(connection)) {
            return Some(&mut peer.outbox);
        }
        self.clients.outbox(connection)
    }
}

/// Most queues are empty in most turns, and even an empty `Drain` costs a call.
#[inline]
fn drain<T>(queue: &mut Vec<T>, mut take: impl FnMut(T)) {
    if !queue.is_empty() {
        for item in queue.drain(..) {
            take(item);
        }
    }
}

/// Events that concern a single part.
impl Shard {
    /// Returns false if the shard has too many clients.
    pub(crate) fn on_client_connected(&mut self, connection: u64, access: Option<Access>) -> bool {
        self.clients.add(connection, access)
    }

    /// A client no longer needs its enlarged receive buffer, if any, and needs one of `bytes` for its next wire frame.
    /// If this returns false, the driver must not read the connection before [`Notice::Receive`].
    pub(crate) fn reserve_receive_buffer(&mut self, connection: u64, bytes: Option<usize>) -> bool {
        self.clients.reserve_receive_buffer(connection, bytes, &mut self.cx)
    }

    /// More of a client's long wire frame has arrived.
    pub(crate) fn on_receive_progress(&mut self, connection: u64) {
        self.clients.on_receive_progress(connection);
    }

    /// A connection's send buffer has room again.
    pub(crate) fn on_writable(&mut self, connection: u64) {
        self.clients.ready.push(connection);
    }

    /// A connection has closed. Returns the reason, if the shard had asked to close it.
    pub(crate) fn on_closed(&mut self, connection: u64) -> Option<&'static str> {
        let reason = self.peers.peer_by_connection(connection).and_then(|peer| self.peers[peer].close_reason.take());
        self.disconnected(connection);
        reason
    }

    /// The response to a client's request that [`Notice::Forward`] has routed.
    pub(crate) fn on_response(&mut self, address: RequestAddress, response: Response) {
        self.clients.respond(address, response, &mut self.cx);
    }

    /// The last [`Output::Superblock`] is durable, or the file is deleted.
    pub(crate) fn on_superblock_written(&mut self) {
        self.storage.wal.on_superblock_written();
    }

    /// The superblock names a segment that has no file.
    pub(crate) fn on_segment_missing(&mut self, generation: u64) {
        self.storage.repairs.on_segment_missing(generation, &mut self.cx, &mut self.storage.wal);
    }

    /// This is the first segment after the newest that has no file.
    pub(crate) fn on_spares_end(&mut self, generation: u64) {
        self.storage.wal.on_spares_end(generation, &self.cx);
    }

    /// Another file has a segment's name. A copy of a sealed segment is as good as the original.
    pub(crate) fn on_segment_replaced(&mut self, generation: u64) {
        if self.storage.wal.writer().open_generation() == Some(generation) {
            self.on_segment_missing(generation);
        }
    }

    pub(crate) fn on_free_space(&mut self, bytes: u64) {
        self.storage.space.on_free_space(bytes, &self.cx, &self.groups, &mut self.storage.wal);
    }

    /// Another thread has work for the producers.
    pub(crate) fn on_producers_woken(&mut self) {
        self.producers.due = true;
    }

    /// The host may have been paused, so the leases are void.
    pub(crate) fn on_host_paused(&mut self) {
        self.peers.discard_lease_grants(&self.cx);
    }

    /// A helper thread has failed, which stops the shard.
    pub(crate) fn on_failure(&mut self, reason: String) {
        self.cx.fail(reason);
    }
}

/// Queries.
impl Shard {
    pub(crate) fn number(&self) -> usize {
        self.cx.shard
    }

    pub(crate) fn config(&self) -> &Config {
        &self.cx.config
    }

    pub(crate) fn send_budget(&self) -> Arc<SendBudget> {
        self.clients.send_budget()
    }

    /// The shard of this node that serves a target.
    pub(crate) fn shard_for(&self, target: Target) -> usize {
        self.cx.shard_table.shard_for(target)
    }

    /// Another node's listen address.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.cx.address_of(node)
    }

    pub(crate) fn connection_to(&self, node: NodeId, shard: ShardOf) -> Option<u64> {
        self.peers.peers_on(node).find(|peer| peer.shard == Some(shard))?.connection
    }

    /// The superblock to write after the last turn.
    pub(crate) fn superblock(&self) -> Superblock {
        self.storage.superblock(&self.groups, &self.peers)
    }

    pub(crate) fn is_wal_open(&self) -> bool {
        self.cx.started
    }

    /// Whether a peer has shown that the WAL has lost votes.
    pub(crate) fn has_lost_votes(&self) -> bool {
        self.storage.wal.has_lost_votes()
    }

    /// Whether this turn has committed a proposal of this shard.
    pub(crate) fn has_completed(&self) -> bool {
        self.writes.has_completed()
    }

    pub(crate) fn statistics(&self) -> ShardStatistics {
        ShardStatistics::new(&self.cx.phases, &self.cx.config)
    }
}
