//! A running node: its data directory, shard threads, watchdog, listener and dialers.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, RwLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use synod_transport::hello::{Extension, Hello, HelloReply, HelloStatus, Role};
use synod_transport::net::listen::{Listener, ServingListener, reply};
use synod_transport::net::socket::Socket;
use synod_transport::net::transport::Transport;
use synod_transport::tls::Tls;

use crate::api::machine::MachineFactory;
use crate::api::outcome::NodeId;
use crate::api::shard_table::ShardTable;
use crate::clock::{PauseDetector, now_ns, time_text};
use crate::config::hosts;
use crate::config::{Config, ConfigError, DiskBackend, Member};
use crate::data_dir::bootstrap::Origin;
use crate::data_dir::disks;
use crate::data_dir::error::DataDirError;
use crate::data_dir::founders::LearnedFounders;
use crate::data_dir::introductions::IntroductionsFile;
use crate::data_dir::meta::{self, DataDir, DataDirLock, MetaV8};
use crate::data_dir::peers::{Owner, Peers};
use crate::data_dir::pins::Pins;
use crate::data_dir::seen::PeerWatermarks;
use crate::data_dir::volume;
use crate::log_store::{CheckedStore, LogStore};
use crate::monitoring::server::Server;
use crate::node::cpus::Pinning;
use crate::node::dialers::{DialerEvent, Dialers};
use crate::node::handle::Handle;
use crate::node::mailbox::{Mail, MailSender, Mailbox, mailbox};
use crate::node::registration::Registrar;
use crate::node::runtime::{Built, Setup};
use crate::platform::process::Process;
use crate::platform::threads;
use crate::random::random_u128;
use crate::shard::context::events::OnEvent;
use crate::shard::leadership::transfer::shutdown::LEAVE_TIME_MAX;
use crate::start::open_log::Opening;
use crate::start::repair;
use crate::start::reshard::{self, ReshardError};
use crate::state::large::LargeBudget;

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
mod leader_changes;
pub(crate) mod mailbox;
mod memory_limit;
mod monitor;
mod peer_watch;
mod presence;
pub(crate) mod registration;
pub(crate) mod runtime;
mod shard_pairs;
pub(crate) mod shard_stream;
mod superblock_thread;
mod thread_limit;
pub(crate) mod thread_start;
mod yielding;

use apply_threads::{APPLY_THREADS_MAX, ApplyThreads};
use event_log::{EventLogger, LogDedup};
use fatal::Fatal;
use handle::Pending;
use registration::members;

/// How often the watchdog checks the shard threads and the host's clock.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node keeps redirecting clients after transferring leadership. A request that hits a closing connection
/// has an unknown outcome.
const REDIRECT_TIME: Duration = Duration::from_millis(50);
/// How long a stopping node waits for its state machines.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How much longer a stopping node waits for its other threads.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The DNS timeout for this node's own address, or that of a node being registered.
const DNS_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a node cannot be initialized or started.
#[derive(Debug, thiserror::Error)]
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

impl StartError {
    /// Constructs a [`StartError::Reshard`] under its name in release bb8ef8d. Patterns must use the new name.
    #[expect(non_snake_case, reason = "it stands in for the variant")]
    pub const fn Rehome(error: ReshardError) -> Self {
        Self::Reshard(error)
    }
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
    /// Creates the data directory of an initial member of a new cluster. A node starts only from an initialized data
    /// directory. Initialize each node only once: a node that has voted and then lost its data must not come back
    /// empty, see [`init_replacement`]. An interrupted call can be repeated.
    ///
    /// The groups of a new cluster start once all its nodes have contacted each other.
    ///
    /// [`init_replacement`]: Self::init_replacement
    ///
    /// # Errors
    /// When the config is invalid or the data directory is not new.
    pub fn init(config: &Config) -> Result<(), StartError> {
        Self::create_data_dir(config, Origin::Founder)
    }

    /// Creates the data directory of a node that joins an existing cluster, with a node id that the cluster has never
    /// used. It does not vote until it is added to the groups: see [`Handle::change_membership`]. The running nodes
    /// accept it once it is registered with one of them ([`Handle::register_node`]). Nodes that list it in the `members` of
    /// their config need no registration, but read the config only at startup.
    ///
    /// The new node's config lists the seed nodes through which it finds the cluster and learns of other registered
    /// nodes.
    ///
    /// # Errors
    /// When the config is invalid or the data directory is not new.
    pub fn init_joining(config: &Config) -> Result<(), StartError> {
        if config.members.len() == 1 {
            return Err(ConfigError::Invalid(
                "a node that joins must have the cluster's other nodes among its `members`".into(),
            )
            .into());
        }
        Self::create_data_dir(config, Origin::Joiner)
    }

    /// Creates a data directory to replace one that a node has lost permanently. From the first contact on, the other
    /// nodes accept only the replacement, so never start the lost one again. The node's votes are gone: it does not
    /// vote until the groups' configurations include its new replicas.
    ///
    /// # Errors
    /// When the config is invalid or the data directory is not new.
    pub fn init_replacement(config: &Config) -> Result<(), StartError> {
        if config.members.len() == 1 {
            return Err(ConfigError::Invalid(
                "the only node of a cluster cannot be replaced, because no other node has its data: put its directory \
                 back"
                    .into(),
            )
            .into());
        }
        Self::create_data_dir(config, Origin::Replacement)
    }

    fn create_data_dir(config: &Config, origin: Origin) -> Result<(), StartError> {
        let (meta, founding) = Self::new_identity(config, origin)?;
        Ok(volume::init(&config.dir, &meta, founding)?)
    }

    /// The `meta` of a new data directory, and the cluster's initial members if the node is one of them.
    fn new_identity(config: &Config, origin: Origin) -> Result<(MetaV8, Vec<NodeId>), StartError> {
        config.validate()?;
        let cluster = config.cluster_id().expect("validated");
        let shards = (config.shards, config.first_shards());
        let groups = (config.groups, config.phase_2);
        let witness = config.is_witness(config.node);
        if origin == Origin::Founder {
            config.check_initial_voters(&config.nodes())?;
            if config.members.len() > 1 && config.first_shards() != config.shards {
                let text = "the first nodes of a cluster begin with the same number of `shards`: leave `first_shards` out, \
                            and change `shards` once they have all met";
                return Err(ConfigError::Invalid(text.into()).into());
            }
        }
        let meta = MetaV8::generate(cluster, config.node, shards, groups, (witness, origin == Origin::Replacement));
        reshard::check_rules(&meta, config.shards)?;
        let founding = if origin == Origin::Founder { config.nodes() } else { Vec::new() };
        Ok((meta, founding))
    }

    /// Starts a node: locks its data directory, recovers its shards, listens, and connects to its peers. If the config
    /// changes the shard count, the WALs are first copied, which takes time and doubles the disk usage meanwhile.
    ///
    /// # Errors
    /// The reason why the node cannot start, with the remedy.
    pub fn start(mut config: Config, options: Options) -> Result<Self, StartError> {
        config.validate()?;
        config.make_paths_absolute();
        if options.apply_threads > APPLY_THREADS_MAX {
            return Err(ConfigError::Invalid(format!("`apply_threads` must be at most {APPLY_THREADS_MAX}")).into());
        }
        if config.udp_lane && options.transport.is_some() {
            return Err(ConfigError::Invalid(
                "`udp_lane` requires the default TCP transport, but this node has a custom transport: leave it out"
                    .into(),
            )
            .into());
        }
        let cluster = config.cluster_id().expect("validated");
        if config.tls.is_some() && options.transport.is_some() {
            let text = "[tls] requires the default TCP transport, but this node has a custom transport: leave it out";
            return Err(ConfigError::Invalid(text.into()).into());
        }
        let tls = config.tls.as_ref().map(|tls| tls.load(cluster, Some(config.node)).map(Arc::new)).transpose()?;
        config.io = config.io.resolve(config.shards)?;
        // Lock the data directory before binding, so that a second process with the same config fails on the lock.
        let (directory, mut lock) = DataDir::open(
            &config.dir,
            cluster,
            config.node,
            (config.groups, config.phase_2, config.is_witness(config.node)),
        )?;
        lock.claim_disks(&config, &directory)?;
        repair::warn_of_repairs(directory.path());
        disks::warn_if_in_memory(&config);
        let first = directory.first();
        if let Some(said) = config.first_shards.filter(|said| *said != first.len()) {
            return Err(ConfigError::Invalid(format!(
                "`first_shards = {said}`, but the data directory says that the cluster began with {} shards: correct \
                 it, or leave it out",
                first.len()
            ))
            .into());
        }
        config.first_shards = Some(first.len());
        let owner = Owner {
            node: config.node,
            incarnation: directory.incarnation(),
            shards: first.len(),
            founders: (!directory.is_replacement()).then_some(first),
        };
        let peers = Peers::open(&config.dir, owner)?;
        config.check_initial_voters(&peers.initial_members())?;
        let introduced = IntroductionsFile::open(&config.dir, directory.incarnation())?;
        introduced.now().warn_of_conflicts(&config);
        let members = members(&config, &introduced.now());
        thread_limit::check(&config, members.len() - 1, options.apply_threads)?;
        let own_logs = options.log_store.clone().map(|store| Arc::new(CheckedStore(store)) as Arc<dyn LogStore>);
        if directory.shards() != config.shards {
            // Blocking I/O is fine: nothing else runs yet.
            let logs = own_logs.as_deref().unwrap_or(&DiskBackend::Blocking);
            reshard::reshard(logs, &config, &directory, &peers)?;
        }
        let logs = own_logs.unwrap_or_else(|| Arc::new(config.disk));
        let meta = directory.snapshot();
        let shard_table = ShardTable::new(config.shard_map(), meta.places(&config)).with_roster(meta.roster);
        let shared = Arc::new(Shared {
            cluster,
            directory,
            peers,
            founders: LearnedFounders::open(&config.dir),
            presence: presence::Presence::default(),
            introduced,
            members: RwLock::new(members),
            seen: (0..config.shards).map(|_| Arc::default()).collect(),
            logs,
            transport: options.transport.clone(),
            tls,
            started: AtomicBool::new(false),
            leaving: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            ended: AtomicBool::new(false),
            shard_table: Arc::new(shard_table),
            pins: Arc::new(Pins::open(&config.dir)),
            away: Mutex::default(),
            advertised: Mutex::default(),
            refusals: LogDedup::default(),
            refused: AtomicU64::new(0),
            overdue: Mutex::default(),
            metrics_address: Arc::default(),
            config,
        });
        let config = &shared.config;
        let mailboxes = (0..config.shards).map(|shard| {
            mailbox()
                .map_err(|error| StartError::Shard { shard, reason: format!("cannot create its mailbox: {error}") })
        });
        let (senders, mailboxes): (Vec<MailSender>, Vec<Mailbox>) =
            mailboxes.collect::<Result<Vec<_>, _>>()?.into_iter().unzip();

        let address = config.listen_address();
        let failed = |error| StartError::Listen { address, error };
        let listener = listen(config, shared.transport.as_deref(), DNS_TIMEOUT).map_err(failed)?;

        memory_limit::check(config);
        let large = LargeBudget::new(config.large_bytes());
        let (registrar, registrar_queue) = Registrar::new();
        // The apply threads run the embedder's code, so they keep its CPUs.
        let apply_threads = (options.apply_threads > 0).then(|| ApplyThreads::start(options.apply_threads, &senders));
        let pinning = Pinning::for_node(config);
        let _starting_helpers = pinning.clone().map(Pinning::start_helpers);
        let mut node = Self {
            handle: Handle::new(
                senders.clone(),
                config.node,
                Arc::clone(&shared.shard_table),
                large.clone(),
                Arc::clone(&shared.pins),
            ),
            apply_threads,
            senders,
            listener: None,
            threads: Vec::new(),
            shards: Vec::new(),
            dialers: Arc::default(),
            registrar,
            watch: None,
            event_logger: EventLogger::start(),
            server: None,
            process: Process::current(),
            lock: Some(lock),
            shared: Arc::clone(&shared),
        };
        // A shard may need the watchdog before its WAL is open: see `MailSender::rescue`.
        node.start_watchdog();
        node.serve_metrics();
        node.watch_certificates();
        node.start_registrar(registrar_queue);
        node.start_shards(mailboxes, &options, &large, listener.local_addr(), pinning)?;
        // The shards may have created or moved their directories.
        node.lock.as_mut().expect("the node has not stopped").claim_disks(&shared.config, &shared.directory)?;
        node.watch =
            Some(data_dir_watch::start(shared.directory.watched(), node.senders.clone(), options.on_fatal.clone()));
        let handle = node.handle();
        node.threads.push(spawn("synod-places", move || handle.run_cursor_writer()));
        shared.start_dialers(&node.dialers, &node.senders);
        // No connection is accepted before the shards have recovered.
        let senders = node.senders.clone();
        let dialers = Arc::clone(&node.dialers);
        let guard = Arc::clone(&shared);
        let calls = Arc::clone(&node.handle.calls);
        calls.start(Arc::<Shared>::downgrade(&shared));
        let listener = listener.guarded(shared.tls.clone(), move |from, reason| {
            if guard.count_rejection(reason) {
                tracing::warn!(from, reason, "a connection is refused");
            }
        });
        let reserve = Arc::clone(&node.handle.descriptors);
        reserve.set_aside(shared.config.shards, shared.members().len() - 1);
        let welcome = move |hello: Hello, extension: Extension<'_>, stream: Socket| {
            if hello.role == Role::Client
                && let Some(Err(error)) = stream.tcp().map(|socket| reserve.check(socket))
            {
                shared.refused.fetch_add(1, Ordering::Relaxed);
                return drop(reply(
                    &stream,
                    &HelloReply::bare(HelloStatus::Busy, shared.config.node, &error.to_string()),
                ));
            }
            if shared.welcome(&hello, extension, stream, &senders, &calls) && !extension.address.is_empty() {
                dialers.notify(hello.node, DialerEvent::Advertised(extension.address.to_owned()));
            }
        };
        let serving = threads::with_signals_blocked(|| listener.serve_with(descriptors::handshake_limits(), welcome))
            .map_err(failed)?;
        node.listener = Some(serving);
        node.start_balancer();
        node.shared.started.store(true, Ordering::Relaxed);
        Ok(node)
    }

    fn start_shards(
        &mut self,
        mailboxes: Vec<Mailbox>,
        options: &Options,
        large: &LargeBudget,
        listening: SocketAddr,
        pinning: Option<Arc<Pinning>>,
    ) -> Result<(), StartError> {
        let io = self.shared.config.io;
        let with_glommio = !options.without_glommio;
        let mut ready = Vec::new();
        for (shard, mailbox) in mailboxes.into_iter().enumerate() {
            let (tx, rx) = mpsc::channel();
            let shared = Arc::clone(&self.shared);
            let options = options.clone();
            let dialers = Arc::clone(&self.dialers);
            let on_fatal = options.on_fatal.clone();
            let senders = self.senders.clone();
            let large = large.clone();
            let events = self.event_logger.listener(options.events.clone());
            let setup = Setup {
                build: Box::new(move || {
                    let (mut built, disk, spares, store) = build_shard(&shared, shard, options.machines.as_ref())?;
                    built.join_node(
                        Some(events),
                        large,
                        Arc::new(move |noted| {
                            shared.directory.persist_migration(noted).map_err(|error| error.to_string())
                        }),
                    );
                    Ok((built, disk, spares, store))
                }),
                logs: self.shared.directory.logs(),
                mailbox,
                spin: Duration::from_micros(self.shared.config.spin_us),
                senders: self.senders.clone(),
                udp: self.shared.config.udp_lane.then_some(listening),
                tls: self.shared.tls.clone(),
                peers: Box::new(move |node, news| dialers.notify(node, news)),
                registrar: self.registrar.clone(),
                pins: Arc::clone(&self.shared.pins),
                jobs: self.apply_threads.as_ref().map(ApplyThreads::sender),
                ready: tx,
            };
            let name = format!("synod-shard-{shard}");
            let pinning = pinning.clone();
            let run = move |setup| {
                if let Some(pinning) = &pinning {
                    Arc::clone(pinning).pin_shard(shard);
                }
                run_shard(shard, || runtime::run(io, with_glommio, setup), &senders, on_fatal.as_ref())
            };
            self.shards.push(thread_start::start(&name, setup, thread_start::STARTUP_TIMEOUT, run));
            ready.push(rx);
        }
        for (shard, rx) in ready.into_iter().enumerate() {
            let reason = match rx.recv() {
                Ok(Ok(())) => continue,
                Ok(Err(reason)) => reason,
                Err(_) => "its thread ended before it was ready".into(),
            };
            let Config { dir, segment_mib, .. } = &self.shared.config;
            let disk = rustix::fs::statvfs(self.shared.config.wal_disk(shard));
            let is_full = disk.is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >> 20 < *segment_mib);
            let advice = meta::aside_advice(dir, shard).into_iter().filter(|_| is_full);
            let reason = advice.fold(reason, |reason, advice| format!("{reason}. {advice}"));
            return Err(StartError::Shard { shard, reason });
        }
        Ok(())
    }

    /// Starts the watchdog, which wakes stuck shard threads and detects jumps of the host's clock.
    fn start_watchdog(&mut self) {
        let shared = Arc::clone(&self.shared);
        let senders = self.senders.clone();
        self.threads.push(spawn("synod-watch", move || {
            let mut turns = vec![0; senders.len()];
            let mut standstill = PauseDetector::new();
            while !shared.ended.load(Ordering::Relaxed) {
                std::thread::park_timeout(WATCHDOG_INTERVAL);
                if let Some(time) = standstill.check() {
                    for sender in senders.iter() {
                        drop(sender.send(Mail::Run(Box::new(|local| local.shard.on_host_paused()))))
                    }
                    tracing::warn!(
                        "the wall clock jumped ahead by {}: if this host was paused along with its clock, \
                         linearizable reads on this node may have been stale (see `quorum_reads`)",
                        time_text(time)
                    );
                }
                for (sender, turn) in senders.iter().zip(&mut turns) {
                    *turn = sender.rescue(*turn);
                }
            }
        }));
    }

    /// Returns a handle for using the node from any thread.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The first step of [`Node::shutdown`]: transfers leadership of this node's groups to other nodes, and waits until
    /// no in-flight proposal needs this node's vote. Call it before you close your own server, so that the server can
    /// still redirect its clients. The node keeps serving, but never campaigns again: shut it down next.
    ///
    /// A group with no eligible successor keeps its leader. The call gives up after 2.5 s without progress, and after
    /// 10 s in any case. It blocks on the shards: never call it on a shard's thread.
    pub fn prepare_shutdown(&self) {
        if !self.process.is_current()
            || self.shared.leaving.swap(true, Ordering::Relaxed)
            || !self.shared.started.load(Ordering::Relaxed)
        {
            return;
        }
        // A shard whose thread is stuck does not notice its own timeout.
        let deadline = Instant::now() + LEAVE_TIME_MAX;
        let (done, results) = mpsc::channel();
        for sender in &self.senders {
            let done = done.clone();
            let on_left = Box::new(move |groups| done.send(groups).unwrap_or_default());
            sender.send_until(Mail::Run(Box::new(move |local| local.shard.begin_leaving(on_left))), Some(deadline));
        }
        drop(done);
        let next = || results.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        if std::iter::from_fn(next).take(self.senders.len()).sum::<usize>() > 0 {
            std::thread::sleep(REDIRECT_TIME);
        }
    }

    /// Stops the node gracefully. It [transfers leadership](Node::prepare_shutdown), rejects new proposals, waits up to
    /// a second for in-flight proposals and WAL writes, resigns any remaining leadership, and closes everything.
    ///
    /// State machines get 10 s to return. If one still blocks a shard, a restore or the writing of a checkpoint then,
    /// this call returns, but the data directory stays locked until the state machine has returned.
    pub fn shutdown(mut self) {
        self.stop();
    }

    /// [`Node::shutdown`] for async callers. The node stops on a separate thread, even if the future is dropped.
    pub fn shutdown_async(self) -> Pending<()> {
        let (completer, pending) = handle::pending::pending(());
        spawn("synod-stop", move || {
            self.shutdown();
            completer.complete(());
        });
        pending
    }

    /// Simulates a crash: no leadership transfer, and no waiting for proposals. Each shard calls `on_fatal`.
    #[cfg(feature = "testing")]
    pub(crate) fn kill(self) {
        self.shared.leaving.store(true, Ordering::Relaxed);
        for sender in self.senders.iter() {
            sender.send_wait(Mail::Failed("the node was killed".into()));
        }
    }

    fn stop(&mut self) {
        let Some(lock) = self.lock.take() else { return };
        if !self.process.is_current() {
            return self.abandon();
        }
        self.prepare_shutdown();
        self.shared.stopping.store(true, Ordering::Relaxed);
        self.watch = None;
        if let Some(mut listener) = self.listener.take() {
            listener.stop();
        }
        self.dialers.stop();
        self.handle.calls.stop();
        self.shared.pins.stop();
        self.stop_threads(lock);
        self.event_logger.stop();
        self.server = None;
    }

    /// In a forked child: leaks the parts whose drop would reach the parent's sockets or threads.
    fn abandon(&mut self) {
        use std::mem::{forget, take};
        forget((self.listener.take(), self.server.take(), self.watch.take(), self.apply_threads.take()));
        forget((take(&mut self.threads), take(&mut self.shards)));
        self.event_logger.abandon();
    }

    /// Stops the threads that use the data directory. A state machine can block any of them, so a helper thread joins
    /// them, and keeps the directory locked for as long as that takes.
    fn stop_threads(&mut self, lock: DataDirLock) {
        let shared = Arc::clone(&self.shared);
        let dialers = Arc::clone(&self.dialers);
        let senders = self.senders.clone();
        let shards = std::mem::take(&mut self.shards);
        let threads = std::mem::take(&mut self.threads);
        let apply_threads = self.apply_threads.take();
        let registrar = self.registrar.clone();
        let deadline = Instant::now() + STOP_TIMEOUT;
        let (running, ended) = mpsc::channel::<()>();
        let helper = spawn("synod-stop", move || {
            let full = Vec::from_iter(senders.iter().filter(|sender| sender.send(Mail::Stop).is_err()));
            for sender in full {
                sender.send_wait(Mail::Stop);
            }
            for thread in shards {
                drop(thread.join());
            }
            if let Some(threads) = apply_threads {
                threads.stop(deadline);
            }
            // The watchdog runs until the shards have exited.
            shared.ended.store(true, Ordering::Relaxed);
            registrar.stop();
            for thread in threads.iter() {
                thread.thread().unpark();
            }
            for thread in threads {
                drop(thread.join());
            }
            dialers.join();
            drop((lock, running));
        });
        match ended.recv_timeout(STOP_TIMEOUT + JOIN_TIMEOUT) {
            Err(mpsc::RecvTimeoutError::Timeout) => tracing::error!(
                "a state machine or a disk is blocked: the node stops without waiting, and its data directory stays \
                 locked until the blocked call returns or the process exits"
            ),
            _ => drop(helper.join()),
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Binds this node's listen address. If a host name resolves to several addresses, uses the first that is local.
fn listen(config: &Config, transport: Option<&dyn Transport>, dns_timeout: Duration) -> io::Result<Listener> {
    let take = |at| match transport {
        Some(transport) => Listener::over(transport, at),
        None => Listener::bind(at),
    };
    let address = config.listen_address();
    let taken = hosts::resolve(address, dns_timeout).and_then(|found| {
        let mut failure = None;
        for at in found.into_iter().filter(|at| config.allows(*at)) {
            match take(at) {
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                    failure.get_or_insert(error);
                }
                taken => {
                    if at.ip().is_loopback() && !hosts::is_loopback(address) {
                        // Many systems map their own host name to loopback in /etc/hosts.
                        let address = hosts::show(address);
                        tracing::warn!(address, %at, "this node's host name resolves to loopback: set `listen` so that other hosts can connect");
                    }
                    return taken;
                }
            }
        }
        Err(failure.unwrap_or_else(|| hosts::plaintext(address)))
    });
    taken.map_err(|error| {
        let kind = error.kind();
        let has_name = hosts::is_name(address);
        if config.listen.is_some() || !has_name && kind != io::ErrorKind::AddrNotAvailable {
            return error;
        }
        // The address may be valid for the other nodes, for example behind NAT.
        let any = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port());
        io::Error::new(
            kind,
            format!("{error}. If peers dial an address that is not local to this host, set `listen = \"{any}\"`"),
        )
    })
}

/// Runs a shard on this thread until it stops.
fn run_shard(
    shard: usize,
    run: impl FnOnce() -> Result<(), String>,
    senders: &[MailSender],
    on_fatal: Option<&OnFatal>,
) {
    let ended = |reason: String| format!("shard {shard} cannot go on: {reason}");
    let fatal = match catch_unwind(AssertUnwindSafe(run)) {
        Ok(Ok(())) => return,
        Ok(Err(reason)) => Fatal::Reason(ended(reason)),
        Err(panic) => Fatal::Bug(ended(format!("a bug: {}", panic_text(&*panic)))),
    };
    // Without a handler, the process ends at once. With one, the other shards would go on committing.
    if on_fatal.is_some() {
        fatal::stop_shards(senders);
    }
    fatal::end(fatal, on_fatal);
}

/// Recovers a shard's WAL and builds its groups.
fn build_shard(shared: &Shared, shard: usize, machines: Option<&MachineFactory>) -> Result<Built, String> {
    let Shared { config, directory, peers, introduced, seen, logs, shard_table, pins, .. } = shared;
    let nodes = shared.members().len();
    let machines = machines.cloned().map(|open| Arc::new(move |id| cpus::unpinned(|| open(id))) as _);
    let machines = machines.as_ref();
    let opening = Opening { config, nodes, directory, peers, seen: &seen[shard], logs: &**logs, machines, shard_table };
    // Recovery opens and restores state machines, which may start threads.
    let (mut assembled, recovery, store) = cpus::unpinned(|| opening.recover_or_renew(shard))?;
    assembled.set_registrations(introduced.now().list().to_vec());
    assembled.set_now(now_ns());
    assembled.restore_pins(pins.all());
    assembled.restore_shared_cursors(pins.shared());
    tracing::info!(shard, verdict = ?recovery.verdict, segments = recovery.segments.len(), "the log is recovered");
    let missing = peers.missing(shard);
    if !missing.is_empty() && shared.me(shard).founder {
        tracing::info!(shard, nodes = ?missing, "the shard's groups start once these initial members have connected");
    }

    // Recovered data may be only in the page cache: opening the store syncs it before any vote depends on it.
    let disk = cpus::as_helper(|| logs.open(&opening.place(shard), recovery.tail_generation()));
    let disk = disk.map_err(|error| error.to_string())?;
    Ok((assembled, disk, config.spare_segments, store))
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
