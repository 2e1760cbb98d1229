//! Divides `wal_mib_max` among `until_trimmed` groups, retention windows, summaries and compaction.
//!
//! Invariant: `until_trimmed` groups never take the space that other groups and compaction need.

use synod_core::Slot;
use synod_wal::PAGE_BYTES;
use synod_wal::record::RECORD_HEADER_BYTES;
use synod_wal::recover::SegmentInfo;

use super::Storage;
use super::retention::{RetentionWindow, retention_policy};
use super::summaries::summaries_bytes;
use crate::api::keep::Retention;
use crate::api::limits::{REQUEST_BYTES, SESSION_BYTES, SUMMARIES_DIVISOR, SUMMARY_BYTES, SUMMARY_SPACING};
use crate::api::outcome::Overload;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::anchors::{Anchor, WRITTEN_AT_START};

/// Segments reserved for votes and compaction copies.
const RESERVED_SEGMENTS: u64 = 4;
/// A full WAL is compacted if that frees at least 1/N of it.
const COMPACTION_DIVISOR: u64 = 16;
/// The WAL shrinks once groups that have left the shard take more than 1/N of it.
const DEPARTED_DIVISOR: u64 = 4;
/// The record size of a value without user entries, such as the command that opens a session.
const COMMAND_BYTES: u64 = RECORD_HEADER_BYTES as u64 + 16;
/// The interval between log messages about rejected sessions.
const REPORT_NS: u64 = 60_000_000_000;

/// The last measurement of WAL space usage.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpaceUsage {
    /// Bytes that groups with `until_trimmed` may still add.
    until_trimmed_left: u64,
    /// The WAL's size at the last measurement.
    log_bytes: u64,
    /// Bytes that sessions and request ids may still add to the groups' summary records.
    summary_bytes_left: u64,
    /// Bytes of groups that have left the shard, minus the segments reclaimed since.
    departed_bytes: u64,
    /// Segments before this generation are deleted as soon as possible.
    shrink_before: u64,
    /// Since when some group has rejected proposals for lack of space.
    full_since_ns: Option<u64>,
    report_ns: u64,
}

impl Default for SpaceUsage {
    fn default() -> Self {
        Self {
            until_trimmed_left: u64::MAX,
            log_bytes: 0,
            summary_bytes_left: 0,
            departed_bytes: 0,
            shrink_before: 0,
            full_since_ns: None,
            report_ns: 0,
        }
    }
}

/// A position in a group's log: a slot, and [`Anchor::written`] after it.
pub(super) type LogPosition = (Slot, u64);

impl Group {
    /// The start of the group's log. No anchor record marks it if entries precede the group's first summary.
    pub(super) fn log_start(&self) -> LogPosition {
        let slot = self.retention.reclaimed_to;
        (slot, self.anchor_at(slot).map_or(WRITTEN_AT_START, |anchor| anchor.written))
    }

    /// WAL bytes that the group's retained entries use.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.records.written.saturating_sub(self.log_start().1)
    }

    /// Bytes that compaction writes for the range between two positions: entries, commands and intermediate states.
    pub(super) fn copy_bytes(&self, (from, written_from): LogPosition, (to, written_to): LogPosition) -> u64 {
        let batches_to = |slot: Slot| self.indexes.partition_point(|(first, _)| *first <= slot) as u64;
        let commands = to.0.saturating_sub(from.0).saturating_sub(batches_to(to).saturating_sub(batches_to(from)));
        let states = self.retention.anchors.bytes_within(from..to) + self.retention.bases.bytes_within(from..to);
        written_to.saturating_sub(written_from) + commands * COMMAND_BYTES + states
    }

    /// Bytes left after compaction, if the log may begin at any anchor that satisfies `may_begin`.
    pub(super) fn live_bytes(&self, may_begin: impl Fn(&Anchor) -> bool) -> u64 {
        let last = self.last_anchors(may_begin).max_by_key(|anchor| anchor.slot);
        let begin = last.map_or(self.log_start(), |anchor| (anchor.slot, anchor.written));
        self.copy_bytes(begin, (self.apply.slot, self.records.written))
    }
}

impl Storage {
    /// Accounts for a group leaving the shard. Once departed groups take much of the WAL, it shrinks, even below
    /// `retain_mib`.
    pub(crate) fn account_departure(&mut self, group: &Group) {
        self.space.departed_bytes += group.retained_bytes();
        if self.space.departed_bytes > self.writer.segment_capacity().max(self.writer.bytes_live() / DEPARTED_DIVISOR) {
            self.space.shrink_before = self.writer.newest_generation();
            self.schedule_retention_scan();
        }
    }

    /// Whether the oldest segment's file is to be deleted rather than reused.
    pub(super) fn is_shrinking(&self) -> bool {
        self.writer.oldest().is_some_and(|oldest| oldest.generation < self.space.shrink_before)
    }

    /// Reclaims the oldest segment: deletes its file, or keeps it for reuse.
    pub(super) fn reclaim_segment(&mut self, oldest: SegmentInfo) {
        assert!(oldest.sealed, "only sealed segments are reclaimed");
        self.scattered.forget(oldest.generation);
        if self.is_shrinking() {
            self.writer.shrink(oldest.generation, &mut self.disk_ops);
        } else {
            self.writer.release(oldest.generation, &mut self.disk_ops);
        }
        self.space.departed_bytes = self.space.departed_bytes.saturating_sub(oldest.bytes_used);
    }

    /// Whether the WAL is near a limit at which proposals are rejected.
    pub(super) fn is_short_of_space(&self) -> bool {
        self.writer.bytes_live() >= self.writer.bytes_max() / 2
            || self.writer.out_of_space().is_some()
            || self.index_bytes() > self.retention.index_bytes_max
    }

    /// Whether compacting the whole WAL would free enough space. Walks all anchors: too expensive for every retention
    /// scan.
    pub(super) fn compaction_frees(&self, window: RetentionWindow, cx: &Context, groups: &Groups) -> bool {
        let live = |group: &Group| group.live_bytes(|anchor| self.trim_blocker(group, anchor, window, cx).is_none());
        let live = groups.iter().map(live).sum::<u64>() + summaries_bytes(groups);
        // Overhead and unused segment tails do not count: compaction does not reduce them.
        let overhead = self.segment_overhead(groups);
        let sealed = self.writer.segments().filter(|segment| segment.sealed);
        let used: u64 = sealed.map(|segment| segment.bytes_used.saturating_sub(overhead)).sum();
        live + self.writer.bytes_live() / COMPACTION_DIVISOR <= used
    }

    /// Bytes per segment that compaction cannot free: the header, and a share of the summaries.
    fn segment_overhead(&self, groups: &Groups) -> u64 {
        2 * PAGE_BYTES as u64 + summaries_bytes(groups).min(self.writer.segment_capacity() / SUMMARY_SPACING)
    }

    /// The most that the groups' windows may retain together. With more, a WAL at its limit could have too little
    /// waste to be compacted, and would reject proposals for good.
    pub(super) fn room_for_windows(&self, groups: &Groups) -> u64 {
        // The oldest and the open segment are only partly within the windows.
        self.room_beside(2, groups).saturating_sub(self.writer.bytes_max() / COMPACTION_DIVISOR)
    }

    /// The bytes of values that the WAL holds at its limit, if `reserved` segments hold none.
    fn room_beside(&self, reserved: u64, groups: &Groups) -> u64 {
        let segments = self.writer.segments_max().saturating_sub(reserved);
        segments * self.writer.segment_capacity().saturating_sub(self.segment_overhead(groups))
    }

    /// Bytes that `until_trimmed` groups may still write before their proposals are rejected.
    pub(crate) fn room_until_trimmed(&self, cx: &Context, groups: &Groups) -> u64 {
        let (mut kept, mut others) = (0, 0);
        for group in groups.user_groups() {
            match retention_policy(group, cx) {
                Some(Retention::UntilTrimmed) => {
                    kept += group.live_bytes(|anchor| anchor.next_index <= group.released_index())
                }
                Some(Retention::Window) | None => others += 1,
            }
        }
        let compaction = if others > 0 { self.writer.bytes_max() / COMPACTION_DIVISOR } else { 0 };
        let taken = kept + others * self.retention_window(groups).bytes + compaction + summaries_bytes(groups);
        self.room_beside(RESERVED_SEGMENTS, groups).saturating_sub(taken)
    }

    /// Refreshes the space measurement that admission control uses.
    pub(super) fn measure_space(&mut self, queued_bytes: usize, cx: &Context, groups: &Groups) {
        self.space.log_bytes = self.writer.bytes_live();
        if !self.is_over_budget(groups) && self.space.log_bytes < self.writer.bytes_max() / 8 {
            (self.space.until_trimmed_left, self.space.full_since_ns) = (u64::MAX, None);
            return;
        }
        self.space.until_trimmed_left = self.room_until_trimmed(cx, groups);
        let is_full = groups.iter().any(|group| self.overload_for(group, queued_bytes, cx).is_some());
        self.space.full_since_ns = if is_full { self.space.full_since_ns.or(Some(cx.now_ns)) } else { None };
    }

    /// Whether this is an `until_trimmed` group and such groups have used up their space. All bytes admitted since the
    /// last measurement, possibly several segments, are charged to them.
    fn is_out_of_space(&self, group: &Group, queued_bytes: usize, cx: &Context) -> bool {
        let since = self.writer.bytes_live().saturating_sub(self.space.log_bytes) + queued_bytes as u64;
        since >= self.space.until_trimmed_left && retention_policy(group, cx) == Some(Retention::UntilTrimmed)
    }

    /// How long some group on this shard has been rejecting proposals for lack of space.
    pub(crate) fn full_for_ns(&self, cx: &Context) -> u64 {
        self.space.full_since_ns.map_or(0, |since| cx.now_ns.saturating_sub(since))
    }

    /// Reserves space in the group's summary record for a session or a request id, if available. Recounts all groups
    /// only when the quota runs out.
    pub(crate) fn admit_to_summary(&mut self, bytes: u64, cx: &Context, groups: &Groups) -> bool {
        if self.space.summary_bytes_left < bytes {
            let size = |Group { apply, .. }: &Group| {
                SUMMARY_BYTES
                    + SESSION_BYTES * apply.sessions.len() as u64
                    + REQUEST_BYTES * apply.request_clients() as u64
            };
            let left =
                (self.writer.bytes_max() / SUMMARIES_DIVISOR).saturating_sub(groups.user_groups().map(size).sum());
            // Keep the quota of summary bytes small: leaders on other nodes open sessions too.
            self.space.summary_bytes_left = left.min(bytes * groups.len() as u64);
            if left < bytes && cx.now_ns >= self.space.report_ns {
                self.space.report_ns = cx.now_ns + REPORT_NS;
                tracing::error!(
                    sessions = groups.user_groups().map(|group| group.apply.sessions.len()).sum::<usize>(),
                    "rejecting new sessions and new clients' request ids: the groups' summaries take a fifth of \
                     wal_mib_max. Close sessions, lower sessions_max, session_idle_seconds or request_id_seconds, \
                     raise wal_mib_max, or use more shards"
                );
            }
        }
        self.space.summary_bytes_left.checked_sub(bytes).map(|left| self.space.summary_bytes_left = left).is_some()
    }

    /// The storage limit (disk, WAL size or index size) that keeps the group's log from growing, if any.
    pub(crate) fn overload_for(&self, group: &Group, queued_bytes: usize, cx: &Context) -> Option<Overload> {
        if self.writer.out_of_space().is_some() {
            mark(Mark::DiskFull);
            Some(Overload::Disk)
        } else if self.writer.bytes_over_limit() || self.is_out_of_space(group, queued_bytes, cx) {
            mark(Mark::LogOverLimit);
            Some(Overload::Log)
        } else if self.index_bytes() > 2 * self.retention.index_bytes_max {
            Some(Overload::Index)
        } else {
            None
        }
    }
}
