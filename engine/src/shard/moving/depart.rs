//! The source shard's side of a migration.

use synod_core::{Replica, Slot};
use synod_wal::ops::{DiskError, RecordPlace};
use synod_wal::record::RecordHeader;

use super::{AGAIN_NS, Handoff, HandoffMemory, MOVES_MAX, Passing, RECORDS_BYTES_MAX, STUCK_NS};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Rejection, TransferError};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::checkpoint::StoreOp;
use crate::checkpoint::format::FormatError;
use crate::checkpoint::hand_over::Exported;
use crate::codec::persist::{READABLE_RUNS_MAX, base_of, base_record, readable_record};
use crate::marks::{Mark, mark};
use crate::shard::group::{GroupKind, GroupNames, UnderWay};
use crate::shard::reads::Purpose;
use crate::shard::{Shard, read_back, record_of};
use crate::state::group_idx::GroupIdx;

/// An outgoing migration.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departing {
    at: GroupIdx,
    to: usize,
    number: u64,
    stage: Stage,
    /// When the migration last made progress.
    moved_ns: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Waiting for the group's WAL writes and its state machine to finish.
    Settling,
    /// The checkpoint at this slot is being opened for the target.
    Exporting { slot: Slot },
    /// Records are being read, from slot `next` on.
    Reading { next: Slot },
    /// Waiting for the target to persist the last message. Then come records from `next` on, and index runs from `runs`
    /// on.
    Waiting { next: Slot, runs: usize },
    /// Everything was sent.
    Sent,
}

impl Shard {
    /// Freezes a group and starts its migration to shard `to`, if that is possible now.
    pub(super) fn depart(&mut self, (id, made): (GroupId, Slot), to: usize) {
        let Some(at) = self.groups.find(id) else { return };
        let group = &self.groups[at];
        let may = group.kind == GroupKind::of(made)
            && group.placed.is_none()
            && group.stay == 0
            && to < self.shard.1
            && to != self.shard.0
            && !group.still
            && self.moves.departing.len() < MOVES_MAX
            && self.moves.again_ns.get(&id).is_none_or(|again| *again <= self.now_ns);
        if !may || self.stopping || self.own_log.suspect || !self.may_vote() || self.writer.starved().is_some() {
            return;
        }
        let number = self.groups[at].arrival + 1;
        tracing::info!(group = id, number, from = self.shard.0, to, "a group leaves for another shard");
        self.stand_still(at);
        let departing = Departing { at, to, number, stage: Stage::Settling, moved_ns: self.now_ns };
        self.moves.departing.insert(id, departing);
    }

    /// Steps down and stops all of the group's messages.
    fn stand_still(&mut self, at: GroupIdx) {
        self.act(at, &[], Replica::quorum_lost);
        // A frozen replica would miss its leader's failure, and follow it forever if the migration were aborted.
        self.act(at, &[], Replica::leader_lost);
        self.reject_open(at, Rejection::NotLeader { leader: None });
        let change = self.groups[at].change.take();
        if let Some(change) = change {
            self.fail_change(*change, MembershipError::Unknown);
        }
        self.changing.retain(|of| *of != at);
        self.forget_transfer(at, TransferError::Busy);
        self.forget_points(at, &ReadError::Moving);
        self.forget_election(at);
        let group = &mut self.groups[at];
        group.follows = None;
        // The checkpoint's sender may already have migrated.
        group.checkpoints.fetch = None;
        self.groups.set_frozen(at, true);
    }

    /// Unfreezes a group after an aborted migration.
    pub(super) fn stay(&mut self, id: GroupId, number: u64, reason: &str) {
        let Some(Departing { at, .. }) = self.take_departing(id, number) else { return };
        mark(Mark::GroupStayed);
        tracing::warn!(group = id, number, reason, "a group stays on its shard for now");
        self.moves.again_ns.insert(id, self.now_ns + AGAIN_NS);
        self.groups.set_frozen(at, false);
        // The replica has missed messages while frozen.
        for peer in 0..self.peers.len() {
            let member = self.address(at, peer);
            self.groups[at].replica.disconnected(member);
        }
        self.connect_group(at);
        self.arm_timer(at, true);
        self.feed_machine(at);
        self.made.note_left(self.shard_map.directory(id));
    }

    fn take_departing(&mut self, id: GroupId, number: u64) -> Option<Departing> {
        self.moves.departing.get(&id).filter(|departing| departing.number == number)?;
        self.moves.departing.remove(&id)
    }

    fn set_stage(&mut self, id: GroupId, stage: Stage) {
        let now_ns = self.now_ns;
        if let Some(departing) = self.moves.departing.get_mut(&id) {
            (departing.stage, departing.moved_ns) = (stage, now_ns);
        }
    }

    pub(super) fn step_departures(&mut self) {
        let departing: Vec<(GroupId, Departing)> = self.moves.departing.iter().map(|(id, of)| (*id, *of)).collect();
        for (id, Departing { at, number, stage, moved_ns, .. }) in departing {
            if stage == Stage::Settling && self.is_settled(at) {
                let group = &self.groups[at];
                match group.checkpoints.newest().filter(|_| group.checkpoints.taken) {
                    Some(kept) => {
                        let (uid, slot) = (group.names.uid, kept.slot());
                        self.checkpoints.ops.push(StoreOp::Export { group: at, uid, slot: slot.0 });
                        self.set_stage(id, Stage::Exporting { slot });
                    }
                    None => self.begin_departure(id, None),
                }
            } else if self.now_ns >= moved_ns + STUCK_NS {
                let reason = "it comes no further";
                match stage {
                    Stage::Settling | Stage::Exporting { .. } => self.stay(id, number, reason),
                    Stage::Reading { .. } | Stage::Waiting { .. } | Stage::Sent => {
                        self.set_stage(id, stage);
                        self.break_off(id, reason.into());
                    }
                }
            }
        }
    }

    /// Whether a frozen group has persisted and applied everything, and responded to its proposals and commands.
    fn is_settled(&self, at: GroupIdx) -> bool {
        let UnderWay { proposals, reads: _, orders, state } = self.groups[at].under_way();
        !proposals && !orders && !state && !self.is_applying(at)
    }

    /// The outgoing migration of the group at this index.
    fn leaving(&self, at: GroupIdx) -> Option<(GroupId, Departing)> {
        self.moves.departing.iter().find(|(_, departing)| departing.at == at).map(|(id, of)| (*id, *of))
    }

    pub(in crate::shard) fn on_exported(&mut self, at: GroupIdx, result: Result<Exported, FormatError>) {
        let Some((id, Departing { number, stage: Stage::Exporting { slot }, .. })) = self.leaving(at) else { return };
        match result {
            Ok(exported) => self.begin_departure(id, Some(exported)),
            Err(error) => {
                self.stay(id, number, "its checkpoint cannot be used");
                self.replace_checkpoint(at, slot, &error);
            }
        }
    }

    fn begin_departure(&mut self, id: GroupId, checkpoint: Option<Exported>) {
        let at = self.moves.departing[&id].at;
        let group = &self.groups[at];
        let GroupNames { uid, home, .. } = group.names;
        let made = match group.kind {
            GroupKind::Made(slot) => match self.birth_of(home, slot) {
                Some(birth) => Some((slot, birth.clone())),
                None => {
                    let number = self.moves.departing[&id].number;
                    return self.stay(id, number, "it is no more");
                }
            },
            _ => None,
        };
        let founders = self.made.founders_of(self.shard_map.directory(id)).cloned();
        let replica = self.made.maker.name(uid, home);
        let next = group.gone.next();
        let handoff = Handoff { uid, home, made, replica, founders, votes: group.votes(), checkpoint };
        self.set_stage(id, Stage::Waiting { next, runs: 0 });
        self.send_to_new_shard(id, Passing::Begin(Box::new(handoff)));
    }

    fn send_to_new_shard(&mut self, id: GroupId, what: Passing) {
        let Departing { to, number, .. } = self.moves.departing[&id];
        let pass = self.pass(id, number, what);
        self.send_pass(to, pass);
    }

    /// Sends the next records, now that the target has persisted the previous ones.
    pub(super) fn send_more(&mut self, id: GroupId, number: u64) {
        let departing = self.moves.departing.get(&id).filter(|departing| departing.number == number).copied();
        let Some(Departing { at, stage: Stage::Waiting { next, runs }, .. }) = departing else { return };
        let group = &self.groups[at];
        if next <= group.replica.log().last() {
            let places = self.index.range(group.names.uid, next.0, RECORDS_BYTES_MAX);
            let mut places: Vec<RecordPlace> = places.map(|(_, place)| place.record()).collect();
            if places.is_empty() {
                return self.break_off(id, format!("slot {next} is not in the log's index"));
            }
            // Include the apply state before the first record, for lagging replicas.
            let begin = group.anchor_at(group.gone).filter(|_| next == group.gone.next());
            places.splice(0..0, begin.map(|begin| begin.place));
            self.set_stage(id, Stage::Reading { next });
            self.read_disk(places, Purpose::Leave { group: at });
            return;
        }
        let all = group.indexes.len();
        let of = group.indexes.range(runs..(runs + READABLE_RUNS_MAX).min(all));
        let of: Vec<_> = of.map(|(slot, index)| (*slot, group.indexes.slots(*slot), *index)).collect();
        let (runs, records) = (runs + of.len(), vec![readable_record(group.names.uid, group.gone, &of)]);
        let last = runs == all;
        self.set_stage(id, if last { Stage::Sent } else { Stage::Waiting { next, runs } });
        self.send_to_new_shard(id, Passing::Records { records, last });
    }

    /// Asks the target to abort the migration, unless the commit has begun.
    fn break_off(&mut self, id: GroupId, reason: String) {
        tracing::error!(group = id, reason, "a group is not moved to another shard");
        self.send_to_new_shard(id, Passing::GiveUp { reason });
    }

    /// Sends the records that were read from the WAL to the target.
    pub(in crate::shard) fn on_leaving_read(&mut self, at: GroupIdx, result: Vec<Result<Vec<u8>, DiskError>>) {
        let Some((id, Departing { stage: Stage::Reading { next }, .. })) = self.leaving(at) else { return };
        let uid = self.groups[at].names.uid;
        let (mut next, mut records): (Slot, Vec<(RecordHeader, Vec<u8>)>) = (next, Vec::new());
        for record in result {
            let record = match record {
                Ok(record) => record,
                Err(error) => return self.break_off(id, error.to_string()),
            };
            let begin = record_of(&record).filter(|(header, _)| header.uid == uid && read_back(&record).is_none());
            if let Some((state, known)) = begin.and_then(|(header, body)| base_of(&header, body)) {
                records.push(base_record(uid, &state, known));
                continue;
            }
            let found = read_back(&record).filter(|(header, _)| (header.uid, header.numbers[0]) == (uid, next.0));
            let Some((header, body)) = found else {
                return self.break_off(id, format!("the record of slot {next} is not what the index says"));
            };
            records.push((header, body.to_vec()));
            next = next.next();
        }
        self.set_stage(id, Stage::Waiting { next, runs: 0 });
        self.send_to_new_shard(id, Passing::Records { records, last: false });
    }

    /// Completes a committed migration: passes the in-memory state to the target and removes the group here.
    pub(super) fn leave(&mut self, id: GroupId, number: u64) {
        let Some(Departing { at, to, .. }) = self.take_departing(id, number) else { return };
        mark(Mark::GroupLeft);
        let promises_from_ns = self.bound_until(at);
        let waiters = self.take_waiters(at);
        let group = &mut self.groups[at];
        let (uid, next_index) = (group.names.uid, group.apply.next_index);
        let (kind, home) = (group.kind, group.names.home);
        let memory = HandoffMemory {
            machine: group.machine.take(),
            machine_next: group.machine_next,
            pins: std::mem::take(&mut group.checkpoints.pins),
            trimming_paused: group.checkpoints.trimming_paused,
            ending: group.ending,
            promises_from_ns,
        };
        // Waiting readers get an empty response, retry, and are routed to the new shard.
        for request in waiters {
            let first_index = request.from_index;
            self.answer(request.reply, Ok(CommittedEntries { first_index, next_index, ..CommittedEntries::default() }));
        }
        self.retire(at, TransferError::Busy, MembershipError::Unknown, &ReadError::Moving);
        if let GroupKind::Made(slot) = kind {
            self.made.leave((home, slot));
        }

        self.made.maker.names.forget(uid);
        self.moves.again_ns.remove(&id);
        let pass = self.pass(id, number, Passing::HandoffMemory(Box::new(memory)));
        self.send_pass(to, pass);
    }
}
