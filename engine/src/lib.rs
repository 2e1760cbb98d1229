//! Synod: a thread-per-core replication engine.
//!
//! A database embeds Synod as its replicated log. A *cluster* of nodes runs many independent logs, called *groups*, with
//! Multi-Paxos. Each core of a node is a *shard*: it owns some of the groups, and has its own write-ahead log on its own
//! io_uring and its own TCP connections. Shards share nothing and talk over lock-free channels.
//!
//! # Use
//! Make a [`Config`], [`Node::init`] its directory once, [`Node::start`] it, and take a [`Handle`]:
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
//! [`Handle::submit`] works at any node, and waits for a leader. At the leader, [`Handle::propose`] is faster, and a
//! [`Producer`] on the shard's own thread is fastest. [`client`] talks to a node in another process.
//!
//! Committed entries are delivered in order to a [`StateMachine`], on the group's shard or on
//! [apply threads](Options::apply_threads); to a [`Subscription`] on any thread; or through [`Handle::read`].
//!
//! The Cargo features `uring`, `tls` and `metrics` are on by default. Without io_uring, nodes use a [portable driver](IoDriver).
//! With the feature `testing`, the module `testing` has a cluster and a simulator for your own tests.
//!
//! # What an outcome means
//! `Ok`: the entry is durable on a quorum and applied here; every replica's log will have it at this index. Of the errors,
//! [`ProposeError::Rejected`] and [`ProposeError::Superseded`] mean that it never takes effect, and [`ProposeError::Unknown`]
//! that it may. In a [`Session`] an unknown proposal can safely be repeated: it takes effect once. `submit` does that for you.
//!
//! # Parts
//! `ARCHITECTURE.md` has the map of the folders, and the order in which they may know each other.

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

/// How nodes are connected: the interface for bringing your own connections, through
/// [`Options::transport`](crate::Options::transport).
pub use synod_transport::net::transport;

/// Whom certificates name, and certificates for trials. [`TlsConfig`] turns TLS on.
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
pub use shard::events::{Event, OnEvent};
pub use shard::producers::{LocalShard, Producer};
pub use start::reshard::RehomeError;
