//! Steps that drive a replica or span many parts: fetching and installing what a replica lacks.

use synod_core::planted::{AnyBug, Bug, is, is_any};
use synod_core::{MemberId, Slot};
use synod_wal::ops::RecordPlace;

use super::checkpoints::{checkpoint_failed, note_learner};
use super::fetch::{Fetch, SILENT_NS, TRIES_MAX, fetch_failed};
use super::install::ASK_FOR_ENTRIES_NS;
use super::install::Lacking;
use super::learners::asks_rarely;
use super::limit::{Asking, Progress, Turn};
use super::on_demand::offer_demanded_checkpoint;
use super::serve::{offer, offer_newest, send_state, value_bytes};
use crate::api::limits::{LEARN_BYTES, LEARN_BYTES_MAX};
use crate::api::machine::StateMachine;
use crate::checkpoint::{Kept, Part, StoreDone, StoreOp};
use crate::codec::checkpoints::CheckpointMessage;
use crate::codec::wire;
use crate::marks::{Mark, mark};
use crate::shard::Shard;
use crate::shard::catalog::placement::Placed;
use crate::shard::context::events::Event;
use crate::shard::group::GroupKind;
use crate::shard::request::Purpose;
use crate::state::apply::ApplyState;
use crate::state::group_idx::GroupIdx;

impl Shard {
    /// Responds to a replica that needs trimmed slots: offers a checkpoint, or sends just the apply state.
    fn offer_or_state(&mut self, at: GroupIdx, peer: u16, from: u64) {
        if self.cx.is_witness() {
            return; // Nothing that a witness has would help.
        }
        let of = &self.groups[at].checkpoints;
        if !of.taken || self.peers.replica_of(&self.groups[at], peer as usize).is_witness() {
            return send_state(at, peer, &self.cx, &self.groups, &mut self.peers, &mut self.storage);
        }
        if !self.catch_up.demand_checkpoint(at, peer as usize, of.slot().0 >= from, &self.cx, &mut self.groups) {
            return;
        }
        // Do not make a peer restart its fetch with a newer checkpoint while the log still continues from the old one.
        let group = &self.groups[at];
        let served = group.checkpoints.served_to(peer as usize, self.cx.now_ns);
        match served.filter(|kept| kept.slot().0 >= from && kept.slot() >= group.retention.gone()).cloned() {
            Some(kept) => offer(&mut self.groups[at], peer as usize, kept, &self.cx, &mut self.peers),
            None => offer_newest(&mut self.groups[at], peer as usize, &self.cx, &mut self.peers),
        }
    }

    pub(crate) fn on_checkpoint_message(&mut self, at: GroupIdx, peer: usize, message: CheckpointMessage) {
        if self.cx.is_witness() || self.peers.replica_of(&self.groups[at], peer).is_witness() {
            return; // A witness has no checkpoints and needs none.
        }
        match message {
            CheckpointMessage::Offer(offer) => self.on_offer(at, peer, offer),
            CheckpointMessage::Want { index } => {
                let reaches = self.groups[at].checkpoints.newest().is_some_and(|kept| kept.index() >= index);
                if self.catch_up.demand_checkpoint(at, peer, reaches, &self.cx, &mut self.groups) {
                    offer_newest(&mut self.groups[at], peer, &self.cx, &mut self.peers);
                }
            }
            CheckpointMessage::Pull { part, offset, bytes } => {
                self.catch_up.on_pull(at, peer, (part, offset, bytes), &self.cx, &mut self.groups, &mut self.peers)
            }
            CheckpointMessage::Chunk { part, offset, bytes } => {
                self.catch_up.on_chunk(at, peer, (part, offset, bytes), &self.cx, &mut self.groups)
            }
        }
    }

    fn on_offer(&mut self, at: GroupIdx, peer: usize, offer: Kept) {
        let now_ns = self.cx.now_ns;
        let group = &mut self.groups[at];
        let behind = group.replica.can_install(offer.slot());
        let lacks = group.checkpoints.lacks && offer.index() + 1 >= group.first_index();
        if !behind && !lacks {
            return;
        }
        // Installing discards the log up to the offer, so applied entries count only if they survive a restart without
        // the log.
        let durable = group.restored_index();
        let needs = group.delivery.machine_next() <= offer.index()
            || durable < offer.index() && !is_any(AnyBug::AppliedCountsAsDurable);
        if !group.checkpoints.taken || !needs {
            // The state machine takes no checkpoints or already has these entries: install only the apply state.
            return self.install(at, peer, offer.state);
        }
        if group.checkpoints.away || group.checkpoints.restore.is_some() {
            return;
        }
        let part = Part { uid: group.names.uid, slot: offer.slot().0, id: offer.id };
        if let Some(fetch) = &mut group.checkpoints.fetch {
            let silent = now_ns > fetch.heard_ns + SILENT_NS && !fetch.finishing;
            let same = (fetch.part, fetch.offer.bytes) == (part, offer.bytes);
            if silent && same && fetch.peer != peer {
                // Resume from another peer that has the same checkpoint.
                mark(Mark::FetchGoesOnElsewhere);
                (fetch.peer, fetch.asked, fetch.heard_ns, fetch.tries) = (peer, fetch.appended, now_ns, 0);
            } else if silent && fetch.tries >= TRIES_MAX {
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
                group = group.names.id,
                from = self.peers[peer].node,
                slot = part.slot,
                bytes = offer.bytes,
                "the log no longer has what is missing here: a checkpoint is fetched"
            );
            group.checkpoints.fetch = Some(Box::new(Fetch {
                peer,
                offer,
                part,
                begun: false,
                asked: 0,
                appended: 0,
                stored: 0,
                finishing: false,
                heard_ns: now_ns,
                tries: 0,
                again_ns: now_ns + SILENT_NS,
            }));
            if !self.catch_up.checkpoints.transfers.fetching.contains(&at) {
                self.catch_up.checkpoints.transfers.fetching.push(at);
            }
            self.catch_up.checkpoints.ops.push(StoreOp::Begin { group: at, part });
        }
        self.catch_up.pull(&mut self.groups[at], &self.cx, &mut self.peers);
    }

    fn on_fetch_finished(&mut self, at: GroupIdx, part: Part, result: Result<Kept, String>) {
        if self.groups[at].fetch_of(part).is_none() {
            return;
        }
        match result {
            Ok(kept) => {
                mark(Mark::FetchFinished);
                self.groups[at].checkpoints.fetch = None;
                self.take_over(at, kept);
            }
            Err(reason) => fetch_failed(at, &reason, &mut self.groups, &self.peers),
        }
    }

    /// Installs a complete, durable checkpoint from a peer: records it in the WAL, then restores the state machine.
    fn take_over(&mut self, at: GroupIdx, kept: Kept) {
        self.catch_up.keep_checkpoint(&mut self.groups[at], kept, &mut self.cx, &mut self.storage);
        let group = &mut self.groups[at];
        // Always restore from the newest checkpoint, which may be one fetched just before a crash.
        let Some(newest) = group.checkpoints.newest() else { return };
        let (state, index) = (newest.state.clone(), newest.index());
        let installs = group.replica.can_install(state.slot);
        // The state machine may have caught up from the log in the meantime.
        let needed = group.delivery.machine_next() <= index;
        if installs {
            if !needed {
                return self.install_state(at, state);
            }
            self.install_state(at, state);
        }
        if needed {
            let group = &mut self.groups[at];
            group.checkpoints.restore = Some(group.records.appended());
            self.catch_up.restore_machines(at, &mut self.groups);
        }
    }

    /// At startup: installs checkpoints that were completed before a crash but not yet recorded in the WAL.
    pub(crate) fn take_over_own(&mut self) {
        for at in self.groups.indexes() {
            let group = &self.groups[at];
            if let Some(kept) = group.checkpoints.newest()
                && group.delivery.machine_next() > kept.index()
                && group.replica.can_install(kept.slot())
            {
                mark(Mark::CheckpointBeforeLog);
                let state = kept.state.clone();
                self.install_state(at, state);
            }
        }
    }

    fn on_restored(&mut self, at: GroupIdx, machine: Box<dyn StateMachine>, result: Result<u64, String>) {
        let group = &mut self.groups[at];
        group.checkpoints.away = false;
        group.delivery.return_machine(machine, result.as_ref().ok().copied());
        match result {
            Ok(index) => {
                mark(Mark::MachineRestored);

                group.checkpoints.lacks = false;
                tracing::info!(group = group.names.id, index, "the state machine is restored from a checkpoint");
                let group = group.names.id;
                self.storage.require_formats_of_state(&self.groups[at], &mut self.cx);
                self.groups[at].note_machine_progress();
                self.cx.tell_event(Event::CheckpointInstalled { group, index });
                self.applier.feed_machine(at, &mut self.cx, &mut self.groups, &self.peers, &mut self.storage);
            }
            Err(reason) => {
                self.cx.fail(format!(
                    "the state machine of group {} cannot be restored from a checkpoint: {reason}",
                    group.names.id
                ));
            }
        }
    }

    /// Updates the throttling state after the replica has handled a message.
    pub(crate) fn note_progress(&mut self, at: GroupIdx, from: MemberId, progress: Progress) {
        let group = &mut self.groups[at];
        let turn = &mut group.asking.turn;
        match progress {
            Progress::No => {}
            Progress::Behind => self.ask_who_tells(at, from),
            Progress::Learned { .. } if group.replica.asks().is_none() => {
                // The replica has caught up.
                let queued = group.asking.queued;
                group.asking = Asking { queued, ..Asking::default() };
            }
            Progress::Learned { .. } => {}
            Progress::Stalled(stalled) => {
                let leads = group.replica.leader().is_some_and(|ballot| ballot.member == from);
                match *turn {
                    Turn::Patient | Turn::Waits if leads && stalled && !is(Bug::LaggardsNeverHurry) => {
                        let waits = std::mem::replace(turn, Turn::AtOnce) == Turn::Waits;
                        if let Some(to) = group.replica.asks().filter(|_| waits) {
                            mark(Mark::LearnHurries);
                            self.catch_up.send_learn_request(at, to, &self.cx, &mut self.groups, &mut self.peers);
                            self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
                        }
                    }
                    Turn::AtOnce if leads && !stalled => *turn = Turn::Patient,
                    _ => {}
                }
            }
        }
    }

    /// Sends queued requests as the limits allow. Called when time has passed or a WAL frame has become durable.
    pub(crate) fn send_requests(&mut self) {
        while let Some(at) = self.catch_up.limit.waiting.front().copied() {
            let group = &self.groups[at];
            let asked = group.replica.asks().filter(|_| group.asking.turn == Turn::Waits);
            if asked.is_some() && !self.catch_up.may_ask(at, &self.cx, &self.groups) {
                return;
            }
            self.catch_up.limit.waiting.pop_front();
            let asking = &mut self.groups[at].asking;
            asking.queued = false;
            if let Some(to) = asked {
                self.catch_up.send_learn_request(at, to, &self.cx, &mut self.groups, &mut self.peers);
                self.leadership.arm_timer(at, true, &mut self.cx, &mut self.groups, &self.peers);
            } else if asking.turn == Turn::Waits {
                asking.turn = Turn::Patient;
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
            StoreDone::Noted { group, result } => return self.catalog.on_noted(group, result, &mut self.cx),
            done => done,
        };
        if let Some(group) = done.group()
            && self.groups[group].is_gone()
        {
            return self.catch_up.on_store_for_nobody(group, done, &self.groups);
        }
        match done {
            StoreDone::Written { group, result } => {
                self.catch_up.end_checkpoint(group, &mut self.groups);
                match result {
                    Ok(kept) => {
                        mark(Mark::CheckpointWritten);
                        let index = kept.index();
                        self.catch_up.checkpoints.last_bytes = kept.bytes;
                        self.catch_up.keep_checkpoint(&mut self.groups[group], kept, &mut self.cx, &mut self.storage);
                        offer_demanded_checkpoint(&mut self.groups[group], &self.cx, &mut self.peers);
                        self.cx.tell_event(Event::CheckpointTaken { group: self.groups[group].names.id, index });
                        let of = &mut self.groups[group].checkpoints;
                        of.waiters.drain(..of.asked_before.min(of.waiters.len())).for_each(|reply| reply(Ok(index)));
                        if !of.waiters.is_empty() {
                            self.catch_up.want_checkpoint(group, &self.cx, &mut self.groups);
                        }
                        self.release_segments();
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
    pub(crate) fn install(&mut self, at: GroupIdx, peer: usize, state: ApplyState) {
        let sharers = self.peers.sharers(&self.groups[at]);
        // A lagging state machine still needs the current log. The replica will retry.
        let is_behind = self.applier.is_applying(at, &self.groups)
            && self.groups[at].delivery.machine_next() < self.groups[at].apply.next_index;
        let group = &mut self.groups[at];
        let is_restored = group.checkpoints.away || group.checkpoints.restore.is_some();
        if !group.replica.can_install(state.slot) || is_restored || is_behind {
            return;
        }
        // The first index that this replica lacks. If this peer has trimmed it, another peer may still have it.
        let begins = if group.has_machine() { group.delivery.machine_next() } else { group.apply.next_index };
        if begins < state.next_index && !group.replica.is_witness() {
            let now_ns = self.cx.now_ns;
            let (has_machine, lacking) = (group.has_machine(), &mut group.lacking);
            if lacking.from != begins {
                *lacking = Lacking { from: begins, since_ns: now_ns, without: Default::default(), nearest: u64::MAX };
            }
            let is_new_report = lacking.without.insert(peer);
            lacking.nearest = lacking.nearest.min(state.next_index);
            let is_nearest = lacking.nearest == state.next_index;
            let (without, since_ns) = (&lacking.without, lacking.since_ns);
            let is_without = |at: usize| without.contains(&at);
            if has_machine {
                if !sharers.into_iter().all(is_without) {
                    return;
                }
                if group.placed.is_some() && !group.replica.votes() {
                    // Not fatal: the group continues on its current nodes, and this node's other groups are unaffected.
                    if is_new_report {
                        tracing::error!(
                            group = group.names.id,
                            "cannot move a replica to this node: its log is trimmed, and its state machine takes no checkpoints"
                        );
                    }
                    return;
                }
                self.cx.fail(format!(
                    "the state machine of group {} needs index {begins}, and the other replicas have trimmed their logs \
                     up to index {}: restore its data from a backup that holds index {} or later",
                    group.names.id,
                    state.next_index - 1,
                    state.next_index - 1
                ));
                return;
            }
            let is_new =
                |placed: &&Placed| group.stay > 0 && placed.assignment().wants(self.cx.node) && !group.replica.votes();
            // Bound the wait: this replica may be a voter without knowing it, and be needed to elect a leader.
            if group.placed.as_deref().filter(is_new).is_some_and(|placed| !placed.may_skip(without))
                && now_ns < since_ns + 6 * ASK_FOR_ENTRIES_NS
            {
                return;
            }
            // Installing leaves a gap for readers, so first try the peers that may have the entries, up to a timeout.
            let may_have = |at: usize| self.peers[at].connection.is_some() && !is_without(at);
            if now_ns < since_ns + ASK_FOR_ENTRIES_NS && sharers.into_iter().any(may_have) {
                return;
            }
            // The peer whose log begins earliest is preferred.
            if now_ns < since_ns + 2 * ASK_FOR_ENTRIES_NS && !is_nearest {
                return;
            }
        }
        self.install_state(at, state);
    }

    /// Like [`Shard::install`], but unconditional: the state machine needs no skipped entry, or gets a checkpoint.
    fn install_state(&mut self, at: GroupIdx, mut state: ApplyState) {
        self.catch_up.cancel_queued_checkpoint(at, &mut self.groups);
        let group = &mut self.groups[at];
        // Checkpoints, and states from older releases, lack the retention policy.
        state.keep = state.keep.or(group.apply.keep);
        let (slot, configuration) = (state.slot, state.configuration.clone().unwrap_or_default());
        if !group.has_machine() {
            group.delivery.skip_to(state.next_index);
        }
        group.apply = state;
        self.storage.skip_to(group, slot);
        tracing::info!(group = group.names.id, %slot, "installed a peer's state in place of trimmed slots");
        self.act(at, &[], |r, out| {
            r.install(slot, configuration, out);
        });
        let group = &self.groups[at];
        if group.kind == GroupKind::Directory {
            self.catalog.note_catalog_changed(group.names.home);
        }
    }

    /// Handles a peer's progress report. A learner that polls rarely polls that peer now, which also reports its own
    /// progress. A learner that polls often does not: a response may be in flight, and each response triggers another
    /// request.
    fn ask_who_tells(&mut self, at: GroupIdx, from: MemberId) {
        // Replica moves wait for a catalog's learners, and catalog entries are so small that duplicates cost nothing.
        let group = &self.groups[at];
        if asks_rarely(&self.groups[at], &self.cx, &self.peers)
            || group.kind == GroupKind::Directory && group.asking.known <= group.replica.log().chosen()
        {
            self.groups[at].asking.in_vain = 0;
            self.act(at, &[], |r, out| r.learn_now(from, out));
        }
    }

    /// Sends a peer about `bytes` of chosen values starting at `from`: from memory, or from the WAL if evicted.
    pub(crate) fn serve_learn(&mut self, at: GroupIdx, peer: u16, from: Slot, bytes: usize) {
        if from <= self.groups[at].replica.log().chosen() {
            self.storage.want_cache(&self.cx);
        }
        let bytes_max = bytes.clamp(LEARN_BYTES, LEARN_BYTES_MAX);
        note_learner(&mut self.groups[at], peer as usize, from, &self.cx);
        let group = &self.groups[at];
        let log = group.replica.log();
        if from <= log.floor() {
            let places = self.storage.index().range(group.names.uid, from.0, bytes_max as u64);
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
                self.offer_or_state(at, peer, from.0);
                return;
            }
            mark(Mark::LearnFromLog);
            self.storage.read_disk(places, Purpose::Learn { group: at, peer });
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
            let value = self.peers.kept_by(
                &self.groups[at],
                peer,
                &log.get(slot).expect("slots above the floor are in memory").value,
            );
            wire::append_learned(&mut records, group.names.uid, slot, through, log.chosen(), &value);
        }
        self.peers.send_records(peer, records, &self.cx);
    }
}
