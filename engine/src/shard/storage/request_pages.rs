//! Writes [pages](crate::state::requests::pages) of remembered requests to the WAL, so that the requests outlive their slots.
//!
//! A restart collects requests from the slots that it replays. So a request needs a page only if its slot is reclaimed
//! before it expires, or if this replica never had the slot.
//!
//! Invariants:
//! - A segment is reclaimed only once the requests that it holds have durable pages elsewhere, unless the disk is full.
//!   Then they get their pages when there is room again.
//! - At most one chunk of pages is in flight.

use std::collections::BTreeSet;
use std::ops::Range;

use synod_wal::recover::SegmentInfo;

use super::Storage;
use super::frames::TrackedRecord;
use super::space::Pressure;
use super::summaries::SPACING_MIN;
use crate::api::limits::SUMMARY_SPACING;
use crate::codec::persist::page_record;
use crate::marks::{Mark, mark};
use crate::shard::group::Group;
use crate::shard::groups::Groups;
use crate::state::group_idx::GroupIdx;
use crate::state::requests::pages::{self, PagePlace};

/// The limit on bytes of pages in flight. Encoding more at once would delay commits.
const CHUNK_BYTES: usize = 64 << 10;

/// The groups that may lack pages.
#[derive(Debug, Default)]
pub(super) struct PageQueue {
    groups: BTreeSet<GroupIdx>,
    /// The WAL frame that holds the end of the last chunk.
    frame: u64,
}

impl PageQueue {
    pub(super) fn remove_group(&mut self, idx: GroupIdx) {
        self.groups.remove(&idx);
    }
}

impl Group {
    /// The first remembered requests before an index that have no page whose place `counts`.
    fn unsaved_requests(&self, before: u64, counts: impl Fn(Option<PagePlace>) -> bool) -> Option<Range<u64>> {
        let span = self.apply.request_span();
        let saved = &self.requests.saved;
        let needed = span.start..span.end.min(before.max(saved.needed_before()));
        self.requests.known_within(needed).find_map(|known| saved.first_gap(known, &counts))
    }
}

impl Storage {
    /// Schedules pages for the group's requests before an index.
    pub(crate) fn save_requests(&mut self, group: &mut Group, before: u64) {
        if !group.apply.request_span().is_empty() {
            group.requests.saved.need_before(before);
            self.pages.groups.insert(group.idx);
        }
    }

    /// The first index whose slot a restart would replay without the oldest segment.
    fn replayed_from(&self, group: &Group, generation: u64) -> u64 {
        let start = self.log_start_without_copies(group, generation).and_then(|slot| group.retention.anchors.at(slot));
        start.map_or(0, |anchor| anchor.next_index)
    }

    /// Whether a restart without the oldest segment would lack requests that the group remembers.
    pub(super) fn holds_requests(&self, group: &Group, generation: u64) -> bool {
        if group.apply.request_span().is_empty() || self.writer.out_of_space().is_some() {
            return false;
        }
        let durable = self.writer.durable_through();
        let survives = |place: Option<PagePlace>| {
            place.is_some_and(|place| place.generation > generation && place.sequence <= durable)
        };
        group.unsaved_requests(self.replayed_from(group, generation), survives).is_some()
    }

    /// Schedules new pages for the group's requests that the oldest segment holds.
    pub(super) fn move_requests_out(&mut self, group: &mut Group, generation: u64) {
        if !group.apply.request_span().is_empty() {
            group.requests.saved.forget_segments(generation);
            let before = self.replayed_from(group, generation);
            self.save_requests(group, before);
        }
    }

    /// Moves the requests of these groups out of the oldest segment. Called when nothing else blocks that segment.
    pub(super) fn renew_pages(
        &mut self,
        oldest: SegmentInfo,
        holders: impl Iterator<Item = GroupIdx>,
        groups: &mut Groups,
    ) {
        // A WAL that consists mostly of pages would be rewritten all the time.
        let spacing = if self.pressure() > Pressure::Low { SPACING_MIN } else { SUMMARY_SPACING };
        let used: u64 = self.writer.segments().map(|segment| segment.bytes_used).sum();
        let is_awaited = self.is_trim_requested(oldest.generation, groups) || self.is_purging_damage();
        if is_awaited || used >= spacing * page_bytes(groups) {
            for idx in holders {
                self.move_requests_out(&mut groups[idx], oldest.generation);
            }
        }
    }

    /// Whether pages are due, and the WAL has room for them.
    pub(super) fn has_pages_to_write(&self) -> bool {
        !self.pages.groups.is_empty() && self.writer.out_of_space().is_none()
    }

    /// Appends the next chunk of pages once the previous chunk is durable.
    #[inline]
    pub(crate) fn write_pages(&mut self, groups: &mut Groups) {
        if self.has_pages_to_write() && self.is_durable(self.pages.frame) && !self.memory_full() {
            self.write_chunk_of_pages(groups);
        }
    }

    /// The most requests in a page, so that it fits into a WAL frame.
    pub(crate) fn page_requests_max(&self) -> usize {
        pages::REQUESTS_MAX.min(self.writer.frame_bytes_max() / 2 / pages::REQUEST_BYTES)
    }

    fn write_chunk_of_pages(&mut self, groups: &mut Groups) {
        let end = self.frames.open_bytes() + CHUNK_BYTES;
        let requests_max = self.page_requests_max();
        while self.frames.open_bytes() < end
            && let Some(&idx) = self.pages.groups.first()
        {
            let group = &mut groups[idx];
            let Some(page) = group.unsaved_requests(0, |_| true).and_then(|gap| group.requests.page(gap, requests_max))
            else {
                self.pages.groups.remove(&idx);
                self.schedule_retention_scan();
                continue;
            };
            mark(Mark::RequestPageWritten);
            let (header, body) = page_record(group.ids.uid, &page);
            let (open, span) = self.frames.push(&header, &[&body]);
            open.track(idx, TrackedRecord::Page { first_index: page.indexes.start }, span);
            self.pages.frame = open.id;
            group.requests.saved.insert(&page.indexes, u64::from(span.end - span.start), None);
        }
    }
}

/// The total size of the pages that are still needed.
pub(super) fn page_bytes(groups: &Groups) -> u64 {
    groups.user_groups().map(|group| group.requests.saved.bytes()).sum()
}
