//! The messages for submitting entries at any node; see `docs/internals/wire_format.md`. They are framed like
//! [`log_requests`](super::log_requests).

use super::bundles::Bundle;
use super::log_requests::{MAGIC, put, put_entries, split_u128};
use super::v1::{RejectionV1, ReplyV1};
use crate::api::batch::{Batch, Entries};
use crate::api::limits::{APPEND_PART_BYTES_MAX, BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX, MESSAGE_BYTES_MAX};
use crate::api::outcome::{Committed, GroupId, NodeId};
use crate::api::request_id::RequestId;
use crate::bytes::Reader;
use crate::codec::wire::log_calls::{LogCall, LogOutcome, Operation};
use crate::state::varint;

const TERMS: u64 = 111;
const SUBMIT: u64 = 112;
const SUBMIT_TO: u64 = 113;
const UID: u64 = 114;
const LOG_CALL: u64 = 115;
const FRAGMENT: u64 = 116;
pub(super) const BUNDLE: u64 = 117;
const SUBMIT_SINCE: u64 = 124;

/// The group of a [`SubmitRequest::Terms`]. Nodes of release 0.1.3 send [`TERMS_END`] only for this and the next one.
pub(crate) const TERMS_GROUP: GroupId = GroupId::MAX;
/// Clients of release 0.1.3 also request the terms with this group, before their first query or bundle.
pub(crate) const QUERY_TERMS_GROUP: GroupId = TERMS_GROUP - 1;
/// The last number of the terms. Without it, clients of release 0.1.3 send no uids, log calls, queries or bundles.
const TERMS_END: u64 = 1;

const REPLY_TERMS: u64 = 8;
const EXECUTED: u64 = 9;
const ANSWERS_LOST: u64 = 10;
const NEEDS_UPGRADE: u64 = 11;
const ID_REUSED: u64 = 12;
const ID_OUTDATED: u64 = 13;
const PART: u64 = 14;
const REPLY_UID: u64 = 32;
const LOG_OUTCOME: u64 = 33;
const ID_EXPIRED: u64 = 34;

/// The rejections by a closed log. `leader` tells them apart from a refusal by the state machine.
pub(crate) const FENCED: ReplyV1 = ReplyV1::Rejected { rejection: RejectionV1::Refused, leader: 1 };
pub(crate) const SEALED: ReplyV1 = ReplyV1::Rejected { rejection: RejectionV1::Refused, leader: 2 };

/// Maximum total size of the state machine's results for one batch.
pub(crate) const ANSWERS_BYTES_MAX: usize = 16 << 20;
/// That limit for a batch with one of the client's own ids, whose callers have not chosen to share it.
pub(crate) const MERGED_ANSWERS_BYTES_MAX: usize = 64 << 20;
/// Maximum response size: the state machine's results, their lengths, and a header.
pub(crate) const RESPONSE_BYTES_MAX: usize = MERGED_ANSWERS_BYTES_MAX + 4 * BATCH_ENTRIES_MAX + 64;
/// A longer response is sent in parts of this size.
const RESPONSE_PART_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(crate) enum SubmitRequest {
    /// Requests the node's clock and retry window ([`Terms`]). The group only decides which role this needs.
    Terms {
        group: GroupId,
    },
    /// The deadline is absolute, on the node's clock. A relative timeout would restart at a node that resumes from a
    /// pause with the request in its socket, possibly after the group has forgotten the request id.
    ///
    /// With a uid, any other group with the id rejects the entries.
    ///
    /// `since` dates an id that has no date of its own; see [`ForwardedRequest::since`]. From protocol version 12.
    ///
    /// [`ForwardedRequest::since`]: crate::codec::wire::forwarding::ForwardedRequest::since
    Submit {
        group: GroupId,
        uid: Option<u128>,
        id: RequestId,
        since: Option<u64>,
        deadline_ns: u64,
        entries: Entries,
    },
    Bundle(Box<Bundle>),
    /// Requests a dynamic group's uid, from any node.
    Uid {
        group: GroupId,
    },
    Log {
        group: GroupId,
        call: LogCall,
        entries: Entries,
    },
    /// The next bytes of a request that exceeds a wire frame. The last fragment gets that request's response.
    Fragment {
        total: u32,
        offset: usize,
        bytes: Vec<u8>,
    },
}

/// A node's clock and retry window, which a client needs in order to submit there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Terms {
    pub(crate) clock_ns: u64,
    /// How long after its first attempt a request may be retried.
    pub(crate) repeat_ns: u64,
}

/// A state machine's result for one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    None,
    /// The result did not fit into the response.
    Omitted,
    Bytes(Vec<u8>),
}

/// Rejections and unknown outcomes are sent as a `ReplyV1` instead, as for an append.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum SubmitResponse {
    Terms(Terms),
    /// `None` if the node knows no such group, or the group is being dropped.
    Uid(Option<u128>),
    /// The log position, and the state machine's result for each entry.
    Executed(Committed, Vec<Answer>),
    AnswersLost(Option<Committed>),
    NeedsUpgrade(NodeId),
    IdReused,
    IdOutdated,
    /// Only for requests that clients of release 0.1.3 do not make. If `since` has dated the id, this attempt has no effect.
    IdExpired,
    Log(LogOutcome),
    /// A chunk of a long response. Chunks of different responses are never interleaved.
    Part {
        is_last: bool,
        bytes: Vec<u8>,
    },
}

impl SubmitRequest {
    pub(crate) fn group(&self) -> GroupId {
        match self {
            Self::Terms { group } | Self::Uid { group } | Self::Submit { group, .. } | Self::Log { group, .. } => {
                *group
            }
            Self::Bundle(bundle) => bundle.group,
            Self::Fragment { .. } => 0,
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Terms { group } => put(&mut out, &[TERMS, *group]),
            Self::Uid { group } => put(&mut out, &[UID, *group]),
            Self::Bundle(bundle) => bundle.encode_into(&mut out),
            Self::Log { group, call, entries } => return encode_log_call(*group, call, entries),
            Self::Fragment { total, offset, bytes } => {
                put(&mut out, &[FRAGMENT, 0, (*total).into(), *offset as u64]);
                out.extend_from_slice(bytes);
            }
            Self::Submit { group, uid, id, since, deadline_ns, entries } => {
                put_submit(&mut out, *group, *uid, *id, *since, *deadline_ns, entries);
            }
        }
        out
    }

    /// Whether the request that begins with these bytes is a [`SubmitRequest::Submit`].
    pub(crate) fn is_submit(start: &[u8]) -> bool {
        matches!(Reader::new(start).u64(), Some(SUBMIT | SUBMIT_TO | SUBMIT_SINCE))
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(body);
        match (reader.u64()?, reader.u64()?) {
            (TERMS, group) if reader.is_empty() => Some(Self::Terms { group }),
            (UID, group) if reader.is_empty() => Some(Self::Uid { group }),
            (BUNDLE, group) => Some(Self::Bundle(Bundle::decode(group, reader)?.into())),
            (LOG_CALL, group) => {
                let length = usize::try_from(reader.u64()?).ok()?;
                let call: LogCall = varint::decode(reader.bytes(length)?)?;
                let mut entries = Entries::new();
                if !reader.is_empty() {
                    entries.append_batch(Batch::decode(reader.rest()).ok()?, 0);
                }
                let is_only_for_nodes = matches!(call.operation, Operation::Read { .. } | Operation::GroupCommand);
                if !call.is_valid_with(&entries) || is_only_for_nodes {
                    return None;
                }
                Some(Self::Log { group, call, entries })
            }
            (FRAGMENT, 0) => {
                let total = usize::try_from(reader.u64()?).ok()?;
                let offset = usize::try_from(reader.u64()?).ok()?;
                let bytes = reader.rest();
                // A request of one fragment could nest without limit.
                let is_proper_part = (1..total).contains(&bytes.len());
                if !is_proper_part || offset > total - bytes.len() || total > MESSAGE_BYTES_MAX {
                    return None;
                }
                Some(Self::Fragment { total: total as u32, offset, bytes: bytes.to_vec() })
            }
            (kind @ (SUBMIT | SUBMIT_TO | SUBMIT_SINCE), group) => {
                let (since, kind) =
                    if kind == SUBMIT_SINCE { (Some(reader.u64()?), reader.u64()?) } else { (None, kind) };
                let uid = match kind {
                    SUBMIT => None,
                    SUBMIT_TO => Some(reader.u128()?),
                    _ => return None,
                };
                let id = RequestId { client: reader.u128()?, sequence: reader.u64()?.try_into().ok()? };
                let deadline_ns = reader.u64()?;
                let mut entries = Entries::new();
                for entry in Batch::decode(reader.rest()).ok()?.iter() {
                    entries.push(entry).ok()?;
                }
                fits(&entries).then_some(Self::Submit { group, uid, id, since, deadline_ns, entries })
            }
            _ => None,
        }
    }
}

/// Appends a [`SubmitRequest::Submit`].
pub(crate) fn put_submit(
    out: &mut Vec<u8>,
    group: GroupId,
    uid: Option<u128>,
    id: RequestId,
    since: Option<u64>,
    deadline_ns: u64,
    entries: &Entries,
) {
    out.reserve(entries.body_bytes() + 80);
    let kind = if uid.is_some() { SUBMIT_TO } else { SUBMIT };
    match since {
        Some(since) => put(out, &[SUBMIT_SINCE, group, since, kind]),
        None => put(out, &[kind, group]),
    }
    if let Some(uid) = uid {
        put(out, &split_u128(uid));
    }
    let [low, high] = split_u128(id.client);
    put(out, &[low, high, id.sequence.into(), deadline_ns]);
    put_entries(out, entries);
}

pub(crate) fn encode_log_call(group: GroupId, call: &LogCall, entries: &Entries) -> Vec<u8> {
    let mut out = Vec::with_capacity(entries.body_bytes() + 128);
    put_log_call(&mut out, group, call, entries);
    out
}

pub(crate) fn put_log_call(out: &mut Vec<u8>, group: GroupId, call: &LogCall, entries: &Entries) {
    let head = varint::encode(call);
    put(out, &[LOG_CALL, group, head.len() as u64]);
    out.extend_from_slice(&head);
    if !entries.is_empty() {
        put_entries(out, entries);
    }
}

/// The fragments of a long request.
pub(crate) fn fragments(body: &[u8]) -> impl ExactSizeIterator<Item = Vec<u8>> {
    body.chunks(APPEND_PART_BYTES_MAX).enumerate().map(|(number, bytes)| {
        let offset = number * APPEND_PART_BYTES_MAX;
        SubmitRequest::Fragment { total: body.len() as u32, offset, bytes: bytes.to_vec() }.encode()
    })
}

/// Whether these entries can be submitted together.
pub(crate) fn fits(entries: &Entries) -> bool {
    let fits_one_slot = !entries.is_empty() && entries.bytes.len() <= ENTRY_BYTES_MAX;
    fits_one_slot || entries.is_large()
}

impl Answer {
    pub(crate) fn bytes(&self) -> &[u8] {
        if let Self::Bytes(bytes) = self { bytes } else { &[] }
    }
}

impl SubmitResponse {
    pub(crate) fn answers_bytes(&self) -> usize {
        let Self::Executed(_, answers) = self else { return 0 };
        answers.iter().map(|answer| answer.bytes().len()).sum()
    }

    /// Encodes the response as one or more wire frame bodies.
    pub(crate) fn encode_in_parts(&self) -> Vec<Vec<u8>> {
        let body = self.encode();
        let count = body.len().div_ceil(RESPONSE_PART_BYTES);
        if count == 1 {
            return vec![body];
        }
        let parts = (1..).zip(body.chunks(RESPONSE_PART_BYTES));
        parts.map(|(number, bytes)| Self::Part { is_last: number == count, bytes: bytes.to_vec() }.encode()).collect()
    }

    /// Omits the largest state machine results until the others fit into `bytes_max`.
    pub(crate) fn limit_answers(&mut self, bytes_max: usize) {
        let mut total = self.answers_bytes();
        let Self::Executed(_, answers) = self else { return };
        if total <= bytes_max {
            return;
        }
        let mut by_size = Vec::from_iter(answers.iter_mut());
        by_size.sort_by_key(|answer| answer.bytes().len());
        while total > bytes_max
            && let Some(largest) = by_size.pop()
        {
            total -= largest.bytes().len();
            *largest = Answer::Omitted;
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        match self {
            Self::Terms(Terms { clock_ns, repeat_ns }) => {
                put(&mut out, &[REPLY_TERMS, *clock_ns, *repeat_ns, TERMS_END])
            }
            Self::Uid(uid) => {
                put(&mut out, &[REPLY_UID]);
                if let Some(uid) = uid {
                    put(&mut out, &split_u128(*uid));
                }
            }
            Self::Executed(committed, answers) => {
                put(&mut out, &[EXECUTED, committed.slot, committed.first_index, answers.len() as u64]);
                for answer in answers {
                    let tag = match answer {
                        Answer::None => 0,
                        Answer::Omitted => 1,
                        Answer::Bytes(bytes) => 2 + bytes.len() as u32,
                    };
                    out.extend_from_slice(&tag.to_le_bytes());
                    out.extend_from_slice(answer.bytes());
                }
            }
            Self::AnswersLost(None) => put(&mut out, &[ANSWERS_LOST]),
            Self::AnswersLost(Some(Committed { slot, first_index, count })) => {
                put(&mut out, &[ANSWERS_LOST, *slot, *first_index, (*count).into()]);
            }
            Self::NeedsUpgrade(node) => put(&mut out, &[NEEDS_UPGRADE, *node]),
            Self::IdReused => put(&mut out, &[ID_REUSED]),
            Self::IdOutdated => put(&mut out, &[ID_OUTDATED]),
            Self::IdExpired => put(&mut out, &[ID_EXPIRED]),
            Self::Log(outcome) => {
                put(&mut out, &[LOG_OUTCOME]);
                out.extend(varint::encode(outcome));
            }
            Self::Part { is_last, bytes } => {
                put(&mut out, &[PART, u64::from(*is_last)]);
                out.extend_from_slice(bytes);
            }
        }
        out
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(body.strip_prefix(&MAGIC)?);
        let response = match reader.u64()? {
            REPLY_TERMS => {
                let terms = Terms { clock_ns: reader.u64()?, repeat_ns: reader.u64()? };
                (reader.u64()? == TERMS_END).then_some(Self::Terms(terms))?
            }
            REPLY_UID if reader.is_empty() => Self::Uid(None),
            REPLY_UID => Self::Uid(Some(reader.u128()?)),
            EXECUTED => {
                let committed = take_position(reader)?;
                Self::Executed(committed, (0..committed.count).map(|_| take_answer(reader)).collect::<Option<_>>()?)
            }
            ANSWERS_LOST if reader.is_empty() => Self::AnswersLost(None),
            ANSWERS_LOST => Self::AnswersLost(Some(take_position(reader)?)),
            NEEDS_UPGRADE => Self::NeedsUpgrade(reader.u64()?),
            ID_REUSED => Self::IdReused,
            ID_OUTDATED => Self::IdOutdated,
            ID_EXPIRED => Self::IdExpired,
            LOG_OUTCOME => Self::Log(varint::decode(reader.rest())?),
            PART => {
                let is_last = match reader.u64()? {
                    0 => false,
                    1 => true,
                    _ => return None,
                };
                Self::Part { is_last, bytes: reader.rest().to_vec() }
            }
            _ => return None,
        };
        reader.is_empty().then_some(response)
    }
}

fn take_position(reader: &mut Reader<'_>) -> Option<Committed> {
    let slot = reader.u64()?;
    let first_index = reader.u64()?;
    let count = reader.u64()?;
    let is_legal = (1..=BATCH_ENTRIES_MAX as u64).contains(&count) && first_index.checked_add(count).is_some();
    is_legal.then_some(Committed { slot, first_index, count: count as u32 })
}

fn take_answer(reader: &mut Reader<'_>) -> Option<Answer> {
    Some(match reader.u32()? {
        0 => Answer::None,
        1 => Answer::Omitted,
        tag => Answer::Bytes(reader.bytes(tag as usize - 2)?.to_vec()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::log_requests::{LogReply, LogRequest};
    use crate::protocol::v1::Request;

    const AT: Committed = Committed { slot: 5, first_index: 6, count: 3 };

    fn bytes(numbers: &[u64], tail: &[u8]) -> Vec<u8> {
        numbers.iter().flat_map(|number| number.to_le_bytes()).chain(tail.iter().copied()).collect()
    }

    fn submit(uid: Option<u128>, since: Option<u64>, entries: Entries) -> SubmitRequest {
        SubmitRequest::Submit {
            group: 9,
            uid,
            id: RequestId { client: 2 << 64 | 1, sequence: 3 },
            since,
            deadline_ns: 4,
            entries,
        }
    }

    fn bundle(uid: Option<u128>, clients: &[u128], entries: &[&[u8]]) -> SubmitRequest {
        let ids = clients.iter().map(|&client| RequestId { client, sequence: 3 }).collect();
        let mut bundle = Bundle { group: 9, uid, deadline_ns: 4, ids, entries: Entries::new() };
        entries.iter().for_each(|entry| bundle.entries.append_one(entry));
        SubmitRequest::Bundle(bundle.into())
    }

    #[test]
    fn a_bundle_has_an_id_for_each_entry() {
        for request in [bundle(None, &[], &[]), bundle(None, &[1], &[b"h", b"i"]), bundle(None, &[1, 2], &[b"h"])] {
            assert!(SubmitRequest::decode(&request.encode()).is_none(), "{request:?}");
        }
    }

    #[test]
    fn requests_have_their_golden_bytes() {
        for (request, golden) in [
            (
                bundle(Some(8 << 64 | 7), &[5, 6], &[b"h", b"i"]),
                bytes(&[117, 9, 1, 7, 8, 4, 2, 5, 0, 3, 6, 0, 3], b"\x02\0\0\0\x01\0\0\0\x02\0\0\0hi"),
            ),
            (bundle(None, &[5], &[b"hi"]), bytes(&[117, 9, 0, 4, 1, 5, 0, 3], b"\x01\0\0\0\x02\0\0\0hi")),
            (SubmitRequest::Terms { group: 9 }, bytes(&[111, 9], b"")),
            (SubmitRequest::Uid { group: 9 }, bytes(&[114, 9], b"")),
            (
                submit(Some(8 << 64 | 7), None, Entries::one(b"hi").unwrap()),
                bytes(&[113, 9, 7, 8, 1, 2, 3, 4], b"\x01\0\0\0\x02\0\0\0hi"),
            ),
            (
                submit(None, Some(6), Entries::one(b"hi").unwrap()),
                bytes(&[124, 9, 6, 112, 1, 2, 3, 4], b"\x01\0\0\0\x02\0\0\0hi"),
            ),
            (submit(None, None, Entries::one(b"hi").unwrap()), bytes(&[112, 9, 1, 2, 3, 4], b"\x01\0\0\0\x02\0\0\0hi")),
        ] {
            assert_eq!(request.encode(), golden);
            assert_eq!(SubmitRequest::decode(&golden).unwrap().encode(), golden);
            assert!(Request::decode(&golden).is_err() && LogRequest::decode(&golden).is_none());
        }
        assert!(SubmitRequest::decode(&submit(None, None, Entries::new()).encode()).is_none());
        for (total, offset, is_valid) in [(5, 1, true), (5, 2, false), (4, 0, false), (u32::MAX, 0, false)] {
            let fragment = SubmitRequest::Fragment { total, offset, bytes: vec![0; 4] };
            assert_eq!(SubmitRequest::decode(&fragment.encode()).is_some(), is_valid, "{fragment:?}");
        }
    }

    #[test]
    fn responses_have_their_golden_bytes() {
        let answers = vec![Answer::None, Answer::Omitted, Answer::Bytes(b"hi".to_vec())];
        for (response, golden) in [
            (SubmitResponse::Terms(Terms { clock_ns: 1, repeat_ns: 2 }), bytes(&[8, 1, 2, 1], b"")),
            (SubmitResponse::Uid(None), bytes(&[32], b"")),
            (SubmitResponse::Uid(Some(8 << 64 | 7)), bytes(&[32, 7, 8], b"")),
            (SubmitResponse::Executed(AT, answers), bytes(&[9, 5, 6, 3], b"\0\0\0\0\x01\0\0\0\x04\0\0\0hi")),
            (SubmitResponse::AnswersLost(None), bytes(&[10], b"")),
            (SubmitResponse::AnswersLost(Some(AT)), bytes(&[10, 5, 6, 3], b"")),
            (SubmitResponse::NeedsUpgrade(2), bytes(&[11, 2], b"")),
            (SubmitResponse::IdReused, bytes(&[12], b"")),
            (SubmitResponse::IdOutdated, bytes(&[13], b"")),
            (SubmitResponse::IdExpired, bytes(&[34], b"")),
            (SubmitResponse::Part { is_last: true, bytes: b"hi".to_vec() }, bytes(&[14, 1], b"hi")),
        ] {
            let golden = [b"SYNODLOG", &golden[..]].concat();
            assert_eq!(response.encode(), golden);
            assert_eq!((SubmitResponse::decode(&golden), LogReply::decode(&golden)), (Some(response), None));
        }
        assert_eq!(SubmitResponse::decode(&[b"SYNODLOG", &bytes(&[10, 5, u64::MAX, 3], b"")[..]].concat()), None);
    }

    #[test]
    fn the_largest_answers_are_omitted_first() {
        let kept = |sizes: [usize; 3], bytes_max| {
            let mut response = SubmitResponse::Executed(AT, sizes.map(|size| Answer::Bytes(vec![0; size])).into());
            response.limit_answers(bytes_max);
            let SubmitResponse::Executed(_, answers) = response else { unreachable!() };
            Vec::from_iter(answers.iter().map(|answer| *answer != Answer::Omitted))
        };
        assert_eq!(kept([3, 5, 2], 10), [true, true, true]);
        assert_eq!(kept([3, 5, 2], 9), [true, false, true]);
        assert_eq!(kept([3, 0, 2], 0), [false, true, false]);
    }
}
