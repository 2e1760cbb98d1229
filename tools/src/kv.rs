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
  synod kv user add app --role write --users users   # prints its password
  synod kv serve --config node-1.toml --client 1=10.0.0.1:6379 --users users

A write is acknowledged once it is durable on a majority of the nodes. Reads see all previously acknowledged writes.

A store without --users serves only your own user and root on this host, unless you pass --allow-anonymous.";

/// Run a replicated, Redis-compatible key-value store
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    Local(serve::LocalArgs),
    Serve(serve::ServeArgs),
    Start(serve::StartArgs),
    User(user::Args),
    Backup(backup::BackupArgs),
    Restore(backup::RestoreArgs),
    Copy(backup::CopyArgs),
}

pub(crate) fn run(args: Args) -> Result<(), ToolError> {
    match args.action {
        Action::Local(args) => serve::local(&args),
        Action::Serve(args) => serve::serve(args),
        Action::Start(args) => serve::start(args),
        Action::User(args) => user::run(args),
        Action::Backup(args) => backup::backup(&args),
        Action::Restore(args) => backup::restore(&args),
        Action::Copy(args) => backup::copy(&args),
    }
}
