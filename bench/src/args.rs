//! Parses and validates the command line.
//!
//! Invariant: a [`Plan`] is valid. Conflicting flags are rejected here as usage errors (exit status 2) that say what to
//! change.

mod error;
mod load;
mod remote;

pub use error::UsageError;
pub use load::LoadArgs;
pub use remote::{CleanupArgs, Remote, RunArgs, Verify};

use std::path::{Path, PathBuf};

use clap::{Args, Parser, Subcommand};
use synod::limits::ENTRY_BYTES_MAX;

use crate::conditions::{Client, Conditions, Disk, Io, Leaders, Machine, SyncMode};
use crate::disk_model::DiskModel;
use crate::report::{Subject, Threshold};
use crate::workload::{Class, Milliseconds, Workload};
use error::in_range;

/// The largest entry that the engine takes, in bytes.
pub const PAYLOAD_BYTES_MAX: u64 = 64 << 20;
/// The default number of entries in flight per group, for a closed-loop load.
pub const WINDOW_DEFAULT: u32 = 64;

const EXAMPLES: &str = "\
Examples:
  synod-bench local
      three replicas and 8 groups, with 64 entries in flight in each group,
      for 10 seconds
  synod-bench local --groups 1 --window 1 --json one.json
      the latency of one entry at a time, and the report as JSON
  synod-bench local --client async-once --groups 64
      4,096 tokio tasks that await AsyncClient::submit_once, as a database's
      would; submit-at-leader runs the same tasks with Handle::submit
  synod-bench local --rate 20000 --seconds 20 --kill-leader-after 8
      20,000 entries/s from a separate client; after 8 seconds the leader is
      killed and restarted
  synod-bench local --groups 1 --rate 500 --class groups=4,payload=64KiB --disk-model cloud --rtt 1
      small commits beside a busy neighbour, on cloud volumes in three zones
  synod-bench local --stages 10s:1k,30s:1k..20k --threshold 'p99 < 20ms' --threshold 'errors < 0.1%'
      a steady rate and then a ramp, as a gate for CI

What the numbers mean:
  commits/s   entries committed per second of measured time: durable on a
              quorum, and applied by the leader
  entries     each entry that is due in the measured time is committed,
              fails (it may have taken effect), is refused, or is unfinished
              10 s after that time. With --rate, an entry is due by the
              schedule; otherwise when its predecessor ends
  latency     from the due time until the commit, however late, so a stall
              counts for every entry that it delays; an unfinished entry
              counts with its age. `errors` is the wait of the failed and
              refused entries, and `all due` has both rows together
  outage      at least 100 ms in which a group's operations waited or failed,
              and none of them succeeded
  phases      how long each phase of a commit takes; the leader's disk (wal)
              and the peers (remote) work at the same time, within quorum
  durability  durable: synced to disk before the ack; os: written to the
              kernel; none: the directory is on tmpfs, so a power cut loses
              everything

After each run, the logs of all replicas are verified: each acknowledged entry must be on every replica exactly once, \
and in order. Violations are printed.

Thresholds:
  p99 < 5ms         any percentile, max or mean, of all due entries; read-p99,
                    tailer-p99 and class-p99 likewise
  throughput > 20k  commits per second; read-throughput likewise
  errors < 0.1%     failed and refused operations, as a share or a number;
                    without this budget, any error is a finding
  outage < 1s       the longest one
  cpu < 50us        the replicas' CPU time per entry

A missed rate or threshold, errors and unfinished entries are findings, and are stated first. They set `passed` in the JSON to \
false, and fail `sweep` and `compare --fail-if-worse`.

The exit status is 1 after a violation or a failed run, and in a run with thresholds after any finding. It is 2 on a usage error.";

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
    #[command(args_override_self = true, allow_negative_numbers = true)]
    Local(LocalArgs),
    /// Load a running cluster in groups of its own, verify their logs, drop them, and report.
    #[command(after_long_help = remote::RUN_EXAMPLES, after_help = "`--help` shows examples.")]
    #[command(args_override_self = true, allow_negative_numbers = true)]
    Run(RunArgs),
    /// List or drop the groups that a killed `run` left in a cluster.
    Cleanup(CleanupArgs),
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
    /// The speed of a replica's volumes.
    pub disk_model: Option<DiskModel>,
}

/// The unvalidated flags of `synod-bench local`; see [`LocalArgs::plan`].
#[derive(Debug, Clone, Args)]
pub struct LocalArgs {
    /// Number of replica processes, each a voter in every group unless --copies says otherwise (1 to 9)
    #[arg(long, visible_alias = "nodes", value_name = "N", default_value_t = 3)]
    pub replicas: i64,

    /// Place each group on N of the replica processes (1 to --replicas)
    #[arg(long, value_name = "N")]
    pub copies: Option<i64>,
    /// Number of shards of each replica, each on a core of its own (1 to 64)
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub shards: i64,
    /// The durability that a replica ensures before it acknowledges
    #[arg(long, value_enum, default_value_t = SyncMode::Durable)]
    pub sync: SyncMode,
    /// Where the load runs [default: inside; with --kill-leader-after or a workload beyond the plain one: process]
    #[arg(long, value_enum)]
    pub client: Option<Client>,
    /// Where the state machines run
    #[arg(long, value_enum, default_value_t = Machine::Shard)]
    pub machine: Machine,
    /// How leaders are placed
    #[arg(long, value_enum, default_value_t = Leaders::One)]
    pub leaders: Leaders,
    /// Kill a leader with SIGKILL this many seconds into the measurement, then restart it
    #[arg(long, value_name = "SECONDS")]
    pub kill_leader_after: Option<f64>,
    /// How the replicas write their logs
    #[arg(long, value_enum, default_value_t = Disk::Uring)]
    pub disk: Disk,
    /// The replicas' I/O driver
    #[arg(long, value_enum, default_value_t = Io::Auto)]
    pub io: Io,
    /// MiB of WAL that each shard retains (64 to 1048576)
    #[arg(long, value_name = "N", default_value_t = 256)]
    pub retain_mib: i64,
    /// Microseconds that an idle shard busy-polls before it sleeps (0 to 100000); needs a core per shard
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub spin_us: i64,
    /// Encrypt all connections with mutual TLS
    #[arg(long)]
    pub tls: bool,
    /// Add this round trip between the replicas, in milliseconds, such as 1.5 or 80ms (0 to 500)
    #[arg(long, alias = "rtt-ms", value_name = "MS")]
    pub rtt: Option<Milliseconds>,

    /// Slow each replica's WALs down to a volume with this latency, IOPS and MB/s; `cloud` is 2ms,3000,125
    #[arg(long, value_name = "MS,IOPS,MB/S")]
    pub disk_model: Option<DiskModel>,

    /// Spread each replica's shards over N such volumes (1 to --shards)
    #[arg(long, value_name = "N", requires = "disk_model")]
    pub volumes: Option<i64>,

    /// Compress batches with LZ4; only entries from --samples shrink
    #[arg(long)]
    pub compression: bool,

    /// Keep the replicas' data in --dir; otherwise it stays only after a violation
    #[arg(long)]
    pub keep_data: bool,

    /// Add groups with their own load and results, such as groups=4,payload=64KiB,window=64 or rate=500; repeatable
    #[arg(long = "class", value_name = "SETTINGS", help_heading = "Workload")]
    pub classes: Vec<Class>,
    /// The workload and the report files.
    #[command(flatten)]
    pub load: LoadArgs,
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
    /// The seed of the workload's random choices.
    pub seed: u64,
    /// The limits that the run must keep.
    pub thresholds: Vec<Threshold>,
    /// Whether the data of local replicas stays after the run.
    pub keep_data: bool,
    /// The user's name for the run.
    pub label: Option<String>,
    /// The directory for the reports, and for the data and logs of local replicas.
    pub dir: PathBuf,
    /// Where the report goes.
    pub outputs: Outputs,
}

impl Plan {
    /// Fails if a threshold is about operations that the workload lacks.
    fn check_thresholds(&self) -> Result<(), UsageError> {
        let Conditions { workload, classes, .. } = &self.conditions;
        for threshold in &self.thresholds {
            let needs = match threshold.subject() {
                Subject::Reads if workload.reads == 0.0 => "reads",
                Subject::Tailers if workload.tailers == 0 => "tailers",
                Subject::Classes if classes.is_empty() => "class",
                Subject::Class(position) if classes.len() <= position => "class",
                _ => continue,
            };
            return Err(UsageError::ThresholdNeeds { threshold: threshold.to_string(), needs });
        }
        Ok(())
    }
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
    /// The timeline as CSV.
    pub csv: PathBuf,
    /// The HTML page.
    pub html: PathBuf,
}

impl Outputs {
    /// The flag of each file, which is also its extension.
    pub(crate) const KINDS: [&str; 5] = ["json", "hgrm", "hlog", "csv", "html"];

    /// Each report file, with the name of the flag that sets it.
    #[must_use]
    pub fn named(&self) -> [(&'static str, &Path); 5] {
        let files = [&self.json, &self.hgrm, &self.hlog, &self.csv, &self.html];
        std::array::from_fn(|position| (Self::KINDS[position], files[position].as_path()))
    }

    /// Rejects a path that two of the files share.
    pub(crate) fn check(&self) -> Result<(), UsageError> {
        let files = self.named();
        for (position, (flag, file)) in files.iter().enumerate() {
            if let Some((other, _)) = files[..position].iter().find(|(_, earlier)| earlier == file) {
                return Err(UsageError::OneFileForTwo { flag, other, file: file.to_path_buf() });
            }
        }
        Ok(())
    }
}

impl LocalArgs {
    /// Validates the flags.
    ///
    /// # Errors
    /// When a value is out of range or two flags contradict each other.
    pub fn plan(self) -> Result<Plan, UsageError> {
        let plan = self.load.clone().plan()?;
        let conditions = Conditions {
            replicas: in_range("replicas", self.replicas, 1, 9)?,
            copies: self.copies.map(|copies| in_range("copies", copies, 1, self.replicas)).transpose()?,
            shards: in_range("shards", self.shards, 1, 64)?,
            sync: self.sync,
            client: self.client(&plan.conditions)?,
            state_machine: self.machine,
            leaders: self.leaders,
            kill_leader_after: self.kill_leader_after,
            disk: self.disk,
            io: self.io,
            retain_mib: Some(in_range("retain-mib", self.retain_mib, 64, 1 << 20)?),
            spin_us: Some(in_range("spin-us", self.spin_us, 0, 100_000)?),
            tls: self.tls,
            disk_model: self.disk_model,
            volumes: self.volumes.map(|volumes| in_range("volumes", volumes, 1, self.shards)).transpose()?,
            compression: self.compression,
            classes: self.classes,
            rtt_ms: self.rtt.filter(|rtt| rtt.0 != 0.0).map(|rtt| in_range("rtt", rtt.0, 0.0, 500.0)).transpose()?,
            ..plan.conditions
        };
        if ENTRY_BYTES_MAX < conditions.payload as usize
            && !matches!(conditions.client, Client::Inside | Client::Tasks | Client::Bare)
        {
            return Err(UsageError::PayloadFromOutside { given: conditions.payload });
        }
        if conditions.all_groups() < conditions.shards.into() {
            return Err(UsageError::FewerGroupsThanShards { groups: conditions.groups, shards: conditions.shards });
        }
        let plan = Plan { conditions, keep_data: self.keep_data, ..plan };
        plan.check_thresholds()?;
        Ok(plan)
    }

    fn client(&self, load: &Conditions) -> Result<Client, UsageError> {
        let seconds = load.seconds;
        let needs_process = Workload { samples: None, ..load.workload.clone() }.settings().into_iter().next();
        let default = match (needs_process, self.client) {
            _ if load.workload.is_plain() => Client::Inside,
            (None, _) | (_, None | Some(Client::Process)) => Client::Process,
            (Some(setting), Some(client)) => return Err(UsageError::WorkloadInside { client, setting }),
        };
        if self.client == Some(Client::Submit) && self.copies.is_some() {
            return Err(UsageError::SubmitWithCopies);
        }
        let Some(after) = self.kill_leader_after else {
            return Ok(self.client.unwrap_or(default));
        };
        if !(0.0..seconds).contains(&after) {
            return Err(UsageError::KillOutsideTheRun { after, seconds });
        }
        match self.client {
            Some(Client::Process) | None => Ok(Client::Process),
            Some(_) => Err(UsageError::KillTheLoad),
        }
    }
}

/// Quotes a word for a shell, if it must be.
#[must_use]
pub fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_=./:,+@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::conditions::Load;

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
    fn later_flags_override_earlier_ones_and_the_workload_file() {
        let dir = tempfile::tempdir().unwrap();
        let with_file = |text: &str, flags: &str| {
            let file = dir.path().join("workload.toml");
            std::fs::write(&file, text).unwrap();
            plan(&format!("--workload {} {flags}", file.display())).map(|plan| plan.conditions)
        };
        let text = "\u{feff}rate = '500'\r\nsizes = \"mix:1KiB=1\"\r\nseconds = \"1500 ms\"\r\nreads = \"50%\"\r\n";
        let file = with_file(text, "").unwrap();
        assert_eq!((file.rate(), file.payload, file.seconds, file.workload.reads), (Some(500), 1024, 1.5, 0.5));
        assert_eq!(file.client, Client::Process);
        let flags = with_file(text, "--window 3 --window 4 --sizes mix:99=1 --payload 2KiB").unwrap();
        assert_eq!((flags.window(), flags.payload, flags.workload.sizes), (Some(4), 2048, None));

        let rich = plan("--rate 9 --zipf 1 --arrivals poisson --burst 3 --tailers 2 --catch-up-readers 1").unwrap();
        let repeated = with_file(&rich.conditions.workload.settings().join("\n"), "--rate 9");
        assert_eq!(repeated, Ok(rich.conditions));

        std::fs::write(dir.path().join("rows.txt"), [b'x'; 40]).unwrap();
        assert_eq!(with_file("samples = 'rows.txt'", "").unwrap().payload, 40);
        for (text, hint) in [
            ("tailer = 1", "unknown field `tailer`, expected one of"),
            ("payload = '4 apples'", "`payload`: \"4 apples\" is not a size"),
            ("\nrate =", "line 2"),
            ("seconds = '1.5 s'\narrivals = 'often'", "`arrivals`: unknown variant"),
            ("groups = 0", "workload.toml"),
            ("", "workload.toml has no settings"),
            ("# rate = 5\nthresholds = []", "has no settings"),
            ("burst_every = 1\nburst-every = 2", "`burst_every` twice"),
            ("thresholds = ['p99 < 5']", "`thresholds`: \"p99 < 5\" is not a threshold"),
            ("stages = ['5s:9']\nseconds = 3", "drop `seconds`"),
            ("payload = 99\nsizes = 'mix:99=1'", "keep one"),
        ] {
            let error = with_file(text, "").unwrap_err();
            assert!(error.contains(hint), "`{text}` gave: {error}");
        }
    }

    #[test]
    fn stages_set_the_rate_and_the_length_and_a_flag_replaces_only_its_own_threshold() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("workload.toml");
        let with_file = |text: &str, flags: &str| {
            std::fs::write(&file, text).unwrap();
            plan(&format!("--workload {} {flags}", file.display())).unwrap()
        };
        let staged = with_file("rate = 5\nseconds = 5", "--stages 2s:100,2s:100..500").conditions;
        assert_eq!((staged.rate(), staged.seconds, staged.client), (Some(200), 4.0, Client::Process));
        assert_eq!(with_file(&staged.workload.settings().join("\n"), "").conditions, staged);
        assert_eq!(with_file("stages = '2s:100, 2s:100..500'", "").conditions, staged);
        assert!(with_file("stages = ['2s:100']", "--rate 7").conditions.workload.is_plain());

        let thresholds = with_file("thresholds = ['p99 < 5ms', 'errors < 1%']", "--threshold p99<9ms").thresholds;
        assert_eq!(Vec::from_iter(thresholds.iter().map(Threshold::to_string)), ["p99 < 9ms", "errors < 1%"]);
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
            ("--rtt 2s", "--rtt"),
            ("--client submit --nodes 4 --copies 3", "drop --copies"),
            ("--kill-leader-after 10", "less than 10"),
            ("--kill-leader-after -1", "at least 0"),
            ("--kill-leader-after nan", "at least 0"),
            ("--json a --html a", "its own file"),
            ("--sync never", "possible values: durable, os"),
            ("--client", "a value is required"),
            ("--colour", "unexpected argument"),
            ("--groups many", "invalid digit"),
            ("--arrivals poisson", "needs --rate"),
            ("--rate 9 --burst 5 --burst-length 2", "from 0.00001 to 1"),
            ("--reads 80", "from 0 to 0.999"),
            ("--tailers 1 --payload 16", "at least 24"),
            ("--zipf 1 --client inside", "without `zipf = 1`"),
            ("--samples /no/such/file", "/no/such/file cannot be used"),
            ("--workload /no/such/file", "--workload /no/such/file"),
            ("--stages 5s:9 --rate 5", "drop `rate`"),
            ("--stages 5s:9 --burst 5", "drop `burst`"),
            ("--stages 5s:0", "have no entries"),
            ("--stages 24h:1,1s:1", "from 0.1 to 86400"),
            ("--threshold read-p99<5ms", "`read-p99 < 5ms` needs --reads"),
            ("--threshold tailer-max<5ms", "needs --tailers"),
            ("--threshold class-p99<5ms", "needs --class"),
            ("now", "unexpected argument"),
        ] {
            let error = plan(line).expect_err(line);
            assert!(error.contains(hint), "`{line}` gave: {error}");
        }
    }

    #[test]
    fn usage_errors_exit_with_status_2() {
        let error = UsageError::KillTheLoad.into_clap("local");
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
        assert_eq!(help.matches("\n  synod-bench local").count(), 6);
    }
}
