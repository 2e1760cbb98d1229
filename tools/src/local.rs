//! `synod local`: a cluster of node processes, in the foreground.
//!
//! The nodes are killed when this process exits, for any reason. A node that exits is not restarted, so that users can
//! try out node failures.

mod layout;

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::SIGCHLD;
use synod::NodeId;
use synod::client::Connector;
use synod::config::Cluster;
use synod_wal::disk::private;

use crate::clients::Clients;
use crate::error::{ToolError, at};
use crate::survey::Survey;
use crate::terminal::{complain, say};
use crate::waiting::{REPORT_AFTER, report_wait};
use layout::{ClusterFlags, Layout};

const EXAMPLES: &str = "\
Examples:
  synod local --nodes 3 --dir demo         # creates a cluster and runs it
  synod local --dir demo                   # later: runs the same cluster again
  synod local --nodes 5 --dir big --groups 64 --shards 2

While it runs, in another shell:
  synod status --cluster demo/cluster.toml
  synod status --cluster demo/cluster.toml --nodes  # their status pages
  kill -9 $(cat demo/node-1.pid)           # the other nodes keep running
  synod serve --config demo/node-1.toml    # restarts node 1

Ctrl-C stops all nodes that this command started. A node that exits earlier is not restarted.

A new cluster in a DIR on tmpfs, as /tmp often is, gets `allow_tmpfs = true`: a reboot deletes it.

Files in DIR:
  cluster.toml   the cluster file, for tools and clients
  certs          with --tls: a CA, and certificates for nodes and clients
  node-N.toml    the config of node N
  node-N         its data directory
  node-N.log     its log messages
  node-N.pid     its process id, while it runs";

const NODES: u64 = 3;
const GROUPS: u64 = 1;
const SHARDS: usize = 1;
/// Shutdown can take many seconds on a busy disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Run a cluster on this host, in the foreground
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Number of nodes, for a new cluster [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=15))]
    nodes: Option<u64>,
    /// The directory for the cluster's files; created if missing
    #[arg(long)]
    dir: PathBuf,
    /// Number of groups, for a new cluster [default: 1]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    groups: Option<u64>,
    /// Number of shards (threads, each with its own WAL) per node, for a new cluster [default: 1]
    #[arg(long)]
    shards: Option<usize>,
    /// Create certificates and use mutual TLS, for a new cluster
    #[arg(long)]
    tls: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    run_with(
        args,
        |_| vec!["serve".into()],
        |cluster, file| {
            let file = file.display();
            let last = cluster.members.last().map_or(1, |member| member.node);
            format!(
                "every group has a leader; the cluster file is {file}\n\
             try, in another shell:\n  \
             synod status --cluster {file}\n  \
             printf 'hello\\n' | synod append --cluster {file} --group 1\n  \
             synod tail --cluster {file} --node {last} --group 1 --until-end\n\
             Ctrl-C stops all nodes.\n"
            )
        },
    )
}

/// Runs a cluster. `command` gives the nodes' subcommand and flags, and `ready` the text to print once all groups have
/// a leader.
pub(crate) fn run_with(
    args: &Args,
    command: impl Fn(&Cluster) -> Vec<String>,
    ready: impl FnOnce(&Cluster, &Path) -> String,
) -> Result<(), ToolError> {
    let wanted = ClusterFlags { nodes: args.nodes, groups: args.groups, shards: args.shards, tls: args.tls };
    let layout = Layout::open(&args.dir, &wanted)?;
    // Install the handlers before starting the nodes, so that no SIGCHLD is missed.
    let mut signals = crate::signals::watch(&[SIGCHLD])
        .map_err(|error| ToolError::Io { what: "cannot wait for signals".into(), error })?;
    let mut nodes = Nodes { running: Vec::new(), command: command(&layout.cluster) };
    for member in &layout.cluster.members {
        nodes.start(&layout, member.node)?;
    }
    let article = if layout.new { "a new" } else { "the" };
    say(format_args!("{article} cluster of {} nodes starts in {}\n", nodes.running.len(), layout.dir.display()));
    let ready = ready(&layout.cluster, &layout.cluster_file());
    announce_leaders(Connector::read(&layout.cluster_file())?, layout.cluster_file(), ready);
    for signal in signals.forever() {
        if signal != SIGCHLD {
            nodes.stop();
            return Ok(());
        }
        nodes.reap();
        if nodes.running.is_empty() {
            break;
        }
    }
    Err(ToolError::Failed("all nodes have exited".into()))
}

/// Prints the `ready` text from a background thread once every group has a leader.
fn announce_leaders(cluster: Connector, file: PathBuf, ready: String) {
    const PAUSE: Duration = Duration::from_millis(100);
    std::thread::spawn(move || {
        let mut clients = Clients::new(&cluster);
        let (start, mut reported) = (Instant::now(), false);
        while let Some(group) = Survey::take(&mut clients, &cluster).leaderless(&cluster) {
            if !reported && REPORT_AFTER <= start.elapsed() {
                reported = true;
                report_wait(format_args!(
                    "group {group} has no leader yet: the nodes are starting, or else see their log files next to {}",
                    file.display()
                ));
            }
            std::thread::sleep(PAUSE);
        }
        say(format_args!("{ready}"));
    });
}

/// The node processes. Dropping this stops them.
struct Nodes {
    running: Vec<Running>,
    /// The nodes' subcommand and flags.
    command: Vec<String>,
}

struct Running {
    node: NodeId,
    child: Child,
    log_file: PathBuf,
    pid_file: PathBuf,
}

impl Nodes {
    /// Must run on the main thread: a child is killed when the thread that spawned it exits.
    fn start(&mut self, layout: &Layout, node: NodeId) -> Result<(), ToolError> {
        let (log_file, pid_file) = (layout.log_file(node), layout.pid_file(node));
        let program = std::env::current_exe()
            .map_err(|error| ToolError::Io { what: "cannot find this program's own file".into(), error })?;
        let log = private::options().create(true).append(true).open(&log_file).map_err(at(&log_file))?;
        let child = crate::child::command(&program)
            .args(&self.command)
            .args(["--parent", &std::process::id().to_string(), "--config"])
            .arg(layout.config_file(node))
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(at(&log_file))?)
            .stderr(log)
            .spawn()
            .map_err(at(&program))?;
        let pid = child.id();
        self.running.push(Running { node, child, log_file, pid_file: pid_file.clone() });
        fs::write(&pid_file, format!("{pid}\n")).map_err(at(&pid_file))
    }

    /// Reaps and reports the nodes that have exited.
    fn reap(&mut self) {
        self.running.retain_mut(|running| {
            let ended = match running.child.try_wait() {
                Ok(None) => return true,
                Ok(Some(status)) => status.to_string(),
                Err(error) => error.to_string(),
            };
            running.remove_pid_file();
            let why = last_error(&running.log_file).map_or(String::new(), |line| format!(": {line}"));
            complain(format_args!(
                "node {} has exited ({ended}){why}; it is not restarted, and its log is {}",
                running.node,
                running.log_file.display()
            ));
            false
        });
    }

    /// Stops all nodes with SIGTERM, or with SIGKILL after a timeout.
    fn stop(&mut self) {
        for running in &self.running {
            // The node may have exited already.
            let _ = kill_process(Pid::from_child(&running.child), Signal::TERM);
        }
        let start = Instant::now();
        for mut running in self.running.drain(..) {
            while let Ok(None) = running.child.try_wait() {
                if STOP_TIMEOUT <= start.elapsed() {
                    complain(format_args!("node {} did not stop in time: killing it", running.node));
                    let _ = running.child.kill();
                    let _ = running.child.wait();
                    break;
                }
                std::thread::sleep(Duration::from_millis(10));
            }
            running.remove_pid_file();
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Running {
    /// Deletes the pid file, because the process id may be reused.
    fn remove_pid_file(&self) {
        let _ = fs::remove_file(&self.pid_file);
    }
}

/// The node's fatal error, if its log file ends with one.
fn last_error(log_file: &Path) -> Option<String> {
    // A log may be long, but an error is a single line.
    const LINE_BYTES_MAX: u64 = 4096;
    let mut log = File::open(log_file).ok()?;
    let bytes = log.metadata().ok()?.len();
    log.seek(SeekFrom::Start(bytes.saturating_sub(LINE_BYTES_MAX))).ok()?;
    let mut end = Vec::new();
    log.take(LINE_BYTES_MAX).read_to_end(&mut end).ok()?;
    String::from_utf8_lossy(&end).lines().last()?.strip_prefix("synod: ").map(str::to_owned)
}
