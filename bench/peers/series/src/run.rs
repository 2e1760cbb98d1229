//! One run of one program: its command line, and the figures in its output.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    Synod,
    /// The bare loop of `bench/examples/floor.rs`.
    Floor,
    RaftRs,
    OmniPaxos,
    Openraft,
    Dragonboat,
    Aeron,
}

impl Program {
    pub const ALL: [Self; 7] =
        [Self::Synod, Self::Floor, Self::RaftRs, Self::OmniPaxos, Self::Openraft, Self::Dragonboat, Self::Aeron];

    pub fn file_name(self) -> &'static str {
        match self {
            Self::Synod => "synod-bench",
            Self::Floor => "floor",
            Self::RaftRs => "peer-raft-rs",
            Self::OmniPaxos => "peer-omnipaxos",
            Self::Openraft => "peer-openraft",
            Self::Dragonboat => "peer-dragonboat",
            Self::Aeron => "peer-aeron",
        }
    }

    /// Whether the script could build the program: some need Go or Java.
    pub fn is_built(self) -> bool {
        let replica = match self {
            Self::Dragonboat => "dragonboat-replica",
            Self::Aeron => "aeron-replica/Replica.class",
            _ => return true,
        };
        std::env::current_exe().is_ok_and(|series| series.with_file_name(replica).exists())
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Synod => "Synod",
            Self::Floor => "bare loop",
            Self::RaftRs => "raft-rs",
            Self::OmniPaxos => "OmniPaxos",
            Self::Openraft => "openraft",
            Self::Dragonboat => "dragonboat",
            Self::Aeron => "Aeron Cluster",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Load {
    Closed {
        groups: u32,
        payload: u32,
        window: u32,
    },
    /// Entries of 128 bytes.
    Open {
        groups: u32,
        rate: u32,
    },
}

/// Among a run's flags: its files are in memory.
pub const IN_MEMORY: &str = "(tmpfs)";

/// Among a run's flags: the directory that the script `samples` fills.
pub const SAMPLES: &str = "(samples)";

/// `None` if the script could not write the samples.
pub fn samples_dir() -> Option<PathBuf> {
    Some(std::env::current_exe().ok()?.with_file_name("samples")).filter(|dir| dir.join("wal.lines").exists())
}

/// The order of runs keeps those of one load together, so that the machine changes little between compared figures.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    pub load: Load,
    pub program: Program,
    pub flags: String,
}

impl Run {
    fn arguments(&self) -> String {
        let load = match (self.program, self.load) {
            (Program::Floor, Load::Closed { .. }) => String::new(),
            (Program::Floor, Load::Open { rate, .. }) => format!("--rate {rate}"),
            (Program::Synod, Load::Closed { groups, window, .. }) if self.flags.contains(SAMPLES) => {
                format!("--groups {groups} --window {window} --client inside")
            }
            (_, Load::Closed { groups, payload, window }) => {
                format!("--groups {groups} --payload {payload} --window {window}")
            }
            (_, Load::Open { groups, rate }) => format!("--groups {groups} --payload 128 --rate {rate}"),
        };
        let command = if self.program == Program::Synod { "local --sync durable --retain-mib 64" } else { "" };
        format!("{command} {load} {}", self.flags).trim().to_owned()
    }
}

/// The command line without paths and run lengths, which identifies the run in the results.
impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(format!("{} {}", self.program.file_name(), self.arguments()).trim())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    pub entries_per_second: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// Of all replicas together.
    pub cpu_us_per_entry: f64,
    /// Of all replicas together. Only Synod reports it.
    pub written_mb_per_second: Option<f64>,
    /// Of the groups of `--class`; or the KiB per second of the bare loop's bulk.
    pub class_entries_per_second: Option<f64>,
}

impl Figures {
    /// Reads a report of `synod-bench` or of a harness.
    fn from_report(json: &[u8]) -> Result<Self> {
        let report: Value = serde_json::from_slice(json).context("the report is not JSON")?;
        let number =
            |key| report.pointer(key).and_then(Value::as_f64).with_context(|| format!("the report lacks {key}"));
        let (commits, seconds) = (number("/commits")?, number("/measured_seconds")?);
        ensure!(0.0 < commits && 0.0 < seconds, "no entry was committed during the measurement");
        Ok(Self {
            entries_per_second: number("/commits_per_second")?,
            p50_us: number("/latency_us/p50")?,
            p99_us: number("/latency_us/p99")?,
            cpu_us_per_entry: number("/cpu_seconds")? * 1e6 / commits,
            written_mb_per_second: number("/written_bytes").ok().map(|bytes| bytes / 1e6 / seconds),
            class_entries_per_second: number("/class_results/0/commits_per_second").ok(),
        })
    }

    fn from_floor(text: &str) -> Result<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        let after = |label| words.iter().position(|word| *word == label).and_then(|index| words.get(index + 1));
        let number = |word: Option<&&str>| {
            word.and_then(|word| word.parse().ok()).with_context(|| format!("unexpected output: {text}"))
        };
        Ok(Self {
            entries_per_second: number(words.first())?,
            p50_us: number(after("p50"))?,
            p99_us: number(after("p99"))?,
            cpu_us_per_entry: number(after("time:"))?,
            written_mb_per_second: None,
            class_entries_per_second: number(after("bulk:")).ok().map(|mb: f64| mb * 1e6 / 1024.0),
        })
    }
}

pub struct Runner {
    pub synod_bench: PathBuf,
    pub floor: PathBuf,
    /// The directory with the harnesses' programs.
    pub harnesses: PathBuf,
    pub seconds: f64,
    pub warmup: f64,
}

impl Runner {
    pub fn path(&self, program: Program) -> PathBuf {
        match program {
            Program::Synod => self.synod_bench.clone(),
            Program::Floor => self.floor.clone(),
            _ => self.harnesses.join(program.file_name()),
        }
    }

    /// Runs with the data in a directory inside `dir`. Fails unless the program verified its run.
    pub fn measure(&self, run: &Run, dir: &Path) -> Result<Figures> {
        let dir = if run.flags.contains(IN_MEMORY) { Path::new("/dev/shm") } else { dir };
        let data = dir.join("synod-series-data");
        // An interrupted series leaves the directory behind.
        let _ = std::fs::remove_dir_all(&data);
        std::fs::create_dir(&data).with_context(|| format!("cannot create {}", data.display()))?;
        // Otherwise the deletion of the previous run's files can stall this run's syncs.
        rustix::fs::syncfs(File::open(&data)?)?;
        // Two seconds after the previous run has freed its memory, a virtual machine may return the memory to its host,
        // which stalls the disk. The Rust harnesses wait by themselves, after they have prepared their files.
        if matches!(run.program, Program::Synod | Program::Floor | Program::Dragonboat | Program::Aeron) {
            std::thread::sleep(Duration::from_millis(2500));
        }
        let figures = self.execute(run, &data);
        let _ = std::fs::remove_dir_all(&data);
        figures
    }

    fn execute(&self, run: &Run, data: &Path) -> Result<Figures> {
        let mut command = Command::new(self.path(run.program));
        for word in run.arguments().split_whitespace().filter(|word| *word != IN_MEMORY) {
            match word.strip_prefix(SAMPLES) {
                Some(file) => command.arg(samples_dir().context("the samples are missing")?.join(file)),
                None => command.arg(word),
            };
        }
        command.arg("--dir").arg(data);
        // Windows take some dozen round trips to open, and new segments in memory take CPU time until they are recycled.
        let warmup = if run.flags.contains("--rtt") || run.flags.contains(IN_MEMORY) {
            self.warmup.max(2.0)
        } else {
            self.warmup
        };
        match run.program {
            // It takes whole seconds, and has a warm-up of its own.
            Program::Floor => command.arg(format!("--seconds={}", self.seconds.ceil())),
            _ => command.arg(format!("--seconds={}", self.seconds)).arg(format!("--warmup={warmup}")),
        };
        let output = command.stdin(Stdio::null()).output().context("cannot start the program")?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(output.status.success(), "{}\n{stdout}{stderr}", output.status);
        match run.program {
            Program::Synod => Figures::from_report(&std::fs::read(data.join("report.json"))?),
            Program::Floor => Figures::from_floor(&stdout),
            _ => Figures::from_report(&output.stdout),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_become_figures() {
        let expected = Figures {
            entries_per_second: 5000.0,
            p50_us: 460.0,
            p99_us: 1500.0,
            cpu_us_per_entry: 125.0,
            written_mb_per_second: None,
            class_entries_per_second: None,
        };
        let floor =
            "5000 entries/s in 3000 rounds/s, p50 460 us, p99 1500 us\nCPU time: 125 us per entry, 208 us per round";
        assert_eq!(Figures::from_floor(floor).unwrap(), expected);
        let bulk = Figures::from_floor(&format!("{floor}\nbulk: 256 MB/s")).unwrap();
        assert_eq!(bulk, Figures { class_entries_per_second: Some(250_000.0), ..expected });
        assert!(Figures::from_floor("5000 entries/s").is_err());
        let report = r#"{"commits": 10000, "measured_seconds": 2, "commits_per_second": 5000, "cpu_seconds": 1.25,
            "latency_us": {"p50": 460, "p99": 1500}}"#;
        assert_eq!(Figures::from_report(report.as_bytes()).unwrap(), expected);
        assert!(Figures::from_report(report.replace("460", "null").as_bytes()).is_err());
    }
}
