//! Synod is the replicated log inside a database: a thread-per-core Multi-Paxos engine that you embed.
//!
//! A cluster of [`Node`]s runs many independent logs, called *groups*. An *entry* is a byte string. It is *committed*
//! once it is durable on a quorum, and then has the same *index* on every replica. You use a node through its
//! [`Handle`], in one of two ways.
//!
//! # A replicated state machine
//! Every replica applies the same entries in the same order. Writes and linearizable reads work at any of them.
//!
//! ```no_run
//! use std::{sync::Arc, time::Duration};
//! use synod::{CommittedBatch, Config, Consistency, MachineError, Node, Options, StateMachine};
//!
//! struct Counter(usize);
//!
//! impl StateMachine for Counter {
//!     fn durable_index(&self) -> u64 {
//!         0 // The state is in memory, so a restart replays the log.
//!     }
//!
//!     fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
//!         self.0 += batch.entries.len();
//!         Ok(())
//!     }
//! }
//!
//! fn main() -> Result<(), synod::Error> {
//!     let config = Config::read("node-1.toml".as_ref())?; // `Node::init(&config)?` once, for a new node
//!     let mut options = Options::default();
//!     options.machines = Some(Arc::new(|_group| Ok(Some(Box::new(Counter(0))))));
//!     let node = Node::start(config, options)?;
//!
//!     let (handle, timeout) = (node.handle(), Duration::from_secs(10));
//!     handle.submit(1, b"tick", timeout).wait()?; // or .await, on any executor
//!     let ticks = handle.query(1, Consistency::Linearizable, timeout, |of: &Counter| of.0).wait()?;
//!     println!("{ticks} ticks");
//!     Ok(())
//! }
//! ```
//!
//! # A database's write-ahead log
//! A primary appends its own records, in order. A successor fences that primary, and replays the records.
//!
//! ```no_run
//! # fn redo(_: &[u8]) {}
//! async fn take_over(handle: &synod::Handle) -> Result<(), synod::Error> {
//!     let mut writer = handle.open_log(1).exclusive_writer().await?; // Earlier writers can append no more.
//!     let mut index = writer.opened_at().first_index;
//!     while index < writer.opened_at().next_index {
//!         let read = handle.read(1, index, std::time::Duration::from_secs(10)).await?;
//!         read.entries.iter().for_each(redo);
//!         index += read.entries.len() as u64;
//!     }
//!     writer.append(b"begin").await?; // Appends are pipelined.
//!     let commit = writer.append(b"commit").await?;
//!     println!("durable up to index {}", commit.await?);
//!     Ok(())
//! }
//! ```
//!
//! # When a call fails
//! Every error converts into [`Error`], which has a [`kind`](Error::kind), and says whether [to retry](Error::is_retryable)
//! and whether a write [may have taken effect](Error::may_have_taken_effect).
//!
//! # Where to find the rest
//!
//! | for | modules |
//! |---|---|
//! | applications | [`config`], [`machine`], [`log`], [`client`], [`error`], [`limits`]; `testing`, with that feature |
//! | operations | [`admin`], [`placement`], [`monitoring`], [`backup`], [`tls`] |
//! | more throughput | [`batch`], [`propose`], [`shard_local`] |
//! | extensions | [`rpc`], [`log_store`], [`transport`], [`clock`] |
//!
//! The Cargo features `uring`, `tls` and `metrics` are on by default. Without io_uring, nodes use a
//! [portable driver](config::IoDriver).

mod api;
mod bytes;
mod checkpoint;
pub mod client;
pub mod clock;
mod codec;
pub mod config;
mod data_dir;
pub mod error;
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
mod protocol;
mod random;
mod shard;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;
mod stable_layout;
mod start;
mod state;
#[cfg(feature = "testing")]
pub mod testing;

pub use api::{batch, limits, placement};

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
    pub use crate::api::backup::{BackupStatus, Beginning, CheckpointFile, Claim, GroupState, LastRequest, Opening};
    pub use crate::client::async_client::source::Source;
    pub use crate::client::log::download::Download;
    pub use crate::client::log::restore::{Restore, Upload};
    pub use crate::client::log::survivor::Survivor;
}

/// Certificate identities and roles, and a CA for development. [`TlsConfig`](config::TlsConfig) enables TLS.
pub mod tls {
    #[cfg(feature = "tls")]
    pub use synod_transport::tls::DevAuthority;
    pub use synod_transport::tls::{Access, Principal, TlsError};
}

/// Groups, members and readers' cursors, as [`Handle`] and [`Client`](client::Client) manage them; and offline tools.
pub mod admin {
    pub use crate::api::groups::{DynamicGroup, GroupOutcome, catalog_group};
    pub use crate::api::holes::{Hole, HoleState, NeededCopy};
    pub use crate::api::membership::{Membership, MembershipChange, MembershipOutcome};
    pub use crate::client::admin::abandon::{GroupSurvey, SurveyedReplica};
    pub use crate::client::admin::change_nodes::{NodeChange, NodeProgress};
    pub use crate::config::introductions::{NodeRegistration, RegisterOutcome};
    pub use crate::protocol::group_info::GroupInfo;
    #[doc(inline)]
    pub use crate::protocol::log_requests::Cursor;
    pub use crate::start::{inspect, repair};
}

/// More for a [`StateMachine`]: checkpoints that are files, several state machines in a group, and format versions.
pub mod machine {
    pub use crate::api::checkpoint_files::{CheckpointFiles, ReceivedFiles};
    pub use crate::api::formats::{Format, Formats};
    pub use crate::api::machine::MachineFactory;
    pub use crate::api::router::Router;
}

/// Writing at the leader, for callers that handle leader changes themselves. Begin at [`Handle::propose`].
pub mod propose {
    pub use crate::api::outcome::{Epoch, Outcome};
    pub use crate::node::handle::{Proposer, Session};
}

/// Your own code on a shard's thread. Begin at [`Handle::on_shard`] or [`Handle::serve_on_shard`].
pub mod shard_local {
    pub use crate::node::shard_stream::{ShardReader, ShardStream, ShardWriter};
    pub use crate::shard::requests::producers::{LocalShard, Producer};
}

/// Requests between the programs that embed a cluster's nodes. Begin at [`Handle::call`].
pub mod rpc {
    pub use crate::api::calls::{Call, RpcError};
}

/// The items of higher layers that users find in [`config`].
mod startup {
    pub use crate::data_dir::bootstrap::Origin;
    pub use crate::node::bootstrap::Bootstrap;
    pub use crate::node::{OnFatal, new_cluster_id};
    pub use crate::shard::context::events::OnEvent;
}

pub use api::batch::Entries;
pub use api::error::{Error, ErrorKind};
pub use api::groups::GroupError;
pub use api::machine::{Checkpoint, CommittedBatch, MachineError, StateMachine};
pub use api::outcome::{Committed, Executed, ExecutedBatch, GroupId, NodeId};
pub use api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
pub use api::request_id::RequestId;
pub use api::submit::SubmitError;
#[doc(inline)]
pub use config::{Config, Member};
pub use node::handle::{Handle, Pending, Subscription};
pub use node::{Node, Options, StartError};
pub use shard::context::events::Event;
