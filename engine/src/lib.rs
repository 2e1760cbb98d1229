//! Synod: a thread-per-core replication engine.
//!
//! A database embeds Synod as its replicated log. A *cluster* of nodes runs many independent logs, called *groups*, with
//! Multi-Paxos. Each core of a node is a *shard*: it owns some of the groups, and has its own write-ahead log on its own
//! io_uring and its own TCP connections. Shards share nothing and talk over lock-free channels.
//!
//! # Getting started
//! Create a [`Config`], initialize the data directory once with [`Node::init`], call [`Node::start`], and get a
//! [`Handle`]:
//!
//! ```no_run
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use synod::{Config, Node, Options};
//! let config = Config::read("node-1.toml".as_ref())?;
//! let node = Node::start(config, Options::default())?;
//! let committed = node.handle().submit(1, b"hello", Duration::from_secs(10)).wait()?.committed; // or .await
//! println!("slot {}, index {}", committed.slot, committed.first_index);
//! # Ok(())
//! # }
//! ```
//!
//! [`Handle::submit`] works on any node: it waits for a leader and forwards the entry. On the leader,
//! [`Handle::propose`] is faster, and a [`Producer`] on the shard's thread is fastest. Remote callers use [`client`].
//! A primary that streams its own write-ahead log uses a fenced [`log::Writer`].
//!
//! Committed entries are delivered in order to a [`StateMachine`], on the group's shard or on
//! [apply threads](Options::apply_threads); to a [`Subscription`] on any thread; or through [`Handle::read`].
//!
//! The Cargo features `uring`, `tls` and `metrics` are on by default. Without io_uring, nodes use a [portable driver](IoDriver).
//! With the feature `testing`, the module `testing` has a cluster and a simulator for your own tests.
//!
//! # Proposal outcomes
//! `Ok` means that the entry is durable on a quorum and applied locally; every replica will have it at this index.
//! After [`ProposeError::Rejected`] or [`ProposeError::Superseded`] the entry never takes effect; after
//! [`ProposeError::Unknown`] it may. A [`Session`] deduplicates retries, so such an entry takes effect exactly once.
//! `submit` retries for you.
//!
//! # Terms
//! - A *slot* is one Paxos instance and holds a batch of entries. An *index* numbers a single entry.
//! - *Static* groups come from [`Config::groups`]. *Dynamic* groups ([`MadeGroup`]) are created at run time.
//! - A *catalog* is a replicated list of groups; names in the API say "directory" ([`directory_group`]).
//! - A *checkpoint* is a snapshot of a state machine. To *trim* a log is to delete a prefix of it.
//! - An *answer* is the result that a state machine returns for an entry ([`CommittedBatch::answer`]).
//!
//! `ARCHITECTURE.md` describes the modules and their layering.

mod api;
mod checkpoint;
pub mod client;
mod clock;
mod codec;
mod config;
mod data_dir;
#[cfg(test)]
mod formats_test;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod fuzzing;
pub mod log_store;
mod marks;
mod metrics;
pub mod monitoring;
mod node;
mod platform;
mod random;
mod shard;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod start;
mod state;
#[cfg(feature = "testing")]
pub mod testing;

pub use api::{batch, limits, placement};
pub use config::hosts;
pub use start::{inspect, repair};

/// The interface for custom connections between nodes; see [`Options::transport`](crate::Options::transport).
pub use synod_transport::net::transport;

/// A group as a database's write-ahead log: ordered and fenced writers, truncation, and seals. Begin at [`Log`](log::Log).
pub mod log {
    pub use crate::api::log::{Bounds, LogError};
    pub use crate::client::log::Log;
    pub use crate::client::log::commit::Commit;
    pub use crate::client::log::writer::Writer;
}

/// The primitives of backups: [fetching a checkpoint](log::Log::fetch_checkpoint), [beginning a group](log::Log::begin) from
/// one, and [following a group](backup::Source). The crate `synod-archive` builds continuous backups on them.
pub mod backup {
    pub use crate::api::backup::{Beginning, CheckpointFile, Claim, GroupState, LastRequest, Opening};
    pub use crate::client::async_client::source::Source;
    pub use crate::client::log::download::Download;
    pub use crate::client::log::restore::{Restore, Upload};
}

/// Certificate identities and roles, and a CA for development. [`TlsConfig`] enables TLS.
pub mod tls {
    #[cfg(feature = "tls")]
    pub use synod_transport::tls::DevAuthority;
    pub use synod_transport::tls::{Access, Principal, TlsError};
}

pub use crate::api::reads::{CommittedEntries, ReadError};
pub use api::batch::{Batch, Entries};
pub use api::calls::{Call, CallError};
pub use api::checkpoint_files::{CheckpointFiles, ReceivedFiles};
pub use api::formats::{Format, Formats};
pub use api::groups::{GroupError, GroupOutcome, MadeGroup, directory_group};
pub use api::keep::Keep;
pub use api::machine::{Checkpoint, CommittedBatch, MachineError, MachineFactory, StateMachine};
pub use api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
pub use api::outcome::{
    Committed, Epoch, Executed, ExecutedBatch, GroupId, NodeId, Outcome, Overload, ProposeError, Rejection,
    TransferError,
};
pub use api::reads::{Consistency, ReadPoint};
pub use api::router::Router;
pub use api::submit::{RequestId, SubmitError};
pub use clock::{now_ns, time_text, uptime};
pub use config::introductions::{IntroduceError, IntroduceOutcome, Introduction};
#[doc(hidden)]
pub use config::typed_file::read as read_toml;
pub use config::{
    Cluster, ClusterConfig, Config, ConfigError, DiskBackend, IoDriver, LoneWrite, Member, MetricsConfig, Sync,
    TlsConfig,
};
pub use data_dir::bootstrap::Origin;
pub use data_dir::error::DirectoryError;
pub use metrics::{Datagrams, Phases};
pub use node::bootstrap::Bootstrap;
pub use node::handle::{Handle, Pending, Proposer, Session, Subscription};
pub use node::shard_stream::{ShardReader, ShardStream, ShardWriter};
pub use node::{Node, OnFatal, Options, StartError, new_cluster_id};
pub use shard::context::events::{Event, OnEvent};
pub use shard::requests::producers::{LocalShard, Producer};
pub use start::reshard::RehomeError;
