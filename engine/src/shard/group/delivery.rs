//! A group's state machine, and how far entries have been delivered to it.

use std::sync::Arc;

use synod_core::{Body, Slot};

use super::Group;
use super::apply_queue::ApplyQueue;
use crate::api::answers::Answers;
use crate::api::machine::StateMachine;

#[derive(Default)]
pub(crate) struct GroupDelivery {
    pub(crate) machine: Option<Box<dyn StateMachine>>,
    /// The next index to deliver to the state machine.
    pub(crate) machine_next: u64,
    /// The state machine's queue for apply threads, allocated on first use.
    pub(crate) queue: Option<Box<ApplyQueue>>,
    /// The state machine's responses for waiting proposers.
    pub(crate) responses: Arc<Answers>,
    /// The first slot of the large entry being reassembled for the state machine.
    pub(crate) reassembling_from: Option<Slot>,
    /// A WAL read or a large entry's reassembly for the state machine is in progress.
    pub(crate) replaying: bool,
    /// Entries before this index came from the state machine's own storage or a checkpoint, so they have no responses.
    responses_from: u64,
    /// The state machine may rewrite or reject entries before they are proposed.
    pub(crate) rewrites_proposals: bool,
}

/// The responses that a migrating group keeps for retries.
pub(crate) struct CachedResponses {
    answers: Answers,
    from: u64,
}

impl GroupDelivery {
    /// `restored` is the index of the checkpoint from which the state machine was restored, or 0.
    pub(crate) fn new(machine: Option<Box<dyn StateMachine>>, next_index: u64, restored: u64) -> Self {
        let needed = machine.as_ref().map(|machine| machine.durable_index().max(restored) + 1);
        Self {
            rewrites_proposals: machine.as_deref().is_some_and(StateMachine::prepares_proposals),
            machine,
            machine_next: needed.unwrap_or(next_index),
            responses_from: needed.unwrap_or(0),
            ..Self::default()
        }
    }

    /// Whether chosen entries are still on their way to the state machine.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.replaying || self.queue.as_deref().is_some_and(ApplyQueue::is_busy)
    }

    /// The state machine, unless it is on an apply thread or being restored.
    pub(crate) fn machine(&self) -> Option<&dyn StateMachine> {
        self.machine.as_deref()
    }

    /// The first index for which the state machine may have a response.
    pub(crate) fn responses_from(&self) -> u64 {
        self.responses_from
    }

    pub(crate) fn take_responses(&self) -> CachedResponses {
        CachedResponses { answers: self.responses.take_cached(), from: self.responses_from }
    }

    pub(crate) fn adopt_responses(&mut self, CachedResponses { answers, from }: CachedResponses) {
        self.responses = Arc::new(answers);
        self.responses_from = from;
    }

    pub(crate) fn queue(&self) -> Option<&ApplyQueue> {
        self.queue.as_deref()
    }

    pub(crate) fn machine_mut(&mut self) -> Option<&mut (dyn StateMachine + 'static)> {
        self.machine.as_deref_mut()
    }

    /// Takes the state machine out, to restore it on another thread or to migrate it.
    pub(crate) fn take_machine(&mut self) -> Option<Box<dyn StateMachine>> {
        self.machine.take()
    }

    /// Puts the state machine back. `restored`: the index of its new checkpoint, unless the restore failed.
    pub(crate) fn return_machine(&mut self, machine: Box<dyn StateMachine>, restored: Option<u64>) {
        let previous = self.machine.replace(machine);
        assert!(previous.is_none(), "a group has one state machine");
        if let Some(index) = restored {
            self.machine_next = index + 1;
            self.responses_from = index + 1;
        }
    }

    /// Cancels the checkpoint that waits in the apply queue. Returns whether there was one.
    pub(crate) fn cancel_checkpoint(&mut self) -> bool {
        self.queue.as_mut().and_then(|queue| queue.take_checkpoint()).is_some()
    }
}

impl Group {
    /// Whether the state machine is in an apply job.
    pub(crate) fn is_machine_in_job(&self) -> bool {
        self.delivery.queue.as_deref().is_some_and(ApplyQueue::has_job)
    }

    /// A number that tells the group's apply job in flight from its other jobs.
    pub(crate) fn job_in_flight(&self) -> Option<u64> {
        self.delivery.queue.as_deref().filter(|queue| queue.has_job()).map(ApplyQueue::last_job)
    }

    /// Whether the state machine is in an apply job or has queued work.
    pub(crate) fn is_machine_busy(&self) -> bool {
        self.delivery.queue.as_deref().is_some_and(ApplyQueue::is_busy)
    }

    /// Whether another thread uses, or is about to use, the state machine or a snapshot of it. Until that ends, the
    /// group is not removed: the next state machine with the id would share its files.
    pub(crate) fn is_machine_in_use(&self) -> bool {
        self.is_machine_busy() || self.checkpoints.is_in_progress()
    }

    /// The state machine's last index, if that is beyond even the unchosen entries in this replica's log.
    pub(crate) fn machine_beyond_log(&self) -> Option<u64> {
        let log = self.replica.log();
        let entries_in = |slot| match log.get(Slot(slot)).map(|entry| &entry.value.body) {
            Some(Body::Batch(batch)) => u64::from(batch.header().entries),
            _ => 0,
        };
        let unapplied: u64 = (self.apply.slot.0 + 1..=log.last().0).map(entries_in).sum();
        let durable_index = self.durable_index();
        let is_beyond_log = durable_index >= self.apply.next_index + unapplied;
        is_beyond_log.then_some(durable_index)
    }

    /// The first index that the state machine has not applied.
    pub(crate) fn applied_next(&self) -> u64 {
        self.delivery.queue.as_deref().and_then(ApplyQueue::first_unapplied).unwrap_or(self.delivery.machine_next)
    }

    /// Shrinks the backlog of unapplied proposals after the state machine has applied entries or was restored.
    pub(crate) fn on_machine_progress(&mut self) {
        let next_index = self.applied_next();
        if let Some(queue) = &mut self.delivery.queue {
            queue.release_backlog(next_index);
        }
    }

    /// The last index that the state machine has persisted.
    pub(crate) fn durable_index(&self) -> u64 {
        match &self.delivery.machine {
            Some(machine) => machine.durable_index(),
            None => self.delivery.queue.as_deref().map_or(0, ApplyQueue::durable_index),
        }
    }

    /// Paxos values up to this slot may be evicted from memory. Later ones are unapplied, or are parts of a large entry
    /// that is incomplete or being reassembled.
    pub(crate) fn evictable_to(&self) -> Slot {
        let boundary = self.apply.entry_boundary();
        self.delivery.reassembling_from.map_or(boundary, |first| boundary.min(first.prev()))
    }
}
