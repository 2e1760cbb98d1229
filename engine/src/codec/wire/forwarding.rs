//! The messages that forward submitted entries to the leader.
//!
//! A frame's body is a length, then the group id, a [`ForwardMessage`] and optionally the group's uid in the [varint]
//! encoding, then optionally entries or responses, encoded as a batch.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Malformed;
use super::log_calls::{LogCall, LogOutcome};
use crate::api::batch::{Batch, Entries};
use crate::api::limits::{BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX};
use crate::api::outcome::{Committed, GroupId, NodeId, Overload, Rejection};
use crate::api::submit::SubmitError;
use crate::bytes::Reader;
use crate::state::kind::{KindFields, is_session};
use crate::state::requests::RequestKey;
use crate::state::sessions::ids::{SequenceNumber, SessionId};
use crate::state::varint;

/// Wire frame kind: a [`ForwardMessage`].
pub(crate) const FORWARDING: u8 = 52;

/// A group's id and uid. Only messages with entries or responses have the uid; from release 0.1.3, not before
/// the receiver's first heartbeat.
pub(crate) type GroupName = (GroupId, Option<u128>);

/// New variants go last.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ForwardMessage {
    /// To the leader: a caller on the sender's node is waiting for the group's commits.
    Interest,
    /// To all replicas: which one is the leader?
    Locate,
    /// The leader's response to `Locate`. Followers do not respond.
    Leads { epoch: u64 },
    /// To the leader of an epoch: propose the entries that follow. With no session: open one.
    Propose(Attempt),
    /// The response to an attempt.
    Outcome { attempt: u64, verdict: Verdict },
    /// To all replicas: send the state machine's responses for this session, instead of the previously watched one.
    Watch { session: SessionId },
    /// A batch of a watched session is applied. Its responses follow, unless too large or lost.
    Applied { kind_fields: KindFields, position: CommitPosition },
    /// To the leader: a log call, with an append's entries.
    Call { number: u64, call: LogCall },
    /// The response to a log call, with a read's entries.
    Return { number: u64, outcome: LogOutcome },
    /// The next bytes of a message of `total` bytes follow, as one entry.
    Fragment { total: u32 },
    /// To the leader of an epoch: propose those of the requests that are new. Their entries follow.
    ProposeRequests { attempt: u64, epoch: u64, requests: Vec<ForwardedRequest> },
    /// The verdicts on some requests of an attempt, by client. No request here has taken effect by this attempt.
    RequestVerdicts { attempt: u64, verdicts: Vec<(u64, Verdict)> },
    /// Requests that have taken effect. Their responses follow.
    RequestsApplied { requests: Vec<AppliedRequest> },
    /// Like `Applied`, for the responses from this offset in a session's batch.
    Responses { session: SessionId, sequence: SequenceNumber, position: CommitPosition, offset: u32 },
    /// To a replica: send the first page of the remembered requests in these indexes.
    WantPage { indexes: Range<u64> },
    /// The page of these indexes follows, as one entry.
    Page { indexes: Range<u64> },
    /// Like `ProposeRequests`, with each request's [`since`](ForwardedRequest::since). From protocol version 12.
    ProposeDatedRequests { attempt: u64, epoch: u64, requests: Vec<(ForwardedRequest, Option<u64>)> },
    /// To a replica: send this request's cached responses, in `RequestsApplied`. From protocol version 12.
    WantResponses { key: RequestKey, position: CommitPosition, entries: u32 },
}

/// One of the requests in an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ForwardedRequest {
    pub(crate) key: RequestKey,
    pub(crate) entries: u32,
    /// The id is one that an `AsyncClient` has made for its own retries.
    pub(crate) is_clients_own: bool,
    /// The request takes effect only at this index or later, and only if the group has forgotten nothing since.
    #[serde(skip)]
    pub(crate) since: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct AppliedRequest {
    pub(crate) key: RequestKey,
    pub(crate) position: CommitPosition,
    /// How many of the message's responses are this request's: one for each entry, or none if they are lost.
    pub(crate) responses: u32,
}

/// One attempt to have a batch proposed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// Unique in the sender's shard.
    pub(crate) number: u64,
    /// Only the leader of this epoch may propose the batch.
    pub(crate) epoch: u64,
    /// A session's batch in the client's form, or [`KindFields::PLAIN`] to open a session.
    pub(crate) kind_fields: KindFields,
}

impl Attempt {
    /// Whether the attempt asks for a new session, and so has no entries.
    #[inline]
    pub(crate) fn opens_session(self) -> bool {
        self.kind_fields.session() == SessionId::NONE
    }
}

/// Where a batch or a request took effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CommitPosition {
    pub(crate) slot: u64,
    pub(crate) first_index: u64,
}

impl CommitPosition {
    pub(crate) fn of(committed: Committed) -> Self {
        Self { slot: committed.slot, first_index: committed.first_index }
    }

    /// The `count` entries that begin here.
    #[inline]
    pub(crate) fn with_count(self, count: u32) -> Committed {
        Committed { slot: self.slot, first_index: self.first_index, count }
    }
}

/// The leader's response to an attempt.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// Committed by this attempt or an earlier one. For a new session, the slot is the session id.
    Committed(Option<CommitPosition>),
    /// This attempt failed, or its outcome is unknown.
    Retry,
    /// The receiver does not lead at that epoch.
    NotLeader,
    SessionExpired,
    /// No attempt at this epoch or an earlier one has taken effect, and none received so far will.
    Rejected(Obstacle),
    /// The request id was already used with other entries.
    IdReused,
    /// A later request of the client has taken effect.
    IdOutdated,
    /// This attempt has no effect, but another one may.
    Busy(Obstacle),
    /// The group may have forgotten the request. Only for one with a [`since`](ForwardedRequest::since).
    IdExpired,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Obstacle {
    /// An index into [`Overload::ALL`](crate::error::Overload::ALL), and the retry delay in milliseconds.
    Overloaded(u8, u32),
    /// The state machine rejected the entries at these positions in the batch.
    Refused(Vec<u32>),
    /// After `before_propose`, the entries do not fit into a batch.
    TooLarge,
    GroupDropped,
    /// Only from a leader of release 0.1.3: a replica runs a release without request ids.
    OldReplica(NodeId),
    /// Likewise: the group has not used request ids yet, and the leader has never seen a replica.
    UnseenReplica(NodeId),
    /// The log has an exclusive writer. This obstacle and the next are final at any epoch.
    Fenced,
    Sealed,
}

impl Obstacle {
    /// Whether the log takes no submission ever again.
    pub(crate) fn closes_log(&self) -> bool {
        matches!(self, Self::Fenced | Self::Sealed)
    }

    /// Whether an index is at its limit. Release 0.1.3 reports that of the request ids as the WAL's.
    pub(crate) fn is_full_index(&self) -> bool {
        matches!(self, Self::Overloaded(what, _) if [Overload::Index as u8, Overload::RequestIds as u8].contains(what))
    }

    /// The submission's error, and the retry delay in nanoseconds if the obstacle may be transient.
    pub(crate) fn error_and_delay(&self) -> (SubmitError, Option<u64>) {
        match *self {
            Self::Overloaded(what, retry_after_ms) => {
                let what = Overload::ALL.get(usize::from(what)).copied().unwrap_or(Overload::Group);
                let pause_ns = u64::from(retry_after_ms.min(1000)) * 1_000_000;
                (Rejection::Overloaded { what, retry_after_ms }.into(), Some(pause_ns))
            }
            Self::Refused(_) => (Rejection::Refused.into(), None),
            Self::TooLarge => (Rejection::TooLarge.into(), None),
            Self::GroupDropped => (Rejection::GroupDropped.into(), None),
            Self::Fenced => (SubmitError::Fenced, None),
            Self::Sealed => (SubmitError::Sealed, None),
            Self::OldReplica(node) => (SubmitError::NeedsUpgrade(node), None),
            Self::UnseenReplica(node) => (SubmitError::NeedsUpgrade(node), Some(100_000_000)),
        }
    }
}

impl ForwardMessage {
    /// Appends a frame's body.
    pub(crate) fn append(&self, name: GroupName, tail: &Entries, out: &mut Vec<u8>) {
        let head = match name {
            (group, Some(uid)) => varint::encode(&(group, self, uid)),
            (group, None) => varint::encode(&(group, self)),
        };
        out.extend_from_slice(&(head.len() as u32).to_le_bytes());
        out.extend_from_slice(&head);
        if !tail.is_empty() {
            tail.with_parts(|parts| {
                for part in parts {
                    out.extend_from_slice(part);
                }
            });
        }
    }

    pub(crate) fn decode(body: &[u8]) -> Result<(GroupName, Self, Entries), Malformed> {
        Self::try_decode(body).ok_or(Malformed("a forwarding message"))
    }

    fn try_decode(body: &[u8]) -> Option<(GroupName, Self, Entries)> {
        let mut reader = Reader::new(body);
        let head_bytes = reader.u32()?;
        let head = reader.bytes(head_bytes as usize)?;
        let (name, message) = match varint::decode::<(GroupId, Self, u128)>(head) {
            Some((group, message, uid)) => ((group, Some(uid)), message),
            None => {
                let (group, message) = varint::decode::<(GroupId, Self)>(head)?;
                ((group, None), message)
            }
        };
        let mut entries = Entries::new();
        if !reader.is_empty() {
            entries.append_batch(Batch::decode(reader.rest()).ok()?, 0);
        }
        if message.may_have(&entries) { Some((name, message, entries)) } else { None }
    }

    /// Whether these entries may follow the message.
    fn may_have(&self, tail: &Entries) -> bool {
        match *self {
            Self::Propose(attempt) if attempt.opens_session() => tail.is_empty(),
            Self::Propose(attempt) => {
                let KindFields { client, sequence } = attempt.kind_fields;
                is_session(client) && sequence > 0 && tail.is_proposable()
            }
            Self::Call { call, .. } => call.is_valid_with(tail),
            Self::ProposeRequests { ref requests, .. } => are_requests_of(requests.iter(), tail),
            Self::ProposeDatedRequests { ref requests, .. } => {
                are_requests_of(requests.iter().map(|(request, _)| request), tail)
            }
            Self::Fragment { .. } | Self::Page { .. } => tail.len() == 1,
            Self::WantResponses { entries, .. } => {
                tail.is_empty() && (1..=BATCH_ENTRIES_MAX).contains(&(entries as usize))
            }
            Self::Applied { .. } | Self::Return { .. } | Self::RequestsApplied { .. } | Self::Responses { .. } => true,
            _ => tail.is_empty(),
        }
    }
}

fn are_requests_of<'a>(mut requests: impl Iterator<Item = &'a ForwardedRequest> + Clone, tail: &Entries) -> bool {
    let entries: u64 = requests.clone().map(|request| u64::from(request.entries)).sum();
    requests.all(|request| request.key.is_valid() && request.entries > 0)
        && entries == tail.len() as u64
        && tail.is_proposable()
}

/// Encodes responses as entries, each prefixed with a presence byte.
pub(crate) fn append_answers(packed: &mut Entries, answers: &[Option<Vec<u8>>]) {
    for answer in answers {
        packed.bytes.push(answer.is_some().into());
        packed.append_one(answer.as_deref().unwrap_or_default());
    }
}

/// The size that [`append_answers`] adds to a message.
pub(crate) fn packed_bytes(answers: &[Option<Vec<u8>>]) -> usize {
    answers.iter().map(|answer| 5 + answer.as_ref().map_or(0, Vec::len)).sum()
}

/// The responses for an `Applied` message. Empty if they are too large for a frame.
pub(crate) fn pack_answers(answers: &[Option<Vec<u8>>]) -> Entries {
    let mut packed = Entries::new();
    if answers.iter().flatten().map(Vec::len).sum::<usize>() <= ENTRY_BYTES_MAX {
        append_answers(&mut packed, answers);
    }
    packed
}

pub(crate) fn unpack_answers(packed: &Entries) -> Vec<Option<Vec<u8>>> {
    packed.iter().map(|answer| answer.strip_prefix(&[1]).map(<[u8]>::to_vec)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(message: &ForwardMessage, tail: &Entries) -> Vec<u8> {
        let mut body = Vec::new();
        message.append((9, None), tail, &mut body);
        body
    }

    #[test]
    fn messages_keep_their_bytes() {
        let attempt = Attempt { number: 1, epoch: 2, kind_fields: KindFields { client: 3, sequence: 4 } };
        let outcome = |verdict| ForwardMessage::Outcome { attempt: 1, verdict };
        let rejected = |obstacle| outcome(Verdict::Rejected(obstacle));
        for (message, head) in [
            (ForwardMessage::Interest, &[0][..]),
            (ForwardMessage::Locate, &[1]),
            (ForwardMessage::Leads { epoch: 2 }, &[2, 2]),
            (
                ForwardMessage::Propose(Attempt { kind_fields: KindFields { client: 0, sequence: 4 }, ..attempt }),
                &[3, 1, 2, 0, 4],
            ),
            (outcome(Verdict::Committed(Some(CommitPosition { slot: 5, first_index: 6 }))), &[4, 1, 0, 1, 5, 6]),
            (outcome(Verdict::Retry), &[4, 1, 1]),
            (outcome(Verdict::NotLeader), &[4, 1, 2]),
            (outcome(Verdict::SessionExpired), &[4, 1, 3]),
            (rejected(Obstacle::Overloaded(7, 8)), &[4, 1, 4, 0, 7, 8]),
            (rejected(Obstacle::Refused(vec![7])), &[4, 1, 4, 1, 1, 7]),
            (rejected(Obstacle::TooLarge), &[4, 1, 4, 2]),
            (rejected(Obstacle::GroupDropped), &[4, 1, 4, 3]),
            (rejected(Obstacle::OldReplica(7)), &[4, 1, 4, 4, 7]),
            (rejected(Obstacle::UnseenReplica(7)), &[4, 1, 4, 5, 7]),
            (outcome(Verdict::IdReused), &[4, 1, 5]),
            (outcome(Verdict::IdOutdated), &[4, 1, 6]),
            (outcome(Verdict::IdExpired), &[4, 1, 8]),
            (ForwardMessage::Watch { session: SessionId(3) }, &[5, 3]),
            (
                ForwardMessage::Applied {
                    kind_fields: KindFields { client: 3, sequence: 4 },
                    position: CommitPosition { slot: 5, first_index: 6 },
                },
                &[6, 3, 4, 5, 6],
            ),
        ] {
            let body = encoded(&message, &Entries::new());
            assert_eq!(body, [&[head.len() as u8 + 1, 0, 0, 0, 9], head].concat());
            assert_eq!(ForwardMessage::decode(&body).unwrap().1, message);
        }
        let body = encoded(&ForwardMessage::Propose(attempt), &Entries::one(b"x").unwrap());
        assert_eq!(body, [6, 0, 0, 0, 9, 3, 1, 2, 3, 4, 1, 0, 0, 0, 1, 0, 0, 0, b'x']);
        assert!((0..body.len()).all(|end| ForwardMessage::decode(&body[..end]).is_err()));
    }

    #[test]
    fn messages_about_requests_keep_their_bytes() {
        let key = RequestKey::of(1 << 63, 2 << 32 | 3).unwrap();
        let key_bytes = [&[0x80; 9][..], &[1, 2, 3]].concat();
        let forwarded = ForwardedRequest { key, entries: 1, is_clients_own: true, since: None };
        let applied = AppliedRequest { key, position: CommitPosition { slot: 5, first_index: 6 }, responses: 1 };
        let (none, one) = (Entries::new(), Entries::one(b"x").unwrap());
        let busy = Verdict::Busy(Obstacle::TooLarge);
        for (message, tail, head) in [
            (
                ForwardMessage::ProposeRequests { attempt: 1, epoch: 2, requests: vec![forwarded] },
                &one,
                [&[10, 1, 2, 1], &key_bytes[..], &[1, 1]].concat(),
            ),
            (ForwardMessage::RequestVerdicts { attempt: 1, verdicts: vec![(4, busy)] }, &none, vec![11, 1, 1, 4, 7, 2]),
            (
                ForwardMessage::RequestsApplied { requests: vec![applied] },
                &one,
                [&[12, 1], &key_bytes[..], &[5, 6, 1]].concat(),
            ),
            (
                ForwardMessage::Responses {
                    session: SessionId(3),
                    sequence: SequenceNumber(4),
                    position: CommitPosition { slot: 5, first_index: 6 },
                    offset: 7,
                },
                &one,
                vec![13, 3, 4, 5, 6, 7],
            ),
            (ForwardMessage::WantPage { indexes: 1..2 }, &none, vec![14, 1, 2]),
            (ForwardMessage::Page { indexes: 1..2 }, &one, vec![15, 1, 2]),
            (
                ForwardMessage::ProposeDatedRequests { attempt: 1, epoch: 2, requests: vec![(forwarded, Some(9))] },
                &one,
                [&[16, 1, 2, 1], &key_bytes[..], &[1, 1, 1, 9]].concat(),
            ),
        ] {
            let body = encoded(&message, tail);
            assert!(
                body.starts_with(&[&[head.len() as u8 + 1, 0, 0, 0, 9], &head[..]].concat()),
                "{message:?}: {body:?}"
            );
            assert_eq!(ForwardMessage::decode(&body).unwrap().1, message);
        }
        let two = ForwardMessage::ProposeRequests { attempt: 1, epoch: 2, requests: vec![forwarded; 2] };
        assert!(ForwardMessage::decode(&encoded(&two, &one)).is_err());
    }

    #[test]
    fn a_uid_follows_the_message() {
        let mut body = Vec::new();
        ForwardMessage::Watch { session: SessionId(3) }.append((9, Some(300)), &Entries::new(), &mut body);
        assert_eq!(body, [5, 0, 0, 0, 9, 5, 3, 0xac, 2]);
        assert_eq!(ForwardMessage::decode(&body).unwrap().0, (9, Some(300)));
    }

    #[test]
    fn a_peer_cannot_forward_a_command() {
        let attempt = Attempt { number: 1, epoch: 2, kind_fields: KindFields { client: u64::MAX, sequence: 4 } };
        assert!(
            ForwardMessage::decode(&encoded(&ForwardMessage::Propose(attempt), &Entries::one(b"").unwrap())).is_err()
        );
    }

    #[test]
    fn an_empty_answer_differs_from_none_and_a_huge_one_is_left_out() {
        let answers = [None, Some(vec![]), Some(vec![0, 1])];
        assert_eq!(unpack_answers(&pack_answers(&answers)), answers);
        assert!(pack_answers(&[Some(vec![0; ENTRY_BYTES_MAX + 1])]).is_empty());
    }
}
