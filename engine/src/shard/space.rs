//! How `wal_mib_max` is divided: among the groups that keep their entries until trimmed, the windows, and the log's upkeep.
//!
//! Invariant: entries that are kept until trimmed never take the space that the other groups and compaction need.

use synod_core::Slot;
use synod_wal::PAGE_BYTES;
use synod_wal::record::RECORD_HEADER_BYTES;
use synod_wal::recover::SegmentInfo;

use super::Shard;
use super::group::Group;
use super::trim::Window;
use crate::api::keep::Keep;
use crate::api::limits::{REQUEST_BYTES, SESSION_BYTES, SUMMARIES_PART, SUMMARY_BYTES, SUMMARY_SPACING};
use crate::state::anchors::{Anchor, WRITTEN_AT_START};

/// Segments that stay free for votes and for copies of what must stay.
const RESERVED_SEGMENTS: u64 = 4;
/// A full log is compacted if that frees this part of it.
const COMPACTION_PART: u64 = 16;
/// The log shrinks once groups that have left take this part of it.
const DEPARTED_PART: u64 = 4;
/// The record of a value without users' entries, such as a command that opens a session.
const COMMAND_BYTES: u64 = RECORD_HEADER_BYTES as u64 + 16;
/// How often a refusal of sessions is logged.
const REPORT_NS: u64 = 60_000_000_000;

/// The result of the last measurement of the log's contents.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space {
    /// Bytes that groups with `until_trimmed` may still add.
    until_trimmed_left: u64,
    /// The size of the log at that time.
    log_bytes: u64,
    /// By how much sessions and request ids may still enlarge the summaries.
    summary_bytes_left: u64,
    /// Bytes of groups that have left the shard, less the segments released since.
    departed_bytes: u64,
    /// Segments before this one are deleted as soon as they can be.
    shrink_before: u64,
    /// Since when some group has refused proposals for lack of room.
    full_since_ns: Option<u64>,
    report_ns: u64,
}

impl Default for Space {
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

/// A point in a group's log: a slot, and [`Anchor::written`] after it.
pub(super) type Point = (Slot, u64);

impl Group {
    /// Where its log begins. There is no anchor there if it has had entries before its first summary.
    pub(super) fn beginning(&self) -> Point {
        (self.gone, self.anchor_at(self.gone).map_or(WRITTEN_AT_START, |anchor| anchor.written))
    }

    /// Disk space that the group's entries take up in the log, in bytes.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.written.saturating_sub(self.beginning().1)
    }

    /// What a copy of its log between two points writes: entries, commands, and the states in between.
    pub(super) fn copy_bytes(&self, (from, written_from): Point, (to, written_to): Point) -> u64 {
        let batches_to = |slot: Slot| self.indexes.partition_point(|(first, _)| *first <= slot) as u64;
        let commands = to.0.saturating_sub(from.0).saturating_sub(batches_to(to).saturating_sub(batches_to(from)));
        let states = self.anchors.bytes_within(from..to) + self.bases.bytes_within(from..to);
        written_to.saturating_sub(written_from) + commands * COMMAND_BYTES + states
    }

    /// What compaction leaves of its log, if the log may begin at the states that `may_begin`.
    pub(super) fn live_bytes(&self, may_begin: impl Fn(&Anchor) -> bool) -> u64 {
        let last = self.last_states(may_begin).max_by_key(|anchor| anchor.slot);
        let begin = last.map_or(self.beginning(), |anchor| (anchor.slot, anchor.written));
        self.copy_bytes(begin, (self.apply.slot, self.written))
    }
}

impl Shard {
    /// A group is leaving the shard. Once such groups take much of the log, it shrinks, even below `retain_mib`.
    pub(super) fn note_departure(&mut self, at: u32) {
        self.space.departed_bytes += self.groups[at as usize].kept_bytes();
        if self.space.departed_bytes > self.writer.segment_capacity().max(self.writer.bytes_live() / DEPARTED_PART) {
            self.space.shrink_before = self.writer.newest_generation();
            self.look_soon();
        }
    }

    /// Whether the oldest segment is to be given back to the disk.
    pub(super) fn is_shrinking(&self) -> bool {
        self.writer.oldest().is_some_and(|oldest| oldest.generation < self.space.shrink_before)
    }

    /// Deletes the oldest segment, or keeps its file for a later one.
    pub(super) fn release_segment(&mut self, oldest: SegmentInfo) {
        if self.is_shrinking() {
            self.writer.shrink(oldest.generation, &mut self.disk_ops);
        } else {
            self.writer.release(oldest.generation, &mut self.disk_ops);
        }
        self.space.departed_bytes = self.space.departed_bytes.saturating_sub(oldest.bytes_used);
    }

    /// Whether the log is near a limit at which proposals are refused.
    pub(super) fn is_short_of_space(&self) -> bool {
        self.writer.bytes_live() >= self.writer.bytes_max() / 2
            || self.writer.starved().is_some()
            || self.index_bytes() > self.retention.index_bytes_max
    }

    /// Whether compacting the whole log would free enough of it. It walks through all anchors, so it is not for every look.
    pub(super) fn compaction_frees(&self, window: Window) -> bool {
        let live = |(at, group): (usize, &Group)| group.live_bytes(|state| self.needs(at, state, window).is_none());
        let live = self.groups.iter().enumerate().map(live).sum::<u64>() + self.summaries_bytes();
        // The overhead and the unused ends of segments do not count: there is as much of them afterwards.
        let (sealed, overhead) = (self.writer.segments().filter(|segment| segment.sealed), self.segment_overhead());
        let used: u64 = sealed.map(|segment| segment.bytes_used.saturating_sub(overhead)).sum();
        live + self.writer.bytes_live() / COMPACTION_PART <= used
    }

    /// How much of each segment is garbage even right after compaction: its header, and its share of the summaries.
    fn segment_overhead(&self) -> u64 {
        2 * PAGE_BYTES as u64 + self.summaries_bytes().min(self.writer.segment_capacity() / SUMMARY_SPACING)
    }

    /// How many more bytes the groups that keep their entries until trimmed may write before they are refused.
    pub(super) fn room_until_trimmed(&self) -> u64 {
        let (mut kept, mut others) = (0, 0);
        for group in self.visible() {
            match self.keep_of(group) {
                Some(Keep::UntilTrimmed) => kept += group.live_bytes(|state| state.next_index <= group.trimmed),
                Some(Keep::Window) | None => others += 1,
            }
        }
        let compaction = if others > 0 { self.writer.bytes_max() / COMPACTION_PART } else { 0 };
        let taken = kept + others * self.window().bytes + compaction + self.summaries_bytes();
        let segments = self.writer.segments_max().saturating_sub(RESERVED_SEGMENTS);
        (segments * self.writer.segment_capacity().saturating_sub(self.segment_overhead())).saturating_sub(taken)
    }

    /// Updates what admission knows about the log's contents.
    pub(super) fn measure_space(&mut self) {
        self.space.log_bytes = self.writer.bytes_live();
        if !self.is_over_budget() && self.space.log_bytes < self.writer.bytes_max() / 8 {
            (self.space.until_trimmed_left, self.space.full_since_ns) = (u64::MAX, None);
            return;
        }
        self.space.until_trimmed_left = self.room_until_trimmed();
        let is_full = (0..self.groups.len() as u32).any(|at| self.lack_of_room(at).is_some());
        self.space.full_since_ns = if is_full { self.space.full_since_ns.or(Some(self.now_ns)) } else { None };
    }

    /// Whether this group keeps everything until it is trimmed, and such groups have used up their space. What was admitted
    /// since the last measurement counts as theirs: it can be several segments.
    pub(super) fn is_out_of_space(&self, at: u32) -> bool {
        let since = self.writer.bytes_live().saturating_sub(self.space.log_bytes) + self.proposals.dirty_bytes as u64;
        since >= self.space.until_trimmed_left && self.keep_of(&self.groups[at as usize]) == Some(Keep::UntilTrimmed)
    }

    /// How long some group here has been refusing proposals for lack of room.
    pub(super) fn full_for_ns(&self) -> u64 {
        self.space.full_since_ns.map_or(0, |since| self.now_ns.saturating_sub(since))
    }

    /// Whether the summaries may grow by a session or a request id. All groups are counted only when the last count is used up.
    pub(super) fn admit_to_summary(&mut self, bytes: u64) -> bool {
        if self.space.summary_bytes_left < bytes {
            let size = |Group { apply, .. }: &Group| {
                SUMMARY_BYTES
                    + SESSION_BYTES * apply.sessions.len() as u64
                    + REQUEST_BYTES * apply.request_clients() as u64
            };
            let left = (self.writer.bytes_max() / SUMMARIES_PART).saturating_sub(self.visible().map(size).sum());
            // Sessions are opened at other leaders too.
            self.space.summary_bytes_left = left.min(bytes * self.groups.len() as u64);
            if left < bytes && self.now_ns >= self.space.report_ns {
                self.space.report_ns = self.now_ns + REPORT_NS;
                tracing::error!(
                    sessions = self.visible().map(|group| group.apply.sessions.len()).sum::<usize>(),
                    "new sessions are refused, and so are request ids of new clients: with the groups they take a fifth of \
                     wal_mib_max. Close sessions, lower sessions_max, session_idle_seconds or request_id_seconds, raise wal_mib_max, or use more shards"
                );
            }
        }
        self.space.summary_bytes_left.checked_sub(bytes).map(|left| self.space.summary_bytes_left = left).is_some()
    }
}
