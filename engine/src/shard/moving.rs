//! Groups that move between the shards of a running node.
//!
//! A directory's log says which shard a group should be on ([`crate::state::directory`]), the same for all nodes. Each node
//! follows it independently, and moves the group whenever it is somewhere else. A move takes these steps, by messages between
//! the two shards:
//!
//! 1. On its old shard the group is made to stand still (`depart`): it gives up its leadership, and neither sends nor receives
//!    any more. Everything that it has written becomes durable.
//! 2. Its new shard (`arrive`) copies the group's summary, every record that the old log has of it, and its newest checkpoint
//!    into its own log and store.
//! 3. Once all of that is durable and reads back as the same group, the node's `meta` file is made to name the new shard.
//!    **This is the switch.** Before it, a start finds the group on its old shard and ignores the copy; after it, a start finds
//!    the group on its new shard and ignores what the old log has.
//! 4. The old shard hands over the state machine, and the group goes on as the same replica.
//!
//! A group that was made at run time ends when its directory says so, wherever it is: the directory's shard keeps telling the
//! shard that has the group, and hears from there once the group's last slot is chosen. When such a group was moved and is
//! gone, its entry in `meta` is deleted too.
//!
//! A connection serves the groups that both its shards have, so for a moment the nodes that have moved a group and those that have not
//! cannot reach each other in it. A guest's replica is announced over each connection (`NAMED`), since the handshake's rules
//! for its shard do not apply to it.
//!
//! Invariants:
//! - A group votes on at most one shard of a node, and on none from when it stands still until the switch.
//! - Before the switch, its new log holds everything that the old one does, and the number of the move: a node numbers each
//!   group's moves. A log that lacks the move named in `meta` is damaged.
//! - A voter that was bound to a leader on its old shard stays bound for just as long on the new one.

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

mod arrive;
mod depart;

use arrive::Arriving;
use depart::Departing;

/// Groups that may be leaving a shard at a time.
const MOVES_MAX: usize = 4;
/// Bytes of records in one message between shards.
const RECORDS_BYTES_MAX: u64 = 128 << 10;
/// How often to check whether all groups are where they should be.
const LOOK_NS: u64 = 500_000_000;
/// How long to wait after a failed move before the next try.
const AGAIN_NS: u64 = 5_000_000_000;
/// A move that makes no progress for this long is given up.
const STUCK_NS: u64 = 10_000_000_000;
/// The number of guests for which a peer may announce its replica.
const NAMED_MAX: usize = 1 << 16;

/// Durably records where a group is, or that it no longer exists.
pub(crate) type Note = Arc<dyn Fn(Noted) -> Result<(), String> + Send + Sync>;

/// A message between two shards of a node about a group that moves.
pub(crate) struct Pass {
    pub(crate) group: GroupId,
    /// The number of this move among the group's moves on this node; 0 in an order.
    pub(crate) number: u64,
    /// The shard that sends it.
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

/// What two shards tell each other about a group that moves.
pub(crate) enum Passing {
    /// To the shard that has the group: it should be on shard `to`. `made`: the slot of the order that made the group, or 0.
    Order { made: Slot, to: usize },
    /// The group stands still, and this is its state.
    Begin(Box<Handoff>),
    /// Everything sent so far is durable.
    More,
    /// What the old log has of the group, in order.
    Records { records: Vec<(RecordHeader, Vec<u8>)>, last: bool },
    /// The group is on its new shard from now on.
    Switched,
    /// What the old shard had in memory.
    HandoffMemory(Box<HandoffMemory>),
    /// The move should be given up, unless it is too late for that.
    GiveUp { reason: String },
    /// The group is not coming: it stays where it was.
    GivenUp { reason: String },
    /// What the directory says about a guest that was made at run time.
    Fate { made: Slot, fate: Fate },
    /// To the shard of the directory: the last slot of such a guest is chosen.
    Ended { made: Slot },
    /// To the shard that has the group now: entries that were submitted to it before.
    Submitter(Box<Submitter>),
}

/// What becomes of a group that was made at run time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fate {
    /// It is being dropped.
    Ends,
    /// It no longer exists.
    Gone,
}

/// A group that stands still.
pub(crate) struct Handoff {
    uid: u128,
    home: u64,
    /// If it was made at run time: the slot of the order that made it, and what it began with.
    made: Option<(Slot, Birth)>,
    replica: ReplicaId,
    /// The founders of the shard that it began on.
    founders: Option<Configuration>,
    votes: Summary,
    checkpoint: Option<Exported>,
}

/// What a group takes along that is in no log.
pub(crate) struct HandoffMemory {
    machine: Option<Box<dyn StateMachine>>,
    /// The index that the machine gets next.
    machine_next: u64,
    pins: BTreeMap<String, Pin>,
    trimming_paused: bool,
    /// It is being dropped.
    ending: bool,
    /// Before this time it must make no promise.
    promises_from_ns: u64,
}

/// The groups that come to a shard and leave it.
#[derive(Default)]
pub(crate) struct Moves {
    /// The places of groups whose home is another shard.
    guests: HashMap<GroupId, u32>,
    departing: BTreeMap<GroupId, Departing>,
    arriving: BTreeMap<GroupId, Arriving>,
    look_due_ns: u64,
    /// When a group that could not leave may try again.
    again_ns: BTreeMap<GroupId, u64>,
    /// Groups that no longer exist, but are still named in the node's `meta` file.
    forgetting: Vec<Forgetting>,
    /// Guests on other shards that a directory here no longer names, and the log frame that says so.
    unnamed: BTreeMap<(u64, Slot), u64>,
    pub(crate) note: Option<Note>,
}

/// A group that no longer exists, and whose entry in `meta` is to be deleted.
struct Forgetting {
    /// The place that the store's answer refers to.
    at: u32,
    group: GroupId,
    made: Slot,
    /// The entry stays until this log frame is durable.
    after: u64,
    asked: bool,
}

impl Moves {
    /// Notes the place of a guest.
    pub(super) fn enter(&mut self, group: GroupId, at: u32) {
        self.guests.insert(group, at);
    }

    /// A group is no longer a guest here.
    pub(super) fn leave(&mut self, group: GroupId) {
        self.guests.remove(&group);
    }

    /// Whether a group is on its way from here, or to here.
    pub(super) fn is_moving(&self, group: GroupId) -> bool {
        self.departing.contains_key(&group) || self.arriving.contains_key(&group)
    }

    /// Whether `meta` still has entries of groups that no longer exist.
    pub(super) fn is_forgetting(&self) -> bool {
        !self.forgetting.is_empty()
    }

    /// The place of a guest.
    pub(super) fn guest(&self, group: GroupId) -> Option<u32> {
        self.guests.get(&group).copied()
    }

    /// The places of all guests.
    pub(super) fn guests(&self) -> impl Iterator<Item = u32> {
        self.guests.values().copied()
    }

    /// Whether a group is on its way.
    pub(super) fn is_any(&self) -> bool {
        !self.departing.is_empty() || !self.arriving.is_empty()
    }

    /// Has the next tick check whether all groups are where they should be.
    pub(super) fn look_soon(&mut self) {
        self.look_due_ns = 0;
    }
}

impl Shard {
    /// Has groups moved that are not where this shard's directories say, and tells the shards of guests what the directories
    /// say about these. Called on ticks.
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
                // A group that is placed on nodes shares a log with its directory.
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

    /// Nodes with different numbers of shards meet a group only at its home. So a directory's leader that sees such a node
    /// orders all groups home, in the log: nodes that do not see it must follow too.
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
            let at = self.made.directory(number).expect("it is one of this shard's");
            let directory = &self.groups[at as usize];
            if directory.replica.epoch().is_some() && !directory.under_way().proposals {
                let orders: Vec<Order> = directory.apply.directory.placed().filter_map(order).collect();
                // What is refused is ordered again at the next look.
                let _ = orders.into_iter().try_for_each(|order| self.propose_order(at, order, drop));
            }
        }
    }

    /// What a directory of this shard says about a guest on another shard.
    fn fate(&mut self, id: GroupId, made: Slot) -> Option<Fate> {
        let number = self.shard_map.directory(id);
        let place = self.made.directory(number)?;
        let group = &self.groups[place as usize];
        let ApplyState { slot, directory, .. } = &group.apply;
        if let Some(made) = directory.get(made) {
            return made.ending.then_some(Fate::Ends);
        }
        // A directory that lost its log says nothing about groups that it has not learned again.
        if made > *slot {
            return None;
        }
        // If the guest were deleted before this is durable here, a start would look for the group on its home shard.
        let noted = self.moves.unnamed.get(&(number, made)).copied();
        let frame = noted.unwrap_or_else(|| self.push_summary(place));
        self.moves.unnamed.insert((number, made), frame);
        (self.frames.waits(frame).is_none() || is(Bug::GuestsGoEarly)).then_some(Fate::Gone)
    }

    /// A group that was once moved no longer exists. Its entry in `meta` is to be deleted once the frame `after`, which says
    /// so, is durable.
    pub(super) fn forget_move(&mut self, at: u32, group: GroupId, made: Slot, after: Option<u64>) {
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

    /// The entry of a group that no longer exists was deleted from `meta`, or that failed.
    fn on_forgotten(&mut self, at: u32, result: Result<(), String>) {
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

    /// The last slot of a group that was made at run time is chosen.
    pub(super) fn send_end(&mut self, group: GroupId, made: Slot) {
        let (to, pass) = (self.placement.directory_shard(group), self.pass(group, 0, Passing::Ended { made }));
        self.send_pass(to, pass);
    }

    /// Why a group that is not here takes nothing: it may be about to arrive.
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

    /// Submissions follow their group to its shard.
    pub(super) fn pass_submitter(&mut self, group: GroupId, to: usize, submitter: Submitter) {
        self.send_pass(to, self.pass(group, 0, Passing::Submitter(Box::new(submitter))));
    }

    /// A message from a shard of this node about a group that moves.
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

    /// Takes the next step with groups that are on their way. Called on ticks.
    pub(super) fn step_moves(&mut self) {
        self.step_departures();
        self.step_arrivals();
    }

    // ---- names ----

    /// Tells a peer which replica this node is in those groups for which the handshake does not say so.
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

    /// A peer says which replica it is in a group.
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

    /// Changes which replica a peer is in a group.
    pub(super) fn rename(&mut self, peer: usize, uid: u128, change: impl FnOnce(&mut Peer)) {
        let at = self.by_uid.get(&uid).copied();
        let before = at.map(|at| self.address(at, peer));
        change(&mut self.peers[peer]);
        if let (Some(at), Some(before)) = (at, before) {
            self.groups[at as usize].replica.disconnected(before);
            self.connect(at, peer);
        }
    }
}
