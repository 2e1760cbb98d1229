//! The write path's steps that span components: deferring and queueing proposals, delivering outcomes, and proposing
//! session commands.

use std::rc::Rc;

use synod_core::Slot;

use super::batches::{OpenBatch, ProposalReply, ProposalRun, WriteRequest};
use super::deferred::awaits_rewrite_hook;
use super::forwarding::serving::ForwardedAttempt;
use super::large::LargeEntry;
use super::proposals::Completion;
use super::sessions::SessionRequest;
use crate::api::batch::Entries;
use crate::api::limits::{LARGE_ENTRIES_MAX, PARTS_MAX, SESSION_BYTES};
use crate::api::outcome::{Executed, ExecutedBatch, GroupId, Overload, Rejection};
use crate::marks::{Mark, mark};
use crate::metrics::{RecordWeighted, Repeats};
use crate::shard::Shard;
use crate::shard::group::is_restored;
use crate::shard::storage::wal::ledger::Purpose;
use crate::state::group_idx::GroupIdx;
use crate::state::kind::{BatchKind, KindFields, releases_entries};
use crate::state::large::{LargePermit, SplitLimits};
use crate::state::sessions::command::Command;

/// A rejected proposal. It is returned to the caller, which must report the rejection.
type Rejected = (ProposalRun, Rejection);

impl Shard {
    /// Delivers outcomes to proposers, then wakes this shard's producers so that they can propose again in this turn.
    pub(crate) fn deliver_completions(&mut self) {
        let mut callers = 0;
        let mut took_ns = 0;
        let mut totals = Repeats::default();
        while !self.writes.proposals.completions.is_empty() {
            let mut completions = std::mem::take(&mut self.writes.proposals.completions);
            for Completion { run, idx, outcome } in completions.drain(..) {
                let outcome =
                    if let ProposalReply::FailedLocal(_, error) = &run.reply { Err(**error) } else { outcome };
                if outcome.is_ok() {
                    self.writes.proposals.completed += u64::from(run.count);
                }
                // Forwarded entries are counted by the leader, not by replicas that only report responses.
                let is_counted = match &run.reply {
                    ProposalReply::Watched(_) => false,
                    ProposalReply::Requests(reply) => reply.is_proposal(),
                    _ => true,
                };
                if is_counted {
                    self.cx.counters.count(run.count, outcome.err());
                }
                let latency_ns = self.cx.now_ns.saturating_sub(run.submitted_ns);
                if is_counted
                    && outcome.is_ok()
                    && let Some((ns, entries)) = totals.add(latency_ns, u64::from(run.count))
                {
                    self.cx.phases.total.record_weighted(ns, entries);
                }
                // These callers may propose again at once, so the scheduler may wait for them.
                let is_caller = matches!(
                    run.reply,
                    ProposalReply::Each(_)
                        | ProposalReply::Awaited(_)
                        | ProposalReply::Callback(_)
                        | ProposalReply::Executed(_)
                        | ProposalReply::Client(..)
                );
                if is_caller && outcome.is_ok() {
                    callers += run.reply.calls();
                    took_ns = latency_ns;
                }
                match run.reply {
                    ProposalReply::Local(producer) | ProposalReply::FailedLocal(producer, _) => {
                        self.complete_producer(producer, idx, run.tag, run.count, outcome)
                    }
                    ProposalReply::Client(address) => self.clients.reply_append(address, outcome, &mut self.cx),
                    ProposalReply::Each(callers) => callers.respond(|position| outcome.map(|all| all.entry(position))),
                    ProposalReply::Awaited(caller) => caller.complete(outcome),
                    ProposalReply::Callback(reply) => reply(outcome),
                    ProposalReply::Executed(reply) => reply(outcome.map(|committed| {
                        let answer = self.groups[idx].delivery.responses.take(committed.first_index);
                        Executed { committed, answer }
                    })),
                    ProposalReply::ExecutedBatch(reply) => reply(outcome.map(|committed| ExecutedBatch {
                        committed,
                        answers: self.groups[idx].delivery.responses.take_all(committed),
                    })),
                    ProposalReply::Submitted { attempt, is_watched } => {
                        let mut own = ForwardedAttempt::own(&self.groups[idx], attempt);
                        own.is_watched = is_watched;
                        self.writes.finish_attempt(&own, outcome, &self.cx, &self.groups, &mut self.peers)
                    }
                    ProposalReply::Requests(reply) => {
                        self.writes.finish_requests(*reply, outcome, &self.cx, &self.groups, &mut self.peers)
                    }
                    ProposalReply::Forwarded(forwarded) | ProposalReply::Watched(forwarded) => {
                        self.writes.finish_attempt(&forwarded, outcome, &self.cx, &self.groups, &mut self.peers)
                    }
                }
            }
            // Delivering an outcome may have queued others. The emptied buffer is reused for them.
            completions.append(&mut self.writes.proposals.completions);
            self.writes.proposals.completions = completions;
        }
        if let Some((ns, entries)) = totals.take() {
            self.cx.phases.total.record_weighted(ns, entries);
        }
        let submitted = self.writes.forwarding.take_completed();
        let took_ns = if submitted.calls > 0 { self.cx.now_ns.saturating_sub(submitted.sent_ns) } else { took_ns };
        self.writes.scheduler.on_responses(callers + submitted.calls, took_ns, self.cx.now_ns);
        self.wake_producers();
    }

    /// Proposes a request, or defers it if it must wait for the state machine.
    pub(crate) fn on_write(&mut self, group: GroupId, mut request: WriteRequest) {
        if let WriteRequest::Propose { reply, .. } = &request {
            self.writes.scheduler.on_proposals(reply.calls());
        }
        if self.applier.scheduler().has_threads() && awaits_rewrite_hook(group, &self.cx, &self.groups) {
            // If the queue is full, the request is rejected as overloaded: `before_propose` is unavailable.
            let Some(refused) = self.writes.deferred.push(group, request, &self.cx) else { return };
            request = refused;
        } else if self.writes.deferred.has_requests() {
            // The group's deferred requests go first, which keeps a proposer's batches in order.
            self.resume_group(group);
            debug_assert!(self.writes.deferred.requests(group).next().is_none(), "no request overtakes a deferred one");
        }
        self.propose_request(group, request);
    }

    fn propose_request(&mut self, group: GroupId, request: WriteRequest) {
        match request {
            WriteRequest::Propose { entries, submitted_ns, reply: ProposalReply::Each(callers), .. }
                if self.writes.separates(group, entries.len(), &self.groups) =>
            {
                for (position, caller) in callers.split().enumerate() {
                    let entry = entries.slice(position..position + 1);
                    self.propose_request(group, WriteRequest::propose_each(entry, submitted_ns, caller));
                }
            }
            WriteRequest::Propose { entries, kind_fields, handle, submitted_ns, permit, reply } => {
                let count = entries.len() as u32;
                let proposer = handle.map(|(id, _)| id);
                let run = ProposalRun { reply, tag: 0, count, submitted_ns, handle: proposer };
                let Some(idx) = self.groups.find(group) else {
                    let rejection = self.catalog.absent_rejection(group, &self.cx, &self.groups, &self.peers);
                    return self.report_rejection(Err((run, rejection)));
                };
                if let Some((id, epoch)) = handle
                    && !self.writes.proposer_is_open(id, idx, epoch, &self.groups)
                {
                    return self.report_rejection(Err((run, Rejection::HandleClosed)));
                }
                let proposed = self.propose_user_entries(idx, entries, kind_fields, run, permit);
                if proposed.is_err() {
                    // The `Proposer`'s later entries must fail too, or they would commit after a gap.
                    if let Some(id) = proposer {
                        self.writes.close_proposer(id);
                    }
                    self.writes.expiry.spare_session(&self.groups[idx], kind_fields);
                }
                self.report_rejection(proposed);
            }
            WriteRequest::Requests { sender, attempt, submitted_ns, permit } => {
                self.propose_requests(*sender, *attempt, submitted_ns, permit);
            }
            WriteRequest::Session { request, submitted_ns, reply } => {
                let run = ProposalRun { reply, tag: 0, count: 0, submitted_ns, handle: None };
                let proposed = match self.groups.find(group) {
                    None => Err((run, self.catalog.absent_rejection(group, &self.cx, &self.groups, &self.peers))),
                    Some(idx) => self.propose_session_request(idx, request, run),
                };
                self.report_rejection(proposed);
            }
        }
    }

    /// Reports a rejection, if any, to the proposer.
    #[inline]
    pub(crate) fn report_rejection(&mut self, proposed: Result<(), Rejected>) {
        let Err((run, rejection)) = proposed else { return };
        let Self { cx, groups, peers, clients, writes, .. } = self;
        cx.counters.count(run.count, Some(rejection.into()));
        match run.reply {
            ProposalReply::Client(address) => clients.reply_append(address, Err(rejection.into()), cx),
            ProposalReply::Forwarded(forwarded) => {
                writes.finish_attempt(&forwarded, Err(rejection.into()), cx, groups, peers)
            }
            ProposalReply::Requests(reply) => writes.finish_requests(*reply, Err(rejection.into()), cx, groups, peers),
            reply => reply.reject(rejection),
        }
    }

    /// Dispatches deferred requests whose state machine is back, or that have timed out.
    pub(crate) fn resume_deferred(&mut self) {
        if !self.applier.scheduler().has_threads() {
            return;
        }
        for group in self.writes.deferred.groups() {
            self.resume_group(group);
        }
    }

    fn resume_group(&mut self, group: GroupId) {
        let awaits = awaits_rewrite_hook(group, &self.cx, &self.groups);
        let admission = self.writes.admission;
        let now_ns = self.cx.now_ns;
        let is_ready = |submitted_ns| !awaits || admission.has_timed_out(submitted_ns, now_ns);
        while let Some(request) = self.writes.deferred.pop(group, is_ready) {
            self.propose_request(group, request);
        }
    }

    pub(super) fn admit(&self, idx: GroupIdx, bytes: usize, submitted_ns: u64) -> Result<(), Rejection> {
        self.writes.admit(&self.groups[idx], bytes, submitted_ns, &self.cx, &self.peers, &self.storage)
    }

    /// Like [`Shard::propose`], for user entries: runs the `before_propose` hook, and splits a large entry.
    pub(crate) fn propose_user_entries(
        &mut self,
        idx: GroupIdx,
        mut entries: Entries,
        kind_fields: Option<KindFields>,
        mut run: ProposalRun,
        permit: Option<LargePermit>,
    ) -> Result<(), Rejected> {
        if let Err(rejection) = self.groups[idx].check_writer(kind_fields, entries.len()) {
            return Err((run, rejection));
        }
        if self.groups[idx].delivery.rewrites_proposals
            && !is_restored(kind_fields)
            && !self.groups[idx].is_repeated(kind_fields, entries.len())
        {
            if let Err(rejection) = self.admit(idx, 0, run.submitted_ns) {
                return Err((run, rejection));
            }
            match self.groups[idx].rewrite_entries(&entries, &mut self.writes.reasons) {
                Ok(Some(rewritten)) => entries = rewritten,
                Ok(None) => {}
                Err(rejection) => {
                    if let (ProposalReply::Forwarded(forwarded), Rejection::Refused) = (&mut run.reply, rejection) {
                        forwarded.refused = self.groups[idx].rejected_positions(&entries, &mut self.writes.reasons);
                    }
                    return Err((run, rejection));
                }
            }
        }
        self.propose_rewritten(idx, entries, kind_fields, run, permit)
    }

    /// Like [`Shard::propose_user_entries`], after `before_propose`.
    #[inline(always)]
    pub(super) fn propose_rewritten(
        &mut self,
        idx: GroupIdx,
        entries: Entries,
        kind_fields: Option<KindFields>,
        run: ProposalRun,
        permit: Option<LargePermit>,
    ) -> Result<(), Rejected> {
        if self.writes.large.split_limits.splits(&entries) {
            self.propose_large(idx, entries, kind_fields, run, permit)
        } else {
            self.propose(idx, entries, kind_fields, run)
        }
    }

    /// Queues a large entry, which must be split into parts.
    #[cold]
    fn propose_large(
        &mut self,
        idx: GroupIdx,
        entries: Entries,
        kind_fields: Option<KindFields>,
        run: ProposalRun,
        permit: Option<LargePermit>,
    ) -> Result<(), Rejected> {
        assert_eq!(entries.len(), 1, "a large entry has a batch to itself");
        let SplitLimits { part_bytes, .. } = self.writes.large.split_limits;
        let has_room = || {
            let Self { cx, groups, peers, storage, writes, .. } = &*self;
            let bytes = entries.bytes.len() as u64;
            bytes + writes.admitted_bytes() as u64 <= storage.room_for_entry(&groups[idx], cx, groups)
                && storage.quorum_takes_entry(&groups[idx], bytes, cx, peers)
        };
        let never_fits =
            || entries.bytes.len() as u64 > self.storage.entry_bytes_max(&self.groups[idx], &self.cx, &self.groups);
        let rejection = match self.admit(idx, part_bytes, run.submitted_ns) {
            Err(rejection) => Some(rejection),
            Ok(()) if entries.bytes.len().div_ceil(part_bytes) > PARTS_MAX || never_fits() => Some(Rejection::TooLarge),
            Ok(()) if self.writes.large.waiting() >= LARGE_ENTRIES_MAX => Some(self.writes.overloaded(Overload::Large)),
            Ok(()) if !has_room() => Some(self.writes.overloaded(Overload::Log)),
            Ok(()) => None,
        };
        if let Some(rejection) = rejection {
            return Err((run, rejection));
        }
        mark(Mark::LargeEntry);
        self.cx.phases.queue.record_weighted(self.cx.now_ns.saturating_sub(run.submitted_ns), 1);
        let large = LargeEntry {
            reservation: self.writes.large.reserve(entries.bytes.len()),
            bytes: Rc::new(entries.bytes),
            part_bytes,
            next: 0,
            origin: None,
            _permit: permit,
        };
        let group = &mut self.groups[idx];
        let weight = large.weight();
        let kind_fields = group.convert_session_id(kind_fields);
        let large = Some(Box::new(large));
        let batch =
            OpenBatch { runs: [run].into(), kind_fields, opened_ns: self.cx.now_ns, large, ..Default::default() };
        self.writes.queues[idx].open.push_back(batch);
        self.writes.add_queued_bytes(idx, weight);
        Ok(())
    }

    /// Adds one proposer's entries to the group's open batch. No entry may be large enough to need splitting.
    #[inline(always)]
    pub(crate) fn propose(
        &mut self,
        idx: GroupIdx,
        entries: Entries,
        kind_fields: Option<KindFields>,
        run: ProposalRun,
    ) -> Result<(), Rejected> {
        let admitted = match kind_fields.filter(|fields| BatchKind::of(*fields).passes_full_wal()) {
            Some(KindFields { client, .. }) => self.writes.admit_command(
                &self.groups[idx],
                releases_entries(client),
                &self.cx,
                &self.peers,
                &self.storage,
            ),
            None => self.admit(idx, entries.body_bytes(), run.submitted_ns),
        };
        if let Err(rejection) = admitted {
            return Err((run, rejection));
        }
        self.queue_proposal(idx, entries, kind_fields, run);
        Ok(())
    }

    /// Queues entries that are admitted.
    #[inline(always)]
    pub(crate) fn queue_proposal(
        &mut self,
        idx: GroupIdx,
        entries: Entries,
        kind_fields: Option<KindFields>,
        run: ProposalRun,
    ) {
        let kind_fields = self.groups[idx].convert_session_id(kind_fields);
        let now_ns = self.cx.now_ns;
        // The entries may join a batch, which already has the count with which a body begins.
        let bytes = entries.body_bytes() - size_of::<u32>();
        self.cx.phases.queue.record_weighted(now_ns.saturating_sub(run.submitted_ns), u64::from(run.count));
        if kind_fields.is_some() {
            // No other entries join this batch, so nothing needs to be copied.
            let batch = OpenBatch {
                entries,
                runs: [run].into(),
                kind_fields,
                opened_ns: now_ns,
                large: None,
                requests: None,
                is_required: false,
            };
            self.writes.queues[idx].open.push_back(batch);
        } else {
            let batch = self.writes.batch_for(idx, entries.len(), entries.bytes.len(), &self.cx);
            batch.entries.append(&entries);
            batch.runs.push(run);
        }
        self.writes.add_queued_bytes(idx, bytes);
    }

    /// Proposes one entry from a producer on this shard.
    pub(crate) fn propose_one(
        &mut self,
        idx: GroupIdx,
        entry: &[u8],
        producer: u32,
        tag: u64,
    ) -> Result<(), Rejection> {
        let now_ns = self.cx.now_ns;
        self.groups[idx].check_writer(None, 1)?;
        let SplitLimits { entry_bytes_max, part_bytes } = self.writes.large.split_limits;
        self.admit(idx, if entry.len() > entry_bytes_max { part_bytes } else { entry.len() + 4 }, now_ns)?;
        let entry = &*self.groups[idx].rewrite_entry(entry, &mut self.writes.reasons)?;
        let reply = ProposalReply::Local(producer);
        let run = || ProposalRun { reply, tag, count: 1, submitted_ns: now_ns, handle: None };
        if entry.len() > entry_bytes_max {
            let entries = Entries::one(entry).map_err(|_| Rejection::TooLarge)?;
            let permit = self.writes.large.budget.admit(&entries)?;
            return self.propose_large(idx, entries, None, run(), permit).map_err(|(_, rejection)| rejection);
        }
        let batch = self.writes.batch_for(idx, 1, entry.len(), &self.cx);
        batch.entries.append_one(entry);
        match batch.runs.last_mut() {
            // A producer's entries with consecutive tags share a run, and so an outcome.
            Some(ProposalRun { reply: ProposalReply::Local(last), tag: first, count, submitted_ns, handle: None })
                if *last == producer && *first + u64::from(*count) == tag && *submitted_ns == now_ns =>
            {
                *count += 1;
            }
            _ => batch.runs.push(run()),
        }
        self.writes.add_queued_bytes(idx, entry.len() + 4);
        Ok(())
    }

    /// Proposes a session or retention command for a client.
    pub(crate) fn propose_session_request(
        &mut self,
        idx: GroupIdx,
        request: SessionRequest,
        run: ProposalRun,
    ) -> Result<(), Rejected> {
        let group = &self.groups[idx];
        if request == SessionRequest::Open
            && let Err(rejection) = group.check_writer(None, 1)
        {
            return Err((run, rejection));
        }
        // At `sessions_max` a new session replaces another.
        let adds_session =
            request == SessionRequest::Open && (group.apply.sessions.len() as u64) < self.writes.expiry.sessions_max;
        if adds_session
            && group.replica.epoch().is_some()
            && !self.storage.space.admit_to_summary(SESSION_BYTES, &self.cx, &self.groups, &self.storage.wal)
        {
            return Err((run, Overload::Sessions.rejection()));
        }
        let command = match request {
            SessionRequest::Open => Command::Open { sessions_max: self.writes.expiry.sessions_max },
            SessionRequest::Close(session) => {
                Command::Close { session: session.toggle_prefix(group.kind.session_id_prefix()) }
            }
            SessionRequest::Keep(keep) => Command::Keep(keep),
        };
        self.propose_header(idx, BatchKind::Command(command), run)
    }

    /// A command is a batch with one empty entry: the header carries the command.
    pub(crate) fn propose_header(
        &mut self,
        idx: GroupIdx,
        command: BatchKind,
        run: ProposalRun,
    ) -> Result<(), Rejected> {
        self.propose(idx, Entries::one(b"").expect("an empty entry always fits"), Some(command.kind_fields()), run)
    }

    /// Aborts the large entries whose remaining parts a full disk has no room for. No segment with a part of an
    /// unfinished entry can be reclaimed, so the disk would stay full.
    pub(crate) fn abort_entries_without_room(&mut self) {
        let wal = &self.storage.wal;
        let unchosen = || self.writes.proposals.slot_bytes as u64;
        if !wal.is_disk_full() || wal.grant(Purpose::Proposal { is_contended: false }, unchosen).is_some() {
            return;
        }
        for idx in self.writes.proposals.dirty.clone() {
            if self.writes[idx].open().front().is_some_and(OpenBatch::has_begun) {
                self.writes.reject_open(idx, Overload::Disk.rejection());
            }
        }
    }

    /// Ends the large entries whose remaining parts will not be proposed. Otherwise the first parts would keep their
    /// segments until the group's next write, which a full disk may never admit.
    pub(crate) fn end_unfinished_entries(&mut self) {
        for idx in std::mem::take(&mut self.writes.large.cut_short) {
            let group = &self.groups[idx];
            let queue = &self.writes[idx];
            let is_settled = queue.open().is_empty() && queue.in_flight().is_empty();
            let has_ended = is_settled && group.apply.entry_boundary() == group.apply.slot;
            // The start of the next epoch ends the entry too.
            if has_ended || group.epoch().is_none() {
                continue;
            }
            self.writes.large.cut_short.insert(idx);
            if is_settled {
                // Any value other than its next part ends the entry. This command changes nothing else.
                self.propose_expiry(idx, Command::Expire { unused_since: Slot::ZERO });
            }
        }
    }

    /// Proposes the expiry of idle sessions and old request ids, in the groups that this node leads.
    pub(crate) fn expire_sessions(&mut self) {
        while let Some((idx, unused_since)) = self.writes.expiry.sessions.first_due(self.cx.now_ns) {
            let apply = &self.groups[idx].apply;
            match apply.sessions.len() {
                0 => self.writes.expiry.sessions.forget(idx),
                _ => self.writes.expiry.sessions.restart(idx, apply.slot, self.cx.now_ns),
            }
            if apply.sessions.any_idle_since(unused_since) {
                self.propose_expiry(idx, Command::Expire { unused_since });
            }
        }
        while let Some((idx, deadline)) = self.writes.expiry.requests.take_due(self.cx.now_ns) {
            let apply = &self.groups[idx].apply;
            let expiry = &mut self.writes.expiry.requests;
            if !expiry.has_deadline(idx) {
                expiry.cover(idx, apply, self.cx.now_ns);
            }
            for command in deadline.commands(apply) {
                self.propose_expiry(idx, command);
            }
        }
    }

    /// If the command is rejected, or lost in a leader change, it is retried one timeout later.
    fn propose_expiry(&mut self, idx: GroupIdx, command: Command) {
        if self.groups[idx].epoch().is_some() {
            let reply = ProposalReply::Callback(Box::new(|_| ()));
            let run = ProposalRun { reply, tag: 0, count: 0, submitted_ns: self.cx.now_ns, handle: None };
            let _ = self.propose_header(idx, BatchKind::Command(command), run);
        }
    }
}
