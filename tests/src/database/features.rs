//! The features and faults of a run. Each is on in half of the seeds, so that none always masks another.

use std::collections::BTreeSet;

use crate::disk::Dice;

macro_rules! features {
    ($($(#[$doc:meta])* $name:ident,)+) => {
        /// A feature of Synod, or a fault.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Feature { $($(#[$doc])* $name,)+ }

        impl Feature {
            /// All features.
            pub const ALL: &[Self] = &[$(Self::$name,)+];

            /// The name in reports.
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)+ }
            }
        }
    };
}

features! {
    /// Groups are dropped, and created again under their ids.
    Recreation,
    /// Groups are created on specific nodes.
    Placement,
    /// Replicas move between nodes.
    ReplicaMoves,
    /// Some placed groups have one or two replicas.
    FewReplicas,
    /// Groups migrate between two shards.
    Migration,
    /// An operator transfers leadership.
    Transfers,
    /// Some state machines are in memory. The default is on disk, with periodic checkpoints.
    InMemory,
    /// Some state machines take checkpoints on demand.
    OnDemand,
    /// State machines run on apply threads.
    ApplyThreads,
    /// Logs are trimmed as early as possible, so lagging replicas restore checkpoints.
    Trimming,
    /// Some writes have request ids.
    RequestIds,
    /// A write with a request id is also sent to a second node.
    Retries,
    /// Some entries are split into parts.
    LargeEntries,
    /// Linearizable reads.
    Reads,
    /// Subscribers tail the logs.
    Subscribers,
    /// `apply` takes up to seconds.
    SlowApply,
    /// `apply` fails, which stops the node.
    FailingApply,
    /// Writing a checkpoint takes up to seconds.
    SlowCheckpoint,
    /// `checkpoint` fails.
    FailingCheckpoint,
    /// `restore` takes up to seconds.
    SlowRestore,
    /// `restore` fails, which stops the node.
    FailingRestore,
    /// `dropped` blocks its shard.
    SlowDropped,
    /// The process dies in `dropped`, before or after the data is deleted.
    FailingDropped,
    /// All calls of one node's state machines hang for a whole phase.
    Hangs,
    /// Kills and power cuts.
    Crashes,
    /// A node loses its WALs and checkpoints, but keeps its state machines' data.
    LostWal,
    /// A bit flips in one node's WAL or checkpoints.
    BitRot,
    /// A node is cut off.
    Partitions,
    /// Two nodes cannot reach each other, but both reach the others.
    MissingLink,
    /// Round trips of 20 to 300 ms.
    LongRoundTrips,
    /// Leaders compress their batches.
    Compression,
    /// Bursts of writes make some groups bulk groups, beside light ones.
    BulkWrites,
    /// Shared writers append in order, sometimes at an expected index.
    Writers,
    /// Exclusive writers take one group over from each other.
    Fencing,
    /// That group is sealed.
    Seals,
    /// Logs are truncated.
    Truncation,
    /// The group that is fenced and sealed has no state machine.
    BareLogs,
    /// A node's disks have no more space.
    FullDisks,
    /// A WAL write fails, which stops the node.
    DiskErrors,
    /// A node's disks take up to seconds for each operation.
    SlowDisks,
    /// A process is paused.
    Pauses,
    /// A node's clock jumps ahead by up to an hour. Reads then rely on no lease.
    ClockJumps,
    /// A shard's connections close, and lose the bytes in flight.
    BrokenConnections,
    /// New groups begin from backups.
    Restores,
    /// Slow archivers claim the logs, and download checkpoints.
    Archives,
}

/// The pairs that no run has. `docs/internals/simulator.md` explains each.
pub const EXCLUSIONS: [(Feature, Feature); 2] =
    [(Feature::FewReplicas, Feature::BitRot), (Feature::FewReplicas, Feature::LostWal)];

/// The features that a seed allows, and those that have occurred.
pub(super) struct Features {
    allowed: BTreeSet<Feature>,
    occurred: BTreeSet<Feature>,
}

impl Features {
    pub(super) fn draw(dice: &mut Dice) -> Self {
        let mut allowed: BTreeSet<Feature> = Feature::ALL.iter().copied().filter(|_| dice.below(2) == 0).collect();
        // Many of the others have no effect without these.
        allowed.extend([Feature::Recreation, Feature::Trimming].into_iter().filter(|_| dice.below(2) == 0));
        for (one, other) in EXCLUSIONS {
            if allowed.contains(&one) && allowed.contains(&other) {
                allowed.remove(&[one, other][dice.below(2)]);
            }
        }
        tracing::info!(?allowed);
        Self { allowed, occurred: BTreeSet::new() }
    }

    pub(super) fn allows(&self, feature: Feature) -> bool {
        self.allowed.contains(&feature)
    }

    /// Whether the feature is allowed. If so, it counts as having occurred.
    pub(super) fn uses(&mut self, feature: Feature) -> bool {
        self.occurred.extend(self.allowed.get(&feature));
        self.allows(feature)
    }

    pub(super) fn occurred(&self) -> Vec<Feature> {
        self.occurred.iter().copied().collect()
    }
}
