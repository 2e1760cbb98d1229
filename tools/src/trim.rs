//! `synod trim`: deletes a prefix of a group's log on one node.

use std::time::Duration;

use crate::error::ToolError;
use crate::target::Replica;
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod trim --cluster demo/cluster.toml --node 2 --group 1 --before 1000001

Deletes the entries of group 1 before index 1000001 on node 2. Each node has its own log, so trim every node.

Space is reclaimed in whole WAL segments, which the groups of a shard share, so the log may still start below the \
requested index. Entries that a reader, crash recovery or another replica still needs are not deleted. The node \
checkpoints the state machine if that allows more trimming.

With retention `until_trimmed`, only this and `synod log truncate` delete entries. With `window`, old entries are \
also deleted when the WAL exceeds `retain_mib`. See `synod help group`.";

/// Delete old entries from a node's log
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    replica: Replica,
    /// The index of the first entry to keep
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    before: u64,
    /// Timeout in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 30_000)]
    timeout_ms: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let wait = Duration::from_millis(u64::from(args.timeout_ms));
    let mut client = args.replica.client()?;
    let _waiting = Waiting::new(client.connector(), WaitFor::Node(args.replica.node), "to trim its log");
    let first_index = client.trim(args.replica.node, args.replica.group, args.before, wait)?;
    say(format_args!(
        "the log of group {} on node {} begins at index {first_index}\n",
        args.replica.group, args.replica.node
    ));
    Ok(())
}
