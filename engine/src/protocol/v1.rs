//! The basic client protocol: requests and responses on a node's port.
//!
//! A request is a wire frame of kind `CLIENT_REQUEST` whose tag is the request id. Its body is `[operation u8][0 x
//! 7][group u64]`, followed by the arguments. The response carries the same tag; its body is an rkyv archive of
//! [`ReplyV1`].

// The derive of an archived enum leaves its generated fields undocumented.
#![allow(missing_docs)]

use rkyv::rancor::Failure;
use rkyv::util::AlignedVec;
use synod_transport::frame::FRAME_BODY_BYTES_MAX;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::layouts::{
    AppendPartLayout, ChangeMembershipLayout, PlaceGroupLayout, ReadLayout, ReadPartLayout, ReadPointLayout,
    RequestHeader, SessionLayout, TransferLayout, TrimLayout,
};
use crate::api::batch::{Batch, Entries};
use crate::api::error::Error;
use crate::api::groups::{DynamicGroup, GroupError, GroupOutcome};
use crate::api::limits::{APPEND_PART_BYTES_MAX, ENTRY_BYTES_MAX, GROUPS_TOLD_MAX};
use crate::api::membership::{Membership, MembershipChange, MembershipError, MembershipOutcome};
use crate::api::outcome::{Committed, Epoch, GroupId, NodeId, Outcome, ProposeError, Rejection, TransferError};
use crate::api::placement::{PlacementError, PlacementOutcome};
use crate::api::reads::{CommittedEntries, Consistency, ReadError, ReadPoint};
pub use crate::api::shard_map::SHARDS;
use crate::codec::wire::Malformed;
use crate::codec::wire::registrations::{NODE_BYTES, decode_node, encode_node};
use crate::config::Member;
use crate::config::introductions::{NodeRegistration, RegisterError, RegisterOutcome};
use crate::stable_layout::{Bytes, archived};
use crate::state::kind::is_session;

const APPEND: u8 = 1;
const READ: u8 = 2;
const INFO: u8 = 3;
const MEMBERSHIP: u8 = 70;
const ADD_VOTER: u8 = 71;
const REMOVE_VOTER: u8 = 72;
const QUORUM: u8 = 73;
const ADD_WITNESS: u8 = 74;
const INTRODUCE: u8 = 75;
const REGISTRATIONS: u8 = 76;
const REPLACE_VOTER: u8 = 77;
const OPEN_SESSION: u8 = 60;
const CLOSE_SESSION: u8 = 61;
const READ_POINT: u8 = 40;
const TRANSFER: u8 = 41;
// Operations 80 and 81 are retired.
const GROUPS: u8 = 82;
const PLACE_GROUP: u8 = 83;
const TRIM: u8 = 90;
const APPEND_PART: u8 = 91;
const READ_PART: u8 = 92;

/// A client's request.
#[derive(Clone, Debug)]
pub enum Request {
    /// Append entries, optionally in a session.
    Append {
        /// The group.
        group: GroupId,
        /// The session id from [`Request::OpenSession`], and the first entry's sequence number, starting at 1.
        session: Option<(u64, u64)>,
        /// The entries.
        entries: Entries,
    },
    /// Append one part of an entry too large for a wire frame, optionally in a session. Send the parts consecutively,
    /// in order, on one connection. Each gets [`ReplyV1::Done`], except the last, which gets the response of an append.
    /// A part at offset 0 starts a new entry.
    AppendPart {
        /// The group.
        group: GroupId,
        /// The session id and sequence number, as in [`Request::Append`].
        session: Option<(u64, u64)>,
        /// The size of the whole entry, in bytes.
        total: u32,
        /// This part's offset in the large entry.
        offset: u32,
        /// This part of the large entry, at most 1 MiB.
        bytes: Vec<u8>,
    },
    /// Read one part of a large entry, after a [`ReplyV1::InParts`] response.
    ReadPart {
        /// The group.
        group: GroupId,
        /// The entry's index.
        index: u64,
        /// Which part of the large entry to read, from 0.
        part: u32,
    },
    /// Read committed entries.
    Read {
        /// The group.
        group: GroupId,
        /// The index of the first entry wanted.
        from_index: u64,
        /// Roughly the most bytes to return.
        bytes_max: u32,
        /// How long to wait for the first entry.
        wait_ms: u32,
    },
    /// Get the node's view of a group, a catalog, or all groups of a shard. The response is [`ReplyV1::Info`], with an
    /// empty list if there is no such group.
    Info {
        /// The id of a group or catalog, or [`SHARDS`] plus the shard's number.
        group: GroupId,
        /// The pagination cursor, for a shard only: list groups with ids above this. Repeat the request with the last
        /// id returned, until the page is empty.
        behind: GroupId,
    },
    /// Get a group's membership.
    Membership {
        /// The group.
        group: GroupId,
    },
    /// Change a group's membership.
    ChangeMembership {
        /// The group.
        group: GroupId,
        /// The membership version that the change applies to.
        version: u64,
        /// The change.
        change: MembershipChange,
        /// The node-side timeout.
        wait_ms: u32,
    },
    /// Open a session. The response is [`ReplyV1::Committed`], without entries; its slot is the session id.
    OpenSession {
        /// The group.
        group: GroupId,
    },
    /// Close a session, if it exists. The response is [`ReplyV1::Committed`], without entries.
    CloseSession {
        /// The group.
        group: GroupId,
        /// The session's id.
        session: u64,
    },
    /// ReadIndex: wait until the node has applied enough to satisfy the consistency level, and get the applied index.
    ReadPoint {
        /// The group.
        group: GroupId,
        /// The consistency level.
        consistency: Consistency,
        /// The node-side timeout.
        wait_ms: u32,
    },
    /// Transfer the leadership of a group that the node leads.
    Transfer {
        /// The group.
        group: GroupId,
        /// The new leader.
        to: NodeId,
        /// The node-side timeout.
        timeout_ms: u32,
    },
    /// Migrate a group to another shard on every node. Send it to the leader of the group's catalog.
    PlaceGroup {
        /// The group id.
        group: GroupId,
        /// The shard, counted from 0.
        shard: u32,
        /// The node-side timeout for committing the command.
        wait_ms: u32,
    },
    /// Trim a group's log on the node. The response is [`ReplyV1::Trimmed`].
    Trim {
        /// The group.
        group: GroupId,
        /// The index of the first entry to keep.
        before: u64,
        /// The node-side timeout.
        wait_ms: u32,
    },
    /// List the dynamic groups of a shard.
    Groups {
        /// [`SHARDS`] plus the shard's number.
        group: GroupId,
        /// The pagination cursor, as in [`Request::Info`].
        behind: GroupId,
    },
    /// Register a node; the receiver propagates the registration to the others. The response is
    /// [`ReplyV1::Introduced`], with the registration now in effect.
    Introduce {
        /// Any value: the request concerns no group.
        group: GroupId,
        /// The new node and its address.
        member: Member,
        /// Whether the new node is a witness.
        witness: bool,
    },
    /// List the nodes registered at run time. The response is [`ReplyV1::Introduced`].
    Introductions {
        /// Any value: the request concerns no group.
        group: GroupId,
    },
}

/// The bytes are not a valid request or response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("malformed client request: {0}")]
pub struct MalformedRequest(&'static str);

impl Request {
    /// The group that the request is for.
    pub fn group(&self) -> GroupId {
        match self {
            Self::Append { group, .. } | Self::Read { group, .. } | Self::Info { group, .. } => *group,
            Self::AppendPart { group, .. } | Self::ReadPart { group, .. } => *group,
            Self::ReadPoint { group, .. } | Self::Transfer { group, .. } | Self::Trim { group, .. } => *group,
            Self::Membership { group } | Self::ChangeMembership { group, .. } => *group,
            Self::OpenSession { group } | Self::CloseSession { group, .. } => *group,
            Self::Groups { group, .. } | Self::PlaceGroup { group, .. } => *group,
            Self::Introduce { group, .. } | Self::Introductions { group } => *group,
        }
    }

    fn operation(&self) -> u8 {
        match self {
            Self::Append { .. } => APPEND,
            Self::AppendPart { .. } => APPEND_PART,
            Self::ReadPart { .. } => READ_PART,
            Self::Read { .. } => READ,
            Self::Info { .. } => INFO,
            Self::Groups { .. } => GROUPS,
            Self::Introductions { .. } => REGISTRATIONS,
            Self::Introduce { .. } => INTRODUCE,
            Self::PlaceGroup { .. } => PLACE_GROUP,
            Self::Membership { .. } => MEMBERSHIP,
            Self::ChangeMembership { change, .. } => match change {
                MembershipChange::Add(_) => ADD_VOTER,
                MembershipChange::AddWitness(_) => ADD_WITNESS,
                MembershipChange::Remove(_) => REMOVE_VOTER,
                MembershipChange::Replace(..) => REPLACE_VOTER,
                MembershipChange::Quorum(_) => QUORUM,
            },
            Self::OpenSession { .. } => OPEN_SESSION,
            Self::CloseSession { .. } => CLOSE_SESSION,
            Self::Transfer { .. } => TRANSFER,
            Self::Trim { .. } => TRIM,
            Self::ReadPoint { .. } => READ_POINT,
        }
    }

    /// Encodes the request as a wire frame body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = RequestHeader::new(self.operation(), self.group()).as_bytes().to_vec();
        match *self {
            Self::Append { session, ref entries, .. } => {
                put(&mut out, &SessionLayout::new(session));
                for part in entries.parts(&mut Vec::new()) {
                    out.extend_from_slice(part);
                }
            }
            Self::AppendPart { session, total, offset, ref bytes, .. } => {
                put(&mut out, &SessionLayout::new(session));
                put(&mut out, &AppendPartLayout { total: total.into(), offset: offset.into() });
                out.extend_from_slice(bytes);
            }
            Self::ReadPart { index, part, .. } => {
                put(&mut out, &ReadPartLayout { index: index.into(), part: u64::from(part).into() });
            }
            Self::Read { from_index, bytes_max, wait_ms, .. } => {
                let read =
                    ReadLayout { from_index: from_index.into(), bytes_max: bytes_max.into(), wait_ms: wait_ms.into() };
                put(&mut out, &read);
            }
            Self::Info { behind, .. } | Self::Groups { behind, .. } => put(&mut out, &U64::new(behind)),
            Self::Introductions { .. } | Self::Membership { .. } | Self::OpenSession { .. } => {}
            Self::Introduce { member, witness, .. } => put(&mut out, &encode_node(member, witness)),
            Self::PlaceGroup { shard, wait_ms, .. } => {
                put(&mut out, &PlaceGroupLayout { wait_ms: wait_ms.into(), shard: shard.into() });
            }
            Self::ChangeMembership { version, change, wait_ms, .. } => {
                let operand = match change {
                    MembershipChange::Add(node)
                    | MembershipChange::AddWitness(node)
                    | MembershipChange::Remove(node)
                    | MembershipChange::Replace(_, node) => node,
                    MembershipChange::Quorum(phase_2) => u64::from(phase_2),
                };
                let arguments = ChangeMembershipLayout {
                    version: version.into(),
                    operand: operand.into(),
                    wait_ms: wait_ms.into(),
                };
                put(&mut out, &arguments);
                if let MembershipChange::Replace(old, _) = change {
                    put(&mut out, &U64::new(old));
                }
            }
            Self::CloseSession { session, .. } => put(&mut out, &U64::new(session)),
            Self::Transfer { to, timeout_ms, .. } => {
                put(&mut out, &TransferLayout { to: to.into(), timeout_ms: u64::from(timeout_ms).into() });
            }
            Self::Trim { before, wait_ms, .. } => {
                put(&mut out, &TrimLayout { before: before.into(), wait_ms: wait_ms.into() });
            }
            Self::ReadPoint { consistency, wait_ms, .. } => {
                let (level, index) = match consistency {
                    Consistency::Linearizable => (0, 0),
                    Consistency::Quorum => (1, 0),
                    Consistency::AtLeast(index) => (2, index),
                    Consistency::Stale => (3, 0),
                };
                let read =
                    ReadPointLayout { index: index.into(), consistency: U32::new(level), wait_ms: wait_ms.into() };
                put(&mut out, &read);
            }
        }
        out
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// If the request is malformed.
    pub fn decode(body: &[u8]) -> Result<Self, MalformedRequest> {
        let (header, rest) = take::<RequestHeader>(body)?;
        let group = header.group.get();
        match header.operation {
            APPEND => {
                let (session, body) = take::<SessionLayout>(rest)?;
                let session = check_session(session)?;
                let batch = Batch::decode(body).map_err(|_| MalformedRequest("the entries"))?;
                let mut entries = Entries::new();
                for entry in batch.iter() {
                    if entry.len() > ENTRY_BYTES_MAX {
                        return Err(MalformedRequest("a large entry that does not come in parts"));
                    }
                    entries.push(entry).map_err(|_| MalformedRequest("an entry or a batch over its limit"))?;
                }
                Ok(Self::Append { group, session, entries })
            }
            APPEND_PART => {
                let (session, rest) = take::<SessionLayout>(rest)?;
                let session = check_session(session)?;
                let (part, bytes) = take::<AppendPartLayout>(rest)?;
                let total = part.total.get();
                let offset = part.offset.get();
                let end = (offset as usize).saturating_add(bytes.len());
                if bytes.is_empty() || bytes.len() > APPEND_PART_BYTES_MAX || end > total as usize {
                    return Err(MalformedRequest("the offset of a part"));
                }
                Ok(Self::AppendPart { group, session, total, offset, bytes: bytes.to_vec() })
            }
            READ_PART => {
                let read: &ReadPartLayout = exactly(rest, "the length of a read")?;
                let part = u32::try_from(read.part.get()).map_err(|_| MalformedRequest("the number of a part"))?;
                Ok(Self::ReadPart { group, index: read.index.get(), part })
            }
            READ => {
                let read: &ReadLayout = exactly(rest, "the length of a read")?;
                Ok(Self::Read {
                    group,
                    from_index: read.from_index.get(),
                    bytes_max: read.bytes_max.get(),
                    wait_ms: read.wait_ms.get(),
                })
            }
            operation @ (INFO | GROUPS) => {
                let behind = exactly::<U64>(rest, "the length of a group listing request")?.get();
                if behind > 0 && group < SHARDS {
                    return Err(MalformedRequest("a page cursor for a single group"));
                }
                Ok(if operation == INFO { Self::Info { group, behind } } else { Self::Groups { group, behind } })
            }
            REGISTRATIONS if rest.is_empty() => Ok(Self::Introductions { group }),
            INTRODUCE => {
                let node: &[u8; NODE_BYTES] = exactly(rest, "the length of a registration")?;
                let (member, witness) = decode_node(node).map_err(|Malformed(text)| MalformedRequest(text))?;
                Ok(Self::Introduce { group, member, witness })
            }
            PLACE_GROUP => {
                let command: &PlaceGroupLayout = exactly(rest, "the length of a group command")?;
                Ok(Self::PlaceGroup { group, shard: command.shard.get(), wait_ms: command.wait_ms.get() })
            }
            MEMBERSHIP if rest.is_empty() => Ok(Self::Membership { group }),
            operation @ (ADD_VOTER | ADD_WITNESS | REMOVE_VOTER | REPLACE_VOTER | QUORUM) => {
                const WRONG_LENGTH: &str = "the length of a change of voters";
                let (arguments, rest) =
                    ChangeMembershipLayout::ref_from_prefix(rest).map_err(|_| MalformedRequest(WRONG_LENGTH))?;
                let operand = arguments.operand.get();
                let change = match operation {
                    REPLACE_VOTER => MembershipChange::Replace(exactly::<U64>(rest, WRONG_LENGTH)?.get(), operand),
                    _ if !rest.is_empty() => return Err(MalformedRequest(WRONG_LENGTH)),
                    ADD_VOTER => MembershipChange::Add(operand),
                    ADD_WITNESS => MembershipChange::AddWitness(operand),
                    REMOVE_VOTER => MembershipChange::Remove(operand),
                    _ => MembershipChange::Quorum(u16::try_from(operand).map_err(|_| MalformedRequest("the quorum"))?),
                };
                let version = arguments.version.get();
                Ok(Self::ChangeMembership { group, version, change, wait_ms: arguments.wait_ms.get() })
            }
            OPEN_SESSION if rest.is_empty() => Ok(Self::OpenSession { group }),
            CLOSE_SESSION => {
                let session = exactly::<U64>(rest, "the session's id")?.get();
                if !is_session(session) {
                    return Err(MalformedRequest("the session's id"));
                }
                Ok(Self::CloseSession { group, session })
            }
            TRANSFER => {
                let transfer: &TransferLayout = exactly(rest, "the length of a transfer")?;
                let timeout_ms = u32::try_from(transfer.timeout_ms.get())
                    .map_err(|_| MalformedRequest("the timeout of a transfer"))?;
                Ok(Self::Transfer { group, to: transfer.to.get(), timeout_ms })
            }
            TRIM => {
                let trim: &TrimLayout = exactly(rest, "the length of a trim command")?;
                Ok(Self::Trim { group, before: trim.before.get(), wait_ms: trim.wait_ms.get() })
            }
            READ_POINT => {
                let read: &ReadPointLayout = exactly(rest, "the length of a read")?;
                let consistency = match (read.consistency.get(), read.index.get()) {
                    (0, 0) => Consistency::Linearizable,
                    (1, 0) => Consistency::Quorum,
                    (2, index) => Consistency::AtLeast(index),
                    (3, 0) => Consistency::Stale,
                    _ => return Err(MalformedRequest("the consistency of a read")),
                };
                Ok(Self::ReadPoint { group, consistency, wait_ms: read.wait_ms.get() })
            }
            _ => Err(MalformedRequest("the operation")),
        }
    }
}

/// Appends the encoding of a [`Request::Append`] outside a session, whose entries `write` appends one by one.
pub(crate) fn encode_append_with(
    out: &mut Vec<u8>,
    group: GroupId,
    count: usize,
    mut write: impl FnMut(usize, &mut Vec<u8>),
) {
    put(out, &RequestHeader::new(APPEND, group));
    put(out, &SessionLayout::new(None));
    out.extend_from_slice(&(count as u32).to_le_bytes());
    let ends = out.len();
    let start = ends + 4 * count;
    out.resize(start, 0);
    for position in 0..count {
        write(position, out);
        let end = (out.len() - start) as u32;
        out[ends + 4 * position..][..4].copy_from_slice(&end.to_le_bytes());
    }
}

#[inline]
fn put(out: &mut Vec<u8>, layout: &(impl IntoBytes + Immutable)) {
    out.extend_from_slice(layout.as_bytes());
}

/// Splits a layout off the front of `bytes`.
#[inline]
fn take<T: FromBytes + KnownLayout + Immutable>(bytes: &[u8]) -> Result<(&T, &[u8]), MalformedRequest> {
    T::ref_from_prefix(bytes).map_err(|_| MalformedRequest("too short"))
}

/// Reads a layout that is all of `bytes`. `problem` is the error's text for any other length.
#[inline]
fn exactly<'a, T: FromBytes + KnownLayout + Immutable>(
    bytes: &'a [u8],
    problem: &'static str,
) -> Result<&'a T, MalformedRequest> {
    T::ref_from_bytes(bytes).map_err(|_| MalformedRequest(problem))
}

/// Returns a request's session id and first sequence number, or `None` outside a session.
fn check_session(layout: &SessionLayout) -> Result<Option<(u64, u64)>, MalformedRequest> {
    match (layout.session.get(), layout.sequence.get()) {
        (0, 0) => Ok(None),
        (0, _) | (_, 0) => Err(MalformedRequest("an incomplete session")),
        // Other ids would make the batch a command or a request: see `state::kind`.
        (session, _) if !is_session(session) => Err(MalformedRequest("the session's id")),
        (session, sequence) => Ok(Some((session, sequence))),
    }
}

/// The maximum size of a group listing in a wire frame.
const LIST_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize / 2;
const _: () = assert!(GROUPS_TOLD_MAX * size_of::<ArchivedGroupInfoV1>() <= LIST_BYTES_MAX);
const _: () = assert!(GROUPS_TOLD_MAX * size_of::<ArchivedMadeGroupV1>() <= LIST_BYTES_MAX);

archived! {
    /// One node's view of a group.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub struct GroupInfoV1 {
        /// The group.
        pub group: u64,
        /// The leader, or 0 if unknown.
        pub leader: u64,
        /// The epoch (like a Raft term) if this node is the leader and accepts proposals, otherwise 0.
        pub epoch: u64,
        /// The end of the contiguous prefix of chosen slots: the commit index, in slots.
        pub chosen_slot: u64,
        /// The last slot applied.
        pub applied_slot: u64,
        /// The index that the next committed entry gets.
        pub next_index: u64,
        /// The first index that can be read.
        pub first_index: u64,
        /// The running checksum of the log up to `applied_slot`.
        pub chain: u32,
        /// Elections won here since the node started.
        pub elections: u64,
        /// The version of this replica's current configuration, which counts membership and quorum changes.
        pub configuration: u64,
        /// The phase 1 quorum: the number of voters needed to elect a leader.
        pub phase_1: u32,
        /// The phase 2 quorum: the number of voters needed to choose an entry.
        pub phase_2: u32,
        /// Whether this replica votes. If not, it is catching up, or waiting for first contact with all nodes.
        pub votes: bool,
        /// Whether this replica is a witness, which stores votes but no entries.
        pub witness: bool,
        /// Whether this node is the leader and holds a lease, and so serves linearizable reads locally. The lease is
        /// acquired lazily, by the first such read.
        pub lease: bool,
        /// The last index that this node's newest checkpoint covers; 0: there is none.
        pub checkpoint_index: u64,
        /// The lowest index that a reader has pinned against trimming on this node; 0 if there is no pin.
        pub pinned_index: u64,
        /// The number of readers that have pinned the group's log against trimming on this node.
        pub pins: u64,
        /// Seconds until the oldest reader's pin on the log expires, unless it is renewed.
        pub pin_seconds: u64,
        /// The size of the shard's WAL, in bytes.
        pub log_bytes: u64,
        /// The WAL size at which proposals are rejected.
        pub log_bytes_max: u64,
        /// The group's shard, counted from 0.
        pub shard: u32,
    }
}

archived! {
    /// A node's response.
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub enum ReplyV1 {
        /// The entries are committed.
        Committed {
            /// The slot that holds the entries.
            slot: u64,
            /// The index of the first entry.
            first_index: u64,
            /// The number of entries.
            count: u32,
        },
        /// The session already committed the entries, but no longer remembers their position.
        Duplicate,
        /// The sequence number is not the next one in the session.
        OutOfSession,
        /// The entries never take effect.
        Superseded,
        /// The entries may or may not take effect.
        Unknown,
        /// The request was rejected before it was proposed.
        Rejected {
            /// The reason.
            rejection: RejectionV1,
            /// The leader, or 0.
            leader: u64,
        },
        /// Committed entries.
        Entries {
            /// The index of the first entry.
            first_index: u64,
            /// The index that the next committed entry gets.
            next_index: u64,
            /// Where each entry ends in `bytes`.
            ends: Vec<u32>,
            /// The entries' bytes.
            bytes: Vec<u8> as Bytes,
        },
        /// A read's start index has been trimmed, or a trim request has completed.
        Trimmed {
            /// The log's first index.
            first_index: u64,
        },
        /// The node's status.
        Info {
            /// The responding node.
            node: u64,
            /// The node's process id.
            process: u32,
            /// The node's shard count. Unless it was migrated, a static group is on shard `id % shards`.
            shards: u32,
            /// The requested groups.
            groups: Vec<GroupInfoV1>,
        },
        /// A group's membership.
        Membership {
            /// The membership version, incremented by each change.
            version: u64,
            /// The phase 1 quorum: the number of voters needed to elect a leader.
            phase_1: u32,
            /// The phase 2 quorum: the number of voters needed to choose a value.
            phase_2: u32,
            /// Whether both quorums are majorities that follow the number of voters.
            majority: bool,
            /// The nodes that vote.
            voters: Vec<u64>,
            /// The voters that are witnesses.
            witnesses: Vec<u64>,
            /// The non-voting nodes.
            learners: Vec<u64>,
        },
        /// The request failed.
        Failed {
            /// The reason.
            text: String,
        },
        /// The session has ended. This attempt has no effect, but an earlier one may have.
        SessionExpired,
        /// A read index.
        Point {
            /// The last applied index.
            index: u64,
            /// The epoch number of the leader that confirmed the read; 0 if no confirmation was needed.
            epoch: u64,
        },
        /// The request succeeded.
        Done,
        /// The entry at this index is so large that it must be read in parts, with [`Request::ReadPart`].
        InParts {
            /// The entry's index.
            index: u64,
            /// The number of parts that the entry is split into.
            parts: u32,
            /// The index that the next committed entry gets.
            next_index: u64,
        },
        /// One part of a large entry.
        Part {
            /// The entry's index.
            index: u64,
            /// Which part of the large entry this is, from 0.
            part: u32,
            /// The number of parts that the entry is split into.
            parts: u32,
            /// The index that the next committed entry gets.
            next_index: u64,
            /// The bytes of this part of the entry.
            bytes: Vec<u8> as Bytes,
        },
        /// The group that a command affected, or a page of a shard's dynamic groups.
        Groups {
            /// The groups.
            groups: Vec<MadeGroupV1>,
        },
        /// The result of registering a node, or the list of registered nodes.
        Introduced {
            /// The registrations in effect, sorted by node id.
            nodes: Vec<IntroductionV1>,
        },
    }
}

archived! {
    /// A node's registration ([`NodeRegistration`]) on the wire.
    #[doc(alias = "NodeRegistrationV1")]
    #[derive(Clone, PartialEq, Eq, Debug)]
    pub struct IntroductionV1 {
        /// The node.
        pub node: u64,
        /// The node's address, as text.
        pub address: String,
        /// Whether the node is a witness.
        pub witness: bool,
        /// The registration's version.
        pub version: u64,
    }
}

impl IntroductionV1 {
    /// Converts from the wire form; `None` if the address is invalid.
    pub(crate) fn decode(&self) -> Option<NodeRegistration> {
        let Self { node, address, witness, version } = self;
        Some(NodeRegistration { node: *node, address: address.parse().ok()?, witness: *witness, version: *version })
    }
}

impl From<&[NodeRegistration]> for ReplyV1 {
    fn from(list: &[NodeRegistration]) -> Self {
        let node = |registration: &NodeRegistration| {
            let NodeRegistration { node, address, witness, version } = *registration;
            IntroductionV1 { node, address: address.to_string(), witness, version }
        };
        Self::Introduced { nodes: list.iter().map(node).collect() }
    }
}

impl From<Vec<NodeRegistration>> for ReplyV1 {
    fn from(list: Vec<NodeRegistration>) -> Self {
        list.as_slice().into()
    }
}

impl From<RegisterOutcome> for ReplyV1 {
    fn from(outcome: RegisterOutcome) -> Self {
        match outcome {
            Ok(introduction) => (&[introduction][..]).into(),
            Err(RegisterError::Rejected(rejection)) => rejected(rejection),
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

archived! {
    /// A dynamic group ([`DynamicGroup`]) on the wire.
    #[doc(alias = "DynamicGroupV1")]
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub struct MadeGroupV1 {
        /// The group id.
        pub group: u64,
        /// The group's unique id (uid): unlike the group id, it is never reused.
        pub uid: u128,
        /// Whether the group is dropped or being dropped.
        pub ending: bool,
    }
}

impl From<Vec<DynamicGroup>> for ReplyV1 {
    fn from(groups: Vec<DynamicGroup>) -> Self {
        let to_wire = |DynamicGroup { group, uid, ending }| MadeGroupV1 { group, uid, ending };
        Self::Groups { groups: groups.into_iter().map(to_wire).collect() }
    }
}

impl From<GroupOutcome> for ReplyV1 {
    fn from(outcome: GroupOutcome) -> Self {
        match outcome {
            Ok(group) => vec![group].into(),
            Err(GroupError::Rejected(rejection)) => rejected(rejection),
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

archived! {
    /// A [`Rejection`] on the wire.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum RejectionV1 {
        /// This node is not the leader.
        NotLeader,
        /// Backpressure: retry later.
        Overloaded {
            /// The exhausted resource: the position of the [`Overload`](crate::error::Overload) variant.
            what: u8,
            /// The suggested retry delay, in milliseconds.
            retry_after_ms: u32,
        },
        /// The entry or batch is too large: split it.
        TooLarge,
        /// There is no such group.
        UnknownGroup,
        /// The proposer is closed: open a new one.
        HandleClosed,
        /// The node is stopping.
        Stopping,
        /// The group is being dropped.
        GroupDropped,
        /// The state machine rejected the entry.
        Refused,
    }
}

impl ReplyV1 {
    /// Encodes the response as a wire frame body.
    pub fn encode(&self) -> AlignedVec {
        rkyv::to_bytes::<Failure>(self).expect("a reply of plain types always has an archive")
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// If the response is malformed.
    pub fn decode(body: &[u8]) -> Result<Self, MalformedRequest> {
        let mut copy = AlignedVec::<16>::new();
        let aligned = if body.as_ptr().addr().is_multiple_of(16) {
            body
        } else {
            copy.extend_from_slice(body);
            &copy
        };
        let archived = rkyv::access::<ArchivedReplyV1, Failure>(aligned).map_err(|_| MalformedRequest("the reply"))?;
        rkyv::deserialize::<Self, Failure>(archived).map_err(|_| MalformedRequest("the reply"))
    }
}

impl From<Outcome> for ReplyV1 {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Ok(Committed { slot, first_index, count }) => Self::Committed { slot, first_index, count },
            Err(ProposeError::Duplicate) => Self::Duplicate,
            Err(ProposeError::OutOfSession) => Self::OutOfSession,
            Err(ProposeError::SessionExpired) => Self::SessionExpired,
            Err(ProposeError::Superseded) => Self::Superseded,
            Err(ProposeError::Unknown) => Self::Unknown,
            Err(ProposeError::Rejected(rejection)) => rejected(rejection),
        }
    }
}

/// Converts a placement outcome to its response.
pub(crate) fn placement_reply(outcome: PlacementOutcome) -> ReplyV1 {
    match outcome {
        Ok(slot) => ReplyV1::Committed { slot, first_index: 0, count: 0 },
        Err(PlacementError::Rejected(rejection)) => rejected(rejection),
        Err(error) => ReplyV1::Failed { text: error.to_string() },
    }
}

/// Converts a rejection to its response.
pub(crate) fn rejected(rejection: Rejection) -> ReplyV1 {
    let (rejection, leader) = match rejection {
        Rejection::NotLeader { leader } => (RejectionV1::NotLeader, leader.unwrap_or(0)),
        Rejection::Overloaded { what, retry_after_ms } => {
            (RejectionV1::Overloaded { what: what as u8, retry_after_ms }, 0)
        }
        Rejection::TooLarge => (RejectionV1::TooLarge, 0),
        Rejection::UnknownGroup => (RejectionV1::UnknownGroup, 0),
        Rejection::HandleClosed => (RejectionV1::HandleClosed, 0),
        Rejection::Stopping => (RejectionV1::Stopping, 0),
        Rejection::GroupDropped => (RejectionV1::GroupDropped, 0),
        Rejection::Refused => (RejectionV1::Refused, 0),
    };
    ReplyV1::Rejected { rejection, leader }
}

impl From<Result<(), TransferError>> for ReplyV1 {
    fn from(result: Result<(), TransferError>) -> Self {
        match result {
            Ok(()) => Self::Done,
            Err(TransferError::NotLeader { leader }) => {
                Self::Rejected { rejection: RejectionV1::NotLeader, leader: leader.unwrap_or(0) }
            }
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

impl From<Result<u64, Error>> for ReplyV1 {
    fn from(response: Result<u64, Error>) -> Self {
        response.map_err(|error| error.to_string()).into()
    }
}

impl From<Result<u64, String>> for ReplyV1 {
    fn from(response: Result<u64, String>) -> Self {
        match response {
            Ok(first_index) => Self::Trimmed { first_index },
            Err(text) => Self::Failed { text },
        }
    }
}

impl From<Result<CommittedEntries, ReadError>> for ReplyV1 {
    fn from(response: Result<CommittedEntries, ReadError>) -> Self {
        match response {
            Ok(CommittedEntries { first_index, next_index, parts, .. }) if parts > 0 => {
                Self::InParts { index: first_index, parts, next_index }
            }
            Ok(CommittedEntries { first_index, entries, next_index, .. }) => {
                Self::Entries { first_index, next_index, ends: entries.ends.into_vec(), bytes: entries.bytes }
            }
            Err(ReadError::Trimmed { first_index }) => Self::Trimmed { first_index },
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

impl From<Result<ReadPoint, ReadError>> for ReplyV1 {
    fn from(result: Result<ReadPoint, ReadError>) -> Self {
        match result {
            Ok(ReadPoint { index, epoch }) => Self::Point { index, epoch: epoch.map_or(0, Epoch::number) },
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

impl From<Membership> for ReplyV1 {
    fn from(membership: Membership) -> Self {
        let Membership { version, phase_1, phase_2, majority, voters, witnesses, learners } = membership;
        let phase_1 = phase_1 as u32;
        let phase_2 = phase_2 as u32;
        Self::Membership { version, phase_1, phase_2, majority, voters, witnesses, learners }
    }
}

impl From<Result<Membership, Rejection>> for ReplyV1 {
    fn from(result: Result<Membership, Rejection>) -> Self {
        result.map_or_else(rejected, Self::from)
    }
}

impl From<MembershipOutcome> for ReplyV1 {
    fn from(outcome: MembershipOutcome) -> Self {
        match outcome {
            Ok(membership) => membership.into(),
            Err(MembershipError::Rejected(rejection)) => rejected(rejection),
            Err(error) => Self::Failed { text: error.to_string() },
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use synod_core::Slot;

    use super::*;
    use crate::state::kind::KindFields;
    use crate::state::sessions::command::Command;

    #[test]
    fn requests_come_back() {
        let entries = Entries::one(b"hello").unwrap();
        for request in [
            Request::Append { group: 3, session: Some((7, 1)), entries: entries.clone() },
            Request::Append { group: 3, session: None, entries },
            Request::AppendPart { group: 3, session: Some((7, 1)), total: 9, offset: 4, bytes: b"hello".to_vec() },
            Request::AppendPart { group: 3, session: None, total: 1, offset: 0, bytes: vec![7] },
            Request::ReadPart { group: 4, index: 9, part: 3 },
            Request::Read { group: 4, from_index: 9, bytes_max: 100, wait_ms: 5 },
            Request::Info { group: 1, behind: 0 },
            Request::Info { group: SHARDS + 2, behind: 7 },
            Request::Membership { group: 5 },
            Request::ChangeMembership { group: 5, version: 2, change: MembershipChange::Add(3), wait_ms: 9 },
            Request::ChangeMembership { group: 5, version: 2, change: MembershipChange::AddWitness(3), wait_ms: 9 },
            Request::ChangeMembership { group: 5, version: 2, change: MembershipChange::Remove(3), wait_ms: 9 },
            Request::ChangeMembership { group: 5, version: 2, change: MembershipChange::Replace(3, 4), wait_ms: 9 },
            Request::ChangeMembership { group: 5, version: 2, change: MembershipChange::Quorum(3), wait_ms: 9 },
            Request::OpenSession { group: 2 },
            Request::CloseSession { group: 2, session: 9 },
            Request::ReadPoint { group: 1, consistency: Consistency::Linearizable, wait_ms: 5 },
            Request::ReadPoint { group: 1, consistency: Consistency::AtLeast(9), wait_ms: 5 },
            Request::Transfer { group: 1, to: 2, timeout_ms: 5 },
            Request::Trim { group: 1, before: 7, wait_ms: 5 },
            Request::PlaceGroup { group: 9, shard: 3, wait_ms: 5 },
            Request::Groups { group: SHARDS, behind: 9 },
            Request::Introduce {
                group: 1,
                member: Member { node: 4, address: "127.0.0.1:7004".parse().unwrap() },
                witness: true,
            },
            Request::Introductions { group: 1 },
        ] {
            let bytes = request.encode();
            assert_eq!(Request::decode(&bytes).unwrap().encode(), bytes);
        }
    }

    #[test]
    fn no_client_has_the_session_of_a_command() {
        let KindFields { client, sequence } = Command::Expire { unused_since: Slot(9) }.kind_fields();
        let append =
            Request::Append { group: 1, session: Some((client, sequence)), entries: Entries::one(b"").unwrap() };
        assert!(Request::decode(&append.encode()).is_err());
        assert!(Request::decode(&Request::CloseSession { group: 1, session: client }.encode()).is_err());
    }

    #[test]
    fn only_the_groups_of_a_shard_are_a_list() {
        assert!(Request::decode(&Request::Info { group: 1, behind: 1 }.encode()).is_err());
        assert!(Request::decode(&Request::Groups { group: SHARDS - 1, behind: 1 }.encode()).is_err());
        let join_u128 = Request::Info { group: SHARDS, behind: 1 }.encode();
        assert!(
            Request::decode(&join_u128[..join_u128.len() - 1]).is_err() && Request::decode(&join_u128[..16]).is_err()
        );
    }

    #[test]
    fn parts_that_are_none_are_refused() {
        let part = |total, offset, len| {
            let bytes = vec![1; len];
            Request::decode(&Request::AppendPart { group: 1, session: None, total, offset, bytes }.encode()).is_ok()
        };
        assert!(part(10, 5, 5) && part(u32::MAX, 0, APPEND_PART_BYTES_MAX));
        assert!(!part(10, 5, 6) && !part(10, 5, 0) && !part(u32::MAX, 0, APPEND_PART_BYTES_MAX + 1));
        let large =
            Request::Append { group: 1, session: None, entries: Entries::one(&[0; ENTRY_BYTES_MAX + 1]).unwrap() };
        assert!(Request::decode(&large.encode()).is_err());
    }

    #[test]
    fn replies_come_back() {
        for reply in [
            ReplyV1::Committed { slot: 1, first_index: 2, count: 3 },
            ReplyV1::Entries { first_index: 1, next_index: 3, ends: vec![1, 2], bytes: b"ab".to_vec() },
            ReplyV1::Rejected { rejection: RejectionV1::NotLeader, leader: 2 },
            ReplyV1::Membership {
                version: 1,
                phase_1: 1,
                phase_2: 2,
                majority: false,
                voters: vec![1, 2],
                witnesses: vec![2],
                learners: vec![3],
            },
            ReplyV1::Failed { text: "why".into() },
            ReplyV1::InParts { index: 5, parts: 6, next_index: 7 },
            ReplyV1::Part { index: 5, part: 2, parts: 6, next_index: 7, bytes: b"part".to_vec() },
            ReplyV1::Point { index: 5, epoch: 6 },
            ReplyV1::Groups { groups: vec![MadeGroupV1 { group: 9, uid: u128::MAX - 2, ending: true }] },
            ReplyV1::Introduced {
                nodes: vec![IntroductionV1 { node: 4, address: "127.0.0.1:7004".into(), witness: true, version: 2 }],
            },
        ] {
            assert_eq!(ReplyV1::decode(&reply.encode()).unwrap(), reply);
        }
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Request::decode(&bytes);
            let _ = ReplyV1::decode(&bytes);
        }
    }
}
