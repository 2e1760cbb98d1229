//! Requests for log retention and status, reader cursors, peers, health and placement.
//!
//! They use the same wire frames and request header as a [`Request`](super::v1::Request), `[operation u8][0 x 7][group
//! u64]`, with operations from 100 up.
//!
//! A response is `[SYNODLOG][kind u64]`, followed by a payload that depends on the kind. A log's or reader's
//! description starts with an extensible list, `[count u64][value u64]...`: later releases append values, which earlier
//! ones skip, and missing values are read as 0.

mod admin;
mod statistics;

use std::time::Duration;

use zerocopy::{FromBytes, IntoBytes};

use super::layouts::RequestHeader;
use super::v1::SHARDS;
use crate::api::backup::BackupStatus;
use crate::api::batch::Entries;
use crate::api::holes::NeededCopy;
use crate::api::keep::Retention;
use crate::api::outcome::{GroupId, NodeId, Overload};
use crate::api::placement::room::RoomMap;
use crate::api::placement::{Layout, PlacementCommand};
use crate::bytes::Reader;
use crate::config::IoDriver;
use crate::monitoring::ReplicaHealth;
use crate::state::varint;
pub use admin::{AdminReply, AdminRequest};
pub use statistics::ShardStatistics;

const KEEP: u8 = 100;
const LOGS: u8 = 101;
const READERS: u8 = 102;
const PLACE_READER: u8 = 103;
const DROP_READER: u8 = 104;
const PEERS: u8 = 105;
const HEALTH: u8 = 106;
const PLACE: u8 = 107;
const LAYOUT: u8 = 108;
const DROP_GROUP: u8 = 109;
const HOLD: u8 = 110;
// Operations 111 and 112, and response kinds 8 to 14, are defined in `submissions`.
const ADMIN: u8 = 120;
const STATISTICS: u8 = 121;
const PLACE_READER_BY_UID: u8 = 122;
const CHECK_MIGRATION: u8 = 123;

pub(crate) const MAGIC: [u8; 8] = *b"SYNODLOG";
/// As `after` in a [`LogRequest::Logs`] for one group: omit [`LogInfo::room_bytes`], which takes a scan of all groups.
pub(crate) const WITHOUT_ROOM: GroupId = GroupId::MAX;
const DONE: u64 = 1;
const FAILED: u64 = 2;
const REPLY_LOGS: u64 = 3;
const REPLY_READERS: u64 = 4;
const REPLY_PEERS: u64 = 5;
const REPLY_HEALTH: u64 = 6;
const REPLY_LAYOUT: u64 = 7;
const REPLY_ADMIN: u64 = 20;
const REPLY_STATISTICS: u64 = 21;
const REPLY_LAYOUT_WITH_ROOM: u64 = 22;

/// The `count` with which a [`LogRequest::Layout`] asks for all groups, and for the nodes' room. Release 0.1.3 takes it for
/// a count.
pub(crate) const WITH_ROOM: u32 = u32::MAX - 1;

/// The maximum length of a reader's name.
pub const READER_NAME_BYTES_MAX: usize = 256;

/// Validates a reader's name.
///
/// # Errors
/// A one-line description of the problem.
pub fn check_reader_name(name: &str) -> Result<(), String> {
    if !(1..=READER_NAME_BYTES_MAX).contains(&name.len()) {
        return Err(format!("a reader's name has 1 to {READER_NAME_BYTES_MAX} bytes, and this one has {}", name.len()));
    }
    match name.chars().find(|c| c.is_control()) {
        None => Ok(()),
        Some(c) => Err(format!(
            "a reader's name has no line breaks and no other control characters, and {name:?} has {}",
            c.escape_default()
        )),
    }
}

/// A client request with an operation from 100 up.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogRequest {
    /// Set a group's retention policy. Send it to the group's leader. The response is a
    /// [`ReplyV1`](super::v1::ReplyV1), as for an append without entries.
    Keep {
        /// The group.
        group: GroupId,
        /// The retention policy.
        keep: Retention,
    },
    /// Get the log status of a group, or of all groups of a shard. The response is [`LogReply::Logs`].
    Logs {
        /// The id of a group or catalog, or [`SHARDS`] plus the shard's number.
        group: GroupId,
        /// The pagination cursor, for a shard only: list groups with ids above this. Repeat the request with the last
        /// id returned, until the page is empty.
        after: GroupId,
    },
    /// List the reader cursors of a group, or of all groups of a shard. The response is [`LogReply::Readers`].
    Readers {
        /// The group, or [`SHARDS`] plus the shard's number.
        group: GroupId,
        /// The pagination cursor, as in [`LogRequest::Logs`].
        after: GroupId,
    },
    /// Store a reader's cursor, and retain the node's log from there on. The response is [`LogReply::Done`] once the
    /// cursor is durable, which takes up to half a second if cursors change frequently.
    #[doc(alias = "SetCursor")]
    PlaceReader {
        /// The group.
        group: GroupId,
        /// The first index that the reader has not read.
        index: u64,
        /// The reader's name.
        name: String,
    },
    /// Delete a reader's cursor. The response is [`LogReply::Done`], whether or not the cursor existed.
    DropReader {
        /// The group.
        group: GroupId,
        /// The reader's name.
        name: String,
    },
    /// List the node's peers and their connection state. The response is [`LogReply::Peers`].
    Peers,
    /// Get the node's health report. The response is [`LogReply::Health`].
    Health,
    /// Change a group's placement. Send it to the leader of the group's catalog. The response is as for an append
    /// without entries; its slot is the new version.
    Place {
        /// The placement command.
        order: PlacementCommand,
        /// The node-side timeout.
        wait_ms: u32,
    },
    /// Get the placement of one catalog's groups. The response is [`LogReply::Layout`].
    Layout {
        /// The catalog's number, or the id of one of its groups.
        group: GroupId,
        /// The lowest group id to list.
        from: GroupId,
        /// The maximum number of groups to list; the node may list fewer.
        count: u32,
    },
    /// Drop a group only if it has this uid. Send it to the leader of the group's catalog. The response is
    /// [`ReplyV1::Groups`](super::v1::ReplyV1::Groups). If it lists a group with a different uid, that
    /// group now has the id, and nothing was dropped.
    DropGroup {
        /// The group.
        group: GroupId,
        /// The group's expected uid, or 0 to only query it.
        uid: u128,
        /// The node-side timeout.
        wait_ms: u32,
    },
    /// Temporarily retain a group's log on the node, as far as space allows: see
    /// [`Client::hold_log`](crate::client::Client::hold_log). The response is [`LogReply::Logs`].
    Hold {
        /// The group.
        group: GroupId,
        /// The id of this hold (temporary pin), chosen at random. A later request with the same id replaces this one.
        id: u64,
        /// The first index to retain.
        index: u64,
        /// How long to retain the log; 0 releases it.
        lease_ms: u32,
    },
    /// A step of an admin command. The response is [`LogReply::Admin`].
    Admin {
        /// The id of a group or catalog, or [`SHARDS`] plus the shard's number.
        group: GroupId,
        /// The step of the admin command.
        request: AdminRequest,
    },
    /// Get a shard's commit latencies. The response is [`LogReply::Statistics`].
    Statistics {
        /// [`SHARDS`] plus the shard's number.
        group: GroupId,
    },
    /// Like [`LogRequest::PlaceReader`], but fails unless the group has this uid.
    PlaceReaderByUid {
        /// The group.
        group: GroupId,
        /// The uid of the group that the reader has read.
        uid: u128,
        /// The first index that the reader has not read.
        index: u64,
        /// The reader's name.
        name: String,
    },
    /// Fails if the node's replica of a group would not fit into the WAL of another shard.
    CheckMigration {
        /// The group.
        group: GroupId,
        /// The target shard.
        shard: u32,
    },
}

impl LogRequest {
    /// The target group, or [`SHARDS`] plus the shard's number.
    pub fn group(&self) -> GroupId {
        match self {
            Self::Keep { group, .. } | Self::Logs { group, .. } | Self::Readers { group, .. } => *group,
            Self::PlaceReader { group, .. } | Self::DropReader { group, .. } => *group,
            Self::Hold { group, .. } | Self::Statistics { group } | Self::PlaceReaderByUid { group, .. } => *group,
            Self::CheckMigration { group, .. } => *group,
            Self::Peers | Self::Health => SHARDS,
            Self::Place { order, .. } => order.key(),
            Self::Layout { group, .. } | Self::DropGroup { group, .. } | Self::Admin { group, .. } => *group,
        }
    }

    /// Encodes the request as a wire frame body.
    pub fn encode(&self) -> Vec<u8> {
        let (operation, number, name) = match self {
            Self::Keep { keep, .. } => (KEEP, Some(keep.number()), ""),
            Self::Logs { after, .. } => (LOGS, Some(*after), ""),
            Self::Readers { after, .. } => (READERS, Some(*after), ""),
            Self::PlaceReader { index, name, .. } => (PLACE_READER, Some(*index), &**name),
            Self::PlaceReaderByUid { index, name, .. } => (PLACE_READER_BY_UID, Some(*index), &**name),
            Self::DropReader { name, .. } => (DROP_READER, None, &**name),
            Self::Hold { lease_ms, .. } => (HOLD, Some((*lease_ms).into()), ""),
            Self::CheckMigration { shard, .. } => (CHECK_MIGRATION, Some((*shard).into()), ""),
            Self::Peers => (PEERS, None, ""),
            Self::Health => (HEALTH, None, ""),
            Self::Statistics { .. } => (STATISTICS, None, ""),
            Self::Place { .. } => (PLACE, None, ""),
            Self::Admin { .. } => (ADMIN, None, ""),
            Self::Layout { .. } => (LAYOUT, None, ""),
            Self::DropGroup { wait_ms, .. } => (DROP_GROUP, Some((*wait_ms).into()), ""),
        };
        let mut out = RequestHeader::new(operation, self.group()).as_bytes().to_vec();
        if let Some(number) = number {
            put(&mut out, &[number]);
        }
        match self {
            Self::Place { order, wait_ms } => out.extend(varint::encode(&(order, wait_ms))),
            Self::Admin { request, .. } => out.extend(varint::encode(request)),
            Self::Layout { from, count, .. } => out.extend(varint::encode(&(from, count))),
            Self::DropGroup { uid, .. } | Self::PlaceReaderByUid { uid, .. } => put(&mut out, &split_u128(*uid)),
            Self::Hold { id, index, .. } => put(&mut out, &[*id, *index]),
            _ => {}
        }
        out.extend_from_slice(name.as_bytes());
        out
    }

    /// Decodes a request; `None` if it is malformed.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let (header, arguments) = RequestHeader::ref_from_prefix(body).ok()?;
        let group = header.group.get();
        let mut reader = Reader::new(arguments);
        let request = match header.operation {
            KEEP => Self::Keep { group, keep: Retention::of_number(reader.u64()?)? },
            LOGS => Self::Logs { group, after: reader.u64()? },
            READERS => Self::Readers { group, after: reader.u64()? },
            PLACE_READER => Self::PlaceReader { group, index: reader.u64()?, name: take_text(&mut reader)? },
            PLACE_READER_BY_UID => {
                let index = reader.u64()?;
                let uid = reader.u128()?;
                Self::PlaceReaderByUid { group, uid, index, name: take_text(&mut reader)? }
            }
            DROP_READER => Self::DropReader { group, name: take_text(&mut reader)? },
            HOLD => {
                let lease_ms = reader.u64()?.try_into().ok()?;
                Self::Hold { group, id: reader.u64()?, index: reader.u64()?, lease_ms }
            }
            CHECK_MIGRATION => Self::CheckMigration { group, shard: reader.u64()?.try_into().ok()? },
            PEERS => Self::Peers,
            HEALTH => Self::Health,
            STATISTICS => Self::Statistics { group },
            PLACE => {
                let (order, wait_ms): (PlacementCommand, u32) = varint::decode(reader.rest())?;
                if order.key() != group {
                    return None;
                }
                Self::Place { order, wait_ms }
            }
            ADMIN => Self::Admin { group, request: varint::decode(reader.rest())? },
            LAYOUT => {
                let (from, count) = varint::decode(reader.rest())?;
                Self::Layout { group, from, count }
            }
            DROP_GROUP => {
                let wait_ms = reader.u64()?.try_into().ok()?;
                Self::DropGroup { group, uid: reader.u128()?, wait_ms }
            }
            _ => return None,
        };
        reader.is_empty().then_some(request)
    }
}

/// The status of a group's log on one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LogInfo {
    /// The group.
    pub group: GroupId,
    /// The group's unique id (uid): unlike the group id, it is never reused.
    pub uid: u128,
    /// The retention policy; `None` if only a later release knows it.
    pub keep: Option<Retention>,
    /// The first index that can be read.
    pub first_index: u64,
    /// The index that the next committed entry gets.
    pub next_index: u64,
    /// The group's share of the WAL, in bytes.
    pub bytes: u64,
    /// Why the node rejects the group's proposals as overloaded, and for how many seconds it has done so.
    pub refuses: Option<(Overload, u64)>,
    /// Whether the group has a state machine on this node.
    pub has_machine: bool,
    /// Remaining WAL capacity for groups with [`Retention::UntilTrimmed`]. Also `None` if this group's state machine takes
    /// checkpoints, which allow trimming.
    pub room_bytes: Option<u64>,
    /// The replica's health.
    pub health: ReplicaHealth,
    /// The epoch of the log's [exclusive writer](crate::log::Log::exclusive_writer); 0 if it has none.
    pub writer_epoch: u64,
    /// Whether the log is [sealed](crate::log::Log::seal).
    pub is_sealed: bool,
    /// The state of the group's archive and restore.
    pub backup: BackupStatus,
    /// The retention floor: this replica needs no earlier entry. 0 from a node of release 0.1.3.
    pub floor: u64,
    /// How many entries from the floor on are in [holes](crate::client::Client::holes).
    pub missing: u64,
    /// A leaving replica that keeps the group's move from completing, because this one lacks entries of it.
    pub needed_copy: Option<NeededCopy>,
}

impl LogInfo {
    fn numbers(&self) -> [u64; 27] {
        let [low, high] = split_u128(self.uid);
        let keep = self.keep.map_or(0, Retention::number);
        // The position of the `Overload` variant plus 1; 0 means none.
        let (why, seconds) = self.refuses.map_or((0, 0), |(why, seconds)| (why as u64 + 1, seconds));
        let machine = present(self.has_machine.into());
        let reservation = optional(self.room_bytes);
        let ReplicaHealth { catching_up, stopping, damaged, voters, voters_available } = self.health;
        let flags = present(u64::from(catching_up) | u64::from(stopping) << 1 | u64::from(damaged) << 2);
        let Self { group, first_index, next_index, bytes, .. } = *self;
        let voters = voters as u64;
        let available = voters_available as u64;
        let needed = |number: fn(NeededCopy) -> u64| self.needed_copy.map_or(0, number);
        [
            group,
            first_index,
            next_index,
            keep,
            low,
            high,
            bytes,
            why,
            seconds,
            machine,
            reservation,
            flags,
            voters,
            available,
            self.writer_epoch,
            self.is_sealed.into(),
            optional(self.backup.lag_seconds),
            optional(self.backup.lacks_before),
            u64::from(self.backup.is_restoring) | optional(self.backup.restored_end) << 1,
            // Release 0.1.3 has a sole copy here.
            0,
            0,
            self.floor,
            self.missing,
            needed(|copy| copy.node),
            needed(|copy| copy.first_index),
            needed(|copy| copy.last_index),
            needed(|copy| copy.has_reported.into()),
        ]
    }

    fn of_numbers(numbers: [u64; 27]) -> Self {
        let [group, first_index, next_index, keep, low, high, bytes, why, seconds, later @ ..] = numbers;
        let [machine, reservation, flags, voters, available, writer_epoch, sealed, later @ ..] = later;
        let [lag, lacks_before, restore, _, _, floor, missing, later @ ..] = later;
        let [node, first_needed, last_index, has_reported] = later;
        let why = (why as usize).checked_sub(1).and_then(|position| Overload::ALL.get(position).copied());
        let keep = Retention::of_number(keep);
        let refuses = why.map(|why| (why, seconds));
        let flags = flags.saturating_sub(1);
        let health = ReplicaHealth {
            catching_up: flags & 1 != 0,
            stopping: flags & 2 != 0,
            damaged: flags & 4 != 0,
            voters: voters as usize,
            voters_available: available as usize,
        };
        let uid = join_u128(low, high);
        let has_machine = is_set(machine);
        let room_bytes = reservation.checked_sub(1);
        Self {
            group,
            uid,
            keep,
            first_index,
            next_index,
            bytes,
            refuses,
            has_machine,
            room_bytes,
            health,
            writer_epoch,
            is_sealed: sealed != 0,
            backup: BackupStatus {
                lag_seconds: lag.checked_sub(1),
                lacks_before: lacks_before.checked_sub(1),
                is_restoring: restore & 1 != 0,
                restored_end: (restore >> 1).checked_sub(1),
            },
            floor,
            missing,
            needed_copy: (node > 0).then_some(NeededCopy {
                node,
                first_index: first_needed,
                last_index,
                has_reported: has_reported > 0,
            }),
        }
    }
}

/// A reader's cursor in a group's log, as stored on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Cursor {
    /// The group.
    pub group: GroupId,
    /// The group's unique id (uid): unlike the group id, it is never reused.
    pub uid: u128,
    /// The reader's name.
    pub name: String,
    /// The first index that the reader has not read.
    pub index: u64,
    /// The index that the group's next committed entry gets on this node.
    pub next_index: u64,
    /// How often clients have dropped a reader with this name. A node that was down may list a lower generation's cursor.
    pub generation: u64,
}

impl Cursor {
    pub(crate) fn new(log: &LogInfo, name: &str, index: u64, generation: u64) -> Self {
        Self { group: log.group, uid: log.uid, name: name.to_owned(), index, next_index: log.next_index, generation }
    }
}

/// One node's view of a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PeerInfo {
    /// The peer's id.
    pub node: NodeId,
    /// The address at which this node dials the peer.
    pub address: String,
    /// Whether this node's static groups are waiting for first contact with the peer.
    pub waited_for: bool,
    /// If the peer is disconnected: for how many seconds, and why.
    pub away: Option<(u64, String)>,
}

/// A node's health report.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NodeHealth {
    /// The node's release.
    pub version: String,
    /// How the node writes small WAL frames when idle: see [`Config::lone_write`](crate::Config::lone_write).
    pub lone_write: String,
    /// The I/O driver in use.
    pub io: IoDriver,
    /// The certificate's expiry, as a Unix timestamp; `None` without TLS.
    pub certificate_not_after: Option<u64>,
    /// The address of the metrics server, if there is one.
    pub metrics: Option<String>,
    /// Whether `/readyz?write` returns 200.
    pub ready: bool,
    /// Whether `/readyz?read` returns 200.
    pub ready_for_reads: bool,
    /// The free space on the node's fullest file system.
    pub disk_free_bytes: Option<u64>,
    /// Problems with the node's certificates and shards, with remedies.
    pub problems: Vec<String>,
    /// The links to the connected peers.
    pub links: Vec<LinkHealth>,
    /// The time on the node's clock, in milliseconds since 1970.
    pub clock_ms: u64,
}

/// A node's link to a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LinkHealth {
    /// The peer.
    pub node: NodeId,
    /// The latest heartbeat's round trip, on the slowest shard.
    pub round_trip: Duration,
    /// Whether the kernel's limit on a socket's send buffer limits the throughput to the peer.
    pub is_socket_limited: bool,
}

/// A node's response to a [`LogRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LogReply {
    /// The request succeeded.
    Done,
    /// The request failed.
    Failed {
        /// The reason.
        text: String,
    },
    /// Log status; empty if there is no such group.
    Logs {
        /// Sorted by group id.
        logs: Vec<LogInfo>,
    },
    /// Reader cursors.
    Readers {
        /// Sorted by group id.
        readers: Vec<Cursor>,
    },
    /// The node's peers.
    Peers {
        /// Sorted by node id.
        peers: Vec<PeerInfo>,
    },
    /// The node's health.
    Health {
        /// The health report.
        health: NodeHealth,
    },
    /// Group placement.
    Layout {
        /// All nodes, and the requested groups.
        layout: Layout,
    },
    /// The outcome of a step of an admin command.
    Admin(AdminReply),
    /// A shard's commit latencies.
    Statistics(ShardStatistics),
}

impl LogReply {
    /// Encodes the response as a wire frame body.
    pub fn encode(&self) -> Vec<u8> {
        let kind = match self {
            Self::Done => DONE,
            Self::Failed { .. } => FAILED,
            Self::Logs { .. } => REPLY_LOGS,
            Self::Readers { .. } => REPLY_READERS,
            Self::Peers { .. } => REPLY_PEERS,
            Self::Health { .. } => REPLY_HEALTH,
            Self::Layout { layout } if layout.room.is_empty() => REPLY_LAYOUT,
            Self::Layout { .. } => REPLY_LAYOUT_WITH_ROOM,
            Self::Admin(_) => REPLY_ADMIN,
            Self::Statistics(_) => REPLY_STATISTICS,
        };
        let mut out = MAGIC.to_vec();
        put(&mut out, &[kind]);
        match self {
            Self::Done => {}
            Self::Admin(reply) => out.extend(varint::encode(reply)),
            Self::Statistics(statistics) => out.extend(varint::encode(statistics)),
            Self::Layout { layout } if layout.room.is_empty() => out.extend(varint::encode(layout)),
            Self::Layout { layout } => out.extend(varint::encode(&(layout, &layout.room))),
            Self::Failed { text } => out.extend_from_slice(text.as_bytes()),
            Self::Logs { logs } => {
                put(&mut out, &[logs.len() as u64]);
                for log in logs {
                    put_list(&mut out, &log.numbers());
                }
            }
            Self::Readers { readers } => {
                put(&mut out, &[readers.len() as u64]);
                for Cursor { group, uid, name, index, next_index, generation } in readers {
                    let [low, high] = split_u128(*uid);
                    put_list(&mut out, &[*group, *index, *next_index, low, high, *generation]);
                    put_text(&mut out, name);
                }
            }
            Self::Health { health } => {
                let [ready, reads] = [health.ready, health.ready_for_reads].map(|flag| present(flag.into()));
                let not_after = health.certificate_not_after.unwrap_or(0);
                let portable = u64::from(health.io == IoDriver::Portable);
                let mut numbers = vec![not_after, ready, reads, optional(health.disk_free_bytes), portable];
                numbers.push(health.links.len() as u64);
                for link in &health.links {
                    numbers.extend([link.node, link.round_trip.as_micros() as u64, link.is_socket_limited.into()]);
                }
                numbers.push(health.clock_ms);
                put_list(&mut out, &numbers);
                put_text(&mut out, &health.version);
                put_text(&mut out, &health.lone_write);
                put_text(&mut out, health.metrics.as_deref().unwrap_or_default());
                put(&mut out, &[health.problems.len() as u64]);
                for problem in &health.problems {
                    put_text(&mut out, problem);
                }
            }
            Self::Peers { peers } => {
                put(&mut out, &[peers.len() as u64]);
                for PeerInfo { node, address, waited_for, away } in peers {
                    let (seconds, why) = away.as_ref().map_or((0, ""), |(seconds, why)| (*seconds, why));
                    put_list(&mut out, &[*node, u64::from(*waited_for), u64::from(away.is_some()), seconds]);
                    put_text(&mut out, address);
                    put_text(&mut out, why);
                }
            }
        }
        out
    }

    /// Decodes a response; `None` if it is malformed or unknown to this release.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(body.strip_prefix(&MAGIC)?);
        let reply = match reader.u64()? {
            DONE => Self::Done,
            REPLY_ADMIN => Self::Admin(varint::decode(reader.rest())?),
            REPLY_STATISTICS => Self::Statistics(varint::decode(reader.rest())?),
            REPLY_LAYOUT => Self::Layout { layout: varint::decode(reader.rest())? },
            REPLY_LAYOUT_WITH_ROOM => {
                let (layout, room) =
                    varint::decode::<(Layout, RoomMap)>(reader.rest()).filter(|(_, room)| !room.is_empty())?;
                Self::Layout { layout: Layout { room, ..layout } }
            }
            FAILED => Self::Failed { text: take_text(&mut reader)? },
            REPLY_LOGS => {
                Self::Logs { logs: take_all(&mut reader, |reader| Some(LogInfo::of_numbers(take_list(reader)?)))? }
            }
            REPLY_READERS => Self::Readers {
                readers: take_all(&mut reader, |reader| {
                    let [group, index, next_index, low, high, generation] = take_list(reader)?;
                    Some(Cursor {
                        group,
                        uid: join_u128(low, high),
                        name: take_counted(reader)?,
                        index,
                        next_index,
                        generation,
                    })
                })?,
            },
            REPLY_HEALTH => Self::Health { health: take_health(&mut reader)? },
            REPLY_PEERS => Self::Peers {
                peers: take_all(&mut reader, |reader| {
                    let [node, waited_for, away, seconds] = take_list(reader)?;
                    let address = take_counted(reader)?;
                    let why = take_counted(reader)?;
                    let away = (away > 0).then_some((seconds, why));
                    Some(PeerInfo { node, address, waited_for: waited_for > 0, away })
                })?,
            },
            _ => return None,
        };
        reader.is_empty().then_some(reply)
    }
}

fn take_health(reader: &mut Reader<'_>) -> Option<NodeHealth> {
    // The list has six fixed values, three values per link, and then the clock.
    let numbers = take_all(reader, |reader| reader.u64())?;
    let (&[not_after, ready, ready_for_reads, disk_free, portable, link_count], rest) = numbers.split_first_chunk()?;
    let (triples, _) = rest.as_chunks::<3>();
    let links = triples.get(..link_count as usize)?;
    let link = |&[node, round_trip_us, limited]: &[u64; 3]| LinkHealth {
        node,
        round_trip: Duration::from_micros(round_trip_us),
        is_socket_limited: limited > 0,
    };
    let version = take_counted(reader)?;
    let lone_write = take_counted(reader)?;
    let metrics = take_counted(reader)?;
    let problems = take_all(reader, take_counted)?;
    Some(NodeHealth {
        links: links.iter().map(link).collect(),
        clock_ms: *rest.get(3 * links.len())?,
        certificate_not_after: (not_after > 0).then_some(not_after),
        ready: is_set(ready),
        ready_for_reads: is_set(ready_for_reads),
        disk_free_bytes: disk_free.checked_sub(1),
        io: if portable == 0 { IoDriver::Uring } else { IoDriver::Portable },
        version,
        lone_write,
        metrics: if metrics.is_empty() { None } else { Some(metrics) },
        problems,
    })
}

/// Encodes a value as value + 1, since 0 stands for none.
fn present(number: u64) -> u64 {
    number.saturating_add(1)
}

fn optional(number: Option<u64>) -> u64 {
    number.map_or(0, present)
}

/// Decodes a [`present`] `bool`.
fn is_set(number: u64) -> bool {
    number > present(0)
}

pub(crate) fn split_u128(uid: u128) -> [u64; 2] {
    [uid as u64, (uid >> 64) as u64]
}

fn join_u128(low: u64, high: u64) -> u128 {
    u128::from(high) << 64 | u128::from(low)
}

pub(crate) fn put(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

fn put_list(out: &mut Vec<u8>, numbers: &[u64]) {
    put(out, &[numbers.len() as u64]);
    put(out, numbers);
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    put(out, &[text.len() as u64]);
    out.extend_from_slice(text.as_bytes());
}

/// Appends entries, encoded as a batch.
#[inline]
pub(super) fn put_entries(out: &mut Vec<u8>, entries: &Entries) {
    entries.with_parts(|parts| {
        for part in parts {
            out.extend_from_slice(part);
        }
    });
}

/// Reads the first `N` values of a list, padded with 0.
fn take_list<const N: usize>(reader: &mut Reader<'_>) -> Option<[u64; N]> {
    let bytes = usize::try_from(reader.u64()?).ok()?.checked_mul(8)?;
    let mut list = Reader::new(reader.bytes(bytes)?);
    Some(std::array::from_fn(|_| list.u64().unwrap_or(0)))
}

/// Reads the remaining bytes as text.
fn take_text(reader: &mut Reader<'_>) -> Option<String> {
    String::from_utf8(reader.rest().to_vec()).ok()
}

/// Reads text written by [`put_text`].
fn take_counted(reader: &mut Reader<'_>) -> Option<String> {
    let bytes = usize::try_from(reader.u64()?).ok()?;
    take_text(&mut Reader::new(reader.bytes(bytes)?))
}

/// Reads a counted list. Does not preallocate, because the count is untrusted.
fn take_all<T>(reader: &mut Reader<'_>, mut take_one: impl FnMut(&mut Reader<'_>) -> Option<T>) -> Option<Vec<T>> {
    let count = reader.u64()?;
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(take_one(reader)?);
    }
    Some(all)
}

/// The response to an admin command, or an error message.
pub(crate) type AdminResult = Result<AdminReply, String>;

/// The response that asks the client to repeat an admin command.
pub(crate) fn retry(reason: impl ToString) -> AdminReply {
    AdminReply::Retry { reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::texts::MALFORMED;
    use crate::protocol::v1::{ReplyV1, Request};

    fn requests() -> Vec<LogRequest> {
        let name = || "a reader".to_owned();
        vec![
            LogRequest::Keep { group: 1, keep: Retention::UntilTrimmed },
            LogRequest::Keep { group: 1, keep: Retention::Window },
            LogRequest::Logs { group: 2, after: 0 },
            LogRequest::Readers { group: u64::MAX, after: 7 },
            LogRequest::PlaceReader { group: 3, index: 9, name: name() },
            LogRequest::PlaceReaderByUid { group: 3, uid: u128::MAX - 5, index: 9, name: name() },
            LogRequest::DropReader { group: 3, name: name() },
            LogRequest::Peers,
            LogRequest::Health,
            LogRequest::DropGroup { group: 9, uid: u128::MAX - 5, wait_ms: 700 },
            LogRequest::CheckMigration { group: 9, shard: 3 },
            LogRequest::Hold { group: 9, id: u64::MAX, index: 17, lease_ms: 30_000 },
        ]
    }

    fn log() -> LogInfo {
        let (keep, refuses) = (Some(Retention::Window), Some((Overload::Disk, 31)));
        let health =
            ReplicaHealth { catching_up: true, stopping: false, damaged: false, voters: 3, voters_available: 2 };
        let (has_machine, room_bytes) = (true, Some(0));
        LogInfo {
            writer_epoch: 3,
            is_sealed: true,
            floor: 2,
            missing: 3,
            needed_copy: Some(NeededCopy { node: 4, first_index: 5, last_index: 6, has_reported: true }),
            backup: BackupStatus {
                lag_seconds: Some(0),
                lacks_before: Some(3),
                is_restoring: false,
                restored_end: Some(2),
            },
            group: 7,
            uid: u128::MAX - 5,
            keep,
            first_index: 3,
            next_index: 9,
            bytes: 5000,
            refuses,
            has_machine,
            room_bytes,
            health,
        }
    }

    fn replies() -> Vec<LogReply> {
        let unknown = LogInfo { keep: None, ..log() };
        let readers = ["one", "größer"].map(|name| Cursor::new(&log(), name, 5, 2)).to_vec();
        let away = [None, Some((7, "refused".to_owned()))].into_iter().zip(2..);
        let address = "db-2.internal:7000";
        let peer = |(away, node)| PeerInfo { node, address: address.into(), waited_for: node == 3, away };
        let peers = away.map(peer).collect();
        vec![
            LogReply::Done,
            LogReply::Failed { text: "why".into() },
            LogReply::Logs { logs: vec![log(), unknown] },
            LogReply::Readers { readers },
            LogReply::Peers { peers },
            LogReply::Health {
                health: NodeHealth {
                    version: "1".into(),
                    lone_write: "ring".into(),
                    io: IoDriver::Portable,
                    certificate_not_after: Some(9),
                    metrics: None,
                    ready: false,
                    ready_for_reads: true,
                    disk_free_bytes: Some(0),
                    problems: vec!["one".into()],
                    clock_ms: 5,
                    links: vec![LinkHealth {
                        node: 2,
                        round_trip: Duration::from_micros(80_100),
                        is_socket_limited: true,
                    }],
                },
            },
        ]
    }

    #[test]
    fn what_is_asked_and_answered_comes_back() {
        for request in requests() {
            let bytes = request.encode();
            assert!(bytes[0] >= 100 && Request::decode(&bytes).is_err());
            assert_eq!(LogRequest::decode(&bytes), Some(request));
        }
        for reply in replies() {
            assert_eq!(LogReply::decode(&reply.encode()), Some(reply));
        }
    }

    #[test]
    fn a_basic_reply_is_no_log_reply() {
        for text in [MALFORMED, ""] {
            assert_eq!(LogReply::decode(&ReplyV1::Failed { text: text.into() }.encode()), None);
        }
    }

    #[test]
    fn numbers_of_a_later_release_are_passed_over_and_missing_ones_are_0() {
        let reply = |numbers: &[u64]| {
            let mut bytes = MAGIC.to_vec();
            put(&mut bytes, &[REPLY_LOGS, 2]);
            put_list(&mut bytes, numbers);
            put_list(&mut bytes, &log().numbers());
            LogReply::decode(&bytes)
        };
        let later = [&log().numbers()[..], &[1, 2, 3]].concat();
        assert_eq!(reply(&later), Some(LogReply::Logs { logs: vec![log(); 2] }));
        let shorter = LogInfo { floor: 0, missing: 0, needed_copy: None, ..log() };
        assert_eq!(reply(&log().numbers()[..19]), Some(LogReply::Logs { logs: vec![shorter, log()] }));
    }

    #[test]
    fn names_are_short_and_printable() {
        for good in ["a", "nightly backup", &"x".repeat(256), "größer"] {
            assert_eq!(check_reader_name(good), Ok(()));
        }
        for (bad, words) in [
            ("", "1 to 256 bytes, and this one has 0"),
            (&*"x".repeat(257), "this one has 257"),
            ("two\nlines", "\\n"),
            ("bell\u{7}", "\\u{7}"),
            ("c1\u{85}", "\\u{85}"),
        ] {
            let text = check_reader_name(bad).unwrap_err();
            assert!(text.contains(words) && text.lines().count() == 1, "{text}");
        }
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = LogRequest::decode(&bytes);
            let _ = LogReply::decode(&bytes);
        }

        #[test]
        fn damaged_bytes_never_panic(which in 0usize..6, at in any::<prop::sample::Index>(), byte: u8, cut in any::<prop::sample::Index>()) {
            let mut bytes = replies()[which].encode();
            let (at, cut) = (at.index(bytes.len()), cut.index(bytes.len()));
            bytes[at] = byte;
            let _ = LogReply::decode(&bytes);
            let _ = LogReply::decode(&bytes[..cut]);
            let mut bytes = requests()[which].encode();
            let at = at % bytes.len();
            bytes[at] = byte;
            let _ = LogRequest::decode(&bytes);
        }
    }
}
