//! One run of one program, and its command line.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::cluster::{Cluster, neighbour};
use crate::disk;
use crate::figures::{self, Figures};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    Synod,
    RaftRs,
    OmniPaxos,
    Openraft,
    Dragonboat,
    Aeron,
}

impl Program {
    pub const ALL: [Self; 6] =
        [Self::Synod, Self::RaftRs, Self::OmniPaxos, Self::Openraft, Self::Dragonboat, Self::Aeron];

    pub fn file_name(self) -> &'static str {
        match self {
            Self::Synod => "synod-bench",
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
    /// An open loop that may exceed what the disks can take.
    Offered {
        groups: u32,
        payload: u32,
        rate: u32,
    },
}

/// Among a run's flags: its files are in memory.
pub const IN_MEMORY: &str = "(tmpfs)";

/// Among a run's flags: a failover.
pub const KILL: &str = "--kill-leader-after 1";

/// Among a run's flags: the directory that the script `samples` fills.
pub const SAMPLES: &str = "(samples)";

/// `None` if the script could not write the samples.
pub fn samples_dir() -> Option<PathBuf> {
    Some(std::env::current_exe().ok()?.with_file_name("samples")).filter(|dir| dir.join("wal.lines").exists())
}

/// The order of runs keeps those of one load together, so that the machine changes little between compared figures.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Run {
    Load {
        load: Load,
        program: Program,
        flags: String,
    },
    /// A mode of `synod-bench upkeep`, with its flags.
    Upkeep(&'static str),
    /// See [`neighbour`].
    Neighbour,
    /// See [`Cluster::reading`].
    Reading,
    /// See [`disk::bandwidth`].
    Disk,
}

impl Run {
    pub const fn program(&self) -> Program {
        match self {
            Self::Load { program, .. } => *program,
            Self::Upkeep(_) | Self::Neighbour | Self::Reading | Self::Disk => Program::Synod,
        }
    }

    pub const fn load(&self) -> Option<Load> {
        match self {
            Self::Load { load, .. } => Some(*load),
            Self::Upkeep(_) | Self::Neighbour | Self::Reading | Self::Disk => None,
        }
    }
}

fn arguments(load: Load, program: Program, flags: &str) -> String {
    let load = match load {
        Load::Closed { groups, window, .. } if flags.contains(SAMPLES) => {
            format!("--groups {groups} --window {window} --client inside")
        }
        Load::Closed { groups, payload, window } => format!("--groups {groups} --payload {payload} --window {window}"),
        Load::Open { groups, rate } => format!("--groups {groups} --payload 128 --rate {rate}"),
        Load::Offered { groups, payload, rate } => format!("--groups {groups} --payload {payload} --rate {rate}"),
    };
    let command = if program == Program::Synod { "local --sync durable --retain-mib 64" } else { "" };
    format!("{command} {load} {flags}").trim().to_owned()
}

/// The command line without paths and run lengths, which identifies the run in the results.
impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Load { load, program, flags } => {
                write!(formatter, "{} {}", program.file_name(), arguments(*load, *program, flags))
            }
            Self::Upkeep(mode) => write!(formatter, "synod-bench upkeep {mode}"),
            Self::Neighbour => formatter.write_str("synod-bench run, small commits and bulk"),
            Self::Reading => formatter.write_str("synod append, synod tail"),
            Self::Disk => formatter.write_str("plain synced writes"),
        }
    }
}

/// Runs a command to its end, and returns its stdout. The error of a failed command has all its output.
pub fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.output().with_context(|| format!("cannot start {}", command.get_program().display()))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(output.status.success(), "{}\n{stdout}{stderr}", output.status);
    Ok(output.stdout)
}

pub struct Runner {
    pub synod_bench: PathBuf,
    pub synod: PathBuf,
    /// The directory with the harnesses' programs.
    pub harnesses: PathBuf,
    pub seconds: f64,
    pub warmup: f64,
}

impl Runner {
    pub fn path(&self, program: Program) -> PathBuf {
        match program {
            Program::Synod => self.synod_bench.clone(),
            _ => self.harnesses.join(program.file_name()),
        }
    }

    /// Runs with the data in a directory inside `dir`. Fails unless the program verified its run.
    pub fn measure(&self, run: &Run, dir: &Path) -> Result<Figures> {
        let is_in_memory = matches!(run, Run::Load { flags, .. } if flags.contains(IN_MEMORY));
        let dir = if is_in_memory { Path::new("/dev/shm") } else { dir };
        let data = dir.join("synod-series-data");
        // An interrupted series leaves the directory behind.
        let _ = std::fs::remove_dir_all(&data);
        std::fs::create_dir(&data).with_context(|| format!("cannot create {}", data.display()))?;
        // Otherwise the deletion of the previous run's files can stall this run's syncs.
        rustix::fs::syncfs(File::open(&data)?)?;
        // Two seconds after the previous run has freed its memory, a virtual machine may return the memory to its host,
        // which stalls the disk. The Rust harnesses wait by themselves, after they have prepared their files.
        if matches!(run.program(), Program::Synod | Program::Dragonboat | Program::Aeron) {
            std::thread::sleep(Duration::from_millis(2500));
        }
        let figures = match run {
            Run::Load { load, program, flags } => self.apply_load(*load, *program, flags, &data),
            Run::Upkeep(mode) => self.upkeep(mode, &data),
            Run::Neighbour => neighbour(self, &data),
            Run::Reading => Cluster::start(self, &data).and_then(|cluster| cluster.reading()),
            Run::Disk => disk::bandwidth(&data, self.seconds),
        };
        let _ = std::fs::remove_dir_all(&data);
        figures
    }

    fn upkeep(&self, mode: &str, data: &Path) -> Result<Figures> {
        let mut command = Command::new(&self.synod_bench);
        output(command.arg("upkeep").args(mode.split(' ')).arg("--dir").arg(data).stdin(Stdio::null()))?;
        Ok(serde_json::from_slice(&std::fs::read(data.join("figures.json"))?)?)
    }

    fn apply_load(&self, load: Load, program: Program, flags: &str, data: &Path) -> Result<Figures> {
        let mut command = Command::new(self.path(program));
        for word in arguments(load, program, flags).split_whitespace().filter(|word| *word != IN_MEMORY) {
            match word.strip_prefix(SAMPLES) {
                Some(file) => command.arg(samples_dir().context("the samples are missing")?.join(file)),
                None => command.arg(word),
            };
        }
        command.arg("--dir").arg(data).stdin(Stdio::null());
        // Windows take some dozen round trips to open, and new segments in memory take CPU time until they are recycled.
        let warmup =
            if flags.contains("--rtt") || flags.contains(IN_MEMORY) { self.warmup.max(2.0) } else { self.warmup };
        // A killed leader's successor must commit within the measurement.
        let seconds = if flags.contains(KILL) { self.seconds.max(5.0) } else { self.seconds };
        // The queues must have filled.
        let is_overload = matches!(load, Load::Offered { .. });
        let [warmup, seconds] = if is_overload { [warmup.max(4.0), seconds.max(5.0)] } else { [warmup, seconds] };
        let stdout = output(command.arg(format!("--seconds={seconds}")).arg(format!("--warmup={warmup}")))?;
        if program == Program::Synod { figures::from_report_in(data) } else { figures::from_report(&stdout) }
    }
}
