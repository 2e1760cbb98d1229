//! `synod trim`: deletes a prefix of a group's log on one node.

use std::time::{Duration, Instant};

use synod::client::Client;

use crate::error::ToolError;
use crate::target::Replica;
use crate::terminal::say;
use crate::waiting::{WaitFor, Waiting};

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause in which a lagging node may catch up.
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

const EXAMPLES: &str = "\
Examples:
  synod trim --cluster demo/cluster.toml --node 2 --group 1 --before 1000001

Deletes the entries of group 1 before index 1000001 on node 2. Each node has its own log, so trim every node.

Space is reclaimed in whole WAL segments, which the groups of a shard share, so the log may still start below the \
requested index: the rest goes once its space is needed. \
Entries that a reader, crash recovery or another replica still needs are not deleted. The node \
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
    let (node, group) = (args.replica.node, args.replica.group);
    let start = Instant::now();
    while let Some(end) = end_of_lagging_log(&mut client, args) {
        client.trim(node, group, end, wait)?;
        if wait <= start.elapsed() {
            return Err(ToolError::Failed(format!(
                "node {node} lags, and has trimmed only the entries before index {end}: repeat this once it has caught up"
            )));
        }
        std::thread::sleep(CATCH_UP_PAUSE);
    }
    let first_index = client.trim(node, group, args.before, wait)?;
    say(format_args!("the log of group {group} on node {node} begins at index {first_index}\n"));
    if first_index < args.before {
        say(format_args!(
            "the entries before index {} are released too: they go with their WAL segments, once the space is needed\n",
            args.before
        ));
    }
    Ok(())
}

/// The end of the node's log, if only other nodes have reached the requested index. A full node needs a trim before it
/// can catch up.
fn end_of_lagging_log(client: &mut Client, args: &Args) -> Option<u64> {
    let nodes = Vec::from_iter(client.cluster().members.iter().map(|member| member.node));
    let mut end_at = |node| Some(client.log(node, args.replica.group, QUERY_TIMEOUT).ok()??.next_index);
    let end = end_at(args.replica.node).filter(|end| *end < args.before)?;
    nodes.into_iter().any(|node| end_at(node) >= Some(args.before)).then_some(end)
}
