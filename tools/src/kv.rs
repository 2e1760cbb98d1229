//! `synod kv`: a replicated key-value store that clients of Redis know how to use.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::Subcommand;
use synod::limits::GROUPS_MADE_MAX;
use synod::{Cluster, Config, NodeId, Options};
use synod_kv::{Machine, Server, Settings};

use crate::error::ToolError;
use crate::terminal::say;
use crate::{local, serve};

const EXAMPLES: &str = "\
Examples:
  synod kv local --nodes 3 --dir demo      # creates a cluster and runs it
  redis-cli -c -p 6379 set greeting hello  # in another shell

On machines of their own, each node has a config file, as for `synod serve`:
  synod init --config node-1.toml          # only once
  synod kv serve --config node-1.toml \\
    --client 1=10.0.0.1:6379 --client 2=10.0.0.2:6379 --client 3=10.0.0.3:6379

A write is answered once it is durable on a majority of the nodes. Reads see \
everything that was answered before.

Whoever reaches the port may read and change everything: there are no passwords.";

const LOCAL_EXAMPLES: &str = "\
Examples:
  synod kv local --nodes 3 --dir demo      # creates a cluster and runs it
  synod kv local --dir demo                # later: runs the same cluster again
  redis-cli -c -p 6379 set greeting hello  # in another shell";

const SERVE_EXAMPLES: &str = "\
Example:
  synod kv serve --config node-1.toml \\
    --client 1=10.0.0.1:6379 --client 2=10.0.0.2:6379 --client 3=10.0.0.3:6379";

/// Run a replicated key-value store, for clients of Redis
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    /// Run a cluster on this machine, in the foreground
    #[command(after_help = LOCAL_EXAMPLES)]
    Local {
        #[command(flatten)]
        cluster: local::Args,
        /// The first node's port for clients; the others have the next ones
        // There are 15 nodes at most.
        #[arg(long, default_value_t = 6379, value_parser = clap::value_parser!(u16).range(1..=65521))]
        port: u16,
        /// Serve every key on every node, for clients that know no cluster
        #[arg(long)]
        forward: bool,
    },
    /// Run one node in the foreground
    #[command(after_help = SERVE_EXAMPLES)]
    Serve {
        #[command(flatten)]
        node: serve::Args,
        /// Where clients reach each node; this one listens there. The same for all nodes
        #[arg(long = "client", value_name = "NODE=ADDRESS", required = true, value_parser = address)]
        clients: Vec<(NodeId, SocketAddr)>,
        /// How many groups share the keys of a new store; those that the config lacks are made. A store keeps its first
        /// number [default: `groups` of the config]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..=16_384))]
        groups: Option<u64>,
        /// Memory for keys, in MiB: beyond it, commands that need more are refused
        #[arg(long, value_name = "MIB", default_value_t = 1024)]
        memory_mib: usize,
        /// Serve every key on every node, for clients that know no cluster: this node hands writes to the one that leads
        #[arg(long)]
        forward: bool,
        /// The most clients at a time
        #[arg(long, value_name = "NUMBER", default_value_t = 1000)]
        clients_max: usize,
        /// Threads that serve clients; with 0, the shards' own threads do [default: 0, unless the shards leave two cores or
        /// more]
        #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u16).range(0..=1024))]
        threads: Option<u16>,
        /// How long a script may run, in milliseconds: one that takes longer fails and has no effect
        #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..=60_000))]
        script_timeout_ms: u64,
    },
}

fn address(text: &str) -> Result<(NodeId, SocketAddr), String> {
    let (node, address) = text.split_once('=').ok_or("it has the form 1=127.0.0.1:6379")?;
    let node = node.parse().map_err(|error| format!("{node:?} is no number of a node: {error}"))?;
    let address = address.parse().map_err(|_| format!("{address:?} is no IP address with a port"))?;
    Ok((node, address))
}

pub(crate) fn run(args: Args) -> Result<(), ToolError> {
    match args.what {
        What::Local { cluster, port, forward } => {
            let ports = move |cluster: &Cluster| {
                let ports = (0..cluster.members.len() as u16).map(move |next| port + next);
                cluster.members.iter().map(|member| member.node).zip(ports).collect::<Vec<_>>()
            };
            let command = |cluster: &Cluster| {
                let clients =
                    ports(cluster).into_iter().map(|(node, port)| format!("--client={node}=127.0.0.1:{port}"));
                let flags = forward.then(|| "--forward".to_owned());
                ["kv".into(), "serve".into()].into_iter().chain(clients).chain(flags).collect()
            };
            local::run_with(&cluster, command, |_, file: &Path| {
                // Without it, this client has to follow where the key is.
                let follows = if forward { "" } else { "-c " };
                format!(
                    "the store is ready; try, in another shell:\n  \
                     redis-cli {follows}-p {port} set greeting hello\n  \
                     redis-cli {follows}-p {port} get greeting\n  \
                     synod status --cluster {}\n\
                     Ctrl-C stops all nodes.\n",
                    file.display()
                )
            })
        }
        What::Serve { node, clients, groups, memory_mib, forward, clients_max, threads, script_timeout_ms } => {
            let bytes_max = memory_mib.saturating_mul(1 << 20);
            let machines =
                Arc::new(move |_| Ok(Some(Box::new(Machine::new(bytes_max)) as Box<dyn synod::StateMachine>)));
            let options = Options { machines: Some(machines), ..Options::default() };
            serve::run_with(&node, options, |node, config: &Config| {
                let nodes: BTreeMap<NodeId, SocketAddr> = clients.into_iter().collect();
                let listen = *nodes.get(&config.node).ok_or_else(|| {
                    ToolError::Usage(format!("no `--client {}=ADDRESS` says where this node listens", config.node))
                })?;
                if config.tls.is_some() && !config.allow_plaintext && !listen.ip().is_loopback() {
                    return Err(ToolError::Failed(format!(
                        "[tls] does not cover the store's port: to let anybody in at {listen}, set `allow_plaintext = true`"
                    )));
                }
                let groups = groups.unwrap_or(config.groups);
                // With fewer, an older store would lose sight of the keys in the others.
                if !(config.groups..=config.groups + GROUPS_MADE_MAX as u64).contains(&groups) {
                    return Err(ToolError::Usage(format!(
                        "`--groups {groups}`: a store has the {} groups of the config, and at most {GROUPS_MADE_MAX} more",
                        config.groups
                    )));
                }
                let threads = threads.map(usize::from);
                let settings = Settings { listen, nodes, groups, forwards: forward, clients_max, threads };
                let server = Server::start(node.handle(), settings)
                    .map_err(|error| ToolError::Io { what: format!("cannot listen for clients at {listen}"), error })?;
                server.set_script_time_limit(Duration::from_millis(script_timeout_ms));
                say(format_args!("clients are served at {}\n", server.address()));
                Ok(server)
            })
        }
    }
}
