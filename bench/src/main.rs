//! `synod-bench`: see `synod_bench::args` for the command line.

use std::process::ExitCode;

use clap::Parser;
use synod_bench::args::{Cli, Command, LocalArgs, RunArgs, quote};
use synod_bench::measure::Outcome;
use synod_bench::{analysis, generator, local, output, remote, replica, upkeep};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let command = Cli::parse().command;
    if let Command::Local(LocalArgs { load, .. }) | Command::Run(RunArgs { load, .. }) = &command
        && let Err(error) = load.withdraw_report()
    {
        return exit_code(Err(error));
    }
    match command {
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
        Ok(Outcome::Verified) => return ExitCode::SUCCESS,
        Ok(Outcome::Violated) => output::error("the verification found violations: see above"),
        Ok(Outcome::Unverified) => output::error("the run was not verified: see above"),
        Err(error) => output::error(error),
    }
    ExitCode::FAILURE
}

/// The command line, quoted for a shell where it must be.
fn command_line() -> String {
    let words = std::env::args_os().skip(1).map(|word| quote(&word.to_string_lossy()));
    std::iter::once("synod-bench".to_owned()).chain(words).collect::<Vec<_>>().join(" ")
}
