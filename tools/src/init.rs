//! `synod init`: creates a node's directory, once.

use std::path::PathBuf;

use synod::{Config, Node};

use crate::error::ToolError;
use crate::terminal::{complain, say};

const EXAMPLES: &str = "\
A node's file, node-1.toml:
  cluster = \"8f14e45fceea167a5a36dedd4bea2543\"   # openssl rand -hex 16
  node = 1                                       # one of the members below
  dir = \"node-1\"                                 # relative to this file
  groups = 8                                     # numbered 1 to 8, fixed
  keep = \"until_trimmed\"                         # or \"window\"
  [[members]]
  node = 1
  address = \"127.0.0.1:7001\"
  [[members]]
  node = 2
  address = \"127.0.0.1:7002\"
  [[members]]
  node = 3
  address = \"127.0.0.1:7003\"

Create the node's directory once, then start the node:
  synod init --config node-1.toml
  synod serve --config node-1.toml

`cluster`, `groups` and the members are the same on all nodes of a new cluster. Its groups begin when all nodes have \
met once. After that, a majority is enough.

Addresses other than loopback need a [tls] table (see `synod help certs`), or `allow_plaintext = true` in a network \
that you trust. A node in a container or behind \
NAT also needs `listen`, for example `listen = \"0.0.0.0:7001\"`. Such keys come before the first `[[members]]`. \
docs/configuration.md describes them all.

To replace a directory that is lost for good:
  synod init --replace --config node-1.toml
  synod serve --config node-1.toml

Do this only if you cannot bring the directory back exactly as the node left it. An older copy, from a backup or a \
snapshot, counts as lost, because it has forgotten votes. Never start the lost directory again, here or elsewhere: \
once the other nodes have met the new one, they refuse the old one. They must be a majority without this node, which \
gets its votes back only when it has caught up. Without --replace, the other nodes refuse an empty directory under a \
number that they know.

To add a node to a running cluster, under a number that the cluster never had:
  synod init --join --config node-4.toml
  synod serve --config node-4.toml
  synod member introduce --cluster cluster.toml --node 4 \\
    --address 127.0.0.1:7004
  synod member add --cluster cluster.toml --group 1 --node 4

The file of node 4 lists all members, including itself, and has the same `groups` as the others. The other nodes keep \
running. (Instead of `introduce`, you can add node 4 to their files and restart them.) The new node gets the entries \
of every group that is not placed, but votes only in those to which `synod member add` adds it. To give it a share of \
the groups instead, see `synod help balance`.

A witness is a node that votes but keeps no entries: `witnesses = [3]`, the same on all nodes, makes node 3 one. Two \
full nodes and a witness survive the loss of any one of the three.";

/// Create the directory of a new node
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The node's config file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Replace a directory that is lost for good and must never be started again
    #[arg(long)]
    replace: bool,
    /// Create a node that joins a running cluster, under a number that the cluster never had
    #[arg(long, conflicts_with = "replace")]
    join: bool,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let config = Config::read(&args.config).map_err(|error| ToolError::in_file(&args.config, error))?;
    let made = if args.replace {
        Node::init_replacement(&config)?;
        "made anew"
    } else if args.join {
        Node::init_joining(&config)?;
        "made to join"
    } else {
        Node::init(&config)?;
        "made"
    };
    say(format_args!("node {} of cluster {} is {made} in {}\n", config.node, config.cluster, config.dir.display()));
    if config.tls.is_none() && config.allow_plaintext {
        complain("without TLS, whoever reaches the port may read and change everything: see `synod help certs`");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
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
