//! dragonboat, whose replicas are the Go program in `dragonboat/`.

use std::process::{Command, ExitCode};

#[derive(clap::Args)]
struct Settings {
    /// Workers of each kind, and log databases; dragonboat's default of 16 is for many cores
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    workers: u8,
}

fn main() -> ExitCode {
    harness::main(|replica, Settings { workers }| {
        let program = std::env::current_exe()?.with_file_name("dragonboat-replica");
        replica.become_program(Command::new(program).arg(workers.to_string()))
    })
}
