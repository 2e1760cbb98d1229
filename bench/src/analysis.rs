//! The subcommands that work on reports.

use std::process::ExitCode;

/// A subcommand that works on reports.
#[derive(Debug, clap::Subcommand)]
pub enum Command {}

/// Runs a subcommand. `command_line` is the quoted command line, for the report.
#[must_use]
pub fn run(command: Command, _command_line: &str) -> ExitCode {
    match command {}
}
