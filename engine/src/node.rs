//! A running node, and the state that its threads share.
//!
//! A node's life cycle is in [`init`], [`startup`] and [`shutdown`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock, RwLock, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use synod_transport::net::listen::ServingListener;
use synod_transport::net::transport::Transport;
use synod_transport::tls::Tls;

use crate::api::machine::MachineFactory;
use crate::api::outcome::NodeId;
use crate::api::shard_table::ShardTable;
use crate::config::{Config, ConfigError, Member};
use crate::data_dir::error::DataDirError;
use crate::data_dir::founders::LearnedFounders;
use crate::data_dir::introductions::IntroductionsFile;
use crate::data_dir::meta::{DataDir, DataDirLock};
use crate::data_dir::peers::Peers;
use crate::data_dir::pins::Pins;
use crate::data_dir::seen::PeerWatermarks;
use crate::log_store::LogStore;
use crate::monitoring::server::Server;
use crate::node::dialers::Dialers;
use crate::node::handle::Handle;
use crate::node::mailbox::MailSender;
use crate::node::registration::Registrar;
use crate::platform::process::Process;
use crate::platform::threads;
use crate::random::random_u128;
use crate::shard::context::events::OnEvent;
use crate::start::reshard::ReshardError;

mod admission;
mod apply_threads;
mod balancer;
pub(crate) mod bootstrap;
mod calls;
mod certificates;
mod checkpoint_thread;
mod clone_check;
mod cpus;
mod data_dir_watch;
mod descriptors;
pub(crate) mod dialers;
mod dialing;
mod event_log;
mod fatal;
pub(crate) mod handle;
mod init;
mod leader_changes;
mod listening;
pub(crate) mod mailbox;
mod memory_limit;
mod monitor;
mod newcomers;
mod peer_watch;
mod presence;
pub(crate) mod registration;
pub(crate) mod runtime;
mod shard_pairs;
pub(crate) mod shard_stream;
mod shard_threads;
mod shutdown;
mod startup;
mod superblock_thread;
mod thread_limit;
pub(crate) mod thread_start;
mod watchdog;

use apply_threads::ApplyThreads;
use event_log::{EventLogger, LogDedup};

/// The DNS timeout for this node's own address, or that of a node being registered.
const DNS_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a node cannot be initialized or started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The config is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The data directory is unusable.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// The config changes the shard count, and resharding the data directory failed.
    #[error(transparent)]
    Reshard(#[from] ReshardError),
    /// The listen address cannot be bound.
    #[error("{error}")]
    Listen {
        /// The address.
        address: std::net::SocketAddr,
        /// The cause.
        error: std::io::Error,
    },
    /// A shard cannot start.
    #[error("shard {shard}: {reason}")]
    Shard {
        /// The shard's number.
        shard: usize,
        /// The cause and the remedy.
        reason: String,
    },
}

/// A handler for fatal errors; the argument is the reason. Without one, the node logs the reason and exits the process
/// at once with status 1, or aborts if the cause is a bug: a node must never keep running with a dead shard.
pub type OnFatal = Arc<dyn Fn(&str) + Send + std::marker::Sync>;

/// The embedder's hooks and settings that are not part of the [`Config`].
#[derive(Clone, Default)]
pub struct Options {
    /// Creates the groups' state machines. Without it there are none, and the log can only be read.
    #[doc(alias = "state_machines")]
    pub machines: Option<MachineFactory>,
    /// The number of threads, at most 1024, that run the state machines' `apply`, `checkpoint` and queries, in order
    /// within each group. There a state machine may block without stalling commits or elections. It occupies a thread
    /// meanwhile, so allow one per group that may block at the same time. With 0, state machines run on their shards,
    /// which is faster if they never block.
    pub apply_threads: usize,
    /// Called when a shard fails or the data directory disappears, after the node's shards have stopped. It waits at most 3 s
    /// for a shard that is blocked. Drop the [`Node`] afterwards, on another thread.
    pub on_fatal: Option<OnFatal>,
    /// Called for group events, such as leader and membership changes.
    pub events: Option<OnEvent>,
    /// The WAL storage; by default, files in the data directory, as set by [`Config::disk`]. A node must always use the
    /// same store: with a different one it finds its WALs missing and refuses to start.
    pub log_store: Option<Arc<dyn LogStore>>,
    /// A custom transport; the default is TCP. All nodes of a cluster must use the same transport. This crate's clients
    /// and the tools connect only by TCP.
    pub transport: Option<Arc<dyn Transport>>,
    /// Runs the io_uring driver without a glommio executor, which only your own glommio tasks need. glommio 0.9 never
    /// closes an executor's eventfd, so set this in a process that starts many nodes.
    pub without_glommio: bool,
}

/// A running node. Dropping it stops it as [`Node::shutdown`] does. In a forked child, neither has an effect.
pub struct Node {
    handle: Handle,
    shared: Arc<Shared>,
    senders: Vec<MailSender>,
    listener: Option<ServingListener>,
    threads: Vec<JoinHandle<()>>,
    shards: Vec<JoinHandle<()>>,
    apply_threads: Option<ApplyThreads>,
    dialers: Arc<Dialers>,
    registrar: Registrar,
    /// Dropping this stops the data directory watcher.
    watch: Option<mpsc::Sender<()>>,
    event_logger: EventLogger,
    server: Option<Server>,
    process: Process,
    /// Released last, since another process may then use the data directory.
    lock: Option<DataDirLock>,
}

/// The state shared by the node's threads.
struct Shared {
    config: Config,
    cluster: u128,
    directory: DataDir,
    peers: Peers,
    founders: LearnedFounders,
    presence: presence::Presence,
    introduced: IntroductionsFile,
    /// The configured and registered nodes, including this one. Only these are accepted and dialed.
    members: RwLock<Vec<Member>>,
    /// By shard.
    seen: Vec<Arc<PeerWatermarks>>,
    logs: Arc<dyn LogStore>,
    transport: Option<Arc<dyn Transport>>,
    tls: Option<Arc<Tls>>,
    started: AtomicBool,
    /// Leadership transfer for shutdown has begun; the node still serves requests.
    leaving: AtomicBool,
    stopping: AtomicBool,
    ended: AtomicBool,
    /// Maps each group to its shard.
    shard_table: Arc<ShardTable>,
    pins: Arc<Pins>,
    /// The disconnected peers: since when, and why.
    away: Mutex<BTreeMap<NodeId, (u64, String)>>,
    /// The addresses that peers advertise, where they differ from those in `members`.
    advertised: Mutex<BTreeMap<NodeId, dialing::Advertised>>,
    /// The recently logged reasons for rejecting connections.
    refusals: LogDedup,
    /// The number of rejected connections.
    refused: AtomicU64,
    overdue: Mutex<monitor::Overdue>,
    metrics_address: Arc<OnceLock<SocketAddr>>,
}

impl Node {
    /// Returns a handle for using the node from any thread.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }
}

/// Starts one of the threads that [`thread_limit`] has checked.
fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    cpus::as_helper(|| threads::spawn(name, run))
        .unwrap_or_else(|error| panic!("the system refuses the thread {name} ({error}): {}", thread_limit::ADVICE))
}

/// The message of a panic.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|s| (*s).into())).unwrap_or_else(|| "a panic".into())
}

/// Generates a random id for a new cluster.
pub fn new_cluster_id() -> u128 {
    random_u128()
}
