//! Migration: moving a group between the shards of a running node.
//!
//! The catalog ([`crate::state::directory`]) assigns a group to the same shard on all nodes. Each node migrates its
//! replica independently, by messages between the two shards:
//!
//! 1. The source shard (`depart`) freezes the group: it steps down, stops sending and receiving, and waits until its
//!    records are durable.
//! 2. The target shard (`arrive`) copies the group's summary, WAL records and newest checkpoint.
//! 3. Once the copy is durable and recovers to the same state, the node's `meta` file is updated to name the target.
//!    **This is the commit point.** Recovery uses the shard named in `meta` and ignores the other copy.
//! 4. The source passes the state machine to the target, and the group resumes as the same replica.
//!
//! A migrated dynamic group is still dropped through its catalog. The catalog's shard keeps notifying the hosting
//! shard, which reports when the group's final slot is chosen. The group's `meta` entry is deleted last.
//!
//! A connection serves only the groups that both of its shards host, so replicas that have migrated are briefly cut off
//! from those that have not. A migrated group's replica id does not follow from the handshake, so it is announced on
//! each connection (`NAMED`).
//!
//! Invariants:
//! - A group votes on at most one shard of a node, and on none between the freeze and the commit point.
//! - Before the commit point, the target's WAL holds all of the group's records and the migration number (counted per
//!   group and node). A WAL that lacks the migration named in `meta` is damaged.
//! - A lease promise made on the source shard binds the voter for just as long on the target.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use synod_core::planted::{AnyBug, Bug, is, is_any};
use synod_core::{Configuration, ReplicaId, Slot};
use synod_wal::record::RecordHeader;

use super::forwarding::submitter::Submitter;
use super::group::GroupKind;
use super::links::Peer;
use super::pins::Pin;
use super::{Notice, Shard};
use crate::api::machine::StateMachine;
use crate::api::outcome::{GroupId, Rejection};
use crate::api::reads::ReadError;
use crate::api::shard_map::Away;
use crate::checkpoint::StoreOp;
use crate::checkpoint::hand_over::Exported;
use crate::codec::persist::Summary;
use crate::codec::wire;
use crate::data_dir::meta::Noted;
use crate::marks::{Mark, mark};
use crate::state::apply::ApplyState;
use crate::state::directory::{Birth, On, Order, PlacedGroup};
use crate::state::group_idx::GroupIdx;

mod arrive;
mod depart;

use arrive::Arriving;
use depart::Departing;

/// The limit on concurrent migrations out of a shard.
const MOVES_MAX: usize = 4;
/// The limit on record bytes per message between shards.
const RECORDS_BYTES_MAX: u64 = 128 << 10;
/// How often to check that each group is on its assigned shard.
const LOOK_NS: u64 = 500_000_000;
/// The backoff after a failed migration.
const AGAIN_NS: u64 = 5_000_000_000;
/// A migration that makes no progress for this long is aborted.
const STUCK_NS: u64 = 10_000_000_000;
/// The limit on replica ids that a peer may announce for migrated groups.
const NAMED_MAX: usize = 1 << 16;

/// Persists in `meta` which shard hosts a group, or that the group no longer exists.
pub(crate) type Note = Arc<dyn Fn(Noted) -> Result<(), String> + Send + Sync>;

/// A migration message between two shards of a node.
pub(crate) struct Pass {
    pub(crate) group: GroupId,
    /// The group's migration number on this node; 0 if the message is not part of a migration.
    pub(crate) number: u64,
    /// The sending shard.
    pub(crate) from: usize,
    pub(crate) what: Passing,
}

impl std::fmt::Debug for Pass {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = match &self.what {
            Passing::Order { .. } => "order",
            Passing::Begin(_) => "begin",
            Passing::More => "more",
            Passing::Records { .. } => "records",
            Passing::Switched => "switched",
            Passing::HandoffMemory(_) => "memory",
            Passing::GiveUp { .. } => "give up",
            Passing::GivenUp { .. } => "given up",
            Passing::Fate { .. } => "fate",
            Passing::Ended { .. } => "ended",
            Passing::Submitter(_) => "submitter",
        };
        write!(f, "move {} of group {}: {what}", self.number, self.group)
    }
}

/// The body of a migration message.
pub(crate) enum Passing {
    /// Catalog's shard to source: migrate the group to shard `to`. `made` is its creation slot, or 0 if it is static.
    Order { made: Slot, to: usize },
    /// Source to target: the frozen group's state.
    Begin(Box<Handoff>),
    /// Target to source: everything sent so far is durable.
    More,
    /// Source to target: the group's next WAL records, in order.
    Records { records: Vec<(RecordHeader, Vec<u8>)>, last: bool },
    /// Target to source: the migration is committed.
    Switched,
    /// Source to target: the group's in-memory state.
    HandoffMemory(Box<HandoffMemory>),
    /// Source to target: abort, unless the commit has begun.
    GiveUp { reason: String },
    /// Target to source: the migration is aborted.
    GivenUp { reason: String },
    /// Catalog's shard to hosting shard: the status of a migrated dynamic group.
    Fate { made: Slot, fate: Fate },
    /// Hosting shard to catalog's shard: the group's final slot is chosen.
    Ended { made: Slot },
    /// To the group's new shard: entries that were submitted on its old shard.
    Submitter(Box<Submitter>),
}

/// How far the drop of a dynamic group has progressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fate {
    /// The group is being dropped.
    Ends,
    /// The catalog has forgotten the group.
    Gone,
}

/// The durable state of a frozen group.
pub(crate) struct Handoff {
    uid: u128,
    home: u64,
    /// For a dynamic group: its creation slot and parameters.
    made: Option<(Slot, Birth)>,
    replica: ReplicaId,
    /// The initial members of the group's original shard.
    founders: Option<Configuration>,
    votes: Summary,
    checkpoint: Option<Exported>,
}

/// The state of a migrating group that is not in the WAL.
pub(crate) struct HandoffMemory {
    machine: Option<Box<dyn StateMachine>>,
    /// The next index to apply to the state machine.
    machine_next: u64,
    pins: BTreeMap<String, Pin>,
    trimming_paused: bool,
    /// The group is being dropped.
    ending: bool,
    /// The voter must promise no ballot before this time.
    promises_from_ns: u64,
}

/// A shard's migrations and migrated groups.
#[derive(Default)]
pub(crate) struct Moves {
    departing: BTreeMap<GroupId, Departing>,
    arriving: BTreeMap<GroupId, Arriving>,
    look_due_ns: u64,
    /// When each failed migration may be retried.
    again_ns: BTreeMap<GroupId, u64>,
    forgetting: Vec<Forgetting>,
    /// Migrated groups that a local catalog has forgotten, and the WAL frame that records this.
    unnamed: BTreeMap<(u64, Slot), u64>,
    pub(crate) note: Option<Note>,
}

/// A dropped group whose `meta` entry has yet to be deleted.
struct Forgetting {
    /// The group index that identifies the store's completion.
    at: GroupIdx,
    group: GroupId,
    made: Slot,
    /// The entry is kept until this WAL frame is durable.
    after: u64,
    asked: bool,
}

impl Moves {
    /// Whether a group is migrating to or from this shard.
    pub(super) fn is_moving(&self, group: GroupId) -> bool {
        self.departing.contains_key(&group) || self.arriving.contains_key(&group)
    }

    /// Whether `meta` still has entries of groups that no longer exist.
    pub(super) fn is_forgetting(&self) -> bool {
        !self.forgetting.is_empty()
    }

    /// Whether any migration is in progress.
    pub(super) fn is_any(&self) -> bool {
        !self.departing.is_empty() || !self.arriving.is_empty()
    }

    /// Makes the next tick check that each group is on its assigned shard.
    pub(super) fn look_soon(&mut self) {
        self.look_due_ns = 0;
    }
}

impl Shard {
    /// Starts the migrations that this shard's catalogs call for, and notifies the shards that host dropped groups.
    /// Called on ticks.
    pub(super) fn follow_placements(&mut self) {
        if self.now_ns < self.moves.look_due_ns || !self.started || self.stopping {
            return;
        }
        self.moves.look_due_ns = self.now_ns + LOOK_NS;
        self.made.follow_again();
        self.forget_moves();
        self.call_guests_home();
        let mut orders = Vec::new();
        for group in self.groups.iter().filter(|group| group.kind == GroupKind::Directory) {
            for PlacedGroup { id, made, on } in group.apply.directory.placed() {
                // A placed group shares a WAL with its catalog.
                let is_everywhere = group.apply.directory.assignment(id).is_none();
                let to = on.among(self.shard.1).filter(|_| is_everywhere).unwrap_or_else(|| self.shard_map.shard(id));
                let now = self.placement.shard(id);
                let is_known = (made == Slot::ZERO) == (id <= self.shard_map.groups);
                if now != to && is_known {
                    orders.push((now, self.pass(id, 0, Passing::Order { made, to })));
                }
            }
        }
        let away = self.placement.made_away();
        let names: HashSet<(u64, Slot)> =
            away.iter().map(|(id, of)| (self.shard_map.directory(*id), of.made)).collect();
        self.moves.unnamed.retain(|made, _| names.contains(made));
        for (id, Away { made, shard }) in away {
            if let Some(fate) = self.fate(id, made) {
                orders.push((shard, self.pass(id, 0, Passing::Fate { made, fate })));
            }
        }
        for (to, order) in orders {
            self.send_pass(to, order);
        }
    }

    /// Nodes with different shard counts can reach a group only on its home shard. A catalog leader that sees such a
    /// node recalls all migrated groups, through the catalog's log so that nodes that do not see it comply too.
    fn call_guests_home(&mut self) {
        if self.other_sizes().next().is_none() || is_any(AnyBug::GuestsStayApart) {
            return;
        }
        let shard_map = self.shard_map;
        let order = |PlacedGroup { id, made, on: now }| {
            let on = On { shard: (shard_map.home(id) % u64::from(now.shards)) as u16, ..now };
            (on != now).then_some(if made == Slot::ZERO {
                Order::Place { id, on }
            } else {
                Order::PlaceMade { made, on }
            })
        };
        for number in shard_map.directories(self.shard.0) {
            let at = self.groups.catalog(number).expect("it is one of this shard's");
            let directory = &self.groups[at];
            if directory.replica.epoch().is_some() && !directory.under_way().proposals {
                let orders: Vec<Order> = directory.apply.directory.placed().filter_map(order).collect();
                // Rejected commands are retried at the next check.
                let _ = orders.into_iter().try_for_each(|order| self.propose_order(at, order, drop));
            }
        }
    }

    /// Whether a local catalog has dropped a group that has migrated to another shard.
    fn fate(&mut self, id: GroupId, made: Slot) -> Option<Fate> {
        let number = self.shard_map.directory(id);
        let place = self.groups.catalog(number)?;
        let group = &self.groups[place];
        let ApplyState { slot, directory, .. } = &group.apply;
        if let Some(made) = directory.get(made) {
            return made.ending.then_some(Fate::Ends);
        }
        // A catalog that lost its log knows nothing about creations that it has not relearned yet.
        if made > *slot {
            return None;
        }
        // Persist the catalog first. Otherwise recovery would look for the deleted group on its home shard.
        let noted = self.moves.unnamed.get(&(number, made)).copied();
        let frame = noted.unwrap_or_else(|| self.push_summary(place));
        self.moves.unnamed.insert((number, made), frame);
        (self.frames.waits(frame).is_none() || is(Bug::GuestsGoEarly)).then_some(Fate::Gone)
    }

    /// Schedules the deletion of a dropped group's `meta` entry, once WAL frame `after` has made the drop durable.
    pub(super) fn forget_move(&mut self, at: GroupIdx, group: GroupId, made: Slot, after: Option<u64>) {
        self.moves.forgetting.push(Forgetting { at, group, made, after: after.unwrap_or(0), asked: false });
        self.moves.look_soon();
    }

    fn forget_moves(&mut self) {
        for of in self.moves.forgetting.iter_mut().filter(|of| !of.asked) {
            if self.frames.waits(of.after).is_some() {
                continue;
            }
            of.asked = true;
            let (note, group, made) =
                (Arc::clone(self.moves.note.as_ref().expect("the driver has set it")), of.group, of.made);
            let note = Box::new(move || note(Noted::Gone { group, made }));
            self.checkpoints.ops.push(StoreOp::Note { group: of.at, note });
        }
    }

    /// Completes the deletion of a dropped group's `meta` entry.
    fn on_forgotten(&mut self, at: GroupIdx, result: Result<(), String>) {
        let Some(place) = self.moves.forgetting.iter().position(|of| of.at == at && of.asked) else { return };
        if let Err(reason) = result {
            let group = self.moves.forgetting[place].group;
            tracing::error!(group, reason, "it cannot be noted that a group is gone: this is tried again");
            self.moves.forgetting[place].asked = false;
            return;
        }
        let Forgetting { group, made, .. } = self.moves.forgetting.remove(place);
        mark(Mark::MovedGroupForgotten);
        self.placement.forget(group, made);
    }

    /// Notifies the catalog's shard that a dynamic group's final slot is chosen.
    pub(super) fn send_end(&mut self, group: GroupId, made: Slot) {
        let (to, pass) = (self.placement.directory_shard(group), self.pass(group, 0, Passing::Ended { made }));
        self.send_pass(to, pass);
    }

    /// The rejection for a group that is not on this shard. It is retryable if the group may be migrating.
    pub(super) fn not_here(&self, id: GroupId) -> Rejection {
        let is_elsewhere = self.placement.shard(id) != self.shard.0;
        if self.moves.arriving.contains_key(&id)
            || is_elsewhere && (id <= self.shard_map.groups || self.placement.away(id).is_some())
        {
            Rejection::NotLeader { leader: None }
        } else {
            self.elsewhere(id).unwrap_or(Rejection::UnknownGroup)
        }
    }

    /// Like [`Shard::not_here`], for reads.
    pub(super) fn not_readable_here(&self, id: GroupId) -> ReadError {
        match self.not_here(id) {
            Rejection::UnknownGroup => ReadError::UnknownGroup(id),
            _ if self.elsewhere(id).is_some() && !self.moves.is_moving(id) => ReadError::UnknownGroup(id),
            _ => ReadError::Moving,
        }
    }

    fn pass(&self, group: GroupId, number: u64, what: Passing) -> Pass {
        Pass { group, number, from: self.shard.0, what }
    }

    fn send_pass(&mut self, to: usize, pass: Pass) {
        if to == self.shard.0 {
            self.on_pass(pass);
        } else {
            self.notices.push(Notice::Pass(to, pass));
        }
    }

    /// Forwards submitted entries to their group's new shard.
    pub(super) fn pass_submitter(&mut self, group: GroupId, to: usize, submitter: Submitter) {
        self.send_pass(to, self.pass(group, 0, Passing::Submitter(Box::new(submitter))));
    }

    /// Handles a migration message from a shard of this node.
    pub(crate) fn on_pass(&mut self, pass: Pass) {
        let Pass { group, number, from, what } = pass;
        match what {
            Passing::Order { made, to } => self.depart((group, made), to),
            Passing::Begin(handoff) => self.begin_arrival(group, number, from, *handoff),
            Passing::More => self.send_more(group, number),
            Passing::Records { records, last } => self.take_records(group, number, records, last),
            Passing::Switched => self.leave(group, number),
            Passing::HandoffMemory(memory) => self.settle(group, number, *memory),
            Passing::GiveUp { reason } => self.turn_away(group, number, &reason),
            Passing::GivenUp { reason } => self.stay(group, number, &reason),
            Passing::Fate { made, fate } => self.heed(group, made, fate),
            Passing::Ended { made } => self.forget_group(group, made),
            Passing::Submitter(submitter) => self.forwarding.adopt(group, *submitter),
        }
    }

    /// Advances the migrations in progress. Called on ticks.
    pub(super) fn step_moves(&mut self) {
        self.step_departures();
        self.step_arrivals();
    }

    // ---- replica ids ----

    /// Sends a peer this node's replica ids that do not follow from the handshake.
    pub(super) fn send_names(&mut self, peer: usize) {
        let names: Vec<(u128, u128)> = self.made.maker.names.named().collect();
        for (uid, replica) in names {
            self.send_name(peer, uid, replica);
        }
    }

    fn send_name(&mut self, peer: usize, uid: u128, replica: u128) {
        let now_us = self.now_us();
        if self.peers[peer].connection.is_some() {
            self.peers[peer].push_control(|out| wire::append_named(out, uid, replica), now_us);
        }
    }

    /// Records a peer's replica id in a group.
    pub(super) fn on_named(&mut self, peer: usize, uid: u128, replica: u128) -> Result<(), wire::Malformed> {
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
    pub(super) fn rename(&mut self, peer: usize, uid: u128, change: impl FnOnce(&mut Peer)) {
        let at = self.groups.find_uid(uid);
        let before = at.map(|at| self.address(at, peer));
        change(&mut self.peers[peer]);
        if let (Some(at), Some(before)) = (at, before) {
            self.groups[at].replica.disconnected(before);
            self.connect(at, peer);
        }
    }
}
