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

use super::scan::RetentionScan;
use super::summaries::SPACING_MIN;
use super::wal::Wal;
use super::wal::frames::TrackedRecord;
use super::wal::ledger::{Grant, Purpose};
use super::wal::pressure::Pressure;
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
pub(crate) struct PageQueue {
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

impl PageQueue {
    /// Schedules pages for the group's requests before an index.
    pub(crate) fn save_requests(&mut self, group: &mut Group, before: u64) {
        if !group.apply.request_span().is_empty() {
            group.requests.saved.need_before(before);
            self.groups.insert(group.idx);
        }
    }

    /// Schedules new pages for the group's requests that the oldest segment holds.
    pub(super) fn move_requests_out(&mut self, group: &mut Group, generation: u64, wal: &Wal) {
        if !group.apply.request_span().is_empty() {
            group.requests.saved.forget_segments(generation);
            let before = replayed_from(group, generation, wal);
            self.save_requests(group, before);
        }
    }

    /// Moves the requests of these groups out of the oldest segment. Called when nothing else blocks that segment.
    pub(super) fn renew_pages(
        &mut self,
        oldest: SegmentInfo,
        holders: impl Iterator<Item = GroupIdx>,
        is_awaited: bool,
        groups: &mut Groups,
        wal: &Wal,
    ) {
        // A WAL that consists mostly of pages would be rewritten all the time.
        let spacing = if wal.pressure() > Pressure::Low { SPACING_MIN } else { SUMMARY_SPACING };
        let used: u64 = wal.writer().segments().map(|segment| segment.bytes_used).sum();
        if is_awaited || used >= spacing * page_bytes(groups) {
            for idx in holders {
                self.move_requests_out(&mut groups[idx], oldest.generation, wal);
            }
        }
    }

    /// Whether pages are due, and the WAL has room for them.
    pub(super) fn has_pages_to_write(&self, wal: &Wal) -> bool {
        !self.groups.is_empty() && grant_pages(wal).is_some()
    }

    /// Appends the next chunk of pages once the previous chunk is durable.
    #[inline]
    pub(crate) fn write_pages(&mut self, groups: &mut Groups, wal: &mut Wal, scan: &mut RetentionScan) {
        if !self.groups.is_empty()
            && wal.is_durable(self.frame)
            && !wal.memory_full()
            && let Some(grant) = grant_pages(wal)
        {
            self.write_chunk_of_pages(&grant, groups, wal, scan);
        }
    }

    /// The most requests in a page, so that it fits into a WAL frame.
    pub(crate) fn page_requests_max(&self, wal: &Wal) -> usize {
        pages::REQUESTS_MAX.min(wal.writer().frame_bytes_max() / 2 / pages::REQUEST_BYTES)
    }

    fn write_chunk_of_pages(&mut self, grant: &Grant, groups: &mut Groups, wal: &mut Wal, scan: &mut RetentionScan) {
        let end = wal.frames().open_bytes() + CHUNK_BYTES;
        let requests_max = self.page_requests_max(wal);
        while wal.frames().open_bytes() < end
            && let Some(&idx) = self.groups.first()
        {
            let group = &mut groups[idx];
            let Some(page) = group.unsaved_requests(0, |_| true).and_then(|gap| group.requests.page(gap, requests_max))
            else {
                self.groups.remove(&idx);
                scan.schedule();
                continue;
            };
            mark(Mark::RequestPageWritten);
            let (header, body) = page_record(group.ids.uid, &page);
            let tracked = TrackedRecord::Page { first_index: page.indexes.start };
            self.frame = wal.append_tracked(grant, idx, tracked, &header, &body);
            group.requests.saved.insert(&page.indexes, header.record_bytes() as u64, None);
        }
    }
}

fn grant_pages(wal: &Wal) -> Option<Grant> {
    wal.grant(Purpose::Requests, || 0)
}

/// The first index whose slot a restart would replay without the oldest segment.
fn replayed_from(group: &Group, generation: u64, wal: &Wal) -> u64 {
    let start = wal.log_start_without_copies(group, generation).and_then(|slot| group.retention.anchors.at(slot));
    start.map_or(0, |anchor| anchor.next_index)
}

/// Whether a restart without the oldest segment would lack requests that the group remembers.
pub(super) fn holds_requests(group: &Group, generation: u64, wal: &Wal) -> bool {
    if group.apply.request_span().is_empty() || grant_pages(wal).is_none() {
        return false;
    }
    let durable = wal.writer().durable_through();
    let survives = |place: Option<PagePlace>| {
        place.is_some_and(|place| place.generation > generation && place.sequence <= durable)
    };
    group.unsaved_requests(replayed_from(group, generation, wal), survives).is_some()
}

/// The total size of the pages that are still needed.
pub(super) fn page_bytes(groups: &Groups) -> u64 {
    groups.user_groups().map(|group| group.requests.saved.bytes()).sum()
}
