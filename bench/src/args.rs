//! Parses and validates the command line.
//!
//! Invariant: a [`Plan`] is valid. Conflicting flags are rejected here as usage errors (exit status 2) that say what to
//! change.

use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, Parser, Subcommand};
use synod::limits::ENTRY_BYTES_MAX;

use crate::conditions::{Client, Conditions, Disk, Io, Leaders, Load, Machine, SyncMode};
use crate::verify::PAYLOAD_BYTES_MIN;

/// The largest entry that the engine takes, in bytes.
pub const PAYLOAD_BYTES_MAX: u64 = 64 << 20;
/// The default number of entries in flight per group, for a closed-loop load.
pub const WINDOW_DEFAULT: u32 = 64;

const RUN_SECONDS_MAX: f64 = 86_400.0;

const EXAMPLES: &str = "\
Examples:
  synod-bench local
      three replicas and 8 groups, with 64 entries in flight in each group,
      for 10 seconds
  synod-bench local --groups 1 --window 1 --json one.json
      the latency of one entry at a time, and the report as JSON
  synod-bench local --rate 20000 --seconds 20 --kill-leader-after 8
      20,000 entries/s from a separate client; after 8 seconds the leader is
      killed and restarted

What the numbers mean:
  commits/s   entries committed per second of measured time: durable on a
              quorum, and applied by the leader
  latency     closed loop: from the proposal to its completion; open loop
              (--rate): from the time when the entry was due, so a stall
              counts for every entry that it delays
  phases      how long each phase of a commit takes; the leader's disk (wal)
              and the peers (remote) work at the same time, within quorum
  durability  durable: synced to disk before the ack; os: written to the
              kernel; none: the directory is on tmpfs, so a power cut loses
              everything

After each run, the logs of all replicas are verified: each acknowledged entry must be on every replica exactly once, \
and in order. Violations are printed.

The exit status is 1 after a violation or a failed run, and 2 on a usage error.";

/// Measure Synod's throughput and latency, and verify that no entry is lost.
#[derive(Debug, Parser)]
#[command(name = "synod-bench", version, max_term_width = 110)]
#[command(arg_required_else_help = true, subcommand_required = true)]
#[command(after_help = "Start with `synod-bench local`. `synod-bench local --help` explains the flags and numbers.")]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands. `replica` and `client` are internal.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run replicas on this host under load, verify their logs, and report.
    #[command(after_long_help = EXAMPLES, after_help = "`--help` shows examples and explains the numbers.")]
    Local(LocalArgs),
    /// The subcommands that work on reports.
    #[command(flatten)]
    Analysis(crate::analysis::Command),
    /// Measure the cost of compaction, idle groups, restarts, checkpoints and catch-up, with three nodes in one process.
    Upkeep(crate::upkeep::Args),
    /// A replica process of `local`.
    #[command(hide = true)]
    Replica(ChildArgs),
    /// The load process of `local`.
    #[command(hide = true)]
    Client(ChildArgs),
}

/// The arguments of a child process. Its requests arrive on stdin.
#[derive(Debug, Clone, Args)]
pub struct ChildArgs {
    /// The node's config, or the cluster's.
    pub file: PathBuf,
    /// Where a replica's state machines run.
    #[arg(value_enum, default_value_t = Machine::Shard)]
    pub machine: Machine,
}

/// The unvalidated flags of `synod-bench local`; see [`LocalArgs::plan`].
#[derive(Debug, Clone, Args)]
pub struct LocalArgs {
    /// Number of replica processes, each a voter in every group unless --copies says otherwise (1 to 9)
    #[arg(long, visible_alias = "nodes", value_name = "N", default_value_t = 3, allow_negative_numbers = true)]
    pub replicas: i64,

    /// Place each group on N of the replica processes (1 to --replicas)
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub copies: Option<i64>,
    /// Number of groups, each a replicated log (1 to 65536)
    #[arg(long, value_name = "N", default_value_t = 8, allow_negative_numbers = true)]
    pub groups: i64,
    /// Number of shards of each replica, each on a core of its own (1 to 64)
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    pub shards: i64,
    /// Bytes per entry (16 to 67108864; more than 1048576 only if the load runs inside the leader)
    #[arg(long, value_name = "BYTES", default_value_t = 128, allow_negative_numbers = true)]
    pub payload: i64,
    /// Closed loop: entries in flight per group (1 to 1048576) [default: 64]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub window: Option<i64>,
    /// Open loop instead: entries per second in all groups together, on a fixed schedule
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub rate: Option<i64>,
    /// How long to measure, after the warm-up; can be a fraction
    #[arg(long, value_name = "SECONDS", default_value_t = 10.0, allow_negative_numbers = true)]
    pub seconds: f64,
    /// How long the load runs before the measurement begins; can be a fraction
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0, allow_negative_numbers = true)]
    pub warmup: f64,
    /// Where the replicas keep their data: a new or empty directory, or that of an earlier run, whose files are deleted
    #[arg(long, value_name = "DIR", default_value_os_t = run_dir(Path::new("")))]
    pub dir: PathBuf,
    /// The durability that a replica ensures before it acknowledges
    #[arg(long, value_enum, default_value_t = SyncMode::Durable)]
    pub sync: SyncMode,
    /// Where the load runs [default: inside; with --kill-leader-after: process]
    #[arg(long, value_enum)]
    pub client: Option<Client>,
    /// Where the state machines run
    #[arg(long, value_enum, default_value_t = Machine::Shard)]
    pub machine: Machine,
    /// How leaders are placed
    #[arg(long, value_enum, default_value_t = Leaders::One)]
    pub leaders: Leaders,
    /// Kill a leader with SIGKILL this many seconds into the measurement, then restart it
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    pub kill_leader_after: Option<f64>,
    /// Where to write the report as JSON [default: DIR/report.json]
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Where to write the latencies, for HdrHistogram plotters [default: DIR/report.hgrm]
    #[arg(long, value_name = "FILE")]
    pub hgrm: Option<PathBuf>,
    /// Where to write each second's latencies, as HdrHistogram's interval log [default: DIR/report.hlog]
    #[arg(long, value_name = "FILE")]
    pub hlog: Option<PathBuf>,
    /// Where to write the report as one HTML page [default: DIR/report.html]
    #[arg(long, value_name = "FILE")]
    pub html: Option<PathBuf>,
    /// How the replicas write their logs
    #[arg(long, value_enum, default_value_t = Disk::Uring)]
    pub disk: Disk,
    /// The replicas' I/O driver
    #[arg(long, value_enum, default_value_t = Io::Auto)]
    pub io: Io,
    /// MiB of WAL that each shard retains (64 to 1048576)
    #[arg(long, value_name = "N", default_value_t = 256, allow_negative_numbers = true)]
    pub retain_mib: i64,
    /// Microseconds that an idle shard busy-polls before it sleeps (0 to 100000); needs a core per shard
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    pub spin_us: i64,
    /// Encrypt all connections with mutual TLS
    #[arg(long)]
    pub tls: bool,
}

/// The default directory for a run's files: inside cargo's `target` directory if there is one, since an installed
/// program may run anywhere.
pub(crate) fn run_dir(here: &Path) -> PathBuf {
    // Not `synod-bench`, which would collide with the executable when run from its own directory.
    here.join(if here.join("target").is_dir() { "target/synod-bench" } else { "synod-bench-data" })
}

/// The validated settings of a benchmark run.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// What to measure.
    pub conditions: Conditions,
    /// The directory for the replicas' data and logs.
    pub dir: PathBuf,
    /// Where the report goes.
    pub outputs: Outputs,
}

/// The report files of a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outputs {
    /// The report as JSON.
    pub json: PathBuf,
    /// The latency percentiles, in the text format of HdrHistogram plotters.
    pub hgrm: PathBuf,
    /// The latencies of each second, as HdrHistogram's interval log.
    pub hlog: PathBuf,
    /// The HTML page.
    pub html: PathBuf,
}

impl Outputs {
    /// Each report file, with the name of the flag that sets it.
    #[must_use]
    pub fn named(&self) -> [(&'static str, &Path); 4] {
        [("json", &self.json), ("hgrm", &self.hgrm), ("hlog", &self.hlog), ("html", &self.html)]
    }
}

impl LocalArgs {
    /// Validates the flags.
    ///
    /// # Errors
    /// When a value is out of range or two flags contradict each other.
    pub fn plan(self) -> Result<Plan, UsageError> {
        let load = self.load()?;
        let seconds = in_range("seconds", self.seconds, 0.1, RUN_SECONDS_MAX)?;
        let conditions = Conditions {
            replicas: in_range("replicas", self.replicas, 1, 9)?,
            copies: self.copies.map(|copies| in_range("copies", copies, 1, self.replicas)).transpose()?,
            groups: in_range("groups", self.groups, 1, 65_536)?,
            shards: in_range("shards", self.shards, 1, 64)?,
            payload: self.payload()?,
            load,
            seconds,
            warmup: in_range("warmup", self.warmup, 0.0, RUN_SECONDS_MAX)?,
            sync: self.sync,
            client: self.client(seconds)?,
            state_machine: self.machine,
            leaders: self.leaders,
            kill_leader_after: self.kill_leader_after,
            disk: self.disk,
            io: self.io,
            retain_mib: in_range("retain-mib", self.retain_mib, 64, 1 << 20)?,
            spin_us: in_range("spin-us", self.spin_us, 0, 100_000)?,
            tls: self.tls,
        };
        let at = |given: Option<PathBuf>, name: &str| given.unwrap_or_else(|| self.dir.join(name));
        let outputs = Outputs {
            json: at(self.json, "report.json"),
            hgrm: at(self.hgrm, "report.hgrm"),
            hlog: at(self.hlog, "report.hlog"),
            html: at(self.html, "report.html"),
        };
        if conditions.groups < conditions.shards.into() {
            return Err(UsageError::FewerGroupsThanShards { groups: conditions.groups, shards: conditions.shards });
        }
        let files = outputs.named();
        for (position, (flag, file)) in files.iter().enumerate() {
            if let Some((other, _)) = files[..position].iter().find(|(_, earlier)| earlier == file) {
                return Err(UsageError::OneFileForTwo { flag, other, file: file.to_path_buf() });
            }
        }
        Ok(Plan { conditions, dir: self.dir, outputs })
    }

    fn load(&self) -> Result<Load, UsageError> {
        let window: Option<u32> = match self.window {
            Some(window) => Some(in_range("window", window, 1, 1 << 20)?),
            None => None,
        };
        match (self.rate, window) {
            (Some(_), Some(window)) if window != WINDOW_DEFAULT => Err(UsageError::RateAndWindow { window }),
            (Some(rate), _) => Ok(Load::Open { rate: in_range("rate", rate, 1, 1_000_000_000)? }),
            (None, window) => Ok(Load::Closed { window: window.unwrap_or(WINDOW_DEFAULT) }),
        }
    }

    fn payload(&self) -> Result<u32, UsageError> {
        const { assert!(PAYLOAD_BYTES_MAX <= u32::MAX as u64) };
        if (0..PAYLOAD_BYTES_MIN as i64).contains(&self.payload) {
            return Err(UsageError::PayloadTooSmall { given: self.payload });
        }
        let payload = in_range("payload", self.payload, PAYLOAD_BYTES_MIN as i64, PAYLOAD_BYTES_MAX as i64)?;
        if payload as usize > ENTRY_BYTES_MAX && !self.loads_inside() {
            return Err(UsageError::PayloadFromOutside { given: payload });
        }
        Ok(payload)
    }

    fn loads_inside(&self) -> bool {
        self.kill_leader_after.is_none()
            && self.client.is_none_or(|client| matches!(client, Client::Inside | Client::Tasks | Client::Bare))
    }

    fn client(&self, seconds: f64) -> Result<Client, UsageError> {
        match self.client {
            Some(client @ (Client::Tasks | Client::Submit | Client::Bare)) if self.rate.is_some() => {
                return Err(UsageError::TasksAtARate { client });
            }
            Some(Client::Submit) if self.copies.is_some() => return Err(UsageError::SubmitWithCopies),
            _ => {}
        }
        let Some(after) = self.kill_leader_after else {
            return Ok(self.client.unwrap_or(Client::Inside));
        };
        if !(0.0..seconds).contains(&after) {
            return Err(UsageError::KillOutsideTheRun { after, seconds });
        }
        match self.client {
            Some(Client::Inside | Client::Tasks | Client::Submit | Client::Bare) => Err(UsageError::KillTheLoad),
            Some(Client::Process) | None => Ok(Client::Process),
        }
    }
}

/// An invalid command line.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum UsageError {
    /// A number outside its range.
    #[error("--{flag} {given} is out of range: give a number from {least} to {most}")]
    OutOfRange {
        /// The flag, without dashes.
        flag: &'static str,
        /// The flag's value.
        given: String,
        /// The least legal value.
        least: String,
        /// The greatest legal value.
        most: String,
    },
    /// The client protocol sends entries in batches, and cannot split large ones.
    #[error(
        "--payload {given} is too large for a load outside the leader: give at most 1048576, or --client inside \
         without --kill-leader-after"
    )]
    PayloadFromOutside {
        /// The value of `--payload`, in bytes.
        given: u32,
    },
    /// An entry is too small to hold its producer id and sequence number.
    #[error(
        "--payload {given} is too small: each entry has 16 bytes (producer, sequence) for the check after the run; \
         give at least 16"
    )]
    PayloadTooSmall {
        /// The value of `--payload`, in bytes.
        given: i64,
    },
    /// There are fewer groups than shards, so a shard would be idle.
    #[error(
        "--groups {groups} is less than --shards {shards}: each shard needs a group; give more groups or fewer shards"
    )]
    FewerGroupsThanShards {
        /// The value of `--groups`.
        groups: u32,
        /// The value of `--shards`.
        shards: u16,
    },
    /// `--rate` (open loop) conflicts with `--window` (closed loop).
    #[error(
        "--rate and --window {window} contradict each other: with --rate, entries are sent on a schedule, however many \
         are in flight; drop --window for an open loop, or --rate for a closed one"
    )]
    RateAndWindow {
        /// The value of `--window`.
        window: u32,
    },
    /// Tokio tasks await each entry, so they cannot send at a fixed `--rate`.
    #[error("--client {client} makes a closed loop: give --window instead of --rate")]
    TasksAtARate {
        /// The value of `--client`.
        client: Client,
    },
    /// With `--copies`, the node that calls `submit` may not know the group's leader.
    #[error("--client submit runs at a follower of every group: drop --copies")]
    SubmitWithCopies,
    /// The load generator runs in a replica, and would die with the killed leader.
    #[error(
        "--kill-leader-after needs --client process: any other load runs in a replica and would die with it; drop \
         --client"
    )]
    KillTheLoad,
    /// The kill time is outside the measurement.
    #[error(
        "--kill-leader-after {after} lies outside the run: it counts from the start of the measured {seconds} seconds; \
         give at least 0 and less than {seconds}, or a longer --seconds"
    )]
    KillOutsideTheRun {
        /// When the leader should die, in seconds.
        after: f64,
        /// The length of the measurement, in seconds.
        seconds: f64,
    },
    /// Two reports have the same path.
    #[error("--{flag} and --{other} both name {}: give each report its own file", file.display())]
    OneFileForTwo {
        /// The first conflicting flag, without dashes.
        flag: &'static str,
        /// The second conflicting flag, without dashes.
        other: &'static str,
        /// The path that both flags name.
        file: PathBuf,
    },
}

impl UsageError {
    /// Converts to a clap error, which prints the usage on stderr and exits with status 2.
    #[must_use]
    pub fn into_clap(self) -> clap::Error {
        let kind = match self {
            Self::RateAndWindow { .. } | Self::KillTheLoad | Self::OneFileForTwo { .. } => ErrorKind::ArgumentConflict,
            _ => ErrorKind::ValueValidation,
        };
        let mut command = Cli::command();
        command.build();
        match command.find_subcommand_mut("local") {
            Some(local) => local.error(kind, self),
            None => command.error(kind, self),
        }
    }
}

/// Checks the range of a flag's value, and converts it to a narrower type.
fn in_range<T, U>(flag: &'static str, given: T, least: T, most: T) -> Result<U, UsageError>
where
    T: Copy + PartialOrd + ToString + TryInto<U>,
{
    let error =
        || UsageError::OutOfRange { flag, given: given.to_string(), least: least.to_string(), most: most.to_string() };
    // Written so that NaN, which compares to nothing, is out of range.
    if !(least <= given && given <= most) {
        return Err(error());
    }
    given.try_into().map_err(|_| error())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(line: &str) -> Result<Plan, String> {
        let words = ["synod-bench", "local"].into_iter().chain(line.split_whitespace());
        let cli = Cli::try_parse_from(words).map_err(|error| error.to_string())?;
        let Command::Local(args) = cli.command else { panic!("no user says {line}") };
        args.plan().map_err(|error| error.to_string())
    }

    #[test]
    fn the_command_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn defaults_are_those_of_the_read_me() {
        let plan = plan("").unwrap();
        assert_eq!(plan.conditions, Conditions { io: Io::Auto, ..crate::conditions::sample() });
        assert_eq!(plan.dir, run_dir(Path::new("")));
        assert_eq!(plan.outputs.html, plan.dir.join("report.html"));
    }

    #[test]
    fn data_goes_to_target_only_where_there_is_one() {
        let here = tempfile::tempdir().unwrap();
        assert_eq!(run_dir(here.path()), here.path().join("synod-bench-data"));
        std::fs::create_dir(here.path().join("target")).unwrap();
        assert_eq!(run_dir(here.path()), here.path().join("target/synod-bench"));
    }

    #[test]
    fn legal_lines() {
        let conditions = |line: &str| plan(line).unwrap().conditions;
        assert_eq!(conditions("--rate 5000").load, Load::Open { rate: 5000 });
        assert_eq!(conditions("--rate 5000 --window 64").load, Load::Open { rate: 5000 });
        assert_eq!(conditions("--window 1024").load, Load::Closed { window: 1024 });
        assert_eq!(conditions("--kill-leader-after 3").client, Client::Process);
        assert_eq!(conditions("--kill-leader-after 0 --client process").kill_leader_after, Some(0.0));
        assert_eq!(conditions("--seconds 0.5 --warmup 0.25").seconds, 0.5);
        assert_eq!(conditions("--warmup 0").warmup, 0.0);
        assert_eq!(conditions("--payload 16").payload, 16);
        assert_eq!(conditions("--payload 1048576").payload, 1 << 20);
        assert_eq!(conditions("--payload 67108864").payload, 64 << 20);
        assert_eq!(conditions("--sync os --disk blocking --leaders spread").leaders, Leaders::Spread);
        assert_eq!(plan("--dir d --json x.json").unwrap().outputs.json, Path::new("x.json"));
        assert_eq!(plan("--dir d --json x.json").unwrap().outputs.hgrm, Path::new("d/report.hgrm"));
    }

    #[test]
    fn refused_lines_say_what_to_do() {
        for (line, hint) in [
            ("--payload 15", "give at least 16"),
            ("--payload -1", "from 16 to 67108864"),
            ("--payload 67108865", "from 16 to 67108864"),
            ("--payload 1048577 --client process", "give at most 1048576"),
            ("--replicas 0", "from 1 to 9"),
            ("--groups 0", "from 1 to 65536"),
            ("--shards 65", "from 1 to 64"),
            ("--groups 3 --shards 4", "each shard needs a group"),
            ("--window 0", "from 1 to 1048576"),
            ("--rate 0", "from 1 to 1000000000"),
            ("--rate 5 --window 65", "drop --window"),
            ("--seconds 0", "from 0.1 to 86400"),
            ("--seconds -3", "from 0.1 to 86400"),
            ("--seconds nan", "from 0.1 to 86400"),
            ("--seconds inf", "from 0.1 to 86400"),
            ("--warmup -0.5", "from 0 to 86400"),
            ("--retain-mib 63", "from 64 to 1048576"),
            ("--kill-leader-after 3 --client inside", "drop --client"),
            ("--kill-leader-after 3 --client tasks", "drop --client"),
            ("--client tasks --rate 100", "give --window"),
            ("--client submit --nodes 4 --copies 3", "drop --copies"),
            ("--kill-leader-after 10", "less than 10"),
            ("--kill-leader-after -1", "at least 0"),
            ("--kill-leader-after nan", "at least 0"),
            ("--json a --html a", "its own file"),
            ("--sync never", "possible values: durable, os"),
            ("--client", "a value is required"),
            ("--colour", "unexpected argument"),
            ("--groups many", "invalid digit"),
            ("now", "unexpected argument"),
        ] {
            let error = plan(line).expect_err(line);
            assert!(error.contains(hint), "`{line}` gave: {error}");
        }
    }

    #[test]
    fn usage_errors_exit_with_status_2() {
        let error = UsageError::KillTheLoad.into_clap();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("Usage: synod-bench local"), "{error}");
    }

    #[test]
    fn help_teaches() {
        let help = Cli::try_parse_from(["synod-bench", "local", "--help"]).unwrap_err();
        assert_eq!(help.exit_code(), 0);
        let help = help.to_string();
        for part in ["What the numbers mean", "Examples:", "--kill-leader-after <SECONDS>", "exit status is 1"] {
            assert!(help.contains(part), "{part} is missing in: {help}");
        }
        assert_eq!(help.matches("\n  synod-bench local").count(), 3);
    }
}
