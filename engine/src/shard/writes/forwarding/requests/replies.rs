//! Reports the outcomes of requests to their submitters.

use super::super::serving::{cached_responses, obstacle_of};
use super::super::{RequestVerdicts, SubmitterOrigin, send_forwarding};
use crate::api::answers::RequestResponses;
use crate::api::batch::Entries;
use crate::api::limits::{BATCH_ENTRIES_MAX, ENTRY_BYTES_MAX, LARGE_ENTRY_BYTES_MAX};
use crate::api::outcome::{Committed, GroupId, Outcome, ProposeError};
use crate::codec::wire::forwarding::{
    AppliedRequest, CommitPosition, ForwardMessage, GroupName, Verdict, append_answers, packed_bytes,
};
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::writes::Writes;
use crate::state::group_idx::GroupIdx;
use crate::state::requests::RequestKey;
use crate::state::requests::block::BatchedRequest;

/// The submitter of an attempt.
#[derive(Clone, Copy)]
pub(crate) struct Sender {
    pub(in crate::shard::writes) origin: SubmitterOrigin,
    pub(in crate::shard::writes) group: GroupId,
    pub(in crate::shard::writes) uid: Option<u128>,
    pub(in crate::shard::writes) attempt: u64,
    pub(in crate::shard::writes) epoch: u64,
}

/// How a replica comes to reply to some requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    /// It has proposed them. Their positions count from the proposal's first entry.
    Proposed(GroupIdx),
    /// Another leader has proposed them, and this node's submitter waits for the responses.
    Watched,
    /// They are retries, whose responses may be cached.
    Repeated,
}

/// A request, and the position of its entries.
#[derive(Clone, Copy)]
pub(super) struct RequestPosition {
    pub(super) key: RequestKey,
    pub(super) committed: Committed,
}

/// Requests whose submitter gets a reply once the state machine has applied them.
pub(crate) struct RequestReply {
    pub(super) sender: Sender,
    pub(super) occasion: Occasion,
    pub(super) requests: Vec<RequestPosition>,
}

impl RequestReply {
    /// Whether the requests count as this node's proposals.
    pub(crate) fn is_proposal(&self) -> bool {
        matches!(self.occasion, Occasion::Proposed(_))
    }
}

/// A request that has taken effect, with its responses unless they are lost.
pub(super) struct Applied {
    pub(super) key: RequestKey,
    pub(super) committed: Committed,
    pub(super) responses: Option<RequestResponses>,
}

impl Writes {
    /// Called when another leader's requests take effect. Returns the reply if this node's submitter waits for any.
    pub(crate) fn watch_requests(
        &mut self,
        group: &Group,
        batch: Committed,
        requests: impl Iterator<Item = BatchedRequest>,
    ) -> Option<Box<RequestReply>> {
        let own = self.forwarding.submitters.of_group(group.ids.id).filter(|submitter| submitter.uid == group.ids.uid);
        let submitters = Vec::from_iter(own.filter_map(|submitter| submitter.requests()));
        if submitters.is_empty() {
            return None;
        }
        let mut watched = Vec::new();
        for request in requests.filter(|request| submitters.iter().any(|submitter| submitter.awaits(request.key))) {
            let committed = Committed { count: request.entries, ..batch.entry(request.offset) };
            mark(Mark::SubmissionWatched);
            group.delivery.responses.expect(committed.first_index, committed.count);
            watched.push(RequestPosition { key: request.key, committed });
        }
        if watched.is_empty() {
            return None;
        }
        let origin = SubmitterOrigin::Here;
        let uid = Some(group.ids.uid);
        let sender = Sender { origin, group: group.ids.id, uid, attempt: 0, epoch: 0 };
        Some(Box::new(RequestReply { sender, occasion: Occasion::Watched, requests: watched }))
    }

    /// Reports the outcome of some requests to their submitter.
    pub(crate) fn finish_requests(
        &mut self,
        reply: RequestReply,
        outcome: Outcome,
        cx: &Context,
        groups: &Groups,
        peers: &mut Peers,
    ) {
        let RequestReply { sender, occasion, mut requests } = reply;
        if let Occasion::Proposed(idx) = occasion {
            // The proposal has its outcome, so the next requests of these clients may be admitted.
            for request in &requests {
                self.forwarding.deduplication.on_outcome(idx, request.key);
            }
            let proposal = match outcome {
                Ok(proposal) => proposal,
                Err(error) => {
                    let verdict = verdict_on(error, sender, groups);
                    let verdicts = requests.iter().map(|request| (request.key.client(), verdict.clone())).collect();
                    return self.send_request_verdicts(sender, verdicts, peers);
                }
            };
            for RequestPosition { committed, .. } in &mut requests {
                committed.slot = proposal.slot;
                committed.first_index += proposal.first_index;
            }
        }
        let local = groups.find(sender.group).map(|idx| &groups[idx]).filter(|local| Some(local.ids.uid) == sender.uid);
        let responses = |committed| match (local?, occasion) {
            (local, Occasion::Repeated) => cached_responses(local, committed, cx),
            (local, Occasion::Proposed(_) | Occasion::Watched) => {
                let responses = local.delivery.responses.take_all(committed);
                if local.has_skipped(committed) { None } else { Some(responses) }
            }
        };
        let applied = requests.into_iter().map(|RequestPosition { key, committed }| Applied {
            key,
            committed,
            responses: responses(committed),
        });
        match sender.origin {
            SubmitterOrigin::Here => self.complete_requests(sender, applied.collect(), cx.now_ns),
            SubmitterOrigin::Peer(connection) => self.queue_applied((sender.group, sender.uid), connection, applied),
        }
    }

    fn complete_requests(&mut self, sender: Sender, mut applied: Vec<Applied>, now_ns: u64) {
        let mut completed = self.forwarding.completed;
        self.forwarding.notify_requests(sender.group, sender.uid, |submitter| {
            for Applied { key, committed, responses } in &mut applied {
                if !submitter.awaits(*key) {
                    continue;
                }
                match responses.take() {
                    Some(responses) => completed.add(1, submitter.on_applied_here(*key, *committed, responses, now_ns)),
                    None => submitter.on_committed(*key, CommitPosition::of(*committed), None, now_ns),
                }
            }
        });
        self.forwarding.completed = completed;
    }

    /// Queues as many messages as the responses need, so that no request's size concerns another.
    pub(super) fn queue_applied(&mut self, name: GroupName, connection: u64, applied: impl Iterator<Item = Applied>) {
        let mut queue = |requests, responses: Entries| {
            let message = ForwardMessage::RequestsApplied { requests };
            self.forwarding.fragments.push(connection, name, &message, &responses);
        };
        let mut requests = Vec::new();
        let mut packed = Entries::new();
        for Applied { key, committed, responses } in applied {
            let responses = responses.filter(|all| packed_bytes(all) <= LARGE_ENTRY_BYTES_MAX).unwrap_or_default();
            let fits = packed.body_bytes() + packed_bytes(&responses) <= ENTRY_BYTES_MAX
                && packed.len() + responses.len() <= BATCH_ENTRIES_MAX;
            if !fits && !requests.is_empty() {
                queue(std::mem::take(&mut requests), std::mem::take(&mut packed));
            }
            requests.push(AppliedRequest {
                key,
                position: CommitPosition::of(committed),
                responses: responses.len() as u32,
            });
            append_answers(&mut packed, &responses);
        }
        queue(requests, packed);
    }

    /// Sends verdicts, each with the client whose request it is on.
    pub(super) fn send_request_verdicts(&mut self, sender: Sender, verdicts: Vec<(u64, Verdict)>, peers: &mut Peers) {
        let Sender { origin, group, attempt, .. } = sender;
        if verdicts.is_empty() {
            return;
        }
        match origin.peer(peers) {
            // The submitter may be in its step, in which no event reaches it.
            None if origin == SubmitterOrigin::Here => {
                self.forwarding.request_verdicts.push(RequestVerdicts { group, attempt, verdicts })
            }
            None => {}
            Some(peer) => send_forwarding(peer, group, &ForwardMessage::RequestVerdicts { attempt, verdicts }, peers),
        }
    }
}

/// The verdict on new requests whose proposal has failed. While they were undecided, no other attempt was admitted.
pub(super) fn verdict_on(error: ProposeError, sender: Sender, groups: &Groups) -> Verdict {
    let ProposeError::Rejected(rejection) = error else { return Verdict::Retry };
    match obstacle_of(rejection, sender.group, &[0], groups) {
        Some(obstacle) if groups.leader_epoch(sender.group) == Some(sender.epoch) => Verdict::Rejected(obstacle),
        Some(obstacle) => Verdict::Busy(obstacle),
        None => Verdict::NotLeader,
    }
}
