//! The replica side of forwarding: the leader proposes a submitter's attempts, and each replica that watches the
//! submitter's session reports the state machine's responses.

use synod_core::{Body, Slot};

use super::Origin;
use crate::api::batch::Entries;
use crate::api::limits::{REQUEST_BYTES, REQUEST_CLIENTS_MAX};
use crate::api::outcome::{Committed, GroupId, Outcome, Overload, ProposeError, Rejection};
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, Obstacle, Verdict, pack_answers, position};
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::group::{Reply, Run};
use crate::shard::request::ShardRequest;
use crate::shard::sessions::Ask;
use crate::state::group_idx::GroupIdx;
use crate::state::payload::BatchHeader;
use crate::state::requests::Standing;
use crate::state::sessions::command::is_session;

/// An attempt that this node has accepted as leader.
pub(crate) struct Forwarded {
    origin: Origin,
    group: GroupId,
    attempt: Attempt,
    /// The positions of the entries that `before_propose` rejected.
    pub(in crate::shard) refused: Vec<u32>,
}

/// A batch whose responses a submitter awaits.
#[derive(Clone, Copy)]
pub(crate) struct Watched {
    origin: Origin,
    session: u64,
    sequence: u64,
}

impl Shard {
    /// The epoch at which this shard leads the group, if it does.
    pub(super) fn leads_at(&self, group: GroupId) -> Option<u64> {
        Some(self.epoch_of(self.groups.find(group)?)?.number())
    }

    pub(super) fn take_attempt(&mut self, origin: Origin, group: GroupId, attempt: Attempt, entries: Entries) {
        if self.leads_at(group) != Some(attempt.epoch) {
            return self.send_verdict(origin, group, attempt.number, Verdict::NotLeader);
        }
        let reply = Reply::Forwarded(Box::new(Forwarded { origin, group, attempt, refused: Vec::new() }));
        if let Some((key, at)) = attempt.request().zip(self.groups.find(group)) {
            let standing = self.groups[at].apply.standing(key);
            let verdict = match standing {
                Standing::Repeated(slot, first_index) => {
                    mark(Mark::RequestRepeated);
                    let count = entries.len() as u32;
                    let run = Run { reply, tag: 0, count: 0, submitted_ns: self.now_ns, handle: None };
                    return self.note_outcome(at, run, Ok(Committed { slot: slot.0, first_index, count }));
                }
                Standing::Reused => Some(Verdict::IdReused),
                Standing::Outdated => Some(Verdict::IdOutdated),
                Standing::First | Standing::Follows(_) => {
                    self.obstacle_to_request(at, standing).map(|obstacle| self.rejection(group, attempt, obstacle))
                }
            };
            if let Some(verdict) = verdict {
                return self.send_verdict(origin, group, attempt.number, verdict);
            }
        }
        let (submitted_ns, session) = (self.now_ns, Some((attempt.session, attempt.sequence)));
        let request = match attempt.session {
            0 => ShardRequest::Session { ask: Ask::Open, submitted_ns, reply },
            _ => ShardRequest::Propose { entries, session, handle: None, submitted_ns, permit: None, reply },
        };
        self.on_request(group, request);
    }

    /// Why the group cannot accept a new request id, if it cannot. A replica on an older release would skip the
    /// entries.
    fn obstacle_to_request(&mut self, at: GroupIdx, standing: Standing) -> Option<Obstacle> {
        let apply = &self.groups[at].apply;
        debug_assert!(matches!(standing, Standing::First | Standing::Follows(_)));
        let (is_first, is_full) = (apply.requests.is_none(), apply.request_clients() >= REQUEST_CLIENTS_MAX);
        let replicas = self.sharers(at);
        let node_that_is = |upgraded| {
            replicas.iter().filter(|peer| self.is_upgraded(**peer) == upgraded).map(|peer| self.peers[*peer].node).max()
        };
        if let Some(node) = node_that_is(Some(false)) {
            return Some(Obstacle::OldReplica(node));
        } else if let Some(node) = node_that_is(None).filter(|_| is_first) {
            return Some(Obstacle::UnseenReplica(node));
        }
        let has_room = standing != Standing::First || !is_full && self.admit_to_summary(REQUEST_BYTES);
        let what = if is_full { Overload::Group } else { Overload::Log };
        (!has_room).then_some(Obstacle::Overloaded(what as u8, 1000))
    }

    /// The verdict on an attempt that is not proposed: a rejection only if no other attempt can take effect.
    fn rejection(&self, group: GroupId, attempt: Attempt, obstacle: Obstacle) -> Verdict {
        if self.may_take_effect(group, attempt) { Verdict::Retry } else { Verdict::Rejected(obstacle) }
    }

    /// Reports the outcome of an attempt to its submitter.
    pub(in crate::shard) fn judge_attempt(&mut self, forwarded: Forwarded, outcome: Outcome) {
        let Forwarded { origin, group, attempt, refused } = forwarded;
        if let (Ok(committed), Some(_)) = (outcome, attempt.request()) {
            let answers = self.groups.find(group).and_then(|at| self.recall_answers(at, committed));
            let watched = Watched { origin, session: attempt.session, sequence: attempt.sequence };
            return self.send_answers(group, &watched, committed, answers.unwrap_or_default());
        }
        let rejected = |obstacle| self.rejection(group, attempt, obstacle);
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

    /// Whether this leader knows that the attempt's session has ended.
    fn has_expired(&self, group: GroupId, attempt: Attempt) -> bool {
        let at = self
            .groups
            .find(group)
            .filter(|_| is_session(attempt.session) && self.leads_at(group) == Some(attempt.epoch));
        at.is_some_and(|at| {
            let group = &self.groups[at];
            !group.apply.sessions.contains(attempt.session ^ group.kind.session_mark())
        })
    }

    /// Whether another attempt of the same batch has taken effect, or still may. A leader with an open epoch has
    /// applied everything chosen under earlier leaders, and their remaining proposals are void.
    fn may_take_effect(&self, id: GroupId, attempt: Attempt) -> bool {
        let Some(at) = self.groups.find(id).filter(|_| self.leads_at(id) == Some(attempt.epoch)) else { return true };
        let group = &self.groups[at];
        let (log, sessions) = (group.replica.log(), &group.apply.sessions);
        let (session, sequence) =
            self.session_here(at, Some((attempt.session, attempt.sequence))).expect("a session was passed");
        let is_settled = match attempt.request() {
            Some(key) => !matches!(group.apply.standing(key), Standing::First | Standing::Follows(_)),
            None => !sessions.contains(session) || sessions.has_committed(session, sequence, 1),
        };
        let is_proposed = |slot| {
            let body = log.get(Slot(slot)).map(|entry| &entry.value.body);
            matches!(body, Some(Body::Batch(of)) if (of.header().client, of.header().sequence) == (session, sequence))
        };
        let is_deferred = |request: &ShardRequest| match request {
            ShardRequest::Propose { session, .. } => *session == Some((attempt.session, sequence)),
            _ => false,
        };
        attempt.session > 0
            && (is_settled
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

    /// Called when a batch with a session or request id takes effect. If a submitter awaits the responses from this
    /// replica, returns a run that will report them.
    pub(in crate::shard) fn watch_batch(
        &mut self,
        at: GroupIdx,
        header: BatchHeader,
        committed: Committed,
    ) -> Option<Run> {
        let group = &self.groups[at];
        let (id, (session, sequence)) =
            (group.names.id, self.session_here(at, Some((header.client, header.sequence)))?);
        let origin = self.forwarding.watcher_of(id, session, sequence, position(committed))?;
        mark(Mark::SubmissionWatched);
        (0..u64::from(committed.count)).for_each(|next| group.answers.expect(committed.first_index + next));
        let reply = Reply::Watched(Box::new(Watched { origin, session, sequence }));
        Some(Run { reply, tag: 0, count: committed.count, submitted_ns: self.now_ns, handle: None })
    }

    /// Reports the responses to a watched batch, once the state machine has applied it.
    pub(in crate::shard) fn report_answers(&mut self, at: GroupIdx, watched: &Watched, committed: Committed) {
        let group = &self.groups[at];
        let mut answers = group.answers.take_all(committed);
        if self.has_skipped(at, committed) {
            answers.clear();
        }
        self.send_answers(group.names.id, watched, committed, answers);
    }

    fn send_answers(&mut self, id: GroupId, to: &Watched, committed: Committed, answers: Vec<Option<Vec<u8>>>) {
        let (Watched { origin, session, sequence }, position) = (*to, position(committed));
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

    /// Whether both the replica and its state machine have applied these entries.
    pub(super) fn has_applied(&self, at: GroupIdx, committed: Committed) -> bool {
        let last_index = committed.first_index.saturating_add(u64::from(committed.count) - 1);
        let group = &self.groups[at];
        group.apply.next_index > last_index && !self.awaits_machine(at, last_index) && !group.checkpoints.lacks
    }

    /// The cached responses to a request that this replica has applied.
    pub(super) fn recall_answers(&self, at: GroupIdx, committed: Committed) -> Option<Vec<Option<Vec<u8>>>> {
        let group = &self.groups[at];
        if !group.has_machine() {
            return (!self.is_witness()).then(|| vec![None; committed.count as usize]);
        }
        let answers = group.answers.recall(committed.first_index).filter(|_| !self.has_skipped(at, committed));
        answers.filter(|answers| answers.len() == committed.count as usize)
    }

    /// Whether the state machine skipped these entries, for example by restoring a checkpoint, and so has no responses.
    fn has_skipped(&self, at: GroupIdx, committed: Committed) -> bool {
        let group = &self.groups[at];
        let is_behind = group.has_machine() && group.applied_next() <= committed.first_index;
        is_behind || self.is_gone(at) || committed.first_index < group.fed_from
    }
}
