//! `synod meta`: prints a data directory's metadata.

use std::path::{Path, PathBuf};

use synod::admin::inspect::Inspector;

use crate::error::ToolError;
use crate::terminal::say;

const EXAMPLES: &str = "\
Example:
  synod meta show demo/node-1

The command is read-only, and the node may be running. Besides values from the node's config, it shows:
  incarnation  the data directory's random id, set by `synod init`
  starts       how many times the node has started
  replacement  whether it was created with `synod init --replace`
  era          how many times the shard count has changed
  log          the id and path of each shard's WAL
  moved        groups that were migrated between shards
  uses         formats that earlier releases cannot read, if any";

/// Show which node a data directory belongs to
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Print a data directory's metadata
    #[command(after_help = EXAMPLES)]
    Show {
        /// The node's data directory
        dir: PathBuf,
    },
}

pub(crate) fn open(dir: &Path) -> Result<Inspector, ToolError> {
    if dir.is_file() || dir.join("meta").try_exists().is_ok_and(|is_there| !is_there) {
        return Err(ToolError::Failed(format!(
            "{} is not a node's data directory: pass the `dir` from a node config",
            dir.display()
        )));
    }
    Inspector::open(dir).map_err(|error| ToolError::Failed(error.to_string()))
}

pub(crate) fn run(args: &Args) -> Result<(), ToolError> {
    let Action::Show { dir } = &args.action;
    open(dir)?.facts().iter().for_each(|(name, value)| say(format_args!("{name:<13} {value}\n")));
    Ok(())
}
