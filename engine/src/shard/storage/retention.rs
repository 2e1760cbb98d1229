//! Retention: decides when the oldest WAL segment can be reclaimed, and what blocks it.
//!
//! An *anchor* is a record of a group's apply state after some slot: a summary, or a base that compaction wrote.
//! Recovery replays the log from such a record, so reclaiming a segment moves the start of a log to an anchor.
//!
//! [`Storage::segment_blocker`] keeps the votes and the acknowledged entries of each group:
//! - The promise and the commit index survive in a durable summary in a newer segment.
//! - A vote for an unchosen slot blocks the segment until the value is chosen, or is durable in a newer segment.
//! - A chosen entry blocks the segment until it has a durable [copy](super::compaction), or until neither the state
//!   machine, a voter, the archive, a reader nor the retention policy needs the entry.
//!
//! Invariants:
//! - A segment is reclaimed only when everything a restart needs from it is durable elsewhere: in a newer summary, and
//!   in the state machine or a checkpoint.
//! - Lagging replicas can still catch up: from a checkpoint or, without a state machine, from the apply state.
//! - Pinned entries are never reclaimed. Unless space is short, neither are those a peer needs after its checkpoint.
//! - The start of a group's log only advances.

use std::cmp::Reverse;

use synod_core::Slot;

use super::Storage;
use super::archive::claimed_index;
use super::copies::voters_have_applied;
use super::request_pages::holds_requests;
use super::space::RetentionWindow;
use super::wal::Wal;
use super::wal::pressure::Pressure;
use crate::api::keep::Retention;
use crate::api::limits::WINDOW_SLOTS;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::group::role::LogRole;
use crate::shard::group::stored::{GroupRetention, LostEntries, Pins, UnreadEntries};
use crate::shard::groups::Groups;
use crate::state::anchors::{Anchor, LogPosition};
use crate::state::apply::ApplyState;
use crate::state::formats::HOLES;
use crate::state::group_idx::GroupIdx;
use crate::state::holdings::{RetentionFloor, may_give_up};
use crate::state::holes::Holes;

/// The minimum interval, per group, between reports of entries deleted unread.
const UNREAD_REPORT_NS: u64 = 3_600_000_000_000;
/// A voter that holds every chosen value lags by at most a window and the epoch starts of failed elections.
const WITNESS_SLOTS_MIN: u64 = 2 * WINDOW_SLOTS;

/// Why a group blocks reclaiming the oldest WAL segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TrimBlocker {
    /// A voter may still request the segment's values, and has no other way to catch up.
    Voter,
    /// The segment holds values that are accepted but not chosen.
    Unchosen,
    /// The state machine needs a newer checkpoint.
    StateMachine,
    /// A reader or a peer catching up from a checkpoint needs the segment, or trimming is paused.
    Reader,
    /// The group's archive lacks entries in the segment.
    Archive,
    /// The group's retention policy covers entries in the segment.
    Retention,
    /// The group has no durable summary record in a newer WAL segment yet.
    Summary,
    /// Requests that the group remembers have no durable page in a newer segment yet.
    Requests,
}

/// A group that blocks reclaiming the oldest WAL segment.
#[derive(Clone, Copy)]
pub(super) struct BlockingGroup {
    pub(super) idx: GroupIdx,
    pub(super) blocker: TrimBlocker,
}

impl GroupRetention {
    /// The newest record of the first state from a slot on that is in a WAL frame up to `durable`.
    pub(crate) fn first_durable_anchor(&self, slot: Slot, durable: u64) -> Option<&Anchor> {
        let firsts = [&self.anchors, &self.bases].map(|anchors| anchors.first_durable_from(slot, durable));
        firsts.into_iter().flatten().min_by_key(|anchor| (anchor.slot, Reverse(anchor.sequence)))
    }
}

impl Group {
    /// The group's own retention policy, or else the default. An exclusive writer truncates its log itself.
    pub(crate) fn keep(&self, cx: &Context) -> Retention {
        self.apply.retention(cx.config.keep.resolve(self.role.has_machine()))
    }

    /// The entries before this index are trimmed or truncated, so no retention policy covers them.
    pub(super) fn released_index(&self) -> u64 {
        let truncated = if self.apply.has_control() { self.apply.control().first_index() } else { 0 };
        self.retention.trim_index.max(truncated)
    }

    /// The last possible log starts that satisfy a predicate: one at a summary, and one before compaction copies.
    pub(super) fn last_anchors(&self, predicate: impl Fn(&Anchor) -> bool) -> impl Iterator<Item = &Anchor> {
        [self.retention.anchors.last_that(&predicate), self.retention.bases.last_that(&predicate)].into_iter().flatten()
    }

    /// The newest record of the group's state after a slot.
    pub(crate) fn anchor_at(&self, slot: Slot) -> Option<&Anchor> {
        let GroupRetention { bases, anchors, .. } = &self.retention;
        bases.at(slot).into_iter().chain(anchors.at(slot)).max_by_key(|anchor| anchor.sequence)
    }

    /// Whether the state machine still needs an entry before a position.
    fn machine_needs(&self, up_to: LogPosition) -> bool {
        // Entries being replayed from the WAL are needed until delivered, even if a checkpoint covers them.
        let next = self.delivery.machine_next;
        let is_replayed = || next < up_to.next_index && next >= self.first_index();
        up_to.slot > self.apply.slot
            || self.role.has_machine() && (self.restored_index() + 1 < up_to.next_index || is_replayed())
    }

    /// The last slot that neither readers nor peers catching up from a checkpoint need.
    fn unpinned(&self, hold_entries: u64, served_from: Option<Slot>) -> Slot {
        let held = if hold_entries > 0 {
            let covered =
                if self.role.checkpoints_on_demand() { self.restored_index() } else { self.checkpoints.index() };
            Some((covered + 1).saturating_sub(hold_entries))
        } else {
            None
        };
        let pinned = self.pinned_indexes().chain(held).min();
        let unpinned = match pinned {
            Some(index) => self.last_slot_before(index),
            None => self.apply.slot,
        };
        served_from.map_or(unpinned, |slot| slot.min(unpinned))
    }

    /// Takes over the WAL accounting of the tombstone that held this group's index while it migrated here.
    pub(crate) fn continue_migrated(&mut self, tombstone: &mut Self, generation: u64, pins: Pins) {
        self.records.resume(tombstone.records.written, tombstone.records.counted);
        self.retention.bases = std::mem::take(&mut tombstone.retention.anchors);
        self.retention.first_generation = generation;
        self.retention.pins = pins;
    }
}

impl Storage {
    /// Whether the WAL should reclaim segments: for disk space, index memory, a trim request, or to be rid of damage.
    pub(super) fn is_over_budget(&self, groups: &Groups) -> bool {
        self.space.is_over_disk_budget(&self.wal)
            || self.repairs.is_purging_damage(&self.wal)
            || self.wal.index_bytes() > self.wal.index_bytes_max()
            || self.wal.writer().oldest().is_some_and(|oldest| self.is_trim_requested(oldest.generation, groups))
    }

    /// Reclaims the oldest segments while the WAL is over budget and no group blocks them.
    pub(super) fn reclaim_segments(&mut self, cx: &Context, groups: &mut Groups) {
        while self.is_over_budget(groups)
            && let Some(oldest) = self.wal.writer().oldest()
            // On a shard without groups, no missing summary makes a sealed segment wait for its successor.
            && oldest.sealed
            && self.wal.writer().segments().nth(1).is_some()
            && self.may_reclaim(oldest.generation, cx, groups)
        {
            mark(Mark::SegmentReleased);
            let generation = oldest.generation;
            for group in groups.iter_mut() {
                // Remembered requests block the segment, so only a full disk leaves any to be moved here.
                self.pages.move_requests_out(group, generation, &self.wal);
                if let Some(start) = self.wal.log_start_after_reclaim(group, generation)
                    && start > group.retention.reclaimed_to
                {
                    advance_log_start(group, start, cx, &mut self.wal);
                }
            }
            let slots: Vec<(u128, u64)> = self.wal.index().segment_slots(generation).collect();
            for (uid, slot) in slots {
                if groups.find_uid(uid).is_none() {
                    self.wal.index_mut().trim(uid, slot);
                }
            }
            for group in groups.iter_mut() {
                group.retention.anchors.forget(generation);
                group.retention.bases.forget(generation);
            }
            self.wal.index_mut().forget(generation);
            self.space.reclaim_segment(oldest, groups, &mut self.wal);
            self.repairs.on_segment_reclaimed(generation, groups, &self.wal, &mut self.summaries);
        }
    }

    /// Whether the oldest segment, `generation`, can be reclaimed.
    fn may_reclaim(&self, generation: u64, cx: &Context, groups: &Groups) -> bool {
        let window = self.space.retention_window(groups, &self.wal);
        groups.iter().all(|group| self.segment_blocker(group, generation, window, cx).is_none())
    }

    /// Why a group blocks reclaiming the oldest segment, if it does.
    pub(super) fn segment_blocker(
        &self,
        group: &Group,
        generation: u64,
        window: RetentionWindow,
        cx: &Context,
    ) -> Option<TrimBlocker> {
        if group.is_vacant() || group.retention.first_generation > generation {
            return None;
        }
        // A later election may have to adopt an unchosen value, so the record of that vote must survive a restart.
        if self.wal.last_slot_in_segment(group, generation) > group.replica.log().chosen() {
            return Some(TrimBlocker::Unchosen);
        }
        // Without a newer summary, the segment may hold the only record of the group's promise.
        let Some(start) = self.wal.log_start_after_reclaim(group, generation) else {
            return Some(TrimBlocker::Summary);
        };
        if start != group.retention.reclaimed_to {
            let position = group.anchor_at(start).expect("the log begins at an anchor").position();
            if let Some(blocker) = self.trim_blocker(group, position, window, cx) {
                return Some(blocker);
            }
        }
        if holds_requests(group, generation, &self.wal) {
            return Some(TrimBlocker::Requests);
        }
        None
    }

    /// Why a group's log cannot be trimmed up to a position; `None` if it can.
    pub(super) fn trim_blocker(
        &self,
        group: &Group,
        up_to: LogPosition,
        window: RetentionWindow,
        cx: &Context,
    ) -> Option<TrimBlocker> {
        if self.is_only_purging() && group.role.has_entries() {
            return Some(TrimBlocker::Retention);
        }
        self.retainer(group, up_to, window, cx)
    }

    /// The consumer or the retention policy that needs an entry up to a position.
    pub(super) fn retainer(
        &self,
        group: &Group,
        up_to: LogPosition,
        window: RetentionWindow,
        cx: &Context,
    ) -> Option<TrimBlocker> {
        let hold_entries = if self.wal.pressure() == Pressure::Low && !self.space.crowds_checkpoints() {
            cx.config.hold_entries
        } else {
            0
        };
        if let Some(blocker) = blocking_consumer(group, up_to, hold_entries, cx, &self.wal) {
            return Some(blocker);
        }
        if is_retained(group, up_to, window, cx) {
            return Some(TrimBlocker::Retention);
        }
        None
    }

    /// Whether damage is the only reason to reclaim segments, so that no log should get shorter.
    fn is_only_purging(&self) -> bool {
        self.repairs.is_purging_damage(&self.wal)
            && !self.space.is_over_disk_budget(&self.wal)
            && self.wal.pressure() == Pressure::Low
            && self.trim_requests.is_empty()
    }

    /// Explains why a full WAL cannot reclaim its oldest segment, for the report of a failed simulation.
    #[cfg(feature = "simulation")]
    pub(crate) fn explain_full_wal(&self, cx: &Context, groups: &Groups) -> Option<String> {
        if self.wal.pressure() < Pressure::Full {
            return None;
        }
        let oldest = self.wal.writer().oldest()?;
        let window = self.space.retention_window(groups, &self.wal);
        // Report one group per reason, since any of the reasons may be the stuck one.
        let mut reasons = Vec::new();
        let mut held = Vec::new();
        for group in groups.iter() {
            let Some(why) = self.segment_blocker(group, oldest.generation, window, cx) else { continue };
            if reasons.contains(&why) {
                continue;
            }
            reasons.push(why);
            let slot = self.wal.last_slot_in_segment(group, oldest.generation).0;
            let start = self.wal.log_start_after_reclaim(group, oldest.generation);
            let low = group.replica.low().0;
            let restored = group.restored_index();
            let covered = group.checkpoints.slot().0;
            let id = group.ids.id;
            let reclaimed_to = group.retention.reclaimed_to;
            let progress = group.replica.progress();
            let leader = group.replica.leader();
            let last = group.replica.log().last();
            let timer = group.replica.timer();
            held.push(format!(
                "group {id} {why:?} checkpoint {covered} {progress:?} {leader:?} {last} {timer:?} slot {slot} low \
                 {low} gone {reclaimed_to} begin {start:?} restored {restored}"
            ));
        }
        let held = held.join(", ");
        Some(format!(
            "refuses; segment {} sealed {}, {} bytes, {:?}, cleaning {:?}: {held}",
            oldest.generation,
            oldest.sealed,
            self.wal.writer().bytes_live(),
            (self.account(cx, groups), self.wal.writer().room_bytes()),
            self.compaction
        ))
    }
}

/// Advances the start of a group's log to the slot after `reclaimed_to`.
pub(super) fn advance_log_start(group: &mut Group, reclaimed_to: Slot, cx: &Context, wal: &mut Wal) {
    assert!(reclaimed_to > group.retention.reclaimed_to, "the start of a log only advances");
    let first_before = group.first_index();
    wal.index_mut().trim(group.ids.uid, reclaimed_to.0);
    group.retention.reclaimed_to = reclaimed_to;
    group.retention.holes.remove(Slot::ZERO..=reclaimed_to);
    group.indexes.trim(reclaimed_to);
    group.retention.anchors.trim(reclaimed_to);
    group.retention.bases.trim(reclaimed_to);
    group.assert_pins_intact(first_before);
    report_unread(group, first_before, cx);
}

/// The state machine, voter or reader that needs an entry up to a position, whatever the retention policy.
pub(super) fn blocking_consumer(
    group: &Group,
    up_to: LogPosition,
    hold_entries: u64,
    cx: &Context,
    wal: &Wal,
) -> Option<TrimBlocker> {
    let slot = up_to.slot;
    // A replica that needs trimmed entries gets the newest checkpoint. If the log began after that checkpoint, the
    // replica would be stuck until the next one, which might never be taken while it is stuck. On-demand
    // checkpoints are exempt: they are taken for that replica.
    let uncovered = group.role.checkpoints_periodically() && slot > group.checkpoints.slot();
    if uncovered || group.machine_needs(up_to) {
        return Some(TrimBlocker::StateMachine);
    }
    // Without checkpoints, a lagging state machine can catch up only from the log. Also, a voter may need a witness
    // to learn that a value it holds is chosen, so a witness retains such slots, and the newest even without space.
    let is_newest = slot.0 + WITNESS_SLOTS_MIN > group.replica.log().chosen().0;
    let serves_voters = match group.role {
        LogRole::Replayed => !voters_have_applied(group, up_to.next_index, cx),
        LogRole::Witness => is_newest || wal.pressure() < Pressure::Full,
        LogRole::Catalog | LogRole::Plain | LogRole::Checkpointed { .. } => false,
    };
    if serves_voters && slot > group.replica.low() {
        return Some(TrimBlocker::Voter);
    }
    if claimed_index(group, wal).is_some_and(|index| up_to.next_index > index) {
        return Some(TrimBlocker::Archive);
    }
    if slot > group.unpinned(hold_entries, served_from(group, cx, wal)) {
        return Some(TrimBlocker::Reader);
    }
    None
}

/// Whether a group's retention policy covers any entry up to a position.
pub(super) fn is_retained(group: &Group, up_to: LogPosition, window: RetentionWindow, cx: &Context) -> bool {
    up_to.next_index > group.first_index() && policy_covers(group, up_to, window, cx)
}

/// Like [`is_retained`], whether or not the log has those entries. A replica goes by its own trims and its own window:
/// another's floor permits a deletion, but orders none.
pub(super) fn policy_covers(group: &Group, up_to: LogPosition, window: RetentionWindow, cx: &Context) -> bool {
    let has_left_window =
        || group.records.written - up_to.written >= window.bytes || group.apply.slot.0 - up_to.slot.0 >= window.slots;
    let floor = match retention_policy(group, cx) {
        None => RetentionFloor::TOP,
        Some(Retention::Window) if has_left_window() => RetentionFloor(up_to.next_index),
        Some(Retention::Window | Retention::UntilTrimmed | Retention::Auto) => RetentionFloor(group.released_index()),
    };
    may_give_up(1..up_to.next_index, floor, &[]).is_err()
}

/// The slot after which peers catching up from a checkpoint need a group's log. Without this the log could be
/// trimmed past a large checkpoint during its transfer. Ignored when space is short, so that such peers never cause
/// rejections.
fn served_from(group: &Group, cx: &Context, wal: &Wal) -> Option<Slot> {
    let slot = group.checkpoints.served_from(cx.now_ns)?;
    if wal.pressure() == Pressure::Low { Some(slot) } else { None }
}

/// Discards a group's log: an installed state replaces everything up to `slot`.
pub(crate) fn skip_to(group: &mut Group, slot: Slot, wal: &mut Wal) {
    group.retention.reclaimed_to = slot;
    group.retention.holes = Holes::default();
    group.indexes.clear();
    group.retention.anchors.clear();
    group.retention.bases.clear();
    wal.index_mut().trim(group.ids.uid, slot.0);
}

/// Keeps a group's log before a state that is about to be installed. The slots between are a hole.
pub(crate) fn leave_hole(group: &mut Group, state: &ApplyState, cx: &mut Context, wal: &mut Wal) {
    let kept = group.apply.slot;
    wal.require_format(HOLES, cx);
    wal.persist_applied_slot(group);
    // This replica's votes for those slots may never have been chosen.
    wal.index_mut().vacate_all(group.ids.uid, kept.0 + 1..state.slot.0 + 1);
    group.retention.holes.open(kept.next()..=state.slot, group.apply.next_index..state.next_index, &mut group.indexes);
    group.retention.kept = Some(kept);
}

/// A group's retention policy; `None` if the replica need not retain entries.
pub(crate) fn retention_policy(group: &Group, cx: &Context) -> Option<Retention> {
    if group.role.retains_entries() { Some(group.keep(cx)) } else { None }
}

/// Whether the replica keeps its entries until they are trimmed.
pub(super) fn is_kept(group: &Group, cx: &Context) -> bool {
    retention_policy(group, cx) == Some(Retention::UntilTrimmed)
}

/// Reports trimmed entries, from index `first_before` on, that were never read. At most once an hour per group.
fn report_unread(group: &mut Group, first_before: u64, cx: &Context) {
    let is_window = retention_policy(group, cx) == Some(Retention::Window);
    let first = first_before.max(group.retention.unread.next).max(group.released_index());
    let end = group.first_index();
    if first < end && is_window && group.role == LogRole::Plain {
        let unreported = group.retention.unread.lost;
        let has_unreported = unreported.end > 0;
        let first = if has_unreported { unreported.first.min(first) } else { first };
        group.retention.unread.lost = LostEntries { first, end };
    }
    let UnreadEntries { lost: LostEntries { first, end }, reported_ns, .. } = group.retention.unread;
    let is_report_due = reported_ns == 0 || cx.now_ns >= reported_ns + UNREAD_REPORT_NS;
    if end > 0 && is_report_due {
        group.retention.unread.lost = LostEntries::default();
        group.retention.unread.reported_ns = cx.now_ns;
        assert!(first < end, "the range of unread entries is not empty");
        let id = group.ids.id;
        let last = end - 1;
        tracing::warn!(
            group = id,
            first,
            last,
            "entries left the group's retention window without being read on this node: change the retention with \
             `synod group keep`"
        );
        cx.emit_event(Event::EntriesUnread { group: id, first, last });
    }
}
