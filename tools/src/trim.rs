//! `synod trim`: frees what a node's log no longer has to hold.

use std::time::Duration;

use crate::error::ToolError;
use crate::target::Replica;
use crate::terminal::say;
use crate::waiting::{Waiting, Whom};

const EXAMPLES: &str = "\
Examples:
  synod trim --cluster demo/cluster.toml --node 2 --group 1 --before 1000001

This deletes the entries of group 1 before index 1000001 from the log of node 2. Each node has its own log, so trim \
all of them.

Space is freed a segment at a time, and the groups of a shard share segments, so the log may begin at a lower index \
than you asked for. Entries that a reader, a restart or another replica still needs are not deleted. If a checkpoint \
of the state machine would help, the node takes one.

A group that keeps its entries `until_trimmed` loses them only in this way. Other groups also lose entries older than \
their window, when the log is larger than `retain_mib`. See `synod help group`.";

/// Delete old entries from a node's log
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    of: Replica,
    /// The index of the first entry to keep
    #[arg(long, value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    before: u64,
    /// Give up after so many milliseconds
    #[arg(long, value_name = "MS", default_value_t = 30_000)]
    timeout_ms: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let wait = Duration::from_millis(u64::from(args.timeout_ms));
    let mut client = args.of.client()?;
    let _waiting = Waiting::new(client.connector(), Whom::Node(args.of.node), "to trim its log");
    let first_index = client.trim(args.of.node, args.of.group, args.before, wait)?;
    say(format_args!("the log of group {} on node {} begins at index {first_index}\n", args.of.group, args.of.node));
    Ok(())
}
