//! `synod member introduce`: registers a node with a running cluster. Also lists the registered nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use synod::NodeId;
use synod::admin::NodeRegistration;
use synod::client::{ClientError, Connector};
use synod::config::{Member, hosts};

use crate::error::ToolError;
use crate::target::{ClusterFile, check_node};
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

/// Long enough for the node to sync its disk.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterFile,
    /// The node id: a new one, or that of a registered node whose address has changed
    #[arg(long)]
    node: NodeId,
    /// The node's address, as in its own config.
    #[arg(long, value_name = "HOST:PORT", value_parser = hosts::parse)]
    address: SocketAddr,
    /// The node is a witness; must match its own config
    #[arg(long)]
    witness: bool,
}

/// Registers the new node with every reachable node, to report each result. One would be enough.
pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let cluster = args.cluster.read()?;
    let mut client = cluster.client();
    let member = Member { node: args.node, address: args.address };
    let _waiting = Waiting::new(&cluster, WaitFor::All, format!("to register node {}", args.node));
    let (mut known, mut failure) = (false, None);
    let forgotten = forgotten(&cluster);
    if forgotten.contains(&args.node) {
        return Err(was_forgotten(args.node));
    }
    // Skip the new node itself.
    let is_peer = |peer: &NodeId| *peer != args.node && !forgotten.contains(peer);
    for peer in cluster.members.iter().map(|member| member.node).filter(is_peer) {
        match client.register_node(peer, member, args.witness, TIMEOUT) {
            Ok(entry) => {
                known = true;
                say(format_args!("node {peer} knows node {} at {}{}\n", entry.node, entry.address, origin(&entry)));
            }
            Err(error @ ClientError::Connection { .. }) => {
                say(format_args!("node {peer} does not answer: the other nodes will notify it when it is back\n"));
                failure.get_or_insert(error.to_string());
            }
            // The registration has already taken effect, and cannot be undone.
            Err(error) if known => {
                return Err(ToolError::Failed(format!(
                    "node {} is registered with the nodes above, which propagate the registration, but node {peer} \
                     rejects it: {error}",
                    args.node
                )));
            }
            Err(error) => return Err(ToolError::Failed(format!("node {peer}: {error}"))),
        }
    }
    match failure {
        Some(failure) if !known => Err(ToolError::Failed(format!("no node knows node {}: {failure}", args.node))),
        None if !known => Err(ToolError::Failed(format!("the cluster file has no node but node {}", args.node))),
        _ => Ok(()),
    }
}

/// Describes whether an address comes from the config or from a registration.
fn origin(entry: &NodeRegistration) -> String {
    match entry.version {
        0 => ", by its configuration".into(),
        version => format!(", introduction {version}"),
    }
}

/// Each registration (node, version, address), with the nodes that know it.
fn introductions(cluster: &Connector) -> BTreeMap<(NodeId, u64, SocketAddr), Vec<NodeId>> {
    let mut client = cluster.client();
    let _waiting = Waiting::new(cluster, WaitFor::All, "to list the registered nodes");
    let mut knowing = BTreeMap::<_, Vec<NodeId>>::new();
    for member in &cluster.members {
        for entry in client.registered_nodes(member.node, TIMEOUT).unwrap_or_default() {
            knowing.entry((entry.node, entry.version, entry.address)).or_default().push(member.node);
        }
    }
    knowing
}

/// The permanently removed nodes (`synod member forget`), according to any node.
fn forgotten(cluster: &Connector) -> BTreeSet<NodeId> {
    let mut client = cluster.client();
    cluster.members.iter().flat_map(|member| client.forgotten(member.node, TIMEOUT).unwrap_or_default()).collect()
}

fn was_forgotten(node: NodeId) -> ToolError {
    ToolError::Failed(format!("node {node} was forgotten, which is permanent: a new node needs a new node id"))
}

/// Prints the nodes registered at run time, and the permanently removed ones.
pub(crate) fn show(cluster: &Connector) {
    let (introductions, forgotten) = (introductions(cluster), forgotten(cluster));
    forgotten.iter().for_each(|node| say(format_args!("node {node} is forgotten\n")));
    for ((node, version, address), knowing) in
        introductions.into_iter().filter(|((node, ..), _)| !forgotten.contains(node))
    {
        let knowing: Vec<String> = knowing.iter().map(NodeId::to_string).collect();
        let knowing = knowing.join(", ");
        say(format_args!("node {node} was introduced at {address} (introduction {version}): known to {knowing}\n"));
    }
}

/// Fails unless the node is in the cluster file or was registered at run time.
pub(crate) fn check_member(cluster: &Connector, node: NodeId) -> Result<(), ToolError> {
    check_node(cluster, node).or_else(|unknown| {
        let introduced = introductions(cluster).into_keys().any(|(id, ..)| id == node);
        if introduced { Ok(()) } else { Err(unknown) }
    })
}
