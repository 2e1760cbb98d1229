//! `synod kv serve` and `synod kv local`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use signal_hook::iterator::Signals;
use synod::admin::inspect::Inspector;
use synod::config::{Cluster, hosts};
use synod::limits::GROUPS_MADE_MAX;
use synod::{Config, NodeId, Options};
use synod_kv::{Machine, MemoryLimit, Server, Settings, TlsFiles};

use crate::error::ToolError;
use crate::terminal::say;
use crate::{local, serve, start};

const LOCAL_EXAMPLES: &str = "\
Examples:
  synod kv local --nodes 3 --dir demo      # creates a cluster and runs it
  synod kv local --dir demo                # later: runs the same cluster again
  redis-cli -c -p 6379 set greeting hello  # in another shell";

const SERVE_EXAMPLES: &str = "\
Examples:
  synod kv serve --config node-1.toml --client 1=10.0.0.1:6379 --users users
  synod kv serve --config node-1.toml --client 1=db-1.example:6379 \\
    --listen 0.0.0.0:6379 --users users \\
    --tls-certificate db-1.pem --tls-key db-1.key

Nodes exchange their client addresses, so each needs only its own --client.

The users file and the certificates are reloaded within a second of a change.";

const START_EXAMPLES: &str = "\
Set the variables from `synod help start`, and run this on each host:
  synod kv start --listen 0.0.0.0:6379 --forward --users /etc/synod/users";

const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
struct Serving {
    /// Forward commands to each key's leader, for clients that are not cluster-aware
    #[arg(long)]
    forward: bool,
    /// The node's memory limit for keys, in MiB; above it, commands that need more memory are rejected
    #[arg(long, value_name = "MIB", default_value_t = 1024)]
    memory_mib: usize,
    /// Maximum number of client connections
    #[arg(long, value_name = "NUMBER", default_value_t = 10_000)]
    clients_max: usize,
    /// Require clients to log in as a user from this file: see `synod kv user`
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    /// Require TLS from clients, and present this certificate
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_certificate: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
    /// Require a client certificate from one of these CAs
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    tls_client_ca: Option<PathBuf>,
}

impl Serving {
    fn flags(&self) -> Vec<String> {
        let files = [
            ("users", &self.users),
            ("tls-certificate", &self.tls_certificate),
            ("tls-key", &self.tls_key),
            ("tls-client-ca", &self.tls_client_ca),
        ];
        let file = |(flag, file): (&str, &Option<PathBuf>)| {
            Some(format!("--{flag}={}", std::path::absolute(file.as_ref()?).ok()?.display()))
        };
        let limits = [format!("--memory-mib={}", self.memory_mib), format!("--clients-max={}", self.clients_max)];
        files.into_iter().filter_map(file).chain(limits).chain(self.forward.then(|| "--forward".into())).collect()
    }

    fn tls(&self) -> Option<TlsFiles> {
        let mut files = TlsFiles::new(self.tls_certificate.as_ref()?, self.tls_key.as_ref()?);
        files.client_ca.clone_from(&self.tls_client_ca);
        Some(files)
    }
}

/// Run a cluster on this host, in the foreground
#[derive(clap::Args)]
#[command(after_help = LOCAL_EXAMPLES)]
pub(super) struct LocalArgs {
    #[command(flatten)]
    cluster: local::Args,
    /// The first node's client port; the other nodes use the following ports
    // There are 15 nodes at most.
    #[arg(long, default_value_t = 6379, value_parser = clap::value_parser!(u16).range(1..=65521))]
    port: u16,
    #[command(flatten)]
    serving: Serving,
}

/// Run one node in the foreground
#[derive(clap::Args)]
#[command(after_help = SERVE_EXAMPLES)]
pub(super) struct ServeArgs {
    #[command(flatten)]
    node: serve::Args,
    /// A node's client address; required for this node. HOST may be a name
    #[arg(long = "client", value_name = "NODE=HOST:PORT", required = true, value_parser = node_address)]
    clients: Vec<(NodeId, SocketAddr)>,
    /// Where this node listens for clients [default: its --client]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    store: StoreArgs,
}

/// Run one node from SYNOD_* variables, and initialize its data directory if empty
#[derive(clap::Args)]
#[command(after_help = START_EXAMPLES)]
pub(super) struct StartArgs {
    #[command(flatten)]
    node: start::Args,
    /// The address announced to clients [default: this member's host, with the port of --listen or 6379]
    #[arg(long, value_name = "HOST:PORT", value_parser = hosts::parse)]
    announce: Option<SocketAddr>,
    /// Where this node listens for clients [default: its --announce]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    store: StoreArgs,
}

#[derive(clap::Args)]
struct StoreArgs {
    /// Number of groups that a new store's keys are partitioned over; missing groups are created. Fixed after the first
    /// start [default: `groups` in the config]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=16_384))]
    groups: Option<u64>,
    #[command(flatten)]
    serving: Serving,
    /// Serve other hosts and other users without --users or --tls-client-ca: anyone who can reach the port can read and change all
    /// data
    #[arg(long)]
    allow_anonymous: bool,
    /// Number of threads that serve clients; 0 uses the shard threads [default: 0, unless the shards leave two or more
    /// cores free]
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(0..=1024))]
    threads: Option<u16>,
    /// The time limit for a script, in milliseconds; a script that exceeds it fails and has no effect
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
    script_timeout_ms: u64,
}

fn node_address(text: &str) -> Result<(NodeId, SocketAddr), String> {
    let (node, address) = text.split_once('=').ok_or("expected the form 1=127.0.0.1:6379")?;
    let node = node.parse().map_err(|error| format!("{node:?} is not a node id: {error}"))?;
    Ok((node, hosts::parse(address)?))
}

pub(super) fn local(args: &LocalArgs) -> Result<(), ToolError> {
    let LocalArgs { cluster, port, serving } = args;
    let command = |cluster: &Cluster| {
        let clients = cluster
            .members
            .iter()
            .zip(*port..)
            .map(|(member, port)| format!("--client={}=127.0.0.1:{port}", member.node));
        ["kv".into(), "serve".into()].into_iter().chain(clients).chain(serving.flags()).collect()
    };
    let flags = [
        // Without forwarding, redis-cli must follow redirects.
        (!serving.forward, "-c "),
        (serving.tls_certificate.is_some(), "--tls --cacert CA "),
        (serving.users.is_some(), "--user NAME --askpass "),
    ];
    let flags: String = flags.into_iter().filter_map(|(is_needed, flag)| is_needed.then_some(flag)).collect();
    local::run_with(cluster, command, |_, file: &Path| {
        format!(
            "the store is ready; try, in another shell:\n  \
             redis-cli {flags}-p {port} set greeting hello\n  \
             redis-cli {flags}-p {port} get greeting\n  \
             synod status --cluster {}\n\
             Ctrl-C stops all nodes.\n",
            file.display()
        )
    })
}

/// Resolves the address announced to clients to a listen address, preferring IPv4.
fn look_up(address: SocketAddr) -> Result<SocketAddr, ToolError> {
    let failed = |error| ToolError::Io { what: format!("{}: give --listen", hosts::show(address)), error };
    let found = hosts::resolve(address, LOOK_UP_TIMEOUT).map_err(failed)?;
    found.iter().min_by_key(|found| found.is_ipv6()).copied().ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))
}

pub(super) fn serve(args: ServeArgs) -> Result<(), ToolError> {
    run(&args.node.config()?, serve::stop_signals()?, args.clients, args.listen, args.store)
}

pub(super) fn start(args: StartArgs) -> Result<(), ToolError> {
    let config = args.node.config()?;
    let mut own = config.members.iter().find(|member| member.node == config.node).expect("validated").address;
    own.set_port(args.listen.map_or(6379, |listen| listen.port()));
    let clients = vec![(config.node, args.announce.unwrap_or(own))];
    run(&config, args.node.bootstrap(&config)?, clients, args.listen, args.store)
}

fn run(
    config: &Config,
    signals: Signals,
    clients: Vec<(NodeId, SocketAddr)>,
    listen: Option<SocketAddr>,
    store: StoreArgs,
) -> Result<(), ToolError> {
    let StoreArgs { groups, serving, allow_anonymous, threads, script_timeout_ms } = store;
    // A store would skip the entries, and free them with its first checkpoint.
    if Inspector::open(&config.dir).is_ok_and(|dir| dir.is_of_other_kind(true, Machine::is_entry)) {
        return Err(ToolError::Failed(format!(
            "{} holds a log, whose entries a store would delete: start it with `synod serve`, `start` or `local`, and \
             give the store a cluster of its own",
            config.dir.display()
        )));
    }
    let checkpoint_dirs = match &config.checkpoint_dir {
        Some(dir) => vec![dir],
        None if config.wal_dirs.is_empty() => vec![&config.dir],
        None => config.wal_dirs.iter().collect(),
    };
    let mut limit = MemoryLimit::new(serving.memory_mib.saturating_mul(1 << 20));
    for dir in checkpoint_dirs {
        limit = limit.within_disk(dir);
    }
    let machines = Arc::new(move |_| Ok(Some(Box::new(Machine::with_limit(&limit)) as Box<dyn synod::StateMachine>)));
    serve::run_node(config, signals, Options { machines: Some(machines), ..Options::default() }, |node| {
        let mut nodes: BTreeMap<NodeId, SocketAddr> = clients.into_iter().collect();
        let announced = *nodes.get(&config.node).ok_or_else(|| {
            ToolError::Usage(format!("no `--client {}=HOST:PORT` says where clients reach this node", config.node))
        })?;
        // Keep only IP addresses: nodes announce their own host names.
        nodes.retain(|_, address| !hosts::is_name(*address));
        let (listen, tls) = (listen.map_or_else(|| look_up(announced), Ok)?, serving.tls());
        if config.tls.is_some() && tls.is_none() && !config.allow_plaintext && !listen.ip().is_loopback() {
            return Err(ToolError::Failed(format!(
                "[tls] does not cover the store's port: give --tls-certificate and --tls-key, or set `allow_plaintext = true` \
                 for plain text at {listen}"
            )));
        }
        let groups = groups.unwrap_or(config.groups);
        // With fewer groups, an existing store could not reach the keys in the remaining ones.
        if !(config.groups..=config.groups + GROUPS_MADE_MAX as u64).contains(&groups) {
            return Err(ToolError::Usage(format!(
                "`--groups {groups}`: a store has the {} groups of the config, and at most {GROUPS_MADE_MAX} more",
                config.groups
            )));
        }
        let (forwards, clients_max, threads) = (serving.forward, serving.clients_max, threads.map(usize::from));
        let settings = Settings { listen, nodes, groups, forwards, clients_max, threads };
        let options = synod_kv::Options {
            announce: Some(hosts::show(announced)),
            users: serving.users.clone(),
            tls,
            allow_anonymous,
        };
        let server = Server::start_with(node.handle(), settings, options)
            .map_err(|error| ToolError::Failed(error.to_string()))?;
        server.set_script_time_limit(Duration::from_millis(script_timeout_ms));
        say(format_args!("clients are served at {}\n", server.address()));
        Ok(server)
    })
}
