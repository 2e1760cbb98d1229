//! Opens the state machines of new replicas: on apply threads if the node has any, since a database opens slowly.
//!
//! Invariants:
//! - A replica starts only with its open state machine. Until then, peers see a node whose catalog lags.
//! - An id has at most one opening, and no replica meanwhile: the state machines would share their files.

use std::collections::btree_map::{BTreeMap, Entry};

use super::machines::{Machine, Machines, Opener};
use crate::api::outcome::GroupId;
use crate::shard::context::Context;

/// A call of [`Machines::open`].
pub(crate) struct OpenJob {
    machines: Machines,
    opener: Opener,
}

impl OpenJob {
    pub(crate) fn group(&self) -> GroupId {
        self.opener.id
    }

    pub(crate) fn run(self) -> Result<Machine, String> {
        self.machines.open(self.opener)
    }
}

/// The state machines whose replicas have not started yet.
#[derive(Default)]
pub(crate) struct Openings {
    has_threads: bool,
    /// Jobs that the driver has not taken yet.
    jobs: Vec<OpenJob>,
    /// The uid for which each id is being opened.
    in_flight: BTreeMap<GroupId, u128>,
    /// Empty at the end of each turn.
    opened: BTreeMap<GroupId, (u128, Machine)>,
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
        self.in_flight.contains_key(&id) || self.opened.contains_key(&id)
    }

    /// Takes an id's state machine. `None` while an apply thread opens it, and on a fatal error.
    pub(super) fn claim(&mut self, machines: &Machines, opener: Opener, cx: &mut Context) -> Option<Machine> {
        if !self.has_threads || !machines.has_factory() {
            return machines.open(opener).map_err(|reason| cx.fail(reason)).ok();
        }
        let id = opener.id;
        match self.opened.remove(&id) {
            Some((uid, machine)) if uid == opener.uid => return Some(machine),
            // Its group was dropped during the opening.
            Some((_, Some(mut machine))) => machines.delete(id, &mut *machine),
            _ => {}
        }
        if let Entry::Vacant(entry) = self.in_flight.entry(id) {
            entry.insert(opener.uid);
            self.jobs.push(OpenJob { machines: machines.clone(), opener });
        }
        None
    }

    pub(super) fn finish(&mut self, id: GroupId, machine: Machine) {
        let uid = self.in_flight.remove(&id).expect("a job finishes once");
        self.opened.insert(id, (uid, machine));
    }

    /// Discards the state machines whose groups were dropped, or have left, during the opening.
    pub(crate) fn discard_unclaimed(&mut self, machines: &Machines, cx: &Context) {
        while let Some((id, (_, machine))) = self.opened.pop_first() {
            // A static group's data may be current: a node whose WAL was reset replays past placements.
            let deletes = id > cx.shard_map.groups;
            if deletes && let Some(mut machine) = machine {
                machines.delete(id, &mut *machine);
            }
        }
    }
}
