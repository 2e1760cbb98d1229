//! Placement messages between peers.

use serde::{Deserialize, Serialize};
use synod_wal::record::RecordHeader;

use super::{Malformed, append_record, kind, plain_header};
use crate::api::outcome::GroupId;
use crate::api::placement::Move;
use crate::api::placement::choice::check_zone;
use crate::api::placement::room::{Bytes, ReplicaSize};
use crate::state::cursors::{LateStarts, NamedVersion};
use crate::state::varint;

/// Wire frame kind: a [`PlacementMessage`].
pub(crate) const PLACEMENT: u8 = 51;
/// The uid of the *greeting*: a record that asks for the receiver's [`Profile`].
pub(crate) const GREETING: u128 = 0;

pub(crate) fn append_greeting(out: &mut Vec<u8>, lacks_initial_members: bool) {
    // Without this, release 0.1.3 would keep placed groups on their catalogs' shards.
    let keeps_roster = 1;
    let knows_holes = 1;
    let numbers = [keeps_roster, lacks_initial_members.into(), knows_holes, 0, 0, 0, 0];
    append_record(out, &plain_header(kind::RESIGN, GREETING, numbers), &[]);
}

/// Whether a greeting's sender asks for [`PlacementMessage::InitialMembers`].
pub(crate) fn lacks_initial_members(greeting: &RecordHeader) -> bool {
    let [_, lacks_members, ..] = greeting.numbers;
    lacks_members > 0
}

/// Whether a greeting's sender understands the records of [holes](super::holes), as release 0.1.3 does not.
pub(crate) fn knows_holes(greeting: &RecordHeader) -> bool {
    let [_, _, knows_holes, ..] = greeting.numbers;
    knows_holes > 0
}

/// The placement settings in a node's config.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Profile {
    pub(crate) zone: Option<String>,
    pub(crate) capacity: u16,
    /// The maximum number of groups per catalog on this node.
    pub(crate) groups_max: u64,
    pub(crate) groups_everywhere: bool,
}

/// The bytes that a shard's WAL still takes from users.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WalRoom {
    /// From groups with `until_trimmed`.
    pub(crate) until_trimmed: u64,
    /// From any group, before a segment must be reclaimed.
    pub(crate) any: u64,
}

/// A shard's periodic report of its room, and of its node's.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RoomReport {
    pub(crate) wal: WalRoom,
    /// The room of each of the node's shards for a new replica.
    pub(crate) shards: Vec<Bytes>,
    /// For the voters of the shard's catalogs, once groups are placed: the node's replicas of those catalogs, by group.
    pub(crate) replicas: Option<Vec<ReplicaSize>>,
}

/// New variants go last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum PlacementMessage {
    /// The response to a greeting.
    Profile(Profile),
    /// The sender's replica incarnations by uid, sent before any other message of these groups. 0 clears one.
    Stays(Vec<(u128, u64)>),
    /// The leader waits for the receiver to catch up, and to store these readers' cursors.
    Awaited { uid: u128, readers: Vec<(String, u64)> },
    /// The response to `Awaited`, once the cursors are stored: the sender's commit index.
    Reached { uid: u128, chosen: u64 },
    /// To the catalog: this version of a group's placement is in effect.
    Settled { id: GroupId, version: u64 },
    /// To the catalog: a group's leader has received a request to change its voters.
    Wish(Move),
    /// Whether the sender needs this connection. Initially it does.
    Needs(bool),
    /// Updates of a group's shared cursors.
    Cursors { uid: u128, updates: Vec<NamedVersion> },
    /// The initial voters of one of the cluster's original shards, as (node, replica id).
    InitialMembers { first_shard: u64, members: Vec<(u64, u128)> },
    /// Only release 0.1.3 sends this.
    LateStarts { uid: u128, starts: LateStarts },
    /// Likewise. It asks for a group's return to a damaged replica's shard, and is ignored.
    Stranded(GroupId, u64, u16, u16),
    /// Not sent to release 0.1.3.
    Room(RoomReport),
}

impl PlacementMessage {
    pub(crate) fn decode(body: &[u8]) -> Result<Self, Malformed> {
        let is_valid = |message: &Self| match message {
            Self::Profile(Profile { zone: Some(zone), .. }) => check_zone(zone).is_ok(),
            _ => true,
        };
        varint::decode(body).filter(is_valid).ok_or(Malformed("a placement message"))
    }
}
