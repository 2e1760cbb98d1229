//! Simulates a partitioned database on Synod: groups with state machines are created, moved, dropped and re-created
//! under the same ids, while callers write, read and subscribe at every node.
//!
//! The checks are the promises that a database sees, and use no knowledge of Paxos. Shards sleep until the time that
//! they ask for, as in production.
//!
//! - `features`: what a seed turns on.
//! - `cluster` and `network`: the nodes, and the schedule of their events.
//! - `machine`: the state machines, and the history against which they are checked.
//! - `bare_log`: the history of a group without a state machine.
//! - `calls`: the callers, and the checks of their outcomes.
//! - `writers`: ordered and exclusive writers, seals and truncations, and their checks.
//! - `restores` and `archivers`: the two sides of backups, and their checks.
//! - `link`: the faulty path of their calls, and of those of writers.
//! - `script`: the phases of a run, its admin commands and its faults.

mod archivers;
mod bare_log;
mod calls;
mod cluster;
mod features;
mod link;
mod machine;
mod network;
mod restores;
mod script;
mod writers;

pub use features::{EXCLUSIONS, Feature};
pub use script::{Report, run};

/// The planted bugs that this simulator's seeds must catch.
pub const BUGS: [&str; 14] = [
    "MachinesOutliveTheirGroups",
    "DroppedMachinesKeepTheirData",
    "SubscriptionsFollowTheId",
    "StaleCatalogsAnswer",
    "CheckpointsForgetFences",
    "WritersLeaveGaps",
    "FirstIndexesGoBack",
    "SealsAdmitTheirWriter",
    "HalfRestoredGroupsAreRead",
    "OneCheckpointSuffices",
    "RestoresForgetRequests",
    "ClaimsAreIgnored",
    "DropsIgnoreClaims",
    "NewGroupsAreUnclaimed",
];
