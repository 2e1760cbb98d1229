//! Opens state machines and deletes their data. `docs/internals/groups.md` has the rules.
//!
//! Invariant: data that Synod did not create is neither used nor deleted.

use std::sync::Arc;

use crate::api::machine::{MachineFactory, StateMachine};
use crate::api::outcome::GroupId;
use crate::data_dir::machines::{MachinesFile, OwnData};

/// `None` for a group without a state machine.
pub(crate) type Machine = Option<Box<dyn StateMachine>>;

/// The replica for which a state machine is opened.
#[derive(Clone, Copy)]
pub(crate) struct Opener {
    pub(crate) id: GroupId,
    pub(crate) uid: u128,
    /// Whether the WAL has records of the replica, which therefore has had this state machine.
    pub(crate) has_records: bool,
    /// Whether the replica is empty, and an earlier group with its id may have left data.
    pub(crate) follows_other_groups: bool,
}

/// A node's state machines.
#[derive(Clone, Default)]
pub(crate) struct Machines {
    factory: Option<MachineFactory>,
    file: Arc<MachinesFile>,
}

impl Machines {
    pub(crate) fn new(factory: Option<MachineFactory>, file: Arc<MachinesFile>) -> Self {
        Self { factory, file }
    }

    pub(crate) fn has_factory(&self) -> bool {
        self.factory.is_some()
    }

    /// Opens a replica's state machine, unless its group has none.
    ///
    /// # Errors
    /// If the user's code fails, or the state machine has other data.
    pub(crate) fn open(
        &self,
        Opener { id, uid, has_records, follows_other_groups }: Opener,
    ) -> Result<Machine, String> {
        let Some(mut machine) = self.create(id)? else { return Ok(None) };
        let uid = self.file.uid_of_data(uid);
        let own = self.file.own_data(id);
        let stored = machine.stored_uid();
        let is_known = match own {
            _ if stored == Some(uid) => true,
            Some(OwnData::Unmarked) => true,
            Some(marked) => is_marked_or_empty(&*machine, marked) && (stored.is_none() || follows_other_groups),
            None => stored.is_none() && (machine.durable_index() == 0 || has_records),
        };
        if !is_known {
            return Err(foreign_data(id, &*machine));
        }
        if follows_other_groups && (own.is_some() || stored.is_some()) {
            self.delete(id, &mut *machine);
            drop(machine);
            return match self.create(id)? {
                Some(machine) if machine.durable_index() > 0 => Err(format!(
                    "the state machine of new group {id} is already at index {}: `StateMachine::dropped` must delete \
                     its data",
                    machine.durable_index()
                )),
                machine => machine.map(|machine| self.adopt(id, uid, machine)).transpose(),
            };
        }
        self.adopt(id, uid, machine).map(Some)
    }

    /// Deletes the data of a state machine that [`Self::open`] has returned.
    pub(crate) fn delete(&self, id: GroupId, machine: &mut dyn StateMachine) {
        machine.dropped();
        self.file.record(id, None);
    }

    /// Deletes the data that a crash has left of a replica that is gone.
    ///
    /// # Errors
    /// If the user's factory fails.
    pub(crate) fn delete_remains(&self, id: GroupId) -> Result<(), String> {
        if let Some(own) = self.file.own_data(id)
            && let Some(mut machine) = self.create(id)?
            && (own == OwnData::Unmarked || is_marked_or_empty(&*machine, own))
        {
            self.delete(id, &mut *machine);
        }
        Ok(())
    }

    fn create(&self, id: GroupId) -> Result<Machine, String> {
        let Some(factory) = &self.factory else { return Ok(None) };
        factory(id).map_err(|error| format!("cannot create the state machine of group {id}: {error}"))
    }

    /// Makes a state machine's data that of a group.
    fn adopt(
        &self,
        id: GroupId,
        uid: u128,
        mut machine: Box<dyn StateMachine>,
    ) -> Result<Box<dyn StateMachine>, String> {
        if machine.stored_uid() != Some(uid) {
            machine
                .store_uid(uid)
                .map_err(|error| format!("the state machine of group {id} refuses its uid: {error}"))?;
        }
        self.file.record(id, Some(machine.stored_uid().map_or(OwnData::Unmarked, OwnData::Marked)));
        Ok(machine)
    }
}

fn is_marked_or_empty(machine: &dyn StateMachine, own: OwnData) -> bool {
    machine.stored_uid().map_or(machine.durable_index() == 0, |uid| own == OwnData::Marked(uid))
}

fn foreign_data(id: GroupId, machine: &dyn StateMachine) -> String {
    format!(
        "the state machine of group {id} has data up to index {} that this data directory has not created for this group. \
         Move that data aside, and the node takes the group's state from the other replicas. To replicate an existing \
         database, import it with `Log::import_state` (docs/embedding.md). If you are sure that the data is this very \
         group's, add the line `{id}` to the file `machines` in the data directory",
        machine.durable_index()
    )
}
