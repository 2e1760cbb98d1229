//! Admission by space: divides `wal_mib_max` among `until_trimmed` groups, retention windows, summaries and compaction.
//!
//! Invariant: `until_trimmed` groups never take the space that other groups and compaction need.

use synod_wal::recover::SegmentInfo;

use super::Storage;
use super::account::SLACK_DIVISOR;
use super::retention::{RetentionWindow, retention_policy};
use super::summaries::summaries_bytes;
use crate::api::keep::Retention;
use crate::api::limits::{REQUEST_BYTES, SESSION_BYTES, SUMMARIES_DIVISOR, SUMMARY_BYTES};
use crate::api::outcome::Overload;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::context::events::Event;
use crate::shard::group::Group;
use crate::shard::groups::Groups;

/// Segments reserved for values in flight and compaction copies.
pub(crate) const RESERVED_SEGMENTS: u64 = 4;
/// The WAL shrinks once groups that have left the shard take more than 1/N of it.
const DEPARTED_DIVISOR: u64 = 4;
/// The interval between log messages about rejected sessions, and between those about a full WAL.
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
    log_full_report_ns: u64,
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
            log_full_report_ns: 0,
        }
    }
}

/// How close a shard is to the nearest of its limits: `wal_mib_max`, twice `index_mib`, and the disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Pressure {
    Low,
    /// Above half: entries are no longer kept merely to spare a peer a checkpoint transfer.
    Medium,
    /// Above three quarters: holds end, and compaction runs without pauses.
    High,
    /// Proposals are rejected.
    Full,
}

impl Pressure {
    fn of(used: u64, limit: u64) -> Self {
        match used {
            _ if used <= limit / 2 => Self::Low,
            _ if used <= limit / 4 * 3 => Self::Medium,
            _ if used <= limit => Self::High,
            _ => Self::Full,
        }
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
        self.shares_full_disk()
            || self.crowds_checkpoints()
            || self.writer.oldest().is_some_and(|oldest| oldest.generation < self.space.shrink_before)
    }

    /// Reclaims the oldest segment: deletes its file, or keeps it for reuse. The caller has checked that the
    /// segment has no live record (`retention.rs`). The file stays untouched until the superblock no longer names it.
    pub(super) fn reclaim_segment(&mut self, oldest: SegmentInfo, groups: &Groups) {
        assert!(oldest.sealed, "only sealed segments are reclaimed");
        self.scattered.forget(oldest.generation);
        self.superblock.schedule();
        if self.is_shrinking() {
            self.writer.shrink(oldest.generation, &mut self.disk_ops);
            self.size_reserve(groups);
            // A smaller WAL needs a smaller reserve.
            self.writer.discard_surplus(&mut self.disk_ops);
        } else {
            self.writer.release(oldest.generation, &mut self.disk_ops);
            self.size_reserve(groups);
        }
        self.space.departed_bytes = self.space.departed_bytes.saturating_sub(oldest.bytes_used);
    }

    pub(super) fn pressure(&self) -> Pressure {
        match self.writer.out_of_space() {
            Some(_) => Pressure::Full,
            None => Pressure::of(self.writer.bytes_live(), self.writer.bytes_max()).max(self.index_pressure()),
        }
    }

    pub(super) fn index_pressure(&self) -> Pressure {
        Pressure::of(self.index_bytes() as u64, 2 * self.retention.index_bytes_max as u64)
    }

    /// Whether the shard rejects all proposals for lack of space.
    pub(crate) fn is_full(&self) -> bool {
        self.pressure() == Pressure::Full
    }

    /// Whether the WAL or its index has reached its configured limit.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.writer.bytes_over_limit() || self.index_pressure() == Pressure::Full
    }

    /// Whether the values that leaders had in flight at the limit have had their room too.
    pub(super) fn is_beyond_limit(&self) -> bool {
        self.writer.bytes_live() > self.writer.bytes_max() + RESERVED_SEGMENTS * self.writer.segment_bytes()
            || self.index_bytes() > 3 * self.retention.index_bytes_max
    }

    /// The bytes by which the WAL may grow before compaction must have made room.
    pub(super) fn wal_headroom(&self) -> u64 {
        let is_pressed = self.is_full() || self.is_shrinking() || self.index_pressure() >= Pressure::High;
        if is_pressed { 0 } else { self.writer.bytes_max() - self.writer.bytes_live() }
    }

    /// Reports why a WAL at its limit does not shrink.
    pub(super) fn report_log_full(&mut self, cx: &Context, groups: &Groups) {
        if self.writer.bytes_over_limit() && !self.compaction.is_active() && cx.now_ns >= self.space.log_full_report_ns
        {
            self.space.log_full_report_ns = cx.now_ns + REPORT_NS;
            let (group, why) = self.advice(Overload::Log, cx, groups);
            tracing::error!(group, why, "the WAL is at wal_mib_max and cannot be trimmed: rejecting proposals");
            cx.emit_event(Event::LogFull { shard: cx.shard, group, why });
        }
    }

    /// The most that the groups' windows may retain together. With more, a WAL at its limit could have too little
    /// waste to be compacted, and would reject proposals for good.
    pub(super) fn room_for_windows(&self, groups: &Groups) -> u64 {
        // The oldest and the open segment are only partly within the windows.
        self.room_beside(2, groups).saturating_sub(self.writer.bytes_max() / SLACK_DIVISOR)
    }

    /// The bytes of values that the WAL holds at its limit, if `reserved` segments hold none.
    fn room_beside(&self, reserved: u64, groups: &Groups) -> u64 {
        let segments = self.writer.segments_max().saturating_sub(reserved);
        segments * self.writer.segment_capacity().saturating_sub(self.segment_overhead(groups))
    }

    /// The WAL bytes of a group's entries that are neither trimmed nor truncated.
    pub(crate) fn untrimmed_bytes(&self, group: &Group) -> u64 {
        let released = group.last_slot_before(group.released_index());
        self.copy_bytes(group, released, group.replica.log().last())
    }

    /// Bytes that `until_trimmed` groups may still write before their proposals are rejected.
    pub(crate) fn room_until_trimmed(&self, cx: &Context, groups: &Groups) -> u64 {
        self.room_beside_windows(self.retention_window(groups), cx, groups)
    }

    /// The same for a group that is not on the shard yet. Its arrival makes each window smaller.
    pub(crate) fn room_for_new_group(&self, cx: &Context, groups: &Groups) -> u64 {
        self.room_beside_windows(self.window_among(groups.user_groups().count() + 1, groups), cx, groups)
    }

    fn room_beside_windows(&self, window: RetentionWindow, cx: &Context, groups: &Groups) -> u64 {
        let mut kept = 0;
        let mut others = 0;
        for group in groups.user_groups() {
            match retention_policy(group, cx) {
                Some(Retention::UntilTrimmed | Retention::Auto) => kept += self.untrimmed_bytes(group),
                Some(Retention::Window) | None => others += 1,
            }
        }
        let compaction = if others > 0 { self.writer.bytes_max() / SLACK_DIVISOR } else { 0 };
        let taken = kept + others * window.bytes + compaction + summaries_bytes(groups);
        self.room_beside(RESERVED_SEGMENTS, groups).saturating_sub(taken)
    }

    /// Refreshes the space measurement that admission control uses.
    pub(super) fn measure_space(&mut self, queued_bytes: usize, cx: &Context, groups: &Groups) {
        self.space.log_bytes = self.writer.bytes_live();
        if !self.is_over_budget(groups) && self.space.log_bytes < self.writer.bytes_max() / 8 {
            self.space.until_trimmed_left = u64::MAX;
            self.space.full_since_ns = None;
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
                    + REQUEST_BYTES * apply.lone_request_count() as u64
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
        if self.space.summary_bytes_left < bytes {
            return false;
        }
        self.space.summary_bytes_left -= bytes;
        true
    }

    /// The storage limit (disk, WAL size or index size) that keeps the group's log from growing, if any.
    pub(crate) fn overload_for(&self, group: &Group, queued_bytes: usize, cx: &Context) -> Option<Overload> {
        if self.writer.out_of_space().is_some() {
            mark(Mark::DiskFull);
            Some(Overload::Disk)
        } else if self.writer.bytes_over_limit() || self.is_out_of_space(group, queued_bytes, cx) {
            mark(Mark::LogOverLimit);
            Some(Overload::Log)
        } else if self.index_pressure() == Pressure::Full {
            Some(Overload::Index)
        } else {
            None
        }
    }
}
