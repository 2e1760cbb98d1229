//! Steps that drive a replica or span many parts: a group leaves this shard or arrives here.

use std::collections::HashSet;

use synod_core::planted::{AnyBug, Bug, is, is_any};
use synod_core::{Replica, Slot};

use super::arrive::{ArrivalStage, Arriving};
use super::depart::{Departing, DepartureStage, is_settled};
use super::{
    AGAIN_NS, Handoff, HandoffMemory, LOOK_NS, MOVES_MAX, NAMED_MAX, Pass, Passing, STUCK_NS, pass, post_pass,
};
use crate::api::membership::MembershipError;
use crate::api::outcome::{GroupId, Rejection, TransferError};
use crate::api::reads::{CommittedEntries, ReadError};
use crate::api::shard_map::Away;
use crate::checkpoint::StoreOp;
use crate::checkpoint::format::FormatError;
use crate::checkpoint::hand_over::Exported;
use crate::codec::persist::{Summary, arrival_header};
use crate::codec::wire;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catch_up::checkpoints::GroupCheckpoints;
use crate::shard::context::events::Event;
use crate::shard::group::{Group, GroupKind, GroupNames};
use crate::shard::peers::peer::Peer;
use crate::shard::storage::recovery::{RecoveredGroup, Recoverer};
use crate::state::directory::{On, Order, PlacedGroup};
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Starts the migrations that this shard's catalogs call for, and notifies the shards that host dropped groups.
    /// Called on ticks.
    pub(crate) fn follow_placements(&mut self) {
        if self.cx.now_ns < self.catalog.moves.look_due_ns || !self.cx.started || self.cx.stopping {
            return;
        }
        self.catalog.moves.look_due_ns = self.cx.now_ns + LOOK_NS;
        self.catalog.made.follow_again();
        self.catalog.forget_moves(&mut self.storage, &mut self.catch_up);
        self.call_guests_home();
        let mut orders = Vec::new();
        for group in self.groups.iter().filter(|group| group.kind == GroupKind::Directory) {
            for PlacedGroup { id, made, on } in group.apply.directory.placed() {
                // A placed group shares a WAL with its catalog.
                let is_everywhere = group.apply.directory.assignment(id).is_none();
                let to =
                    on.among(self.cx.shards).filter(|_| is_everywhere).unwrap_or_else(|| self.cx.shard_map.shard(id));
                let now = self.cx.placement.shard(id);
                let is_known = (made == Slot::ZERO) == (id <= self.cx.shard_map.groups);
                if now != to && is_known {
                    orders.push((now, pass(id, 0, Passing::Order { made, to }, &self.cx)));
                }
            }
        }
        let away = self.cx.placement.made_away();
        let names: HashSet<(u64, Slot)> =
            away.iter().map(|(id, of)| (self.cx.shard_map.directory(*id), of.made)).collect();
        self.catalog.moves.unnamed.retain(|made, _| names.contains(made));
        for (id, Away { made, shard }) in away {
            if let Some(fate) = self.catalog.fate(id, made, &self.cx, &self.groups, &mut self.storage) {
                orders.push((shard, pass(id, 0, Passing::Fate { made, fate }, &self.cx)));
            }
        }
        for (to, order) in orders {
            self.send_pass(to, order);
        }
    }

    /// Nodes with different shard counts can reach a group only on its home shard. A catalog leader that sees such a
    /// node recalls all migrated groups, through the catalog's log so that nodes that do not see it comply too.
    fn call_guests_home(&mut self) {
        if self.peers.other_sizes().next().is_none() || is_any(AnyBug::GuestsStayApart) {
            return;
        }
        let shard_map = self.cx.shard_map;
        let order = |PlacedGroup { id, made, on: now }| {
            let on = On { shard: (shard_map.home(id) % u64::from(now.shards)) as u16, ..now };
            (on != now).then_some(if made == Slot::ZERO {
                Order::Place { id, on }
            } else {
                Order::PlaceMade { made, on }
            })
        };
        for number in shard_map.directories(self.cx.shard) {
            let at = self.groups.catalog(number).expect("it is one of this shard's");
            let directory = &self.groups[at];
            if directory.replica.epoch().is_some() && !directory.under_way().proposals {
                let orders: Vec<Order> = directory.apply.directory.placed().filter_map(order).collect();
                // Rejected commands are retried at the next check.
                let _ = orders.into_iter().try_for_each(|order| self.propose_order(at, order, drop));
            }
        }
    }

    /// Notifies the catalog's shard that a dynamic group's final slot is chosen.
    pub(crate) fn send_end(&mut self, group: GroupId, made: Slot) {
        let (to, pass) = (self.cx.placement.directory_shard(group), pass(group, 0, Passing::Ended { made }, &self.cx));
        self.send_pass(to, pass);
    }

    fn send_pass(&mut self, to: usize, pass: Pass) {
        if to == self.cx.shard {
            self.on_pass(pass);
        } else {
            post_pass(to, pass, &mut self.cx);
        }
    }

    /// Handles a migration message from a shard of this node.
    pub(crate) fn on_pass(&mut self, pass: Pass) {
        let Pass { group, number, from, what } = pass;
        match what {
            Passing::Order { made, to } => self.depart((group, made), to),
            Passing::Begin(handoff) => self.begin_arrival(group, number, from, *handoff),
            Passing::More => self.catalog.send_more(group, number, &mut self.cx, &self.groups, &mut self.storage),
            Passing::Records { records, last } => {
                self.catalog.take_records(group, number, records, last, &self.groups, &mut self.storage)
            }
            Passing::Switched => self.leave(group, number),
            Passing::HandoffMemory(memory) => self.settle(group, number, *memory),
            Passing::GiveUp { reason } => {
                self.catalog.turn_away(group, number, &reason, &mut self.cx, &mut self.storage, &mut self.catch_up)
            }
            Passing::GivenUp { reason } => self.stay(group, number, &reason),
            Passing::Fate { made, fate } => self.heed(group, made, fate),
            Passing::Ended { made } => self.forget_group(group, made),
            Passing::Submitter(submitter) => self.writes.forwarding().adopt(group, *submitter),
        }
    }

    /// Advances the migrations in progress. Called on ticks.
    pub(crate) fn step_moves(&mut self) {
        self.step_departures();
        self.catalog.step_arrivals(&mut self.cx, &mut self.storage, &mut self.catch_up);
    }

    /// Records a peer's replica id in a group.
    pub(crate) fn on_named(&mut self, peer: usize, uid: u128, replica: u128) -> Result<(), wire::Malformed> {
        let names = &mut self.peers[peer].names;
        if names.of_named(uid) == Some(replica) {
            return Ok(());
        }
        if names.named_len() >= NAMED_MAX {
            return Err(wire::Malformed("more names than there can be"));
        }
        self.rename(peer, uid, |peer| peer.names.name(uid, replica));
        Ok(())
    }

    /// Changes a peer's replica id in a group, and reconnects the local replica to it.
    pub(crate) fn rename(&mut self, peer: usize, uid: u128, change: impl FnOnce(&mut Peer)) {
        let at = self.groups.find_uid(uid);
        let before = at.map(|at| self.peers.address(&self.groups[at], peer));
        change(&mut self.peers[peer]);
        if let (Some(at), Some(before)) = (at, before) {
            self.groups[at].replica.disconnected(before);
            self.connect(at, peer);
        }
    }

    /// Starts to receive a frozen group, or aborts the migration if this shard cannot host it.
    fn begin_arrival(&mut self, id: GroupId, number: u64, from: usize, handoff: Handoff) {
        let is_here = self.groups.find(id).is_some() || self.catalog.moves.arriving.contains_key(&id);
        let has_room = self.storage.writer().starved().is_none()
            && !self.storage.writer().bytes_over_limit()
            && !self.storage.memory_full();
        if is_here || !has_room || self.cx.stopping || self.storage.is_suspect() || !self.cx.started {
            let reason = "its new shard cannot take it now".into();
            let pass = pass(id, number, Passing::GivenUp { reason }, &self.cx);
            return post_pass(from, pass, &mut self.cx);
        }
        let Handoff { uid, home, made, replica, founders, votes, checkpoint } = handoff;
        let (names, votes) = (GroupNames { id, uid, home }, Summary { arrival: number, ..votes });
        let at = self.groups.push(self.catalog.made.maker.tombstone(names.clone()));
        self.storage.forget_records(at, uid);
        let importing = checkpoint.is_some();
        if let Some(from) = checkpoint {
            self.catch_up.store_ops().push(StoreOp::Import { group: at, uid, from });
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
            begins: self.storage.writer().newest_generation(),
            stage: ArrivalStage::Taking { last: false },
            checkpoint: None,
            importing,
        };
        self.catalog.moves.arriving.insert(id, arriving);
        self.catalog.push_arriving(id, &arrival_header(uid, number), &[], &self.groups, &mut self.storage);
        self.catalog.push_arriving(id, &summary, &body, &self.groups, &mut self.storage);
    }

    /// Resumes a migrated group on this shard.
    fn settle(&mut self, id: GroupId, number: u64, memory: HandoffMemory) {
        if self.catalog.moves.arriving.get(&id).is_none_or(|arriving| arriving.number != number) {
            return;
        }
        let Arriving { at, names, made, replica, founders, checkpoint, stage, begins, .. } =
            self.catalog.moves.arriving.remove(&id).expect("it is there");
        let ArrivalStage::Switching { found, .. } = stage else { unreachable!("memory follows the switch") };
        mark(Mark::GroupArrived);
        let (state, RecoveredGroup { apply, indexes, gone, .. }) = *found;
        let HandoffMemory { machine, machine_next, pins, ending, promises_from_ns } = memory;
        if let Some(founders) = &founders {
            self.catalog.made.found(self.cx.shard_map.directory(id) as usize, founders);
        }
        let (uid, maker) = (names.uid, &mut self.catalog.made.maker);
        let genesis = match &made {
            Some((_, birth)) => birth.genesis().or(founders.map(|founders| birth.sized(founders))),
            None => founders.and_then(|founders| founders.with_phase_2(self.cx.config.phase_2)),
        };
        maker.names.name(uid, replica.0);
        let checkpoints = GroupCheckpoints::new(uid, machine.as_deref(), checkpoint);

        let (name, replica) = (replica.0, maker.replica(replica, genesis, state));

        let mut group = Group::new(names, replica, apply, (indexes, gone), machine, checkpoints, machine_next - 1);
        let kind = made.as_ref().map_or(GroupKind::Configured, |(slot, _)| GroupKind::Made(*slot));
        let promises_from_ns = if is(Bug::MovedVotersAreFree) { 0 } else { promises_from_ns };
        (group.kind, group.arrival, group.ending) = (kind, number, ending);
        group.continue_migrated(&mut self.groups[at], begins, pins);
        group.prefer(&self.cx.config);
        group.lease.withhold_promises_until(promises_from_ns);
        self.groups.replace_tombstone(at, group);
        let is_home = self.cx.shard_map.shard(id) == self.cx.shard;

        if let Some((_, birth)) = made {
            self.catalog.made.arrive(at, &self.groups[at], Some(birth).filter(|_| !is_home));
        }
        tracing::info!(group = id, number, shard = self.cx.shard, "a group has come from another shard");
        for peer in 0..self.peers.len() {
            self.peers.send_name(peer, uid, name, &self.cx);
        }
        self.connect_group(at);
        self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
        self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        self.cx.tell_event(Event::GroupMoved { group: id, shard: self.cx.shard });
    }

    /// Freezes a group and starts its migration to shard `to`, if that is possible now.
    fn depart(&mut self, (id, made): (GroupId, Slot), to: usize) {
        let Some(at) = self.groups.find(id) else { return };
        let group = &self.groups[at];
        let may = group.kind == GroupKind::of(made)
            && group.placed.is_none()
            && group.stay == 0
            && to < self.cx.shards
            && to != self.cx.shard
            && !group.still
            && self.catalog.moves.departing.len() < MOVES_MAX
            && self.catalog.moves.again_ns.get(&id).is_none_or(|again| *again <= self.cx.now_ns);
        if !may
            || self.cx.stopping
            || self.storage.is_suspect()
            || !self.storage.may_vote(&self.cx, &self.peers)
            || self.storage.writer().starved().is_some()
        {
            return;
        }
        let number = self.groups[at].arrival + 1;
        tracing::info!(group = id, number, from = self.cx.shard, to, "a group leaves for another shard");
        self.stand_still(at);
        let departing = Departing { at, to, number, stage: DepartureStage::Settling, moved_ns: self.cx.now_ns };
        self.catalog.moves.departing.insert(id, departing);
    }

    /// Steps down and stops all of the group's messages.
    fn stand_still(&mut self, at: GroupIdx) {
        self.act(at, &[], Replica::quorum_lost);
        // A frozen replica would miss its leader's failure, and follow it forever if the migration were aborted.
        self.act(at, &[], Replica::leader_lost);
        self.writes.reject_open(at, Rejection::NotLeader { leader: None }, &mut self.groups);
        self.leadership.cancel_change(at, MembershipError::Unknown, &mut self.cx, &mut self.groups, &mut self.clients);
        self.leadership.forget_transfer(
            at,
            TransferError::Busy,
            &mut self.cx,
            &mut self.groups,
            &mut self.clients,
            &mut self.peers,
        );
        self.forget_points(at, &ReadError::Moving);
        self.leadership.forget_election(at, &mut self.groups);
        let group = &mut self.groups[at];
        group.election.forget_leader();
        // The checkpoint's sender may already have migrated.
        group.checkpoints.cancel_fetch();
        self.groups.set_frozen(at, true);
    }

    /// Unfreezes a group after an aborted migration.
    pub(crate) fn stay(&mut self, id: GroupId, number: u64, reason: &str) {
        let Some(Departing { at, .. }) = self.catalog.take_departing(id, number) else { return };
        mark(Mark::GroupStayed);
        tracing::warn!(group = id, number, reason, "a group stays on its shard for now");
        self.catalog.moves.again_ns.insert(id, self.cx.now_ns + AGAIN_NS);
        self.groups.set_frozen(at, false);
        // The replica has missed messages while frozen.
        for peer in 0..self.peers.len() {
            let member = self.peers.address(&self.groups[at], peer);
            self.groups[at].replica.disconnected(member);
        }
        self.connect_group(at);
        self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
        self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        self.catalog.made.note_left(self.cx.shard_map.directory(id));
    }

    fn step_departures(&mut self) {
        let departing: Vec<(GroupId, Departing)> =
            self.catalog.moves.departing.iter().map(|(id, of)| (*id, *of)).collect();
        for (id, Departing { at, number, stage, moved_ns, .. }) in departing {
            if stage == DepartureStage::Settling && is_settled(at, &self.groups, &self.applier) {
                let group = &self.groups[at];
                match group.checkpoints.newest().filter(|_| group.checkpoints.taken) {
                    Some(kept) => {
                        let (uid, slot) = (group.names.uid, kept.slot());
                        self.catch_up.store_ops().push(StoreOp::Export { group: at, uid, slot: slot.0 });
                        self.catalog.set_stage(id, DepartureStage::Exporting { slot }, &self.cx);
                    }
                    None => self.begin_departure(id, None),
                }
            } else if self.cx.now_ns >= moved_ns + STUCK_NS {
                let reason = "it comes no further";
                match stage {
                    DepartureStage::Settling | DepartureStage::Exporting { .. } => self.stay(id, number, reason),
                    DepartureStage::Reading { .. } | DepartureStage::Waiting { .. } | DepartureStage::Sent => {
                        self.catalog.set_stage(id, stage, &self.cx);
                        self.catalog.break_off(id, reason.into(), &mut self.cx);
                    }
                }
            }
        }
    }

    pub(crate) fn on_exported(&mut self, at: GroupIdx, result: Result<Exported, FormatError>) {
        let Some((id, Departing { number, stage: DepartureStage::Exporting { slot }, .. })) = self.catalog.leaving(at)
        else {
            return;
        };
        match result {
            Ok(exported) => self.begin_departure(id, Some(exported)),
            Err(error) => {
                self.stay(id, number, "its checkpoint cannot be used");
                self.catch_up.replace_checkpoint(at, slot, &error, &self.cx, &mut self.groups);
            }
        }
    }

    fn begin_departure(&mut self, id: GroupId, checkpoint: Option<Exported>) {
        let at = self.catalog.moves.departing[&id].at;
        let group = &self.groups[at];
        let GroupNames { uid, home, .. } = group.names;
        let made = match group.kind {
            GroupKind::Made(slot) => match self.catalog.birth_of(home, slot, &self.groups) {
                Some(birth) => Some((slot, birth.clone())),
                None => {
                    let number = self.catalog.moves.departing[&id].number;
                    return self.stay(id, number, "it is no more");
                }
            },
            _ => None,
        };
        let founders = self.catalog.made.founders_of(self.cx.shard_map.directory(id)).cloned();
        let replica = self.catalog.made.maker.name(uid, home);
        let next = group.retention.gone().next();
        let handoff = Handoff { uid, home, made, replica, founders, votes: group.votes(), checkpoint };
        self.catalog.set_stage(id, DepartureStage::Waiting { next, runs: 0 }, &self.cx);
        self.catalog.send_to_new_shard(id, Passing::Begin(Box::new(handoff)), &mut self.cx);
    }

    /// Completes a committed migration: passes the in-memory state to the target and removes the group here.
    pub(crate) fn leave(&mut self, id: GroupId, number: u64) {
        let Some(Departing { at, to, .. }) = self.catalog.take_departing(id, number) else { return };
        mark(Mark::GroupLeft);
        let promises_from_ns = self.leadership.bound_until(&self.groups[at], &self.cx, &self.peers);
        let waiters = self.reads.take_waiters(&mut self.groups[at]);
        let group = &mut self.groups[at];
        let (uid, next_index) = (group.names.uid, group.apply.next_index);
        let (kind, home) = (group.kind, group.names.home);
        let memory = HandoffMemory {
            machine: group.delivery.take_machine(),
            machine_next: group.delivery.machine_next(),
            pins: group.retention.take_pins(),
            ending: group.ending,
            promises_from_ns,
        };
        // Waiting readers get an empty response, retry, and are routed to the new shard.
        for request in waiters {
            let first_index = request.from_index;
            self.clients.answer(
                request.reply,
                Ok(CommittedEntries { first_index, next_index, ..CommittedEntries::default() }),
                &mut self.cx,
            );
        }
        self.retire(at, TransferError::Busy, MembershipError::Unknown, &ReadError::Moving);
        if let GroupKind::Made(slot) = kind {
            self.catalog.made.leave((home, slot));
        }

        self.catalog.made.maker.names.forget(uid);
        self.catalog.moves.again_ns.remove(&id);
        let pass = pass(id, number, Passing::HandoffMemory(Box::new(memory)), &self.cx);
        post_pass(to, pass, &mut self.cx);
    }
}
