//! The target shard's side of a migration.

use synod_core::planted::{Bug, is};
use synod_core::{Ballot, Configuration, Recovered, ReplicaId, Slot};
use synod_wal::ops::RecordPlace;
use synod_wal::record::RecordHeader;

use super::{AGAIN_NS, Handoff, HandoffMemory, Passing};
use crate::api::outcome::GroupId;
use crate::api::shard_map::Away;
use crate::checkpoint::{Kept, StoreOp};
use crate::codec::persist::{Summary, arrival_header, base_of};
use crate::codec::wire::kind;
use crate::data_dir::meta::{MovedGroup, Noted};
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::checkpoints::GroupCheckpoints;
use crate::shard::elections::early_tries;
use crate::shard::events::Event;
use crate::shard::frames::{Held, Tracked};
use crate::shard::group::{Group, GroupKind, GroupNames};
use crate::shard::recovery::{RecoveredGroup, Recoverer};
use crate::state::apply::ApplyState;
use crate::state::directory::Birth;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::Payload;
use crate::state::sessions::command::is_of_users;

/// A dummy location, never read: an incoming group's records are indexed through the WAL frames that hold them.
const NO_PLACE: RecordPlace = RecordPlace { generation: 0, offset: 0, bytes: 0 };

/// An incoming migration.
pub(super) struct Arriving {
    at: GroupIdx,
    from: usize,
    number: u64,
    names: GroupNames,
    /// For a dynamic group: its creation slot and parameters.
    made: Option<(Slot, Birth)>,
    replica: ReplicaId,
    founders: Option<Configuration>,
    /// The group's summary on the source shard.
    votes: Summary,
    /// The state that recovery would build from the records received so far.
    taken: Recoverer,
    /// The last WAL frame with one of these records.
    frame: u64,
    /// The newest segment when the migration began. Older segments hold none of its records.
    begins: u64,
    stage: Stage,
    checkpoint: Option<Kept>,
    /// The checkpoint is being copied.
    importing: bool,
}

enum Stage {
    /// The received records are being persisted.
    Taking { last: bool },
    /// Waiting for more records.
    Asked,
    /// The copy is durable, and the node's `meta` file is being updated.
    Switching {
        found: Box<(Recovered<Payload>, RecoveredGroup)>,
        /// When to retry a failed update.
        again_ns: Option<u64>,
    },
}

impl Arriving {
    /// Whether recovery would reproduce the group's state on the source shard.
    fn is_whole(&self) -> bool {
        let Some(found) = self.taken.group(self.names.uid) else { return false };
        let votes = found.summary();
        let settled = Summary { apply: votes.apply.settled(), ..votes };
        self.taken.malformed.is_none() && found.hole().is_none() && settled == self.votes
    }
}

impl Shard {
    /// Starts to receive a frozen group, or aborts the migration if this shard cannot host it.
    pub(super) fn begin_arrival(&mut self, id: GroupId, number: u64, from: usize, handoff: Handoff) {
        let is_here = self.groups.find(id).is_some() || self.moves.arriving.contains_key(&id);
        let has_room = self.writer.starved().is_none() && !self.writer.bytes_over_limit() && !self.memory_full();
        if is_here || !has_room || self.stopping || self.own_log.suspect || !self.started {
            let reason = "its new shard cannot take it now".into();
            let pass = self.pass(id, number, Passing::GivenUp { reason });
            return self.send_pass(from, pass);
        }
        let Handoff { uid, home, made, replica, founders, votes, checkpoint } = handoff;
        let (names, votes) = (GroupNames { id, uid, home }, Summary { arrival: number, ..votes });
        let at = self.groups.push(self.made.maker.tombstone(names.clone()));
        self.index.remove(uid);
        let importing = checkpoint.is_some();
        if let Some(from) = checkpoint {
            self.checkpoints.ops.push(StoreOp::Import { group: at, uid, from });
        }
        let (summary, body) = votes.encode(uid);
        let arriving = Arriving {
            at,
            from,
            number,
            names,
            made,
            replica,
            founders,
            votes,
            taken: Recoverer::default(),
            frame: 0,
            begins: self.writer.newest_generation(),
            stage: Stage::Taking { last: false },
            checkpoint: None,
            importing,
        };
        self.moves.arriving.insert(id, arriving);
        self.push_arriving(id, &arrival_header(uid, number), &[]);
        self.push_arriving(id, &summary, &body);
    }

    /// Appends a record of an incoming group to the WAL.
    fn push_arriving(&mut self, id: GroupId, header: &RecordHeader, body: &[u8]) {
        let arriving = self.moves.arriving.get_mut(&id).expect("the caller has seen it");
        let written = self.groups[arriving.at].written;
        let begin = base_of(header, body).filter(|_| header.kind == kind::BASE);
        let (filling, span) = self.frames.push(header, &[body]);
        if let Some((ApplyState { slot, next_index, .. }, _)) = begin {
            filling.tracked.push((arriving.at, Tracked::State { slot, next_index, written }, span));
        }
        if matches!(header.kind, kind::ACCEPT | kind::LEARNED) {
            let [slot, ballot, ..] = header.numbers;
            let (slot, ballot) = (Slot(slot), Ballot::unpack(ballot));
            let counts = is_of_users(header.flags, header.numbers[5]);
            filling.held.push(Held { group: arriving.at, slot, ballot, span, counts });
        }
        arriving.frame = filling.id;
        arriving.taken.note(NO_PLACE, header, body);
    }

    pub(super) fn take_records(&mut self, id: GroupId, number: u64, records: Vec<(RecordHeader, Vec<u8>)>, last: bool) {
        let Some(arriving) = self.moves.arriving.get_mut(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        arriving.stage = Stage::Taking { last };
        for (header, body) in records {
            self.push_arriving(id, &header, &body);
        }
    }

    pub(super) fn step_arrivals(&mut self) {
        let ids: Vec<GroupId> = self.moves.arriving.keys().copied().collect();
        for id in ids {
            let arriving = self.moves.arriving.get_mut(&id).expect("it is one of them");
            if let Stage::Switching { again_ns, .. } = &mut arriving.stage
                && again_ns.take_if(|again_ns| *again_ns <= self.now_ns).is_some()
            {
                self.note_arrival(id);
                continue;
            }
            let Stage::Taking { last } = arriving.stage else { continue };
            if self.frames.waits(arriving.frame).is_some() && !is(Bug::GroupsMoveEarly) {
                continue;
            }
            let (from, number) = (arriving.from, arriving.number);
            if !last {
                arriving.stage = Stage::Asked;
                let pass = self.pass(id, number, Passing::More);
                self.send_pass(from, pass);
            } else if !arriving.importing {
                self.switch_group(id);
            }
        }
    }

    /// Verifies the durable copy and starts the commit.
    fn switch_group(&mut self, id: GroupId) {
        let arriving = self.moves.arriving.get_mut(&id).expect("the caller has seen it");
        let (uid, number) = (arriving.names.uid, arriving.number);
        let whole = arriving.is_whole().then(|| arriving.taken.finish(id, uid).ok()).flatten();
        let Some(found) = whole else {
            return self.turn_away(id, number, "what was copied is not the same group: this is a bug");
        };
        arriving.stage = Stage::Switching { found: Box::new(found), again_ns: None };
        self.note_arrival(id);
    }

    /// Updates the node's `meta` file to name this shard for the group.
    fn note_arrival(&mut self, id: GroupId) {
        let arriving = &self.moves.arriving[&id];
        let made = arriving.made.as_ref().map(|(slot, birth)| (slot.0, birth.clone()));
        let (number, shard, replica) = (arriving.number, self.shard.0 as u32, arriving.replica.0);
        let moved = MovedGroup { group: id, made, number, anew: false, shard, replica };
        let note = std::sync::Arc::clone(self.moves.note.as_ref().expect("the driver has set it"));
        let note = Box::new(move || note(Noted::Moved(moved)));
        self.checkpoints.ops.push(StoreOp::Note { group: arriving.at, note });
    }

    fn arriving_at(&mut self, at: GroupIdx) -> Option<(GroupId, &mut Arriving)> {
        self.moves.arriving.iter_mut().find(|(_, arriving)| arriving.at == at).map(|(id, arriving)| (*id, arriving))
    }

    pub(in crate::shard) fn on_imported(&mut self, at: GroupIdx, result: Result<Kept, String>) {
        let uid = self.groups[at].names.uid;
        match (self.arriving_at(at), result) {
            (Some((_, arriving)), Ok(kept)) => (arriving.checkpoint, arriving.importing) = (Some(kept), false),
            (Some((id, arriving)), Err(reason)) => {
                let number = arriving.number;
                self.turn_away(id, number, &format!("its checkpoint cannot be copied: {reason}"));
            }
            // The migration was aborted in the meantime.
            (None, Ok(kept)) => self.checkpoints.ops.push(StoreOp::Remove { uid, slot: kept.slot().0 }),
            (None, Err(_)) => {}
        }
    }

    /// Completes an update of the `meta` file. After an error, the file may hold either version.
    pub(in crate::shard) fn on_noted(&mut self, at: GroupIdx, result: Result<(), String>) {
        let now_ns = self.now_ns;
        let Some((id, arriving)) = self.arriving_at(at) else { return self.on_forgotten(at, result) };
        let (from, number) = (arriving.from, arriving.number);
        let made = arriving.made.as_ref().map_or(Slot::ZERO, |(slot, _)| *slot);
        if let Err(reason) = result {
            // Recovery might use either shard, so the only safe step is to retry. The group stays frozen until then.
            mark(Mark::MoveNotedAgain);
            tracing::error!(group = id, reason, "it cannot be noted on which shard a group is: this is tried again");
            if let Stage::Switching { again_ns, .. } = &mut arriving.stage {
                *again_ns = Some(now_ns + AGAIN_NS);
            }
            return;
        }
        self.placement.put(id, Away { made, shard: self.shard.0 });
        let pass = self.pass(id, number, Passing::Switched);
        self.send_pass(from, pass);
    }

    /// Aborts an incoming migration, unless the commit has begun.
    pub(super) fn turn_away(&mut self, id: GroupId, number: u64, reason: &str) {
        let Some(arriving) = self.moves.arriving.get(&id).filter(|arriving| arriving.number == number) else {
            return;
        };
        if matches!(arriving.stage, Stage::Switching { .. }) {
            return;
        }
        let Arriving { at, from, names, checkpoint, .. } = self.moves.arriving.remove(&id).expect("it is there");
        self.frames.forget_group(at);
        self.index.remove(names.uid);
        if let Some(kept) = checkpoint {
            self.checkpoints.ops.push(StoreOp::Remove { uid: names.uid, slot: kept.slot().0 });
        }
        let pass = self.pass(id, number, Passing::GivenUp { reason: reason.into() });
        self.send_pass(from, pass);
    }

    /// Resumes a migrated group on this shard.
    pub(super) fn settle(&mut self, id: GroupId, number: u64, memory: HandoffMemory) {
        if self.moves.arriving.get(&id).is_none_or(|arriving| arriving.number != number) {
            return;
        }
        let Arriving { at, names, made, replica, founders, checkpoint, stage, begins, .. } =
            self.moves.arriving.remove(&id).expect("it is there");
        let Stage::Switching { found, .. } = stage else { unreachable!("memory follows the switch") };
        mark(Mark::GroupArrived);
        let (state, RecoveredGroup { apply, indexes, gone, .. }) = *found;
        let HandoffMemory { machine, machine_next, pins, trimming_paused, ending, promises_from_ns } = memory;
        if let Some(founders) = &founders {
            self.made.found(self.shard_map.directory(id) as usize, founders);
        }
        let (uid, maker) = (names.uid, &mut self.made.maker);
        let genesis = match &made {
            Some((_, birth)) => birth.genesis().or(founders.map(|founders| birth.sized(founders))),
            None => founders.and_then(|founders| founders.with_phase_2(maker.config.phase_2)),
        };
        maker.names.name(uid, replica.0);
        let mut checkpoints = GroupCheckpoints::new(uid, machine.as_deref(), checkpoint);
        (checkpoints.pins, checkpoints.trimming_paused) = (pins, trimming_paused);
        let (name, replica) = (replica.0, maker.replica(replica, genesis, state));
        let (preferred, early_tries) = (maker.config.preferred(id), early_tries(maker.config.prefers(id)));
        let group = Group::new(names, replica, apply, (indexes, gone), machine, checkpoints, machine_next - 1);
        let kind = made.as_ref().map_or(GroupKind::Configured, |(slot, _)| GroupKind::Made(*slot));
        let promises_from_ns = if is(Bug::MovedVotersAreFree) { 0 } else { promises_from_ns };
        let tombstone = &mut self.groups[at];
        let (bases, written, counted) = (std::mem::take(&mut tombstone.anchors), tombstone.written, tombstone.counted);
        let group = Group { bases, written, counted, begins, ..group };
        let group = Group { kind, preferred, early_tries, arrival: number, ending, promises_from_ns, ..group };
        self.groups.replace_tombstone(at, group);
        let is_home = self.shard_map.shard(id) == self.shard.0;

        if let Some((_, birth)) = made {
            self.made.arrive(at, &self.groups[at], Some(birth).filter(|_| !is_home));
        }
        tracing::info!(group = id, number, shard = self.shard.0, "a group has come from another shard");
        for peer in 0..self.peers.len() {
            self.send_name(peer, uid, name);
        }
        self.connect_group(at);
        self.arm_timer(at, true);
        self.feed_machine(at);
        self.tell_event(Event::GroupMoved { group: id, shard: self.shard.0 });
    }
}
