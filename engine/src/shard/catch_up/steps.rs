//! Steps that drive a replica or span many parts: fetching and installing what a replica lacks.

use synod_core::planted::{Bug, is};
use synod_core::{MemberId, Slot};
use synod_wal::ops::RecordPlace;

use super::checkpoints::{checkpoint_failed, extend_peer_retention};
use super::fetch::{CheckpointFetch, FETCH_TIMEOUT_NS, RETRIES_MAX, fetch_failed};
use super::install::ENTRY_FETCH_TIMEOUT_NS;
use super::install::MissingEntries;
use super::learners::polls_rarely;
use super::limit::{CatchUpProgress, LearnState, Pacing};
use super::on_demand::offer_demanded_checkpoint;
use super::serve::{offer_checkpoint, offer_newest, send_state, value_bytes};
use crate::api::limits::{LEARN_BYTES, LEARN_BYTES_MAX};
use crate::api::machine::StateMachine;
use crate::checkpoint::{Kept, Part, StoreDone, StoreOp};
use crate::codec::checkpoints::CheckpointMessage;
use crate::codec::wire;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::placement::ReplicaPlacement;
use crate::shard::context::events::Event;
use crate::shard::group::GroupKind;
use crate::shard::request::ReadPurpose;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Responds to a replica that needs trimmed slots: offers a checkpoint, or sends just the apply state.
    fn offer_checkpoint_or_state(&mut self, idx: GroupIdx, peer: u16, from: u64) {
        if self.cx.is_witness() {
            return; // Nothing that a witness has would help.
        }
        let of = &self.groups[idx].checkpoints;
        if !of.supported || self.peers.replica_of(&self.groups[idx], peer as usize).is_witness() {
            return send_state(idx, peer, &self.cx, &self.groups, &mut self.peers, &mut self.storage);
        }
        if !self.catch_up.demand_checkpoint(idx, peer as usize, of.slot().0 >= from, &self.cx, &mut self.groups) {
            return;
        }
        // Do not make a peer restart its fetch with a newer checkpoint while the log still continues from the old one.
        let group = &self.groups[idx];
        let served = group.checkpoints.served_to(peer as usize, self.cx.now_ns);
        match served.filter(|kept| kept.slot().0 >= from && kept.slot() >= group.retention.reclaimed_to()).cloned() {
            Some(kept) => offer_checkpoint(&mut self.groups[idx], peer as usize, kept, &self.cx, &mut self.peers),
            None => offer_newest(&mut self.groups[idx], peer as usize, &self.cx, &mut self.peers),
        }
    }

    pub(crate) fn on_checkpoint_message(&mut self, idx: GroupIdx, peer: usize, message: CheckpointMessage) {
        if self.cx.is_witness() || self.peers.replica_of(&self.groups[idx], peer).is_witness() {
            return; // A witness has no checkpoints and needs none.
        }
        match message {
            CheckpointMessage::Offer(offer) => self.on_offer(idx, peer, offer),
            CheckpointMessage::Want { index } => {
                let reaches = self.groups[idx].checkpoints.newest().is_some_and(|kept| kept.index() >= index);
                if self.catch_up.demand_checkpoint(idx, peer, reaches, &self.cx, &mut self.groups) {
                    offer_newest(&mut self.groups[idx], peer, &self.cx, &mut self.peers);
                }
            }
            CheckpointMessage::Pull { part, offset, bytes } => {
                self.catch_up.on_pull(idx, peer, (part, offset, bytes), &self.cx, &mut self.groups, &mut self.peers)
            }
            CheckpointMessage::Chunk { part, offset, bytes } => {
                self.catch_up.on_chunk(idx, peer, (part, offset, bytes), &self.cx, &mut self.groups)
            }
        }
    }

    fn on_offer(&mut self, idx: GroupIdx, peer: usize, offer: Kept) {
        let now_ns = self.cx.now_ns;
        let group = &mut self.groups[idx];
        let behind = group.replica.can_install(offer.slot());
        let lacks = group.checkpoints.needs_fetch && offer.index() + 1 >= group.first_index();
        if !behind && !lacks {
            return;
        }
        // Installing discards the log up to the offer, so applied entries count only if they survive a restart without
        // the log.
        let durable = group.restored_index();
        let needs = group.delivery.machine_next() <= offer.index()
            || durable < offer.index() && !is(Bug::AppliedCountsAsDurable);
        if !group.checkpoints.supported || !needs {
            // The state machine takes no checkpoints or already has these entries: install only the apply state.
            return self.on_peer_state(idx, peer, offer.state);
        }
        if group.checkpoints.restoring || group.checkpoints.restore.is_some() {
            return;
        }
        let part = Part { uid: group.ids.uid, slot: offer.slot().0, id: offer.id };
        if let Some(fetch) = &mut group.checkpoints.fetch {
            let silent = now_ns > fetch.progress_ns + FETCH_TIMEOUT_NS && !fetch.finishing;
            let same = (fetch.part, fetch.offer.bytes) == (part, offer.bytes);
            if silent && same && fetch.peer != peer {
                // Resume from another peer that has the same checkpoint.
                mark(Mark::FetchGoesOnElsewhere);
                (fetch.peer, fetch.requested, fetch.progress_ns, fetch.retries) = (peer, fetch.appended, now_ns, 0);
            } else if silent && fetch.retries >= RETRIES_MAX {
                mark(Mark::FetchGivenUp);
                let silent_peer = fetch.peer;
                group.checkpoints.fetch = None;
                if silent_peer == peer {
                    // This peer makes offers but sends no data: wait for the next offer.
                    return;
                }
            } else {
                return;
            }
        }
        if group.checkpoints.fetch.is_none() {
            mark(Mark::FetchBegins);
            tracing::info!(
                group = group.ids.id,
                from = self.peers[peer].node,
                slot = part.slot,
                bytes = offer.bytes,
                "the log no longer has what is missing here: a checkpoint is fetched"
            );
            group.checkpoints.fetch = Some(Box::new(CheckpointFetch {
                peer,
                offer,
                part,
                begun: false,
                requested: 0,
                appended: 0,
                stored: 0,
                finishing: false,
                progress_ns: now_ns,
                retries: 0,
                retry_ns: now_ns + FETCH_TIMEOUT_NS,
            }));
            if !self.catch_up.checkpoints.transfers.fetching.contains(&idx) {
                self.catch_up.checkpoints.transfers.fetching.push(idx);
            }
            self.catch_up.checkpoints.ops.push(StoreOp::Begin { group: idx, part });
        }
        self.catch_up.request_chunks(&mut self.groups[idx], &self.cx, &mut self.peers);
    }

    fn on_fetch_finished(&mut self, idx: GroupIdx, part: Part, result: Result<Kept, String>) {
        if self.groups[idx].fetch_of(part).is_none() {
            return;
        }
        match result {
            Ok(kept) => {
                mark(Mark::FetchFinished);
                self.groups[idx].checkpoints.fetch = None;
                self.install_checkpoint(idx, kept);
            }
            Err(reason) => fetch_failed(idx, &reason, &mut self.groups, &self.peers),
        }
    }

    /// Installs a complete, durable checkpoint from a peer: records it in the WAL, then restores the state machine.
    fn install_checkpoint(&mut self, idx: GroupIdx, kept: Kept) {
        self.catch_up.register_checkpoint(&mut self.groups[idx], kept, &mut self.cx, &mut self.storage);
        let group = &mut self.groups[idx];
        // Always restore from the newest checkpoint, which may be one fetched just before a crash.
        let Some(newest) = group.checkpoints.newest() else { return };
        let (state, index) = (newest.state.clone(), newest.index());
        let installs = group.replica.can_install(state.slot);
        // The state machine may have caught up from the log in the meantime.
        let needed = group.delivery.machine_next() <= index;
        if installs {
            if !needed {
                return self.install_state(idx, state);
            }
            self.install_state(idx, state);
        }
        if needed {
            let group = &mut self.groups[idx];
            group.checkpoints.restore = Some(group.records.appended());
            self.catch_up.restore_state_machine(idx, &mut self.groups);
        }
    }

    /// At startup: installs checkpoints that were completed before a crash but not yet recorded in the WAL.
    pub(crate) fn install_local_checkpoints(&mut self) {
        for idx in self.groups.indexes() {
            let group = &self.groups[idx];
            if let Some(kept) = group.checkpoints.newest()
                && group.delivery.machine_next() > kept.index()
                && group.replica.can_install(kept.slot())
            {
                mark(Mark::CheckpointBeforeLog);
                let state = kept.state.clone();
                self.install_state(idx, state);
            }
        }
    }

    fn on_restored(&mut self, idx: GroupIdx, machine: Box<dyn StateMachine>, result: Result<u64, String>) {
        let group = &mut self.groups[idx];
        group.checkpoints.restoring = false;
        group.delivery.return_machine(machine, result.as_ref().ok().copied());
        match result {
            Ok(index) => {
                mark(Mark::MachineRestored);

                group.checkpoints.needs_fetch = false;
                tracing::info!(group = group.ids.id, index, "the state machine is restored from a checkpoint");
                let group = group.ids.id;
                self.storage.require_formats_of_state(&self.groups[idx], &mut self.cx);
                self.groups[idx].on_machine_progress();
                self.cx.emit_event(Event::CheckpointInstalled { group, index });
                self.applier.replay_to_machine(idx, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            }
            Err(reason) => {
                self.cx.fail(format!(
                    "the state machine of group {} cannot be restored from a checkpoint: {reason}",
                    group.ids.id
                ));
            }
        }
    }

    /// Updates the throttling state after the replica has handled a message.
    pub(crate) fn update_catch_up(&mut self, idx: GroupIdx, from: MemberId, progress: CatchUpProgress) {
        let group = &mut self.groups[idx];
        let turn = &mut group.catch_up.pacing;
        match progress {
            CatchUpProgress::None => {}
            CatchUpProgress::Behind => self.on_peer_progress(idx, from),
            CatchUpProgress::Learned { .. } if group.replica.learning_source().is_none() => {
                // The replica has caught up.
                let queued = group.catch_up.queued;
                group.catch_up = LearnState { queued, ..LearnState::default() };
            }
            CatchUpProgress::Learned { .. } => {}
            CatchUpProgress::Stalled(stalled) => {
                let leads = group.replica.leader().is_some_and(|ballot| ballot.member == from);
                match *turn {
                    Pacing::Throttled | Pacing::Queued if leads && stalled && !is(Bug::LaggardsNeverHurry) => {
                        let waits = std::mem::replace(turn, Pacing::Urgent) == Pacing::Queued;
                        if let Some(to) = group.replica.learning_source().filter(|_| waits) {
                            mark(Mark::LearnHurries);
                            self.catch_up.send_learn_request(idx, to, &self.cx, &mut self.groups, &mut self.peers);
                            self.leadership.arm_timer(idx, true, &mut self.cx, &mut self.groups, &self.peers);
                        }
                    }
                    Pacing::Urgent if leads && !stalled => *turn = Pacing::Throttled,
                    _ => {}
                }
            }
        }
    }

    /// Sends queued requests as the limits allow. Called when time has passed or a WAL frame has become durable.
    pub(crate) fn send_queued_learns(&mut self) {
        while let Some(idx) = self.catch_up.limit.waiting.front().copied() {
            let group = &self.groups[idx];
            let asked = group.replica.learning_source().filter(|_| group.catch_up.pacing == Pacing::Queued);
            if asked.is_some() && !self.catch_up.may_send_learn(idx, &self.cx, &self.groups) {
                return;
            }
            self.catch_up.limit.waiting.pop_front();
            let asking = &mut self.groups[idx].catch_up;
            asking.queued = false;
            if let Some(to) = asked {
                self.catch_up.send_learn_request(idx, to, &self.cx, &mut self.groups, &mut self.peers);
                self.leadership.arm_timer(idx, true, &mut self.cx, &mut self.groups, &self.peers);
            } else if asking.pacing == Pacing::Queued {
                asking.pacing = Pacing::Throttled;
            }
        }
    }

    /// Handles a completion from the checkpoint store.
    pub(crate) fn on_store(&mut self, done: StoreDone) {
        let done = match done {
            StoreDone::Exported { group, result } => return self.on_exported(group, result),
            StoreDone::Imported { group, result } => {
                return self.catalog.on_imported(
                    group,
                    result,
                    &mut self.cx,
                    &self.groups,
                    &mut self.storage,
                    &mut self.catch_up,
                );
            }
            StoreDone::Noted { group, result } => return self.catalog.on_meta_written(group, result, &mut self.cx),
            done => done,
        };
        if let Some(group) = done.group()
            && self.groups[group].is_vacant()
        {
            return self.catch_up.on_store_for_removed_group(group, done, &self.groups);
        }
        match done {
            StoreDone::Written { group, result } => {
                self.catch_up.end_checkpoint(group, &mut self.groups);
                match result {
                    Ok(kept) => {
                        mark(Mark::CheckpointWritten);
                        let index = kept.index();
                        self.catch_up.checkpoints.last_bytes = kept.bytes;
                        self.catch_up.register_checkpoint(
                            &mut self.groups[group],
                            kept,
                            &mut self.cx,
                            &mut self.storage,
                        );
                        offer_demanded_checkpoint(&mut self.groups[group], &self.cx, &mut self.peers);
                        self.cx.emit_event(Event::CheckpointTaken { group: self.groups[group].ids.id, index });
                        let of = &mut self.groups[group].checkpoints;
                        of.waiters.drain(..of.covered_waiters.min(of.waiters.len())).for_each(|reply| reply(Ok(index)));
                        if !of.waiters.is_empty() {
                            self.catch_up.schedule_checkpoint(group, &self.cx, &mut self.groups);
                        }
                        self.reclaim_segments();
                    }
                    Err(reason) => checkpoint_failed(&mut self.groups[group], &reason, &self.cx),
                }
                self.catch_up.take_due_checkpoints(
                    &mut self.cx,
                    &mut self.groups,
                    &self.peers,
                    &mut self.storage,
                    &mut self.applier,
                );
            }
            StoreDone::Read { request, result } => {
                self.catch_up.on_checkpoint_read(request, result, &self.cx, &mut self.groups, &mut self.peers)
            }
            StoreDone::Begun { group, part, result } => {
                self.catch_up.on_fetch_begun(group, part, result, &self.cx, &mut self.groups, &mut self.peers)
            }
            StoreDone::Appended { group, part, result } => {
                self.catch_up.on_fetch_appended(group, part, result, &self.cx, &mut self.groups, &mut self.peers)
            }
            StoreDone::Finished { group, part, result } => self.on_fetch_finished(group, part, result),
            StoreDone::Restored { group, machine, result } => self.on_restored(group, machine, result),
            StoreDone::Exported { .. } | StoreDone::Imported { .. } | StoreDone::Noted { .. } => {
                unreachable!("they are taken before")
            }
        }
    }

    /// Installs a peer's apply state in place of slots that the peer has trimmed and this replica lacks.
    pub(crate) fn on_peer_state(&mut self, idx: GroupIdx, peer: usize, state: ApplyState) {
        let sharers = self.peers.replica_peers(&self.groups[idx]);
        // A lagging state machine still needs the current log. The replica will retry.
        let is_behind = self.applier.is_applying(idx, &self.groups)
            && self.groups[idx].delivery.machine_next() < self.groups[idx].apply.next_index;
        let group = &mut self.groups[idx];
        let is_restored = group.checkpoints.restoring || group.checkpoints.restore.is_some();
        if !group.replica.can_install(state.slot) || is_restored || is_behind {
            return;
        }
        // The first index that this replica lacks. If this peer has trimmed it, another peer may still have it.
        let begins = if group.has_machine() { group.delivery.machine_next() } else { group.apply.next_index };
        if begins < state.next_index && !group.replica.is_witness() {
            let now_ns = self.cx.now_ns;
            let (has_machine, lacking) = (group.has_machine(), &mut group.missing);
            if lacking.from != begins {
                *lacking = MissingEntries {
                    from: begins,
                    since_ns: now_ns,
                    trimmed_by: Default::default(),
                    lowest_first_index: u64::MAX,
                };
            }
            let is_new_report = lacking.trimmed_by.insert(peer);
            lacking.lowest_first_index = lacking.lowest_first_index.min(state.next_index);
            let is_nearest = lacking.lowest_first_index == state.next_index;
            let (without, since_ns) = (&lacking.trimmed_by, lacking.since_ns);
            let is_without = |idx: usize| without.contains(&idx);
            if has_machine {
                if !sharers.into_iter().all(is_without) {
                    return;
                }
                if group.placed.is_some() && !group.replica.votes() {
                    // Not fatal: the group continues on its current nodes, and this node's other groups are unaffected.
                    if is_new_report {
                        tracing::error!(
                            group = group.ids.id,
                            "cannot move a replica to this node: its log is trimmed, and its state machine takes no checkpoints"
                        );
                    }
                    return;
                }
                self.cx.fail(format!(
                    "the state machine of group {} needs index {begins}, and the other replicas have trimmed their logs \
                     up to index {}: restore its data from a backup that holds index {} or later",
                    group.ids.id,
                    state.next_index - 1,
                    state.next_index - 1
                ));
                return;
            }
            let is_new = |placed: &&ReplicaPlacement| {
                group.incarnation > 0 && placed.assignment().wants(self.cx.node) && !group.replica.votes()
            };
            // Bound the wait: this replica may be a voter without knowing it, and be needed to elect a leader.
            if group.placed.as_deref().filter(is_new).is_some_and(|placed| !placed.may_skip(without))
                && now_ns < since_ns + 6 * ENTRY_FETCH_TIMEOUT_NS
            {
                return;
            }
            // Installing leaves a gap for readers, so first try the peers that may have the entries, up to a timeout.
            let may_have = |idx: usize| self.peers[idx].connection.is_some() && !is_without(idx);
            if now_ns < since_ns + ENTRY_FETCH_TIMEOUT_NS && sharers.into_iter().any(may_have) {
                return;
            }
            // The peer whose log begins earliest is preferred.
            if now_ns < since_ns + 2 * ENTRY_FETCH_TIMEOUT_NS && !is_nearest {
                return;
            }
        }
        self.install_state(idx, state);
    }

    /// Like [`Shard::on_peer_state`], but unconditional: the state machine needs no skipped entry, or gets a checkpoint.
    fn install_state(&mut self, idx: GroupIdx, mut state: ApplyState) {
        self.catch_up.cancel_queued_checkpoint(idx, &mut self.groups);
        let group = &mut self.groups[idx];
        // Checkpoints, and states from older releases, lack the retention policy.
        state.keep = state.keep.or(group.apply.keep);
        let (slot, configuration) = (state.slot, state.configuration.clone().unwrap_or_default());
        if !group.has_machine() {
            group.delivery.skip_to(state.next_index);
        }
        group.apply = state;
        self.storage.skip_to(group, slot);
        tracing::info!(group = group.ids.id, %slot, "installed a peer's state in place of trimmed slots");
        self.step_replica(idx, &[], |r, out| {
            r.install(slot, configuration, out);
        });
        let group = &self.groups[idx];
        if group.kind == GroupKind::Catalog {
            self.catalog.note_catalog_changed(group.ids.home);
        }
    }

    /// Handles a peer's progress report. A learner that polls rarely polls that peer now, which also reports its own
    /// progress. A learner that polls often does not: a response may be in flight, and each response triggers another
    /// request.
    fn on_peer_progress(&mut self, idx: GroupIdx, from: MemberId) {
        // Replica moves wait for a catalog's learners, and catalog entries are so small that duplicates cost nothing.
        let group = &self.groups[idx];
        if polls_rarely(&self.groups[idx], &self.cx, &self.peers)
            || group.kind == GroupKind::Catalog && group.catch_up.known_chosen <= group.replica.log().chosen()
        {
            self.groups[idx].catch_up.timeouts = 0;
            self.step_replica(idx, &[], |r, out| r.learn_now(from, out));
        }
    }

    /// Sends a peer about `bytes` of chosen values starting at `from`: from memory, or from the WAL if evicted.
    pub(crate) fn serve_learn(&mut self, idx: GroupIdx, peer: u16, from: Slot, bytes: usize) {
        if from <= self.groups[idx].replica.log().chosen() {
            self.storage.enable_full_cache(&self.cx);
        }
        let bytes_max = bytes.clamp(LEARN_BYTES, LEARN_BYTES_MAX);
        extend_peer_retention(&mut self.groups[idx], peer as usize, from, &self.cx);
        let group = &self.groups[idx];
        let log = group.replica.log();
        if from <= log.floor() {
            let places = self.storage.index().range(group.ids.uid, from.0, bytes_max as u64);
            let places: Vec<RecordPlace> = places
                .take_while({
                    let mut next = from.0;
                    move |(slot, _)| {
                        next += 1;
                        // Slots above the floor may not be on disk yet.
                        *slot + 1 == next && *slot <= log.floor().0
                    }
                })
                .map(|(_, place)| place.record())
                .collect();
            if places.is_empty() {
                self.offer_checkpoint_or_state(idx, peer, from.0);
                return;
            }
            mark(Mark::LearnFromLog);
            self.storage.read_disk(places, ReadPurpose::Learn { group: idx, peer });
            return;
        }
        mark(Mark::LearnFromMemory);
        let mut through = from;
        let mut bytes = 0;
        let last = if is(Bug::UnchosenIsServed) { log.last() } else { log.chosen() };
        for slot in (from.0..=last.0).map(Slot) {
            bytes += log.get(slot).map_or(0, |e| value_bytes(&e.value.body));
            if bytes > bytes_max && slot > from {
                break;
            }
            through = slot;
        }
        let mut records = Vec::new();
        for slot in (from.0..=through.0).map(Slot) {
            let value = self.peers.value_for_peer(
                &self.groups[idx],
                peer,
                &log.get(slot).expect("slots above the floor are in memory").value,
            );
            wire::append_learned(&mut records, group.ids.uid, slot, through, log.chosen(), &value);
        }
        self.peers.send_records(peer, records, &self.cx);
    }
}
