//! Wraps a user's state machine, so that the checker sees each call.

use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use super::checker::{Checker, last_index};
use crate::api::checkpoint_files::ReceivedFiles;
use crate::api::formats::{Format, Formats};
use crate::api::machine::{Checkpoint, CommittedBatch, MachineError, MachineFactory, StateMachine};
use crate::api::outcome::NodeId;
use crate::testing::{Disk, lock};

/// The state machine factory for one start of a node.
pub(super) fn factory(checker: &Arc<Mutex<Checker>>, node: NodeId, disk: &Disk) -> MachineFactory {
    let checker = Arc::clone(checker);
    let disk = disk.clone();
    Arc::new(move |_| {
        let machine = lock(&checker).open(node, &disk)?;
        Ok(Some(Box::new(Watched { machine, node, disk: disk.clone(), checker: Arc::clone(&checker) })))
    })
}

struct Watched {
    machine: Box<dyn StateMachine>,
    node: NodeId,
    disk: Disk,
    checker: Arc<Mutex<Checker>>,
}

impl Watched {
    fn watch_apply(
        &mut self,
        batches: &[CommittedBatch<'_>],
        apply: impl FnOnce(&mut dyn StateMachine) -> Result<(), MachineError>,
    ) -> Result<(), MachineError> {
        lock(&self.checker).enter(self.node, batches.last().map_or(0, last_index));
        apply(&mut *self.machine)?;
        lock(&self.checker).on_applied(self.node, batches, &*self.machine);
        // The shard may ask at any time, so check after every apply.
        self.durable_index();
        Ok(())
    }

    fn watch_restore(
        &mut self,
        index: u64,
        restore: impl FnOnce(&mut dyn StateMachine) -> Result<(), MachineError>,
    ) -> Result<(), MachineError> {
        lock(&self.checker).enter(self.node, index);
        restore(&mut *self.machine)?;
        lock(&self.checker).on_restored(self.node, index, &*self.machine);
        self.durable_index();
        Ok(())
    }
}

// A method that is not forwarded would silently use its default in simulations.
#[warn(clippy::missing_trait_methods)]
impl StateMachine for Watched {
    fn durable_index(&self) -> u64 {
        let durable = self.machine.durable_index();
        lock(&self.checker).on_durable_index(self.node, durable, &self.disk);
        durable
    }

    fn apply(&mut self, batch: &CommittedBatch<'_>) -> Result<(), MachineError> {
        self.watch_apply(&[*batch], |machine| machine.apply(batch))
    }

    fn apply_batches(&mut self, batches: &[CommittedBatch<'_>]) -> Result<(), MachineError> {
        self.watch_apply(batches, |machine| machine.apply_batches(batches))
    }

    fn checkpoint(&mut self) -> Result<Box<dyn Checkpoint>, MachineError> {
        let index = lock(&self.checker).on_checkpoint_taken(self.node);
        let view = self
            .machine
            .checkpoint()
            .inspect_err(|error| lock(&self.checker).on_checkpoint_error(error.to_string()))?;
        Ok(Box::new(WatchedView { view, node: self.node, index, checker: Arc::clone(&self.checker) }))
    }

    fn restore(&mut self, index: u64, input: &mut dyn io::Read) -> Result<(), MachineError> {
        self.watch_restore(index, |machine| machine.restore(index, input))
    }

    fn restore_files(&mut self, index: u64, files: ReceivedFiles<'_>) -> Result<(), MachineError> {
        self.watch_restore(index, |machine| machine.restore_files(index, files))
    }

    fn before_propose(&mut self, entry: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        let mut checker = lock(&self.checker);
        let applied = checker.applied(self.node);
        checker.enter(self.node, applied);
        match self.machine.before_propose(entry)? {
            Some(prepared) if prepared.len() > checker.entry_bytes_max => {
                checker.oversized = Some(prepared.len());
                Err("the simulation begins again with larger segments".into())
            }
            prepared => Ok(prepared),
        }
    }

    fn query_bytes(&self, request: &[u8]) -> Result<Vec<u8>, MachineError> {
        self.machine.query_bytes(request)
    }

    fn prepares_proposals(&self) -> bool {
        self.machine.prepares_proposals()
    }

    fn takes_checkpoints(&self) -> bool {
        self.machine.takes_checkpoints()
    }

    fn checkpoints_on_demand(&self) -> bool {
        self.machine.checkpoints_on_demand()
    }

    fn stored_uid(&self) -> Option<u128> {
        self.machine.stored_uid()
    }

    fn store_uid(&mut self, uid: u128) -> Result<(), MachineError> {
        self.machine.store_uid(uid)
    }

    fn passed(&mut self, index: u64) {
        self.machine.passed(index);
    }

    fn dropped(&mut self) {
        self.machine.dropped();
    }

    fn skips_what_it_holds(&self) -> bool {
        self.machine.skips_what_it_holds()
    }

    fn formats(&self) -> Formats {
        self.machine.formats()
    }

    fn formats_of_state(&self) -> Vec<Format> {
        self.machine.formats_of_state()
    }
}

/// A frozen view, which is written while its state machine continues.
struct WatchedView {
    view: Box<dyn Checkpoint>,
    node: NodeId,
    index: u64,
    checker: Arc<Mutex<Checker>>,
}

#[warn(clippy::missing_trait_methods)]
impl Checkpoint for WatchedView {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        let mut checker = lock(&self.checker);
        let mut bytes = Vec::new();
        checker.enter(self.node, self.index);
        self.view.write(&mut bytes).inspect_err(|error| checker.on_checkpoint_error(error.to_string()))?;
        checker.on_checkpoint_written(self.index, &bytes);
        out.write_all(&bytes)
    }

    /// A set of files is never written as a stream, so it is checked only when a replica restores it.
    fn directory(&self) -> Option<&Path> {
        let directory = self.view.directory()?;
        lock(&self.checker).has_checkpoint = true;
        Some(directory)
    }
}
