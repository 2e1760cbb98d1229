//! The `synod` command, with one module per subcommand.
//!
//! Results go to stdout; progress, logs and errors to stderr. An error is one line, `synod: ...`. The exit status is 0
//! for success, 1 for a failure, 2 for wrong usage.

#![forbid(unsafe_code)]

mod append;
mod archive;
mod backup;
mod balance;
mod certs;
mod child;
mod clients;
mod error;
mod export;
mod generate;
mod group;
mod help;
mod holes;
mod import;
mod init;
mod introduce;
mod kv;
mod lines;
mod local;
mod lock;
mod log;
mod member;
mod meta;
mod node;
mod output;
mod placement;
mod platform;
mod read;
mod read_ahead;
mod reader;
mod repair;
mod retry;
mod room;
mod serve;
mod signals;
mod start;
mod status;
mod survey;
mod tail;
mod target;
mod terminal;
mod transfer;
mod trim;
mod waiting;
mod wal;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub use error::ToolError;

const EXAMPLES: &str = "\
Start a local cluster (leave it running, and continue in another shell):
  synod local --nodes 3 --dir /tmp/demo
  synod status --cluster /tmp/demo/cluster.toml
  printf 'one\\ntwo\\n' | synod append --cluster /tmp/demo/cluster.toml --group 1
  synod tail --cluster /tmp/demo/cluster.toml --node 2 --group 1 --until-end

A group is a replicated log. A cluster has one or more, numbered from 1.

`synod help COMMAND` explains a command, with examples.

To measure throughput and latency, use the separate program `synod-bench`.

A command that waits for more than two seconds reports the reason on stderr. The exit status is 0 on success, 1 on \
failure and 2 on a usage error.";

/// Run a Synod cluster, and write and read its replicated logs.
#[derive(Parser)]
#[command(name = "synod", version, max_term_width = help::WIDTH_MAX)]
#[command(after_help = EXAMPLES, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Init(init::Args),
    Serve(serve::Args),
    Start(start::Args),
    Local(local::Args),
    Kv(kv::Args),
    Lock(lock::Args),
    Status(status::Args),
    Append(append::Args),
    Tail(tail::Args),
    Reader(reader::Args),
    Export(export::Args),
    Import(import::Args),
    Archive(archive::Args),
    Node(node::Args),
    Member(member::Args),
    Group(group::Args),
    Log(log::Args),
    Balance(balance::Args),
    Read(read::Args),
    Repair(repair::Args),
    Transfer(transfer::Args),
    Trim(trim::Args),
    Wal(wal::Args),
    Meta(meta::Args),
    Certs(certs::Args),
    Generate(generate::Args),
}

/// Parses the command line and runs the subcommand.
pub fn main() -> ExitCode {
    let mut parser = help::grouped(Cli::command());
    let cli = Cli::from_arg_matches(&parser.get_matches_mut()).unwrap_or_else(|error| error.format(&mut parser).exit());
    if let Err(error) = signals::exit_by_default() {
        terminal::complain(format_args!("cannot handle signals: {error}"));
    }
    let result = match cli.command {
        Command::Init(args) => init::run(&args),
        Command::Serve(args) => serve::run(&args),
        Command::Start(args) => start::run(&args),
        Command::Local(args) => local::run(&args),
        Command::Kv(args) => kv::run(args),
        Command::Lock(args) => lock::run(&args),
        Command::Status(args) => status::run(&args),
        Command::Append(args) => append::run(&args),
        Command::Tail(args) => tail::run(&args),
        Command::Reader(args) => reader::run(&args),
        Command::Export(args) => export::run(&args),
        Command::Import(args) => import::run(&args),
        Command::Archive(args) => archive::run(&args),
        Command::Node(args) => node::run(&args),
        Command::Member(args) => member::run(&args),
        Command::Group(args) => group::run(&args),
        Command::Log(args) => log::run(&args),
        Command::Balance(args) => balance::run(&args),
        Command::Read(args) => read::run(&args),
        Command::Repair(args) => repair::run(&args),
        Command::Transfer(args) => transfer::run(&args),
        Command::Trim(args) => trim::run(&args),
        Command::Wal(args) => wal::run(&args),
        Command::Meta(args) => meta::run(&args),
        Command::Certs(args) => certs::run(&args),
        Command::Generate(args) => generate::run(&args, Cli::command()),
    };
    let status = match result.and_then(|()| terminal::check_stdout()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            terminal::complain(&error);
            ExitCode::from(error.exit_status())
        }
    };
    output::flush();
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_teaches_by_example() {
        for command in Cli::command().get_subcommands() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains(&format!("synod {}", command.get_name())), "{}: {help}", command.get_name());
            // Indented lines are examples and tables: on a terminal with 80 columns, they must stay as they are.
            let wide = help.lines().find(|line| line.starts_with(' ') && line.len() >= 80);
            assert_eq!(wide, None, "{}", command.get_name());
        }
    }
}
