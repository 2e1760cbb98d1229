//! The fixed parts of the handshake's bytes. [`Hello`](super::Hello), [`Extension`](super::Extension) and
//! [`HelloReply`](super::HelloReply) document the fields. Unused bytes are written as zeros, and ignored.

use zerocopy::little_endian::{U16, U32, U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::HELLO_BYTES;
use super::founders::FoundersLayout;

/// The size of a reply before its text.
pub(super) const REPLY_BYTES: usize = 112;
/// The encoded size of a [`ReplicaRule`](super::ReplicaRule).
pub(super) const RULE_BYTES: usize = 24;

const _: () = assert!(size_of::<HelloLayout>() == HELLO_BYTES);
const _: () = assert!(size_of::<ReplyLayout>() == REPLY_BYTES);
const _: () = assert!(size_of::<RuleLayout>() == RULE_BYTES);

/// The start of a hello. The rules follow, and then the address.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct HelloLayout {
    pub(super) role: U16,
    pub(super) version_min: U16,
    pub(super) version_max: U16,
    pub(super) flags: U16,
    pub(super) shard: U32,
    pub(super) shard_count: U32,
    pub(super) cluster: U128,
    pub(super) incarnation: U128,
    pub(super) target_incarnation: U128,
    pub(super) node: U64,
    pub(super) boot: U64,
    pub(super) target_node: U64,
    pub(super) wal_sequence_seen: U64,
    pub(super) replica: U128,
    pub(super) target_replica: U128,
    pub(super) seen_replica: U128,
    pub(super) founding: U32,
    pub(super) phase_2: U16,
    pub(super) rule_count: U16,
    pub(super) first_shards: U32,
    pub(super) groups: U32,
    // The remaining fields belong to the extension.
    pub(super) address_len: U16,
    _unused: [u8; 2],
    pub(super) target_shard: U32,
    pub(super) target_shard_count: U32,
    pub(super) founders: FoundersLayout,
    pub(super) sought_node: U64,
    _unused_end: [u8; 8],
}

/// The start of a reply. The text, the rules, the registrations and the facts follow, in this order.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct ReplyLayout {
    pub(super) status: U16,
    pub(super) text_len: U16,
    pub(super) shard_count: U32,
    pub(super) node: U64,
    pub(super) boot: U64,
    pub(super) wal_sequence_seen: U64,
    pub(super) incarnation: U128,
    pub(super) replica: U128,
    pub(super) target_replica: U128,
    pub(super) seen_replica: U128,
    pub(super) flags: U16,
    pub(super) rule_count: U16,
    pub(super) founding: U32,
    pub(super) first_shards: U32,
    pub(super) registrations_len: U16,
    pub(super) version_max: U16,
}

/// One replica rule.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct RuleLayout {
    pub(super) shards: U32,
    pub(super) shard: U32,
    pub(super) replica: U128,
}
