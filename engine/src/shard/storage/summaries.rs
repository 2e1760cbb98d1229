//! Schedules summaries: WAL records with a group's promise, commit index and apply state.
//!
//! A segment can be reclaimed only once every group has a summary in a newer one. Together the summaries may exceed a
//! segment or the shard's frame memory, so they are spaced in proportion to their size and written in chunks.
//!
//! Invariants:
//! - Summaries alone never trigger more summaries: a shard without clients stops writing.
//! - The queue is refilled only when empty, and at most one chunk is in flight.

use std::collections::VecDeque;

use synod_wal::recover::SegmentInfo;

use super::retention::{BlockingGroup, TrimBlocker};
use super::wal::Wal;
use super::wal::ledger::{Grant, Purpose};
use super::wal::position::WalPosition;
use super::wal::pressure::Pressure;
use crate::api::limits::{SUMMARY_BYTES, SUMMARY_SPACING};
use crate::marks::{Mark, mark};
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;

/// Even a full WAL renews the group summaries only if it is at least this many times their size.
pub(super) const SPACING_MIN: u64 = 2;
/// The limit on bytes of group summaries in flight. Encoding more at once would delay commits.
const CHUNK_BYTES: usize = 256 << 10;

/// Interim summaries are written at most this often, and once the WAL has grown by this many times their size.
const INTERIM_INTERVAL_NS: u64 = 1_000_000_000;
const INTERIM_SPACING: u64 = 64;
/// Under a lighter load they follow new votes too, at no more than this rate.
const INTERIM_BYTES_PER_SECOND: u64 = 8 << 10;

/// The groups whose summaries are due.
#[derive(Debug, Default)]
pub(crate) struct SummaryQueue {
    groups: VecDeque<GroupIdx>,
    /// The WAL frame that holds the end of the last chunk of group summaries.
    frame: u64,
    /// The groups whose [interim summaries](crate::codec::persist::interim_header) are due.
    interim: VecDeque<GroupIdx>,
    interim_grant: Option<Grant>,
    /// When the need for interim summaries was last checked.
    checked_ns: u64,
    /// The WAL's end at that check.
    checked_end: WalPosition,
    /// The WAL's end when interim summaries were last queued.
    interim_end: WalPosition,
    /// Whether a replica has written a record since then.
    has_votes: bool,
    /// From this time on, [`INTERIM_BYTES_PER_SECOND`] allows interim summaries merely because of such a record.
    affordable_ns: u64,
}

impl SummaryQueue {
    pub(super) fn on_votes(&mut self) {
        self.has_votes = true;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }
}

impl Group {
    /// The size of the group's last summary record.
    fn summary_bytes(&self) -> u64 {
        self.retention.anchors.last().map_or(SUMMARY_BYTES, |anchor| u64::from(anchor.location.bytes))
    }
}

impl SummaryQueue {
    /// Queues the groups whose last summary is far enough behind. Called when a segment is opened.
    pub(super) fn schedule_summaries(&mut self, groups: &Groups, wal: &mut Wal) {
        if !self.groups.is_empty() {
            return;
        }
        let spacing = SUMMARY_SPACING * summaries_bytes(groups);
        let mut written = 0;
        // The newest segment from which on the WAL, without the new segment, has at least that size; 0 for none.
        let mut generation = 0;
        for segment in wal.writer().segments().rev().skip(1) {
            written += segment.bytes_used;
            if written >= spacing {
                generation = segment.generation;
                break;
            }
        }
        let is_due = |idx: &GroupIdx| {
            groups[*idx].retention.anchors.last().is_none_or(|last| last.location.generation <= generation)
        };
        self.groups = groups.live_groups().filter(is_due).collect();
        self.write_summaries(groups, wal);
    }

    /// Queues the groups whose missing summaries block the oldest segment. Needed because an idle or full WAL opens no
    /// segment. `is_awaited`: a trim or a repair waits for the segment to go.
    pub(super) fn renew_summaries(
        &mut self,
        oldest: SegmentInfo,
        blockers: &[BlockingGroup],
        is_awaited: bool,
        groups: &Groups,
        wal: &mut Wal,
    ) {
        let mut blocked =
            blockers.iter().filter(|group| group.blocker == TrimBlocker::Summary).map(|group| group.idx).peekable();
        if blocked.peek().is_none() || wal.writer().open_generation().is_none() || !self.is_empty() {
            return;
        }
        let spacing = if wal.pressure() > Pressure::Low { SPACING_MIN } else { SUMMARY_SPACING };
        let used: u64 = wal.writer().segments().map(|segment| segment.bytes_used).sum();
        if used < spacing * summaries_bytes(groups) && !is_awaited {
            return;
        }
        let durable = wal.writer().durable_through();
        let is_due = |idx: &GroupIdx| {
            let group = &groups[*idx];
            let is_in_flight = group.retention.anchors.last().is_some_and(|last| last.sequence > durable);
            let helps = group.apply.entry_boundary() >= wal.last_slot_in_segment(group, oldest.generation);
            !is_in_flight && helps
        };
        self.groups = blocked.filter(is_due).collect();
        if !self.groups.is_empty() {
            mark(Mark::SummariesRenewed);
            self.write_summaries(groups, wal);
        }
    }

    /// Appends the next chunk of summaries once the previous chunk is durable.
    pub(crate) fn write_summaries(&mut self, groups: &Groups, wal: &mut Wal) {
        let is_none_due = self.groups.is_empty() && self.interim.is_empty();
        if is_none_due || !wal.is_durable(self.frame) {
            return;
        }
        let end = wal.frames().open_bytes() + CHUNK_BYTES;
        while wal.frames().open_bytes() < end
            && let Some(idx) = self.groups.pop_front()
        {
            if !groups[idx].is_vacant() {
                self.frame = wal.push_summary(&groups[idx]);
            }
        }
        while wal.frames().open_bytes() < end
            && let Some(grant) = &self.interim_grant
            && let Some(idx) = self.interim.pop_front()
        {
            if !groups[idx].is_vacant() {
                self.frame = wal.push_interim_summary(grant, &groups[idx]);
            }
        }
    }

    /// Queues a summary of every group.
    pub(super) fn summarize_all(&mut self, groups: &Groups) {
        self.groups = groups.live_groups().collect();
    }

    /// Queues interim summaries if they are due: a gap after the last summaries would cost the replicas their votes.
    pub(crate) fn step_interim_summaries(&mut self, cx: &Context, groups: &Groups, wal: &Wal) {
        let Self { checked_ns, checked_end, interim_end, .. } = *self;
        let follows_votes = self.has_votes && self.affordable_ns <= cx.now_ns;
        if cx.now_ns < checked_ns + INTERIM_INTERVAL_NS {
            return;
        }
        let end = wal.end();
        if end == checked_end && !follows_votes {
            return;
        }
        self.checked_ns = cx.now_ns;
        self.checked_end = end;
        let growth =
            if end.generation == interim_end.generation { end.offset - interim_end.offset } else { end.offset };
        let bytes = summaries_bytes(groups);
        if follows_votes || growth >= INTERIM_SPACING * bytes {
            self.affordable_ns = cx.now_ns + bytes * 1_000_000_000 / INTERIM_BYTES_PER_SECOND;
            self.queue_interim_summaries(groups, wal);
        }
    }

    /// Queues an interim summary of every group, unless space is short.
    pub(crate) fn queue_interim_summaries(&mut self, groups: &Groups, wal: &Wal) {
        if let Some(grant) = wal.grant(Purpose::Redundancy, || summaries_bytes(groups)) {
            self.interim_grant = Some(grant);
            self.interim = groups.live_groups().collect();
            self.interim_end = wal.end();
            self.has_votes = false;
        }
    }

    /// Whether the queued interim summaries are all durable.
    pub(crate) fn are_interim_summaries_durable(&self, wal: &Wal) -> bool {
        self.interim.is_empty() && wal.is_durable(self.frame)
    }
}

/// The total size of one summary per group.
pub(super) fn summaries_bytes(groups: &Groups) -> u64 {
    groups.iter().filter(|group| !group.is_vacant()).map(Group::summary_bytes).sum()
}
