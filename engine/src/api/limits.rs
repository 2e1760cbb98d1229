//! The engine's fixed limits.

use synod_wal::frame::FRAME_BYTES_MAX;
use synod_wal::record::RECORD_HEADER_BYTES;

/// Bytes per mebibyte.
pub(crate) const MIB: u64 = 1 << 20;
/// The largest entry that one slot holds: 1 MiB.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The largest entry: 64 MiB. An entry too large for one slot is split into parts, and is alone in its batch.
pub const LARGE_ENTRY_BYTES_MAX: usize = 64 << 20;
/// The largest body of a client's wire frame: a full batch plus the request's other fields.
pub(crate) const CLIENT_BODY_BYTES_MAX: u32 = ENTRY_BYTES_MAX as u32 + 4096;
/// The largest message that is sent in fragments: the largest entry, and the fields of its request.
pub(crate) const MESSAGE_BYTES_MAX: usize = LARGE_ENTRY_BYTES_MAX + 4096;
/// Maximum size of one part of a large entry; each part takes a slot. A WAL frame with one part, plus some room for
/// other groups, fits a 256 KiB buffer.
pub const PART_BYTES_MAX: usize = 240 << 10;
/// Maximum number of parts that a large entry is split into.
pub const PARTS_MAX: usize = LARGE_ENTRY_BYTES_MAX.div_ceil(PART_BYTES_MAX);
/// The next part of a large entry is not proposed while its group has this many slots in flight. Long links get more.
pub const PARTS_IN_FLIGHT_MAX: usize = 4;
/// Maximum parts of large entries per WAL frame (write batch); the rest of the frame is left for other groups.
pub const PARTS_PER_FRAME_MAX: usize = 2;
/// Maximum large entries per shard that are not yet fully proposed.
pub const LARGE_ENTRIES_MAX: usize = 16;
/// Maximum bytes per node of large entries that are not yet fully proposed. A low `buffer_mib` allows fewer.
pub const LARGE_BYTES_MAX: usize = 256 << 20;
/// Maximum large entries that a shard reassembles concurrently, for state machines and readers.
#[doc(alias = "REASSEMBLIES_MAX")]
pub const GATHERS_MAX: usize = 2;
/// Maximum parts of large entries reassembled per event loop iteration, to bound the latency of other groups.
pub const GATHER_PARTS_PER_TURN: usize = 16;
/// Maximum size of the part of a large entry in one client request.
pub const APPEND_PART_BYTES_MAX: usize = 1 << 20;
/// Maximum readers per shard that wait for large entries.
pub const LARGE_READS_MAX: usize = 64;
/// Maximum entries per batch.
pub const BATCH_ENTRIES_MAX: usize = 1 << 16;
/// Maximum batch size; a single larger entry gets its own batch.
pub const BATCH_BYTES_MAX: usize = 512 << 10;
/// Maximum bytes in a group's batches that are not yet proposed; further proposals are rejected as overloaded.
pub const GROUP_QUEUE_BYTES_MAX: usize = 16 << 20;
/// Maximum bytes in batches that are not yet proposed, over all groups of a shard.
pub const SHARD_QUEUE_BYTES_MAX: usize = 128 << 20;
/// Maximum slots in flight (proposed but not yet chosen) per group.
pub const WINDOW_SLOTS: u64 = 64;
/// Maximum bytes in flight (proposed but not yet chosen) per group. Long links get a wider window.
pub const WINDOW_BYTES: u64 = 4 << 20;
/// The widest window of a group. The rest of [`SHARD_WINDOW_BYTES`] is left for other groups.
pub(crate) const WIDE_WINDOW_BYTES: u64 = 24 << 20;
/// Maximum bytes proposed but not yet applied, per shard. Bounds the work that a new leader inherits.
pub const SHARD_WINDOW_BYTES: usize = 32 << 20;
/// Memory, in addition to the cache, for Paxos values not yet applied. When it is full, the shard accepts neither
/// proposals nor values that extend a log.
pub const UNAPPLIED_BYTES_MAX: usize = 128 << 20;
/// Memory, in addition to [`UNAPPLIED_BYTES_MAX`], for Paxos values that replace others or are known to be chosen.
pub const REPLACED_BYTES_MAX: usize = 64 << 20;
/// Maximum bytes queued for one state machine on an apply thread. Later batches are read back from the WAL.
pub const APPLY_QUEUE_BYTES_MAX: usize = 4 << 20;
/// Maximum bytes queued for, or being applied by, all state machines of a shard.
pub const APPLY_QUEUES_BYTES_MAX: usize = 128 << 20;
/// Maximum bytes in the send queue of a peer connection. Long links and elections get more.
pub const PEER_OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Maximum bytes in the send queue of a client connection.
pub const CLIENT_OUTBOX_BYTES_MAX: usize = 8 << 20;
/// Bytes of chosen values per catch-up response to a lagging replica; a single value may be larger. Responses are
/// larger only for a replica whose catch-up is limited by round trips.
pub const LEARN_BYTES: usize = 32 << 10;
/// Maximum size of a catch-up response, unless it is a single value or the link is long.
pub const LEARN_BYTES_MAX: usize = 1 << 20;
/// Maximum bytes of entries that one read returns.
pub const READ_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a request to [`StateMachine::query_bytes`](crate::StateMachine::query_bytes), and of its response.
pub(crate) const QUERY_BYTES_MAX: usize = 1 << 20;
/// Maximum sessions per group.
pub const SESSIONS_MAX: usize = 1024;
/// From this bit on, the id of a session or a `Proposer` tells apart the groups that have had one group id.
pub(crate) const PREFIX_SHIFT: u32 = 40;
/// Batches per session whose log positions are remembered for retries; also the limit on a session's batches in flight.
pub const POSITIONS_MAX: usize = 8;
/// Log positions that a group remembers for session retries, in addition to each session's latest.
pub const EARLIER_POSITIONS_MAX: usize = 256;
/// Maximum encoded size of a group's sessions: six integers for a session with one position and three for each earlier
/// position, at most nine bytes each, plus one byte per session for the position count.
pub const SESSIONS_BYTES_MAX: usize = SESSIONS_MAX * (6 * 9 + 1) + EARLIER_POSITIONS_MAX * 3 * 9;
/// Maximum clients whose last [request id](crate::RequestId) a group remembers for entries above 1 MiB.
/// For all others, [`request_id_mib`](crate::Config::request_id_mib) is the limit.
pub const REQUEST_CLIENTS_MAX: usize = 16 << 10;
/// Maximum bytes of state machine results that a replica caches for retries, per group.
pub const KEPT_ANSWERS_BYTES_MAX: usize = 4 << 20;
/// Bytes that one remembered request id adds to a group's summary (the WAL record of its state).
pub(crate) const REQUEST_BYTES: u64 = 32;
/// Size of the summary (the WAL record of a group's state) with three voters and no sessions, rounded up.
pub(crate) const SUMMARY_BYTES: u64 = 320;
/// Typical bytes that a session adds to a group's summary (the WAL record of its state), rounded up.
pub(crate) const SESSION_BYTES: u64 = 12;
/// A group's next summary record is written once the WAL has grown by this multiple of the size of all summaries.
pub(crate) const SUMMARY_SPACING: u64 = 8;
/// A shard's group summary records may take `wal_mib_max` divided by this: the WAL must hold several generations.
pub(crate) const SUMMARIES_DIVISOR: u64 = 5;
/// Maximum dynamic groups with a replica on every node, per [catalog](crate::admin::catalog_group). There is one catalog for
/// each shard that the cluster began with.
#[doc(alias = "DYNAMIC_GROUPS_MAX")]
pub const GROUPS_MADE_MAX: usize = 1024;
/// Maximum static groups migrated away from their default shard, per catalog.
#[doc(alias = "MIGRATED_GROUPS_MAX")]
pub const GROUPS_PLACED_MAX: usize = 1024;
/// A catalog of this size [places](crate::placement) no more groups on nodes. Three replicas take about 35 bytes.
#[doc(alias = "CATALOG_BYTES_MAX")]
pub const DIRECTORY_BYTES_MAX: usize = 768 << 10;
/// Maximum length of a zone name.
pub const ZONE_BYTES_MAX: usize = 64;
/// Maximum commands to create or drop a group that are in progress per shard.
#[doc(alias = "GROUP_COMMANDS_MAX")]
pub const GROUP_ORDERS_MAX: usize = 256;
/// Maximum messages in a shard's mailbox.
pub const MAILBOX_MAX: usize = 64 << 10;
/// Maximum bytes of proposals in a shard's mailbox, not counting large entries and very small ones.
pub const MAILBOX_BYTES_MAX: usize = 64 << 20;
/// Proposals up to this size do not count against [`MAILBOX_BYTES_MAX`]: a mailbox full of them stays within it.
pub const MAIL_BYTES_UNCOUNTED: usize = MAILBOX_BYTES_MAX / MAILBOX_MAX;
/// Maximum reads per shard that wait for a read index from the leader, or for an index to be applied.
#[doc(alias = "READ_INDEX_REQUESTS_MAX")]
pub const POINT_READS_MAX: usize = 64 << 10;
/// Maximum reads per shard that wait for entries.
pub const LOG_READS_MAX: usize = 64 << 10;
/// Page size of group listings: the client requests the next page after the last group returned.
#[doc(alias = "GROUPS_PER_PAGE_MAX")]
pub const GROUPS_TOLD_MAX: usize = 4096;
/// Maximum nodes registered at run time.
#[doc(alias = "REGISTERED_NODES_MAX")]
pub const INTRODUCED_MAX: usize = 1024;
/// Maximum client connections per shard.
pub const CLIENTS_MAX: usize = 1024;

const _: () = assert!(RECORD_HEADER_BYTES + ENTRY_BYTES_MAX + 64 + 64 <= FRAME_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX <= ENTRY_BYTES_MAX);
// A non-voting peer's member id is derived from its position in the peer list.
const _: () = assert!(INTRODUCED_MAX + synod_core::replica::VOTERS_MAX <= synod_core::MemberId::LEARNERS as usize);
const _: () = assert!(PARTS_MAX <= u16::MAX as usize);
