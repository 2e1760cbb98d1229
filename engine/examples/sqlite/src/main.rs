//! The `synod-sqlite` command: runs the replicated SQLite example.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use synod::{Config, Node};
use synod_sqlite::{cluster, serve};

mod demo;

/// SQLite, replicated by Synod.
///
/// Every write is an entry in a replicated log: SQL that all nodes execute in the same order. A statement that SQLite
/// rejects is rejected on all nodes, and so is a nondeterministic one (random(), the time, pragmas). A lagging node
/// catches up from the log, or from a copy of the database if the log has been trimmed. How it works:
/// engine/examples/sqlite/README.md.
#[derive(Parser)]
#[command(name = "synod-sqlite", version, about, long_about, arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the demo: three nodes execute SQL, then one is killed and recovers
    ///
    /// Starts three node processes on loopback and executes SQL: your own with --sql, otherwise a small bank workload.
    /// Compares the three databases, kills a node with SIGKILL, writes until the other nodes have trimmed the entries
    /// that it needs, restarts it, and compares again.
    #[command(after_help = "Examples:\n  synod-sqlite demo\n  synod-sqlite demo --kill leader --dir /tmp/bank\n  \
                            echo \"CREATE TABLE t (a);\nINSERT INTO t VALUES (1);\nSELECT * FROM t;\" | synod-sqlite demo --sql -")]
    Demo(demo::Arguments),
    /// Create the config files and data directories of a local cluster
    Init {
        /// Directory for node-1.toml, node-2.toml, ... and the nodes' data directories
        #[arg(long)]
        dir: PathBuf,
        /// Number of nodes
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
        nodes: u64,
    },
    /// Create the data directory of one node, from a config file of your own
    Create {
        /// The node's config file
        #[arg(long)]
        config: PathBuf,
        /// The node joins a running cluster, and does not found one
        #[arg(long)]
        join: bool,
    },
    /// Run one node: reads JSON requests from standard input and writes replies to standard output, one per line
    #[command(after_help = "Requests, one per line:\n  \
        \"status\"\n  \
        \"new_client\"\n  \
        {\"submit\":{\"client\":CLIENT,\"sequence\":1,\"transaction\":{\"statements\":[{\"sql\":\"CREATE TABLE t (a)\"}]}}}\n  \
        {\"query\":{\"statement\":{\"sql\":\"SELECT * FROM t WHERE a = ?1\",\"parameters\":[7]},\"fresh\":\"linearizable\"}}\n  \
        {\"content\":{\"fresh\":{\"at_least\":1}}}\n  \
        {\"import\":\"existing.sqlite\"}\n  \
        {\"add\":{\"node\":2,\"address\":\"db-2:7000\"}}\n  \
        {\"replace\":{\"old\":1,\"new\":{\"node\":3,\"address\":\"db-3:7000\"}}}\n  \
        {\"remove\":2}\n  \
        \"checkpoint\"\n  \
        \"stop\"\n\n\
        \"fresh\" is the consistency level: \"linearizable\", \"quorum\", {\"at_least\":INDEX} or \"stale\". \
        Any node accepts transactions. CLIENT is the reply to \"new_client\", and expires after a minute without a \
        transaction. Give each transaction a higher sequence number; a retry with the same client and sequence never \
        takes effect again. The node stops when its input ends.")]
    Serve {
        /// The node's config file, as created by `init`
        #[arg(long)]
        config: PathBuf,
    },
}

fn main() -> ExitCode {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env().unwrap_or_else(|_| "warn".into());
    // A stalled reader of stderr must not block the shards.
    let (log, _flushes) = tracing_appender::non_blocking(io::stderr());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(log).init();
    match run(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("synod-sqlite: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::Demo(arguments) => demo::run(&arguments),
        Command::Init { dir, nodes } => {
            cluster::create(&dir, nodes, std::net::Ipv4Addr::LOCALHOST)?;
            for node in 1..=nodes {
                println!("synod-sqlite serve --config {}", cluster::config_file(&dir, node).display());
            }
            Ok(())
        }
        Command::Create { config, join: false } => Ok(Node::init(&Config::read(&config)?)?),
        Command::Create { config, join: true } => Ok(Node::init_joining(&Config::read(&config)?)?),
        Command::Serve { config } => serve::serve(Config::read(&config)?, io::stdin().lock(), io::stdout().lock()),
    }
}
