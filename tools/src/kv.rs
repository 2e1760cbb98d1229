//! `synod kv`: a replicated, Redis-compatible key-value store.

pub(crate) mod access;
mod backup;
mod serve;
mod user;

use clap::Subcommand;

use crate::error::ToolError;

const EXAMPLES: &str = "\
Examples:
  synod kv local --nodes 3 --dir demo      # creates a cluster and runs it
  redis-cli -c -p 6379 set greeting hello  # in another shell
  synod kv backup store.backup

On separate hosts, each node has a config file, as for `synod serve`:
  synod init --config node-1.toml          # only once
  synod kv serve --config node-1.toml --client 1=10.0.0.1:6379

A write is acknowledged once it is durable on a majority of the nodes. Reads see all previously acknowledged writes.

Without --users, anyone who can reach the port can read and change all data.";

/// Run a replicated, Redis-compatible key-value store
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Subcommand)]
enum What {
    Local(serve::LocalArgs),
    Serve(serve::ServeArgs),
    Start(serve::StartArgs),
    User(user::Args),
    Backup(backup::BackupArgs),
    Restore(backup::RestoreArgs),
    Copy(backup::CopyArgs),
}

pub(crate) fn run(args: Args) -> Result<(), ToolError> {
    match args.what {
        What::Local(args) => serve::local(&args),
        What::Serve(args) => serve::serve(args),
        What::Start(args) => serve::start(args),
        What::User(args) => user::run(args),
        What::Backup(args) => backup::backup(&args),
        What::Restore(args) => backup::restore(&args),
        What::Copy(args) => backup::copy(&args),
    }
}
