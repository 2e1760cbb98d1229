//! `synod transfer`: leadership transfer.

use std::time::Duration;

use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::room::explain_wait;
use crate::target::{ClusterFile, check_group, check_node};
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod transfer --cluster demo/cluster.toml --group 1 --to 2

The leader keeps serving until node 2 has nearly caught up. New proposals then wait, for at most 5 seconds, until node \
2 has all entries and takes over. If the transfer times out, the old leader resumes.

Before you stop a node, transfer the groups that it leads; `synod status` shows them. The new leader keeps a group \
until the next failover, or until the group's preferred leader restarts and takes it back a few seconds later.";

/// Transfer a group's leadership to another node
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The group
    #[arg(long)]
    group: GroupId,
    /// The new leader
    #[arg(long, value_name = "NODE")]
    to: NodeId,
    /// Timeout in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    timeout_ms: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    check_group(&cluster, args.group)?;
    check_node(&cluster, args.to)?;
    let _waiting =
        Waiting::new(&cluster, WaitFor::Leader(args.group), format!("to transfer leadership to node {}", args.to));
    let (mut client, timeout) = (cluster.client(), Duration::from_millis(u64::from(args.timeout_ms)));
    client.set_timeout(timeout);
    let transferred = client.transfer_leadership(args.group, args.to, timeout);
    transferred.map_err(|error| explain_wait(&mut client, args.group, error))?;
    // A leader that was just cut off would report a transfer to itself as done.
    let leader = client.confirmed_leader(args.group)?;
    if leader != args.to {
        return Err(ToolError::Failed(format!("node {leader} was elected meanwhile: try again")));
    }
    say(format_args!("node {} leads group {}\n", args.to, args.group));
    Ok(())
}
