//! `synod transfer`: hands a group over to another node.

use std::time::Duration;

use synod::{GroupId, NodeId};

use crate::error::ToolError;
use crate::target::{ClusterFile, check_group, check_node};
use crate::terminal::say;
use crate::waiting::{Waiting, Whom};

const EXAMPLES: &str = "\
Examples:
  synod transfer --cluster demo/cluster.toml --group 1 --to 2

The leader goes on until node 2 has nearly caught up. Then new entries wait, for at most 5 seconds, until node 2 has \
everything and takes over. If that takes too long, the old leader goes on.

Before you stop a node, hand over the groups that it leads: `synod status` shows them. The new leader keeps a group \
until another node has to take over, or until the group's preferred node starts again: a few seconds later, that node \
gets the group back by itself.";

/// Make another node the leader of a group
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The group to hand over
    #[arg(long)]
    group: GroupId,
    /// The node that becomes the leader
    #[arg(long, value_name = "NODE")]
    to: NodeId,
    /// Give up after so many milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    timeout_ms: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    check_group(&cluster, args.group)?;
    check_node(&cluster, args.to)?;
    let _waiting = Waiting::new(&cluster, Whom::Leader(args.group), format!("to hand it over to node {}", args.to));
    cluster.client().transfer(args.group, args.to, Duration::from_millis(u64::from(args.timeout_ms)))?;
    say(format_args!("node {} leads group {}\n", args.to, args.group));
    Ok(())
}
