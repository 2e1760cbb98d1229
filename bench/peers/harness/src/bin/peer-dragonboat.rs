//! dragonboat, whose replicas are the Go program in `dragonboat/`.

use std::process::{Command, ExitCode};

#[derive(clap::Args)]
struct Settings {
    /// Workers of each kind, and log databases; dragonboat's default of 16 is for many cores
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    workers: u8,
    /// Size the queues for thousands of groups with windows below 64
    #[arg(long)]
    many_groups: bool,
}

/// By default, a connection drops messages beyond 2,048, and each group preallocates queues for thousands.
const MANY_GROUPS: &str = r#"{
    "SendQueueLength": 32768,
    "ReceiveQueueLength": 64,
    "IncomingProposalQueueLength": 64,
    "IncomingReadIndexQueueLength": 8
}"#;

fn main() -> ExitCode {
    harness::main(|replica, Settings { workers, many_groups }| {
        if many_groups {
            std::fs::write(replica.dir().join("dragonboat-soft-settings.json"), MANY_GROUPS)?;
        }
        let program = std::env::current_exe()?.with_file_name("dragonboat-replica");
        replica.become_program(Command::new(program).arg(workers.to_string()))
    })
}
