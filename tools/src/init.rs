//! `synod init`: creates a node's data directory.

use std::path::PathBuf;

use synod::Node;

use crate::error::ToolError;
use crate::target::{has_variables, node_config};
use crate::terminal::{complain, say};

const EXAMPLES: &str = "\
A node config, node-1.toml:
  cluster = \"8f14e45fceea167a5a36dedd4bea2543\"   # openssl rand -hex 16
  node = 1                                       # one of the members below
  dir = \"node-1\"                                 # relative to this file
  groups = 8                                     # numbered 1 to 8, fixed
  [[members]]
  node = 1
  address = \"127.0.0.1:7001\"
  [[members]]
  node = 2
  address = \"127.0.0.1:7002\"
  [[members]]
  node = 3
  address = \"127.0.0.1:7003\"

Create the node's data directory once, then start the node:
  synod init --config node-1.toml
  synod serve --config node-1.toml

`cluster`, `groups` and the members must be the same on all nodes of a new cluster. The groups start once all initial \
members have connected to each other. After that, a majority is enough. With `synod start`, only one member needs \
`synod init`.

Non-loopback addresses need a [tls] table (see `synod help certs`), or `allow_plaintext = true` on a trusted network. \
A node in a container or behind NAT also needs `listen`, for example `listen = \"0.0.0.0:7001\"`. Top-level keys must \
come before the first `[[members]]`. docs/configuration.md describes all keys.

To replace a data directory that is permanently lost:
  synod init --replace --config node-1.toml
  synod serve --config node-1.toml

For a key-value store, run `synod kv serve` instead of `synod serve`. Replace a node only if you cannot restore the data directory exactly as the node left it. A backup or snapshot counts as \
lost, because it lacks the node's latest votes. Never start a node on the old data directory again: the other nodes \
reject it once they have seen the replacement. They must form a majority without this node, which votes again only \
after it has caught up. Without --replace, they reject an empty data directory with a known node id.

To add a node to a running cluster, with a node id that was never used:
  synod init --join --config node-4.toml
  synod serve --config node-4.toml
  synod node add --cluster cluster.toml --node 4 --address 127.0.0.1:7004

Node 4's config lists itself and at least one running node, and has the same `groups` as the others. To give the node a \
share of the groups instead of a vote in all, see `synod help balance`.

A witness is a node that votes but stores no entries. `witnesses = [3]` in every node's config makes node 3 a witness. \
Two full nodes and a witness tolerate the loss of any one of the three.";

/// Create the data directory of a new node
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The node's config file [default: the SYNOD_* variables of `synod start`]
    #[arg(long, value_name = "FILE", required = !has_variables())]
    config: Option<PathBuf>,
    /// Replace a permanently lost data directory, which must never be used again
    #[arg(long)]
    replace: bool,
    /// Create a node that joins a running cluster, with a node id that was never used
    #[arg(long, conflicts_with = "replace")]
    join: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let config = node_config(args.config.as_deref())?;
    let outcome = if args.replace {
        Node::init_replacement(&config)?;
        "initialized as a replacement"
    } else if args.join {
        Node::init_joining(&config)?;
        "initialized to join"
    } else {
        Node::init(&config)?;
        "initialized"
    };
    say(format_args!("node {} of cluster {} is {outcome} in {}\n", config.node, config.cluster, config.dir.display()));
    if config.tls.is_none() && config.allow_plaintext {
        complain("without TLS, anyone who can reach the port can read and change all data: see `synod help certs`");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use synod::Config;

    use super::*;

    #[test]
    fn the_file_in_the_help_is_a_configuration() {
        let (_, rest) = EXAMPLES.split_once("node-1.toml:\n").unwrap();
        let (text, _) = rest.split_once("\n\n").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-1.toml");
        std::fs::write(&path, text).unwrap();
        let config = Config::read(&path).unwrap();
        assert_eq!((config.node, config.groups, config.members.len()), (1, 8, 3));
        assert_eq!(config.dir, dir.path().join("node-1"));
    }
}
