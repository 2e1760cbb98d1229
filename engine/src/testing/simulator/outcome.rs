//! The results of a simulation.

use std::fmt;

use crate::api::outcome::NodeId;

/// How many of the last events a failure shows.
const EVENTS_SHOWN: usize = 12;

/// Totals over the simulations that passed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Report {
    /// Entries that were committed.
    pub entries: u64,
    /// Processes that were killed.
    pub kills: u64,
    /// Nodes that lost power.
    pub power_cuts: u64,
    /// Nodes that were partitioned from the others.
    pub partitions: u64,
    /// Checkpoints that were written, restored into a fresh state machine, and compared. Excludes sets of files.
    pub checkpoints: u64,
    /// Running replicas that lagged, and were restored from a checkpoint.
    pub restores: u64,
}

/// The check that a simulation has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Check {
    /// State machines that applied the same entries have different states.
    Determinism,
    /// A restored checkpoint differs from the replayed log, or no checkpoint could be taken.
    Checkpoint,
    /// After a crash, `durable_index` is lower than before, or the state machine's data does not match that index.
    DurableIndex,
    /// The state machine could not be opened, or returned an error that stops a node.
    Error,
    /// The state machine or one of the simulator's closures panicked, or an assertion in Synod failed.
    Panic,
    /// No entry was committed, or the replicas did not catch up after the last fault.
    Progress,
}

/// A failed simulation. `Debug` prints the same text as `Display`, so that `unwrap` is readable.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The check that failed.
    pub check: Check,
    /// The node whose state machine was called last, if any.
    pub node: Option<NodeId>,
    /// The index that this state machine was at, or was applying or restoring.
    pub index: u64,
    /// A human-readable description.
    pub detail: String,
    /// The faults, starts and restores before the failure, each with its simulated time.
    pub events: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, check, node, index, detail, events } = self;
        write!(f, "seed {seed} fails the check {check:?}")?;
        if let Some(node) = node {
            write!(f, " on node {node} at index {index}")?;
        }
        writeln!(f, ": {detail}")?;
        for event in &events[events.len().saturating_sub(EVENTS_SHOWN)..] {
            writeln!(f, "  {event}")?;
        }
        write!(f, "replay it with `.run([{seed}])`")
    }
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
