//! A unit of work for an apply thread. A job owns the state machine, so a group has one job at a time.

use std::sync::Arc;

use synod_core::Slot;

use crate::api::answers::Answers;
use crate::api::batch::Batch;
use crate::api::formats::Format;
use crate::api::machine::{Checkpoint, CommittedBatch, MachineError, StateMachine};
use crate::api::outcome::GroupId;
use crate::api::reads::{ReadError, ReadPoint};
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

/// A committed batch on its way to a state machine. `B` holds the bytes.
pub(crate) struct Delivery<B> {
    pub(crate) slot: Slot,
    pub(crate) first_index: u64,
    /// The first index that the state machine needs. Lies inside the batch if the state machine has persisted a prefix.
    pub(crate) needed_index: u64,
    /// For a large entry, its length. `bytes` is then the bare entry, not an encoded batch.
    pub(crate) large: Option<[u8; 4]>,
    pub(crate) bytes: B,
}

impl<B: AsRef<[u8]>> Delivery<B> {
    pub(crate) fn entries(&self) -> Batch<'_> {
        match &self.large {
            Some(end) => Batch::of_one(end, self.bytes.as_ref()),
            None => Batch::decode(self.bytes.as_ref()).expect("batches are validated on arrival"),
        }
    }

    /// The batch to pass to `StateMachine::apply`, without the entries that the state machine has persisted.
    pub(crate) fn batch<'a>(
        &'a self,
        entries: Batch<'a>,
        machine: &dyn StateMachine,
        responses: &'a Answers,
    ) -> CommittedBatch<'a> {
        let skips = self.needed_index > self.first_index && !machine.skips_what_it_holds();
        let held = if skips { self.needed_index - self.first_index } else { 0 };
        CommittedBatch::new(self.slot.0, self.first_index + held, entries.skip(held as usize)).with_answers(responses)
    }
}

/// The fatal error for a failed apply.
pub(crate) fn apply_error(group: GroupId, slot: Slot, error: &MachineError) -> String {
    format!("the state machine of group {group} failed at slot {slot}: {error}")
}

/// The argument of a state machine query: the read index, and the state machine as of that index.
pub(crate) type AtReadIndex<'a> = Result<(ReadPoint, Option<&'a dyn StateMachine>), ReadError>;

/// A read of the state machine, and the read index at which it runs.
pub(crate) struct Query {
    pub(crate) point: ReadPoint,
    pub(crate) run: Box<dyn FnOnce(AtReadIndex<'_>) + Send>,
}

/// A snapshot of the state machine, and the formats needed to read it.
pub(crate) type MachineSnapshot = Result<(Box<dyn Checkpoint>, Vec<Format>), String>;

/// The snapshot that a job has taken for a checkpoint, and the apply state that belongs to it.
pub(crate) struct TakenSnapshot {
    pub(crate) state: ApplyState,
    pub(crate) snapshot: MachineSnapshot,
}

pub(crate) fn take_snapshot(machine: &mut dyn StateMachine) -> MachineSnapshot {
    let formats = machine.formats_of_state();
    machine.checkpoint().map(|snapshot| (snapshot, formats)).map_err(|error| error.to_string())
}

/// Runs queries, then applies batches, then optionally takes a checkpoint.
pub(crate) struct ApplyJob {
    pub(crate) idx: GroupIdx,
    pub(crate) group: GroupId,
    pub(crate) machine: Box<dyn StateMachine>,
    pub(crate) responses: Arc<Answers>,
    pub(crate) queries: Vec<Query>,
    pub(crate) batches: Vec<Delivery<Vec<u8>>>,
    /// The apply state after the job's batches, if a checkpoint is due there.
    pub(crate) checkpoint: Option<ApplyState>,
}

/// A finished apply job, which returns the state machine to its shard.
pub(crate) struct ApplyDone {
    pub(crate) idx: GroupIdx,
    pub(crate) machine: Box<dyn StateMachine>,
    /// An error stops the node.
    pub(crate) result: Result<Option<TakenSnapshot>, String>,
}

impl ApplyJob {
    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    /// Runs the job. Blocks for as long as the state machine does.
    pub(crate) fn run(mut self) -> ApplyDone {
        // The queries run first: the batches would move the state machine past their read point.
        for Query { point, run } in std::mem::take(&mut self.queries) {
            run(Ok((point, Some(&*self.machine))));
        }
        let result = match (self.apply(), self.checkpoint) {
            (Ok(()), Some(state)) => Ok(Some(TakenSnapshot { state, snapshot: take_snapshot(&mut *self.machine) })),
            (Ok(()), None) => Ok(None),
            (Err(reason), _) => Err(reason),
        };
        ApplyDone { idx: self.idx, machine: self.machine, result }
    }

    fn apply(&mut self) -> Result<(), String> {
        let Some(first) = self.batches.first() else { return Ok(()) };
        let batches: Vec<_> = self
            .batches
            .iter()
            .map(|delivery| delivery.batch(delivery.entries(), &*self.machine, &self.responses))
            .collect();
        self.machine.apply_batches(&batches).map_err(|error| match self.batches.len() {
            1 => apply_error(self.group, first.slot, &error),
            count => {
                format!("{}, or in the {} batches after it", apply_error(self.group, first.slot, &error), count - 1)
            }
        })
    }
}
