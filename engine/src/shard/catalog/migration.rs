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

pub(crate) mod arrive;
pub(crate) mod depart;
pub(crate) mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use synod_core::planted::{Bug, is};
use synod_core::{Configuration, ReplicaId, Slot};
use synod_wal::record::RecordHeader;

use super::Catalog;
use super::placement::layout::elsewhere;
use crate::api::machine::StateMachine;
use crate::api::outcome::{GroupId, Rejection};
use crate::api::reads::ReadError;
use crate::checkpoint::StoreOp;
use crate::checkpoint::hand_over::Exported;
use crate::codec::persist::Summary;
use crate::data_dir::meta::Noted;
use crate::marks::{Mark, mark};
use crate::shard::catch_up::CatchUp;
use crate::shard::context::Context;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::request::Notice;
use crate::shard::storage::Storage;
use crate::shard::storage::pins::Pins;
use crate::shard::writes::forwarding::submitter::Submitter;
use crate::state::apply::ApplyState;
use crate::state::directory::Birth;
use crate::state::group_idx::GroupIdx;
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
    pins: Pins,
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
    fn is_forgetting(&self) -> bool {
        !self.forgetting.is_empty()
    }

    /// Whether any migration is in progress.
    pub(crate) fn is_any(&self) -> bool {
        !self.departing.is_empty() || !self.arriving.is_empty()
    }

    /// Makes the next tick check that each group is on its assigned shard.
    pub(crate) fn look_soon(&mut self) {
        self.look_due_ns = 0;
    }
}

impl Catalog {
    /// Whether a local catalog has dropped a group that has migrated to another shard.
    fn fate(&mut self, id: GroupId, made: Slot, cx: &Context, groups: &Groups, storage: &mut Storage) -> Option<Fate> {
        let number = cx.shard_map.directory(id);
        let place = groups.catalog(number)?;
        let group = &groups[place];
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
        let frame = noted.unwrap_or_else(|| storage.push_summary(place, groups));
        self.moves.unnamed.insert((number, made), frame);
        (storage.is_durable(frame) || is(Bug::GuestsGoEarly)).then_some(Fate::Gone)
    }

    /// Schedules the deletion of a dropped group's `meta` entry, once WAL frame `after` has made the drop durable.
    pub(super) fn forget_move(&mut self, at: GroupIdx, group: GroupId, made: Slot, after: Option<u64>) {
        self.moves.forgetting.push(Forgetting { at, group, made, after: after.unwrap_or(0), asked: false });
        self.moves.look_soon();
    }

    fn forget_moves(&mut self, storage: &mut Storage, catch_up: &mut CatchUp) {
        for of in self.moves.forgetting.iter_mut().filter(|of| !of.asked) {
            if !storage.is_durable(of.after) {
                continue;
            }
            of.asked = true;
            let (note, group, made) =
                (Arc::clone(self.moves.note.as_ref().expect("the driver has set it")), of.group, of.made);
            let note = Box::new(move || note(Noted::Gone { group, made }));
            catch_up.store_ops().push(StoreOp::Note { group: of.at, note });
        }
    }

    /// Completes the deletion of a dropped group's `meta` entry.
    fn on_forgotten(&mut self, at: GroupIdx, result: Result<(), String>, cx: &Context) {
        let Some(place) = self.moves.forgetting.iter().position(|of| of.at == at && of.asked) else { return };
        if let Err(reason) = result {
            let group = self.moves.forgetting[place].group;
            tracing::error!(group, reason, "it cannot be noted that a group is gone: this is tried again");
            self.moves.forgetting[place].asked = false;
            return;
        }
        let Forgetting { group, made, .. } = self.moves.forgetting.remove(place);
        mark(Mark::MovedGroupForgotten);
        cx.placement.forget(group, made);
    }

    /// The rejection for a group that is not on this shard. It is retryable if the group may be migrating.
    pub(crate) fn not_here(&self, id: GroupId, cx: &Context, groups: &Groups, peers: &Peers) -> Rejection {
        let is_elsewhere = cx.placement.shard(id) != cx.shard;
        if self.moves.arriving.contains_key(&id)
            || is_elsewhere && (id <= cx.shard_map.groups || cx.placement.away(id).is_some())
        {
            Rejection::NotLeader { leader: None }
        } else {
            elsewhere(id, cx, groups, peers).unwrap_or(Rejection::UnknownGroup)
        }
    }

    /// Like [`Shard::not_here`], for reads.
    pub(crate) fn not_readable_here(&self, id: GroupId, cx: &Context, groups: &Groups, peers: &Peers) -> ReadError {
        match self.not_here(id, cx, groups, peers) {
            Rejection::UnknownGroup => ReadError::UnknownGroup(id),
            _ if elsewhere(id, cx, groups, peers).is_some() && !self.moves.is_moving(id) => ReadError::UnknownGroup(id),
            _ => ReadError::Moving,
        }
    }

    /// Sends a peer this node's replica ids that do not follow from the handshake.
    pub(crate) fn send_names(&self, peer: usize, cx: &Context, peers: &mut Peers) {
        let names: Vec<(u128, u128)> = self.made.maker.names.named().collect();
        for (uid, replica) in names {
            peers.send_name(peer, uid, replica, cx);
        }
    }

    /// Whether a group's deletion or migration is not durable yet.
    pub(crate) fn needs_old_segments(&self) -> bool {
        self.made.is_deleting() || self.is_migrating() || self.moves.is_forgetting()
    }

    pub(crate) fn is_migrating(&self) -> bool {
        self.moves.is_any()
    }
}

fn pass(group: GroupId, number: u64, what: Passing, cx: &Context) -> Pass {
    Pass { group, number, from: cx.shard, what }
}

/// Forwards submitted entries to their group's new shard.
pub(crate) fn pass_submitter(group: GroupId, to: usize, submitter: Submitter, cx: &mut Context) {
    post_pass(to, pass(group, 0, Passing::Submitter(Box::new(submitter)), cx), cx);
}

fn post_pass(to: usize, pass: Pass, cx: &mut Context) {
    assert_ne!(to, cx.shard, "a group migrates between two shards");
    cx.notices.push(Notice::Pass(to, pass));
}
