//! Retention: decides when the oldest WAL segment can be reclaimed, and what blocks it.
//!
//! Invariants:
//! - A segment is reclaimed only when everything a restart needs from it is durable elsewhere: in a newer summary, and
//!   in the state machine or a checkpoint.
//! - Lagging replicas can still catch up: from a checkpoint or, without a state machine, from the apply state.
//! - Pinned entries are never reclaimed. Unless space is short, neither are those a peer needs after its checkpoint.
//! - The start of a group's log only advances.

use synod_core::Slot;
use synod_core::planted::{AnyBug, Bug, is, is_any};

use super::Shard;
use super::events::Event;
use super::group::{Group, GroupKind};
use crate::api::keep::Keep;
use crate::api::outcome::GroupId;
use crate::marks::{Mark, mark};
use crate::state::anchors::Anchor;
use crate::state::group_idx::GroupIdx;

/// The interval between reports of what blocks trimming a full WAL.
const LOG_FULL_AGAIN_NS: u64 = 60_000_000_000;
/// The minimum interval, per group, between reports of entries deleted unread.
const UNREAD_AGAIN_NS: u64 = 3_600_000_000_000;
/// Index memory per slot, in bytes.
const SLOT_BYTES: u64 = 40;

/// The minimum interval between retention scans, per group scanned. Without it, scanning thousands of groups would
/// monopolize the shard.
const LOOK_NS: u64 = 10_000;
/// Multiplies the scan interval if no relevant change is known, and again if nothing was written.
const LOOK_IDLE_TIMES: u64 = 10;

/// Why a group blocks reclaiming the oldest segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Keeps {
    /// A voter may still request the segment's values, and has no other way to catch up.
    Voter,
    /// The segment holds values that are accepted but not chosen.
    Unchosen,
    /// The state machine needs a newer checkpoint.
    Machine,
    /// A reader or a peer catching up from a checkpoint needs the segment, or trimming is paused.
    Reader,
    /// The group's retention policy covers entries in the segment.
    Promise,
    /// The group has no durable summary in a newer segment yet.
    Summary,
}

impl Keeps {
    /// The reason, for operators. `is_periodic`: the group takes periodic checkpoints. `keep`: its retention policy.
    fn text(self, is_periodic: bool, keep: Option<Keep>) -> &'static str {
        match self {
            Self::Voter => "an unreachable voter still needs the oldest segment: restart or replace it",
            Self::Unchosen => "the oldest segment holds uncommitted values: a quorum of voters must be up",
            Self::Machine if is_periodic => "the state machine needs a newer checkpoint, but none has been taken",
            Self::Machine => {
                "the state machine exists only in the log: it must take checkpoints or report a durable index"
            }
            Self::Reader => "a reader has pinned it, or its trimming is paused",
            Self::Promise if keep == Some(Keep::Window) => {
                "the oldest segment is within the group's retention window: lower retain_mib, or raise wal_mib_max"
            }
            Self::Promise => "the group keeps its entries until they are trimmed: trim it, or raise wal_mib_max",
            Self::Summary => "the group's summary is being rewritten",
        }
    }
}

/// How far a group's log was read, and which entries were deleted unread.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Unread {
    /// All entries before this index were read on this node.
    pub(super) next: u64,
    /// The half-open range of indexes deleted unread since the last report; zeros for none.
    lost: (u64, u64),
    told_ns: u64,
}

impl Group {
    /// The last summary anchor and the last compaction base that satisfy a predicate.
    pub(super) fn last_states(&self, predicate: impl Fn(&Anchor) -> bool) -> impl Iterator<Item = &Anchor> {
        [self.anchors.last_that(&predicate), self.bases.last_that(&predicate)].into_iter().flatten()
    }

    /// The newest record of the group's state after a slot.
    pub(super) fn anchor_at(&self, slot: Slot) -> Option<&Anchor> {
        self.bases.at(slot).into_iter().chain(self.anchors.at(slot)).max_by_key(|anchor| anchor.sequence)
    }

    /// The last slot that neither readers nor peers catching up from a checkpoint need.
    fn unpinned(&self, hold_entries: u64, served_from: Option<Slot>) -> Slot {
        if self.checkpoints.trimming_paused {
            return Slot::ZERO;
        }
        let covered = || if self.checkpoints.on_demand { self.restored_index() } else { self.checkpoints.index() };
        let held = (hold_entries > 0).then(|| (covered() + 1).saturating_sub(hold_entries));
        let pinned = self.checkpoints.pins.values().map(|pin| pin.index).chain(held).min();
        let unpinned = match pinned {
            Some(index) if !is(Bug::PinsAreIgnored) => self.last_slot_before(index),
            _ => self.apply.slot,
        };
        served_from.map_or(unpinned, |slot| slot.min(unpinned))
    }
}

/// The minimum retention of a group with `Keep::Window`: its newest `bytes` or `slots`, whichever is less.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    pub(super) bytes: u64,
    /// The number of slots that fit in the group's share of index memory.
    slots: u64,
}

/// The last retention scan.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Looked {
    at_ns: u64,
    /// The last durable WAL frame at the time of the scan.
    durable: u64,
    /// The last WAL frame with a summary. Once it is durable, segments may become reclaimable, and their files
    /// reusable.
    pub(super) anchored: u64,
}

/// The WAL's retention budget.
#[derive(Debug)]
pub(super) struct Retention {
    /// The target WAL size, unless retention policies require more.
    pub(super) bytes: u64,
    pub(super) index_bytes_max: usize,
    pub(super) looked: Looked,
}

impl Retention {
    pub(super) fn within(bytes: u64, index_bytes_max: usize) -> Self {
        Self { bytes, index_bytes_max, looked: Looked::default() }
    }
}

impl Shard {
    /// Schedules a retention scan for the next maintenance tick.
    pub(super) fn look_soon(&mut self) {
        self.retention.looked.at_ns = 0;
    }

    /// Runs the retention scan if it is due: reclaims segments, and starts the work that unblocks more.
    pub(super) fn look_through_log(&mut self) {
        let Looked { at_ns, durable: before, anchored } = self.retention.looked;
        let durable = self.writer.durable_through();
        let has_changed = before < anchored && anchored <= durable || self.cleaning.has_rested(at_ns, self.now_ns);
        let times = if has_changed {
            1
        } else if before < durable {
            LOOK_IDLE_TIMES
        } else {
            LOOK_IDLE_TIMES * LOOK_IDLE_TIMES
        };
        if self.now_ns < at_ns + LOOK_NS * times * self.groups.len() as u64 {
            return;
        }
        self.retention.looked = Looked { at_ns: self.now_ns, durable, anchored };
        self.release_segments();
        self.renew_summaries();
        self.measure_space();
        self.unpin_oldest();
    }

    /// Whether the WAL uses more disk space than it should.
    fn wants_disk_back(&self) -> bool {
        self.writer.bytes_live() > self.retention.bytes || self.writer.starved().is_some() || self.is_shrinking()
    }

    /// Whether the WAL should reclaim segments: for disk space, index memory or a trim request.
    pub(super) fn is_over_budget(&self) -> bool {
        self.wants_disk_back()
            || self.index_bytes() > self.retention.index_bytes_max
            || self.writer.oldest().is_some_and(|oldest| self.trim_is_ordered(oldest.generation))
    }

    /// Reclaims the oldest segments while the WAL is over budget and no group blocks them.
    pub(super) fn release_segments(&mut self) {
        while self.is_over_budget()
            && let Some(oldest) = self.writer.oldest()
            && oldest.sealed
            && self.may_release(oldest.generation)
        {
            mark(Mark::SegmentReleased);
            let generation = oldest.generation;
            for at in self.groups.indexes() {
                if let Some(begin) = self.begin_without(at, generation).filter(|begin| *begin > self.groups[at].gone) {
                    self.forget_entries(at, begin);
                }
            }
            let slots: Vec<(u128, u64)> = self.index.segment_slots(generation).collect();
            for (uid, slot) in slots.into_iter().filter(|(uid, _)| self.groups.find_uid(*uid).is_none()) {
                self.index.trim(uid, slot);
            }
            for group in self.groups.iter_mut() {
                group.anchors.forget(generation);
                group.bases.forget(generation);
            }
            self.index.forget(generation);
            self.release_segment(oldest);
        }
    }

    /// Advances the start of a group's log to the slot after `gone`.
    fn forget_entries(&mut self, at: GroupIdx, gone: Slot) {
        let group = &mut self.groups[at];
        assert!(gone > group.gone, "the start of a log only advances");
        let first_before = group.first_index();
        self.index.trim(group.names.uid, gone.0);
        group.gone = gone;
        group.indexes.trim(gone);
        group.anchors.trim(gone);
        group.bases.trim(gone);
        self.check_pins(at, first_before);
        self.note_unread(at, first_before);
    }

    /// Whether the oldest segment, `generation`, can be reclaimed.
    fn may_release(&self, generation: u64) -> bool {
        let window = self.window();
        !self.made.is_deleting()
            // A migration still reads the departing group's records, and the arriving group's have no owner yet.
            && !self.moves.is_any()
            // Recovery expects a removed group in the WAL until the node's migration record is deleted.
            && !self.moves.is_forgetting()
            && self.groups.indexes().all(|at| self.keeps(at, generation, window).is_none())
    }

    /// The retention window of each group on this shard.
    pub(super) fn window(&self) -> Window {
        let groups = self.groups.visible().count().max(1) as u64;
        // The same estimate as in `index_bytes`.
        let slots = self.retention.index_bytes_max as u64 / SLOT_BYTES;
        // If the WAL cannot hold both the windows and the segments' unused tails, the windows shrink. The oldest and
        // the open segment are only partly within the windows.
        let fits = self.writer.segments_max().saturating_sub(2) * self.writer.segment_capacity();
        Window { bytes: self.retention.bytes.min(fits) / groups, slots: slots / groups }
    }

    /// A group's retention policy; `None` if the replica need not retain entries.
    pub(crate) fn keep_of(&self, group: &Group) -> Option<Keep> {
        let is_kept = group.kind.is_visible() && !group.replica.is_witness() && !group.checkpoints.taken;
        is_kept.then(|| group.apply.keep.unwrap_or(self.made.maker.config.keep))
    }

    /// The group that uses the most WAL space, and its bytes.
    pub(super) fn largest(&self) -> Option<(GroupId, u64)> {
        self.groups.visible().map(|group| (group.names.id, group.kept_bytes())).max_by_key(|(_, bytes)| *bytes)
    }

    /// A group's last slot with a record in the oldest segment; zero if none. Unchosen slots do not count if they were
    /// all durably re-appended to a later segment.
    pub(super) fn last_in(&self, group: &Group, generation: u64) -> Slot {
        let Some(highest) = self.index.highest_in(group.names.uid, generation) else { return Slot::ZERO };
        let chosen = group.replica.log().chosen();
        let moved = |slot| self.index.get(group.names.uid, slot).is_some_and(|place| place.generation > generation);
        let durable = group.durable == group.appended;
        let settled = highest <= chosen.0 || durable && (chosen.0 + 1..=highest).all(moved);
        Slot(if settled || is(Bug::UnchosenIsTrimmed) { highest.min(chosen.0) } else { highest })
    }

    /// The slot after which a group's log would begin if the oldest segment were reclaimed without compaction: that of
    /// the first newer, durable summary with no gap after it. `None` until such a summary exists.
    pub(super) fn begin_uncopied(&self, group: &Group, generation: u64) -> Option<Slot> {
        let last = group.gone.max(self.last_in(group, generation));
        group.anchors.first_from(last, generation, self.writer.durable_through()).map(|anchor| anchor.slot)
    }

    /// The slot after which a group's log begins without the oldest segment, counting copies. `None` until that is
    /// durable.
    pub(super) fn begin_without(&self, at: GroupIdx, generation: u64) -> Option<Slot> {
        let group = &self.groups[at];
        if group.kind == GroupKind::Gone || group.begins > generation {
            return Some(group.gone);
        }
        let to = self.begin_uncopied(group, generation)?;
        if to == group.gone || to > group.kept_to {
            return Some(to);
        }
        let old = self.last_old_copy(group, generation, to);
        let base = group.bases.first_from(old, generation, self.writer.durable_through()).map(|base| base.slot);
        Some(base.map_or(to, |base| base.min(to)))
    }

    /// Among the copied slots up to `to`, the last whose copy is itself in the oldest segment; otherwise the last
    /// removed slot.
    fn last_old_copy(&self, group: &Group, generation: u64, to: Slot) -> Slot {
        debug_assert!(group.gone < to && to <= group.kept_to);
        if let Some(found) = group.old_copy.get().filter(|(cached, up_to, _)| (*cached, *up_to) == (generation, to)) {
            return found.2;
        }
        let is_old =
            |slot: &u64| self.index.get(group.names.uid, *slot).is_none_or(|place| place.generation <= generation);
        let last = (group.gone.0 + 1..=to.0).rev().find(is_old).map_or(group.gone, Slot);
        group.old_copy.set(Some((generation, to, last)));
        last
    }

    /// Why a group blocks reclaiming the oldest segment, if it does.
    pub(super) fn keeps(&self, at: GroupIdx, generation: u64, window: Window) -> Option<Keeps> {
        let group = &self.groups[at];
        if group.kind == GroupKind::Gone || group.begins > generation {
            return None;
        }
        if self.last_in(group, generation) > group.replica.log().chosen() {
            return Some(Keeps::Unchosen);
        }
        match self.begin_without(at, generation) {
            None => Some(Keeps::Summary),
            Some(begin) if begin == group.gone => None,
            Some(begin) => self.needs(at, group.anchor_at(begin).expect("the log begins at an anchor"), window),
        }
    }

    /// Why a group's log cannot be trimmed up to an anchor; `None` if it can.
    pub(super) fn needs(&self, at: GroupIdx, up_to: &Anchor, window: Window) -> Option<Keeps> {
        let (group, slot) = (&self.groups[at], up_to.slot);
        let checkpoints = &group.checkpoints;
        // A replica that needs trimmed entries gets the newest checkpoint. If the log began after that checkpoint, the
        // replica would be stuck until the next one, which might never be taken while it is stuck. On-demand
        // checkpoints are exempt: they are taken for that replica.
        let uncovered = checkpoints.is_periodic() && slot > checkpoints.slot();
        if (uncovered || slot > group.consumed()) && !is(Bug::MachinesAreForgotten) {
            return Some(Keeps::Machine);
        }
        // Without checkpoints, a lagging state machine can catch up only from the log. Also, a voter may need a witness
        // to learn that a value it holds is chosen, so a witness retains such slots while it has space.
        let has_machine = group.has_machine();
        let informs_voters = group.replica.is_witness() && !self.writer.bytes_over_limit();
        let serves_voters = has_machine && !checkpoints.taken && !is(Bug::SegmentsGoUnasked) || informs_voters;
        if serves_voters && slot > group.replica.low() {
            return Some(Keeps::Voter);
        }
        let hold_entries = self.checkpoints.policy.hold(self.writer.bytes_live());
        if slot > group.unpinned(hold_entries, self.served_from(group)) {
            return Some(Keeps::Reader);
        }
        self.is_promised(group, up_to, window).then_some(Keeps::Promise)
    }

    /// Whether a group's retention policy covers any entry up to an anchor.
    fn is_promised(&self, group: &Group, up_to: &Anchor, window: Window) -> bool {
        if up_to.next_index <= group.first_index().max(group.trimmed) || is_any(AnyBug::PromisesToKeepAreIgnored) {
            return false;
        }
        let (newer_bytes, newer_slots) = (group.written - up_to.written, group.apply.slot.0 - up_to.slot.0);
        match self.keep_of(group) {
            None => false,
            Some(Keep::UntilTrimmed) => true,
            Some(Keep::Window) if is_any(AnyBug::WindowsCountNeighbours) => {
                self.writer.bytes_live() <= self.retention.bytes
            }
            Some(Keep::Window) => newer_bytes < window.bytes && newer_slots < window.slots,
        }
    }

    /// The slot after which peers catching up from a checkpoint need a group's log. Without this the log could be
    /// trimmed past a large checkpoint during its transfer. Ignored when space is short, so that such peers never cause
    /// rejections.
    fn served_from(&self, group: &Group) -> Option<Slot> {
        let has_room = self.checkpoints.policy.has_room(self.writer.bytes_live())
            && self.writer.starved().is_none()
            && self.index_bytes() <= self.retention.index_bytes_max;
        group.checkpoints.served_from(self.now_ns).filter(|_| has_room)
    }

    /// Unblocks the oldest segment of a WAL over budget: requests checkpoints, re-appends unchosen values, and compacts
    /// the remaining live records.
    fn unpin_oldest(&mut self) {
        let Some(oldest) = self.writer.oldest().filter(|oldest| oldest.sealed) else { return };
        if !self.wants_disk_back() && !self.trim_is_ordered(oldest.generation) {
            return;
        }
        let window = self.window();
        let keeps: Vec<(GroupIdx, Keeps)> =
            self.groups.indexes().filter_map(|at| Some((at, self.keeps(at, oldest.generation, window)?))).collect();
        self.tell_what_keeps(&keeps);
        let mut retaining = Vec::new();
        for (at, keeps) in &keeps {
            match keeps {
                Keeps::Machine if self.groups[*at].checkpoints.is_periodic() => self.want_checkpoint(*at),
                Keeps::Unchosen => self.rewrite_unchosen(*at, oldest.generation),
                Keeps::Summary => {}
                Keeps::Machine | Keeps::Voter | Keeps::Reader | Keeps::Promise => retaining.push(*at),
            }
        }
        if !retaining.is_empty() && retaining.len() == keeps.len() {
            self.begin_cleaning(oldest, &retaining, window);
        }
    }

    /// Reports what blocks trimming a full WAL.
    fn tell_what_keeps(&mut self, keeps: &[(GroupIdx, Keeps)]) {
        // Ignore missing summaries: they will be written soon.
        let lasting = keeps.iter().find(|(_, keeps)| *keeps != Keeps::Summary);
        let Some((at, keeps)) = lasting.filter(|_| self.writer.bytes_over_limit()) else { return };
        if self.now_ns < self.checkpoints.log_full_again_ns {
            return;
        }
        self.checkpoints.log_full_again_ns = self.now_ns + LOG_FULL_AGAIN_NS;
        let group = &self.groups[*at];
        let (group, why) = (group.names.id, keeps.text(group.checkpoints.is_periodic(), self.keep_of(group)));
        tracing::error!(group, why, "the WAL is at wal_mib_max and cannot be trimmed: rejecting proposals");
        self.tell_event(Event::LogFull { shard: self.shard.0, group, why: why.into() });
    }

    fn rewrite_unchosen(&mut self, at: GroupIdx, generation: u64) {
        let group = &mut self.groups[at];
        let moved =
            |slot: Slot| self.index.get(group.names.uid, slot.0).is_none_or(|place| place.generation > generation);
        let log = group.replica.log();
        let old: Vec<Slot> = (log.chosen().0 + 1..=log.last().0).map(Slot).filter(|slot| !moved(*slot)).collect();
        // The index does not yet reflect records in flight, which may be a value's newest location.
        let in_flight = group.durable != group.appended;
        if group.checkpoints.rewritten_for == generation
            || old.is_empty()
            || in_flight
            || self.writer.starved().is_some()
        {
            return;
        }
        mark(Mark::UnchosenRewritten);
        group.checkpoints.rewritten_for = generation;
        self.act(at, &[], |r, out| old.into_iter().for_each(|slot| r.append_again(slot, out)));
    }

    /// Reports trimmed entries, from index `first_before` on, that were never read. At most once an hour per group.
    fn note_unread(&mut self, at: GroupIdx, first_before: u64) {
        let now_ns = self.now_ns;
        let group = &self.groups[at];
        let has_reader = group.has_machine();
        let is_window = self.keep_of(group) == Some(Keep::Window);
        let (first, end) = (first_before.max(group.unread.next).max(group.trimmed), group.first_index());
        let group = &mut self.groups[at];
        if first < end && is_window && !has_reader {
            let lost = &mut group.unread.lost;
            *lost = if lost.1 == 0 { (first, end) } else { (lost.0.min(first), end) };
        }
        let Unread { lost: (first, end), told_ns, .. } = group.unread;
        if end > 0 && (told_ns == 0 || now_ns >= told_ns + UNREAD_AGAIN_NS) {
            (group.unread.lost, group.unread.told_ns) = ((0, 0), now_ns);
            assert!(first < end, "the range of unread entries is not empty");
            let (id, last): (GroupId, u64) = (group.names.id, end - 1);
            tracing::warn!(
                group = id,
                first,
                last,
                "entries left the group's retention window without being read on this node: change the retention with \
                 `synod group keep`"
            );
            self.tell_event(Event::EntriesUnread { group: id, first, last });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::started_with;

    #[test]
    fn the_more_groups_there_are_the_less_often_they_are_asked_what_they_need() {
        for groups in [1, 1000] {
            let mut shard = started_with(groups);
            let all = shard.groups.len() as u64;
            let mut look_at = |ns: u64| {
                shard.now_ns = ns;
                shard.look_through_log();
                shard.retention.looked.at_ns
            };
            let begin = 1 << 60;
            let rest = LOOK_NS * LOOK_IDLE_TIMES * LOOK_IDLE_TIMES * all;
            assert_eq!(look_at(begin), begin);
            assert_eq!(look_at(begin + rest - 1), begin, "{groups} groups are asked too soon");
            assert_eq!(look_at(begin + rest), begin + rest);
        }
    }
}
