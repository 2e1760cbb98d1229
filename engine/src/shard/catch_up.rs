//! Brings lagging replicas up to date, from a peer's log or from a checkpoint, and takes the checkpoints that this
//! needs.
//!
//! Invariants:
//! - Only chosen slots are served, and only complete, durable checkpoints are offered or installed.
//! - An apply state is installed only ahead of the replica's commit index.
//! - Requests, fetches, reads for peers and checkpoint writes in flight are all bounded.

mod checkpoint_source;
pub(crate) mod checkpoints;
mod damage;
pub(crate) mod divergence;
pub(crate) mod fetch;
pub(crate) mod install;
pub(crate) mod learners;
pub(crate) mod limit;
mod missing_state;
pub(crate) mod on_demand;
mod scrub;
pub(crate) mod serve;
pub(crate) mod steps;
pub(crate) mod streams;

use std::collections::BTreeMap;

use synod_core::MemberId;

use super::group::Group;
use super::groups::column::Column;
use crate::checkpoint::StoreOp;
use crate::state::group_idx::GroupIdx;
use checkpoints::{CheckpointPolicy, Checkpoints};
use damage::CheckpointDamage;
use divergence::DivergenceCheck;
use fetch::CheckpointFetch;
use install::MissingEntries;
use limit::{CatchUpLimit, LearnState, RateLimit};
use scrub::CheckpointScrub;

/// A shard's checkpoint scheduler and catch-up throttle.
pub(crate) struct CatchUp {
    /// Groups whose state machines are yet to be restored from a checkpoint.
    installed: Vec<GroupIdx>,
    checkpoints: Checkpoints,
    learning: Column<LearnState>,
    missing: Column<MissingEntries>,
    fetches: BTreeMap<GroupIdx, CheckpointFetch>,
    divergence: Column<DivergenceCheck>,
    limit: CatchUpLimit,
    /// The learners that have dropped a chosen value for lack of a spare segment, each with the value's sender.
    awaiting_room: BTreeMap<GroupIdx, MemberId>,
    damage: CheckpointDamage,
    scrub: CheckpointScrub,
}

impl Group {
    /// The first index that this replica lacks, or its state machine.
    fn first_missing_index(&self) -> u64 {
        if self.role.has_machine() { self.delivery.machine_next } else { self.apply.next_index }
    }
}

impl CatchUp {
    /// Without a `rate`, chosen values are fetched as fast as they arrive.
    pub(crate) fn new(policy: CheckpointPolicy, rate: Option<RateLimit>) -> Self {
        Self {
            installed: Vec::new(),
            learning: Column::default(),
            missing: Column::default(),
            fetches: BTreeMap::new(),
            divergence: Column::default(),
            checkpoints: Checkpoints::new(policy),
            limit: CatchUpLimit::new(rate),
            awaiting_room: BTreeMap::new(),
            damage: CheckpointDamage::default(),
            scrub: CheckpointScrub::default(),
        }
    }

    /// The operations on checkpoint files that the driver must carry out, in order.
    pub(crate) fn store_ops(&mut self) -> &mut Vec<StoreOp> {
        &mut self.checkpoints.ops
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn limit(&self) -> &CatchUpLimit {
        &self.limit
    }

    /// Whether a replica neither knows of chosen slots that it lacks, nor waits for trimmed ones.
    pub(crate) fn is_current(&self, group: &Group) -> bool {
        self.known_chosen(group.idx) <= group.replica.log().chosen()
            && !self.is_fetching(group.idx)
            && self.missing[group.idx].from < group.first_missing_index()
    }

    /// Whether catch-up or checkpoint work is in progress that needs timer ticks.
    pub(crate) fn is_busy(&self) -> bool {
        self.limit.has_queued()
    }
}
