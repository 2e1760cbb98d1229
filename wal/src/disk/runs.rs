//! Groups the locations of a read into *runs*: records that lie close together in one segment.
//!
//! A long run is read with one direct read. That is faster than filling the page cache, and a reader of old log does
//! not evict other data. Short runs use the page cache, which fetches many of them at once, and reads ahead after a
//! single one.

use std::ops::Range;

use crate::PAGE_BYTES;
use crate::ops::RecordPlace;
use crate::record::{RECORD_ALIGN, RECORD_BODY_BYTES_MAX, RECORD_HEADER_BYTES, record_bytes};

/// The shortest run that is read with direct I/O.
pub(super) const DIRECT_BYTES_MIN: u64 = 256 << 10;
/// The longest run, in whole pages.
pub(super) const RUN_BYTES_MAX: usize = 2 << 20;
/// This many short runs are requested at once. More would delay the writes behind them.
pub(super) const RUNS_IN_FLIGHT: usize = 32;

const _: () = assert!(record_bytes(RECORD_BODY_BYTES_MAX) + 2 * PAGE_BYTES <= RUN_BYTES_MAX);

/// Whether a record can be at this location.
pub(super) fn is_legal(place: &RecordPlace) -> bool {
    let bytes = place.bytes as usize;
    (RECORD_HEADER_BYTES..=record_bytes(RECORD_BODY_BYTES_MAX)).contains(&bytes)
        && bytes.is_multiple_of(RECORD_ALIGN)
        && (PAGE_BYTES as u64..=u64::MAX - RUN_BYTES_MAX as u64).contains(&place.offset)
}

/// Records that one read can fetch together.
pub(super) struct Run<'a> {
    /// The records' locations: at least one, and all in one segment.
    pub(super) places: &'a [RecordPlace],
    /// The whole pages that hold the records, as a range of bytes in the file.
    pub(super) pages: Range<u64>,
}

impl Run<'_> {
    pub(super) fn generation(&self) -> u64 {
        self.places[0].generation
    }

    /// The size of the run's pages.
    pub(super) fn bytes(&self) -> u64 {
        self.pages.end - self.pages.start
    }
}

/// Splits locations into runs, keeping their order.
pub(super) fn runs(mut places: &[RecordPlace]) -> impl Iterator<Item = Run<'_>> {
    std::iter::from_fn(move || {
        if places.is_empty() {
            return None;
        }
        let run = first_run(places);
        places = &places[run.places.len()..];
        Some(run)
    })
}

/// The run at the start of `places`. An illegal location is a run of its own, without pages.
///
/// # Panics
/// If `places` is empty.
pub(super) fn first_run(places: &[RecordPlace]) -> Run<'_> {
    let first = places[0];
    let page = PAGE_BYTES as u64;
    if !is_legal(&first) {
        return Run { places: &places[..1], pages: 0..0 };
    }
    let start = first.offset / page * page;
    let mut end = first.offset + u64::from(first.bytes);
    let mut count = 1;
    while let Some(next) = places.get(count)
        && next.generation == first.generation
        && is_legal(next)
    {
        let bytes = u64::from(next.bytes);
        // Gaps are read too, so they may take at most half of a run.
        let is_close = next.offset.checked_sub(end).is_some_and(|gap| gap <= bytes);
        if !is_close || next.offset + bytes - start > RUN_BYTES_MAX as u64 {
            break;
        }
        end = next.offset + bytes;
        count += 1;
    }
    Run { places: &places[..count], pages: start..end.next_multiple_of(page) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of records in the first run, and its pages.
    fn first_run(places: &[RecordPlace]) -> (usize, Range<u64>) {
        let run = super::first_run(places);
        (run.places.len(), run.pages)
    }

    fn at(offset: u64, bytes: u32) -> RecordPlace {
        RecordPlace { generation: 1, offset, bytes }
    }

    #[test]
    fn a_run_covers_its_records_with_whole_pages() {
        assert_eq!(first_run(&[at(4160, 4000), at(8256, 96), at(12_352, 4000)]), (3, 4096..16_384));
    }

    #[test]
    fn a_run_ends_before_a_gap_an_overlap_another_segment_or_an_illegal_location() {
        let other_segment = RecordPlace { generation: 2, ..at(5120, 1024) };
        for next in [at(6160, 1024), at(5104, 1024), other_segment, at(5120, 1000), at(!15, 1024)] {
            assert_eq!(first_run(&[at(4096, 1024), next]), (1, 4096..8192), "{next:?}");
        }
        assert_eq!(first_run(&[at(!15, 1 << 20), at(4096, 1024)]), (1, 0..0));
    }

    #[test]
    fn a_run_fits_the_buffer() {
        let places = |first: u64| [0, 1, 2].map(|number| at(first + (number << 20), 1 << 20));
        assert_eq!(first_run(&places(4096)), (2, 4096..4096 + RUN_BYTES_MAX as u64));
        assert_eq!(first_run(&places(4112)).0, 1);
    }
}
