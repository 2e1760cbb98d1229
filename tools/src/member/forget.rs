//! `synod member forget`: takes a node out of the cluster permanently.

use std::time::Duration;

use synod::NodeId;

use crate::error::ToolError;
use crate::holes;
use crate::target::ClusterFile;
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod balance       --cluster demo/cluster.toml --drain 4
  synod member forget --cluster demo/cluster.toml --node 4

First remove the node's votes and replicas, with `synod member remove` for each group and catalog, or with `synod \
balance --drain`. Until then the command fails, and lists the remaining ones. Every group must have a leader.

Afterwards no node connects to the forgotten node, accepts its connections or certificate, or reports it as missing, \
even if a config still lists it. Nodes that are down are notified later. The forgotten node may be up or down.

This cannot be undone: to rejoin, the host needs a new node id and an empty data directory.";

#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The node
    #[arg(long)]
    node: NodeId,
    /// Forget the node even if it may have entries that the other replicas lack, and lose those
    #[arg(long)]
    accept_loss: bool,
    /// Timeout in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u32,
}

pub(super) fn run(&Args { ref cluster, node, accept_loss, timeout }: &Args) -> Result<(), ToolError> {
    let cluster = cluster.read()?;
    let mut client = cluster.client();
    client.set_timeout(Duration::from_secs(timeout.into()));
    let waiting = Waiting::new(&cluster, WaitFor::All, format!("to check whether node {node} is still needed"));
    if accept_loss {
        holes::give_up_node(&mut client, node)?;
    }
    let unaware = client.forget(node)?;
    drop(waiting);
    for other in unaware {
        say(format_args!("node {other} has not confirmed: the other nodes will notify it when it is back\n"));
    }
    let in_file = cluster.members.iter().any(|member| member.node == node);
    let hint = if in_file { ", and remove it from the cluster file" } else { "" };
    say(format_args!("node {node} is forgotten: you can delete its data directory{hint}\n"));
    Ok(())
}
