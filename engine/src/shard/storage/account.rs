//! The account of the WAL's live and dead bytes. Admission, compaction, metrics and advice all follow from it.
//!
//! A group's records are *live* after its *cut*: the last entry that no consumer and no retention policy needs.
//! Compaction can begin a log at any entry, so all other bytes are *dead*, except each segment's overhead.

use synod_core::Slot;
use synod_wal::PAGE_BYTES;
use synod_wal::record::RECORD_HEADER_BYTES;

use super::Storage;
use super::request_pages::page_bytes;
use super::summaries::summaries_bytes;
use super::wal::Wal;
use crate::api::limits::SUMMARY_SPACING;
use crate::shard::context::Context;
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::anchors::{Anchor, LogPosition, WRITTEN_AT_START};

/// Compaction leaves up to 1/N of the WAL dead, which bounds its write amplification.
pub(super) const SLACK_DIVISOR: u64 = 16;
/// The record size of a value without user entries, such as the command that opens a session.
const COMMAND_BYTES: u64 = RECORD_HEADER_BYTES as u64 + 16;

/// The use of a WAL's space, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Account {
    /// The size of the segments.
    pub(super) size: u64,
    /// The records that compaction would copy, and the pages of remembered requests.
    pub(super) live: u64,
    /// The padding of the frames in which those records were first written.
    padding: u64,
    /// A lower bound on the bytes that compacting all segments would free.
    pub(super) dead: u64,
}

impl Account {
    /// Whether compaction pays, if the WAL may grow by `free` bytes: more is dead than live, or than free.
    pub(super) fn needs_compaction(&self, free: u64) -> bool {
        // Padding alone is no reason while there is room: a window of small frames would be copied all the time.
        self.dead >= free.min(self.live + 2 * self.padding).max(self.size / SLACK_DIVISOR)
    }
}

impl Group {
    /// The start of the group's log. No anchor record marks it if entries precede the group's first summary, or if
    /// it begins with a hole.
    pub(crate) fn log_start(&self) -> LogPosition {
        let slot = self.retention.reclaimed_to;
        let unmarked = || {
            // Copies that a restart has found count as written before it.
            let firsts = [&self.retention.anchors, &self.retention.bases].map(|anchors| anchors.iter().next());
            let written = firsts.into_iter().flatten().map(|anchor| anchor.written).fold(WRITTEN_AT_START, u64::min);
            LogPosition { slot, next_index: self.first_index(), written }
        };
        self.anchor_at(slot).map_or_else(unmarked, Anchor::position)
    }

    /// WAL bytes that the group's retained entries use.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.records.written.saturating_sub(self.log_start().written)
    }

    /// The number of elements of `indexes` that begin at or before a slot.
    fn batches_to(&self, slot: Slot) -> usize {
        self.indexes.partition_point(|(first, _)| *first <= slot)
    }
}

/// How far a group's log may be trimmed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    /// The last anchor up to `position`, or else the start of the log.
    pub(super) anchor: LogPosition,
    pub(super) position: LogPosition,
    /// The next position, at which the log may not begin; or its end.
    pub(super) blocked: LogPosition,
}

/// A group with its cut, and the size of its live records.
pub(super) struct LiveGroup<'a> {
    pub(super) group: &'a Group,
    pub(super) cut: Cut,
    pub(super) bytes: u64,
}

impl Storage {
    /// Each group with its cut and its live bytes.
    pub(super) fn live_groups<'a>(
        &'a self,
        cx: &'a Context,
        groups: &'a Groups,
    ) -> impl Iterator<Item = LiveGroup<'a>> {
        let window = self.space.retention_window(groups, &self.wal);
        groups.iter().filter(|group| !group.is_vacant()).map(move |group| {
            let cut = cut(group, |position| self.retainer(group, position, window, cx).is_none(), &self.wal);
            LiveGroup { group, cut, bytes: self.wal.copy_bytes(group, cut.position.slot, group.replica.log().last()) }
        })
    }

    /// Takes the account. That visits the anchors of all groups.
    pub(super) fn account(&self, cx: &Context, groups: &Groups) -> Account {
        let mut account =
            Account { size: self.wal.writer().bytes_live(), live: page_bytes(groups), ..Account::default() };
        for LiveGroup { group, cut, bytes } in self.live_groups(cx, groups) {
            account.live += bytes;
            account.padding += group.records.written.saturating_sub(cut.position.written + bytes);
        }
        let sealed = self.wal.writer().segments().filter(|segment| segment.sealed);
        let used: u64 = sealed.map(|segment| segment.bytes_used).sum();
        let overhead =
            used / self.wal.writer().segment_capacity() * segment_overhead(groups, &self.wal) + summaries_bytes(groups);
        Account { dead: used.saturating_sub(overhead + account.live), ..account }
    }

    pub(crate) fn live_bytes(&self, cx: &Context, groups: &Groups) -> u64 {
        self.account(cx, groups).live
    }
}

/// The last durable anchor at which a group's log may begin, or else its start.
pub(super) fn cut_anchor(group: &Group, may_begin: impl Fn(LogPosition) -> bool, wal: &Wal) -> LogPosition {
    let start = group.log_start();
    let durable = wal.writer().durable_through();
    let is_fit =
        |anchor: &Anchor| anchor.slot > start.slot && anchor.sequence <= durable && may_begin(anchor.position());
    group.last_anchors(is_fit).max_by_key(|anchor| anchor.slot).map_or(start, Anchor::position)
}

/// The last anchor or entry after which a group's log may begin.
pub(super) fn cut(group: &Group, may_begin: impl Fn(LogPosition) -> bool, wal: &Wal) -> Cut {
    let anchor = cut_anchor(group, &may_begin, wal);
    let Group { retention, apply, indexes, .. } = group;
    let later =
        [&retention.anchors, &retention.bases].map(|anchors| anchors.first_durable_from(anchor.slot.next(), u64::MAX));
    let log_end = LogPosition { slot: apply.slot, next_index: apply.next_index, written: group.records.written };
    let end = later.into_iter().flatten().min_by_key(|next| next.slot).map_or(log_end, Anchor::position);
    let batches = group.batches_to(end.slot);
    let after_batch = |number: usize| {
        let (first, _) = indexes.at(number);
        let slot = Slot(first.0 + indexes.slots(first) - 1);
        // Counted back from the end, and without padding, so that a window is never cut short.
        let commands = end.slot.0.saturating_sub(slot.0).saturating_sub((batches - number - 1) as u64);
        let newer = wal.value_bytes(group, slot, end.slot).saturating_sub(commands * COMMAND_BYTES);
        let next_index = indexes.get(number + 1).map_or(apply.next_index, |(_, index)| index);
        LogPosition { slot, next_index, written: end.written.saturating_sub(newer).max(anchor.written) }
    };
    let mut cut = Cut { anchor, position: anchor, blocked: end };
    // A binary search among the batches between the anchor and the next one.
    let mut numbers = group.batches_to(anchor.slot)..batches;
    while !numbers.is_empty() {
        let middle = numbers.start.midpoint(numbers.end);
        let position = after_batch(middle);
        if may_begin(position) {
            cut.position = position;
            numbers.start = middle + 1;
        } else {
            cut.blocked = position;
            numbers.end = middle;
        }
    }
    cut
}

/// Bytes per segment that compaction cannot free: the header, a marker, and apply states.
pub(super) fn segment_overhead(groups: &Groups, wal: &Wal) -> u64 {
    2 * PAGE_BYTES as u64 + state_overhead(groups, wal)
}

/// The summaries and bases that are written along with a segment of copies.
pub(super) fn state_overhead(groups: &Groups, wal: &Wal) -> u64 {
    2 * summaries_bytes(groups).min(wal.writer().segment_capacity() / SUMMARY_SPACING)
}
