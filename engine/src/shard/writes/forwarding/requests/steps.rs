//! The steps of requests that span components: sending a submitter's attempts, proposing them on the leader, and
//! handling the peers' messages about them.

use std::ops::Range;

use super::super::serving::{cached_responses, has_applied};
use super::super::submitter::Route;
use super::super::{RESPONSE_TIMEOUT_NS, SubmitterOrigin, is_moving, replica_peers, send_forwarding_with};
use super::RequestAttempt;
use super::deduplication::admit_lone;
use super::replies::{Applied, Occasion, RequestPosition, RequestReply, Sender, verdict_on};
use super::submitter::{RequestSubmitter, ResponseSearch, Sending};
use super::upkeep::serve_page;
use crate::api::batch::Entries;
use crate::api::limits::BATCH_BYTES_MAX;
use crate::api::outcome::{Committed, Epoch, GroupId, NodeId, Overload, Rejection};
use crate::api::request_id::DATED_IDS_VERSION;
use crate::codec::wire::Malformed;
use crate::codec::wire::forwarding::{
    AppliedRequest, CommitPosition, ForwardMessage, ForwardedRequest, GroupName, Obstacle, Verdict, unpack_answers,
};
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::group::Group;
use crate::shard::peers::PeerConnection;
use crate::shard::writes::batches::{ProposalReply, ProposalRun, WriteRequest};
use crate::shard::writes::deferred::awaits_rewrite_hook;
use crate::state::group_idx::GroupIdx;
use crate::state::large::LargePermit;
use crate::state::peer_idx::PeerIdx;
use crate::state::requests::block::{self, OpenBlock};
use crate::state::requests::pages::Page;
use crate::state::requests::{RequestKey, RequestStatus};

/// What the leader does with a request.
enum Decision {
    /// Proposes these entries together with other requests.
    Share(Entries),
    /// Proposes a large entry in slots of its own.
    Alone(Entries),
    /// Reports the position at which an earlier attempt has taken effect.
    Repeated(Committed),
    /// Proposes nothing, and sends this verdict.
    Decline(Verdict),
}

/// New requests that enter a batch together.
#[derive(Default)]
struct NewRequests {
    entries: Entries,
    block: OpenBlock,
    positions: Vec<RequestPosition>,
}

impl NewRequests {
    fn has_room(&self, entries: &Entries, entries_max: usize) -> bool {
        let bytes = entries.bytes.len() + self.block.bytes() + block::REQUEST_BYTES;
        self.entries.has_room(entries.len(), bytes, entries_max)
    }

    fn push(&mut self, key: RequestKey, entries: &Entries) {
        let count = entries.len() as u32;
        let committed = Committed { slot: 0, first_index: self.entries.len() as u64, count };
        self.positions.push(RequestPosition { key, committed });
        self.block.push(key, count);
        self.entries.append(entries);
    }
}

/// An attempt that the leader is deciding.
struct Deciding {
    idx: GroupIdx,
    sender: Sender,
    submitted_ns: u64,
    /// Why the leader admits no new request now.
    rejection: Option<Rejection>,
}

impl Deciding {
    fn run(&self, occasion: Occasion, requests: Vec<RequestPosition>, count: usize) -> ProposalRun {
        let reply = ProposalReply::Requests(Box::new(RequestReply { sender: self.sender, occasion, requests }));
        ProposalRun { reply, tag: 0, count: count as u32, submitted_ns: self.submitted_ns, handle: None }
    }
}

impl Shard {
    /// Completes the committed requests that need not wait for `local`: this node's replica, unless that is a witness.
    pub(in crate::shard::writes) fn complete_committed_requests(
        &mut self,
        (group, uid): (GroupId, u128),
        local: Option<GroupIdx>,
        submitter: &mut RequestSubmitter,
    ) {
        let Self { cx, groups, peers, applier, .. } = self;
        let local = local.map(|idx| &groups[idx]);
        submitter.complete_committed(
            |committed, has_responses| {
                let Some(local) = local else { return true };
                has_applied(local, committed, applier) || has_responses && is_moving(local, cx, groups)
            },
            |committed| cached_responses(local?, committed, cx),
            |key, committed| {
                let position = CommitPosition::of(committed);
                let message = ForwardMessage::WantResponses { key, position, entries: committed.count };
                let mut replicas = replica_peers(group, groups, peers);
                replicas.retain(|peer| peers[*peer].is_up() && peers[*peer].version >= DATED_IDS_VERSION);
                for peer in &replicas {
                    send_forwarding_with(*peer, group, uid, &message, &Entries::new(), peers);
                }
                let nodes = replicas.into_iter().map(|peer| peers[peer].node).collect();
                ResponseSearch { nodes, until_ns: cx.now_ns + cx.timeouts.scaled(RESPONSE_TIMEOUT_NS) }
            },
            cx.now_ns,
        );
    }

    /// Sends the requests that are due to their leader.
    pub(in crate::shard::writes) fn send_requests(
        &mut self,
        group: GroupId,
        uid: u128,
        idx: Option<GroupIdx>,
        route: Route,
        submitter: &mut RequestSubmitter,
    ) {
        let leader = route.peer.map(|leader| &self.peers[leader.peer]);
        let old_leader = leader.filter(|leader| leader.version < DATED_IDS_VERSION).map(|leader| leader.node);
        let next_index = idx.map(|idx| self.groups[idx].apply.next_index);
        let sending =
            Sending { route, uid, next_index, old_leader, timeout_ns: self.cx.timeouts.scaled(RESPONSE_TIMEOUT_NS) };
        while self.has_room_for_attempt(route)
            && let Some(attempt) = submitter.next_attempt(sending, self.writes.forwarding.number + 1, self.cx.now_ns)
        {
            self.writes.forwarding.number += 1;
            match route.peer {
                Some(to) => {
                    let RequestAttempt { number, epoch, requests, entries } = attempt;
                    let message = if old_leader.is_some() {
                        ForwardMessage::ProposeRequests { attempt: number, epoch, requests }
                    } else {
                        let requests = requests.into_iter().map(|request| (request, request.since)).collect();
                        ForwardMessage::ProposeDatedRequests { attempt: number, epoch, requests }
                    };
                    self.send_attempt(to, group, uid, &message, &entries);
                }
                None => self.on_requests(SubmitterOrigin::Here, group, Some(uid), attempt),
            }
        }
    }

    pub(in crate::shard::writes) fn on_peer_requests(
        &mut self,
        PeerConnection { peer, connection }: PeerConnection,
        (group, uid): GroupName,
        attempt: RequestAttempt,
    ) {
        if let Some(idx) = self.groups.find(group) {
            self.reads.add_hint_subscriber(idx, peer, &self.cx);
        }
        self.on_requests(SubmitterOrigin::Peer(connection), group, uid, attempt);
    }

    /// Takes an attempt on the leader.
    fn on_requests(&mut self, origin: SubmitterOrigin, group: GroupId, uid: Option<u128>, attempt: RequestAttempt) {
        let sender = Sender { origin, group, uid, attempt: attempt.number, epoch: attempt.epoch };
        let calls = if origin == SubmitterOrigin::Here { 1 } else { attempt.requests.len() as u32 };
        self.writes.scheduler.on_proposals(calls);
        match self.writes.large.budget.admit(&attempt.entries) {
            Ok(permit) => {
                let submitted_ns = self.cx.now_ns;
                self.on_write(
                    group,
                    WriteRequest::Requests {
                        sender: Box::new(sender),
                        attempt: Box::new(attempt),
                        submitted_ns,
                        permit,
                    },
                );
            }
            Err(_) => self.decline_all(sender, &attempt, &busy(Overload::Large)),
        }
    }

    fn decline_all(&mut self, sender: Sender, attempt: &RequestAttempt, verdict: &Verdict) {
        let verdicts = attempt.requests.iter().map(|request| (request.key.client(), verdict.clone())).collect();
        self.writes.send_request_verdicts(sender, verdicts, &mut self.peers);
    }

    /// Proposes the new requests of an attempt, and replies to the others.
    pub(in crate::shard::writes) fn propose_requests(
        &mut self,
        sender: Sender,
        attempt: RequestAttempt,
        submitted_ns: u64,
        mut permit: Option<LargePermit>,
    ) {
        let deciding = match self.begin_deciding(sender, submitted_ns) {
            Ok(deciding) => deciding,
            Err(verdict) => return self.decline_all(sender, &attempt, &verdict),
        };
        let idx = deciding.idx;
        let mut new = NewRequests::default();
        let mut repeated = Vec::new();
        let mut verdicts = Vec::new();
        for (request, entries) in attempt.into_requests() {
            match self.decide(&deciding, request, entries) {
                Decision::Share(entries) => {
                    if !new.has_room(&entries, self.writes.admission.batch_entries_max) {
                        self.propose_shared(&deciding, std::mem::take(&mut new));
                    }
                    self.writes.forwarding.deduplication.on_proposed(idx, request.key);
                    new.push(request.key, &entries);
                }
                Decision::Alone(entries) => {
                    self.writes.forwarding.deduplication.on_proposed(idx, request.key);
                    let committed = Committed { slot: 0, first_index: 0, count: entries.len() as u32 };
                    let positions = vec![RequestPosition { key: request.key, committed }];
                    let run = deciding.run(Occasion::Proposed(idx), positions, entries.len());
                    let proposed =
                        self.propose_rewritten(idx, entries, Some(request.key.kind_fields()), run, permit.take());
                    self.report_rejection(proposed);
                }
                Decision::Repeated(committed) => repeated.push(RequestPosition { key: request.key, committed }),
                Decision::Decline(verdict) => verdicts.push((request.key.client(), verdict)),
            }
        }
        if !new.entries.is_empty() {
            self.propose_shared(&deciding, new);
        }
        if let Some(&RequestPosition { committed: first, .. }) = repeated.first() {
            mark(Mark::RequestRepeated);
            let run = deciding.run(Occasion::Repeated, repeated, 0);
            self.writes.queue_outcome(idx, run, Ok(first), &self.groups[idx], &self.applier);
        }
        self.writes.send_request_verdicts(deciding.sender, verdicts, &mut self.peers);
    }

    /// Fails with the verdict on all requests if this node cannot tell which of them are new.
    fn begin_deciding(&mut self, sender: Sender, submitted_ns: u64) -> Result<Deciding, Verdict> {
        // The next group with the id may be led at the same epoch.
        let is_led = |local: &Group| {
            sender.uid.is_none_or(|uid| uid == local.ids.uid) && local.epoch().map(Epoch::number) == Some(sender.epoch)
        };
        let idx = self.groups.find(sender.group).filter(|idx| is_led(&self.groups[*idx])).ok_or(Verdict::NotLeader)?;
        let group = &self.groups[idx];
        // With an incomplete table, a retry would look new, and take effect twice.
        if !group.knows_all_requests() {
            self.writes.forwarding.upkeep.schedule(group);
            return Err(busy(Overload::Wait));
        }
        // The attempt has found no room among the deferred ones, or waited too long. An earlier one may still be there.
        if awaits_rewrite_hook(sender.group, &self.cx, &self.groups) {
            return Err(busy(Overload::Machine));
        }
        Ok(Deciding {
            idx,
            sender: Sender { uid: Some(group.ids.uid), ..sender },
            submitted_ns,
            rejection: group.check_writer(None, 1).and_then(|()| self.admit(idx, 0, submitted_ns)).err(),
        })
    }

    fn decide(&mut self, deciding: &Deciding, request: ForwardedRequest, entries: Entries) -> Decision {
        let Self { cx, groups, storage, writes, .. } = self;
        let idx = deciding.idx;
        let key = request.key;
        let last_index = match groups[idx].request_status(key, &entries) {
            RequestStatus::Repeated(slot, first_index) => {
                return Decision::Repeated(Committed { slot: slot.0, first_index, count: request.entries });
            }
            RequestStatus::Reused => return Decision::Decline(Verdict::IdReused),
            RequestStatus::Outdated => return Decision::Decline(Verdict::IdOutdated),
            RequestStatus::Follows(index) => Some(index),
            RequestStatus::First => None,
        };
        // The table has only applied requests. The client's queued or proposed request may be this very one.
        if writes.forwarding.deduplication.is_undecided(idx, key) {
            return Decision::Decline(busy(Overload::Wait));
        }
        let since = request.since.map(|since| match last_index {
            // Each batch of a client has a date of its own, before which it must not take effect.
            Some(last_index) if request.is_clients_own => last_index.max(since),
            last_index => last_index.unwrap_or(since),
        });
        if since.is_some_and(|since| !groups[idx].has_forgotten_nothing_since(since)) {
            mark(Mark::RequestExpired);
            return Decision::Decline(Verdict::IdExpired);
        }
        let rewritten = match deciding.rejection {
            Some(rejection) => Err(rejection),
            None if groups[idx].delivery.rewrites_proposals => {
                groups[idx].rewrite_entries(&entries, &mut writes.reasons)
            }
            None => Ok(None),
        };
        let entries = match rewritten {
            Ok(rewritten) => rewritten.unwrap_or(entries),
            Err(rejection) => return Decision::Decline(verdict_on(rejection.into(), deciding.sender, groups)),
        };
        let admitted = if writes.large.split_limits.splits(&entries) {
            admit_lone(idx, key, cx, groups, storage).map(|()| Decision::Alone(entries))
        } else if last_index.is_none() {
            writes
                .forwarding
                .deduplication
                .admit_client(idx, request, cx, groups, storage)
                .map(|()| Decision::Share(entries))
        } else {
            Ok(Decision::Share(entries))
        };
        admitted.unwrap_or_else(|obstacle| Decision::Decline(Verdict::Rejected(obstacle)))
    }

    fn propose_shared(&mut self, deciding: &Deciding, NewRequests { entries, block, positions }: NewRequests) {
        debug_assert!(positions.len() == 1 || entries.body_bytes() + block.bytes() <= BATCH_BYTES_MAX);
        let run = deciding.run(Occasion::Proposed(deciding.idx), positions, entries.len());
        match self.admit(deciding.idx, entries.body_bytes(), deciding.submitted_ns) {
            Ok(()) => self.writes.queue_requests(deciding.idx, entries, block, run, &mut self.cx),
            Err(rejection) => self.report_rejection(Err((run, rejection))),
        }
    }

    /// Sends a peer the responses that this node has cached for a request, or says that it has none. `local` is its
    /// replica of the group.
    pub(in crate::shard::writes) fn on_responses_wanted(
        &mut self,
        connection: u64,
        name: GroupName,
        local: Option<GroupIdx>,
        (key, committed): (RequestKey, Committed),
    ) {
        let local = local.map(|idx| &self.groups[idx]).filter(|local| has_applied(local, committed, &self.applier));
        let responses = local.and_then(|local| cached_responses(local, committed, &self.cx));
        self.writes.queue_applied(name, connection, std::iter::once(Applied { key, committed, responses }));
    }

    /// Handles a node's report of requests that have taken effect.
    pub(in crate::shard::writes) fn on_requests_applied(
        &mut self,
        node: NodeId,
        group: GroupId,
        uid: Option<u128>,
        requests: &[AppliedRequest],
        packed: &Entries,
    ) {
        let now_ns = self.cx.now_ns;
        self.writes.forwarding.notify_requests(group, uid, |submitter| {
            let mut responses = unpack_answers(packed).into_iter();
            for request in requests {
                let own = responses.by_ref().take(request.responses as usize).collect();
                submitter.on_committed(request.key, request.position, Some(own), now_ns);
                submitter.on_reply_of(node, request.key);
            }
        });
    }

    pub(in crate::shard::writes) fn on_page_wanted(&mut self, idx: GroupIdx, peer: PeerIdx, indexes: Range<u64>) {
        serve_page(&self.groups[idx], peer, indexes, &mut self.peers);
    }

    pub(in crate::shard::writes) fn on_page(
        &mut self,
        idx: GroupIdx,
        indexes: Range<u64>,
        body: &[u8],
    ) -> Result<(), Malformed> {
        let Self { cx, groups, peers, storage, writes, .. } = self;
        let page = Page::decode(indexes, body).ok_or(Malformed("a page of requests"))?;
        writes.forwarding.upkeep.on_page(idx, page, cx, groups, peers, storage);
        Ok(())
    }
}

fn busy(what: Overload) -> Verdict {
    Verdict::Busy(Obstacle::Overloaded(what as u8, what.retry_after_ms()))
}
