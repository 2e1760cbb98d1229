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

use synod_core::Slot;

use crate::shard::group::role::LogRole;
use super::Storage;
use super::space::Pressure;
use crate::api::keep::Retention;
use crate::api::limits::WINDOW_SLOTS;
use crate::config::Config;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::group::stored::{GroupRetention, LostEntries, OldCopy, Pins, UnreadEntries};
use crate::shard::groups::Groups;
use crate::state::anchors::{Anchor, LogPosition};
use crate::state::group_idx::GroupIdx;

/// The minimum interval, per group, between reports of entries deleted unread.
const UNREAD_REPORT_NS: u64 = 3_600_000_000_000;
/// A voter that holds every chosen value lags by at most a window and the epoch starts of failed elections.
const WITNESS_SLOTS_MIN: u64 = 2 * WINDOW_SLOTS;
/// Index memory per slot, in bytes.
const SLOT_BYTES: u64 = 40;

/// The minimum interval between retention scans, per group scanned. Without it, scanning thousands of groups would
/// monopolize the shard.
const SCAN_NS_PER_GROUP: u64 = 10_000;
/// Multiplies the scan interval if no relevant change is known, and again if nothing was written.
const SCAN_IDLE_FACTOR: u64 = 10;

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
        if self.retention.pins.trimming_paused {
            return Slot::ZERO;
        }
        let held = if hold_entries > 0 {
            let covered = if self.role.checkpoints_on_demand() { self.restored_index() } else { self.checkpoints.index() };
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

/// The minimum retention of a group with `Retention::Window`: its newest `bytes` or `slots`, whichever is less.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetentionWindow {
    pub(super) bytes: u64,
    /// The number of slots that fit in the group's share of index memory.
    slots: u64,
}

impl RetentionWindow {
    pub(super) const UNLIMITED: Self = Self { bytes: u64::MAX, slots: u64::MAX };
}

/// The last retention scan.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct LastScan {
    at_ns: u64,
    /// The last durable WAL frame at the time of the scan.
    durable: u64,
    /// The last WAL frame with a summary or a page. Once it is durable, segments may become reclaimable, and their files
    /// reusable.
    pub(super) last_summary_frame: u64,
}

/// The WAL's retention budget.
#[derive(Debug)]
pub(crate) struct RetentionState {
    /// The target WAL size, unless retention policies require more.
    bytes: u64,
    pub(super) index_bytes_max: usize,
    pub(super) last_scan: LastScan,
    /// How many entries to retain in the log although a checkpoint covers them.
    hold_entries: u64,
}

impl RetentionState {
    pub(crate) fn new(bytes: u64, index_bytes_max: usize, config: &Config) -> Self {
        Self { bytes, index_bytes_max, last_scan: LastScan::default(), hold_entries: config.hold_entries }
    }
}

impl Storage {
    /// Schedules a retention scan for the next maintenance tick.
    pub(crate) fn schedule_retention_scan(&mut self) {
        self.retention.last_scan.at_ns = 0;
    }

    /// Whether a scan for reclaimable WAL segments is due. If so, it counts as done.
    pub(super) fn take_retention_scan(&mut self, cx: &Context, groups: &Groups) -> bool {
        let LastScan { at_ns, durable: was_durable, last_summary_frame } = self.retention.last_scan;
        let durable = self.writer.durable_through();
        // A segment needs the summaries of all groups.
        let has_new_summary =
            was_durable < last_summary_frame && last_summary_frame <= durable && self.summaries.is_empty();
        let factor = if has_new_summary || self.compaction.resumed_since(at_ns, cx.now_ns) {
            1
        } else if was_durable < durable {
            SCAN_IDLE_FACTOR
        } else {
            SCAN_IDLE_FACTOR * SCAN_IDLE_FACTOR
        };
        let is_due = cx.now_ns >= at_ns + SCAN_NS_PER_GROUP * factor * groups.len() as u64;
        if is_due {
            self.retention.last_scan = LastScan { at_ns: cx.now_ns, durable, last_summary_frame };
        }
        is_due
    }

    /// Whether the WAL is so large that checkpoints and compaction should shorten it.
    pub(super) fn is_over_disk_budget(&self) -> bool {
        self.writer.bytes_live() > self.retention.bytes
            || self.writer.out_of_space().is_some()
            || self.index_pressure() >= Pressure::High
            || self.is_shrinking()
    }

    /// Whether the WAL should reclaim segments: for disk space, index memory, a trim request, or to be rid of damage.
    pub(super) fn is_over_budget(&self, groups: &Groups) -> bool {
        self.is_over_disk_budget()
            || self.is_purging_damage()
            || self.index_bytes() > self.retention.index_bytes_max
            || self.writer.oldest().is_some_and(|oldest| self.is_trim_requested(oldest.generation, groups))
    }

    /// Reclaims the oldest segments while the WAL is over budget and no group blocks them.
    pub(super) fn reclaim_segments(&mut self, cx: &Context, groups: &mut Groups) {
        while self.is_over_budget(groups)
            && let Some(oldest) = self.writer.oldest()
            // On a shard without groups, no missing summary makes a sealed segment wait for its successor.
            && oldest.sealed
            && self.writer.segments().nth(1).is_some()
            && !self.keeps_lost_start(cx, groups)
            && self.may_reclaim(oldest.generation, cx, groups)
        {
            mark(Mark::SegmentReleased);
            let generation = oldest.generation;
            for group in groups.iter_mut() {
                // Remembered requests block the segment, so only a full disk leaves any to be moved here.
                self.move_requests_out(group, generation);
                if let Some(start) = self.log_start_after_reclaim(group, generation)
                    && start > group.retention.reclaimed_to
                {
                    self.advance_log_start(group, start, cx);
                }
            }
            let slots: Vec<(u128, u64)> = self.index.segment_slots(generation).collect();
            for (uid, slot) in slots {
                if groups.find_uid(uid).is_none() {
                    self.index.trim(uid, slot);
                }
            }
            for group in groups.iter_mut() {
                group.retention.anchors.forget(generation);
                group.retention.bases.forget(generation);
            }
            self.index.forget(generation);
            self.reclaim_segment(oldest, groups);
            self.on_segment_reclaimed(generation, groups);
        }
    }

    /// Advances the start of a group's log to the slot after `reclaimed_to`.
    pub(super) fn advance_log_start(&mut self, group: &mut Group, reclaimed_to: Slot, cx: &Context) {
        assert!(reclaimed_to > group.retention.reclaimed_to, "the start of a log only advances");
        let first_before = group.first_index();
        self.index.trim(group.ids.uid, reclaimed_to.0);
        group.retention.reclaimed_to = reclaimed_to;
        group.indexes.trim(reclaimed_to);
        group.retention.anchors.trim(reclaimed_to);
        group.retention.bases.trim(reclaimed_to);
        group.assert_pins_intact(first_before);
        report_unread(group, first_before, cx);
    }

    /// Whether the oldest segment, `generation`, can be reclaimed.
    fn may_reclaim(&self, generation: u64, cx: &Context, groups: &Groups) -> bool {
        let window = self.retention_window(groups);
        groups.iter().all(|group| self.segment_blocker(group, generation, window, cx).is_none())
    }

    /// How much log each group with `Retention::Window` retains on this shard.
    pub(super) fn retention_window(&self, groups: &Groups) -> RetentionWindow {
        self.window_among(groups.user_groups().count(), groups)
    }

    /// Each group's window if the shard had `count` groups.
    pub(super) fn window_among(&self, count: usize, groups: &Groups) -> RetentionWindow {
        let count = count.max(1) as u64;
        // The same estimate as in `index_bytes`.
        let slots = self.retention.index_bytes_max as u64 / SLOT_BYTES;
        RetentionWindow { bytes: self.retention.bytes.min(self.room_for_windows(groups)) / count, slots: slots / count }
    }

    /// Whether the index locates a slot's value in a segment newer than `generation`.
    pub(super) fn is_stored_after(&self, group: &Group, slot: Slot, generation: u64) -> bool {
        self.index.get(group.ids.uid, slot.0).is_some_and(|location| location.generation > generation)
    }

    /// Whether a slot has a compaction copy in a segment newer than `generation`.
    pub(super) fn has_copy_after(&self, group: &Group, slot: Slot, generation: u64) -> bool {
        group.retention.copied.contains(slot) && self.is_stored_after(group, slot, generation)
    }

    /// A group's last slot with a record in the oldest segment; zero if none. Unchosen slots, and the parts of an
    /// unfinished large entry, do not count if they were all durably re-appended to a later segment.
    pub(super) fn last_slot_in_segment(&self, group: &Group, generation: u64) -> Slot {
        let Some(highest) = self.index.highest_in(group.ids.uid, generation) else { return Slot::ZERO };
        let chosen = group.replica.log().chosen();
        let is_reappended = |slot| self.is_stored_after(group, Slot(slot), generation);
        // The index has a value's new location before that record is durable. Until then a crash would leave only the
        // old record of the vote.
        let are_durable = group.records.are_durable();
        let is_resolved = highest <= chosen.0 || are_durable && (chosen.0 + 1..=highest).all(is_reappended);
        let last = Slot(if is_resolved { highest.min(chosen.0) } else { highest });
        let boundary = group.apply.entry_boundary();
        let is_mid_entry = boundary < last && last <= group.apply.slot;
        if is_mid_entry && are_durable && (boundary.0 + 1..=last.0).all(is_reappended) { boundary } else { last }
    }

    /// The slot after which a group's log would begin if the oldest segment were reclaimed without compaction: that of
    /// the first newer, durable summary with no gap after it. `None` until such a summary exists.
    pub(super) fn log_start_without_copies(&self, group: &Group, generation: u64) -> Option<Slot> {
        let last = group.retention.reclaimed_to.max(self.last_slot_in_segment(group, generation));
        group.retention.anchors.first_from(last, generation, self.writer.durable_through()).map(|anchor| anchor.slot)
    }

    /// The slot after which a group's log begins without the oldest segment, counting copies. `None` until that is
    /// durable.
    pub(super) fn log_start_after_reclaim(&self, group: &Group, generation: u64) -> Option<Slot> {
        if group.is_vacant() || group.retention.first_generation > generation {
            return Some(group.retention.reclaimed_to);
        }
        let to = self.log_start_without_copies(group, generation)?;
        if to == group.retention.reclaimed_to || !group.retention.copied.contains(to) {
            return Some(to);
        }
        // The copies count only from a durable base on, after which no slot depends on the oldest segment.
        let uncopied = self.last_old_copy(group, generation, to);
        let base =
            group.retention.bases.first_from(uncopied, generation, self.writer.durable_through()).map(|base| base.slot);
        Some(base.map_or(to, |base| base.min(to)))
    }

    /// The last slot up to `to` without a copy after the oldest segment; otherwise the last removed slot.
    fn last_old_copy(&self, group: &Group, generation: u64, to: Slot) -> Slot {
        let GroupRetention { reclaimed_to, copied, ref old_copy, .. } = group.retention;
        debug_assert!(reclaimed_to < to && copied.contains(to));
        if let Some(cached) = old_copy.get()
            && cached.generation == generation
            && cached.to == to
        {
            return cached.last;
        }
        let is_old = |slot: &u64| !self.has_copy_after(group, Slot(*slot), generation);
        let last = (reclaimed_to.0 + 1..=to.0).rev().find(is_old).map_or(reclaimed_to, Slot);
        old_copy.set(Some(OldCopy { generation, to, last }));
        last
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
        if self.last_slot_in_segment(group, generation) > group.replica.log().chosen() {
            return Some(TrimBlocker::Unchosen);
        }
        // Without a newer summary, the segment may hold the only record of the group's promise.
        let Some(start) = self.log_start_after_reclaim(group, generation) else { return Some(TrimBlocker::Summary) };
        if start != group.retention.reclaimed_to {
            let position = group.anchor_at(start).expect("the log begins at an anchor").position();
            if let Some(blocker) = self.trim_blocker(group, position, window, cx) {
                return Some(blocker);
            }
        }
        if self.holds_requests(group, generation) {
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
        let hold_entries = if self.pressure() == Pressure::Low && !self.crowds_checkpoints() {
            self.retention.hold_entries
        } else {
            0
        };
        if let Some(blocker) = self.blocking_consumer(group, up_to, hold_entries, cx) {
            return Some(blocker);
        }
        if self.is_retained(group, up_to, window, cx) {
            return Some(TrimBlocker::Retention);
        }
        None
    }

    /// The state machine, voter or reader that needs an entry up to a position, whatever the retention policy.
    pub(super) fn blocking_consumer(
        &self,
        group: &Group,
        up_to: LogPosition,
        hold_entries: u64,
        cx: &Context,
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
            LogRole::Replayed => true,
            LogRole::Witness => is_newest || self.pressure() < Pressure::Full,
            LogRole::Catalog | LogRole::Plain | LogRole::Checkpointed { .. } => false,
        };
        if serves_voters && slot > group.replica.low() {
            return Some(TrimBlocker::Voter);
        }
        if self.claimed_index(group).is_some_and(|index| up_to.next_index > index) {
            return Some(TrimBlocker::Archive);
        }
        if slot > group.unpinned(hold_entries, self.served_from(group, cx)) {
            return Some(TrimBlocker::Reader);
        }
        None
    }

    /// Whether damage is the only reason to reclaim segments, so that no log should get shorter.
    fn is_only_purging(&self) -> bool {
        self.is_purging_damage()
            && !self.is_over_disk_budget()
            && self.pressure() == Pressure::Low
            && self.trim_requests.is_empty()
    }

    /// Whether a group's retention policy covers any entry up to a position.
    pub(super) fn is_retained(&self, group: &Group, up_to: LogPosition, window: RetentionWindow, cx: &Context) -> bool {
        up_to.next_index > group.first_index() && self.policy_covers(group, up_to, window, cx)
    }

    /// Like [`Self::is_retained`], whether or not the log has those entries.
    pub(super) fn policy_covers(
        &self,
        group: &Group,
        up_to: LogPosition,
        window: RetentionWindow,
        cx: &Context,
    ) -> bool {
        if up_to.next_index <= group.released_index().max(1) {
            return false;
        }
        let newer_bytes = group.records.written - up_to.written;
        let newer_slots = group.apply.slot.0 - up_to.slot.0;
        match retention_policy(group, cx) {
            None => false,
            Some(Retention::UntilTrimmed | Retention::Auto) => true,
            Some(Retention::Window) => newer_bytes < window.bytes && newer_slots < window.slots,
        }
    }

    /// The slot after which peers catching up from a checkpoint need a group's log. Without this the log could be
    /// trimmed past a large checkpoint during its transfer. Ignored when space is short, so that such peers never cause
    /// rejections.
    fn served_from(&self, group: &Group, cx: &Context) -> Option<Slot> {
        let slot = group.checkpoints.served_from(cx.now_ns)?;
        if self.pressure() == Pressure::Low { Some(slot) } else { None }
    }

    /// Discards a group's log: an installed state replaces everything up to `slot`.
    pub(crate) fn skip_to(&mut self, group: &mut Group, slot: Slot) {
        group.retention.reclaimed_to = slot;
        group.indexes.clear();
        group.retention.anchors.clear();
        group.retention.bases.clear();
        self.index.trim(group.ids.uid, slot.0);
    }

    /// How much WAL the shard aims to keep: `retain_mib`.
    pub(crate) fn retain_bytes(&self) -> u64 {
        self.retention.bytes
    }

    #[cfg(feature = "simulation")]
    pub(crate) fn index_bytes_max(&self) -> usize {
        self.retention.index_bytes_max
    }

    /// Explains why a full WAL cannot reclaim its oldest segment, for the report of a failed simulation.
    #[cfg(feature = "simulation")]
    pub(crate) fn explain_full_wal(&self, cx: &Context, groups: &Groups) -> Option<String> {
        if self.pressure() < Pressure::Full {
            return None;
        }
        let oldest = self.writer.oldest()?;
        let window = self.retention_window(groups);
        // Report one group per reason, since any of the reasons may be the stuck one.
        let mut reasons = Vec::new();
        let mut held = Vec::new();
        for group in groups.iter() {
            let Some(why) = self.segment_blocker(group, oldest.generation, window, cx) else { continue };
            if reasons.contains(&why) {
                continue;
            }
            reasons.push(why);
            let slot = self.last_slot_in_segment(group, oldest.generation).0;
            let start = self.log_start_after_reclaim(group, oldest.generation);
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
            self.writer.bytes_live(),
            (self.account(cx, groups), self.writer.room_bytes()),
            self.compaction
        ))
    }
}

/// A group's retention policy; `None` if the replica need not retain entries.
pub(crate) fn retention_policy(group: &Group, cx: &Context) -> Option<Retention> {
    if group.role.retains_entries() { Some(group.keep(cx)) } else { None }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::started_with;

    #[test]
    fn the_retention_scan_interval_grows_with_the_number_of_groups() {
        for groups in [1, 1000] {
            let mut shard = started_with(groups);
            let all = shard.groups.len() as u64;
            let mut scan_at = |ns: u64| {
                shard.cx.now_ns = ns;
                shard.scan_retention();
                shard.storage.retention.last_scan.at_ns
            };
            let start = 1 << 60;
            let interval = SCAN_NS_PER_GROUP * SCAN_IDLE_FACTOR * SCAN_IDLE_FACTOR * all;
            assert_eq!(scan_at(start), start);
            assert_eq!(scan_at(start + interval - 1), start, "{groups} groups are scanned too soon");
            assert_eq!(scan_at(start + interval), start + interval);
        }
    }
}
