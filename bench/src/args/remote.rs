//! The flags of the commands that use a running cluster: `run` and `cleanup`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use synod::limits::ENTRY_BYTES_MAX;

use super::{LoadArgs, Plan, UsageError, in_range};
use crate::measure::unix_seconds;

/// The furthest that `--start-at` may lie ahead. A larger value is probably in another unit.
const START_AHEAD_SECONDS_MAX: f64 = 86_400.0;

pub(super) const RUN_EXAMPLES: &str = "\
Examples:
  synod-bench run --cluster demo/cluster.toml
      8 new groups, with 64 entries in flight in each, for 10 seconds
  synod-bench run --cluster cluster.toml --rate 20000 --arrivals poisson \\
                  --sizes lognormal:256,1 --zipf 0.99 --reads 80% --tailers 1
      a load like a database's
  synod-bench run --cluster cluster.toml --rate 5000 --failover \\
                  --threshold 'outage < 2s' --threshold 'errors < 20%'
      a test of failover, in which you kill a leader after the warm-up
  synod-bench run --cluster cluster.toml --start-at 1798444800 --json a.json
      one of several generators that start together; `merge` joins their reports

The run creates its own groups, and drops them at the end, also after an error or Ctrl-C. It writes to no other group. \
While they exist, these groups take their share of the nodes' `retain_mib`, which shortens the windows of other groups. \
If that could cost a group entries, the run refuses to start, or ends early. \
With TLS, the certificate needs the role `admin`. If the process is killed, `synod-bench cleanup` drops its groups.

The exit status is 1 after a violation, a failed or interrupted run, or a node that was down, and in a run with thresholds or \
--failover after any finding. It is 2 on a usage error. `synod-bench local --help` explains the numbers and the thresholds.";

/// When `run` reads the entries back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Verify {
    /// After the load: does not disturb the measurement, but misses entries that were trimmed by then.
    After,
    /// While the load runs: adds one reader per replica to the load.
    During,
}

/// The unvalidated flags of `synod-bench run`; see [`RunArgs::plan`].
#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// The cluster file, with its TLS settings if the cluster has TLS
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// Place each group on N nodes (1 to 15) instead of all
    #[arg(long, value_name = "N")]
    copies: Option<i64>,
    /// Threads that send the load (1 to 256) [default: the nodes' shards, at most this host's CPUs]
    #[arg(long, value_name = "N")]
    threads: Option<i64>,
    /// Start the warm-up at this time, in seconds since 1970, such as $(($(date +%s) + 20))
    #[arg(long, value_name = "TIME")]
    start_at: Option<f64>,
    /// When to read the entries back from every replica
    #[arg(long, value_enum, default_value_t = Verify::After)]
    verify: Verify,
    /// Run even if other groups can lose their oldest entries, because the new groups shorten their retention windows
    #[arg(long)]
    accept_shorter_windows: bool,
    /// Up to N nodes may be down, die or hang; this does not require that any does
    #[arg(long, value_name = "N", default_value_t = 0)]
    allow_down: u16,
    /// A test of failover: one node may fail, and the run passes only if a leader did, in the measured time
    #[arg(long)]
    failover: bool,
    /// The workload and the report files.
    #[command(flatten)]
    pub load: LoadArgs,
}

/// The validated settings of `run` beside its [`Plan`].
#[derive(Debug, Clone, PartialEq)]
pub struct Remote {
    /// The cluster file.
    pub cluster: PathBuf,
    /// The number of writer threads, if given.
    pub threads: Option<usize>,
    /// When the load starts, in seconds since 1970; `None` for at once.
    pub start_at: Option<f64>,
    /// When to read the entries back.
    pub verify: Verify,
    /// Whether other groups may lose entries to the run.
    pub accept_shorter_windows: bool,
    /// How many nodes may be down or hang.
    pub allow_down: u16,
    /// Whether a leader must fail.
    pub failover: bool,
}

impl RunArgs {
    /// Validates the flags.
    ///
    /// # Errors
    /// When a value is out of range, two flags contradict each other, or the workload's files cannot be used.
    pub fn plan(self) -> Result<(Plan, Remote), UsageError> {
        let mut plan = self.load.plan()?;
        plan.conditions.copies = self.copies.map(|copies| in_range("copies", copies, 1, 15)).transpose()?;
        if ENTRY_BYTES_MAX < plan.conditions.payload as usize {
            return Err(UsageError::PayloadFromOutside { given: plan.conditions.payload });
        }
        let now = unix_seconds();
        if let Some(given) = self.start_at.filter(|time| !(now..now + START_AHEAD_SECONDS_MAX).contains(time)) {
            return Err(UsageError::StartTime { given, now: now as u64 });
        }
        let threads = self.threads.map(|threads| in_range("threads", threads, 1, 256)).transpose()?;
        let Self { cluster, start_at, verify, accept_shorter_windows, failover, .. } = self;
        let allow_down = self.allow_down.max(failover.into());
        plan.check_thresholds()?;
        Ok((plan, Remote { cluster, threads, start_at, verify, accept_shorter_windows, allow_down, failover }))
    }
}

/// The flags of `synod-bench cleanup`.
#[derive(Debug, Clone, Args)]
pub struct CleanupArgs {
    /// The cluster file
    #[arg(long, value_name = "FILE")]
    pub cluster: PathBuf,
    /// Drop the groups of this run, unless they are still being written; without it, only list the runs
    #[arg(long, value_name = "NUMBER")]
    pub run: Option<u64>,
}
