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
mod layout;

pub use facts::ClusterFacts;
pub use founders::Founders;
pub use judge::{Identity, KnownPeer, Refusal, judge, judge_release, judge_reply};

use layout::{HelloLayout, REPLY_BYTES, RULE_BYTES, ReplyLayout, RuleLayout};
use zerocopy::{FromBytes, IntoBytes};

/// The lowest supported protocol version: that of all releases up to 0.1.3.
pub const PROTOCOL_VERSION_MIN: u16 = 11;
/// The highest supported protocol version.
pub const PROTOCOL_VERSION_MAX: u16 = 12;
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
const _: () = assert!(REPLY_BYTES + REPLY_TEXT_BYTES_MAX + RULES_BYTES_MAX + facts::FACTS_BYTES <= HELLO_BYTES_MAX);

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

/// Optional fields of a [`Hello`].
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
        let layout = HelloLayout::mut_from_bytes(&mut bytes).expect("the layout has this size");
        layout.role.set(self.role as u16);
        layout.version_min.set(self.version_min);
        layout.version_max.set(self.version_max);
        layout.shard.set(self.shard);
        layout.shard_count.set(self.shard_count);
        layout.cluster.set(self.cluster);
        layout.incarnation.set(self.incarnation);
        layout.target_incarnation.set(self.target_incarnation);
        layout.node.set(self.node);
        layout.boot.set(self.boot);
        layout.target_node.set(self.target_node);
        layout.wal_sequence_seen.set(self.wal_sequence_seen);
        layout.flags.set(flags_of(self.replacement, self.founder));
        layout.replica.set(self.replica);
        layout.target_replica.set(self.target_replica);
        layout.seen_replica.set(self.seen_replica);
        layout.founding.set(self.founding);
        layout.first_shards.set(self.first_shards);
        layout.groups.set(self.groups);
        layout.rule_count.set(self.rules.len() as u16);
        layout.phase_2.set(self.phase_2);
        append_rules(&mut bytes, &self.rules);
        bytes
    }

    /// Like [`encode`](Self::encode), with an extension. An address that is too long is omitted.
    ///
    /// # Panics
    /// Like [`encode`](Self::encode).
    #[must_use]
    pub fn encode_with(&self, extension: Extension<'_>) -> Vec<u8> {
        let Extension { address, target, founders, sought_node } = extension;
        let mut bytes = self.encode();
        let (layout, _) = HelloLayout::mut_from_prefix(&mut bytes).expect("a hello starts with its layout");
        let (shard, shard_count) = target.unwrap_or_default();
        layout.target_shard.set(shard);
        layout.target_shard_count.set(shard_count);
        layout.founders = founders.encode();
        layout.sought_node.set(sought_node);
        if address.len() <= ADDRESS_BYTES_MAX {
            layout.address_len.set(address.len() as u16);
            bytes.extend_from_slice(address.as_bytes());
        }
        bytes
    }

    /// The extension in the body of a valid hello. Invalid fields count as absent.
    #[must_use]
    pub fn extension_in(bytes: &[u8]) -> Extension<'_> {
        let (layout, rest) = HelloLayout::ref_from_prefix(bytes).expect("the hello is valid");
        let address_at = usize::from(layout.rule_count.get()) * RULE_BYTES;
        let address_len = usize::from(layout.address_len.get());
        let address = match rest.get(address_at..address_at + address_len) {
            Some(address) if address_len <= ADDRESS_BYTES_MAX => std::str::from_utf8(address).unwrap_or(""),
            _ => "",
        };
        let shard = layout.target_shard.get();
        let shard_count = layout.target_shard_count.get();
        Extension {
            address,
            target: (shard < shard_count).then_some((shard, shard_count)),
            founders: Founders::decode(&layout.founders),
            sought_node: layout.sought_node.get(),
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
        let (layout, rest) = HelloLayout::ref_from_prefix(bytes).expect("the length was checked");
        let role = match layout.role.get() {
            1 => Role::Peer,
            2 => Role::Client,
            3 => Role::Caller,
            other => return Err(HelloError::Role(other)),
        };
        let hello = Self {
            role,
            version_min: layout.version_min.get(),
            version_max: layout.version_max.get(),
            cluster: layout.cluster.get(),
            node: layout.node.get(),
            incarnation: layout.incarnation.get(),
            boot: layout.boot.get(),
            target_node: layout.target_node.get(),
            target_incarnation: layout.target_incarnation.get(),
            shard: layout.shard.get(),
            shard_count: layout.shard_count.get(),
            phase_2: layout.phase_2.get(),
            replacement: layout.flags.get() & FLAG_REPLACEMENT != 0,
            founder: layout.flags.get() & FLAG_FOUNDER != 0,
            founding: layout.founding.get(),
            replica: layout.replica.get(),
            target_replica: layout.target_replica.get(),
            seen_replica: layout.seen_replica.get(),
            wal_sequence_seen: layout.wal_sequence_seen.get(),
            first_shards: layout.first_shards.get(),
            groups: layout.groups.get(),
            rules: decode_rules(rest, layout.rule_count.get())?,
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
    /// The highest protocol version that the listener supports; 0 from release 0.1.3, which supports 11.
    pub version_max: u16,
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
    /// `None` in a [bare](Self::bare) reply, and from releases up to 0.1.2.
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
            version_max: PROTOCOL_VERSION_MAX,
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
        let text = &self.text[..self.text.floor_char_boundary(REPLY_TEXT_BYTES_MAX)];
        let mut bytes = vec![0; REPLY_BYTES];
        let layout = ReplyLayout::mut_from_bytes(&mut bytes).expect("the layout has this size");
        layout.status.set(self.status as u16);
        layout.version_max.set(self.version_max);
        layout.text_len.set(text.len() as u16);
        layout.shard_count.set(self.shard_count);
        layout.node.set(self.node);
        layout.boot.set(self.boot);
        layout.wal_sequence_seen.set(self.wal_sequence_seen);
        layout.incarnation.set(self.incarnation);
        layout.replica.set(self.replica);
        layout.target_replica.set(self.target_replica);
        layout.seen_replica.set(self.seen_replica);
        layout.flags.set(flags_of(self.replacement, self.founder));
        layout.founding.set(self.founding);
        layout.rule_count.set(self.rules.len() as u16);
        layout.first_shards.set(self.first_shards);
        layout.registrations_len.set(self.registrations.len() as u16);
        bytes.extend_from_slice(text.as_bytes());
        append_rules(&mut bytes, &self.rules);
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
        if bytes.len() < REPLY_BYTES || HELLO_BYTES_MAX < bytes.len() {
            return Err(HelloError::Length(bytes.len()));
        }
        let (layout, rest) = ReplyLayout::ref_from_prefix(bytes).expect("the length was checked");
        let text_len = usize::from(layout.text_len.get());
        if text_len > rest.len() || text_len > REPLY_TEXT_BYTES_MAX {
            return Err(HelloError::Length(bytes.len()));
        }
        let (text, after_text) = rest.split_at(text_len);
        let rules = decode_rules(after_text, layout.rule_count.get())?;
        let status = HelloStatus::of_code(layout.status.get())?;
        let rules_end = rules.len() * RULE_BYTES;
        let registrations_end = rules_end + usize::from(layout.registrations_len.get());
        if registrations_end > after_text.len() || registrations_end > REPLY_REGISTRATIONS_BYTES_MAX {
            return Err(HelloError::Length(bytes.len()));
        }
        Ok(Self {
            status,
            version_max: layout.version_max.get(),
            node: layout.node.get(),
            incarnation: layout.incarnation.get(),
            boot: layout.boot.get(),
            shard_count: layout.shard_count.get(),
            replacement: layout.flags.get() & FLAG_REPLACEMENT != 0,
            founder: layout.flags.get() & FLAG_FOUNDER != 0,
            founding: layout.founding.get(),
            replica: layout.replica.get(),
            target_replica: layout.target_replica.get(),
            seen_replica: layout.seen_replica.get(),
            wal_sequence_seen: layout.wal_sequence_seen.get(),
            first_shards: layout.first_shards.get(),
            rules,
            registrations: after_text[rules_end..registrations_end].to_vec(),
            facts: ClusterFacts::decode(&after_text[registrations_end..]),
            text: String::from_utf8_lossy(text).into_owned(),
        })
    }
}

fn append_rules(bytes: &mut Vec<u8>, rules: &[ReplicaRule]) {
    assert!(rules.len() <= REPLICA_RULES_MAX, "{} rules do not fit into a handshake", rules.len());
    for rule in rules {
        let layout = RuleLayout { shards: rule.shards.into(), shard: rule.shard.into(), replica: rule.replica.into() };
        bytes.extend_from_slice(layout.as_bytes());
    }
}

/// Decodes `count` rules from the start of `bytes`.
fn decode_rules(bytes: &[u8], count: u16) -> Result<Vec<ReplicaRule>, HelloError> {
    let count = usize::from(count);
    if count > REPLICA_RULES_MAX {
        return Err(HelloError::Rules);
    }
    let (layouts, _) = <[RuleLayout]>::ref_from_prefix_with_elems(bytes, count).map_err(|_| HelloError::Rules)?;
    let mut rules = Vec::new();
    for layout in layouts {
        let rule =
            ReplicaRule { shards: layout.shards.get(), shard: layout.shard.get(), replica: layout.replica.get() };
        if rule.shard >= rule.shards {
            return Err(HelloError::Rules);
        }
        rules.push(rule);
    }
    Ok(rules)
}

fn flags_of(replacement: bool, founder: bool) -> u16 {
    let mut flags = 0;
    if replacement {
        flags |= FLAG_REPLACEMENT;
    }
    if founder {
        flags |= FLAG_FOUNDER;
    }
    flags
}

#[cfg(test)]
mod tests;
