//! The replica side of forwarding: the leader proposes the attempts of a session, and each replica that watches the
//! submitter's session reports the state machine's responses.

use synod_core::{Ballot, Body, Slot};

use super::{AttemptVerdict, SubmitterOrigin, send_forwarding, send_forwarding_with};
use crate::api::answers::RequestResponses;
use crate::api::batch::Entries;
use crate::api::limits::{ENTRY_BYTES_MAX, LARGE_ENTRY_BYTES_MAX};
use crate::api::log::LogError;
use crate::api::outcome::{Committed, GroupId, Outcome, ProposeError, Rejection};
use crate::codec::wire::forwarding::{
    Attempt, CommitPosition, ForwardMessage, Obstacle, Verdict, append_answers, pack_answers, packed_bytes,
};
use crate::marks::{Mark, mark};
use crate::shard::apply::Applier;
use crate::shard::context::Context;
use crate::shard::group::{Group, GroupIds};
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::writes::Writes;
use crate::shard::writes::batches::{ProposalReply, WriteRequest};
use crate::state::kind::{KindFields, is_session};
use crate::state::payload::BatchHeader;

/// A batch whose submitter awaits this leader's verdict, or this replica's responses.
pub(crate) struct ForwardedAttempt {
    pub(super) origin: SubmitterOrigin,
    pub(super) group: GroupId,
    pub(super) uid: u128,
    pub(super) attempt: Attempt,
    /// The positions of the entries that `before_propose` rejected.
    pub(in crate::shard::writes) refused: Vec<u32>,
    /// The submitter gets the state machine's responses instead of a verdict. See [`Writes::watch_batch`].
    pub(in crate::shard::writes) is_watched: bool,
}

impl ForwardedAttempt {
    /// An attempt of this shard's submitter, which is not watched yet.
    #[inline]
    pub(crate) fn own(group: &Group, attempt: Attempt) -> Self {
        let GroupIds { id, uid, .. } = group.ids;
        Self { origin: SubmitterOrigin::Here, group: id, uid, attempt, refused: Vec::new(), is_watched: false }
    }
}

impl Group {
    /// Whether the state machine skipped these entries, for example by restoring a checkpoint, and so has no responses.
    pub(super) fn has_skipped(&self, committed: Committed) -> bool {
        let is_behind = self.role.has_machine() && self.applied_next() <= committed.first_index;
        is_behind || self.is_vacant() || committed.first_index < self.delivery.responses_from()
    }

    /// Whether the replica is past a session's batch. Unless it has reported the batch's responses, it has none.
    pub(super) fn has_passed(&self, batch: KindFields) -> bool {
        let session = batch.session().toggle_prefix(self.kind.session_id_prefix());
        self.apply.sessions.has_committed(session, batch.first_sequence(), 1)
    }
}

impl Writes {
    /// The reply to a forwarded batch that is not proposed: a rejection only if no other attempt can take effect.
    fn rejection_verdict(&self, group: GroupId, attempt: Attempt, obstacle: Obstacle, groups: &Groups) -> Verdict {
        if self.may_take_effect(group, attempt, groups) { Verdict::Retry } else { Verdict::Rejected(obstacle) }
    }

    /// Reports the outcome of a forwarded batch to its submitter: the responses if the batch is watched and has taken
    /// effect, and otherwise a verdict.
    pub(crate) fn finish_attempt(
        &mut self,
        forwarded: &ForwardedAttempt,
        outcome: Outcome,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        let ForwardedAttempt { origin, group, uid, attempt, ref refused, is_watched } = *forwarded;
        if is_watched && let Ok(committed) = outcome {
            let local = groups.find(group).map(|idx| &groups[idx]).filter(|local| local.ids.uid == uid);
            // An empty list tells the submitter that this replica has no responses.
            let mut responses = Vec::new();
            if let Some(local) = local {
                let taken = local.delivery.responses.take_all(committed);
                if !local.has_skipped(committed) {
                    responses = taken;
                }
            }
            if origin == SubmitterOrigin::Here {
                self.forwarding.on_responses(
                    group,
                    Some(uid),
                    attempt.kind_fields,
                    CommitPosition::of(committed),
                    responses,
                    cx.now_ns,
                );
            } else {
                self.send_responses(forwarded, committed, &responses, peers);
            }
            return;
        }
        let verdict = match outcome {
            Ok(committed) => Verdict::Committed(Some(CommitPosition::of(committed))),
            Err(ProposeError::Duplicate) => Verdict::Committed(None),
            Err(ProposeError::SessionExpired) => Verdict::SessionExpired,
            Err(ProposeError::Superseded | ProposeError::OutOfSession | ProposeError::Unknown) => Verdict::Retry,
            Err(ProposeError::Rejected(rejection)) => match obstacle_of(rejection, group, refused, groups) {
                Some(obstacle) => self.rejection_verdict(group, attempt, obstacle, groups),
                None => Verdict::NotLeader,
            },
        };
        let is_expired = verdict == Verdict::Retry && has_expired(group, attempt, groups);
        let verdict = if is_expired { Verdict::SessionExpired } else { verdict };
        self.send_verdict(origin, group, attempt.number, verdict, peers);
    }

    /// Sends a batch's responses to the peer that watches its session, in parts.
    fn send_responses(
        &mut self,
        to: &ForwardedAttempt,
        committed: Committed,
        responses: &[Option<Vec<u8>>],
        peers: &mut Peers,
    ) {
        let SubmitterOrigin::Peer(connection) = to.origin else { return };
        let Some(peer) = to.origin.peer(peers) else { return };
        let kind_fields = to.attempt.kind_fields;
        let position = CommitPosition::of(committed);
        let fit_messages = responses.chunks(1).all(|response| packed_bytes(response) <= LARGE_ENTRY_BYTES_MAX);
        if responses.is_empty() || !fit_messages {
            let message = ForwardMessage::Applied { kind_fields, position };
            return send_forwarding_with(peer, to.group, to.uid, &message, &pack_answers(responses), peers);
        }
        let mut rest = responses.chunks(1).peekable();
        let mut offset = 0;
        while let Some(first) = rest.next() {
            let mut packed = Entries::new();
            append_answers(&mut packed, first);
            while let Some(next) = rest.next_if(|next| packed.body_bytes() + packed_bytes(next) <= ENTRY_BYTES_MAX) {
                append_answers(&mut packed, next);
            }
            let message = ForwardMessage::Responses {
                session: kind_fields.session(),
                sequence: kind_fields.first_sequence(),
                position,
                offset,
            };
            self.forwarding.fragments.push(connection, (to.group, Some(to.uid)), &message, &packed);
            offset += packed.len() as u32;
        }
    }

    /// Whether another attempt of the same batch has taken effect, or still may. A leader with an open epoch has
    /// applied everything chosen under earlier leaders, and their remaining proposals are void.
    fn may_take_effect(&self, id: GroupId, attempt: Attempt, groups: &Groups) -> bool {
        let Some(idx) = groups.find(id) else { return true };
        if groups.leader_epoch(id) != Some(attempt.epoch) {
            // Only the leader of the attempt's epoch knows about all other attempts.
            return true;
        }
        let group = &groups[idx];
        let log = group.replica.log();
        let sessions = &group.apply.sessions;
        let in_log = group.convert_session_id(Some(attempt.kind_fields)).expect("a session was passed");
        let session = in_log.session();
        // An ended session no longer shows whether it has committed the batch.
        let is_decided = !sessions.contains(session) || sessions.has_committed(session, in_log.first_sequence(), 1);
        let is_proposed = |slot| {
            let body = log.get(Slot(slot)).map(|entry| &entry.value.body);
            let Some(Body::Batch(batch)) = body else { return false };
            batch.header().kind_fields() == in_log
        };
        let is_deferred = |request: &WriteRequest| match request {
            WriteRequest::Propose { kind_fields, .. } => *kind_fields == Some(attempt.kind_fields),
            _ => false,
        };
        // Another attempt may be at any stage: applied, proposed, queued or deferred.
        !attempt.opens_session()
            && (is_decided
                || (group.apply.slot.0 + 1..=log.last().0).any(is_proposed)
                || self.queues[idx].open.iter().any(|batch| batch.kind_fields == Some(in_log))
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
            self.forwarding.verdicts.push(AttemptVerdict { group, attempt, verdict });
        } else if let Some(peer) = origin.peer(peers) {
            send_forwarding(peer, group, &ForwardMessage::Outcome { attempt, verdict }, peers);
        }
    }

    /// Called when a batch of a session takes effect. If a submitter awaits the responses from this replica, arranges
    /// for one report of them.
    ///
    /// If this shard has proposed the slot for its own submitter, that proposal is about to get an outcome anyway. It
    /// is marked as watched, so that [`Self::finish_attempt`] reports the responses instead of a verdict. Otherwise the
    /// result says where to report the responses, and the caller queues an outcome for that.
    pub(crate) fn watch_batch(
        &mut self,
        group: &Group,
        header: BatchHeader,
        ballot: Ballot,
        committed: Committed,
    ) -> Option<Box<ForwardedAttempt>> {
        let kind_fields = group.convert_session_id(Some(header.kind_fields()))?;
        let origin = self.forwarding.find_watcher(&group.ids, kind_fields, CommitPosition::of(committed))?;
        mark(Mark::SubmissionWatched);
        group.delivery.responses.expect(committed.first_index, committed.count);
        let oldest = self.queues[group.idx].in_flight.get_mut(0);
        if origin == SubmitterOrigin::Here
            && let Some(batch) = oldest
            && batch.slot.0 == committed.slot
            && batch.origin == ballot
            && let Some(run) = batch.runs.first_mut()
        {
            match &mut run.reply {
                ProposalReply::Submitted { is_watched, .. } => {
                    *is_watched = true;
                    return None;
                }
                ProposalReply::Forwarded(forwarded) if forwarded.origin == origin => {
                    forwarded.is_watched = true;
                    return None;
                }
                _ => {}
            }
        }
        // Responses find their batch by session and sequence number, so they need no attempt number or epoch.
        let attempt = Attempt { number: 0, epoch: 0, kind_fields };
        Some(Box::new(ForwardedAttempt { origin, is_watched: true, ..ForwardedAttempt::own(group, attempt) }))
    }
}

/// What a rejection tells a submitter; `None` if it should look for the leader. `refused` has the positions of the
/// entries that `before_propose` has rejected.
pub(super) fn obstacle_of(rejection: Rejection, group: GroupId, refused: &[u32], groups: &Groups) -> Option<Obstacle> {
    match rejection {
        Rejection::Overloaded { what, retry_after_ms } => Some(Obstacle::Overloaded(what as u8, retry_after_ms)),
        Rejection::Refused => closed_log_obstacle(group, groups).or_else(|| Some(Obstacle::Refused(refused.into()))),
        Rejection::TooLarge => Some(Obstacle::TooLarge),
        Rejection::GroupDropped => Some(Obstacle::GroupDropped),
        Rejection::NotLeader { .. } | Rejection::UnknownGroup | Rejection::HandleClosed | Rejection::Stopping => None,
    }
}

/// The obstacle if the log is sealed or has an exclusive writer.
fn closed_log_obstacle(group: GroupId, groups: &Groups) -> Option<Obstacle> {
    let refusal = groups[groups.find(group)?].apply.control().refusal(0)?;
    match refusal {
        LogError::Sealed => Some(Obstacle::Sealed),
        _ => Some(Obstacle::Fenced),
    }
}

/// Whether this leader knows that the forwarded batch's session has ended.
fn has_expired(group: GroupId, attempt: Attempt, groups: &Groups) -> bool {
    let Some(idx) = groups.find(group) else { return false };
    if !is_session(attempt.kind_fields.client) || groups.leader_epoch(group) != Some(attempt.epoch) {
        return false;
    }
    let group = &groups[idx];
    !group.apply.sessions.contains(attempt.kind_fields.session().toggle_prefix(group.kind.session_id_prefix()))
}

/// Whether both the replica and its state machine have applied these entries.
pub(super) fn has_applied(group: &Group, committed: Committed, applier: &Applier) -> bool {
    let last_index = committed.first_index.saturating_add(u64::from(committed.count) - 1);
    group.apply.next_index > last_index && !applier.awaits_machine(group, last_index) && !group.checkpoints.needs_fetch
}

/// The cached responses to a request that this replica has applied.
pub(super) fn cached_responses(group: &Group, committed: Committed, cx: &Context) -> Option<RequestResponses> {
    if !group.role.has_machine() {
        if cx.is_witness() {
            return None;
        }
        return Some(std::iter::repeat_n(None, committed.count as usize).collect());
    }
    let responses = group.delivery.responses.cached(committed.first_index)?;
    if group.has_skipped(committed) || responses.len() != committed.count as usize {
        return None;
    }
    Some(responses)
}
