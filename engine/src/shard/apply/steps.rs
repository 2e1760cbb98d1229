//! The apply path's steps that span components: applying chosen slots, finishing apply jobs, and driving replays and
//! reassemblies.

use synod_core::{Ballot, Body, Slot};
use synod_wal::ops::DiskError;

use super::reassembly::{ReassemblyConsumer, ReassemblyJob, ReassemblyStep, part_payload};
use crate::api::limits::{GATHER_PARTS_PER_TURN, GATHERS_MAX, READ_BYTES_MAX};
use crate::api::outcome::Committed;
use crate::api::reads::ReadError;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::context::due::Part;
use crate::shard::group::apply_job::{ApplyDone, TakenSnapshot};
use crate::shard::group::{Group, GroupKind};
use crate::shard::groups::prefetch::{FAR, NEAR, PrefetchFor};
use crate::shard::leadership::announcements::send_hint;
use crate::shard::storage::wal::batches::{batches_within, expansion_of};
use crate::shard::storage::wal::disk_reads::is_damage;
use crate::shard::storage::wal::records::split_value_record;
use crate::shard::writes::Writes;
use crate::shard::writes::batches::{ProposalReply, ProposalRun};
use crate::state::apply::Effect;
use crate::state::backup::BackupCommand;
use crate::state::catalog::{CatalogCommand, CatalogState};
use crate::state::group_idx::GroupIdx;
use crate::state::kind::{BatchKind, is_session};
use crate::state::payload::BatchHeader;
use crate::state::requests::block::{self, BatchedRequest};
use crate::state::sessions::command::Command;

impl Shard {
    /// Schedules a group's newly chosen slots for [`Shard::apply_chosen`].
    #[inline]
    pub(crate) fn on_chosen(&mut self, idx: GroupIdx, up_to: Slot) {
        let group = &mut self.groups[idx];
        self.applier.schedule(idx, group);
        if group.replica.leads() {
            self.writes.proposals_of(idx).record_chosen_time(up_to, self.cx.now_ns);
            self.leadership.mark_active(idx);
        }
    }

    /// Applies all chosen slots, and notifies the readers and followers that wait for them.
    pub(crate) fn apply_chosen(&mut self) {
        while let Some(idx) = self.applier.chosen.pop() {
            if let Some(near) = self.applier.chosen.iter().nth_back(NEAR).map(|idx| &self.groups[*idx]) {
                let far = self.applier.chosen.iter().nth_back(FAR).copied();
                if near.replica.leads() {
                    self.prefetch(PrefetchFor::Apply, far);
                } else if let Some(far) = far {
                    self.groups.prefetch(PrefetchFor::Apply, far);
                }
                near.prefetch_next_batch();
                self.writes.forwarding.prefetch(near.ids.id);
            }
            let group = &mut self.groups[idx];
            group.has_chosen_slots = false;
            let chosen = group.replica.log().chosen();
            // Every slot up to the commit index is chosen, and each step applies the slot after the last applied one.
            // So all replicas apply the same values in the same order.
            while self.groups[idx].apply.slot < chosen {
                self.apply_next(idx);
                if self.cx.has_failed() {
                    return;
                }
            }
            // Readers see only the entries below the apply state's next index, so they are woken last.
            self.wake_readers(idx);
            self.reads.hint_subscribers(idx, &self.cx, &self.groups, &mut self.peers);
        }
    }

    /// Applies a group's next slot to the apply state and the state machine, and decides the slot's proposals.
    #[inline(always)]
    fn apply_next(&mut self, idx: GroupIdx) {
        let group = &mut self.groups[idx];
        let slot = group.apply.slot.next();
        debug_assert!(slot <= group.replica.log().chosen(), "only chosen slots are applied");
        let value = &group.replica.log().get(slot).expect("unapplied chosen slots are in memory").value;
        let origin = value.origin;
        let leads = group.replica.leads();
        // A witness (a vote-only replica) stores no payloads and has no state machine.
        let batch = match &value.body {
            Body::Batch(batch) if !value.is_stub() => Some(batch.header()),
            _ => None,
        };
        // The apply state decides whether the batch takes effect, before the state machine sees any entry. So a session's
        // batch that is chosen a second time is not delivered again.
        let effect = match batch {
            Some(batch) if batch.client == 0 || is_session(batch.client) => {
                group.apply.apply_batch(slot, origin, batch)
            }
            _ => self.apply_special(idx, slot),
        };
        match (effect, batch) {
            (Effect::Entries { first_index }, Some(batch)) => {
                let committed = Committed { slot: slot.0, first_index, count: batch.entries };
                self.deliver_entries(idx, batch, origin, committed);
                if self.cx.has_failed() {
                    return;
                }
            }
            (Effect::Part, Some(batch)) => {
                self.catch_up.count_towards_checkpoint(&mut self.groups[idx], 0, batch.bytes.into(), &self.cx)
            }
            (Effect::Void, _) => mark(Mark::BatchVoid),
            (Effect::Duplicate(_), _) => mark(Mark::BatchDuplicate),
            (Effect::UnknownSession, _) => mark(Mark::SessionUnknown),
            _ => {}
        }
        let Self { cx, groups, peers, applier, catch_up, writes, .. } = self;
        let group = &mut groups[idx];
        catch_up.record_checksum(group, cx, peers);
        debug_assert!(leads || writes[idx].in_flight().is_empty(), "stepping down fails all proposals");
        if leads {
            // The proposals are decided only after the delivery. `origin` tells whether the chosen value is this
            // leader's own batch.
            writes.resolve_slot(group, slot, origin, effect, cx, applier);
        }
    }

    /// Applies a value that may concern other parts of the shard, such as a command.
    #[inline(never)]
    fn apply_special(&mut self, idx: GroupIdx, slot: Slot) -> Effect {
        let Self { cx, groups, peers, storage, applier, writes, catalog, .. } = self;
        let group = &mut groups[idx];
        let value = group.replica.log().get(slot).expect("the slot is in memory").value.clone();
        let placed_groups =
            |catalog: &CatalogState| catalog.placements().map_or(0, |placements| placements.groups.len());
        let listed_before = group.apply.catalog.len();
        let placed_before = placed_groups(&group.apply.catalog);
        let kind = if let Body::Batch(batch) = &value.body { batch.header().kind() } else { BatchKind::Plain };
        let replaced = if let BatchKind::Request(key) = kind { group.last_request_of(key.client()) } else { None };
        let span_end = group.apply.request_span().end;
        let effect = group.apply.apply(slot, &value);
        if let Body::Batch(batch) = &value.body {
            group.requests.on_applied(batch, span_end, &group.apply, |index| group.delivery.responses.release(index));
        }
        // Other nodes act on these slots, and must not wait for a tick to learn of them.
        if (group.kind == GroupKind::Catalog || group.dropping) && slot == group.replica.log().chosen() {
            send_hint(group, peers);
            cx.due.mark(Part::Catalog);
        }
        match effect {
            Effect::Command if group.kind == GroupKind::Catalog => {
                // Most commands affect one group, so avoid rescanning a catalog that may have very many. But placement
                // commands that drop a group, or reset it in a repair, make the catalog shrink.
                let is_piece = matches!(kind, BatchKind::Catalog(CatalogCommand::Piece(_)));
                let has_shrunk =
                    group.apply.catalog.len() < listed_before || placed_groups(&group.apply.catalog) < placed_before;
                if let BatchKind::Catalog(command) = kind
                    && let Some(created_slot) = command.created_slot(slot)
                {
                    catalog.on_group_changed(group.ids.home, created_slot);
                } else if !is_piece || has_shrunk {
                    catalog.on_catalog_changed(group.ids.home);
                }
                if let (Some(created), Body::Batch(batch)) = (group.apply.catalog.get(slot), &value.body) {
                    catalog.record_creation(created.id, slot, batch.header().crc);
                }
                catalog.schedule_last_placed(idx, groups);
                cx.due.mark(Part::Catalog);
            }
            // A beginning leaves the state machine behind the log's start, so it requests the checkpoint.
            Effect::Command if matches!(kind, BatchKind::Backup(BackupCommand::Begin(_))) => {
                applier.replay_to_machine(idx, cx, groups, peers, storage);
            }
            Effect::Command if matches!(kind, BatchKind::Backup(BackupCommand::Open(_))) => {
                writes.expiry.requests.cover(idx, &group.apply, cx.now_ns);
            }
            Effect::Command if matches!(kind, BatchKind::Log(_) | BatchKind::Backup(_)) => {}
            Effect::Command
                if matches!(
                    kind,
                    BatchKind::Command(Command::ForgetRequests { .. } | Command::ForgetRequestsBefore { .. })
                ) =>
            {
                group.delivery.responses.release_before(group.apply.first_request_index().unwrap_or(u64::MAX));
                writes.forwarding.upkeep.schedule(group);
            }
            Effect::Command => writes.expiry.on_session_command(idx, slot, cx.now_ns),
            Effect::Entries { .. } if matches!(kind, BatchKind::Request(_) | BatchKind::SharedRequests) => {
                writes.expiry.requests.cover(idx, &group.apply, cx.now_ns);
                if let Some(replaced) = replaced {
                    group.delivery.responses.release(replaced.first_index);
                }
            }
            _ => {}
        }
        effect
    }

    /// Passes entries that have just taken effect to the state machine, and notifies a submitter that watches them.
    #[inline(always)]
    fn deliver_entries(&mut self, idx: GroupIdx, batch: BatchHeader, origin: Ballot, committed: Committed) {
        let Self { cx, groups, peers, storage, applier, catch_up, writes, .. } = self;
        let group = &mut groups[idx];
        let slot = Slot(committed.slot);
        let first_index = committed.first_index;
        group.indexes.push(slot, batch.slots(), first_index);
        if group.replica.leads() {
            writes.expect_responses(group, slot, origin, first_index);
        }
        let is_watched = batch.client != 0 && writes.forwarding.has_watchers();
        let watcher = if is_watched { watcher_reply(writes, group, batch, origin, committed) } else { None };
        catch_up.count_towards_checkpoint(group, batch.entries.into(), batch.bytes.into(), cx);
        // Entries that are not delivered here are not lost: `machine_next` stays behind, and a replay continues there.
        if batch.part.is_some() {
            // This slot completes a large entry, which the replay reassembles from its parts.
            if group.delivery.machine_next == first_index {
                applier.replay_to_machine(idx, cx, groups, peers, storage);
            }
        } else if group.role.has_machine()
            && applier.has_apply_room(group)
            && let Some(Body::Batch(payload)) = group.replica.log().get(slot).map(|entry| &entry.value.body)
        {
            payload.clone().with_body(|body| applier.deliver_batch(group, slot, first_index, body, cx));
            if cx.has_failed() {
                return;
            }
        }
        if let Some(reply) = watcher {
            let run = ProposalRun { reply, tag: 0, count: committed.count, submitted_ns: cx.now_ns, handle: None };
            writes.queue_outcome(idx, run, Ok(committed), &groups[idx], applier);
        }
    }

    /// Takes back a state machine from a finished apply job.
    pub(crate) fn on_apply_done(&mut self, ApplyDone { idx, machine, result }: ApplyDone) {
        self.applier.finish_job(idx, machine, &mut self.groups);
        match result {
            Err(reason) => return self.cx.fail(reason),
            Ok(None) => {}
            Ok(Some(TakenSnapshot { state, snapshot })) => {
                self.catch_up.write_view(idx, state, snapshot, &mut self.cx, &mut self.groups, &mut self.storage)
            }
        }
        self.groups[idx].on_machine_progress();
        self.catch_up.restore_state_machine(idx, &mut self.groups);
        self.applier.resume_blocked(&mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
    }

    /// Advances the reassemblies of large entries. Called once per event loop turn.
    pub(crate) fn step_reassemblies(&mut self) {
        let mut position = 0;
        let mut parts_left = GATHER_PARTS_PER_TURN;
        self.applier.reassembly.has_more_work = false;
        while position < GATHERS_MAX.min(self.applier.reassembly.jobs.len())
            && let Some(mut job) = self.applier.reassembly.jobs.remove(position)
        {
            match self.applier.step_reassembly(&mut job, &mut parts_left, &self.groups, &mut self.storage) {
                ReassemblyStep::Pending => {
                    self.applier.reassembly.jobs.insert(position, job);
                    position += 1;
                }
                ReassemblyStep::Done => {
                    let Self { cx, groups, clients, peers, storage, applier, .. } = self;
                    applier.on_reassembled(job, cx, groups, clients, peers, storage);
                }
                ReassemblyStep::Trimmed => self.abort_reassembly(job, None),
                ReassemblyStep::Missing => self.restart_reassembly(job),
            }
            if self.cx.has_failed() {
                return;
            }
        }
    }

    /// Appends parts that were read from the WAL to the large entry being reassembled.
    pub(crate) fn on_reassembly_read(&mut self, number: u64, result: Vec<Result<Vec<u8>, DiskError>>) {
        let Some(position) = self.applier.reassembly.jobs.iter().position(|job| job.number == number) else {
            return;
        };
        let job = &mut self.applier.reassembly.jobs[position];
        assert!(job.reading);
        job.reading = false;
        if result.iter().any(|record| record.as_ref().is_err_and(is_damage)) {
            // The next step finds the damaged part missing from the WAL index.
            return;
        }
        for record in result {
            let part = match record {
                Ok(record) => match part_payload(&record, job.next) {
                    Some(payload) => Ok(payload.to_vec()),
                    None => Err("a record does not match the WAL index".into()),
                },
                Err(error) => Err(error.to_string()),
            };
            match part {
                Ok(part) => {
                    job.bytes.extend_from_slice(&part);
                    job.next = job.next.next();
                }
                Err(reason) => {
                    let job = self.applier.reassembly.jobs.remove(position).expect("the position is valid");
                    return self.abort_reassembly(job, Some(reason));
                }
            }
        }
    }

    /// Returns a large entry with a damaged part to its consumer, which waits for the repair and then starts over.
    fn restart_reassembly(&mut self, job: ReassemblyJob) {
        if self.storage.repairs.repair_of_entry(job.group, job.index, &self.groups[job.group]).is_none() {
            return self.abort_reassembly(job, Some("a part of a large entry is missing from the WAL index".into()));
        }
        match job.consumer {
            ReassemblyConsumer::Machine => self.abort_reassembly(job, None),
            ReassemblyConsumer::Reader(request) => self.read_at(job.group, request),
        }
    }

    /// Aborts a large entry's reassembly. Without a `reason`, the entry was trimmed or replaced by a checkpoint.
    fn abort_reassembly(&mut self, job: ReassemblyJob, reason: Option<String>) {
        let idx = job.group;
        let group = &mut self.groups[idx];
        match (job.consumer, reason) {
            (ReassemblyConsumer::Machine, Some(reason)) => {
                self.cx.fail(format!("group {} cannot be replayed: {reason}", group.ids.id));
            }
            (ReassemblyConsumer::Machine, None) => {
                // The state machine has restored, or will restore, a checkpoint that covers the entry.
                group.delivery.replaying = false;
                group.delivery.reassembling_from = None;
                self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            }
            (ReassemblyConsumer::Reader(request), Some(reason)) => {
                self.clients.send_response(request.reply, Err(ReadError::Disk(reason)), &mut self.cx)
            }
            (ReassemblyConsumer::Reader(request), None) => {
                let first_index = group.visible_first_index();
                self.clients.send_response(request.reply, Err(ReadError::Trimmed { first_index }), &mut self.cx);
            }
        }
    }

    /// Delivers batches that were read from the WAL, and continues the replay. `slots` has each batch's first index.
    pub(crate) fn on_replay_read(
        &mut self,
        idx: GroupIdx,
        slots: &[(Slot, u64)],
        result: Vec<Result<Vec<u8>, DiskError>>,
    ) {
        let group = &mut self.groups[idx];
        debug_assert!(group.delivery.replaying && group.delivery.reassembling_from.is_none(), "one replay at a time");
        group.delivery.replaying = false;
        let id = group.ids.id;
        group.records.expansion = expansion_of(&result);
        let count = batches_within(&result, READ_BYTES_MAX);
        for (record, (slot, first)) in result.into_iter().zip(slots).take(count) {
            let record = match record {
                Ok(record) => record,
                Err(error) if is_damage(&error) => break,
                Err(error) => return self.cx.fail(format!("group {id} cannot be replayed: {error}")),
            };
            let (_, body) = split_value_record(&record).expect("the index points at values");
            self.applier.deliver_batch(&mut self.groups[idx], *slot, *first, body, &mut self.cx);
        }
        self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
    }
}

/// The reply for a submitter that waits for this replica's responses to a batch, unless the slot's own proposal gives them.
fn watcher_reply(
    writes: &mut Writes,
    group: &Group,
    batch: BatchHeader,
    origin: Ballot,
    committed: Committed,
) -> Option<ProposalReply> {
    let slot = Slot(committed.slot);
    let is_own = || writes[group.idx].in_flight().front().is_some_and(|own| own.slot == slot && own.origin == origin);
    let reply = match batch.kind() {
        BatchKind::Request(_) | BatchKind::SharedRequests if is_own() => None,
        BatchKind::Request(key) => {
            let request = BatchedRequest { key, offset: 0, entries: committed.count };
            writes.watch_requests(group, committed, [request].into_iter())
        }
        BatchKind::SharedRequests => {
            let Body::Batch(payload) = &group.replica.log().get(slot)?.value.body else { return None };
            payload.with_body(|body| writes.watch_requests(group, committed, block::requests_in(body)?))
        }
        _ => return writes.watch_batch(group, batch, origin, committed).map(ProposalReply::Watched),
    };
    reply.map(ProposalReply::Requests)
}
