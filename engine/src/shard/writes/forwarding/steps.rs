//! Forwarding's steps that span components: sending the submitters' attempts, handling peers' messages, and proposing
//! an attempt on the leader.

use super::relay::{CallRequest, Caller};
use super::serving::{ForwardedAttempt, cached_responses, has_applied, obstacle_to_request};
use super::submitter::Submitter;
use super::{RESPONSE_TIMEOUT_NS, SubmitterOrigin, request_watches, route, send_forwarding, send_forwarding_with};
use crate::api::batch::Entries;
use crate::api::limits::PEER_OUTBOX_BYTES_MAX;
use crate::api::outcome::{Committed, Epoch, GroupId, Rejection};
use crate::api::submit::SubmitError;
use crate::codec::wire::Malformed;
use crate::codec::wire::forwarding::{Attempt, ForwardMessage, GroupName, Verdict, unpack_answers};
use crate::marks::{Mark, mark};
use crate::planted::{Bug, is};
use crate::shard::Shard;
use crate::shard::catalog::migration::MigrationBody;
use crate::shard::group::Group;
use crate::shard::groups::prefetch::{FAR, NEAR, PrefetchFor, fetch_bytes};
use crate::shard::reads::hints::send_hint_now;
use crate::shard::writes::batches::{ProposalReply, ProposalRun, WriteRequest};
use crate::shard::writes::sessions::SessionRequest;
use crate::state::group_idx::GroupIdx;
use crate::state::requests::RequestStatus;

impl Shard {
    /// Forwards the batches that are due to their leaders. Called once per event loop turn.
    pub(crate) fn step_submitters(&mut self) {
        let (now_ns, forwarding) = (self.cx.now_ns, &mut self.writes.forwarding);
        if !forwarding.submitters.has_due() && forwarding.verdicts.is_empty() {
            return;
        }
        for (group, attempt, verdict) in std::mem::take(&mut forwarding.verdicts) {
            forwarding.notify(group, |submitter| submitter.on_verdict(attempt, &verdict, now_ns));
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
            all.due(NEAR).and_then(|near| all.first(near)?.queued_entries()).into_iter().for_each(fetch_bytes);
            let idx = self.groups.find(group);
            if idx.is_none()
                && let home = self.cx.shard_table.shard(group)
                && home != self.cx.shard
            {
                for submitter in submitters.drain(..).filter(|submitter| !submitter.is_idle()) {
                    self.catalog.mail.forward(group, home, MigrationBody::Submitter(submitter.into()), &self.cx);
                }
            }
            for submitter in &mut submitters {
                self.step_submitter(group, idx, submitter);
                debug_assert_eq!(submitter.is_idle(), submitter.bytes() == 0);
            }
            submitters.retain(|of| !of.is_idle() || of.session.is_some() && !of.is_retired);
            self.writes.forwarding.submitters.end_step(group, submitters);
        }
    }

    fn step_submitter(&mut self, group: GroupId, idx: Option<GroupIdx>, submitter: &mut Submitter) {
        let (now_ns, timeout_ns) = (self.cx.now_ns, self.cx.timeouts.scaled(RESPONSE_TIMEOUT_NS));
        let Self { cx, groups, peers, catalog, .. } = &*self;
        match groups.current_uid(group, cx) {
            Some(uid) if uid == submitter.uid || is(Bug::SubmissionsFollowTheId) => submitter.uid = uid,
            _ => return submitter.fail_all(Rejection::GroupDropped.into()),
        }
        let has_route = match idx {
            Some(idx) => groups[idx].ids.uid == submitter.uid,
            None if catalog.is_opening(group) && groups.assignment_of(group).is_none() => false,
            None => catalog.absent_rejection(group, cx, groups, peers) != Rejection::UnknownGroup,
        };
        if !has_route && groups.is_listed(group) {
            // The new group's replica starts once its predecessor is deleted and its state machine is open.
            submitter.on_no_route(false);
            return submitter.expire(now_ns);
        } else if !has_route {
            let is_static = group <= cx.shard_map.groups;
            return submitter
                .fail_all(if is_static { Rejection::UnknownGroup } else { Rejection::GroupDropped }.into());
        }
        let local = idx.filter(|_| !self.cx.is_witness()).map(|idx| &self.groups[idx]);
        let (has_replica, votes) = (local.is_some(), local.is_some_and(|local| local.replica.votes()));
        let applied = |committed| {
            let cached = || local.and_then(|local| cached_responses(local, committed, &self.cx)).unwrap_or_default();
            local.is_none_or(|local| has_applied(local, committed, &self.applier)).then(cached)
        };
        submitter.settle(applied, |(session, sequence), since_ns| match local {
            Some(local) => local.apply.sessions.has_committed(session ^ local.kind.session_id_prefix(), sequence, 1),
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
        if !has_replica || is_moving {
            request_watches(group, submitter, &self.groups, &mut self.peers);
        }
        let route = match route(group, &mut self.writes.forwarding.locator, &self.cx, &self.groups, &mut self.peers) {
            Some(Ok(route)) => route,
            Some(Err(error)) => return submitter.fail_unsent(error, |_| true),
            None => {
                let is_stranded = local.is_some_and(|local| local.is_stranded(&self.cx, &self.peers));
                return submitter.on_no_route(is_stranded);
            }
        };
        let outdated = route.peer.map(|(peer, _)| &self.peers[peer]).filter(|peer| !peer.fitness.supports_log_calls());
        let takes_fragments = outdated.is_none();
        if let Some(leader) = outdated {
            submitter.fail_unsent(SubmitError::NeedsUpgrade(leader.node), |submission| submission.entries.is_large());
        }
        submitter.is_distant = self.peers.longest_round_trip_ns() > 0;
        let is_plain = |idx: &GroupIdx| !submitter.is_keyed && !self.groups[*idx].delivery.rewrites_proposals;
        let direct = idx.filter(|idx| route.peer.is_none() && is_plain(idx));
        // Leave half of the outbox for replication.
        while route.peer.is_none_or(|(peer, _)| self.peers[peer].outbox.queued_bytes() < PEER_OUTBOX_BYTES_MAX / 2)
            && let Some((attempt, entries)) =
                submitter.next_attempt(route, self.writes.forwarding.number + 1, now_ns, timeout_ns, || {
                    if direct.is_some() { self.writes.spare_entries() } else { Entries::new() }
                })
        {
            self.writes.forwarding.number += 1;
            let (name, message) = ((group, Some(submitter.uid)), ForwardMessage::Propose(attempt));
            match route.peer {
                Some((_, connection)) if takes_fragments && self.writes.large.split_limits.splits(&entries) => {
                    self.writes.forwarding.fragments.push(connection, name, &message, &entries);
                }
                // An earlier leader has got the entry. This one cannot, so the attempt counts as lost.
                Some(_) if entries.is_large() => {}
                Some((peer, _)) => {
                    send_forwarding_with(peer, (group, submitter.uid), &message, &entries, &mut self.peers)
                }
                None => {
                    match direct.filter(|_| attempt.session > 0 && !self.writes.large.split_limits.splits(&entries)) {
                        Some(idx) => self.propose_own(idx, attempt, entries),
                        None => self.on_attempt(SubmitterOrigin::Here, name, attempt, entries),
                    }
                }
            }
        }
    }

    /// Proposes a batch of this shard's session in a group that it leads. The batch is neither rewritten nor split.
    #[inline]
    fn propose_own(&mut self, idx: GroupIdx, attempt: Attempt, entries: Entries) {
        let (session, count) = (Some((attempt.session, attempt.sequence)), entries.len());
        let reply = ProposalReply::Submitted(attempt, false);
        let run = ProposalRun { reply, tag: 0, count: count as u32, submitted_ns: self.cx.now_ns, handle: None };
        self.writes.scheduler.on_proposals(1);
        let proposed = self.propose_user_entries(idx, entries, session, run, None);
        let forwarded = || ProposalReply::Forwarded(ForwardedAttempt::own(&self.groups[idx], attempt, false).into());
        self.report_rejection(
            proposed.map_err(|(run, rejection)| (ProposalRun { reply: forwarded(), ..run }, rejection)),
        );
    }

    /// Handles a forwarding message from a peer.
    pub(crate) fn on_forwarding(&mut self, peer: usize, connection: u64, body: &[u8]) -> Result<(), Malformed> {
        let ((group, uid), message, tail) = ForwardMessage::decode(body)?;
        let (now_ns, node) = (self.cx.now_ns, self.peers[peer].node);
        let idx =
            self.groups.find(group).filter(|idx| self.peers.is_counterpart(&self.groups[*idx], &self.peers[peer]));
        match message {
            ForwardMessage::Interest => idx.into_iter().for_each(|idx| {
                self.reads.add_hint_subscriber(idx, peer, &self.cx);
                send_hint_now(&self.groups[idx], peer, &mut self.peers);
            }),
            ForwardMessage::Locate => {
                if let Some(epoch) = self.groups.leader_epoch(group) {
                    send_forwarding(peer, group, &ForwardMessage::Leads { epoch }, &mut self.peers);
                }
            }
            ForwardMessage::Leads { epoch } => {
                self.writes.forwarding.locator.on_leads(group, node, epoch);
                // A replica that was migrating has dropped the watch.
                self.writes.forwarding.notify(group, |submitter| submitter.watching.clear());
            }
            ForwardMessage::Propose(attempt) => {
                idx.into_iter().for_each(|idx| self.reads.add_hint_subscriber(idx, peer, &self.cx));
                self.on_attempt(SubmitterOrigin::Peer(connection), (group, uid), attempt, tail);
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
            ForwardMessage::Applied { session, sequence, position } => {
                let responses = unpack_answers(&tail);
                self.writes.forwarding.on_responses((group, uid), (session, sequence), position, responses, now_ns);
            }
            ForwardMessage::Call { number, call } => {
                let (entries, caller) = (tail, Caller::Peer(connection, number));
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

    /// Proposes a forwarded batch, or replies to its sender at once.
    fn on_attempt(&mut self, origin: SubmitterOrigin, (group, uid): GroupName, attempt: Attempt, entries: Entries) {
        let Self { cx, groups, peers, storage, applier, writes, .. } = self;
        // The next group with the id may be led at the same epoch.
        let is_led = |of: &Group| {
            uid.is_none_or(|uid| uid == of.ids.uid) && of.epoch().map(Epoch::number) == Some(attempt.epoch)
        };
        let Some(idx) = groups.find(group).filter(|idx| is_led(&groups[*idx])) else {
            return writes.send_verdict(origin, group, attempt.number, Verdict::NotLeader, peers);
        };
        let forwarded = ForwardedAttempt { origin, ..ForwardedAttempt::own(&groups[idx], attempt, false) };
        let (permit, reply) = match writes.large.budget.admit(&entries) {
            Ok(permit) => (permit, ProposalReply::Forwarded(forwarded.into())),
            Err(rejection) => return writes.finish_attempt(&forwarded, Err(rejection.into()), cx, groups, peers),
        };
        if let Some(key) = attempt.request() {
            let status = groups[idx].apply.request_status(key);
            let verdict = match status {
                RequestStatus::Repeated(slot, first_index) => {
                    mark(Mark::RequestRepeated);
                    let committed = Committed { slot: slot.0, first_index, count: entries.len() as u32 };
                    let run = ProposalRun { reply, tag: 0, count: 0, submitted_ns: cx.now_ns, handle: None };
                    return writes.queue_outcome(idx, run, Ok(committed), &groups[idx], applier);
                }
                RequestStatus::Reused => Some(Verdict::IdReused),
                RequestStatus::Outdated => Some(Verdict::IdOutdated),
                RequestStatus::First | RequestStatus::Follows(_) => {
                    obstacle_to_request(idx, status, cx, groups, peers, storage)
                        .map(|obstacle| writes.rejection(group, attempt, obstacle, groups))
                }
            };
            if let Some(verdict) = verdict {
                return writes.send_verdict(origin, group, attempt.number, verdict, peers);
            }
        }
        let (submitted_ns, session) = (cx.now_ns, Some((attempt.session, attempt.sequence)));
        let request = match attempt.session {
            0 => WriteRequest::Session { request: SessionRequest::Open, submitted_ns, reply },
            _ => WriteRequest::Propose { entries, session, handle: None, submitted_ns, permit, reply },
        };
        self.on_write(group, request);
    }
}
