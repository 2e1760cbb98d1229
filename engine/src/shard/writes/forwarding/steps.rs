//! Steps that drive a replica or span many parts: routing submissions and serving forwarded ones.

use super::serving::{Forwarded, has_applied, obstacle_to_request, recall_answers};
use super::submitter::Submitter;
use super::{Origin, RESPONSE_NS, have_watched, route, send_forwarding, send_forwarding_with};
use crate::api::batch::Entries;
use crate::api::limits::PEER_OUTBOX_BYTES_MAX;
use crate::api::outcome::{Committed, GroupId, Rejection};
use crate::codec::wire::Malformed;
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, Verdict, unpack_answers};
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::migration::pass_submitter;
use crate::shard::group::{Reply, Run};
use crate::shard::reads::interest::hint_now;
use crate::shard::request::ShardRequest;
use crate::shard::writes::sessions::Ask;
use crate::state::requests::Standing;

impl Shard {
    /// Sends the attempts that are due. Called once per turn.
    pub(crate) fn step_submitters(&mut self) {
        let now_ns = self.cx.now_ns;
        for (group, attempt, verdict) in std::mem::take(&mut self.writes.forwarding.verdicts) {
            self.writes.forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
        }
        if self.writes.proposals.refill.wait(now_ns).is_some() {
            return;
        }
        for key in std::mem::take(&mut self.writes.forwarding.due) {
            let Some(mut submitter) = self.writes.forwarding.submitters.remove(&key) else { continue };
            self.writes.forwarding.bytes -= submitter.bytes();
            let (group, home) = (key.0, self.cx.placement.shard(key.0));
            if home != self.cx.shard && self.groups.find(group).is_none() {
                self.writes.forwarding.active.remove(&key);
                if !submitter.is_idle() {
                    pass_submitter(group, home, submitter, &mut self.cx);
                }
                continue;
            }
            self.step_submitter(group, &mut submitter);
            debug_assert!(!submitter.is_idle() || submitter.bytes() == 0);
            if submitter.is_idle() {
                self.writes.forwarding.active.remove(&key);
            }
            if !submitter.is_idle() || key.1 == 0 && submitter.session().is_some() {
                self.writes.forwarding.bytes += submitter.bytes();
                self.writes.forwarding.submitters.insert(key, submitter);
            }
        }
    }

    fn step_submitter(&mut self, group: GroupId, submitter: &mut Submitter) {
        let (now_ns, timeout_ns) = (self.cx.now_ns, self.cx.timeouts.scaled(RESPONSE_NS));
        if self.groups.find(group).is_none()
            && self.catalog.not_here(group, &self.cx, &self.groups, &self.peers) == Rejection::UnknownGroup
        {
            return submitter.fail_all(Rejection::UnknownGroup.into());
        }
        let at = self.groups.find(group).filter(|_| !self.cx.is_witness());
        submitter.identified.finish(
            |committed| at.is_none_or(|at| has_applied(&self.groups[at], committed, &self.applier)),
            |committed| recall_answers(&self.groups[at?], committed, &self.cx),
        );
        let copy = at.map(|at| &self.groups[at]);
        let (has_copy, votes) = (copy.is_some(), copy.is_some_and(|copy| copy.replica.votes()));
        submitter.end_lost(|session, sequence, since_ns| match copy {
            Some(copy) => copy.apply.sessions.has_committed(session ^ copy.kind.session_mark(), sequence, 1),
            None => since_ns + timeout_ns <= now_ns,
        });
        submitter.expire(now_ns);
        if submitter.is_idle() {
            return;
        }
        // During a replica move, the local replica may be removed before it applies a batch, or skip the batch by
        // restoring a checkpoint.
        let is_moving =
            self.groups.assignment_of(group).is_some_and(|assignment| !(votes && assignment.wants(self.cx.node)));
        if !has_copy || is_moving {
            have_watched(group, submitter, &self.cx, &self.groups, &mut self.peers);
        }
        let route = match route(group, submitter, &self.cx, &self.groups, &mut self.peers) {
            Some(Ok(route)) => route,
            Some(Err(error)) => return submitter.fail_queue(error),
            None => return submitter.note_no_route(),
        };
        // Leave half of the outbox for replication.
        while route.peer.is_none_or(|(peer, _)| self.peers[peer].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2)
            && let Some((attempt, entries)) =
                submitter.next_attempt(route, self.writes.forwarding.number + 1, now_ns, timeout_ns)
        {
            self.writes.forwarding.number += 1;
            match route.peer {
                Some((peer, _)) => send_forwarding_with(
                    peer,
                    group,
                    &ForwardMessage::Propose(attempt),
                    &entries,
                    &self.cx,
                    &mut self.peers,
                ),
                None => self.take_attempt(Origin::Here, group, attempt, entries),
            }
        }
    }

    pub(crate) fn on_forwarding(&mut self, peer: usize, connection: u64, body: &[u8]) -> Result<(), Malformed> {
        let (group, message, tail) = ForwardMessage::decode(body)?;
        let (now_ns, node) = (self.cx.now_ns, self.peers[peer].node);
        let at = self.groups.find(group).filter(|at| self.peers.is_counterpart(&self.groups[*at], &self.peers[peer]));
        match message {
            ForwardMessage::Interest => at.into_iter().for_each(|at| {
                self.reads.note_interest(at, peer, &self.cx);
                hint_now(&self.groups[at], peer, &self.cx, &mut self.peers);
            }),
            ForwardMessage::Locate => {
                if let Some(epoch) = self.groups.leads_at(group) {
                    send_forwarding(peer, group, &ForwardMessage::Leads { epoch }, &self.cx, &mut self.peers);
                }
            }
            ForwardMessage::Leads { epoch } => self.writes.forwarding.notify(group, |submitter| {
                submitter.located = submitter.located.filter(|(_, known)| *known > epoch).or(Some((node, epoch)));
            }),
            ForwardMessage::Propose(attempt) => {
                at.into_iter().for_each(|at| self.reads.note_interest(at, peer, &self.cx));
                self.take_attempt(Origin::Peer(connection), group, attempt, tail);
            }
            ForwardMessage::Outcome { attempt, verdict } => {
                self.writes.forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
            }
            ForwardMessage::Watch { session } => {
                // A replica of an assigned group may be moving to this node.
                if at.is_some() || self.groups.holders_of(group).next().is_some() {
                    self.writes.forwarding.watches.insert((group, connection), session);
                }
            }
            ForwardMessage::Applied { session, sequence, position } => {
                self.writes.forwarding.on_answers(group, (session, sequence), position, unpack_answers(&tail));
            }
        }
        Ok(())
    }

    fn take_attempt(&mut self, origin: Origin, group: GroupId, attempt: Attempt, entries: Entries) {
        if self.groups.leads_at(group) != Some(attempt.epoch) {
            return self.writes.send_verdict(
                origin,
                group,
                attempt.number,
                Verdict::NotLeader,
                &self.cx,
                &mut self.peers,
            );
        }
        let reply = Reply::Forwarded(Box::new(Forwarded { origin, group, attempt, refused: Vec::new() }));
        if let Some((key, at)) = attempt.request().zip(self.groups.find(group)) {
            let standing = self.groups[at].apply.standing(key);
            let verdict = match standing {
                Standing::Repeated(slot, first_index) => {
                    mark(Mark::RequestRepeated);
                    let count = entries.len() as u32;
                    let run = Run { reply, tag: 0, count: 0, submitted_ns: self.cx.now_ns, handle: None };
                    return self.writes.note_outcome(
                        at,
                        run,
                        Ok(Committed { slot: slot.0, first_index, count }),
                        &mut self.groups,
                        &self.applier,
                    );
                }
                Standing::Reused => Some(Verdict::IdReused),
                Standing::Outdated => Some(Verdict::IdOutdated),
                Standing::First | Standing::Follows(_) => {
                    obstacle_to_request(at, standing, &self.cx, &self.groups, &self.peers, &mut self.storage)
                        .map(|obstacle| self.writes.rejection(group, attempt, obstacle, &self.groups))
                }
            };
            if let Some(verdict) = verdict {
                return self.writes.send_verdict(origin, group, attempt.number, verdict, &self.cx, &mut self.peers);
            }
        }
        let (submitted_ns, session) = (self.cx.now_ns, Some((attempt.session, attempt.sequence)));
        let request = match attempt.session {
            0 => ShardRequest::Session { ask: Ask::Open, submitted_ns, reply },
            _ => ShardRequest::Propose { entries, session, handle: None, submitted_ns, permit: None, reply },
        };
        self.on_request(group, request);
    }
}
