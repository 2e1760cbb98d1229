//! Schedules summaries: WAL records with a group's promise, commit index and apply state.
//!
//! A segment can be reclaimed only once every group has a summary in a newer one. Together the summaries may exceed a
//! segment or the shard's frame memory, so they are spaced in proportion to their size and written in chunks.
//!
//! Invariants:
//! - Summaries alone never trigger more summaries: a shard without clients stops writing.
//! - The queue is refilled only when empty, and at most one chunk is in flight.

use std::collections::VecDeque;

use synod_core::planted::{AnyBug, is_any};

use super::Shard;
use super::group::Group;
use super::trim::Keeps;
use crate::api::limits::{SUMMARY_BYTES, SUMMARY_SPACING};
use crate::marks::{Mark, mark};
use crate::state::group_idx::GroupIdx;

/// Even a full WAL renews its summaries only if it is at least this many times their size.
const SPACING_MIN: u64 = 2;
/// The limit on summary bytes in flight. Encoding more in one turn would delay commits.
const CHUNK_BYTES: usize = 256 << 10;

/// The groups whose summaries are due.
#[derive(Debug, Default)]
pub(super) struct SummaryQueue {
    groups: VecDeque<GroupIdx>,
    /// The WAL frame that holds the end of the last chunk.
    frame: u64,
}

impl Group {
    /// The size of the group's last summary.
    pub(super) fn summary_bytes(&self) -> u64 {
        self.anchors.last().map_or(SUMMARY_BYTES, |anchor| u64::from(anchor.place.bytes))
    }
}

impl Shard {
    /// The total size of one summary per group.
    pub(super) fn summaries_bytes(&self) -> u64 {
        self.present().map(|at| self.groups[at].summary_bytes()).sum()
    }

    fn present(&self) -> impl Iterator<Item = GroupIdx> {
        self.groups.indexes().filter(|at| !self.is_gone(*at))
    }

    /// Queues the groups whose last summary is far enough behind. Called when a segment is opened.
    pub(super) fn schedule_summaries(&mut self) {
        if !self.summaries.groups.is_empty() {
            return;
        }
        let spacing = if is_any(AnyBug::SummariesFillTheLog) { 0 } else { SUMMARY_SPACING * self.summaries_bytes() };
        let mut written = 0;
        let far_enough = self.writer.segments().rev().skip(1).find(|segment| {
            written += segment.bytes_used;
            written >= spacing
        });
        let generation = far_enough.map_or(0, |segment| segment.generation);
        let is_due =
            |at: &GroupIdx| self.groups[*at].anchors.last().is_none_or(|last| last.place.generation <= generation);
        self.summaries.groups = self.present().filter(is_due).collect();
        self.write_summaries();
    }

    /// Queues the groups whose missing summaries block the oldest segment. Needed because an idle or full WAL opens no
    /// segment.
    pub(super) fn renew_summaries(&mut self) {
        let Some(oldest) = self.writer.oldest().filter(|oldest| oldest.sealed) else { return };
        if !self.is_over_budget() || self.writer.open_generation().is_none() || !self.summaries.groups.is_empty() {
            return;
        }
        let spacing = if self.is_short_of_space() { SPACING_MIN } else { SUMMARY_SPACING };
        let used: u64 = self.writer.segments().map(|segment| segment.bytes_used).sum();
        if used < spacing * self.summaries_bytes() && !self.trim_is_ordered(oldest.generation) {
            return;
        }
        let (window, durable) = (self.window(), self.writer.durable_through());
        let lacks = |at: &GroupIdx| {
            let group = &self.groups[*at];
            let is_in_flight = group.anchors.last().is_some_and(|last| last.sequence > durable);
            let helps = group.apply.settled_slot() >= self.last_in(group, oldest.generation);
            !is_in_flight && helps && self.keeps(*at, oldest.generation, window) == Some(Keeps::Summary)
        };
        self.summaries.groups = self.present().filter(lacks).collect();
        if !self.summaries.groups.is_empty() {
            mark(Mark::SummariesRenewed);
            self.write_summaries();
        }
    }

    /// Appends the next chunk of summaries once the previous chunk is durable.
    pub(super) fn write_summaries(&mut self) {
        if self.summaries.groups.is_empty() || self.frames.waits(self.summaries.frame).is_some() {
            return;
        }
        let end = self.frames.bytes_filling() + CHUNK_BYTES;
        while self.frames.bytes_filling() < end
            && let Some(at) = self.summaries.groups.pop_front()
        {
            if !self.is_gone(at) {
                self.summaries.frame = self.push_summary(at);
            }
        }
    }

    /// Appends a group's summary after all the records it covers. Returns the id of its WAL frame.
    pub(super) fn push_summary(&mut self, at: GroupIdx) -> u64 {
        let group = &self.groups[at];
        let (header, body) = group.summary();
        let state = group.anchor();
        let (filling, span) = self.frames.push(&header, &[&body]);
        filling.tracked.push((at, state, span));
        filling.id
    }
}
