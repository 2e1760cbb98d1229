//! When groups' summaries are written.
//!
//! A segment can be reclaimed only once each group has a summary in a newer one. All summaries together may be larger than a
//! segment, or than the shard's memory for frames, so they are spaced by their own size and written in chunks.
//!
//! Invariant: summaries alone never cause more summaries. A shard without clients stops writing.

use std::collections::VecDeque;

use synod_core::planted::{AnyBug, is_any};

use super::Shard;
use super::group::Group;
use super::trim::Keeps;
use crate::api::limits::{SUMMARY_BYTES, SUMMARY_SPACING};
use crate::marks::{Mark, mark};

/// Summaries are renewed only in a log of this many times their size, even if it is full.
const SPACING_MIN: u64 = 2;
/// Bytes of summaries that are in flight at a time. Encoding more in one turn would delay commits.
const CHUNK_BYTES: usize = 256 << 10;

/// The summaries that are to be written.
#[derive(Debug, Default)]
pub(super) struct SummaryQueue {
    groups: VecDeque<u32>,
    /// The frame with the end of the last chunk.
    frame: u64,
}

impl Group {
    /// The size of its last summary.
    pub(super) fn summary_bytes(&self) -> u64 {
        self.anchors.last().map_or(SUMMARY_BYTES, |anchor| u64::from(anchor.place.bytes))
    }
}

impl Shard {
    /// The size of one summary of every group.
    pub(super) fn summaries_bytes(&self) -> u64 {
        self.present().map(|at| self.groups[at as usize].summary_bytes()).sum()
    }

    fn present(&self) -> impl Iterator<Item = u32> {
        (0..self.groups.len() as u32).filter(|at| !self.is_gone(*at))
    }

    /// A segment was opened: queues the groups whose last summary is far enough behind.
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
            |at: &u32| self.groups[*at as usize].anchors.last().is_none_or(|last| last.place.generation <= generation);
        self.summaries.groups = self.present().filter(is_due).collect();
        self.write_summaries();
    }

    /// Queues the groups whose summaries the oldest segment waits for. A log that takes no proposals opens no segment.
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
        let lacks = |at: &u32| {
            let group = &self.groups[*at as usize];
            let is_in_flight = group.anchors.last().is_some_and(|last| last.sequence > durable);
            let helps = group.apply.settled_slot() >= self.last_in(group, oldest.generation);
            !is_in_flight && helps && self.keeps(*at as usize, oldest.generation, window) == Some(Keeps::Summary)
        };
        self.summaries.groups = self.present().filter(lacks).collect();
        if !self.summaries.groups.is_empty() {
            mark(Mark::SummariesRenewed);
            self.write_summaries();
        }
    }

    /// Appends the next chunk of summaries, once the one before is durable.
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

    /// Appends a group's summary, after all the records that it sums up. Returns the id of its frame.
    pub(super) fn push_summary(&mut self, at: u32) -> u64 {
        let group = &self.groups[at as usize];
        let (header, body) = group.summary();
        let state = group.anchor();
        let (filling, span) = self.frames.push(&header, &[&body]);
        filling.tracked.push((at, state, span));
        filling.id
    }
}
