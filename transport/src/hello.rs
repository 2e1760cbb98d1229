//! The handshake: the first frame in each direction.
//!
//! Invariants:
//! - A decoded [`Hello`] has a known role, a non-empty version range and, for a peer, a shard below its shard count.
//! - Bytes after the known fields are written as zeros and ignored. A later release may use them; its version range
//!   says whether they are optional.
//! - The dialer sends nothing after its hello until the reply has arrived.

mod facts;
mod founders;
mod judge;

pub use facts::ClusterFacts;
pub use founders::Founders;
pub use judge::{Identity, KnownPeer, Refusal, judge, judge_reply};

use crate::bytes::{get_u16, get_u32, get_u64, get_u128, put_u16, put_u32, put_u64, put_u128};

/// The lowest supported protocol version.
pub const PROTOCOL_VERSION_MIN: u16 = 11;
/// The highest supported protocol version.
pub const PROTOCOL_VERSION_MAX: u16 = 11;
/// The size of a hello's body in this release, without the [`ReplicaRule`]s after it.
pub const HELLO_BYTES: usize = 256;
/// The most [`ReplicaRule`]s that fit into a handshake.
pub const REPLICA_RULES_MAX: usize = 128;
/// The longest body accepted as a hello or a reply, in bytes. It leaves room for later releases.
pub const HELLO_BYTES_MAX: usize = 4096 - crate::frame::FRAME_HEADER_BYTES;
/// The longest text in a reply, in bytes.
pub const REPLY_TEXT_BYTES_MAX: usize = 512;
/// The size limit of [`HelloReply::registrations`]. They share this space with the replica rules.
pub const REPLY_REGISTRATIONS_BYTES_MAX: usize = RULES_BYTES_MAX;

/// The longest address that a hello carries, in bytes: the longest host name, and a port.
pub const ADDRESS_BYTES_MAX: usize = 259;

const _: () = assert!(PROTOCOL_VERSION_MIN <= PROTOCOL_VERSION_MAX);
const RULES_BYTES_MAX: usize = REPLICA_RULES_MAX * RULE_BYTES;
const _: () = assert!(HELLO_BYTES + RULES_BYTES_MAX + ADDRESS_BYTES_MAX <= HELLO_BYTES_MAX);
const _: () = assert!(REPLY_AT_TEXT + REPLY_TEXT_BYTES_MAX + RULES_BYTES_MAX + facts::FACTS_BYTES <= HELLO_BYTES_MAX);
const _: () = assert!(AT_FOUNDERS + founders::FOUNDERS_BYTES <= AT_SOUGHT_NODE);

const AT_ROLE: usize = 0;
const AT_VERSION_MIN: usize = 2;
const AT_VERSION_MAX: usize = 4;
const AT_FLAGS: usize = 6;
const AT_SHARD: usize = 8;
const AT_SHARD_COUNT: usize = 12;
const AT_CLUSTER: usize = 16;
const AT_INCARNATION: usize = 32;
const AT_TARGET_INCARNATION: usize = 48;
const AT_NODE: usize = 64;
const AT_BOOT: usize = 72;
const AT_TARGET_NODE: usize = 80;
const AT_WAL_SEQUENCE_SEEN: usize = 88;
const AT_REPLICA: usize = 96;
const AT_TARGET_REPLICA: usize = 112;
const AT_SEEN_REPLICA: usize = 128;
const AT_FOUNDING: usize = 144;
const AT_PHASE_2: usize = 148;
const AT_RULES: usize = 150;
const AT_FIRST_SHARDS: usize = 152;
const AT_GROUPS: usize = 156;
const AT_ADDRESS_LEN: usize = 160;
const AT_TARGET_SHARD: usize = 164;
const AT_TARGET_SHARD_COUNT: usize = 168;
const AT_FOUNDERS: usize = 172;
const AT_SOUGHT_NODE: usize = 240;

const REPLY_AT_STATUS: usize = 0;
const REPLY_AT_TEXT_LEN: usize = 2;
const REPLY_AT_SHARD_COUNT: usize = 4;
const REPLY_AT_NODE: usize = 8;
const REPLY_AT_BOOT: usize = 16;
const REPLY_AT_WAL_SEQUENCE_SEEN: usize = 24;
const REPLY_AT_INCARNATION: usize = 32;
const REPLY_AT_REPLICA: usize = 48;
const REPLY_AT_TARGET_REPLICA: usize = 64;
const REPLY_AT_SEEN_REPLICA: usize = 80;
const REPLY_AT_FLAGS: usize = 96;
const REPLY_AT_RULES: usize = 98;
const REPLY_AT_FOUNDING: usize = 100;
const REPLY_AT_FIRST_SHARDS: usize = 104;
const REPLY_AT_REGISTRATIONS_LEN: usize = 108;
const REPLY_AT_TEXT: usize = 112;

/// The encoded size of a [`ReplicaRule`]: shards, shard, replica.
const RULE_BYTES: usize = 24;

const FLAG_REPLACEMENT: u16 = 1;
const FLAG_FOUNDER: u16 = 2;

/// Why a body is not a hello or a reply. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HelloError {
    /// The body is truncated or too long.
    #[error("a handshake body of {0} bytes is too short or too long: run the same release at both ends")]
    Length(usize),
    /// The role is unknown.
    #[error("role {0} is none of peer (1), client (2) and caller (3): run the same release at both ends")]
    Role(u16),
    /// The lowest version is above the highest.
    #[error("version range {min} to {max} is empty: the other end is broken")]
    VersionRange {
        /// The dialer's lowest protocol version.
        min: u16,
        /// The dialer's highest protocol version.
        max: u16,
    },
    /// A peer's shard is not below its shard count.
    #[error("shard {shard} of {shard_count} does not exist: the other end is broken")]
    Shard {
        /// The peer's shard, from 0.
        shard: u32,
        /// The peer's shard count.
        shard_count: u32,
    },
    /// A replica rule is invalid, or there are too many.
    #[error("the handshake's replica rules are invalid: run the same release at both ends")]
    Rules,
    /// The reply has a status that this program does not know.
    #[error("status {0} is unknown here: run the same release at both ends")]
    Status(u16),
}

/// The dialer's role.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A node of the cluster.
    Peer = 1,
    /// A client.
    Client = 2,
    /// A node of the cluster, for RPCs between the programs that embed the nodes.
    Caller = 3,
}

/// Assigns a replica id to groups on a node that was resharded or whose WAL was replaced. The last rule that matches a
/// group's *home* (the number that, modulo the shard count, gives its default shard) applies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaRule {
    /// A current or former shard count of the node; never 0.
    pub shards: u32,
    /// The rule matches groups whose default shard is this one, given `shards` shards; less than `shards`.
    pub shard: u32,
    /// The replica id of the matching groups.
    pub replica: u128,
}

/// The dialer's identity, and the listener that it expects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The dialer's role.
    pub role: Role,
    /// The lowest protocol version that the dialer supports.
    pub version_min: u16,
    /// The highest protocol version that the dialer supports.
    pub version_max: u16,
    /// The dialer's cluster; a client may send 0 for any cluster.
    pub cluster: u128,
    /// The dialer's node id; 0 for a client.
    pub node: u64,
    /// The random id (incarnation) of the dialer's data directory; 0 for a client.
    pub incarnation: u128,
    /// The dialer's boot count; 0 for a client.
    pub boot: u64,
    /// The expected node id of the listener.
    pub target_node: u64,
    /// The expected id (incarnation) of the listener's data directory; 0 if not known yet.
    pub target_incarnation: u128,
    /// The dialer's shard that owns this connection, from 0.
    pub shard: u32,
    /// The dialer's shard count.
    pub shard_count: u32,
    /// The cluster's initial shard count; 0 for a client.
    pub first_shards: u32,
    /// The cluster's number of static groups; 0 for a client.
    pub groups: u32,
    /// The initial phase-2 quorum size of the groups; 0 for a majority.
    pub phase_2: u16,
    /// Whether the data directory was created to replace a lost one.
    pub replacement: bool,
    /// Whether the replica may be an initial voter: its WAL is the first one of the node's first data directory.
    pub founder: bool,
    /// A fingerprint of the cluster's initial members; 0 if the data directory was created later.
    pub founding: u32,
    /// The id of the shard's WAL. Without `rules`, it is also the replica id of every group in that WAL.
    pub replica: u128,
    /// The replica ids of groups that do not use the WAL's id; at most [`REPLICA_RULES_MAX`] rules.
    pub rules: Vec<ReplicaRule>,
    /// The id of the listener shard's initial replica, once the dialer has persisted it; 0 before.
    pub target_replica: u128,
    /// The replica of the listener's shard that `wal_sequence_seen` refers to; 0 for none.
    pub seen_replica: u128,
    /// The highest sequence number of `seen_replica`'s WAL on which a received vote depended; 0 for none.
    pub wal_sequence_seen: u64,
}

/// Optional fields of a [`Hello`], which the first release does not send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Extension<'a> {
    /// The dialer's own address, or empty.
    pub address: &'a str,
    /// The target shard, and the shard count that the dialer expects the listener to have.
    pub target: Option<(u32, u32)>,
    /// The founders of a peer's cluster; empty if it knows none.
    pub founders: Founders,
    /// The node whose current address a client asks for; 0 for none.
    pub sought_node: u64,
}

impl Hello {
    /// A hello of this release, with all data directory fields zero.
    #[must_use]
    pub fn bare(role: Role, cluster: u128, target_node: u64) -> Self {
        Self {
            role,
            version_min: PROTOCOL_VERSION_MIN,
            version_max: PROTOCOL_VERSION_MAX,
            cluster,
            node: 0,
            incarnation: 0,
            boot: 0,
            target_node,
            target_incarnation: 0,
            shard: 0,
            shard_count: 0,
            first_shards: 0,
            groups: 0,
            phase_2: 0,
            replacement: false,
            founder: false,
            founding: 0,
            replica: 0,
            rules: Vec::new(),
            target_replica: 0,
            seen_replica: 0,
            wal_sequence_seen: 0,
        }
    }

    /// Whether a node without a data directory is asking what the listener knows of it. No cluster has 0 groups, so
    /// every release rejects such a hello and records nothing; the rejection's status is the response.
    #[must_use]
    pub fn is_inquiry(&self) -> bool {
        self.role == Role::Peer && self.groups == 0
    }

    /// The body of a frame of kind [`KIND_HELLO`](crate::KIND_HELLO).
    ///
    /// # Panics
    /// With more than [`REPLICA_RULES_MAX`] rules.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HELLO_BYTES];
        put_u16(&mut bytes, AT_ROLE, self.role as u16);
        put_u16(&mut bytes, AT_VERSION_MIN, self.version_min);
        put_u16(&mut bytes, AT_VERSION_MAX, self.version_max);
        put_u32(&mut bytes, AT_SHARD, self.shard);
        put_u32(&mut bytes, AT_SHARD_COUNT, self.shard_count);
        put_u128(&mut bytes, AT_CLUSTER, self.cluster);
        put_u128(&mut bytes, AT_INCARNATION, self.incarnation);
        put_u128(&mut bytes, AT_TARGET_INCARNATION, self.target_incarnation);
        put_u64(&mut bytes, AT_NODE, self.node);
        put_u64(&mut bytes, AT_BOOT, self.boot);
        put_u64(&mut bytes, AT_TARGET_NODE, self.target_node);
        put_u64(&mut bytes, AT_WAL_SEQUENCE_SEEN, self.wal_sequence_seen);
        put_u16(&mut bytes, AT_FLAGS, flags_of(self.replacement, self.founder));
        put_u128(&mut bytes, AT_REPLICA, self.replica);
        put_u128(&mut bytes, AT_TARGET_REPLICA, self.target_replica);
        put_u128(&mut bytes, AT_SEEN_REPLICA, self.seen_replica);
        put_u32(&mut bytes, AT_FOUNDING, self.founding);
        put_u32(&mut bytes, AT_FIRST_SHARDS, self.first_shards);
        put_u32(&mut bytes, AT_GROUPS, self.groups);
        put_u16(&mut bytes, AT_RULES, self.rules.len() as u16);
        put_rules(&mut bytes, &self.rules);
        put_u16(&mut bytes, AT_PHASE_2, self.phase_2);
        bytes
    }

    /// Like [`encode`](Self::encode), with an extension. An address that is too long is omitted.
    ///
    /// # Panics
    /// Like [`encode`](Self::encode).
    #[must_use]
    pub fn encode_with(&self, Extension { address, target, founders, sought_node }: Extension<'_>) -> Vec<u8> {
        let mut bytes = self.encode();
        let (shard, shard_count) = target.unwrap_or_default();
        put_u32(&mut bytes, AT_TARGET_SHARD, shard);
        put_u32(&mut bytes, AT_TARGET_SHARD_COUNT, shard_count);
        founders.put(&mut bytes, AT_FOUNDERS);
        put_u64(&mut bytes, AT_SOUGHT_NODE, sought_node);
        if address.len() <= ADDRESS_BYTES_MAX {
            put_u16(&mut bytes, AT_ADDRESS_LEN, address.len() as u16);
            bytes.extend_from_slice(address.as_bytes());
        }
        bytes
    }

    /// The extension in the body of a valid hello. Invalid fields count as absent.
    #[must_use]
    pub fn extension_in(bytes: &[u8]) -> Extension<'_> {
        let at = HELLO_BYTES + usize::from(get_u16(bytes, AT_RULES)) * RULE_BYTES;
        let len = usize::from(get_u16(bytes, AT_ADDRESS_LEN));
        let address = bytes.get(at..at + len).filter(|_| len <= ADDRESS_BYTES_MAX);
        let shard = get_u32(bytes, AT_TARGET_SHARD);
        let shard_count = get_u32(bytes, AT_TARGET_SHARD_COUNT);
        Extension {
            address: address.and_then(|address| std::str::from_utf8(address).ok()).unwrap_or(""),
            target: (shard < shard_count).then_some((shard, shard_count)),
            founders: Founders::get(bytes, AT_FOUNDERS),
            sought_node: get_u64(bytes, AT_SOUGHT_NODE),
        }
    }

    /// Decodes a hello from a wire frame's body.
    ///
    /// # Errors
    /// If the body is not a valid hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        if bytes.len() < HELLO_BYTES || HELLO_BYTES_MAX < bytes.len() {
            return Err(HelloError::Length(bytes.len()));
        }
        let role = match get_u16(bytes, AT_ROLE) {
            1 => Role::Peer,
            2 => Role::Client,
            3 => Role::Caller,
            other => return Err(HelloError::Role(other)),
        };
        let hello = Self {
            role,
            version_min: get_u16(bytes, AT_VERSION_MIN),
            version_max: get_u16(bytes, AT_VERSION_MAX),
            cluster: get_u128(bytes, AT_CLUSTER),
            node: get_u64(bytes, AT_NODE),
            incarnation: get_u128(bytes, AT_INCARNATION),
            boot: get_u64(bytes, AT_BOOT),
            target_node: get_u64(bytes, AT_TARGET_NODE),
            target_incarnation: get_u128(bytes, AT_TARGET_INCARNATION),
            shard: get_u32(bytes, AT_SHARD),
            shard_count: get_u32(bytes, AT_SHARD_COUNT),
            phase_2: get_u16(bytes, AT_PHASE_2),
            replacement: get_u16(bytes, AT_FLAGS) & FLAG_REPLACEMENT != 0,
            founder: get_u16(bytes, AT_FLAGS) & FLAG_FOUNDER != 0,
            founding: get_u32(bytes, AT_FOUNDING),
            replica: get_u128(bytes, AT_REPLICA),
            target_replica: get_u128(bytes, AT_TARGET_REPLICA),
            seen_replica: get_u128(bytes, AT_SEEN_REPLICA),
            wal_sequence_seen: get_u64(bytes, AT_WAL_SEQUENCE_SEEN),
            first_shards: get_u32(bytes, AT_FIRST_SHARDS),
            groups: get_u32(bytes, AT_GROUPS),
            rules: get_rules(bytes, HELLO_BYTES, get_u16(bytes, AT_RULES))?,
        };
        let min = hello.version_min;
        let max = hello.version_max;
        if max < min {
            return Err(HelloError::VersionRange { min, max });
        }
        let shard = hello.shard;
        let shard_count = hello.shard_count;
        if role == Role::Peer && shard_count <= shard {
            return Err(HelloError::Shard { shard, shard_count });
        }
        Ok(hello)
    }
}

/// The listener's decision on a hello.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum HelloStatus {
    /// The dialer is admitted.
    Ok = 0,
    /// The dialer and the listener belong to different clusters.
    ForeignCluster = 1,
    /// The listener is not the expected node.
    WrongNode = 2,
    /// The dialer has the listener's own node id.
    Duplicate = 3,
    /// The dialer supports only newer protocol versions.
    NewerVersion = 4,
    /// The dialer supports only older protocol versions.
    OlderVersion = 5,
    /// The listener's shard count is not the expected one.
    ShardCountDiffers = 6,
    /// The dialer's boot count decreased.
    StaleBoot = 7,
    /// A known node has a different data directory.
    OtherIncarnation = 8,
    /// The dialer is not a member of this cluster.
    UnknownNode = 9,
    /// The listener is busy: try again later.
    Busy = 10,
    /// Not a rejection: the listener has persisted the dialer's replica id. Redial with the listener's replica id.
    Greeted = 11,
    /// The dialer's data directory has been replaced.
    Replaced = 12,
    /// The two data directories were created with different initial members.
    OtherFounders = 13,
    /// The two nodes disagree on the initial phase-2 quorum size.
    QuorumDiffers = 14,
    /// The two nodes disagree on the cluster's initial shard count.
    FirstShardsDiffer = 15,
    /// The two nodes disagree on the number of static groups.
    GroupsDiffer = 16,
    /// The listener has no data directory yet, and would bootstrap the same cluster. Only for an
    /// [inquiry](Hello::is_inquiry).
    Empty = 17,
}

impl HelloStatus {
    fn of_code(code: u16) -> Result<Self, HelloError> {
        Ok(match code {
            0 => Self::Ok,
            1 => Self::ForeignCluster,
            2 => Self::WrongNode,
            3 => Self::Duplicate,
            4 => Self::NewerVersion,
            5 => Self::OlderVersion,
            6 => Self::ShardCountDiffers,
            7 => Self::StaleBoot,
            8 => Self::OtherIncarnation,
            9 => Self::UnknownNode,
            10 => Self::Busy,
            11 => Self::Greeted,
            12 => Self::Replaced,
            13 => Self::OtherFounders,
            14 => Self::QuorumDiffers,
            15 => Self::FirstShardsDiffer,
            16 => Self::GroupsDiffer,
            17 => Self::Empty,
            other => return Err(HelloError::Status(other)),
        })
    }
}

/// The listener's reply to a [`Hello`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HelloReply {
    /// Whether the dialer is admitted. If not, the connection is closed after this reply.
    pub status: HelloStatus,
    /// The listener's node id.
    pub node: u64,
    /// The random id (incarnation) of the listener's data directory.
    pub incarnation: u128,
    /// The listener's boot count.
    pub boot: u64,
    /// The listener's shard count.
    pub shard_count: u32,
    /// The cluster's initial shard count; 0 if not sent.
    pub first_shards: u32,
    /// Whether the listener's data directory was created to replace a lost one.
    pub replacement: bool,
    /// Whether the listener's replica may be an initial voter, as in [`Hello::founder`].
    pub founder: bool,
    /// A fingerprint of the cluster's initial members, as in [`Hello::founding`].
    pub founding: u32,
    /// The id of the listener shard's WAL, as in [`Hello::replica`].
    pub replica: u128,
    /// The replica ids of groups that do not use the WAL's id, as in [`Hello::rules`].
    pub rules: Vec<ReplicaRule>,
    /// The id of the dialer shard's initial replica, once the listener has persisted it; 0 before.
    pub target_replica: u128,
    /// The replica of the dialer's shard that `wal_sequence_seen` refers to; 0 for none.
    pub seen_replica: u128,
    /// The highest sequence number of `seen_replica`'s WAL on which a received vote depended; 0 for none.
    pub wal_sequence_seen: u64,
    /// In a reply to an [inquiry](Hello::is_inquiry): the registered and forgotten nodes, in the engine's encoding.
    pub registrations: Vec<u8>,
    /// `None` from releases up to 0.1.2.
    pub facts: Option<ClusterFacts>,
    /// The human-readable reason and remedy. Truncated to [`REPLY_TEXT_BYTES_MAX`] bytes.
    pub text: String,
}

impl HelloReply {
    /// A reply with all data directory fields zero.
    #[must_use]
    pub fn bare(status: HelloStatus, node: u64, text: &str) -> Self {
        Self {
            status,
            node,
            incarnation: 0,
            boot: 0,
            shard_count: 0,
            first_shards: 0,
            replacement: false,
            founder: false,
            founding: 0,
            replica: 0,
            rules: Vec::new(),
            target_replica: 0,
            seen_replica: 0,
            wal_sequence_seen: 0,
            registrations: Vec::new(),
            facts: None,
            text: text.into(),
        }
    }

    /// The body of a frame of kind [`KIND_HELLO_REPLY`](crate::KIND_HELLO_REPLY).
    ///
    /// # Panics
    /// With more than [`REPLICA_RULES_MAX`] rules.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let text = cut(&self.text, REPLY_TEXT_BYTES_MAX);
        let mut bytes = vec![0; REPLY_AT_TEXT];
        put_u16(&mut bytes, REPLY_AT_STATUS, self.status as u16);
        put_u16(&mut bytes, REPLY_AT_TEXT_LEN, text.len() as u16);
        put_u32(&mut bytes, REPLY_AT_SHARD_COUNT, self.shard_count);
        put_u64(&mut bytes, REPLY_AT_NODE, self.node);
        put_u64(&mut bytes, REPLY_AT_BOOT, self.boot);
        put_u64(&mut bytes, REPLY_AT_WAL_SEQUENCE_SEEN, self.wal_sequence_seen);
        put_u128(&mut bytes, REPLY_AT_INCARNATION, self.incarnation);
        put_u128(&mut bytes, REPLY_AT_REPLICA, self.replica);
        put_u128(&mut bytes, REPLY_AT_TARGET_REPLICA, self.target_replica);
        put_u128(&mut bytes, REPLY_AT_SEEN_REPLICA, self.seen_replica);
        put_u16(&mut bytes, REPLY_AT_FLAGS, flags_of(self.replacement, self.founder));
        put_u32(&mut bytes, REPLY_AT_FOUNDING, self.founding);
        put_u16(&mut bytes, REPLY_AT_RULES, self.rules.len() as u16);
        put_u32(&mut bytes, REPLY_AT_FIRST_SHARDS, self.first_shards);
        put_u16(&mut bytes, REPLY_AT_REGISTRATIONS_LEN, self.registrations.len() as u16);
        bytes.extend_from_slice(text.as_bytes());
        put_rules(&mut bytes, &self.rules);
        bytes.extend_from_slice(&self.registrations);
        if let Some(facts) = &self.facts {
            bytes.extend_from_slice(&facts.encode());
        }
        bytes
    }

    /// Decodes a reply from a wire frame's body. Invalid UTF-8 in its text becomes replacement characters.
    ///
    /// # Errors
    /// If the body is not a valid reply.
    pub fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        if bytes.len() < REPLY_AT_TEXT || HELLO_BYTES_MAX < bytes.len() {
            return Err(HelloError::Length(bytes.len()));
        }
        let text_len = get_u16(bytes, REPLY_AT_TEXT_LEN) as usize;
        let text = bytes.get(REPLY_AT_TEXT..REPLY_AT_TEXT + text_len);
        let Some(text) = text.filter(|text| text.len() <= REPLY_TEXT_BYTES_MAX) else {
            return Err(HelloError::Length(bytes.len()));
        };
        let rules = get_rules(bytes, REPLY_AT_TEXT + text.len(), get_u16(bytes, REPLY_AT_RULES))?;
        let start = rules.len() * RULE_BYTES;
        let end = start + usize::from(get_u16(bytes, REPLY_AT_REGISTRATIONS_LEN));
        let registrations =
            bytes[REPLY_AT_TEXT + text.len()..].get(start..end).filter(|_| end <= REPLY_REGISTRATIONS_BYTES_MAX);
        Ok(Self {
            status: HelloStatus::of_code(get_u16(bytes, REPLY_AT_STATUS))?,
            node: get_u64(bytes, REPLY_AT_NODE),
            incarnation: get_u128(bytes, REPLY_AT_INCARNATION),
            boot: get_u64(bytes, REPLY_AT_BOOT),
            shard_count: get_u32(bytes, REPLY_AT_SHARD_COUNT),
            replacement: get_u16(bytes, REPLY_AT_FLAGS) & FLAG_REPLACEMENT != 0,
            founder: get_u16(bytes, REPLY_AT_FLAGS) & FLAG_FOUNDER != 0,
            founding: get_u32(bytes, REPLY_AT_FOUNDING),
            replica: get_u128(bytes, REPLY_AT_REPLICA),
            target_replica: get_u128(bytes, REPLY_AT_TARGET_REPLICA),
            seen_replica: get_u128(bytes, REPLY_AT_SEEN_REPLICA),
            wal_sequence_seen: get_u64(bytes, REPLY_AT_WAL_SEQUENCE_SEEN),
            first_shards: get_u32(bytes, REPLY_AT_FIRST_SHARDS),
            rules,
            registrations: registrations.ok_or(HelloError::Length(bytes.len()))?.to_vec(),
            facts: bytes[REPLY_AT_TEXT + text.len()..].get(end..).and_then(ClusterFacts::decode),
            text: String::from_utf8_lossy(text).into_owned(),
        })
    }
}

fn put_rules(bytes: &mut Vec<u8>, rules: &[ReplicaRule]) {
    assert!(rules.len() <= REPLICA_RULES_MAX, "{} rules do not fit into a handshake", rules.len());
    for rule in rules {
        let at = bytes.len();
        bytes.resize(at + RULE_BYTES, 0);
        put_u32(bytes, at, rule.shards);
        put_u32(bytes, at + 4, rule.shard);
        put_u128(bytes, at + 8, rule.replica);
    }
}

fn get_rules(bytes: &[u8], at: usize, count: u16) -> Result<Vec<ReplicaRule>, HelloError> {
    let count = usize::from(count);
    let rules = bytes.get(at..at + count * RULE_BYTES).filter(|_| count <= REPLICA_RULES_MAX);
    let rule = |bytes: &[u8]| {
        let shards = get_u32(bytes, 0);
        let shard = get_u32(bytes, 4);
        let replica = get_u128(bytes, 8);
        (shard < shards).then_some(ReplicaRule { shards, shard, replica })
    };
    rules.and_then(|rules| rules.chunks_exact(RULE_BYTES).map(rule).collect()).ok_or(HelloError::Rules)
}

fn flags_of(replacement: bool, founder: bool) -> u16 {
    (if replacement { FLAG_REPLACEMENT } else { 0 }) | (if founder { FLAG_FOUNDER } else { 0 })
}

/// The longest prefix of `text` with at most `bytes_max` bytes and only whole characters.
fn cut(text: &str, bytes_max: usize) -> &str {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests;
