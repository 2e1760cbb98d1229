//! Every bound of the engine, in one table.

use synod_wal::frame::FRAME_BYTES_MAX;
use synod_wal::record::RECORD_HEADER_BYTES;

/// A mebibyte, in bytes: the unit of the config.
pub(crate) const MIB: u64 = 1 << 20;
/// The largest entry that one slot holds: 1 MiB.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The largest entry: 64 MiB. An entry too large for one slot is cut into parts, and is alone in its batch.
pub const LARGE_ENTRY_BYTES_MAX: usize = 64 << 20;
/// A part of a large entry, which takes a slot of its own. It is small enough that a log frame with one part, and some room
/// for other groups, fits a buffer of 256 KiB.
pub const PART_BYTES_MAX: usize = 240 << 10;
/// The most parts that one entry can have.
pub const PARTS_MAX: usize = LARGE_ENTRY_BYTES_MAX.div_ceil(PART_BYTES_MAX);
/// Slots in flight in a group whose large entry is being proposed: beyond this, no further part is proposed.
pub const PARTS_IN_FLIGHT_MAX: usize = 4;
/// Parts in one frame of the log: the rest of it is for other groups.
pub const PARTS_PER_FRAME_MAX: usize = 2;
/// Large entries of one shard that are not yet fully proposed.
pub const LARGE_ENTRIES_MAX: usize = 16;
/// Bytes of large entries that wait on a node until they are fully proposed.
pub const LARGE_BYTES_MAX: usize = 256 << 20;
/// Large entries that a shard reassembles at a time, for state machines and readers.
pub const GATHERS_MAX: usize = 2;
/// Parts that are reassembled in one turn, so that other groups do not wait long.
pub const GATHER_PARTS_PER_TURN: usize = 16;
/// A part of an entry in one request of a client, in bytes.
pub const APPEND_PART_BYTES_MAX: usize = 1 << 20;
/// Readers of a shard that may wait for large entries.
pub const LARGE_READS_MAX: usize = 64;
/// The most entries in one batch.
pub const BATCH_ENTRIES_MAX: usize = 1 << 16;
/// A batch closes before it grows past this; a single larger entry has a batch of its own.
pub const BATCH_BYTES_MAX: usize = 512 << 10;
/// Bytes that may wait in a group's open batches before proposals are refused as overloaded.
pub const GROUP_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Bytes that may wait in the open batches of all groups of a shard together.
pub const SHARD_QUEUE_BYTES_MAX: usize = 128 << 20;
/// Slots proposed and not yet chosen, per group.
pub const WINDOW_SLOTS: u64 = 64;
/// Bytes proposed and not yet chosen, per group.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// Bytes proposed and not yet applied, in all groups of a shard together. It bounds what a failing node leaves unfinished,
/// and so what another node must take over.
pub const SHARD_WINDOW_BYTES: usize = 32 << 20;
/// Memory beyond the cache for values that are not applied yet. When it is full, the shard takes neither proposals nor values
/// that make a log longer.
pub const UNAPPLIED_BYTES_MAX: usize = 128 << 20;
/// Memory beyond that for values that replace others, or are known to be chosen.
pub const REPLACED_BYTES_MAX: usize = 64 << 20;
/// Bytes of batches that wait for one state machine on an apply thread. It reads later ones from the log.
pub const APPLY_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Bytes of batches that wait for all state machines of a shard, or are being applied.
pub const APPLY_QUEUES_BYTES_MAX: usize = 128 << 20;
/// Bytes that may wait on one peer's connection.
pub const PEER_OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Bytes that may wait on one client's connection.
pub const CLIENT_OUTBOX_BYTES_MAX: usize = 8 << 20;
/// The chosen values that one answer to a lagging replica carries, or a single value if that is larger. Only a replica that
/// would otherwise wait for round trips gets more.
pub const LEARN_BYTES: usize = 32 << 10;
/// The most that one answer carries, unless it is a single value.
pub const LEARN_BYTES_MAX: usize = 1 << 20;
/// The bytes of entries that one read returns.
pub const READ_BYTES_MAX: usize = 1 << 20;
/// Sessions kept per group.
pub const SESSIONS_MAX: usize = 1024;
/// Batches per session whose positions are remembered, for clients that repeat them; this is also how many may be in flight.
pub const POSITIONS_MAX: usize = 8;
/// Positions remembered per group besides the last one of each session.
pub const EARLIER_POSITIONS_MAX: usize = 256;
/// The size of a group's sessions in the log: six numbers for a session with one position, and three for an earlier position,
/// each of at most nine bytes; the count of positions takes one byte.
pub const SESSIONS_BYTES_MAX: usize = SESSIONS_MAX * (6 * 9 + 1) + EARLIER_POSITIONS_MAX * 3 * 9;
/// Clients whose last [request id](crate::RequestId) a group remembers.
pub const REQUEST_CLIENTS_MAX: usize = 16 << 10;
/// Bytes of answers that a replica keeps for requests that may be repeated, per group.
pub const KEPT_ANSWERS_BYTES_MAX: usize = 4 << 20;
/// What such a client adds to a summary.
pub(crate) const REQUEST_BYTES: u64 = 32;
/// The summary of a group of three voters without sessions, rounded up.
pub(crate) const SUMMARY_BYTES: u64 = 320;
/// What a session usually adds to it, rounded up.
pub(crate) const SESSION_BYTES: u64 = 12;
/// A group gets its next summary once the log has grown by this many times the size of all summaries.
pub(crate) const SUMMARY_SPACING: u64 = 8;
/// The summaries of a shard's groups may take this part of `wal_mib_max`: the log must hold them several times over.
pub(crate) const SUMMARIES_PART: u64 = 5;
/// Groups made at run time, with a replica on every node, that a directory can have. There is one directory for each shard
/// that the cluster began with.
pub const GROUPS_MADE_MAX: usize = 1024;
/// Groups of the config that may be placed on other shards than their own, per directory.
pub const GROUPS_PLACED_MAX: usize = 1024;
/// A directory of this size [places](crate::placement) no further group on nodes. A group of three copies takes about 35
/// bytes.
pub const DIRECTORY_BYTES_MAX: usize = 768 << 10;
/// The longest name of a zone.
pub const ZONE_BYTES_MAX: usize = 64;
/// Groups that a shard may have dropped since it started: each leaves a little memory in use, and beyond this limit a leader
/// creates no more groups.
pub const GROUPS_DROPPED_MAX: usize = 1 << 16;
/// Orders to create or drop a group that a shard may have under way.
pub const GROUP_ORDERS_MAX: usize = 256;
/// Messages in a shard's mailbox.
pub const MAILBOX_MAX: usize = 64 << 10;
/// Bytes of the proposals in a shard's mailbox, besides large entries and very small ones.
pub const MAILBOX_BYTES_MAX: usize = 64 << 20;
/// A proposal of at most this many bytes is not counted: even a mailbox full of them stays within the bound.
pub const MAIL_BYTES_UNCOUNTED: usize = MAILBOX_BYTES_MAX / MAILBOX_MAX;
/// Reads per shard that wait for confirmation from a leader, or for an index.
pub const POINT_READS_MAX: usize = 64 << 10;
/// Reads per shard that wait for entries.
pub const LOG_READS_MAX: usize = 64 << 10;
/// Groups listed in one reply to a client, which asks again from the last one on for the rest.
pub const GROUPS_TOLD_MAX: usize = 4096;
/// Nodes that may be introduced to a running cluster.
pub const INTRODUCED_MAX: usize = 1024;
/// Client connections per shard.
pub const CLIENTS_MAX: usize = 1024;

const _: () = assert!(RECORD_HEADER_BYTES + ENTRY_BYTES_MAX + 64 + 64 <= FRAME_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX <= ENTRY_BYTES_MAX);
// A peer without a vote is addressed by its place.
const _: () = assert!(INTRODUCED_MAX + synod_core::replica::VOTERS_MAX <= synod_core::MemberId::LEARNERS as usize);
const _: () = assert!(PARTS_MAX <= u16::MAX as usize);
