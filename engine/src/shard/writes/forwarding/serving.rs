//! The replica side of forwarding: the leader proposes a submitter's attempts, and each replica that watches the
//! submitter's session reports the state machine's responses.

use synod_core::{Ballot, Body, Slot};

use super::{SubmitterOrigin, send_forwarding, send_forwarding_with};
use crate::api::limits::{REQUEST_BYTES, REQUEST_CLIENTS_MAX};
use crate::api::log::LogError;
use crate::api::outcome::{Committed, GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::codec::wire::condition::Release;
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, Obstacle, Verdict, pack_answers, position};
use crate::marks::{Mark, mark};
use crate::shard::apply::Applier;
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupIds};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::writes::Writes;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::state::group_idx::GroupIdx;
use crate::state::kind::is_session;
use crate::state::payload::BatchHeader;
use crate::state::requests::RequestStatus;

/// A batch whose submitter awaits this leader's verdict, or this replica's responses.
pub(crate) struct ForwardedAttempt {
    pub(super) origin: SubmitterOrigin,
    pub(super) group: GroupId,
    pub(super) uid: u128,
    pub(super) attempt: Attempt,
    /// The positions of the entries that `before_propose` rejected.
    pub(in crate::shard::writes) refused: Vec<u32>,
    /// The state machine's responses are reported, which make a verdict needless.
    pub(super) is_watched: bool,
}

impl ForwardedAttempt {
    /// An attempt of this shard's submitter.
    #[inline]
    pub(crate) fn own(group: &Group, attempt: Attempt, is_watched: bool) -> Self {
        let GroupIds { id, uid, .. } = group.ids;
        Self { origin: SubmitterOrigin::Here, group: id, uid, attempt, refused: Vec::new(), is_watched }
    }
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
        of: &ForwardedAttempt,
        outcome: Outcome,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        let ForwardedAttempt { origin, group, uid, attempt, ref refused, is_watched } = *of;
        if let Some(committed) = outcome.ok().filter(|_| is_watched || attempt.request().is_some()) {
            let local = groups.find(group).map(|idx| &groups[idx]).filter(|local| local.ids.uid == uid);
            let responses = local.and_then(|local| match is_watched {
                true => Some(local.delivery.responses.take_all(committed)).filter(|_| !local.has_skipped(committed)),
                false => cached_responses(local, committed, cx),
            });
            let (Attempt { session, sequence, .. }, position, responses) =
                (attempt, position(committed), responses.unwrap_or_default());
            if origin == SubmitterOrigin::Here {
                self.forwarding.on_responses((group, Some(uid)), (session, sequence), position, responses, cx.now_ns);
            } else if let Some(peer) = origin.peer(peers) {
                let message = ForwardMessage::Applied { session, sequence, position };
                send_forwarding_with(peer, (group, uid), &message, &pack_answers(&responses), peers);
            }
            return;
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
                    rejected(closure(group, origin, groups, peers).unwrap_or(Obstacle::Refused(refused.clone())))
                }
                Rejection::TooLarge => rejected(Obstacle::TooLarge),
                Rejection::GroupDropped => rejected(Obstacle::GroupDropped),
                Rejection::NotLeader { .. }
                | Rejection::UnknownGroup
                | Rejection::HandleClosed
                | Rejection::Stopping => Verdict::NotLeader,
            },
        };
        let is_expired = verdict == Verdict::Retry && has_expired(group, attempt, groups);
        let verdict = if is_expired { Verdict::SessionExpired } else { verdict };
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
        let is_deferred = |request: &WriteRequest| match request {
            WriteRequest::Propose { session, .. } => *session == Some((attempt.session, sequence)),
            _ => false,
        };
        attempt.session > 0
            && (is_decided
                || (group.apply.slot.0 + 1..=log.last().0).any(is_proposed)
                || self.queues[idx].open.iter().any(|batch| batch.session == Some((session, sequence)))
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
        if origin == SubmitterOrigin::Here {
            // The submitter may be in its step, in which no event reaches it.
            self.forwarding.verdicts.push((group, attempt, verdict));
        } else if let Some(peer) = origin.peer(peers) {
            send_forwarding(peer, group, &ForwardMessage::Outcome { attempt, verdict }, peers);
        }
    }

    /// Called when a batch with a session or request id takes effect. If a submitter awaits the responses from this
    /// replica, returns where to report them, unless the slot's own proposal does that.
    pub(crate) fn watch_batch(
        &mut self,
        group: &Group,
        (header, ballot): (BatchHeader, Ballot),
        committed: Committed,
    ) -> Option<Box<ForwardedAttempt>> {
        let (session, sequence) = group.convert_session_id(Some((header.client, header.sequence)))?;
        let origin = self.forwarding.find_watcher(&group.ids, (session, sequence), position(committed))?;
        mark(Mark::SubmissionWatched);
        group.delivery.responses.expect(committed.first_index, committed.count);
        let own =
            self.queues[group.idx].in_flight.get_mut(0).filter(|of| (of.slot.0, of.origin) == (committed.slot, ballot));
        match own.filter(|_| origin == SubmitterOrigin::Here).and_then(|of| Some(&mut of.runs.first_mut()?.reply)) {
            Some(ProposalReply::Submitted(_, is_watched)) => *is_watched = true,
            Some(ProposalReply::Forwarded(own)) if own.origin == origin => own.is_watched = true,
            _ => {
                let attempt = Attempt { number: 0, epoch: 0, session, sequence };
                return Some(ForwardedAttempt { origin, ..ForwardedAttempt::own(group, attempt, true) }.into());
            }
        }
        None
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
    Some(match groups[groups.find(group)?].apply.control().refusal(0)? {
        _ if origin.peer(peers).is_some_and(|peer| !peers[peer].fitness.supports_log_calls()) => {
            Obstacle::Refused(vec![0])
        }
        LogError::Sealed => Obstacle::Sealed,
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
    let responses = group.delivery.responses.cached(committed.first_index).filter(|_| !group.has_skipped(committed));
    responses.filter(|responses| responses.len() == committed.count as usize)
}
