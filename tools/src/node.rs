//! `synod node`: adds, replaces or removes a node, in all groups and catalogs.

use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use synod::NodeId;
use synod::admin::{NodeChange, NodeProgress};
use synod::config::{Member, hosts};

use crate::error::ToolError;
use crate::output::STDERR;
use crate::target::ClusterFile;
use crate::terminal::say;

const EXAMPLES: &str = "\
Examples:
  synod init --join --config node-4.toml
  synod serve --config node-4.toml
  synod node add     --cluster cluster.toml --node 4 --address db-4:7000
  synod node replace --cluster cluster.toml --node 3 --with 4 \\
    --address db-4:7000
  synod node remove  --cluster cluster.toml --node 3

Start the new node first. Its config needs only itself and one running node as `members`. It fetches the data, and gets \
its votes once it has caught up. The groups stay available meanwhile.

`add` makes the node a voter of every catalog, and of every group that is not placed. `synod balance` gives it placed \
groups.

`replace` gives all votes and replicas of a node to a new one, and `remove` takes them away; other nodes then get the \
replicas of placed groups. The old node may be up or down. It is forgotten in the end, which cannot be undone. A node \
that has the only copy of an entry is not forgotten: see `synod help member forget`.

After an interruption or a failure, run the command again: it continues. To undo an unfinished `add`, use `remove`. A \
node with placed groups stays drained after an unfinished `replace` or `remove`, until `synod balance --undrain`.

To change a single group, see `synod help member`.";

/// The least time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Add, replace or remove a node
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Make a new node a voter
    Add {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        new: Address,
    },
    /// Give all votes and replicas of a node to a new one, and forget the old one
    Replace {
        #[command(flatten)]
        target: Target,
        /// The new node
        #[arg(long, value_name = "NODE")]
        with: NodeId,
        #[command(flatten)]
        new: Address,
    },
    /// Take all votes and replicas from a node, and forget it
    Remove(Target),
}

#[derive(clap::Args)]
struct Target {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The node
    #[arg(long)]
    node: NodeId,
    /// Fail if the change is not complete after this many seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    timeout: u32,
}

#[derive(clap::Args)]
struct Address {
    /// The new node's address, as in its own config [default: from the cluster file]
    #[arg(long, value_name = "HOST:PORT", value_parser = hosts::parse)]
    address: Option<SocketAddr>,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let (Action::Add { target, .. } | Action::Replace { target, .. } | Action::Remove(target)) = &args.action;
    let cluster = target.cluster.read()?;
    let member = |node, new: &Address| {
        let listed = cluster.members.iter().find(|member| member.node == node).map(|member| member.address);
        let missing = || ToolError::Usage(format!("the cluster file has no node {node}: give its --address"));
        new.address.or(listed).map(|address| Member { node, address }).ok_or_else(missing)
    };
    let node = target.node;
    let gone = format!("node {node} is forgotten: stop it, and delete its data directory");
    let (change, result) = match &args.action {
        Action::Add { new, .. } => (NodeChange::Add(member(node, new)?), format!("node {node} is added")),
        Action::Replace { with, new, .. } if *with == node => {
            (NodeChange::Replace(node, member(node, new)?), format!("node {node} has its votes again"))
        }
        Action::Replace { with, new, .. } => {
            (NodeChange::Replace(node, member(*with, new)?), format!("node {with} has taken over\n{gone}"))
        }
        Action::Remove(_) => (NodeChange::Remove(node), gone),
    };
    let (progress, reports) = channel::<NodeProgress>();
    let outcome = std::thread::scope(|scope| {
        scope.spawn(move || show_progress(&reports));
        let timeout = Duration::from_secs(target.timeout.into());
        cluster.client().change_nodes(change, timeout, move |report| drop(progress.send(report.clone())))
    });
    outcome.map_err(|error| {
        let advice = if error.may_have_taken_effect() { ". Run the command again to continue" } else { "" };
        ToolError::Failed(format!("{error}{advice}"))
    })?;
    say(format_args!("{result}\n"));
    Ok(())
}

/// Prints the latest report at each interval in which there was one. A quick change prints nothing.
fn show_progress(reports: &Receiver<NodeProgress>) {
    let mut due = Instant::now() + PROGRESS_INTERVAL;
    let mut latest = None;
    loop {
        match reports.recv_timeout(due.saturating_duration_since(Instant::now())) {
            Ok(report) => latest = Some(report),
            Err(RecvTimeoutError::Timeout) => {
                if let Some(report) = latest.take() {
                    STDERR.print(format!("{report}\n").as_bytes());
                }
                due += PROGRESS_INTERVAL;
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
