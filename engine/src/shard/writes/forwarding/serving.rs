//! The replica side of forwarding: the leader proposes a submitter's attempts, and each replica that watches the
//! submitter's session reports the state machine's responses.

use synod_core::{Body, Slot};

use super::{SubmitterOrigin, send_forwarding, send_forwarding_with};
use crate::api::limits::{REQUEST_BYTES, REQUEST_CLIENTS_MAX};
use crate::api::log::LogError;
use crate::api::outcome::{Committed, GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::codec::wire::condition::Release;
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, Obstacle, Verdict, pack_answers, position};
use crate::marks::{Mark, mark};
use crate::shard::apply::Applier;
use crate::shard::context::Context;
use crate::shard::group::{Group, ProposalReply, ProposalRun};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::request::ShardRequest;
use crate::shard::storage::Storage;
use crate::shard::writes::Writes;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::is_session;
use crate::state::payload::BatchHeader;
use crate::state::requests::RequestStatus;

/// A forwarded batch that this node has accepted as leader.
pub(crate) struct ForwardedAttempt {
    pub(super) origin: SubmitterOrigin,
    pub(super) group: GroupId,
    pub(super) uid: u128,
    pub(super) attempt: Attempt,
    /// The positions of the entries that `before_propose` rejected.
    pub(in crate::shard::writes) refused: Vec<u32>,
}

/// A batch whose state machine responses a forwarding node awaits.
#[derive(Clone, Copy)]
pub(crate) struct WatchedBatch {
    origin: SubmitterOrigin,
    session: u64,
    sequence: u64,
}

impl Group {
    /// Whether the state machine skipped these entries, for example by restoring a checkpoint, and so has no responses.
    fn has_skipped(&self, committed: Committed) -> bool {
        let is_behind = self.has_machine() && self.applied_next() <= committed.first_index;
        is_behind || self.is_vacant() || committed.first_index < self.delivery.responses_from()
    }
}

impl Writes {
    /// The reply to a forwarded batch that is not proposed: a rejection only if no other attempt can take effect.
    pub(crate) fn rejection(&self, group: GroupId, attempt: Attempt, obstacle: Obstacle, groups: &Groups) -> Verdict {
        if self.may_take_effect(group, attempt, groups) { Verdict::Retry } else { Verdict::Rejected(obstacle) }
    }

    /// Reports the outcome of a forwarded batch to its sender.
    pub(crate) fn finish_attempt(
        &mut self,
        forwarded: ForwardedAttempt,
        outcome: Outcome,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        let ForwardedAttempt { origin, group, uid, attempt, refused } = forwarded;
        if let (Ok(committed), Some(_)) = (outcome, attempt.request()) {
            let idx = groups.find(group).filter(|idx| groups[*idx].ids.uid == uid);
            let responses = idx.and_then(|idx| cached_responses(&groups[idx], committed, cx));
            let watched = WatchedBatch { origin, session: attempt.session, sequence: attempt.sequence };
            return self.send_responses((group, uid), &watched, committed, responses.unwrap_or_default(), cx, peers);
        }
        let rejected = |obstacle| self.rejection(group, attempt, obstacle, groups);
        let verdict = match outcome {
            Ok(committed) => Verdict::Committed(Some(position(committed))),
            Err(ProposeError::Duplicate) => Verdict::Committed(None),
            Err(ProposeError::SessionExpired) => Verdict::SessionExpired,
            Err(ProposeError::Superseded | ProposeError::OutOfSession | ProposeError::Unknown) => Verdict::Retry,
            Err(ProposeError::Rejected(rejection)) => match rejection {
                Rejection::Overloaded { what, retry_after_ms } => {
                    rejected(Obstacle::Overloaded(what as u8, retry_after_ms))
                }
                Rejection::Refused => {
                    rejected(closure(group, origin, groups, peers).unwrap_or(Obstacle::Refused(refused)))
                }
                Rejection::TooLarge => rejected(Obstacle::TooLarge),
                Rejection::GroupDropped => rejected(Obstacle::GroupDropped),
                Rejection::NotLeader { .. }
                | Rejection::UnknownGroup
                | Rejection::HandleClosed
                | Rejection::Stopping => Verdict::NotLeader,
            },
        };
        let verdict = if verdict == Verdict::Retry && has_expired(group, attempt, groups) {
            Verdict::SessionExpired
        } else {
            verdict
        };
        if origin == SubmitterOrigin::Here && outcome.is_ok() && self.forwarding.verdicts.is_empty() {
            // The submitter is still in the CPU's cache. A rejection must queue: it may come during the submitter's own
            // step, in which no event reaches the submitter.
            return self
                .forwarding
                .notify(group, |submitter| submitter.on_verdict(attempt.number, &verdict, cx.now_ns));
        }
        self.send_verdict(origin, group, attempt.number, verdict, peers);
    }

    /// Whether another attempt of the same batch has taken effect, or still may. A leader with an open epoch has
    /// applied everything chosen under earlier leaders, and their remaining proposals are void.
    fn may_take_effect(&self, id: GroupId, attempt: Attempt, groups: &Groups) -> bool {
        let Some(idx) = groups.find(id).filter(|_| groups.leader_epoch(id) == Some(attempt.epoch)) else { return true };
        let group = &groups[idx];
        let (log, sessions) = (group.replica.log(), &group.apply.sessions);
        let (session, sequence) =
            group.convert_session_id(Some((attempt.session, attempt.sequence))).expect("a session was passed");
        let is_decided = match attempt.request() {
            Some(key) => !matches!(group.apply.request_status(key), RequestStatus::First | RequestStatus::Follows(_)),
            None => !sessions.contains(session) || sessions.has_committed(session, sequence, 1),
        };
        let is_proposed = |slot| {
            let body = log.get(Slot(slot)).map(|entry| &entry.value.body);
            let Some(Body::Batch(batch)) = body else { return false };
            (batch.header().client, batch.header().sequence) == (session, sequence)
        };
        let is_deferred = |request: &ShardRequest| match request {
            ShardRequest::Propose { session, .. } => *session == Some((attempt.session, sequence)),
            _ => false,
        };
        attempt.session > 0
            && (is_decided
                || (group.apply.slot.0 + 1..=log.last().0).any(is_proposed)
                || group.proposals.open.iter().any(|batch| batch.session == Some((session, sequence)))
                || self.deferred.requests(id).any(is_deferred))
    }

    pub(super) fn send_verdict(
        &mut self,
        origin: SubmitterOrigin,
        group: GroupId,
        attempt: u64,
        verdict: Verdict,
        peers: &mut Peers,
    ) {
        match origin {
            SubmitterOrigin::Here => self.forwarding.verdicts.push((group, attempt, verdict)),
            SubmitterOrigin::Peer(connection) => {
                if let Some(peer) = peers.peer_by_connection(connection) {
                    send_forwarding(peer, group, &ForwardMessage::Outcome { attempt, verdict }, peers);
                }
            }
        }
    }

    /// Called when a batch with a session or request id takes effect. If a submitter awaits the responses from this
    /// replica, returns a run that will report them.
    pub(crate) fn watch_batch(
        &mut self,
        group: &Group,
        header: BatchHeader,
        committed: Committed,
        cx: &Context,
    ) -> Option<ProposalRun> {
        let (session, sequence) = group.convert_session_id(Some((header.client, header.sequence)))?;
        let origin = self.forwarding.find_watcher(&group.ids, (session, sequence), position(committed))?;
        mark(Mark::SubmissionWatched);
        group.delivery.responses().expect(committed.first_index, committed.count);
        let reply = ProposalReply::Watched(Box::new(WatchedBatch { origin, session, sequence }));
        Some(ProposalRun { reply, tag: 0, count: committed.count, submitted_ns: cx.now_ns, handle: None })
    }

    /// Reports the responses that a forwarding node awaits, once the state machine has applied the batch.
    pub(crate) fn report_responses(
        &mut self,
        group: &Group,
        watched: &WatchedBatch,
        committed: Committed,
        cx: &Context,
        peers: &mut Peers,
    ) {
        let mut responses = group.delivery.responses().take_all(committed);
        if group.has_skipped(committed) {
            responses.clear();
        }
        self.send_responses((group.ids.id, group.ids.uid), watched, committed, responses, cx, peers);
    }

    fn send_responses(
        &mut self,
        (id, uid): (GroupId, u128),
        watched: &WatchedBatch,
        committed: Committed,
        responses: Vec<Option<Vec<u8>>>,
        cx: &Context,
        peers: &mut Peers,
    ) {
        let (WatchedBatch { origin, session, sequence }, position) = (*watched, position(committed));
        match origin {
            SubmitterOrigin::Here => {
                self.forwarding.on_responses((id, Some(uid)), (session, sequence), position, responses, cx.now_ns)
            }
            SubmitterOrigin::Peer(connection) => {
                if let Some(peer) = peers.peer_by_connection(connection) {
                    let message = ForwardMessage::Applied { session, sequence, position };
                    send_forwarding_with(peer, (id, uid), &message, &pack_answers(&responses), peers);
                }
            }
        }
    }
}

/// Why the group cannot accept a new request id, if it cannot. A replica on an older release would skip the
/// entries.
pub(super) fn obstacle_to_request(
    idx: GroupIdx,
    status: RequestStatus,
    cx: &Context,
    groups: &Groups,
    peers: &Peers,
    storage: &mut Storage,
) -> Option<Obstacle> {
    let apply = &groups[idx].apply;
    debug_assert!(matches!(status, RequestStatus::First | RequestStatus::Follows(_)));
    // The group's summary must fit a WAL frame, with room for the clients whose first request is in flight.
    let clients_max = REQUEST_CLIENTS_MAX.min(storage.writer().frame_bytes_max() / 2 / REQUEST_BYTES as usize);
    let (is_first, is_full) = (apply.requests.is_none(), apply.request_clients() >= clients_max);
    let replicas = peers.replica_peers(&groups[idx]);
    let highest_node_with = |support| {
        let matching = replicas.iter().filter(|peer| peers.has_reached(**peer, Release::Forwarding) == support);
        matching.map(|peer| peers[*peer].node).max()
    };
    if let Some(node) = highest_node_with(Some(false)) {
        return Some(Obstacle::OldReplica(node));
    } else if let Some(node) = highest_node_with(None).filter(|_| is_first) {
        return Some(Obstacle::UnseenReplica(node));
    }
    let has_room = status != RequestStatus::First || !is_full && storage.admit_to_summary(REQUEST_BYTES, cx, groups);
    let what = if is_full { Overload::Group } else { Overload::Log };
    (!has_room).then_some(Obstacle::Overloaded(what as u8, 1000))
}

/// The obstacle if the log is sealed or has an exclusive writer, in a form that the submitter's release knows.
fn closure(group: GroupId, origin: SubmitterOrigin, groups: &Groups, peers: &Peers) -> Option<Obstacle> {
    let is_outdated =
        |connection| peers.peer_by_connection(connection).is_some_and(|peer| !peers[peer].fitness.supports_log_calls());
    Some(match (groups[groups.find(group)?].apply.control().refusal(0)?, origin) {
        (_, SubmitterOrigin::Peer(connection)) if is_outdated(connection) => Obstacle::Refused(vec![0]),
        (LogError::Sealed, _) => Obstacle::Sealed,
        _ => Obstacle::Fenced,
    })
}

/// Whether this leader knows that the forwarded batch's session has ended.
fn has_expired(group: GroupId, attempt: Attempt, groups: &Groups) -> bool {
    let idx =
        groups.find(group).filter(|_| is_session(attempt.session) && groups.leader_epoch(group) == Some(attempt.epoch));
    idx.is_some_and(|idx| {
        let group = &groups[idx];
        !group.apply.sessions.contains(attempt.session ^ group.kind.session_id_prefix())
    })
}

/// Whether both the replica and its state machine have applied these entries.
pub(super) fn has_applied(group: &Group, committed: Committed, applier: &Applier) -> bool {
    let last_index = committed.first_index.saturating_add(u64::from(committed.count) - 1);
    group.apply.next_index > last_index && !applier.awaits_machine(group, last_index) && !group.checkpoints.needs_fetch
}

/// The cached responses to a request that this replica has applied.
pub(super) fn cached_responses(group: &Group, committed: Committed, cx: &Context) -> Option<Vec<Option<Vec<u8>>>> {
    if !group.has_machine() {
        return (!cx.is_witness()).then(|| vec![None; committed.count as usize]);
    }
    let responses = group.delivery.responses().cached(committed.first_index).filter(|_| !group.has_skipped(committed));
    responses.filter(|responses| responses.len() == committed.count as usize)
}
