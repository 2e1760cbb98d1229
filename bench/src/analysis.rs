//! The subcommands that work on reports: `sweep`, `compare` and `merge`.

mod compare;
mod differences;
mod input;
mod merge;
mod sweep;
mod table;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::files::FilesError;

/// The default files of `compare` and `merge`.
pub(crate) const COMPARE_HTML: &str = "compare.html";
pub(crate) const MERGED_JSON: &str = "merged.json";

/// The default directory of a sweep.
pub(crate) fn sweep_dir() -> PathBuf {
    crate::args::run_dir(Path::new("")).with_file_name("synod-bench-sweep")
}

/// Whether an output file of `compare` or `merge` holds a report that the command could be given, which is a usage error.
pub(crate) fn may_be_input(file: &Path, is_merged_json: bool) -> bool {
    file.is_file() && input::read(file).is_ok_and(|report| !is_merged_json || report.merged_from.is_empty())
}

/// A subcommand that works on reports.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Raise the rate step by step, plot latency against throughput, and find the highest rate that keeps a p99.
    #[command(after_long_help = sweep::HELP, after_help = "`--help` shows examples and explains the steps.")]
    Sweep(sweep::Args),
    /// Compare reports, and tell real changes from noise.
    #[command(after_long_help = compare::HELP, after_help = "`--help` shows examples and explains the verdicts.")]
    Compare(compare::Args),
    /// Combine the reports of several generators that loaded one cluster at the same time.
    #[command(after_long_help = merge::HELP, after_help = "`--help` explains how the numbers are combined.")]
    Merge(merge::Args),
}

/// A subcommand has no result. The exit status is 2, which leaves 1 for a bad result.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("{}: {cause}", path.display())]
    Input { path: PathBuf, cause: input::Unreadable },
    /// The arguments do not fit together.
    #[error("{0}")]
    Usage(String),
    #[error("cannot run a step of the sweep: {0}")]
    Step(std::io::Error),
    #[error(transparent)]
    Files(#[from] FilesError),
    #[error(transparent)]
    Html(#[from] crate::html::HtmlError),
}

/// Runs a subcommand. `command_line` is the quoted command line, for the report.
pub fn run(command: Command, command_line: &str) -> ExitCode {
    let result = match command {
        Command::Sweep(args) => sweep::run(args, command_line),
        Command::Compare(args) => compare::run(&args, command_line),
        Command::Merge(args) => merge::run(&args, command_line),
    };
    result.unwrap_or_else(|error| {
        crate::output::error(error);
        ExitCode::from(2)
    })
}
