//! Starts a node: checks its settings, opens its data directory, and starts its threads.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use super::apply_threads::{APPLY_THREADS_MAX, ApplyThreads};
use super::cpus::Pinning;
use super::event_log::{EventLogger, LogDedup};
use super::handle::Handle;
use super::listening::listen;
use super::mailbox::{MailSender, Mailbox, mailbox};
use super::registration::{Registrar, RegistrarMessage};
use super::{
    DNS_TIMEOUT, Node, Options, Shared, StartError, data_dir_watch, memory_limit, presence, spawn, thread_limit,
};
use crate::api::shard_table::ShardTable;
use crate::config::introductions::Introductions;
use crate::config::{Config, ConfigError, DiskBackend};
use crate::data_dir::disks;
use crate::data_dir::founders::LearnedFounders;
use crate::data_dir::introductions::IntroductionsFile;
use crate::data_dir::meta::{DataDir, DataDirLock};
use crate::data_dir::peers::{Owner, Peers};
use crate::data_dir::pins::Pins;
use crate::log_store::{CheckedStore, LogStore};
use crate::platform::process::Process;
use crate::start::{repair, reshard};
use crate::state::large::LargeBudget;

impl Node {
    /// Starts a node: locks its data directory, recovers its shards, listens, and connects to its peers. If the config
    /// changes the shard count, the WALs are first copied, which takes time and doubles the disk usage meanwhile.
    ///
    /// # Errors
    /// The reason why the node cannot start, with the remedy.
    pub fn start(mut config: Config, options: Options) -> Result<Self, StartError> {
        config.validate()?;
        config.make_paths_absolute();
        check_options(&config, &options)?;
        // If the start fails, `shared` is dropped before `lock`, because `lock` is declared first.
        let OpenDataDir { lock, shared } = open_data_dir(config, &options)?;
        let config = &shared.config;
        let Mailboxes { senders, mailboxes } = create_mailboxes(config.shards)?;

        let address = config.listen_address();
        let failed = |error| StartError::Listen { address, error };
        let listener = listen(config, shared.transport.as_deref(), DNS_TIMEOUT).map_err(failed)?;

        memory_limit::check(config);
        let large = LargeBudget::new(config.large_bytes());
        let (registrar, registrar_queue) = Registrar::new();
        // The apply threads run the embedder's code, so they keep its CPUs.
        let apply_threads =
            if options.apply_threads > 0 { Some(ApplyThreads::start(options.apply_threads, &senders)) } else { None };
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
        shared.directory.machines().finish_start();
        // The shards may have created or moved their directories.
        node.lock.as_mut().expect("the node has not stopped").claim_disks(&shared.config, &shared.directory)?;
        node.watch =
            Some(data_dir_watch::start(shared.directory.watched(), node.senders.clone(), options.on_fatal.clone()));
        let handle = node.handle();
        node.threads.push(spawn("synod-places", move || handle.run_cursor_writer()));
        shared.start_dialers(&node.dialers, &node.senders);
        // No connection is accepted before the shards have recovered.
        node.accept_connections(shared, listener).map_err(failed)?;
        // This writes the node's own entry into the address book.
        node.registrar.send(RegistrarMessage::Gossip(Introductions::default()));
        node.start_balancer();
        node.shared.started.store(true, Ordering::Relaxed);
        Ok(node)
    }
}

/// Fails if an option is out of range, or conflicts with the config.
fn check_options(config: &Config, options: &Options) -> Result<(), StartError> {
    if options.apply_threads > APPLY_THREADS_MAX {
        return Err(ConfigError::Invalid(format!("`apply_threads` must be at most {APPLY_THREADS_MAX}")).into());
    }
    if config.udp_lane && options.transport.is_some() {
        return Err(ConfigError::Invalid(
            "`udp_lane` requires the default TCP transport, but this node has a custom transport: leave it out".into(),
        )
        .into());
    }
    if config.tls.is_some() && options.transport.is_some() {
        let text = "[tls] requires the default TCP transport, but this node has a custom transport: leave it out";
        return Err(ConfigError::Invalid(text.into()).into());
    }
    Ok(())
}

/// A locked data directory, and the node's state as loaded from that directory.
struct OpenDataDir {
    lock: DataDirLock,
    shared: Arc<Shared>,
}

/// Loads the TLS files, locks and reads the data directory, and reshards it if the config changes the shard count.
fn open_data_dir(mut config: Config, options: &Options) -> Result<OpenDataDir, StartError> {
    let cluster = config.cluster_id().expect("validated");
    let tls = config.tls.as_ref().map(|tls| tls.load(cluster, Some(config.node)).map(Arc::new)).transpose()?;
    config.io = config.io.resolve(config.shards)?;
    let witness = config.is_witness(config.node);
    disks::check_durable(&config)?;
    // Lock the data directory before binding, so that a second process with the same config fails on the lock.
    let (directory, mut lock) =
        DataDir::open(&config.dir, cluster, config.node, config.groups, config.phase_2, witness)?;
    lock.claim_disks(&config, &directory)?;
    repair::warn_of_repairs(directory.path());
    let peers = open_peers(&mut config, &directory)?;
    config.check_initial_voters(&peers.initial_members())?;
    let introduced = IntroductionsFile::open(&config.dir, directory.incarnation())?;
    introduced.now().warn_of_conflicts(&config);
    let members = introduced.now().members(&config);
    thread_limit::check(&config, members.len() - 1, options.apply_threads)?;
    if options.machines.is_none() {
        directory.machines().check_bare_node()?;
    }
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
    Ok(OpenDataDir { lock, shared })
}

/// Copies the cluster's original shard count from the data directory to the config, and opens the table of peers.
fn open_peers(config: &mut Config, directory: &DataDir) -> Result<Peers, StartError> {
    let first = directory.first();
    if let Some(configured) = config.first_shards.filter(|configured| *configured != first.len()) {
        return Err(ConfigError::Invalid(format!(
            "`first_shards = {configured}`, but the data directory says that the cluster began with {} shards: correct \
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
        founders: if directory.is_replacement() { None } else { Some(first) },
    };
    Ok(Peers::open(&config.dir, owner)?)
}

/// Both ends of each shard's mailbox, by shard.
struct Mailboxes {
    senders: Vec<MailSender>,
    mailboxes: Vec<Mailbox>,
}

fn create_mailboxes(shards: usize) -> Result<Mailboxes, StartError> {
    let mut senders = Vec::new();
    let mut mailboxes = Vec::new();
    for shard in 0..shards {
        let (sender, mailbox) = mailbox()
            .map_err(|error| StartError::Shard { shard, reason: format!("cannot create its mailbox: {error}") })?;
        senders.push(sender);
        mailboxes.push(mailbox);
    }
    Ok(Mailboxes { senders, mailboxes })
}
