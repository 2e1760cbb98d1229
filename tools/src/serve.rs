//! `synod serve`: one node, in the foreground.
//!
//! Never creates the data directory: a node that lost its data must not silently restart empty.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::process::{Pid, Resource, Rlimit, Signal, getppid, getrlimit, setrlimit};
use signal_hook::consts::SIGXFSZ;
use signal_hook::iterator::Signals;
use synod::admin::inspect::Inspector;
use synod::config::MetricsConfig;
use synod::config::hosts::show;
use synod::error::DataDirError;
use synod::{Config, Node, Options};
use synod_kv::Machine;
use tracing_subscriber::EnvFilter;

use crate::error::ToolError;
use crate::output::{self, LogWriter};
use crate::platform::signal_on_parent_exit;
use crate::terminal::say;

const EXAMPLES: &str = "\
Examples:
  synod init --config node-1.toml     # only once: see `synod help init`
  synod serve --config node-1.toml
  RUST_LOG=synod=debug synod serve --config node-1.toml

The node prints a line on stdout when it is ready, and logs to stderr. Its status page, /metrics, /healthz and /readyz \
are at http://127.0.0.1:9417/, or at `listen` in the [metrics] table. Certificates are reloaded within a second of a \
change.

On SIGINT or SIGTERM, the node transfers leadership of its groups to other nodes and then exits. SIGKILL or a power \
failure loses no acknowledged entries. In either case, restart the node with the same command.

Run the node under a supervisor that restarts it: a node that detects damage in its WAL exits, and repairs the WAL at \
the next start.";

/// Run one node in the foreground
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The node's config file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Exit when this process exits; it must be the parent
    #[arg(long, value_name = "PID", hide = true)]
    parent: Option<u32>,
}

impl Args {
    /// Sets up the process, and reads the config.
    pub(crate) fn config(&self) -> Result<Config, ToolError> {
        if let Some(parent) = self.parent {
            die_with(parent)?;
        }
        set_up_process()?;
        Config::read(&self.config).map(with_default_metrics).map_err(|error| ToolError::in_file(&self.config, error))
    }
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    run_bare_node(&args.config()?, stop_signals()?)
}

/// Runs a node without state machines.
pub(crate) fn run_bare_node(config: &Config, signals: Signals) -> Result<(), ToolError> {
    // The engine cannot recognize an earlier release's store that has no checkpoint yet. It reports all other problems.
    if Inspector::open(&config.dir).is_ok_and(|dir| dir.is_of_other_kind(false, Machine::is_entry)) {
        return Err(ToolError::Failed(DataDirError::MachineMissing(config.dir.clone()).to_string()));
    }
    run_node(config, signals, Options::default(), |_| Ok(()))
}

pub(crate) fn with_default_metrics(mut config: Config) -> Config {
    if config.metrics.is_none() {
        // The port is only a default, so it is not an error if another node on this host uses it.
        let metrics = MetricsConfig::default();
        match std::net::TcpListener::bind(metrics.listen) {
            Ok(_) => config.metrics = Some(metrics),
            Err(error) => tracing::info!(address = %metrics.listen, %error, "no metrics: set `listen` in [metrics]"),
        }
    }
    config
}

/// Call before starting the node, so that a signal during recovery is not lost, but stops the node once it is up.
pub(crate) fn stop_signals() -> Result<Signals, ToolError> {
    crate::signals::watch(&[]).map_err(|error| ToolError::Io { what: "cannot wait for signals".into(), error })
}

/// Runs a node, and any server that `start_server` starts next to it, until a signal arrives.
pub(crate) fn run_node<T>(
    config: &Config,
    mut signals: Signals,
    options: Options,
    start_server: impl FnOnce(&Node) -> Result<T, ToolError>,
) -> Result<(), ToolError> {
    // Makes exceeding the file size limit a write error instead of a silent kill.
    signal_hook::flag::register(SIGXFSZ, Arc::default())
        .map_err(|error| ToolError::Io { what: "cannot install a signal handler".into(), error })?;
    let (number, dir) = (config.node, config.dir.clone());
    let address = config.members.iter().find(|member| member.node == number).map(|member| member.address);
    let address = config.listen.or(address).expect("a configuration that was read has its node among the members");
    let node = Node::start(config.clone(), options)?;
    let server = start_server(&node)?;
    say(format_args!("node {number} is ready: it listens on {}, its log is in {}\n", show(address), dir.display()));
    signals.forever().next();
    say(format_args!("node {number} stops\n"));
    // A key-value server keeps serving during the leadership transfers, and redirects clients to the new leaders.
    node.prepare_shutdown();
    drop(server);
    node.shutdown();
    Ok(())
}

/// Raises the open-file limit, and starts logging to stderr.
pub(crate) fn set_up_process() -> Result<(), ToolError> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // On failure, the node admits fewer clients.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    start_logging()?;
    output::detach().map_err(|error| ToolError::Io { what: "cannot start a thread".into(), error })
}

pub(crate) fn start_logging() -> Result<(), ToolError> {
    let wanted = std::env::var("RUST_LOG").ok().filter(|text| !text.is_empty());
    // `object_store` would log every retry of an outage.
    let filter = EnvFilter::try_new(wanted.as_deref().unwrap_or("info,object_store=warn"))
        .map_err(|error| ToolError::Usage(format!("the environment variable RUST_LOG is malformed: {error}")))?;
    let colours = std::io::stderr().is_terminal();
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(LogWriter::default()).with_ansi(colours);
    // Internal errors would bypass the queue.
    log.log_internal_errors(false).init();
    Ok(())
}

/// Makes the system kill this process when its parent exits, for any reason.
fn die_with(parent: u32) -> Result<(), ToolError> {
    signal_on_parent_exit(Signal::KILL)
        .map_err(|error| ToolError::Io { what: "cannot watch the parent process".into(), error })?;
    // If the parent has already exited, no signal will come.
    if getppid().map(Pid::as_raw_nonzero).is_some_and(|pid| u32::try_from(pid.get()) == Ok(parent)) {
        Ok(())
    } else {
        Err(ToolError::Failed(format!("--parent {parent} is not the parent process")))
    }
}
