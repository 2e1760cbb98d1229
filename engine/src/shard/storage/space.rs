//! Admission by space: divides `wal_mib_max` among `until_trimmed` groups, retention windows, summaries and compaction.
//!
//! Invariant: `until_trimmed` groups never take the space that other groups and compaction need.

pub(crate) mod spare_segments;

use synod_wal::recover::SegmentInfo;

use super::account::SLACK_DIVISOR;
use super::account::segment_overhead;
use super::retention::is_kept;
use super::scan::RetentionScan;
use super::summaries::summaries_bytes;
use super::wal::Wal;
use super::wal::pressure::{Pressure, RESERVED_SEGMENTS};
use crate::api::limits::{REQUEST_BYTES, SESSION_BYTES, SUMMARIES_DIVISOR, SUMMARY_BYTES};
use crate::api::outcome::Overload;
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use spare_segments::SpareSegments;

/// The WAL shrinks once groups that have left the shard take more than 1/N of it.
const DEPARTED_DIVISOR: u64 = 4;
/// The interval between log messages about rejected sessions, and between those about a full WAL.
const REPORT_NS: u64 = 60_000_000_000;

/// Index memory per slot, in bytes.
const SLOT_BYTES: u64 = 40;

/// The minimum retention of a group with `Retention::Window`: its newest `bytes` or `slots`, whichever is less.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetentionWindow {
    pub(super) bytes: u64,
    /// The number of slots that fit in the group's share of index memory.
    pub(super) slots: u64,
}

impl RetentionWindow {
    pub(super) const UNLIMITED: Self = Self { bytes: u64::MAX, slots: u64::MAX };
}

/// How a WAL's space is divided and used.
#[derive(Debug)]
pub(crate) struct Space {
    /// The target WAL size, unless retention policies require more.
    retain_bytes: u64,
    spares: SpareSegments,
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

impl Space {
    pub(crate) fn new(retain_bytes: u64) -> Self {
        Self {
            retain_bytes,
            spares: SpareSegments::default(),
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

impl Space {
    /// Accounts for a group leaving the shard. Once departed groups take much of the WAL, it shrinks, even below
    /// `retain_mib`.
    pub(crate) fn account_departure(&mut self, group: &Group, wal: &Wal, scan: &mut RetentionScan) {
        self.departed_bytes += group.retained_bytes();
        if self.departed_bytes > wal.writer().segment_capacity().max(wal.writer().bytes_live() / DEPARTED_DIVISOR) {
            self.shrink_before = wal.writer().newest_generation();
            scan.schedule();
        }
    }

    /// Whether the oldest segment's file is to be deleted rather than reused.
    pub(super) fn is_shrinking(&self, wal: &Wal) -> bool {
        self.shares_full_disk()
            || self.crowds_checkpoints()
            || wal.writer().oldest().is_some_and(|oldest| oldest.generation < self.shrink_before)
    }

    /// How much log each group with `Retention::Window` retains on this shard.
    pub(super) fn retention_window(&self, groups: &Groups, wal: &Wal) -> RetentionWindow {
        self.window_among(groups.user_groups().count(), groups, wal)
    }

    /// Each group's window if the shard had `count` groups.
    pub(super) fn window_among(&self, count: usize, groups: &Groups, wal: &Wal) -> RetentionWindow {
        let count = count.max(1) as u64;
        // The same estimate as in `index_bytes`.
        let slots = wal.index_bytes_max() as u64 / SLOT_BYTES;
        RetentionWindow {
            bytes: self.retain_bytes.min(self.room_for_windows(groups, wal)) / count,
            slots: slots / count,
        }
    }

    /// Whether the WAL is so large that checkpoints and compaction should shorten it.
    pub(super) fn is_over_disk_budget(&self, wal: &Wal) -> bool {
        wal.writer().bytes_live() > self.retain_bytes
            || wal.is_disk_full()
            || wal.index_pressure() >= Pressure::High
            || self.is_shrinking(wal)
    }

    /// How much WAL the shard aims to keep: `retain_mib`.
    pub(crate) fn retain_bytes(&self) -> u64 {
        self.retain_bytes
    }

    /// Reclaims the oldest segment: deletes its file, or keeps it for reuse. The caller has checked that the
    /// segment has no live record (`retention.rs`).
    pub(super) fn reclaim_segment(&mut self, oldest: SegmentInfo, groups: &Groups, wal: &mut Wal) {
        assert!(oldest.sealed, "only sealed segments are reclaimed");
        let is_shrinking = self.is_shrinking(wal);
        wal.remove_segment(oldest.generation, is_shrinking);
        self.size_reserve(groups, wal);
        if is_shrinking {
            // A smaller WAL needs a smaller reserve.
            wal.discard_surplus();
        }
        self.departed_bytes = self.departed_bytes.saturating_sub(oldest.bytes_used);
    }

    /// The bytes by which the WAL may grow before compaction must have made room.
    pub(super) fn wal_headroom(&self, wal: &Wal) -> u64 {
        let is_pressed = wal.is_full() || self.is_shrinking(wal) || wal.index_pressure() >= Pressure::High;
        if is_pressed { 0 } else { wal.writer().bytes_max() - wal.writer().bytes_live() }
    }

    /// Whether a report of the WAL at its limit is due. If so, it counts as done.
    pub(super) fn take_log_full_report(&mut self, cx: &Context, wal: &Wal) -> bool {
        let is_due = wal.writer().bytes_over_limit() && cx.now_ns >= self.log_full_report_ns;
        if is_due {
            self.log_full_report_ns = cx.now_ns + REPORT_NS;
        }
        is_due
    }

    /// The most that the groups' windows may retain together. With more, a WAL at its limit could have too little
    /// waste to be compacted, and would reject proposals for good.
    pub(super) fn room_for_windows(&self, groups: &Groups, wal: &Wal) -> u64 {
        // The oldest and the open segment are only partly within the windows.
        self.room_beside(2, groups, wal).saturating_sub(wal.writer().bytes_max() / SLACK_DIVISOR)
    }

    /// The bytes of values that the WAL holds at its limit, if `reserved` segments hold none.
    pub(super) fn room_beside(&self, reserved: u64, groups: &Groups, wal: &Wal) -> u64 {
        let segments = wal.writer().segments_max().saturating_sub(reserved);
        segments * wal.writer().segment_capacity().saturating_sub(segment_overhead(groups, wal))
    }

    /// The WAL bytes of a group's entries that are neither trimmed nor truncated.
    pub(crate) fn untrimmed_bytes(&self, group: &Group, wal: &Wal) -> u64 {
        let released = group.last_slot_before(group.released_index());
        wal.copy_bytes(group, released, group.replica.log().last())
    }

    /// Bytes that `until_trimmed` groups may still write before their proposals are rejected.
    pub(crate) fn room_until_trimmed(&self, cx: &Context, groups: &Groups, wal: &Wal) -> u64 {
        self.room_beside_windows(self.retention_window(groups, wal), cx, groups, wal)
    }

    /// The same for a group that is not on the shard yet. Its arrival makes each window smaller.
    pub(crate) fn room_for_new_group(&self, cx: &Context, groups: &Groups, wal: &Wal) -> u64 {
        self.room_beside_windows(self.window_among(groups.user_groups().count() + 1, groups, wal), cx, groups, wal)
    }

    /// The bytes that all `until_trimmed` groups together may keep.
    pub(super) fn budget_until_trimmed(&self, cx: &Context, groups: &Groups, wal: &Wal) -> u64 {
        self.budget_beside_windows(self.retention_window(groups, wal), cx, groups, wal)
    }

    fn budget_beside_windows(&self, window: RetentionWindow, cx: &Context, groups: &Groups, wal: &Wal) -> u64 {
        let others = groups.user_groups().filter(|group| !is_kept(group, cx)).count() as u64;
        let compaction = if others > 0 { wal.writer().bytes_max() / SLACK_DIVISOR } else { 0 };
        let taken = others * window.bytes + compaction + summaries_bytes(groups);
        self.room_beside(RESERVED_SEGMENTS, groups, wal).saturating_sub(taken)
    }

    fn room_beside_windows(&self, window: RetentionWindow, cx: &Context, groups: &Groups, wal: &Wal) -> u64 {
        let kept =
            groups.user_groups().filter(|group| is_kept(group, cx)).map(|group| self.untrimmed_bytes(group, wal));
        self.budget_beside_windows(window, cx, groups, wal).saturating_sub(kept.sum())
    }

    /// Refreshes the space measurement that admission control uses.
    pub(super) fn measure_space(
        &mut self,
        is_over_budget: bool,
        queued_bytes: usize,
        cx: &Context,
        groups: &Groups,
        wal: &Wal,
    ) {
        self.log_bytes = wal.writer().bytes_live();
        if !is_over_budget && self.log_bytes < wal.writer().bytes_max() / 8 {
            self.until_trimmed_left = u64::MAX;
            self.full_since_ns = None;
            return;
        }
        self.until_trimmed_left = self.room_until_trimmed(cx, groups, wal);
        let is_full = groups.iter().any(|group| self.overload_for(group, queued_bytes, cx, wal).is_some());
        self.full_since_ns = if is_full { self.full_since_ns.or(Some(cx.now_ns)) } else { None };
    }

    /// Whether this is an `until_trimmed` group and such groups have used up their space. All bytes admitted since the
    /// last measurement, possibly several segments, are charged to them.
    fn is_out_of_space(&self, group: &Group, queued_bytes: usize, cx: &Context, wal: &Wal) -> bool {
        let since = wal.writer().bytes_live().saturating_sub(self.log_bytes) + queued_bytes as u64;
        since >= self.until_trimmed_left && is_kept(group, cx)
    }

    /// How long some group on this shard has been rejecting proposals for lack of space.
    pub(crate) fn full_for_ns(&self, cx: &Context) -> u64 {
        self.full_since_ns.map_or(0, |since| cx.now_ns.saturating_sub(since))
    }

    /// Reserves space in the group's summary record for a session or a request id, if available. Recounts all groups
    /// only when the quota runs out.
    pub(crate) fn admit_to_summary(&mut self, bytes: u64, cx: &Context, groups: &Groups, wal: &Wal) -> bool {
        if self.summary_bytes_left < bytes {
            let size = |Group { apply, .. }: &Group| {
                SUMMARY_BYTES
                    + SESSION_BYTES * apply.sessions.len() as u64
                    + REQUEST_BYTES * apply.lone_request_count() as u64
            };
            let left =
                (wal.writer().bytes_max() / SUMMARIES_DIVISOR).saturating_sub(groups.user_groups().map(size).sum());
            // Keep the quota of summary bytes small: leaders on other nodes open sessions too.
            self.summary_bytes_left = left.min(bytes * groups.len() as u64);
            if left < bytes && cx.now_ns >= self.report_ns {
                self.report_ns = cx.now_ns + REPORT_NS;
                tracing::error!(
                    sessions = groups.user_groups().map(|group| group.apply.sessions.len()).sum::<usize>(),
                    "rejecting new sessions and new clients' request ids: the groups' summaries take a fifth of \
                     wal_mib_max. Close sessions, lower sessions_max, session_idle_seconds or request_id_seconds, \
                     raise wal_mib_max, or use more shards"
                );
            }
        }
        if self.summary_bytes_left < bytes {
            return false;
        }
        self.summary_bytes_left -= bytes;
        true
    }

    /// The storage limit (disk, WAL size or index size) that keeps the group's log from growing, if any.
    pub(crate) fn overload_for(&self, group: &Group, queued_bytes: usize, cx: &Context, wal: &Wal) -> Option<Overload> {
        let is_over_budget = || self.is_out_of_space(group, queued_bytes, cx, wal).then_some(Overload::Log);
        let overload = wal.overload().or_else(is_over_budget)?;
        match overload {
            Overload::Disk => mark(Mark::DiskFull),
            Overload::Log => mark(Mark::LogOverLimit),
            _ => {}
        }
        Some(overload)
    }
}
