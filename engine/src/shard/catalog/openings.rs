//! Opens the state machines of new replicas: on apply threads if the node has any, since a database opens slowly.
//!
//! Invariants:
//! - A replica starts only with its open state machine. Until then, peers see a node whose catalog lags.
//! - An id has at most one opening, and no replica meanwhile: the state machines would share their files.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::machine::{MachineFactory, StateMachine};
use crate::api::outcome::GroupId;
use crate::shard::context::Context;

/// `None` for a group without a state machine.
pub(crate) type Machine = Option<Box<dyn StateMachine>>;

/// How to treat the data that a state machine finds under its group's id.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldData {
    /// The data is the group's own.
    Keep,
    /// The group is new, and no data is expected. Delete any that the durable index shows.
    DeleteIfSeen,
    /// The group is new, and an earlier group may have left data, even without a durable index.
    Delete,
}

/// Opens a group's state machine, unless this node runs none.
///
/// # Errors
/// If the user's factory fails, or a new group's state machine cannot be emptied.
pub(crate) fn open(factory: Option<&MachineFactory>, id: GroupId, old_data: OldData) -> Result<Machine, String> {
    let Some(factory) = factory else { return Ok(None) };
    let open = || factory(id).map_err(|error| format!("cannot create the state machine of group {id}: {error}"));
    let Some(mut machine) = open()? else { return Ok(None) };
    if old_data == OldData::Keep || (old_data == OldData::DeleteIfSeen && machine.durable_index() == 0) {
        return Ok(Some(machine));
    }
    machine.dropped();
    drop(machine);
    match open()? {
        Some(machine) if machine.durable_index() > 0 => Err(format!(
            "the state machine of new group {id} is already at index {}. Its data may be another group's, and in use: \
             the factory must give each group its own storage, and `StateMachine::dropped` must empty it",
            machine.durable_index()
        )),
        machine => Ok(machine),
    }
}

/// A call of [`open`].
pub(crate) struct OpenJob {
    factory: MachineFactory,
    id: GroupId,
    old_data: OldData,
}

impl OpenJob {
    pub(crate) fn group(&self) -> GroupId {
        self.id
    }

    pub(crate) fn run(self) -> Result<Machine, String> {
        open(Some(&self.factory), self.id, self.old_data)
    }
}

/// The state machines whose replicas have not started yet.
#[derive(Default)]
pub(crate) struct Openings {
    has_threads: bool,
    /// Jobs that the driver has not taken yet.
    jobs: Vec<OpenJob>,
    in_flight: BTreeSet<GroupId>,
    /// Empty at the end of each turn.
    opened: BTreeMap<GroupId, Machine>,
}

impl Openings {
    pub(crate) fn use_threads(&mut self, has_threads: bool) {
        self.has_threads = has_threads;
    }

    pub(crate) fn jobs(&mut self) -> &mut Vec<OpenJob> {
        &mut self.jobs
    }

    pub(super) fn has_opened(&self) -> bool {
        !self.opened.is_empty()
    }

    pub(super) fn contains(&self, id: GroupId) -> bool {
        self.in_flight.contains(&id) || self.opened.contains_key(&id)
    }

    /// Takes an id's state machine. `None` while an apply thread opens it, and on a fatal error.
    pub(super) fn claim(
        &mut self,
        factory: Option<&MachineFactory>,
        id: GroupId,
        old_data: OldData,
        cx: &mut Context,
    ) -> Option<Machine> {
        let factory = match factory {
            Some(factory) if self.has_threads => factory,
            _ => return open(factory, id, old_data).map_err(|reason| cx.fail(reason)).ok(),
        };
        if !self.contains(id) {
            self.in_flight.insert(id);
            self.jobs.push(OpenJob { factory: factory.clone(), id, old_data });
        }
        self.opened.remove(&id)
    }

    pub(super) fn finish(&mut self, id: GroupId, machine: Machine) {
        assert!(self.in_flight.remove(&id), "a job finishes once");
        self.opened.insert(id, machine);
    }

    /// Discards the state machines whose groups were dropped, or have left, during the opening.
    pub(crate) fn discard_unclaimed(&mut self, cx: &Context) {
        while let Some((id, machine)) = self.opened.pop_first() {
            // A static group's data may be current: a node whose WAL was reset replays past placements.
            let deletes = id > cx.shard_map.groups;
            if deletes && let Some(mut machine) = machine {
                machine.dropped();
            }
        }
    }
}
