//! What replicas do for a submitter, on this node or another: the leader proposes its attempts, and each replica that watches
//! its session reports the answers.

use synod_core::{Body, Slot};

use super::Origin;
use crate::api::batch::Entries;
use crate::api::outcome::{Committed, GroupId, Outcome, ProposeError, Rejection};
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, Obstacle, Verdict, pack_answers, position};
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::group::{Reply, Run};
use crate::shard::request::ShardRequest;
use crate::shard::sessions::Ask;
use crate::state::payload::BatchHeader;

/// An attempt that this node has taken as leader.
pub(crate) struct Forwarded {
    origin: Origin,
    group: GroupId,
    attempt: Attempt,
    /// The positions of the entries that the state machine refuses.
    pub(in crate::shard) refused: Vec<u32>,
}

/// A batch whose answers a submitter waits for.
pub(crate) struct Watched {
    origin: Origin,
    session: u64,
    sequence: u64,
}

impl Shard {
    /// The epoch at which this shard takes a group's proposals.
    pub(super) fn leads_at(&self, group: GroupId) -> Option<u64> {
        Some(self.epoch_of(self.group_at(group)?)?.number())
    }

    pub(super) fn take_attempt(&mut self, origin: Origin, group: GroupId, attempt: Attempt, entries: Entries) {
        if self.leads_at(group) != Some(attempt.epoch) {
            return self.send_verdict(origin, group, attempt.number, Verdict::NotLeader);
        }
        let reply = Reply::Forwarded(Box::new(Forwarded { origin, group, attempt, refused: Vec::new() }));
        let (submitted_ns, session) = (self.now_ns, Some((attempt.session, attempt.sequence)));
        let request = match attempt.session {
            0 => ShardRequest::Session { ask: Ask::Open, submitted_ns, reply },
            _ => ShardRequest::Propose { entries, session, handle: None, submitted_ns, permit: None, reply },
        };
        self.on_request(group, request);
    }

    /// An attempt has its outcome.
    pub(in crate::shard) fn judge_attempt(&mut self, forwarded: Forwarded, outcome: Outcome) {
        let Forwarded { origin, group, attempt, refused } = forwarded;
        let rejected =
            |obstacle| if self.may_take_effect(group, attempt) { Verdict::Retry } else { Verdict::Rejected(obstacle) };
        let verdict = match outcome {
            Ok(committed) => Verdict::Committed(Some(position(committed))),
            Err(ProposeError::Duplicate) => Verdict::Committed(None),
            Err(ProposeError::SessionExpired) => Verdict::SessionExpired,
            Err(ProposeError::Superseded | ProposeError::OutOfSession | ProposeError::Unknown) => Verdict::Retry,
            Err(ProposeError::Rejected(rejection)) => match rejection {
                Rejection::Overloaded { what, retry_after_ms } => {
                    rejected(Obstacle::Overloaded(what as u8, retry_after_ms))
                }
                Rejection::Refused => rejected(Obstacle::Refused(refused)),
                Rejection::TooLarge => rejected(Obstacle::TooLarge),
                Rejection::GroupDropped => rejected(Obstacle::GroupDropped),
                Rejection::NotLeader { .. }
                | Rejection::UnknownGroup
                | Rejection::HandleClosed
                | Rejection::Stopping => Verdict::NotLeader,
            },
        };
        let verdict = if verdict == Verdict::Retry && self.has_expired(group, attempt) {
            Verdict::SessionExpired
        } else {
            verdict
        };
        self.send_verdict(origin, group, attempt.number, verdict);
    }

    /// Whether this leader knows that an attempt's session is over.
    fn has_expired(&self, group: GroupId, attempt: Attempt) -> bool {
        let at = self.group_at(group).filter(|_| attempt.session > 0 && self.leads_at(group) == Some(attempt.epoch));
        at.is_some_and(|at| {
            let group = &self.groups[at as usize];
            !group.apply.sessions.contains(attempt.session ^ group.kind.session_mark())
        })
    }

    /// Whether another attempt of the same batch has taken effect, or still may. An open epoch has applied all that earlier
    /// leaders got chosen, and voids the rest.
    fn may_take_effect(&self, id: GroupId, attempt: Attempt) -> bool {
        let Some(at) = self.group_at(id).filter(|_| self.leads_at(id) == Some(attempt.epoch)) else { return true };
        let group = &self.groups[at as usize];
        let (log, sessions) = (group.replica.log(), &group.apply.sessions);
        let (session, sequence) = (attempt.session ^ group.kind.session_mark(), attempt.sequence);
        let is_proposed = |slot| {
            let body = log.get(Slot(slot)).map(|entry| &entry.value.body);
            matches!(body, Some(Body::Batch(of)) if (of.header().client, of.header().sequence) == (session, sequence))
        };
        let is_deferred = |request: &ShardRequest| match request {
            ShardRequest::Propose { session, .. } => *session == Some((attempt.session, sequence)),
            _ => false,
        };
        attempt.session > 0
            && (!sessions.contains(session)
                || sessions.has_committed(session, sequence, 1)
                || (group.apply.slot.0 + 1..=log.last().0).any(is_proposed)
                || group.open.iter().any(|batch| batch.session == Some((session, sequence)))
                || self.deferred.of(id).any(is_deferred))
    }

    fn send_verdict(&mut self, origin: Origin, group: GroupId, attempt: u64, verdict: Verdict) {
        match origin {
            Origin::Here => self.forwarding.verdicts.push((group, attempt, verdict)),
            Origin::Peer(connection) => {
                if let Some(peer) = self.peer_with(connection) {
                    self.send_forwarding(peer, group, &ForwardMessage::Outcome { attempt, verdict });
                }
            }
        }
    }

    /// A batch of a session has taken effect in a slot. Returns a run for its submitter, if that waits for answers from here.
    pub(in crate::shard) fn watch_batch(&mut self, at: u32, header: BatchHeader, committed: Committed) -> Option<Run> {
        let group = &self.groups[at as usize];
        let (id, session, sequence) = (group.names.id, header.client ^ group.kind.session_mark(), header.sequence);
        let origin = self.forwarding.watcher_of(id, session, sequence, position(committed))?;
        mark(Mark::SubmissionWatched);
        (0..u64::from(committed.count)).for_each(|next| group.answers.expect(committed.first_index + next));
        let reply = Reply::Watched(Box::new(Watched { origin, session, sequence }));
        Some(Run { reply, tag: 0, count: committed.count, submitted_ns: self.now_ns, handle: None })
    }

    /// The state machine has applied a watched batch.
    pub(in crate::shard) fn report_answers(&mut self, at: u32, watched: &Watched, committed: Committed) {
        let Watched { origin, session, sequence } = *watched;
        let group = &self.groups[at as usize];
        let (id, position) = (group.names.id, position(committed));
        let mut answers = group.answers.take_all(committed);
        if self.has_skipped(at, committed) {
            answers.clear();
        }
        match origin {
            Origin::Here => self.forwarding.on_answers(id, (session, sequence), position, answers),
            Origin::Peer(connection) => {
                if let Some(peer) = self.peer_with(connection) {
                    let message = ForwardMessage::Applied { session, sequence, position };
                    self.send_forwarding_with(peer, id, &message, &pack_answers(&answers));
                }
            }
        }
    }

    /// Whether a group's machine has not applied these entries, although their outcome is due.
    fn has_skipped(&self, at: u32, committed: Committed) -> bool {
        let group = &self.groups[at as usize];
        let is_behind = group.has_machine() && group.applied_next() <= committed.first_index;
        is_behind || self.is_gone(at) || committed.first_index < group.fed_from
    }
}
