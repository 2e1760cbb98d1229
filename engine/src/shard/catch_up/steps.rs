//! The catch-up steps that drive a replica or span components: handling checkpoint messages and store completions,
//! installing checkpoints and apply states, and sending and serving learn requests.

use synod_core::{MemberId, Slot};
use synod_wal::ops::RecordPlace;

use super::checkpoint_source::announce_checkpoint;
use super::checkpoints::{checkpoint_failed, extend_peer_retention};
use super::limit::{CatchUpProgress, Pacing, WINDOW_BYTES_MAX};
use super::serve::{Pull, cached_values, offer_checkpoint, offer_newest, send_learned, send_state};
use crate::api::limits::{LEARN_BYTES, LEARN_BYTES_MAX};
use crate::api::machine::StateMachine;
use crate::checkpoint::reading::RestoreError;
use crate::checkpoint::store::StartupDamage;
use crate::checkpoint::streams::Streamed;
use crate::checkpoint::{CheckpointInfo, FetchId, StoreDone};
use crate::codec::checkpoints::CheckpointMessage;
use crate::codec::wire;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::context::due::Part;
use crate::shard::context::events::Event;
use crate::shard::group::GroupKind;
use crate::shard::storage::cursor_sharing::send_readers;
use crate::shard::storage::retention::{leave_hole, skip_to};
use crate::shard::storage::wal::disk_reads::ReadPurpose;
use crate::state::apply::ApplyState;
use crate::state::backup::Phase;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

impl Shard {
    /// Responds to a replica that needs trimmed slots: offers a checkpoint, or sends just the apply state.
    fn offer_checkpoint_or_state(&mut self, idx: GroupIdx, peer: PeerIdx, from: u64) {
        let Self { cx, groups, peers, storage, catch_up, .. } = self;
        if cx.is_witness() {
            return; // A witness has neither values nor checkpoints.
        }
        let checkpoints = &groups[idx].checkpoints;
        if !groups[idx].role.has_checkpoints() || peers.replica_of(&groups[idx], peer).is_witness() {
            return send_state(&groups[idx], peer, peers, &mut storage.wal);
        }
        let group = &groups[idx];
        // A group that is being restored has no state for a checkpoint yet, and no entry precedes its beginning.
        if group.apply.backup().phase() == Phase::Loading
            && let Some(start) = group.anchor_at(group.retention.reclaimed_to).filter(|start| start.next_index == 1)
        {
            return storage
                .wal
                .read_disk(vec![start.location], ReadPurpose::BaseState { group: idx, peer, or_newest: false });
        }
        if !catch_up.demand_checkpoint(idx, peer, checkpoints.slot().0 >= from, cx, groups) {
            return announce_checkpoint(&groups[idx], peer, peers);
        }
        // Do not make a peer restart its fetch with a newer checkpoint while the log still continues from the old one.
        let group = &mut groups[idx];
        let served = group.checkpoints.served_to(peer, cx.now_ns);
        match served.filter(|kept| kept.slot().0 >= from && kept.slot() >= group.retention.reclaimed_to).cloned() {
            Some(kept) => offer_checkpoint(group, peer, kept, cx, peers),
            None => offer_newest(group, peer, cx, peers),
        }
    }

    pub(crate) fn on_checkpoint_message(&mut self, idx: GroupIdx, peer: PeerIdx, message: CheckpointMessage) {
        let Self { cx, groups, peers, catch_up, .. } = self;
        if cx.is_witness() || peers.replica_of(&groups[idx], peer).is_witness() {
            return; // A witness has no checkpoints and needs none.
        }
        match message {
            CheckpointMessage::Offer(offer) => self.on_offer(idx, peer, offer),
            CheckpointMessage::Want { index } => {
                let is_recent = groups[idx].checkpoints.newest().is_some_and(|kept| kept.index() >= index);
                if catch_up.demand_checkpoint(idx, peer, is_recent, cx, groups) {
                    offer_newest(&mut groups[idx], peer, cx, peers);
                } else {
                    announce_checkpoint(&groups[idx], peer, peers);
                }
            }
            CheckpointMessage::Preparing => catch_up.on_preparing(&groups[idx], peer, cx),
            CheckpointMessage::Pull { part, offset, bytes } => {
                catch_up.on_pull(idx, peer, Pull { part, offset, bytes }, cx, groups, peers)
            }
            CheckpointMessage::Chunk { part, offset, bytes } => catch_up.on_chunk(idx, peer, part, offset, bytes, cx),
        }
    }

    fn on_offer(&mut self, idx: GroupIdx, peer: PeerIdx, offer: CheckpointInfo) {
        self.groups[idx].record_offer(self.peers[peer].node, offer.index());
        self.keep_polling(idx, offer.slot());
        let group = &self.groups[idx];
        let is_behind = group.replica.can_install(offer.slot());
        if is_behind && !group.role.has_machine() {
            // Only a state machine offers checkpoints. This replica would count as a copy of data that it lacks.
            return self.cx.fail(format!(
                "group {} has a state machine on node {}, and this program cannot restore its checkpoint: run the \
                 other nodes' program, which for a key-value store is `synod kv serve` or `kv start`",
                group.ids.id, self.peers[peer].node
            ));
        }
        let fills_gap = group.checkpoints.needs_fetch && offer.index() + 1 >= group.first_index();
        if !fills_gap && (!is_behind || self.awaits_claimed_log(idx, peer, &offer.state)) {
            return;
        }
        let group = &self.groups[idx];
        // Installing discards the log up to the offer, so applied entries count only if they survive a restart without
        // the log.
        let durable = group.restored_index();
        let is_needed = group.delivery.machine_next <= offer.index() || durable < offer.index();
        if !group.role.has_checkpoints() || !is_needed {
            // The state machine takes no checkpoints or already has these entries: install only the apply state.
            return self.on_peer_state(idx, peer, offer.state);
        }
        if !group.checkpoints.is_restore_pending() && !group.has_rejected_upload() {
            self.catch_up.fetch_offer(idx, peer, offer, &self.cx, &self.groups, &mut self.peers);
        }
    }

    /// Whether to try the other replicas' logs before a peer's checkpoint. The entries that an archive has claimed would
    /// otherwise be a hole, which release 0.1.3 cannot fill.
    fn awaits_claimed_log(&mut self, idx: GroupIdx, peer: PeerIdx, offered: &ApplyState) -> bool {
        let group = &mut self.groups[idx];
        let now_ns = self.cx.now_ns;
        let claimed = offered.backup().claim().map_or(u64::MAX, |claim| claim.next_index);
        if claimed >= offered.next_index || claimed > group.apply.next_index {
            return false;
        }
        let missing = &mut self.catch_up.missing[idx];
        missing.on_trimmed(group.apply.next_index, peer, offered.next_index, now_ns);
        missing.ask_learners(group, &mut self.peers);
        missing.may_arrive(group, &self.peers, now_ns)
    }

    fn on_fetch_finished(&mut self, idx: GroupIdx, part: FetchId, result: Result<CheckpointInfo, String>) {
        if self.catch_up.matching_fetch(idx, part).is_none() {
            return;
        }
        match result {
            Ok(kept) => {
                mark(Mark::FetchFinished);
                self.catch_up.finish_fetch(idx, &self.cx);
                self.install_checkpoint(idx, kept);
            }
            Err(reason) => self.catch_up.fetch_failed(&self.groups[idx], &reason, &self.peers),
        }
    }

    /// Installs a complete, durable checkpoint from a peer: records it in the WAL, then restores the state machine.
    fn install_checkpoint(&mut self, idx: GroupIdx, kept: CheckpointInfo) {
        let group = &mut self.groups[idx];
        self.catch_up.register_checkpoint(group, kept, &mut self.cx, &mut self.storage);
        // Always restore from the newest checkpoint, which may be one fetched just before a crash.
        let Some(newest) = group.checkpoints.newest() else { return };
        let state = newest.state.clone();
        let index = newest.index();
        // The state machine may have caught up from the log in the meantime.
        let is_needed = group.delivery.machine_next <= index;
        if group.replica.can_install(state.slot) && !self.install_state(idx, state) {
            return;
        }
        if is_needed {
            self.catch_up.begin_restore(idx, &mut self.groups);
        }
    }

    /// At startup: takes over the damage that the checkpoint store has found.
    pub(crate) fn set_checkpoint_damage(&mut self, damage: StartupDamage) {
        self.catch_up.on_startup_damage(damage);
    }

    /// At startup: installs checkpoints that were completed before a crash but not yet recorded in the WAL.
    /// A replica whose readers or archive need the entries before such a checkpoint learns the slots instead.
    pub(crate) fn install_local_checkpoints(&mut self) {
        for idx in self.groups.indexes() {
            let group = &self.groups[idx];
            if let Some(kept) = group.checkpoints.newest()
                && group.delivery.machine_next > kept.index()
                && group.replica.can_install(kept.slot())
                && !group.needs_entries_before(&kept.state)
            {
                mark(Mark::CheckpointBeforeLog);
                self.install_state(idx, kept.state.clone());
            }
        }
    }

    fn on_restored(&mut self, idx: GroupIdx, machine: Box<dyn StateMachine>, result: Result<u64, RestoreError>) {
        let group = &mut self.groups[idx];
        let id = group.ids.id;
        debug_assert!(group.checkpoints.restoring, "the store held the state machine");
        group.checkpoints.restoring = false;
        group.delivery.return_machine(machine, result.as_ref().ok().copied());
        let needs_trimmed_entries = group.delivery.machine_next < group.first_index();
        match result {
            Ok(index) => {
                mark(Mark::MachineRestored);
                group.checkpoints.needs_fetch = false;
                tracing::info!(group = id, index, "restored the state machine from a checkpoint");
                self.storage.wal.require_formats_of_state(group, &mut self.cx);
                group.on_machine_progress();
                self.cx.emit_event(Event::CheckpointInstalled { group: id, index });
                self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            }
            // A half-restored state machine may wait for another checkpoint, but must not continue from the log.
            Err(RestoreError::Checkpoint { slot, error, has_begun }) if !has_begun || needs_trimmed_entries => {
                self.catch_up.retire_checkpoint(group, Slot(slot), &error);
                group.checkpoints.needs_fetch = needs_trimmed_entries;
                self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            }
            // The upload is a user's file. The group must remain there to be dropped.
            Err(RestoreError::Machine(reason)) if group.is_loading() => {
                tracing::error!(group = id, reason, "the state machine rejects the uploaded state");
                group.checkpoints.streams.rejection = Some(reason);
            }
            Err(reason) => {
                self.cx.fail(format!("the state machine of group {id} cannot be restored from a checkpoint: {reason}"));
            }
        }
    }

    /// Updates the throttling state after the replica has handled a message.
    pub(crate) fn update_catch_up(&mut self, idx: GroupIdx, from: MemberId, progress: CatchUpProgress) {
        let group = &mut self.groups[idx];
        let pacing = &mut self.catch_up.learning[idx].pacing;
        match progress {
            CatchUpProgress::None => {}
            CatchUpProgress::Behind => self.on_peer_progress(idx, from),
            // The replica has caught up.
            CatchUpProgress::Learned { .. } if group.replica.learning_source().is_none() => {
                self.catch_up.learning[idx].reset()
            }
            CatchUpProgress::Learned { .. } => {
                self.catch_up.request_ahead(group, from, progress, &self.cx, &mut self.peers)
            }
            CatchUpProgress::Stalled(stalled) => {
                let is_from_leader = group.replica.leader().is_some_and(|ballot| ballot.member() == from);
                match *pacing {
                    Pacing::Throttled | Pacing::Queued if is_from_leader && stalled => {
                        let was_queued = *pacing == Pacing::Queued;
                        *pacing = Pacing::Urgent;
                        if was_queued && let Some(to) = group.replica.learning_source() {
                            mark(Mark::LearnHurries);
                            self.catch_up.send_learn_request(idx, to, &self.cx, &mut self.groups, &mut self.peers);
                            self.restart_timer(idx);
                        }
                    }
                    Pacing::Urgent if is_from_leader && !stalled => *pacing = Pacing::Throttled,
                    _ => {}
                }
            }
        }
    }

    /// Sends queued catch-up requests as the limits allow. Called as time passes and as WAL frames become durable.
    pub(crate) fn send_queued_learns(&mut self) {
        while let Some(idx) = self.catch_up.limit.waiting.front().copied() {
            let group = &self.groups[idx];
            // The entry is stale if the group's request was sent or withdrawn in the meantime.
            let is_queued = self.catch_up.learning[idx].pacing == Pacing::Queued;
            let source = if is_queued { group.replica.learning_source() } else { None };
            if source.is_some() && !self.catch_up.may_send_learn(idx, &self.cx, &self.groups) {
                return;
            }
            self.catch_up.limit.waiting.pop_front();
            let state = &mut self.catch_up.learning[idx];
            debug_assert!(state.queued, "a group is queued once");
            state.queued = false;
            if let Some(to) = source {
                self.catch_up.send_learn_request(idx, to, &self.cx, &mut self.groups, &mut self.peers);
                self.restart_timer(idx);
            } else if state.pacing == Pacing::Queued {
                state.pacing = Pacing::Throttled;
            }
        }
    }

    /// Handles a completion from the checkpoint store.
    pub(crate) fn on_store(&mut self, done: StoreDone) {
        let Self { cx, groups, peers, storage, catch_up, catalog, .. } = self;
        match done {
            // These completions belong to migrations, in which the group may be a tombstone.
            StoreDone::Exported { group, result } => self.on_exported(group, result),
            StoreDone::Imported { group, result } => catalog.on_imported(group, result, cx, storage, catch_up),
            StoreDone::MigrationPersisted { group, result } => catalog.on_meta_written(group, result, cx),
            // A step of a removed group's fetch. The store deletes the files after it.
            done if done.group().is_some_and(|idx| groups[idx].is_vacant()) => {}
            StoreDone::Written { group, result } => self.on_written(group, result),
            StoreDone::Read { request, result } => catch_up.on_checkpoint_read(request, result, cx, groups, peers),
            StoreDone::Begun { group, part, result } => catch_up.on_fetch_begun(group, part, result, cx, groups, peers),
            StoreDone::Appended { group, part, result } => {
                catch_up.on_fetch_appended(group, part, result, cx, groups, peers)
            }
            StoreDone::Streamed { uid, result, reply } => {
                catch_up.checkpoints.transfers.streams -= 1;
                let idx = groups.find_uid(uid).filter(|idx| !groups[*idx].frozen && groups[*idx].awaits_upload());
                if let Some(idx) = idx
                    && let Ok(Streamed::Complete(kept)) = &result
                {
                    catch_up.cancel_fetch(idx);
                    self.install_checkpoint(idx, (**kept).clone());
                }
                reply(result);
            }
            StoreDone::Scrubbed(step) => catch_up.on_scrubbed(step, cx, groups),
            StoreDone::Finished { group, part, result } => self.on_fetch_finished(group, part, result),
            StoreDone::Restored { group, machine, result } => self.on_restored(group, machine, result),
        }
    }

    fn on_written(&mut self, idx: GroupIdx, result: Result<CheckpointInfo, String>) {
        let Self { cx, groups, peers, storage, catch_up, .. } = self;
        catch_up.end_checkpoint(idx, groups);
        match result {
            Ok(kept) => {
                catch_up.on_checkpoint_written(idx, kept, cx, groups, peers, storage);
                self.reclaim_segments();
            }
            Err(reason) => checkpoint_failed(&mut groups[idx], &reason, cx),
        }
        let Self { cx, groups, storage, applier, catch_up, .. } = self;
        catch_up.take_due_checkpoints(cx, groups, storage, applier);
    }

    /// Handles the state with which a peer responds to a request for a slot that it lacks.
    pub(crate) fn on_log_start(&mut self, idx: GroupIdx, peer: PeerIdx, state: ApplyState) {
        let retention = &mut self.groups[idx].retention;
        // Release 0.1.3 reports no floor.
        if !self.peers[peer].greeting.knows_holes && !retention.pins.shared.late_starts.explain(state.next_index) {
            retention.peers.raise_floor(state.next_index);
        }
        self.on_peer_state(idx, peer, state);
    }

    /// Installs a peer's apply state in place of slots that both replicas lack.
    fn on_peer_state(&mut self, idx: GroupIdx, peer: PeerIdx, state: ApplyState) {
        self.keep_polling(idx, state.slot);
        let group = &self.groups[idx];
        // A lagging state machine still needs the current log. The replica will retry.
        let is_behind =
            self.applier.is_applying(idx, &self.groups) && group.delivery.machine_next < group.apply.next_index;
        let is_restoring = group.checkpoints.is_restore_pending();
        if !group.replica.can_install(state.slot) || is_restoring || is_behind {
            return;
        }
        // If this peer has trimmed it, another peer may still have it.
        let first_missing = group.first_missing_index();
        let skips_entries = first_missing < state.next_index && !group.replica.is_witness();
        if skips_entries {
            let node = self.peers[peer].node;
            let holdings = group.retention.peers.of(node, self.cx.now_ns);
            // A peer that has no state at the start of its log sends a later one.
            let can_fill =
                holdings.is_some_and(|theirs| theirs.entries.first_gap(first_missing..state.next_index).is_none());
            let is_trimmed = group.role.has_checkpoints() || first_missing < group.retention.peers.floor();
            if group.role.has_machine() && !can_fill && !is_trimmed {
                // A state machine must apply every entry, so it waits for a replica that has them.
                return;
            }
            let missing = &mut self.catch_up.missing[idx];
            let is_new_report = missing.on_trimmed(first_missing, peer, state.next_index, self.cx.now_ns);
            missing.ask_learners(group, &mut self.peers);
            if group.role.has_machine() && !can_fill {
                return self.report_if_trimmed_everywhere(idx, first_missing, state.next_index, is_new_report);
            }
            if !can_fill && is_trimmed && self.awaits_longer_log(idx, state.next_index) {
                return;
            }
        }
        if self.install_state(idx, state) && skips_entries {
            self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
        }
    }

    /// Reports a state machine whose next entry all other replicas have trimmed. That stops the node, unless the replica
    /// is a learner of a placed group.
    fn report_if_trimmed_everywhere(
        &mut self,
        idx: GroupIdx,
        first_missing: u64,
        peer_first_index: u64,
        is_new_report: bool,
    ) {
        let group = &self.groups[idx];
        if !self.peers.replica_peers(group).into_iter().all(|peer| self.catch_up.missing[idx].is_trimmed_by(peer)) {
            return;
        }
        let id = group.ids.id;
        let is_placed = group.placed.is_some() || group.incarnation > 0;
        if is_placed && !group.replica.votes() {
            // Not fatal: the group continues on its current nodes, and this node's other groups are unaffected.
            if is_new_report {
                tracing::error!(
                    group = id,
                    "cannot move a replica to this node: its log is trimmed, and its state machine takes no \
                     checkpoints"
                );
            }
            return;
        }
        let trimmed = peer_first_index - 1;
        self.cx.fail(format!(
            "the state machine of group {id} needs index {first_missing}, and the other replicas have trimmed \
             their logs up to index {trimmed}: restore its data from a backup that holds index {trimmed} or \
             later"
        ));
    }

    /// Whether a replica keeps asking for its missing entries, instead of skipping to a peer's state before
    /// `peer_first_index`. A trim of one node should not spread. No entry that is needed depends on this wait.
    fn awaits_longer_log(&self, idx: GroupIdx, peer_first_index: u64) -> bool {
        let missing = &self.catch_up.missing[idx];
        let now_ns = self.cx.now_ns;
        missing.may_arrive(&self.groups[idx], &self.peers, now_ns)
            || missing.may_get_longer_log(peer_first_index, now_ns)
    }

    /// Continues a replica after a later state. Its log stays if entries up to there are needed, and the skipped slots
    /// are a hole. Returns false if the replica must ask again.
    fn install_state(&mut self, idx: GroupIdx, mut state: ApplyState) -> bool {
        let group = &self.groups[idx];
        // After a checkpoint, a hole is no reason to end a rolling upgrade's way back.
        let is_released_peer = |peer: PeerIdx| self.peers[peer].is_up() && self.peers[peer].greeting.lacks_holes();
        let is_upgrading =
            group.role.has_checkpoints() && self.peers.replica_peers(group).into_iter().any(is_released_peer);
        let keeps_log = group.needs_entries_before(&state) && !is_upgrading;
        // The values that stay leave memory, so they must be applied, and readable from the WAL.
        if keeps_log && (!group.records.are_durable() || group.apply.slot < group.replica.log().chosen()) {
            return false;
        }
        self.catch_up.cancel_queued_checkpoint(idx, &mut self.groups);
        let group = &mut self.groups[idx];
        debug_assert!(group.replica.can_install(state.slot), "the state is ahead of the commit index");
        // Checkpoints lack the retention policy.
        state.keep = state.keep.or(group.apply.keep);
        let slot = state.slot;
        let configuration = state.configuration.clone().unwrap_or_default();
        if !group.role.has_machine() {
            group.delivery.machine_next = state.next_index;
        }
        if keeps_log {
            leave_hole(group, &state, &mut self.cx, &mut self.storage.wal);
        } else {
            skip_to(group, slot, &mut self.storage.wal);
        }
        group.apply = state;
        self.storage.repairs.watch(group);
        // A restart would not replay the requests before the skipped slots if their segment were reclaimed.
        self.storage.pages.save_requests(group, group.apply.next_index);
        self.writes.forwarding.upkeep.schedule(group);
        tracing::info!(group = group.ids.id, %slot, keeps_log, "installed a peer's state in place of missing slots");
        self.step_replica(idx, |replica, out| {
            replica.install(slot, configuration, out);
        });
        let group = &mut self.groups[idx];
        group.retention.kept = None;
        if group.kind == GroupKind::Catalog {
            self.catalog.on_catalog_changed(group.ids.home);
            self.cx.due.mark(Part::Catalog);
        }
        true
    }

    /// Handles a peer's progress report. A learner that polls rarely polls that peer now, which also reports its own
    /// progress. A learner that polls often does not: a response may be in flight, and each response triggers another
    /// request.
    fn on_peer_progress(&mut self, idx: GroupIdx, from: MemberId) {
        let group = &self.groups[idx];
        // Replica moves wait for a catalog's learners, and catalog entries are so small that duplicates cost nothing.
        let is_idle_catalog = group.kind == GroupKind::Catalog
            && self.catch_up.learning[idx].known_chosen <= group.replica.log().chosen();
        if self.catch_up.polls_rarely(group, &self.cx, &self.peers) || is_idle_catalog {
            self.catch_up.learning[idx].timeouts = 0;
            self.redirect_learner(idx, from);
        }
    }

    /// A learner that is sent a later state may have to ask again for it, so it must not poll rarely.
    fn keep_polling(&mut self, idx: GroupIdx, offered: Slot) {
        let group = &self.groups[idx];
        if group.replica.can_install(offered) {
            let polled_rarely = self.catch_up.polls_rarely(group, &self.cx, &self.peers);
            self.catch_up.learning[idx].timeouts = 0;
            if polled_rarely {
                self.restart_timer(idx);
            }
        }
    }

    /// Makes a learner catch up from `source`, which is ahead. That restarts the timer by which the learner would turn
    /// to the next peer, so a learner that makes no progress asks another replica as well.
    pub(crate) fn redirect_learner(&mut self, idx: GroupIdx, source: MemberId) {
        self.step_replica(idx, |replica, out| replica.learn_now(source, out));
        self.catch_up.ask_elsewhere_if_stalled(&self.groups[idx], source, &self.cx, &mut self.peers);
    }

    /// Continues the learners that have waited for a spare segment. A learner that waited for its next poll instead
    /// would fill only a few segments a second, and never catch up with a busy group.
    pub(crate) fn resume_learners(&mut self) {
        for (idx, source) in std::mem::take(&mut self.catch_up.awaiting_room) {
            self.step_replica(idx, |replica, out| replica.learn_now(source, out));
        }
    }

    /// Sends a peer about `bytes` of chosen values starting at `from`: from memory, or from the WAL if evicted.
    pub(crate) fn serve_learn(&mut self, idx: GroupIdx, peer: PeerIdx, from: Slot, bytes: usize) {
        if from <= self.groups[idx].replica.log().chosen() {
            self.storage.wal.enable_full_cache(&self.cx);
        }
        // The rest of a long link's outbox holds a window of replication.
        let outbox = &self.peers[peer].outbox;
        let room = (outbox.extra_bytes() / 3 * 2).saturating_sub(outbox.queued_bytes());
        let bytes_max = bytes.clamp(LEARN_BYTES, room.clamp(LEARN_BYTES_MAX, WINDOW_BYTES_MAX));
        let is_for_repair = bytes == wire::REPAIR_REQUEST_BYTES as usize;
        if !is_for_repair {
            extend_peer_retention(&mut self.groups[idx], peer, from, &self.cx);
        }
        let group = &self.groups[idx];
        send_readers(group, peer, &mut self.peers);
        let log = group.replica.log();
        if from <= log.floor() {
            let records = self.storage.wal.index().range(group.ids.uid, from.0, bytes_max as u64);
            // Stop at a gap, and at the last slot evicted from memory: later slots may not be on disk yet.
            let locations: Vec<RecordPlace> = (from.0..=log.floor().0)
                .zip(records)
                .take_while(|(expected, (slot, _))| slot == expected)
                .map(|(_, (_, location))| location.record())
                .collect();
            if locations.is_empty() {
                if is_for_repair {
                    self.decline_repair(idx, peer, from);
                } else if !self.serve_damaged_slot(idx, peer, from) {
                    self.offer_checkpoint_or_state(idx, peer, from.0);
                }
                return;
            }
            mark(Mark::LearnFromLog);
            // Under load the floor keeps rising. If responses ended there, the peer would never get above it.
            let next = Slot(from.0 + locations.len() as u64);
            let left = bytes_max.saturating_sub(locations.iter().map(|location| location.bytes as usize).sum());
            let continues = next > log.floor() && left > 0 && !is_for_repair;
            let cached = if continues { cached_values(group, next, left) } else { Vec::new() };
            self.storage.wal.read_disk(locations, ReadPurpose::Learn { group: idx, peer, cached });
            return;
        }
        mark(Mark::LearnFromMemory);
        send_learned(group, peer, &cached_values(group, from, bytes_max), &mut self.peers);
    }
}
