//! Everything that the peers' harnesses share, so that each of them only adapts its library.
//!
//! A harness is one program. It starts itself three times as a replica, and prints the verified result as JSON.

mod cluster;
#[path = "../../../src/local/delay.rs"]
mod delay;
mod load;
mod machine;
pub mod net;
mod replica;
mod tasks;
mod wal;

use std::convert::Infallible;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, value_parser};

pub use machine::Machine;
pub use replica::Replica;
pub use wal::Wal;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The ids of the replicas.
pub const NODES: [u64; 3] = [1, 2, 3];
/// The replica that leads all groups and generates the load.
pub const LEADER: u64 = 1;

/// The flags of all harnesses. They have the names and meanings of those of `synod-bench local`.
#[derive(Args, Clone)]
struct Flags {
    /// Number of groups, each a replicated log
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=65536))]
    groups: u32,
    /// Bytes per entry
    #[arg(long, value_name = "BYTES", default_value_t = 128, value_parser = value_parser!(u32).range(16..=65536))]
    payload: u32,
    /// Add this round trip between the replicas, in milliseconds
    #[arg(long, value_name = "MS", value_parser = value_parser!(u64).range(1..=500))]
    rtt: Option<u64>,
    /// Closed loop: entries in flight per group
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u32).range(1..=16384))]
    window: u32,
    /// Open loop instead: entries per second in all groups together, with latency from the due time
    #[arg(long, value_name = "N", conflicts_with = "window", value_parser = value_parser!(u64).range(1..=100_000_000))]
    rate: Option<u64>,
    /// Run the closed loop in tokio tasks on another thread, one for each entry in flight
    #[arg(long, conflicts_with = "rate")]
    tasks: bool,
    /// How long to measure, after the warm-up
    #[arg(long, default_value = "3", value_parser = seconds)]
    seconds: Duration,
    /// How long the load runs before the measurement begins
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    warmup: Duration,
    /// A directory on the disk to measure; the replicas write to a temporary directory inside it
    #[arg(long, default_value = ".")]
    dir: PathBuf,
}

/// The replicas run in another directory.
fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.0..=3600.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("expected a number from 0 to 3600")
}

/// Run three replica processes on this host under load, verify what they applied, and print the result as JSON
#[derive(Parser)]
struct CommandLine<S: Args> {
    #[command(flatten)]
    flags: Flags,
    #[command(flatten)]
    settings: S,
    #[arg(long, hide = true)]
    replica: Option<u64>,
}

/// A harness's `main`. `run` is the body of a replica process, and `S` has the flags that tune its library.
pub fn main<S: Args>(run: fn(Replica, S) -> anyhow::Result<Infallible>) -> ExitCode {
    let CommandLine { flags, settings, replica } = CommandLine::<S>::parse();
    let result = match replica {
        Some(id) => Replica::new(id, flags).and_then(|replica| run(replica, settings)).map(|never| match never {}),
        None => cluster::run(&flags).map(|report| println!("{report}")),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}{error:#}", replica.map(|id| format!("replica {id}: ")).unwrap_or_default());
            ExitCode::FAILURE
        }
    }
}
