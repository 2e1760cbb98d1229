//! Schedules state machine checkpoints (snapshots) and manages their retention.
//!
//! Invariants ([on-demand](super::on_demand) checkpoints need not match their apply state, and are retained differently):
//! - A checkpoint's state machine has applied exactly the entries of the apply state that is stored with it.
//! - A shard writes at most [`WRITES_MAX`] checkpoints at a time, fewer if they are large, and one per group.
//! - A group retains its newest [`KEPT_MAX`] checkpoints, plus older ones that a peer is still fetching.

use std::collections::{BTreeMap, VecDeque};

use synod_core::Slot;

use super::CatchUp;
use super::fetch::CheckpointTransfers;
use super::limit::RateLimit;
use super::on_demand::{may_checkpoint_ahead, offer_demanded_checkpoint};
use crate::api::error::{Error, ErrorKind};
use crate::api::limits::MIB;
use crate::api::outcome::GroupId;
use crate::checkpoint::writing::WriteRequest;
use crate::checkpoint::{CheckpointInfo, SMALL_BYTES, StoreOp, WRITES_MAX};
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::shard::apply::Applier;
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::group::apply_job::{MachineSnapshot, take_snapshot};
use crate::shard::group::checkpoints::{CheckpointReply, GroupCheckpoints, PeerRetention};
use crate::shard::group::role::LogRole;
use crate::shard::groups::Groups;
use crate::shard::peers::Peers;
use crate::shard::storage::Storage;
use crate::shard::storage::archive::attend_archive;
use crate::shard::storage::pins::expire_pins;
use crate::state::apply::ApplyState;
use crate::state::formats::EXTENDED_CHECKPOINTS;
use crate::state::group_idx::GroupIdx;
use crate::state::peer_idx::PeerIdx;

/// The limit on concurrent writes of large checkpoints: each holds a state machine snapshot in memory.
const LARGE_WRITES_MAX: usize = 2;
/// How many queued large checkpoints a small one may overtake. Bounds the work per tick.
const OVERTAKEN_MAX: usize = 256;
/// Checkpoints retained per group, besides those that peers are fetching.
pub(crate) const KEPT_MAX: usize = 2;
/// A checkpoint and the log after it are retained for this long after a peer's last request.
pub(super) const SERVED_NS: u64 = 10_000_000_000;
/// The backoff after a failed checkpoint.
const RETRY_NS: u64 = 5_000_000_000;
/// How often to check for checkpoints that are due by age.
const SWEEP_NS: u64 = 1_000_000_000;
/// The limit on callers waiting for a group's checkpoint.
const WAITERS_MAX: usize = 64;

/// Checkpoint thresholds and transfer limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointPolicy {
    entries: u64,
    bytes: u64,
    age_ns: u64,
    /// The rate limit for fetching checkpoints.
    fetch: RateLimit,
    /// The chunk size for fetching checkpoints.
    pub(super) pull_bytes: u32,
}

impl CheckpointPolicy {
    pub(crate) fn new(config: &Config, pull_bytes: u32) -> Self {
        let or_never = |number: u64| if number == 0 { u64::MAX } else { number };
        Self {
            entries: or_never(config.checkpoint_entries),
            bytes: or_never(config.checkpoint_mib.saturating_mul(MIB)),
            age_ns: or_never(config.checkpoint_seconds.saturating_mul(1_000_000_000)),
            fetch: RateLimit::new(config.catch_up_mib_per_second * MIB),
            pull_bytes,
        }
    }
}

/// A shard's checkpoint scheduler.
pub(crate) struct Checkpoints {
    pub(super) policy: CheckpointPolicy,
    /// Operations to submit to the checkpoint store.
    pub(super) ops: Vec<StoreOp>,
    /// Groups whose checkpoint is due. A removed group's entry stays until it reaches the front, and is then skipped.
    due: VecDeque<GroupIdx>,
    /// Groups whose checkpoint is being written, and whether it may be large.
    writing: BTreeMap<GroupIdx, bool>,
    /// The size of the last checkpoint written: the estimate for groups that have none yet.
    last_bytes: u64,
    sweep_ns: u64,
    /// When to check again for groups that will soon block a WAL segment's reclamation.
    ahead_ns: u64,
    /// The newest WAL segment that the check for early checkpoints has covered.
    ahead_generation: u64,
    pub(super) transfers: CheckpointTransfers,
}

impl Checkpoints {
    pub(crate) fn new(policy: CheckpointPolicy) -> Self {
        Self {
            policy,
            ops: Vec::new(),
            due: VecDeque::new(),
            writing: BTreeMap::new(),
            last_bytes: u64::MAX,
            sweep_ns: 0,
            ahead_ns: 0,
            ahead_generation: 0,
            transfers: CheckpointTransfers::new(policy.fetch),
        }
    }
}

impl CatchUp {
    /// Counts an applied batch towards the checkpoint thresholds.
    #[inline(always)]
    pub(crate) fn count_towards_checkpoint(&mut self, group: &mut Group, entries: u64, bytes: u64, cx: &Context) {
        let policy = &self.checkpoints.policy;
        let checkpoints = &mut group.checkpoints;
        if group.role.checkpoints_periodically() {
            checkpoints.entries += entries;
            checkpoints.bytes += bytes;
            if checkpoints.entries >= checkpoints.scaled(policy.entries)
                || checkpoints.bytes >= checkpoints.scaled(policy.bytes)
            {
                self.schedule_checkpoint(group, cx);
            }
        }
    }

    /// Queues a checkpoint of the group, unless one is pending or the group is backing off.
    pub(crate) fn schedule_checkpoint(&mut self, group: &mut Group, cx: &Context) {
        let checkpoints = &mut group.checkpoints;
        if group.role.has_checkpoints()
            && !checkpoints.queued
            && !checkpoints.writing
            && checkpoints.not_before_ns <= cx.now_ns
        {
            checkpoints.queued = true;
            self.checkpoints.due.push_back(group.idx);
        }
    }

    /// Takes a checkpoint at a caller's request.
    pub(crate) fn request_checkpoint(
        &mut self,
        id: GroupId,
        reply: CheckpointReply,
        cx: &Context,
        groups: &mut Groups,
    ) {
        let Some(idx) = groups.find(id) else {
            return reply(Err(Error::new(ErrorKind::NotFound, format!("there is no group {id} on this node"))));
        };
        let Group { role, checkpoints, .. } = &mut groups[idx];
        if !role.has_checkpoints() {
            return reply(Err(Error::new(
                ErrorKind::Invalid,
                format!("the state machine of group {id} takes no checkpoints"),
            )));
        }
        if checkpoints.waiters.len() == WAITERS_MAX {
            return reply(Err(Error::new(
                ErrorKind::Overloaded,
                "too many checkpoint requests are pending for this group: retry later",
            )));
        }
        checkpoints.waiters.push(reply);
        self.schedule_checkpoint(&mut groups[idx], cx);
    }

    /// Starts due checkpoints, within the concurrency limits. Called on ticks.
    pub(crate) fn take_checkpoints(
        &mut self,
        cx: &mut Context,
        groups: &mut Groups,
        storage: &mut Storage,
        applier: &mut Applier,
    ) {
        if cx.now_ns >= self.checkpoints.sweep_ns {
            self.checkpoints.sweep_ns = groups.next_sweep_ns(SWEEP_NS, cx);
            for idx in groups.indexes() {
                expire_pins(&mut groups[idx], cx, &storage.wal);
                attend_archive(&mut groups[idx], cx, &mut storage.wal);
                let checkpoints = &groups[idx].checkpoints;
                if !groups[idx].role.has_checkpoints() && checkpoints.retained.is_empty() {
                    continue;
                }
                let age_ns =
                    groups[idx].checkpoint_outdated_since_ns().map(|since_ns| cx.now_ns.saturating_sub(since_ns));
                let is_old = age_ns.is_some_and(|age_ns| age_ns >= checkpoints.scaled(self.checkpoints.policy.age_ns));
                if is_old || !checkpoints.waiters.is_empty() {
                    self.schedule_checkpoint(&mut groups[idx], cx);
                }
                if groups[idx].checkpoints.needs_fetch {
                    // The state machine cannot reach the planned state, and a drop would wait for the write forever.
                    self.cancel_queued_checkpoint(idx, groups);
                }
                self.drop_old_checkpoints(&mut groups[idx], KEPT_MAX, cx);
                self.drop_unused_checkpoints(&mut groups[idx], cx);
            }
            self.repair_checkpoints(cx, groups);
        }
        self.scrub_checkpoints(cx);
        self.take_due_checkpoints(cx, groups, storage, applier);
    }

    pub(super) fn take_due_checkpoints(
        &mut self,
        cx: &mut Context,
        groups: &mut Groups,
        storage: &mut Storage,
        applier: &mut Applier,
    ) {
        while self.checkpoints.writing.len() < WRITES_MAX {
            let large = self.checkpoints.writing.values().filter(|large| **large).count();
            // Small checkpoints overtake large ones. A group's first, of unknown size, may exceed the limit by one.
            let may_begin = |idx: &GroupIdx| {
                let group = &groups[*idx];
                let is_first = group.checkpoints.newest().is_none();
                let large_max = if is_first { LARGE_WRITES_MAX + 1 } else { LARGE_WRITES_MAX };
                !self.may_be_large(group) || large < large_max
            };
            let Some(position) = self.checkpoints.due.iter().take(OVERTAKEN_MAX).position(may_begin) else { return };
            let idx = self.checkpoints.due.remove(position).expect("the position is in the queue");
            debug_assert!(groups[idx].checkpoints.queued || groups[idx].is_vacant(), "a group is queued once");
            groups[idx].checkpoints.queued = false;
            if groups[idx].checkpoints.newest().is_some_and(|newest| storage.wal.ledger().disk_lacks(2 * newest.bytes))
            {
                // The older checkpoint's space may be the only way to a shorter log.
                self.drop_old_checkpoints(&mut groups[idx], 1, cx);
            }
            self.take_checkpoint(idx, cx, groups, storage, applier);
        }
    }

    fn may_be_large(&self, group: &Group) -> bool {
        group.checkpoints.newest().map_or(self.checkpoints.last_bytes, |kept| kept.bytes) > SMALL_BYTES
    }

    /// Takes checkpoints early, so that the WAL stays within its budget. This affects groups with entries in the
    /// segments that must be reclaimed once the last quarter of the budget is written.
    pub(crate) fn take_checkpoints_ahead(&mut self, cx: &Context, groups: &mut Groups, storage: &Storage) {
        let threshold = storage.space.retain_bytes() / 4 * 3;
        if storage.wal.writer().bytes_live() <= threshold || cx.now_ns < self.checkpoints.ahead_ns {
            return;
        }
        self.checkpoints.ahead_ns = groups.next_sweep_ns(0, cx);
        let mut remaining = storage.wal.writer().bytes_live();
        let expiring = storage.wal.writer().segments().take_while(|segment| {
            remaining = remaining.saturating_sub(segment.segment_bytes);
            segment.sealed && remaining >= threshold
        });
        // The WAL may have grown by many segments since the last check. A group skipped here would be checkpointed only
        // once it blocks the oldest segment, a few groups at a time, which is slower than the WAL can grow.
        let checked = self.checkpoints.ahead_generation;
        let expiring: Vec<u64> =
            expiring.map(|segment| segment.generation).filter(|generation| *generation >= checked).collect();
        self.checkpoints.ahead_generation = expiring.last().copied().unwrap_or(checked);
        let durable = storage.wal.writer().durable_through();
        let mut blocking = Vec::new();
        for generation in expiring {
            for (uid, slot) in storage.wal.index().segment_slots(generation) {
                let Some(idx) = groups.find_uid(uid) else { continue };
                let group = &groups[idx];
                if !group.role.checkpoints_periodically() {
                    continue;
                }
                let anchor = group.retention.anchors.first_from(Slot(slot), generation, durable);
                let log_start = anchor.map_or(Slot(slot), |anchor| anchor.slot);
                if group.checkpoints.slot() < log_start {
                    blocking.push(idx);
                }
            }
        }
        for idx in blocking {
            self.schedule_checkpoint(&mut groups[idx], cx);
        }
    }

    fn take_checkpoint(
        &mut self,
        idx: GroupIdx,
        cx: &mut Context,
        groups: &mut Groups,
        storage: &mut Storage,
        applier: &mut Applier,
    ) {
        let large = self.may_be_large(&groups[idx]);
        let is_ahead = may_checkpoint_ahead(&groups[idx]);
        let group = &mut groups[idx];
        let has_machine = group.role.has_machine();
        let checkpoints = &mut group.checkpoints;
        // An apply thread snapshots the state machine when it reaches this apply state, however far it lags now.
        let will_reach = applier.scheduler().has_threads()
            && group.delivery.machine_next < group.apply.next_index
            && !checkpoints.needs_fetch;
        let is_ready = group.delivery.machine_next == group.apply.next_index || will_reach || is_ahead;
        let is_restoring = checkpoints.is_restore_pending();
        if !has_machine || !is_ready || group.frozen || is_restoring {
            // For example, the state machine lags or is about to be restored. A later trigger queues the group again.
            mark(Mark::CheckpointPutOff);
            return;
        }
        if checkpoints.slot() >= group.apply.entry_boundary() {
            let index = checkpoints.index();
            for reply in checkpoints.waiters.drain(..) {
                reply(Ok(index));
            }
            return;
        }
        debug_assert!(!checkpoints.writing, "a group writes one checkpoint at a time");
        assert!(self.checkpoints.writing.len() < WRITES_MAX, "the caller checks the limit");
        checkpoints.writing = true;
        checkpoints.covered_waiters = checkpoints.waiters.len();
        self.checkpoints.writing.insert(idx, large);
        let state = group.apply.at_entry_boundary();
        match group.delivery.machine_mut() {
            Some(machine) if !applier.scheduler().has_threads() => {
                let view = take_snapshot(machine);
                self.write_view(idx, state, view, cx, groups, storage);
            }
            _ => applier.queue_checkpoint(idx, state, groups),
        }
    }

    /// Writes a snapshot of the state machine, taken at `state`, as a checkpoint.
    pub(crate) fn write_view(
        &mut self,
        idx: GroupIdx,
        state: ApplyState,
        view: MachineSnapshot,
        cx: &mut Context,
        groups: &mut Groups,
        storage: &mut Storage,
    ) {
        let (view, formats) = match view {
            Ok(frozen) => frozen,
            Err(reason) => {
                self.end_checkpoint(idx, groups);
                return checkpoint_failed(&mut groups[idx], &reason, cx);
            }
        };
        for format in formats {
            storage.wal.require_format(format, cx);
        }
        if storage.wal.format_failed() {
            return;
        }
        let group = &mut groups[idx];
        let ahead = group.applied_next().saturating_sub(state.next_index);
        let checkpoints = &mut group.checkpoints;
        // Entries applied after `state` count towards the next checkpoint.
        checkpoints.entries = group.apply.next_index - state.next_index;
        checkpoints.bytes = 0;
        checkpoints.taken_ns = cx.now_ns;
        tracing::debug!(group = group.ids.id, slot = %state.slot, "writing a checkpoint");
        self.checkpoints.ops.push(StoreOp::Write(WriteRequest { group: idx, uid: group.ids.uid, state, ahead, view }));
    }

    /// Ends a checkpoint write that has completed, failed or been cancelled.
    pub(super) fn end_checkpoint(&mut self, idx: GroupIdx, groups: &mut Groups) {
        debug_assert!(self.checkpoints.writing.contains_key(&idx), "a write ends once");
        self.checkpoints.writing.remove(&idx);
        groups[idx].checkpoints.writing = false;
    }

    /// Registers a checkpoint that this shard has written, and responds to the callers that it covers.
    pub(super) fn on_checkpoint_written(
        &mut self,
        idx: GroupIdx,
        checkpoint: CheckpointInfo,
        cx: &mut Context,
        groups: &mut Groups,
        peers: &mut Peers,
        storage: &mut Storage,
    ) {
        mark(Mark::CheckpointWritten);
        let group = &mut groups[idx];
        let index = checkpoint.index();
        self.checkpoints.last_bytes = checkpoint.bytes;
        self.register_checkpoint(group, checkpoint, cx, storage);
        offer_demanded_checkpoint(group, cx, peers);
        cx.emit_event(Event::CheckpointTaken { group: group.ids.id, index });
        // A caller that came after the snapshot may need later entries, so that caller waits for another checkpoint.
        let GroupCheckpoints { waiters, covered_waiters, .. } = &mut group.checkpoints;
        for reply in waiters.drain(..waiters.len().min(*covered_waiters)) {
            reply(Ok(index));
        }
        if !waiters.is_empty() {
            self.schedule_checkpoint(&mut groups[idx], cx);
        }
    }

    /// Registers a durable checkpoint and deletes obsolete ones.
    pub(super) fn register_checkpoint(
        &mut self,
        group: &mut Group,
        kept: CheckpointInfo,
        cx: &mut Context,
        storage: &mut Storage,
    ) {
        if kept.is_extended {
            storage.wal.require_format(EXTENDED_CHECKPOINTS, cx);
        }
        if kept.slot() <= group.checkpoints.slot() {
            return;
        }
        self.delete_damaged_checkpoints(group.ids.uid, kept.slot());
        group.checkpoints.retained.push_back(kept);
        group.checkpoints.durable_ns = cx.now_ns;
        self.drop_old_checkpoints(group, KEPT_MAX, cx);
    }

    /// Deletes all but the newest checkpoints and those being fetched: a peer that kept restarting would never finish.
    fn drop_old_checkpoints(&mut self, group: &mut Group, kept_max: usize, cx: &Context) {
        let uid = group.ids.uid;
        let checkpoints = &mut group.checkpoints;
        checkpoints.served.retain(|_, served| served.until_ns > cx.now_ns);
        let mut older = checkpoints.retained.len().saturating_sub(kept_max);
        checkpoints.retained.retain(|kept| {
            let is_needed = older == 0
                || checkpoints.streams.retains(kept.slot(), cx)
                || checkpoints.served.values().any(|served| served.slot == kept.slot());
            older = older.saturating_sub(1);
            if !is_needed {
                self.checkpoints.ops.push(StoreOp::Remove { uid, slot: kept.slot().0 });
            }
            is_needed
        });
    }

    /// Deletes a removed group's checkpoints and fails its waiters.
    pub(crate) fn forget_checkpoints(&mut self, uid: u128, role: LogRole, checkpoints: GroupCheckpoints) {
        self.delete_damaged_checkpoints(uid, Slot(u64::MAX));
        if role.has_checkpoints() {
            self.checkpoints.ops.push(StoreOp::RemoveGroup { uid });
        }
        for reply in checkpoints.waiters {
            reply(Err(Error::new(ErrorKind::Unavailable, "the group is no longer on this shard")));
        }
    }

    /// Cancels the scheduled checkpoint, because the state machine will skip past it or the group is being removed.
    pub(crate) fn cancel_queued_checkpoint(&mut self, idx: GroupIdx, groups: &mut Groups) {
        if groups[idx].delivery.cancel_checkpoint() {
            self.end_checkpoint(idx, groups);
        }
    }
}

/// Fails the callers that wait for the checkpoint, and starts the retry backoff.
pub(super) fn checkpoint_failed(group: &mut Group, reason: &str, cx: &Context) {
    mark(Mark::CheckpointFailed);
    group.checkpoints.not_before_ns = cx.now_ns + RETRY_NS;
    tracing::error!(group = group.ids.id, reason, "checkpoint failed: the log grows until a retry succeeds");
    let reason = Error::new(ErrorKind::Other, format!("no checkpoint could be taken: {reason}"));
    for reply in group.checkpoints.waiters.drain(..) {
        reply(Err(reason.clone()));
    }
}

/// Retains the checkpoint at `slot` for a peer that was offered it or is fetching it.
pub(super) fn retain_for_peer(group: &mut Group, peer: PeerIdx, slot: Slot, cx: &Context) {
    let until_ns = cx.now_ns + SERVED_NS;
    group.checkpoints.served.insert(peer, PeerRetention { slot, until_ns });
}

/// Handles a peer's catch-up request: if the peer is catching up from a checkpoint, extends the log's retention.
pub(super) fn extend_peer_retention(group: &mut Group, peer: PeerIdx, from: Slot, cx: &Context) {
    let now_ns = cx.now_ns;
    let served = group.checkpoints.served.get_mut(&peer);
    if let Some(served) = served.filter(|served| served.until_ns > now_ns) {
        // During the fetch, the peer still requests slots that the checkpoint covers.
        *served = PeerRetention { slot: served.slot.max(Slot(from.0.saturating_sub(1))), until_ns: now_ns + SERVED_NS };
    }
}
