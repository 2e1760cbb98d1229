//! Usage errors, each of which says what to change.

use std::path::PathBuf;

use clap::CommandFactory;
use clap::error::ErrorKind;

use super::Cli;
use crate::conditions::Client;
use crate::workload::SamplesError;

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
        "--payload {given} is too large for a load outside the leader: give at most 1048576, or use `local` \
         with --client inside, a plain workload and no --kill-leader-after"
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
    /// An entry is too small to hold the time of its proposal.
    #[error("--payload {given} is too small for --tailers: each entry also carries its time; give at least 24")]
    PayloadTooSmallToTail {
        /// The value of `--payload`, in bytes.
        given: u32,
    },
    /// A workload file gives the entries in more than one way.
    #[error("`payload`, `sizes` and `samples` contradict each other: keep one of them")]
    SeveralSizes,
    /// A flag has no effect without another.
    #[error("--{flag} needs --{needs}")]
    Needs {
        /// The given flag, without dashes.
        flag: &'static str,
        /// The missing flag, without dashes.
        needs: &'static str,
    },
    /// A setting that the stages determine, or cannot be combined with.
    #[error("`stages` gives the rate at every time of the run, and its length: drop `{0}`")]
    BesideStages(&'static str),
    /// All stages have the rate 0.
    #[error("the stages have no entries: give one of them a rate above 0")]
    IdleStages,
    /// A threshold is about operations that the workload lacks.
    #[error("the threshold `{threshold}` needs --{needs}")]
    ThresholdNeeds {
        /// The threshold.
        threshold: String,
        /// The missing flag, without dashes.
        needs: &'static str,
    },
    /// Only the client process can make the workload.
    #[error("--client {client} makes only a plain load, without `{setting}`: drop --client")]
    WorkloadInside {
        /// The value of `--client`.
        client: Client,
        /// One of the workload's settings.
        setting: String,
    },
    /// The workload file is unreadable or malformed.
    #[error("--workload {0}")]
    WorkloadFile(String),
    /// A setting is invalid, and may come from the workload file.
    #[error("{error} (the settings come from the flags and from {})", path.display())]
    WithWorkloadFile {
        /// The cause.
        error: Box<Self>,
        /// The workload file.
        path: PathBuf,
    },
    /// The sample entries cannot be used.
    #[error(transparent)]
    Samples(#[from] SamplesError),
    /// The start time is past, or too far ahead.
    #[error("--start-at {given} is not within the next day: give seconds since 1970, of which this host counts {now}")]
    StartTime {
        /// The value of `--start-at`.
        given: f64,
        /// The current time.
        now: u64,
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
    pub fn into_clap(self, subcommand: &str) -> clap::Error {
        let kind = match self {
            Self::RateAndWindow { .. } | Self::KillTheLoad | Self::OneFileForTwo { .. } => ErrorKind::ArgumentConflict,
            _ => ErrorKind::ValueValidation,
        };
        let mut command = Cli::command();
        command.build();
        match command.find_subcommand_mut(subcommand) {
            Some(subcommand) => subcommand.error(kind, self),
            None => command.error(kind, self),
        }
    }
}

/// Checks the range of a flag's value, and converts it to a narrower type.
pub(super) fn in_range<T, U>(flag: &'static str, given: T, least: T, most: T) -> Result<U, UsageError>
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
