//! `synod-bench`: see `synod_bench::args` for the command line.

use std::process::ExitCode;

use clap::Parser;
use synod_bench::args::{Cli, Command, quote};
use synod_bench::measure::Outcome;
use synod_bench::{analysis, generator, local, output, remote, replica, upkeep, withdraw};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Err(error) = withdraw::earlier_reports(&Vec::from_iter(std::env::args_os().skip(1))) {
        return exit_code(Err(error));
    }
    match Cli::parse().command {
        Command::Local(args) => {
            let plan = args.plan().unwrap_or_else(|error| error.into_clap("local").exit());
            return exit_code(local::run(&plan, command_line()));
        }
        Command::Run(args) => {
            let (plan, remote) = args.plan().unwrap_or_else(|error| error.into_clap("run").exit());
            return exit_code(remote::run(&plan, &remote, command_line()));
        }
        Command::Cleanup(args) => match remote::cleanup(&args) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => output::error(error),
        },
        Command::Analysis(command) => return analysis::run(command, &command_line()),
        Command::Upkeep(args) => match upkeep::run(&args) {
            Ok(()) => return ExitCode::SUCCESS,
            Err(error) => output::error(error),
        },
        Command::Replica(child) => replica::run(&child),
        Command::Client(child) => generator::run_child(&child.file),
    }
    ExitCode::FAILURE
}

fn exit_code(outcome: Result<Outcome, impl std::fmt::Display>) -> ExitCode {
    match outcome {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(finding)) => output::error(format_args!("the run failed: {}", finding.text)),
        Err(error) => output::error(error),
    }
    ExitCode::FAILURE
}

/// The command line, quoted for a shell where it must be.
fn command_line() -> String {
    let words = std::env::args_os().skip(1).map(|word| quote(&word.to_string_lossy()));
    std::iter::once("synod-bench".to_owned()).chain(words).collect::<Vec<_>>().join(" ")
}
