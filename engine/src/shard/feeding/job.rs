//! The work that a state machine does on an apply thread. A job owns the machine, so a group has one job at a time.

use std::sync::Arc;

use synod_core::Slot;

use crate::api::answers::Answers;
use crate::api::batch::Batch;
use crate::api::formats::Format;
use crate::api::machine::{Checkpoint, CommittedBatch, MachineError, StateMachine};
use crate::api::outcome::GroupId;
use crate::api::reads::ReadPoint;
use crate::shard::points::AtPoint;
use crate::state::apply::ApplyState;

/// A committed batch on its way to a state machine. `B` holds the bytes.
pub(crate) struct Delivery<B> {
    pub(super) slot: Slot,
    pub(super) first_index: u64,
    /// The first index that the machine lacks. It lies within the batch if the machine has stored a part of it.
    pub(super) needed_index: u64,
    /// The length of a large entry, whose bytes have no batch around them.
    pub(super) large: Option<[u8; 4]>,
    pub(super) bytes: B,
}

impl<B: AsRef<[u8]>> Delivery<B> {
    pub(super) fn entries(&self) -> Batch<'_> {
        match &self.large {
            Some(end) => Batch::of_one(end, self.bytes.as_ref()),
            None => Batch::decode(self.bytes.as_ref()).expect("a batch is checked when it comes in"),
        }
    }

    /// The batch as the machine sees it.
    pub(super) fn batch<'a>(
        &'a self,
        entries: Batch<'a>,
        machine: &dyn StateMachine,
        answers: &'a Answers,
    ) -> Result<CommittedBatch<'a>, MachineError> {
        if self.needed_index > self.first_index && !machine.skips_what_it_holds() {
            return Err(format!("it holds index {}, within a batch", self.needed_index - 1).into());
        }
        Ok(CommittedBatch::new(self.slot.0, self.first_index, entries).with_answers(answers))
    }
}

/// The reason with which a node stops.
pub(super) fn failure(group: GroupId, slot: Slot, error: &MachineError) -> String {
    format!("the state machine of group {group} failed at slot {slot}: {error}")
}

/// A read of the machine, and the point at which the machine stands.
pub(crate) type Query = (ReadPoint, Box<dyn FnOnce(AtPoint<'_>) + Send>);

/// A frozen view, and the formats that it needs.
pub(crate) type View = Result<(Box<dyn Checkpoint>, Vec<Format>), String>;

pub(crate) fn freeze(machine: &mut dyn StateMachine) -> View {
    let formats = machine.formats_of_state();
    machine.checkpoint().map(|view| (view, formats)).map_err(|error| error.to_string())
}

/// Queries, then batches, then perhaps a checkpoint.
pub(crate) struct ApplyJob {
    pub(super) at: u32,
    pub(super) group: GroupId,
    pub(super) machine: Box<dyn StateMachine>,
    pub(super) answers: Arc<Answers>,
    pub(super) queries: Vec<Query>,
    pub(super) batches: Vec<Delivery<Vec<u8>>>,
    /// The state after the batches, if a checkpoint is to be taken there.
    pub(super) checkpoint: Option<ApplyState>,
}

/// A finished job, which returns the machine to its shard.
pub(crate) struct ApplyDone {
    pub(super) at: u32,
    pub(super) machine: Box<dyn StateMachine>,
    /// An error stops the node.
    pub(super) result: Result<Option<(ApplyState, View)>, String>,
}

impl ApplyJob {
    pub(crate) fn group(&self) -> GroupId {
        self.group
    }

    /// Blocks for as long as the machine does.
    pub(crate) fn run(mut self) -> ApplyDone {
        for (point, query) in std::mem::take(&mut self.queries) {
            query(Ok((point, Some(&*self.machine))));
        }
        let result = self.apply().map(|()| self.checkpoint.map(|state| (state, freeze(&mut *self.machine))));
        ApplyDone { at: self.at, machine: self.machine, result }
    }

    fn apply(&mut self) -> Result<(), String> {
        let Some(first) = self.batches.first() else { return Ok(()) };
        let batches: Result<Vec<_>, _> =
            self.batches.iter().map(|of| of.batch(of.entries(), &*self.machine, &self.answers)).collect();
        let applied = batches.and_then(|batches| self.machine.apply_batches(&batches));
        applied.map_err(|error| match self.batches.len() {
            1 => failure(self.group, first.slot, &error),
            count => format!("{}, or in the {} batches after it", failure(self.group, first.slot, &error), count - 1),
        })
    }
}
