//! `synod read`: prints a group's entries at a chosen consistency level.

use std::time::Duration;

use synod::Consistency;

use crate::error::ToolError;
use crate::tail;
use crate::target::Source;
use crate::waiting::{WaitFor, Waiting};

const EXAMPLES: &str = "\
Examples:
  synod read --cluster demo/cluster.toml --node 2 --group 1
  synod read --cluster demo/cluster.toml --node 3 --group 1 \\
    --consistency at-least --index 1001

Writes a node's committed entries to stdout, like `synod tail`, and exits. Any node with a replica of the group can \
serve the read, except a witness. --consistency sets what the output must include:
  linearizable  every entry acknowledged before the command started; the
                leader uses its lease if it has one
  quorum        the same, but the leader always confirms with a quorum
  at-least      the entry at --index
  stale         only the entries that the node has applied";

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Freshness {
    Linearizable,
    Quorum,
    AtLeast,
    Stale,
}

/// Write a group's committed entries to stdout, at a chosen consistency level
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    /// The consistency level
    #[arg(long, value_enum, default_value = "quorum")]
    consistency: Freshness,
    /// With `at-least`: the index of an entry that must be in the output
    #[arg(long, required_if_eq("consistency", "at-least"))]
    index: Option<u64>,
    /// The index of the first entry to write
    #[arg(long, value_name = "INDEX", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    from: u64,
    /// Timeout in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    timeout_ms: u32,
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    if args.index.is_some() && args.consistency != Freshness::AtLeast {
        let text = "--index needs `--consistency at-least`; to begin at an index, use --from";
        return Err(ToolError::Usage(text.into()));
    }
    let consistency = match args.consistency {
        Freshness::Linearizable => Consistency::Linearizable,
        Freshness::Quorum => Consistency::Quorum,
        Freshness::AtLeast => Consistency::AtLeast(args.index.unwrap_or(0)),
        Freshness::Stale => Consistency::Stale,
    };
    let wait = Duration::from_millis(u64::from(args.timeout_ms));
    let (mut client, node) = args.source.open(wait)?;
    let waiting = Waiting::new(client.connector(), WaitFor::Node(node), "to reach the read index");
    let last = client.read_index(node, args.source.group, consistency, wait)?;
    drop(waiting);
    tail::copy(&mut client, node, args.source.group, args.from, last.saturating_add(1))
}
