//! Chaos tests: a durable cluster of three real processes, with TCP clients, fault injection and a history checker.
//!
//! [`run`] executes one [`Plan`]. It starts the nodes (this program again, see [`child`]), keeps clients appending and
//! reading, injects the plan's faults, heals them, and kills all nodes once more. It then checks that no acknowledged
//! entry is lost or duplicated, the history is linearizable, all replicas have the same log, and every group commits
//! again.
//!
//! Invariants: no check depends on timing, except for one generous timeout. System resources (processes, mounts,
//! namespaces) are released when their owner is dropped, even on a panic.

pub mod child;
mod cluster;
mod fault;
mod full_disk;
mod host;
mod io_errors;
mod kills;
mod load;
mod netns;
mod partitions;
mod pauses;
mod process;
mod proxy;
mod record;
mod relay;
mod verify;
mod world;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::disk::Dice;
use cluster::{Environment, default_configs};
pub use fault::Faults;
pub use netns::Namespaces;
pub use record::Responses;
pub use verify::CheckStats;
use world::World;

/// The number of nodes.
const NODES: u64 = 3;
/// The number of groups: more than nodes, so that every node leads one.
const GROUPS: u64 = 4;
/// The limit on a node's peak resident memory.
const RESIDENT_BYTES_MAX: u64 = 256 << 20;
/// The percentage of the planned faults that must occur for the run to count.
const FAULTS_PERCENT_MIN: u64 = 80;

/// The kind of fault to inject.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Plan {
    /// Nodes die by SIGKILL.
    Kills,
    /// Nodes are stopped (SIGSTOP) and continued.
    Pauses,
    /// Packets are dropped between network namespaces.
    Partitions,
    /// A TCP proxy between the nodes delays, drops, duplicates or corrupts bytes.
    Relay,
    /// One node's disk is full.
    FullDisk,
    /// A sync fails.
    IoErrors,
    /// A sync takes very long.
    SlowDisk,
}

impl Plan {
    /// All plans, in the order in which `all` runs them.
    pub const ALL: [Self; 7] =
        [Self::Kills, Self::Pauses, Self::Partitions, Self::Relay, Self::FullDisk, Self::IoErrors, Self::SlowDisk];

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kills => "kills",
            Self::Pauses => "pauses",
            Self::Partitions => "partitions",
            Self::Relay => "relay",
            Self::FullDisk => "full-disk",
            Self::IoErrors => "io-errors",
            Self::SlowDisk => "slow-disk",
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// How a plan is run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The program that the nodes run: it must call [`child::run`] for `node`.
    pub program: PathBuf,
    /// The parent of the run's directory.
    pub dir: PathBuf,
    /// The seed of the fault sequence.
    pub seed: u64,
    /// The approximate duration of fault injection; not used for kills.
    pub seconds: u64,
    /// The number of kills.
    pub kills: u64,
    /// Keep the run's directory even if the run passes.
    pub keep: bool,
    /// Report progress every second or so.
    pub progress: bool,
}

/// The result of a run that did not fail.
#[derive(Clone, Debug)]
pub enum Verdict {
    /// All checks passed.
    Passed(Box<Report>),
    /// The plan cannot run on this host, for this reason.
    Skipped(String),
}

/// The statistics of a passed run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The plan.
    pub plan: Plan,
    /// The injected faults.
    pub faults: Faults,
    /// The responses that clients received.
    pub told: Responses,
    /// What the checkers covered.
    pub checked: CheckStats,
    /// The peak resident memory of any node.
    pub resident_bytes: u64,
    /// The longest time that a group acknowledged nothing during the faults.
    pub silence: Duration,
    /// The duration of the run.
    pub took: Duration,
}

/// Why a run failed. Its directory is kept.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A file or directory could not be used.
    #[error("{what}: {error}")]
    Io {
        /// The failed operation.
        what: String,
        /// The cause.
        error: std::io::Error,
    },
    /// A node exited unexpectedly, or did not start.
    #[error("node {node} ended unasked ({status}); the end of its log:\n{tail}")]
    Died {
        /// The node id.
        node: u64,
        /// Its exit status.
        status: String,
        /// The end of its log.
        tail: String,
    },
    /// A wait timed out.
    #[error("waited {waited:?} in vain for {what}\n{evidence}")]
    Stalled {
        /// The awaited condition.
        what: String,
        /// The time waited.
        waited: Duration,
        /// The state of the groups, and the end of the nodes' logs.
        evidence: String,
    },
    /// Too few faults happened.
    #[error("only {done} of {planned} planned faults happened: the run says too little")]
    TooFewFaults {
        /// How many happened.
        done: u64,
        /// How many were planned.
        planned: u64,
    },
    /// A guarantee was violated.
    #[error("{0}")]
    Violation(String),
    /// The run was interrupted by a signal.
    #[error("interrupted")]
    Interrupted,
    /// An external command failed.
    #[error("{command} failed: {text}")]
    Tool {
        /// The command line.
        command: String,
        /// Its error output.
        text: String,
    },
}

/// A failed run.
#[derive(Debug, thiserror::Error)]
#[error("plan {plan}, seed {seed}: {cause}\nlogs and histories are in {}", dir.display())]
pub struct Failure {
    /// The plan.
    pub plan: Plan,
    /// The seed.
    pub seed: u64,
    /// The directory with the nodes' data, their log output and the histories.
    pub dir: PathBuf,
    /// The cause.
    pub cause: RunError,
}

/// Runs one plan and checks the result.
///
/// # Errors
/// If a guarantee was violated, or the run could not finish.
pub fn run(plan: Plan, settings: &Settings) -> Result<Verdict, Box<Failure>> {
    let dir = settings.dir.join(format!("{plan}-{}-{}", settings.seed, std::process::id()));
    let failure = |cause| Box::new(Failure { plan, seed: settings.seed, dir: dir.clone(), cause });
    let began = Instant::now();
    let made = std::fs::create_dir_all(&dir).and_then(|()| dir.canonicalize());
    let made = made.map_err(|error| failure(RunError::Io { what: format!("cannot make {}", dir.display()), error }))?;
    let environment = match set_up(plan, settings, &made) {
        Ok(Ok(environment)) => environment,
        Ok(Err(why)) => {
            remove(&dir);
            return Ok(Verdict::Skipped(why));
        }
        Err(cause) => return Err(failure(cause)),
    };
    let mut world = World::start(settings, made, environment).map_err(failure)?;
    let result = go(plan, settings, &mut world);
    let report = match result {
        Ok(checked) => world.report(plan, checked, began.elapsed()),
        Err(cause) => {
            world.write_histories();
            return Err(failure(cause));
        }
    };
    drop(world);
    if !settings.keep {
        remove(&dir);
    }
    Ok(Verdict::Passed(Box::new(report)))
}

/// Sets up a plan's environment, or returns why the plan cannot run on this host.
fn set_up(plan: Plan, settings: &Settings, dir: &Path) -> Result<Result<Environment, String>, RunError> {
    let mut configs = default_configs(dir);
    // Odd seeds use UDP heartbeats.
    configs.iter_mut().for_each(|config| config.udp_lane = !settings.seed.is_multiple_of(2));
    match plan {
        Plan::Kills | Plan::Pauses => Ok(Ok(Environment::plain(configs))),
        Plan::Partitions => partitions::environment(configs),
        Plan::Relay => relay::environment(configs, settings.seed).map(Ok),
        Plan::FullDisk => full_disk::environment(configs, dir),
        Plan::IoErrors | Plan::SlowDisk => Ok(io_errors::environment(configs)),
    }
}

fn go(plan: Plan, settings: &Settings, world: &mut World) -> Result<CheckStats, RunError> {
    let mut dice = Dice::new(settings.seed);
    world.settle()?;
    match plan {
        Plan::Kills => kills::run(world, &mut dice, settings.kills)?,
        Plan::Pauses => pauses::run(world, &mut dice, settings.seconds)?,
        Plan::Partitions => partitions::run(world, &mut dice, settings.seconds)?,
        Plan::Relay => relay::run(world, &mut dice, settings.seconds)?,
        Plan::FullDisk => full_disk::run(world, settings.seconds)?,
        Plan::IoErrors => io_errors::run_errors(world, &mut dice, settings.seconds)?,
        Plan::SlowDisk => io_errors::run_slow(world, &mut dice, settings.seconds)?,
    }
    world.verify()
}

fn remove(dir: &Path) {
    if let Err(error) = std::fs::remove_dir_all(dir) {
        eprintln!("chaos: {} stays: {error}", dir.display());
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "plan {}: passed in {:.1} s", self.plan, self.took.as_secs_f64())?;
        writeln!(f, "  faults:  {}", self.faults)?;
        writeln!(f, "  clients: {}", self.told)?;
        writeln!(f, "  judged:  {}", self.checked)?;
        write!(
            f,
            "  longest silence of a group {:.1} s; most memory of a node {} MiB",
            self.silence.as_secs_f64(),
            self.resident_bytes >> 20
        )
    }
}
