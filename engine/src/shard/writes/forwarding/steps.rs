//! Forwarding's steps that span components: sending the submitters' attempts, handling peers' messages, and proposing
//! an attempt on the leader.

use synod_core::{Ballot, Message, Slot};

use super::relay::{CallRequest, Caller};
use super::requests::RequestAttempt;
use super::serving::ForwardedAttempt;
use super::session_submitter::SessionSubmitter;
use super::submitter::{Machine, Route, Submitter};
use super::{
    AttemptVerdict, RESPONSE_TIMEOUT_NS, RequestVerdicts, SubmitterOrigin, is_moving, request_watches, route,
    send_forwarding, send_forwarding_with,
};
use crate::api::batch::Entries;
use crate::api::limits::PEER_OUTBOX_BYTES_MAX;
use crate::api::outcome::{Epoch, GroupId, Rejection};
use crate::codec::wire::Malformed;
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, ForwardedRequest, Verdict, unpack_answers};
use crate::shard::Shard;
use crate::shard::catalog::migration::MigrationBody;
use crate::shard::context::request_address::RequestAddress;
use crate::shard::group::Group;
use crate::shard::groups::prefetch::{FAR, NEAR, PrefetchFor, fetch_bytes};
use crate::shard::peers::PeerConnection;
use crate::shard::reads::hints::send_hint_now;
use crate::shard::writes::batches::{ProposalReply, ProposalRun, WriteRequest};
use crate::shard::writes::sessions::SessionRequest;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::KindFields;
use crate::state::peer_idx::PeerIdx;

impl Shard {
    /// Forwards the batches that are due to their leaders. Called once per event loop turn.
    pub(crate) fn step_submitters(&mut self) {
        let now_ns = self.cx.now_ns;
        let forwarding = &mut self.writes.forwarding;
        if !forwarding.has_due_submitters() {
            return;
        }
        for AttemptVerdict { group, attempt, verdict } in std::mem::take(&mut forwarding.verdicts) {
            forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
        }
        for verdicts in std::mem::take(&mut forwarding.request_verdicts) {
            forwarding.on_request_verdicts(verdicts, now_ns);
        }
        if self.writes.scheduler.awaited_proposals(now_ns) > 0 {
            return;
        }
        while let Some((group, mut submitters)) = self.writes.forwarding.submitters.begin_step() {
            let all = &self.writes.forwarding.submitters;
            if let Some(far) = all.due(FAR) {
                self.prefetch(PrefetchFor::Admit, self.groups.find(far));
                self.writes.forwarding.prefetch(far);
            }
            if let Some(near) = all.due(NEAR)
                && let Some(bytes) = all.first(near).and_then(Submitter::queued_entries)
            {
                fetch_bytes(bytes);
            }
            let idx = self.groups.find(group);
            if idx.is_none()
                && let home = self.cx.shard_table.shard(group)
                && home != self.cx.shard
            {
                // The group has migrated. Its submitters follow with their sessions, so retries are still deduplicated.
                for submitter in submitters.drain(..).filter(|submitter| !submitter.is_idle()) {
                    self.catalog.mail.forward(group, home, MigrationBody::Submitter(submitter.into()), &self.cx);
                }
            }
            for submitter in &mut submitters {
                self.step_submitter(group, idx, submitter);
            }
            submitters.retain(Submitter::is_needed);
            self.writes.forwarding.submitters.end_step(group, submitters);
        }
    }

    fn step_submitter(&mut self, group: GroupId, idx: Option<GroupIdx>, submitter: &mut Submitter) {
        let now_ns = self.cx.now_ns;
        let timeout_ns = self.cx.timeouts.scaled(RESPONSE_TIMEOUT_NS);
        let Self { cx, groups, peers, catalog, .. } = &*self;
        if groups.current_uid(group, cx) != Some(submitter.uid) {
            return submitter.fail_all(Rejection::GroupDropped.into());
        }
        let has_route = match idx {
            Some(idx) => groups[idx].ids.uid == submitter.uid,
            None if catalog.is_opening(group) && groups.assignment_of(group).is_none() => false,
            None => catalog.absent_rejection(group, cx, groups, peers) != Rejection::UnknownGroup,
        };
        if !has_route && groups.is_listed(group) {
            // The new group's replica starts once its predecessor is deleted and its state machine is open.
            submitter.on_no_leader();
            return submitter.expire(now_ns);
        }
        if !has_route {
            let is_static = group <= cx.shard_map.groups;
            let rejection = if is_static { Rejection::UnknownGroup } else { Rejection::GroupDropped };
            return submitter.fail_all(rejection.into());
        }
        // A witness has no state machine, and so no responses.
        let local = if self.cx.is_witness() { None } else { idx };
        if let Machine::Requests(requests) = &mut submitter.machine {
            self.complete_committed_requests((group, submitter.uid), local, requests);
        }
        let local = local.map(|idx| &self.groups[idx]);
        let needs_watchers = || local.is_none_or(|local| is_moving(local, &self.cx, &self.groups));
        if let Some(session) = submitter.session() {
            let has_watchers = !session.watching.is_empty();
            session.fail_lost_responses(|kind_fields, since_ns| {
                let awaits_watchers = || (has_watchers || needs_watchers()) && now_ns < since_ns + timeout_ns;
                local.is_none_or(|local| local.has_passed(kind_fields)) && !awaits_watchers()
            });
        }
        submitter.expire(now_ns);
        if submitter.is_idle() {
            return;
        }
        if needs_watchers()
            && let Some(session) = submitter.session()
        {
            request_watches(group, session, &self.groups, &mut self.peers);
        }
        let route = match route(group, &mut self.writes.forwarding.locator, &self.cx, &self.groups, &mut self.peers) {
            Some(route) => route,
            None if self.cx.stopping => return submitter.give_up(Rejection::Stopping.into()),
            None => {
                let is_stranded = local.is_some_and(|local| local.is_stranded(&self.cx, &self.peers));
                return if is_stranded { submitter.on_stranded() } else { submitter.on_no_leader() };
            }
        };
        if self.withholds_attempts(idx, route.peer.map(|leader| leader.peer)) {
            return if self.cx.stopping {
                submitter.give_up(Rejection::Stopping.into())
            } else {
                submitter.on_no_leader()
            };
        }
        let uid = submitter.uid;
        match &mut submitter.machine {
            Machine::Session(session) => self.send_batches(group, uid, idx, route, session),
            Machine::Requests(requests) => self.send_requests(group, uid, idx, route, requests),
        }
    }

    /// Sends the batches of a session that are due to their leader.
    fn send_batches(
        &mut self,
        group: GroupId,
        uid: u128,
        idx: Option<GroupIdx>,
        route: Route,
        submitter: &mut SessionSubmitter,
    ) {
        let now_ns = self.cx.now_ns;
        let timeout_ns = self.cx.timeouts.scaled(RESPONSE_TIMEOUT_NS);
        submitter.is_distant = self.peers.longest_round_trip_ns() > 0;
        // The group, if this shard leads it and no `before_propose` hook can defer or rewrite a batch.
        let direct = idx.filter(|idx| route.peer.is_none() && !self.groups[*idx].delivery.rewrites_proposals);
        while self.has_room_for_attempt(route)
            && let Some((attempt, entries)) =
                submitter.next_attempt(route, self.writes.forwarding.number + 1, now_ns, timeout_ns, || {
                    if direct.is_some() { self.writes.spare_entries() } else { Entries::new() }
                })
        {
            self.writes.forwarding.number += 1;
            let is_plain = !attempt.opens_session() && !self.writes.large.split_limits.splits(&entries);
            match (route.peer, direct) {
                (Some(to), _) => self.send_attempt(to, group, uid, &ForwardMessage::Propose(attempt), &entries),
                (None, Some(idx)) if is_plain => self.propose_own(idx, attempt, entries),
                (None, _) => self.on_attempt(SubmitterOrigin::Here, group, Some(uid), attempt, entries),
            }
        }
    }

    /// Half of a peer's outbox is left for replication.
    #[inline]
    pub(super) fn has_room_for_attempt(&self, route: Route) -> bool {
        route.peer.is_none_or(|leader| self.peers[leader.peer].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2)
    }

    pub(super) fn send_attempt(
        &mut self,
        PeerConnection { peer, connection }: PeerConnection,
        group: GroupId,
        uid: u128,
        message: &ForwardMessage,
        entries: &Entries,
    ) {
        if self.writes.large.split_limits.splits(entries) {
            self.writes.forwarding.fragments.push(connection, (group, Some(uid)), message, entries);
        } else {
            send_forwarding_with(peer, group, uid, message, entries, &mut self.peers);
        }
    }

    /// Proposes a batch of this shard's session in a group that it leads. The batch is neither rewritten nor split.
    #[inline]
    fn propose_own(&mut self, idx: GroupIdx, attempt: Attempt, entries: Entries) {
        let count = entries.len();
        let reply = ProposalReply::Submitted { attempt, is_watched: false };
        let run = ProposalRun { reply, tag: 0, count: count as u32, submitted_ns: self.cx.now_ns, handle: None };
        self.writes.scheduler.on_proposals(1);
        let proposed = self.propose_user_entries(idx, entries, Some(attempt.kind_fields), run, None);
        if let Err((run, rejection)) = proposed {
            // A rejection is reported without the group at hand, so its return address must name the group.
            let reply = ProposalReply::Forwarded(ForwardedAttempt::own(&self.groups[idx], attempt).into());
            self.report_rejection(Err((ProposalRun { reply, ..run }, rejection)));
        }
    }

    /// Handles a forwarding message from a peer.
    pub(crate) fn on_forwarding(&mut self, peer: PeerIdx, connection: u64, body: &[u8]) -> Result<(), Malformed> {
        let ((group, uid), message, tail) = ForwardMessage::decode(body)?;
        let now_ns = self.cx.now_ns;
        let node = self.peers[peer].node;
        let idx =
            self.groups.find(group).filter(|idx| self.peers.is_counterpart(&self.groups[*idx], &self.peers[peer]));
        let same_group = idx.filter(|idx| Some(self.groups[*idx].ids.uid) == uid && self.groups[*idx].is_live());
        match message {
            ForwardMessage::Interest => {
                if let Some(idx) = idx {
                    self.reads.add_hint_subscriber(idx, peer, &self.cx);
                    send_hint_now(&self.groups[idx], peer, &mut self.peers);
                }
            }
            ForwardMessage::Locate => {
                if let Some(epoch) = self.groups.leader_epoch(group) {
                    send_forwarding(peer, group, &ForwardMessage::Leads { epoch }, &mut self.peers);
                }
            }
            ForwardMessage::Leads { epoch } => {
                self.writes.forwarding.locator.on_leads(group, node, epoch);
                if let Some(idx) = idx.filter(|idx| !self.groups[*idx].replica.votes()) {
                    let member = self.peers.member_id_of(&self.groups[idx], peer);
                    let notice = Message::Behind { chosen: Slot::ZERO, ballot: Ballot::unpack(epoch) };
                    self.step_replica(idx, |replica, out| replica.receive(member, notice, out));
                }
                // A replica that was migrating has dropped the watch.
                self.writes.forwarding.notify_sessions(group, None, |submitter| {
                    submitter.watching.clear();
                    None
                });
            }
            ForwardMessage::Propose(attempt) => {
                if let Some(idx) = idx {
                    self.reads.add_hint_subscriber(idx, peer, &self.cx);
                }
                self.on_attempt(SubmitterOrigin::Peer(connection), group, uid, attempt, tail);
            }
            ForwardMessage::ProposeRequests { attempt: number, epoch, requests } => {
                let attempt = RequestAttempt { number, epoch, requests, entries: tail };
                self.on_peer_requests(PeerConnection { peer, connection }, (group, uid), attempt);
            }
            ForwardMessage::ProposeDatedRequests { attempt: number, epoch, requests } => {
                let requests = requests.into_iter().map(|(request, since)| ForwardedRequest { since, ..request });
                let attempt = RequestAttempt { number, epoch, requests: requests.collect(), entries: tail };
                self.on_peer_requests(PeerConnection { peer, connection }, (group, uid), attempt);
            }
            ForwardMessage::RequestVerdicts { attempt, verdicts } => {
                if verdicts.iter().any(|(_, verdict)| *verdict == Verdict::NotLeader) {
                    self.writes.forwarding.locator.on_miss(group);
                }
                self.writes.forwarding.on_request_verdicts(RequestVerdicts { group, attempt, verdicts }, now_ns);
            }
            ForwardMessage::RequestsApplied { requests } => {
                self.on_requests_applied(node, group, uid, &requests, &tail)
            }
            ForwardMessage::WantResponses { key, position, entries } => {
                self.on_responses_wanted(connection, (group, uid), same_group, (key, position.with_count(entries)));
            }
            ForwardMessage::WantPage { indexes } => {
                if let Some(idx) = same_group {
                    self.on_page_wanted(idx, peer, indexes);
                }
            }
            ForwardMessage::Page { indexes } => {
                if let Some(idx) = same_group {
                    self.on_page(idx, indexes, &tail.bytes)?;
                }
            }
            ForwardMessage::Outcome { attempt, verdict } => {
                if verdict == Verdict::NotLeader {
                    self.writes.forwarding.locator.on_miss(group);
                }
                self.writes.forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
            }
            ForwardMessage::Watch { session } => {
                // A replica of a group placed on specific nodes may be moving to this node.
                if idx.is_some() || self.groups.assigned_nodes(group).next().is_some() {
                    self.writes.forwarding.watches.insert((group, connection), session);
                }
            }
            ForwardMessage::Applied { kind_fields, position } => {
                let responses = unpack_answers(&tail);
                self.writes.forwarding.on_responses(group, uid, kind_fields, position, responses, now_ns);
            }
            ForwardMessage::Responses { session, sequence, position, offset } => {
                let mut responses = unpack_answers(&tail);
                self.writes.forwarding.notify_sessions(group, uid, |submitter| {
                    submitter.on_some_responses(
                        KindFields::in_session(session, sequence),
                        position,
                        offset as usize,
                        &mut responses,
                        now_ns,
                    )
                });
            }
            ForwardMessage::Call { number, call } => {
                let entries = tail;
                let caller = Caller::Peer(RequestAddress { connection, request: number });
                match self.writes.large.budget.admit(&entries) {
                    Ok(permit) => {
                        self.on_log_call(group, CallRequest { call, entries, permit, received_ns: now_ns, caller })
                    }
                    Err(rejection) => self.respond_to(caller, rejection.into()),
                }
            }
            ForwardMessage::Return { number, outcome } => self.on_relayed(number, outcome, tail),
            ForwardMessage::Fragment { total } => {
                if let Some(body) = self.writes.forwarding.fragments.receive(connection, total as usize, &tail.bytes)? {
                    return self.on_forwarding(peer, connection, &body);
                }
            }
        }
        Ok(())
    }

    /// Proposes a batch of a session, or replies to its sender at once.
    fn on_attempt(
        &mut self,
        origin: SubmitterOrigin,
        group: GroupId,
        uid: Option<u128>,
        attempt: Attempt,
        entries: Entries,
    ) {
        let Self { cx, groups, peers, writes, .. } = self;
        // Only the leader of the attempt's epoch may propose it, so a later leader's rejection also covers this
        // attempt. The uid is checked because the next group with the id may be led at the same epoch.
        let is_led = |local: &Group| {
            uid.is_none_or(|uid| uid == local.ids.uid) && local.epoch().map(Epoch::number) == Some(attempt.epoch)
        };
        let Some(idx) = groups.find(group).filter(|idx| is_led(&groups[*idx])) else {
            return writes.send_verdict(origin, group, attempt.number, Verdict::NotLeader, peers);
        };
        let forwarded = ForwardedAttempt { origin, ..ForwardedAttempt::own(&groups[idx], attempt) };
        let (permit, reply) = match writes.large.budget.admit(&entries) {
            Ok(permit) => (permit, ProposalReply::Forwarded(forwarded.into())),
            Err(rejection) => return writes.finish_attempt(&forwarded, Err(rejection.into()), cx, groups, peers),
        };
        let submitted_ns = cx.now_ns;
        let request = if attempt.opens_session() {
            WriteRequest::Session { request: SessionRequest::Open, submitted_ns, reply }
        } else {
            let kind_fields = Some(attempt.kind_fields);
            WriteRequest::Propose { entries, kind_fields, handle: None, submitted_ns, permit, reply }
        };
        self.on_write(group, request);
    }
}
