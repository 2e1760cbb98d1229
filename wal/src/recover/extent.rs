//! A WAL's extent, as its owner has recorded it outside the segments. The files alone cannot show that either end of
//! the WAL is missing.

use std::ops::RangeInclusive;

use super::SegmentInfo;

/// The segments and frames that a WAL had at some time. The default claims nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Extent {
    /// The oldest live segment. It is recorded before an earlier one is reclaimed.
    pub oldest: u64,
    /// The newest segment with a durable header.
    pub newest: u64,
    /// The last durable frame that must not be lost.
    pub essential: u64,
    /// The last durable frame. The frames after `essential` only repeat earlier information.
    pub durable: u64,
    /// No other process has opened the WAL since the one that recorded the extent.
    pub is_from_last_run: bool,
}

impl Extent {
    /// Whether a release that records no extent may have run since, given the newest segment found. Such a release
    /// opens a segment at every start.
    pub fn may_be_outdated(&self, newest: u64) -> bool {
        !self.is_from_last_run && self.newest < newest
    }

    /// The oldest segment, if it is missing before the segments that were found.
    pub(super) fn missing_start(&self, found: RangeInclusive<u64>) -> Option<u64> {
        let is_missing = (1..*found.start()).contains(&self.oldest);
        if is_missing && !self.may_be_outdated(*found.end()) { Some(self.oldest) } else { None }
    }

    /// The last frame of the recorded segments, if that is too early. A release that records no extent continues such a
    /// WAL in a new segment, and reuses the numbers of the lost frames.
    pub(super) fn early_end(&self, segments: &[SegmentInfo], last: u64) -> Option<u64> {
        let later = segments.iter().find(|segment| segment.generation > self.newest && segment.first_sequence > 0);
        let end = later.map_or(last, |segment| segment.first_sequence - 1);
        if end < self.essential { Some(end) } else { None }
    }

    /// Whether these frames of a segment can be lost without harm.
    pub(super) fn are_redundant(&self, generation: u64, frames: RangeInclusive<u64>) -> bool {
        generation <= self.newest && self.essential < *frames.start() && *frames.end() <= self.durable
    }
}
