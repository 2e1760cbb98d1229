//! The entry point for simulators: a shard's production event loop logic, without its I/O driver.
//!
//! The simulator replaces the driver (`node/runtime`): it sets the shard's clock, delivers events, runs a turn, and
//! performs the resulting I/O on its own disk and network. [`disk`] and [`SimFiles`] are simulated storage;
//! [`memory_logs`] and [`pipes`] are for real nodes.
//!
//! This module is for Synod's own tests, and may change in any release. Users should use `synod::testing`.

mod backup;
pub mod disk;
mod embedding;
mod files;
pub mod memory_logs;
mod node;
pub mod pipes;
mod reshard;
mod survivors;
mod writers;

pub use self::backup::SimBackup;
pub use self::embedding::{SimBinding, SimJob};
pub use self::files::SimFiles;
pub use self::node::{SimStoreDone, SimStoreOp};
pub use self::reshard::SimVolume;
pub use self::writers::{SimCall, SimOutcome, SimWriter};
pub use crate::codec::voted::{Voted, vote_of};
pub use crate::shard::requests::census::Bound;
pub use crate::start::repair::simulated::merged_indexes;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use synod_core::{Body, Slot};
use synod_transport::frame::Frame;
use synod_transport::hello::ReplicaRule;
use synod_wal::record::{RecordHeader, Records, body_crc};

use crate::api::batch::Entries;
use crate::api::binding::Binding;
use crate::api::groups::{DynamicGroup, GroupChange, GroupOutcome};
use crate::api::machine::StateMachine;
use crate::api::membership::{MembershipChange, MembershipOutcome};
use crate::api::outcome::{Epoch, Executed, GroupId, NodeId, Outcome, ProposeError, TransferError};
use crate::api::placement::{GroupLayout, Layout, PlacementCommand, PlacementOutcome};
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
use crate::api::roster::Roster;
use crate::api::shard_map::{ReplicaIds, ShardOf, add_rule, rules_of_shard};
use crate::api::shard_table::ShardTable;
pub use crate::checkpoint::files::Files;
use crate::codec::wire::kind;
pub use crate::config::introductions::Introductions;
use crate::config::uids::Origin;
use crate::config::{Config, Member};
use crate::data_dir::machines::MachinesFile;
use crate::data_dir::meta::{MigratedGroup, MigrationUpdate, apply_migration_update, places, renew_migrated_groups};
use crate::data_dir::seen::PeerWatermarks;
pub use crate::log_store::failing::FailingStore;
use crate::protocol::v1::GroupInfoV1;
use crate::shard::Shard;
use crate::shard::catalog::migration::MigrationMessage;
use crate::shard::clients::ClientLiveness;
use crate::shard::clients::replies::{ReadRequest, ReplyTo};
use crate::shard::peers::peer::PeerHello;
use crate::shard::reads::read_index::IndexReadReply;
use crate::shard::request::ShardRequest;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::shard::writes::sessions::SessionRequest;
use crate::state::configuration;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::KindFields;
use crate::state::payload::CONFIGURATION;
use crate::state::sessions::ids::SessionId;

mod admin;
mod datagrams;

pub use datagrams::SimDatagram;

/// Group ids from this one up denote a shard's catalog. No group can be created with them.
pub const DIRECTORIES: GroupId = 1 << 63;

/// The votes in a replica's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldVotes {
    /// The promise, packed.
    pub promised: u64,
    /// The chosen prefix.
    pub chosen: u64,
    /// The values above it: (slot, accepted ballot, origin, batch checksum). Ballot 0 marks a learned value.
    pub values: Vec<(u64, u64, u64, u32)>,
}

/// A member with a placeholder address that is never bound.
pub fn member(node: NodeId) -> Member {
    Member { node, address: ([127, 0, 0, 1], 1000 + node as u16).into() }
}

/// The uid of a shard's catalog.
///
/// # Panics
/// If the config is invalid.
pub fn directory_uid(config: &Config, shard: usize) -> u128 {
    config.catalog_uid(shard as u64)
}

/// The number of the catalog that has this uid, or that created the group with this uid. Each shard has one catalog.
pub fn directory_of(config: &Config, uid: u128) -> usize {
    config.catalog_of(uid) as usize
}

/// The catalog slot that created the group with this uid; `None` unless the group is dynamic.
pub fn creation_slot(config: &Config, uid: u128) -> Option<u64> {
    match config.origin_of(uid) {
        Origin::Config(_) => None,
        Origin::Catalog(_, slot) => Some(slot.0),
    }
}

/// The votes in a WAL frame, in order, as (group uid, vote). `records` are the bytes after the frame's header.
pub fn votes(records: &[u8]) -> impl Iterator<Item = (u128, Voted)> + '_ {
    Records::new(records).map_while(Result::ok).filter_map(|(header, body, _)| vote_of(&header, body))
}

/// A configuration that was accepted in a slot of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProposedConfiguration {
    /// The group's uid.
    pub uid: u128,
    /// The slot.
    pub slot: u64,
    /// The ballot that first proposed it, packed.
    pub origin: u64,
    /// The checksum of its bytes.
    pub crc: u32,
    /// The replicas that vote under it.
    pub replicas: Vec<u128>,
    /// The phase-2 quorum size; 0 means a majority.
    pub phase_2: u16,
}

/// The configuration that a WAL record accepts, if any.
pub fn configuration_of(header: &RecordHeader, body: &[u8]) -> Option<ProposedConfiguration> {
    if header.kind != kind::ACCEPT || header.flags != CONFIGURATION {
        return None;
    }
    let [slot, _, origin, ..] = header.numbers;
    let configuration = configuration::decode(body)?;
    let replicas = configuration.voters.iter().map(|voter| voter.replica.0).collect();
    let uid = header.uid;
    let crc = header.body_crc;
    let phase_2 = configuration.phase_2;
    Some(ProposedConfiguration { uid, slot, origin, crc, replicas, phase_2 })
}

/// The configurations accepted in a WAL frame. `records` are the bytes after the frame's header.
pub fn configurations(records: &[u8]) -> impl Iterator<Item = ProposedConfiguration> + '_ {
    Records::new(records).map_while(Result::ok).filter_map(|(header, body, _)| configuration_of(&header, body))
}

/// The name and hit count, in this process, of every coverage mark in the core, the WAL and the shard.
pub fn marks() -> Vec<(String, u64)> {
    let core = synod_core::marks::hits().map(|(mark, hits)| (format!("core {mark:?}"), hits));
    let wal = synod_wal::marks::hits().map(|(mark, hits)| (format!("wal {mark:?}"), hits));
    let shard = crate::marks::hits().map(|(mark, hits)| (format!("shard {mark:?}"), hits));
    core.chain(wal).chain(shard).collect()
}

/// Why a shard cannot be recovered from its WAL.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoShard {
    /// Acknowledged entries may be lost: the WAL must be set aside, and a new replica must take its place.
    #[error("{0}")]
    Damaged(String),
    /// The WAL cannot be used as it is.
    #[error("{0}")]
    Refused(String),
}

/// The handshake's information about a peer's shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SimPeer {
    /// The boot count of the peer's process.
    pub boot: u64,
    /// The replica id of the peer's WAL.
    pub replica: u128,
    /// The peer's watermark for the receiving shard's WAL: see [`SimShard::seen`].
    pub seen: u64,
}

/// A simulated shard.
pub struct SimShard {
    shard: Shard,
    seen: Arc<PeerWatermarks>,
    io: node::Io,
}

/// The identity and settings of a [`SimShard`].
#[derive(Clone, Debug)]
pub struct SimPlace {
    /// The shard's number on its node.
    pub shard: usize,
    /// The replica id of its WAL.
    pub replica: u128,
    /// For each shard whose initial members are known, their node and replica ids.
    pub founders: Vec<(usize, Vec<(NodeId, u128)>)>,
    /// The segment size. It may be smaller than a config allows.
    pub segment_bytes: u64,
    /// Cuts memory limits, except the cache's, to an eighth or less, and calls [`SimShard::crowd`].
    pub tight_memory: bool,
    /// If not 0, entries of more than twice this size are split into parts of this size.
    pub part_bytes: usize,
    /// Seeds the randomized timeouts.
    pub seed: u64,
    /// Bytes of a checkpoint to request from a peer at a time.
    pub pull_bytes: u32,
    /// The node's migrations.
    pub moves: SimMoves,
}

/// A node's record of groups migrated between its shards. A real node keeps it in its data directory, and in memory.
#[derive(Clone, Debug)]
pub struct SimMoves {
    durable: Arc<Mutex<Vec<MigratedGroup>>>,
    roster: Arc<Mutex<Roster>>,
    /// Empty until the first resharding: so far, each group's replica id is its WAL's id.
    rules: Arc<Mutex<Vec<ReplicaRule>>>,
    /// The number of attempts to persist an update.
    updates: Arc<AtomicU64>,
    shard_table: Arc<ShardTable>,
    machines_file: Arc<MachinesFile>,
}

impl SimMoves {
    /// A record without migrations.
    pub fn new(config: &Config) -> Self {
        let shard_table = Arc::new(ShardTable::new(config.shard_map(), []));
        Self {
            durable: Arc::default(),
            roster: Arc::default(),
            rules: Arc::default(),
            updates: Arc::default(),
            shard_table,
            machines_file: Arc::default(),
        }
    }

    /// The record after a restart, rebuilt from its durable part.
    #[must_use]
    pub fn started(&self, config: &Config) -> Self {
        let places = places(&self.moved(), config);
        let roster = self.roster.lock().expect("no holder panics").clone();
        Self { shard_table: Arc::new(ShardTable::new(config.shard_map(), places).with_roster(roster)), ..self.clone() }
    }

    /// The record without later changes to the list of state machines, for a process that dies in a state machine's call.
    #[must_use]
    pub fn with_machines_as_now(&self) -> Self {
        Self { machines_file: Arc::new(self.machines_file.copy()), ..self.clone() }
    }

    /// Records that the WAL of one of `shards` shards was replaced: all groups on it now have this replica id.
    pub fn renew(&self, (shard, shards): (usize, usize), replica: u128) {
        let mut moved = self.durable.lock().expect("no holder panics");
        renew_migrated_groups(&mut moved, shard, replica);
        let mut rules = self.rules.lock().expect("no holder panics");
        if !rules.is_empty() {
            add_rule(&mut rules, ReplicaRule { shards: shards as u32, shard: shard as u32, replica });
        }
    }

    /// The replica ids that the handshake of one of `shards` shards announces, if its WAL has the id `log`.
    fn replica_ids(&self, shard: (usize, usize), log: u128) -> ReplicaIds {
        ReplicaIds::of_shard(shard, log, &rules_of_shard(&self.rules.lock().expect("no holder panics"), shard))
    }

    /// The shard that a group is on.
    pub fn shard(&self, group: GroupId) -> usize {
        self.shard_table.shard(group)
    }

    /// The shard of the catalog that decides a group's migrations.
    pub fn directory_shard(&self, group: GroupId) -> usize {
        self.shard_table.catalog_shard(group)
    }

    /// Whether the group with this uid is on `shard`. `configured` is its id if it is a static group.
    pub fn is_on(&self, config: &Config, uid: u128, configured: Option<GroupId>, shard: usize) -> bool {
        let home = || {
            let home = configured.unwrap_or_else(|| config.catalog_of(uid));
            config.shard_map().shard_of(home)
        };
        let moved = self.durable.lock().expect("no holder panics");
        moved.iter().find(|moved| moved.uid(config) == uid).map_or_else(home, |moved| moved.shard as usize) == shard
    }

    /// The dynamic groups that have migrated to `shard`.
    pub fn guests(&self, shard: usize) -> Vec<GroupId> {
        let here = self.shard_table.migrated_dynamic_groups().into_iter().filter(|(_, away)| away.shard == shard);
        here.map(|(group, _)| group).collect()
    }

    fn moved(&self) -> Vec<MigratedGroup> {
        self.durable.lock().expect("no holder panics").clone()
    }

    /// Fails every fourth time: alternately with the update persisted anyway, and with the update lost.
    fn persist(&self, update: MigrationUpdate) -> Result<(), String> {
        let number = self.updates.fetch_add(1, Ordering::Relaxed);
        let fails = number % 4 == 1;
        if !fails || number % 8 == 1 {
            let mut roster = self.roster.lock().expect("no holder panics");
            apply_migration_update(&mut self.durable.lock().expect("no holder panics"), &mut roster, update);
        }
        if fails { Err("a simulated error".into()) } else { Ok(()) }
    }
}

/// A migration message between two shards of a node.
pub struct SimPass(MigrationMessage);

impl std::fmt::Debug for SimPass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "move {} of group {}: {:?}", self.0.number, self.0.group, std::mem::discriminant(&self.0.body))
    }
}

impl SimShard {
    /// Enables the code paths for shards with thousands of groups, however few this shard has.
    pub fn crowd(&mut self) {
        self.shard.crowd();
    }

    /// Reports the disk's free space, in bytes.
    pub fn on_free_space(&mut self, bytes: u64) {
        self.shard.on_free_space(bytes);
    }

    /// Reports a new connection to the same shard on a node with the same shard count.
    pub fn peer_connected(&mut self, node: NodeId, connection: u64, peer: SimPeer) {
        let ShardOf { shard, shards } = self.shard.probe().peers.own_shard();
        self.connected(node, ShardOf { shard, shards }, connection, peer, ReplicaIds::all(peer.replica));
    }

    /// Reports a new connection to `shard` on a node with `shards` shards, whose record is `moves`.
    pub fn shard_connected(
        &mut self,
        address: (NodeId, usize, usize),
        connection: u64,
        peer: SimPeer,
        moves: &SimMoves,
    ) {
        let (node, shard, shards) = address;
        let replica_ids = moves.replica_ids((shard, shards), peer.replica);
        self.connected(node, ShardOf { shard, shards }, connection, peer, replica_ids);
    }

    fn connected(&mut self, node: NodeId, shard: ShardOf, connection: u64, peer: SimPeer, replica_ids: ReplicaIds) {
        let SimPeer { boot, replica, seen } = peer;
        self.shard.peer_connected(
            node,
            connection,
            PeerHello {
                shard,
                version: synod_transport::hello::PROTOCOL_VERSION_MAX,
                boot,
                log: replica,
                replica_ids,
                seen,
                lost: None,
            },
        );
    }

    /// The highest frame of a peer's WAL on which a vote received from `replica` depended.
    pub fn seen(&self, node: NodeId, replica: u128) -> u64 {
        let ShardOf { shard, shards } = self.shard.probe().peers.own_shard();
        self.seen_of((node, shard, shards), replica)
    }

    /// Like [`seen`](Self::seen), for `shard` on a node with `shards` shards.
    pub fn seen_of(&self, (node, shard, shards): (NodeId, usize, usize), replica: u128) -> u64 {
        self.seen
            .of(node, ShardOf { shard, shards })
            .filter(|(of, _)| *of == replica)
            .map_or(0, |(_, sequence)| sequence)
    }

    /// Whether the shard has detected that its WAL has lost votes.
    pub fn is_suspect(&self) -> bool {
        self.shard.has_lost_votes()
    }

    /// The version of the configuration in force in a group, and whether this replica votes under it.
    pub fn configuration(&self, group: GroupId) -> Option<(u64, bool)> {
        let replica = &self.shard.probe().groups[self.shard.probe().groups.find(group)?].replica;
        Some((replica.configuration().version, replica.votes()))
    }

    /// Reports a closed connection.
    pub fn disconnected(&mut self, connection: u64) {
        self.shard.on_closed(connection);
    }

    /// Delivers a wire frame from a peer.
    pub fn receive(&mut self, connection: u64, frame: &Frame<'_>) {
        self.shard.on_peer_frame(connection, frame.header.kind, frame.body);
    }

    /// Proposes entries, optionally in a session (client, first sequence).
    pub fn propose(
        &mut self,
        group: GroupId,
        entries: Entries,
        session: Option<(u64, u64)>,
        handle: Option<(u64, Epoch)>,
        reply: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let submitted_ns = self.shard.probe().cx.now_ns;
        let reply = ProposalReply::Callback(Box::new(reply));
        self.shard.on_request(
            group,
            ShardRequest::Write(WriteRequest::Propose {
                entries,
                kind_fields: KindFields::from_client(session),
                handle,
                submitted_ns,
                permit: None,
                reply,
            }),
        );
    }

    /// Proposes an entry. `reply` gets the state machine's response.
    pub fn execute(
        &mut self,
        group: GroupId,
        entries: Entries,
        reply: impl FnOnce(Result<Executed, ProposeError>) + Send + 'static,
    ) {
        let submitted_ns = self.shard.probe().cx.now_ns;
        let reply = ProposalReply::Executed(Box::new(reply));
        self.shard.on_request(
            group,
            ShardRequest::Write(WriteRequest::Propose {
                entries,
                kind_fields: None,
                handle: None,
                submitted_ns,
                permit: None,
                reply,
            }),
        );
    }

    /// Calls `look` with the group's state machine once `consistency` is met, or with `None` on failure.
    pub fn query(
        &mut self,
        group: GroupId,
        consistency: Consistency,
        wait_ns: u64,
        look: impl FnOnce(Option<&dyn StateMachine>) + Send + 'static,
    ) {
        self.query_point(group, consistency, wait_ns, |answer| look(answer.ok().and_then(|(_, machine)| machine)));
    }

    /// Opens a session. On success, the committed slot is the session id.
    pub fn open_session(&mut self, group: GroupId, reply: impl FnOnce(Outcome) + Send + 'static) {
        let submitted_ns = self.shard.probe().cx.now_ns;
        let reply = ProposalReply::Callback(Box::new(reply));
        self.shard.on_request(
            group,
            ShardRequest::Write(WriteRequest::Session { request: SessionRequest::Open, submitted_ns, reply }),
        );
    }

    /// Sets a group's retention policy.
    pub fn keep_log(&mut self, group: GroupId, keep: crate::config::Retention) {
        let submitted_ns = self.shard.probe().cx.now_ns;
        let reply = ProposalReply::Callback(Box::new(|_| ()));
        self.shard.on_request(
            group,
            ShardRequest::Write(WriteRequest::Session { request: SessionRequest::Keep(keep), submitted_ns, reply }),
        );
    }

    /// Closes a session.
    pub fn close_session(&mut self, group: GroupId, id: u64, reply: impl FnOnce(Outcome) + Send + 'static) {
        let submitted_ns = self.shard.probe().cx.now_ns;
        let reply = ProposalReply::Callback(Box::new(reply));
        self.shard.on_request(
            group,
            ShardRequest::Write(WriteRequest::Session {
                request: SessionRequest::Close(SessionId(id)),
                submitted_ns,
                reply,
            }),
        );
    }

    /// Requests a checkpoint of a group.
    pub fn checkpoint(&mut self, group: GroupId) {
        self.shard.on_request(group, ShardRequest::Checkpoint { reply: Box::new(drop) });
    }

    /// Requests a group's read index at the given consistency.
    pub fn read_index(
        &mut self,
        group: GroupId,
        consistency: Consistency,
        wait_ns: u64,
        reply: impl FnOnce(Result<ReadPoint, ReadError>) + Send + 'static,
    ) {
        let reply = IndexReadReply::Callback(Box::new(reply));
        self.shard.on_request(
            group,
            ShardRequest::ReadPoint { consistency, wait_ns, client: ClientLiveness::default(), reply },
        );
    }

    /// Reads committed entries from `from_index` on. A large entry is returned whole.
    pub fn read(
        &mut self,
        group: GroupId,
        from_index: u64,
        reply: impl FnOnce(Result<CommittedEntries, ReadError>) + Send + 'static,
    ) {
        let bytes_max = 1 << 10;
        let client = ClientLiveness::default();
        let reply = ReplyTo::Callback(Box::new(reply));
        let request = ReadRequest { from_index, bytes_max, wait_until_ns: 0, whole: true, client, reply };
        self.shard.read(group, &Binding::default(), request);
    }

    /// Transfers a group's leadership to another node.
    pub fn transfer(
        &mut self,
        group: GroupId,
        to: NodeId,
        timeout_ns: u64,
        reply: impl FnOnce(Result<(), TransferError>) + Send + 'static,
    ) {
        self.shard.transfer(group, to, timeout_ns, ReplyTo::Callback(Box::new(reply)));
    }

    /// Gives up a group's leadership.
    pub fn resign(&mut self, group: GroupId) -> bool {
        self.shard.resign(group)
    }

    /// Begins a graceful shutdown: transfers leadership, then calls `on_left` with the number of groups transferred.
    pub fn leave(&mut self, on_left: impl FnOnce(usize) + Send + 'static) {
        self.shard.begin_leaving(Box::new(on_left));
    }

    /// The last step of a shutdown: resigns from all groups. One more turn delivers the responses.
    pub fn resign_all(&mut self) {
        self.shard.resign_all();
    }

    /// Whether the shard finds its disk much slower than those of its peers.
    pub fn has_slow_disk(&self) -> bool {
        self.shard.probe().leadership.slow_disk().is_some()
    }

    /// Tells the shard that the node is stopping.
    pub fn stop(&mut self) {
        self.shard.stop();
    }

    /// Whether a shard that is stopping has nothing left to wait for.
    pub fn may_end(&mut self) -> bool {
        self.shard.is_drained()
    }

    /// Requests that a group's log be trimmed below index `before`, within `wait_ns`.
    pub fn trim(&mut self, group: GroupId, before: u64, wait_ns: u64) {
        let until_ns = self.shard.probe().cx.now_ns.saturating_add(wait_ns);
        self.shard.trim(group, before, until_ns, ReplyTo::Callback(Box::new(drop)));
    }

    /// Pins a group's log for a reader, given (index, duration in ns). `None` releases the pin.
    ///
    /// # Errors
    /// If the index is already trimmed, or the log has too many pins.
    pub fn pin(&mut self, group: GroupId, name: &str, index: Option<(u64, u64)>) -> Result<(), String> {
        self.shard.pin(group, name.to_owned(), index).map_err(|error| error.to_string())
    }

    /// Stores a reader's cursor on this replica, or drops the reader, as a client does. No simulator persists cursors.
    ///
    /// # Errors
    /// If the shard has no such group, or the log has too many readers.
    pub fn set_cursor(&mut self, group: GroupId, name: &str, index: Option<u64>) -> Result<(), String> {
        use crate::shard::storage::pins::CursorStep::{AdvanceAll, End, Hold};
        let steps = index.map_or(vec![End], |index| vec![Hold(index), AdvanceAll(index)]);
        for step in steps {
            let updated = self.shard.update_cursor(group, &Default::default(), name.to_owned(), step);
            updated.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// A reader's cursor, as this replica knows it.
    pub fn cursor(&self, group: GroupId, name: &str) -> Option<u64> {
        let groups = self.shard.probe().groups;
        groups[groups.find(group)?].cursors().find(|(reader, _)| *reader == name).map(|(_, index)| index)
    }

    /// Whether a group is migrating to this shard.
    pub fn has_arrivals(&self) -> bool {
        self.shard.probe().catalog.has_arrivals()
    }

    /// Whether the shard rejects all proposals for lack of space.
    pub fn is_full(&self) -> bool {
        self.shard.probe().storage.wal.is_full()
    }

    /// Whether the WAL has an open segment, and no operation on its files waits for the superblock or the driver.
    pub fn are_files_settled(&self) -> bool {
        self.shard.probe().storage.wal.are_files_settled()
    }

    /// The size of the segment files that the WAL's ledger counts on.
    pub fn allocated_bytes(&self) -> u64 {
        self.shard.probe().storage.wal.allocated_bytes()
    }

    /// The size of the WAL's live segments.
    pub fn log_bytes(&self) -> u64 {
        self.shard.probe().storage.wal.writer().bytes_live()
    }

    /// Tells the shard which registrations the node has persisted.
    pub fn introduce(&mut self, known: &Introductions) {
        self.shard.set_registrations(known.clone());
    }

    /// This shard's view of a group.
    pub fn info(&self, group: GroupId) -> Option<GroupInfoV1> {
        self.group_idx(group).map(|idx| self.shard.group_info(idx))
    }

    /// Discards lease grants, as when the process detects that its host was paused.
    pub fn doubt_leases(&mut self) {
        self.shard.on_host_paused();
    }

    /// A group's uid, which identifies it in records.
    pub fn uid(&self, group: GroupId) -> Option<u128> {
        self.group_idx(group).map(|idx| self.shard.probe().groups[idx].ids.uid)
    }

    /// The epoch in which this shard accepts proposals for a group.
    pub fn epoch(&self, group: GroupId) -> Option<Epoch> {
        self.shard.probe().groups.find(group).and_then(|idx| self.shard.probe().groups[idx].epoch())
    }

    /// The votes that a group's replica holds in memory, which may not be durable yet.
    pub fn held(&self, group: GroupId) -> Option<HeldVotes> {
        let replica = &self.shard.probe().groups[self.group_idx(group)?].replica;
        let log = replica.log();
        let value = |slot: u64| {
            let entry = log.get(Slot(slot))?;
            let crc = match &entry.value.body {
                Body::Batch(payload) => payload.header().crc,
                Body::Configuration(configuration) => body_crc(&[&configuration::encode(configuration)]),
                Body::Noop | Body::EpochStart => 0,
            };
            Some((slot, entry.accepted.pack(), entry.value.origin.pack(), crc))
        };
        let values = (log.chosen().0 + 1..=log.last().0).filter_map(value).collect();
        Some(HeldVotes { promised: replica.promised().pack(), chosen: log.chosen().0, values })
    }

    /// Simulates a memory fault by corrupting a group's chained checksum.
    pub fn spoil_chain(&mut self, group: GroupId) {
        let idx = self.group_idx(group).expect("the group is here");
        self.shard.spoil_chain(idx);
    }

    /// The slot up to which this shard knows that every voter has persisted the group's chosen values.
    pub fn low(&self, group: GroupId) -> Option<u64> {
        Some(self.shard.probe().groups[self.group_idx(group)?].replica.low().0)
    }

    /// Requests a change of a group's voters, provided that the configuration still has this `version`.
    pub fn change_membership(
        &mut self,
        group: GroupId,
        version: u64,
        change: MembershipChange,
        timeout_ns: u64,
        reply: Box<dyn FnOnce(MembershipOutcome) + Send>,
    ) {
        let until_ns = self.shard.probe().cx.now_ns + timeout_ns;
        self.shard.change_membership(group, version, change, until_ns, ReplyTo::Callback(reply));
    }

    /// The index of a group, or of the shard's catalog.
    fn group_idx(&self, group: GroupId) -> Option<GroupIdx> {
        if group >= DIRECTORIES {
            self.shard.probe().groups.catalog(self.shard.probe().cx.shard as u64)
        } else {
            self.shard.probe().groups.find_group_or_catalog(group)
        }
    }

    /// Creates a group with the phase-2 quorum size `create`, or drops the group if `create` is `None`.
    pub fn change_groups(
        &mut self,
        group: GroupId,
        create: Option<u16>,
        timeout_ns: u64,
        reply: Box<dyn FnOnce(GroupOutcome) + Send>,
    ) {
        let change = create.map_or(GroupChange::Drop(group, None), |phase_2| GroupChange::Create(group, phase_2));
        let until_ns = self.shard.probe().cx.now_ns + timeout_ns;
        self.shard.change_groups(change, until_ns, ReplyTo::Callback(reply));
    }

    /// Migrates a group to another shard on every node.
    pub fn place_group(
        &mut self,
        group: GroupId,
        shard: usize,
        timeout_ns: u64,
        reply: Box<dyn FnOnce(GroupOutcome) + Send>,
    ) {
        let until_ns = self.shard.probe().cx.now_ns + timeout_ns;
        self.shard.change_groups(GroupChange::Migrate(group, shard), until_ns, ReplyTo::Callback(reply));
    }

    /// Executes a placement command.
    pub fn order(
        &mut self,
        order: &PlacementCommand,
        timeout_ns: u64,
        reply: impl FnOnce(PlacementOutcome) + Send + 'static,
    ) {
        self.shard.execute_placement(order, self.shard.probe().cx.now_ns + timeout_ns, Box::new(reply));
    }

    /// The placement of all groups. Only for a node with one shard.
    pub fn layout(&self) -> Layout {
        let Ok(layout) = Layout::gather(|key, from| Ok::<_, Infallible>(self.shard.layout(key, from, usize::MAX)));
        layout
    }

    /// The placement of a group whose catalog is on this shard.
    pub fn layout_of(&self, group: GroupId) -> Option<GroupLayout> {
        self.shard.layout(group, group, 1).groups.pop().filter(|layout| layout.group == group)
    }

    /// The names of the structures that hold state of dynamic groups.
    pub fn memory_of_dynamic_groups(&mut self) -> Vec<&'static str> {
        self.shard.memory_of_dynamic_groups()
    }

    /// The size of the table of groups, with its tombstones.
    pub fn table_len(&self) -> usize {
        self.shard.probe().groups.len()
    }

    /// Whether the shard would dial a node.
    pub fn needs(&self, node: NodeId) -> bool {
        self.shard.probe().peers.peers_on(node).any(|peer| peer.need.by_this_shard)
    }

    /// Whether any record that a group's replica has written since startup is durable.
    pub fn has_durable_record(&self, group: GroupId) -> bool {
        self.group_idx(group).is_some_and(|idx| self.shard.probe().groups[idx].records.durable.0 > 0)
    }

    /// A group's voters as (node, replica id), and this node's replica incarnation.
    pub fn voters(&self, group: GroupId) -> Option<(Vec<(NodeId, u128)>, u64)> {
        let group = &self.shard.probe().groups[self.group_idx(group)?];
        Some((
            group.replica.configuration().voters.iter().map(|of| (of.node, of.replica.0)).collect(),
            group.incarnation,
        ))
    }

    /// The dynamic groups.
    pub fn made_groups(&self) -> Vec<DynamicGroup> {
        self.shard.dynamic_groups()
    }

    /// Why a full WAL cannot reclaim its oldest segment.
    pub fn why_kept(&self) -> Option<String> {
        self.shard.probe().storage.explain_full_wal(self.shard.probe().cx, self.shard.probe().groups)
    }

    /// The progress of a group's state machine, for failure reports.
    pub fn machine_state(&self, group: GroupId) -> Option<String> {
        let group = &self.shard.probe().groups[self.shard.probe().groups.find(group)?];
        let next = group.delivery.machine_next;
        let feeding = group.delivery.replaying;
        let of = &group.checkpoints;
        let first = group.first_index();
        let last = group.replica.log().last();
        Some(format!("log from index {first} to slot {last} machine next {next} feeding {feeding} {of:?}"))
    }

    /// The size and limit of each of the shard's queues. Call it after a turn.
    pub fn census(&self) -> [Bound; 26] {
        self.shard.census()
    }

    /// Every WAL frame up to this sequence is durable.
    pub fn durable_through(&self) -> u64 {
        self.shard.probe().storage.wal.writer().durable_through()
    }
}
