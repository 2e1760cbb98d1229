//! The read workload and its consistency checks.
//!
//! A linearizable read must reach every index that an append or another linearizable read returned before the read
//! began. No read may return an index that no state machine has applied.

use std::any::Any;
use std::sync::{Arc, Mutex};

use synod::simulation::SimShard;
use synod::{CommittedEntries, Consistency, GroupId, ReadError, ReadPoint, StateMachine};

use super::machine::Machine;
use super::observe::{Observer, entry_of, payload};
use super::plan::{MS, Plan, S, pick};
use crate::disk::Dice;

/// Responses from the shards, by ticket.
type Responses = Arc<Mutex<Vec<(u64, Result<ReadPoint, ReadError>)>>>;

/// Log reads: the group, the requested index, and the response.
type Logs = Arc<Mutex<Vec<(GroupId, u64, Result<CommittedEntries, ReadError>)>>>;

/// A read in flight.
#[derive(Clone, Debug)]
struct PendingRead {
    ticket: u64,
    node: usize,
    group: GroupId,
    consistency: Consistency,
    /// The least index that it must return.
    floor: u64,
}

/// All reads of a run.
#[derive(Debug)]
pub struct Reads {
    in_flight: Vec<PendingRead>,
    told: Responses,
    logs: Logs,
    next_ticket: u64,
    /// By group, the highest index that any client has seen.
    seen_index: Vec<u64>,
}

impl Reads {
    /// No reads yet.
    pub fn new(groups: u64) -> Self {
        Self {
            in_flight: Vec::new(),
            told: Responses::default(),
            logs: Logs::default(),
            next_ticket: 1,
            seen_index: vec![0; groups as usize],
        }
    }

    /// Records that a client has seen this index committed.
    pub fn acknowledged(&mut self, group: GroupId, index: u64) {
        let told = &mut self.seen_index[group as usize - 1];
        *told = (*told).max(index);
    }

    /// Begins a read on a shard of a node.
    pub fn begin(&mut self, node: usize, group: GroupId, plan: &Plan, dice: &mut Dice, shard: &mut SimShard) {
        let told = self.seen_index[group as usize - 1];
        let consistency = match dice.below(10) {
            0..5 if plan.leases() => Consistency::Linearizable,
            0..8 => Consistency::Quorum,
            8 => Consistency::AtLeast(told + dice.below(2) as u64),
            _ => Consistency::Stale,
        };
        let floor = match consistency {
            Consistency::Linearizable | Consistency::Quorum => told,
            Consistency::AtLeast(index) => index,
            Consistency::Stale => 0,
        };
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.in_flight.push(PendingRead { ticket, node, group, consistency, floor });
        let told = Arc::clone(&self.told);
        let wait_ns = pick(dice, &[5 * MS, 100 * MS, S, 3 * S]);
        let respond = move |answer| told.lock().expect("no holder panics").push((ticket, answer));
        if plan.apply_ns == 0 {
            return shard.read_index(group, consistency, wait_ns, respond);
        }
        let in_machine = |(point, machine): (ReadPoint, Option<&dyn StateMachine>)| {
            let machine = machine.and_then(|machine| (machine as &dyn Any).downcast_ref::<Machine>());
            let (index, _) = machine.ok_or(ReadError::NoMachine)?.held.lock().expect("no holder panics").last();
            Ok(ReadPoint { index: point.index.min(index), ..point })
        };
        if ticket.is_multiple_of(2) {
            shard.read_index(group, consistency, wait_ns, respond);
        } else {
            shard.query_point(group, consistency, wait_ns, move |answer| respond(answer.and_then(in_machine)));
        }
    }

    /// Reads a group's log on a shard, from a random index.
    pub fn begin_log(&mut self, group: GroupId, dice: &mut Dice, shard: &mut SimShard) {
        let Some(info) = shard.info(group) else { return };
        let from = info.first_index + dice.below((info.next_index - info.first_index) as usize + 1) as u64;
        let logs = Arc::clone(&self.logs);
        shard.read(group, from, move |answer| logs.lock().expect("no holder panics").push((group, from, answer)));
    }

    /// Checks that log reads return the proposed bytes and agree with the applied entries.
    fn check_logs(&self, observer: &Observer) -> Result<Option<&'static str>, String> {
        let read = std::mem::take(&mut *self.logs.lock().expect("no holder panics"));
        let name = (!read.is_empty()).then_some("log read");
        for (group, from, answer) in read {
            let wrong =
                |index: u64| Err(format!("group {group}: a reader of the log is given another entry at {index}"));
            let entries = match answer {
                Ok(entries) => entries,
                Err(ReadError::Trimmed { .. } | ReadError::Disk(_) | ReadError::Overloaded) => continue,
                Err(ReadError::Witness | ReadError::Moving | ReadError::Stopping) => continue,
                Err(error) => return Err(format!("group {group}: a read of the log from {from} on failed: {error}")),
            };
            if entries.first_index != from {
                return wrong(entries.first_index);
            }
            for (index, entry) in (from..).zip(entries.entries.iter()) {
                let agreed = observer.entry(group, index);
                if agreed.is_some_and(|agreed| agreed != payload(entry))
                    || entry != entry_of(payload(entry), entry.len())
                {
                    return wrong(index);
                }
            }
        }
        Ok(name)
    }

    /// Forgets the reads in flight at an exited node.
    pub fn node_ended(&mut self, node: usize) {
        self.told.lock().expect("no holder panics").clear();
        self.in_flight.retain(|read| read.node != node);
    }

    /// Checks the responses since the last call, and returns a coverage mark for each.
    pub fn check_responses(&mut self, observer: &Observer) -> Result<Vec<&'static str>, String> {
        let mut names: Vec<&'static str> = self.check_logs(observer)?.into_iter().collect();
        let told = std::mem::take(&mut *self.told.lock().expect("no holder panics"));
        for (ticket, answer) in told {
            let Some(at) = self.in_flight.iter().position(|read| read.ticket == ticket) else { continue };
            let read = self.in_flight.swap_remove(at);
            let ReadPoint { index, epoch } = match answer {
                Ok(point) => point,
                Err(ReadError::TimedOut | ReadError::NotLeader { .. } | ReadError::Moving | ReadError::Disk(_)) => {
                    names.push("read timed out");
                    continue;
                }
                Err(ReadError::Stopping | ReadError::Overloaded | ReadError::Witness) => continue,
                Err(error) => return Err(format!("{read:?} failed: {error}")),
            };
            if index < read.floor {
                return Err(format!("{read:?} stands at {index} only, by {epoch:?}"));
            }
            if index > observer.log_len(read.group) {
                let there = observer.log_len(read.group);
                return Err(format!("{read:?} stands at {index}, and only {there} entries were ever applied"));
            }
            names.push(match read.consistency {
                Consistency::Linearizable => "linearizable read",
                Consistency::Quorum => "quorum read",
                Consistency::AtLeast(_) => "read at least",
                Consistency::Stale => "stale read",
            });
            if matches!(read.consistency, Consistency::Linearizable | Consistency::Quorum) {
                self.acknowledged(read.group, index);
            }
        }
        Ok(names)
    }
}
