//! The state that every component of a shard needs: the clock, the node's config, and the ways to report to the
//! driver and to the embedder.
//!
//! Invariant: time and randomness come only from the driver and the seed, so the simulator can replay a run.

pub(crate) mod counters;
pub(crate) mod due;
pub(crate) mod events;
pub(crate) mod request_address;
pub(crate) mod timeouts;

use std::net::SocketAddr;
use std::sync::Arc;

use crate::api::outcome::{GroupId, NodeId};
use crate::api::shard_map::ShardMap;
use crate::api::shard_table::ShardTable;
use crate::config::Config;
use crate::config::introductions::Introductions;
use crate::metrics::Phases;
use crate::protocol::message::ClientRequest;
use crate::shard::context::request_address::RequestAddress;
use crate::state::cursors::SharedCursors;
use crate::state::large::LargePermit;
use counters::ShardCounters;
use due::Due;
use events::OnEvent;
use timeouts::Timeouts;

/// A request from the shard to its driver, other than a disk operation or a send.
#[derive(Debug)]
pub(crate) enum Notice {
    /// A peer sent node registrations that this node has not persisted yet.
    Registrations(Introductions),
    /// Close this connection: the other end sent invalid data or is not reading.
    Close(u64),
    /// Route a client request through the mailbox, possibly to another shard.
    /// An upload's permit keeps the room for a large entry until the request takes its own permit.
    Forward(RequestAddress, ClientRequest, Option<LargePermit>),
    /// A client connection now has the receive buffer that it has waited for.
    Receive(u64),
    /// Forget the readers' cursors in a group that has left the node: id and uid.
    ForgetCursors(GroupId, u128),
    /// Persist the shared cursors of the group with this id and uid.
    SharedCursors(GroupId, u128, SharedCursors),
}

pub(crate) struct Context {
    /// Requests to the driver, which drains them.
    pub(crate) notices: Vec<Notice>,
    /// Latency histograms for the phases of a commit.
    pub(crate) phases: Phases,
    pub(crate) counters: ShardCounters,
    /// The driver's last clock reading. The shard never reads a clock itself.
    pub(crate) now_ns: u64,
    pub(crate) due: Due,
    /// The WAL has opened its first segment, so timers run.
    pub(crate) started: bool,
    pub(crate) node: u64,
    /// This shard's number.
    pub(crate) shard: usize,
    /// How many shards the node has.
    pub(crate) shards: usize,
    pub(crate) shard_map: ShardMap,
    /// The current shard of every group on the node.
    pub(crate) shard_table: Arc<ShardTable>,
    /// The state of a xorshift generator; never 0.
    random: u64,
    /// The fatal error that stops this shard.
    fatal: Option<String>,
    /// Shutdown has begun.
    pub(crate) stopping: bool,
    /// The embedder's event listener.
    pub(crate) listener: Option<OnEvent>,
    pub(crate) timeouts: Timeouts,
    /// The node's config, with the nodes that were registered since the start.
    pub(crate) config: Config,
}

impl Context {
    pub(crate) fn new(config: Config, shard: usize, shard_table: Arc<ShardTable>, seed: u64) -> Self {
        assert!(shard < config.shards, "the shard number is below the shard count");
        Self {
            now_ns: 1,
            node: config.node,
            shard,
            shards: config.shards,
            shard_map: config.shard_map(),
            shard_table,
            timeouts: Timeouts::new(config.leader_timeout_ms),
            config,
            due: Due::default(),
            started: false,
            stopping: false,
            random: seed | 1,
            fatal: None,
            notices: Vec::new(),
            listener: None,
            phases: Phases::default(),
            counters: ShardCounters::default(),
        }
    }

    pub(crate) fn random_in(&mut self, range: std::ops::Range<u64>) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        range.start + self.random % (range.end - range.start)
    }

    /// Stops the shard with a fatal error.
    pub(crate) fn fail(&mut self, reason: String) {
        self.fatal = Some(reason);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.fatal.is_some()
    }

    /// Returns the fatal error, if there is one.
    pub(crate) fn check_failure(&self) -> Result<(), String> {
        match &self.fatal {
            Some(reason) => Err(reason.clone()),
            None => Ok(()),
        }
    }

    /// Whether this node is a witness: its replicas store votes but no entries.
    pub(crate) fn is_witness(&self) -> bool {
        self.config.is_witness(self.node)
    }

    /// Another node's listen address.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.config.members.iter().find(|member| member.node == node).map(|member| member.address)
    }
}
