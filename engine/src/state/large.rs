//! Large entries, which do not fit in one slot.
//!
//! A large entry is split into parts in consecutive slots, and takes effect with the last part: see
//! [`crate::state::apply`]. A per-node budget limits the bytes waiting to be proposed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::api::batch::Entries;
use crate::api::limits::{ENTRY_BYTES_MAX, LARGE_BYTES_MAX, PART_BYTES_MAX, PARTS_MAX};
use crate::api::outcome::{Overload, Rejection};

/// Which part of a large entry a slot holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PartOf {
    /// The part's position in the large entry, from 0.
    pub(crate) number: u16,
    /// The large entry's number of parts: at least two.
    pub(crate) count: u16,
}

impl PartOf {
    pub(crate) fn is_last(self) -> bool {
        self.number + 1 == self.count
    }

    pub(crate) fn pack(self) -> u32 {
        u32::from(self.count) << 16 | u32::from(self.number)
    }

    /// The inverse of [`PartOf::pack`], for a part of `bytes` bytes; `None` if the part is invalid.
    pub(crate) fn unpack(packed: u32, bytes: u32) -> Option<Self> {
        let part = Self { number: packed as u16, count: (packed >> 16) as u16 };
        let has_valid_number = part.number < part.count && (2..=PARTS_MAX).contains(&usize::from(part.count));
        let has_valid_size = (1..=PART_BYTES_MAX).contains(&(bytes as usize));
        if has_valid_number && has_valid_size { Some(part) } else { None }
    }
}

/// The size limits for splitting large entries into parts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SplitLimits {
    /// Entries larger than this are split into parts.
    pub(crate) entry_bytes_max: usize,
    /// The size of a large entry's parts; the last one may be smaller.
    pub(crate) part_bytes: usize,
}

impl Default for SplitLimits {
    fn default() -> Self {
        Self { entry_bytes_max: ENTRY_BYTES_MAX, part_bytes: PART_BYTES_MAX }
    }
}

impl SplitLimits {
    /// Limits that split entries into very small parts, for the simulator.
    #[cfg(feature = "simulation")]
    pub(crate) fn into(part_bytes: usize) -> Self {
        Self { entry_bytes_max: 2 * part_bytes, part_bytes }
    }

    pub(crate) fn splits(&self, entries: &Entries) -> bool {
        entries.len() == 1 && entries.bytes.len() > self.entry_bytes_max
    }
}

/// Counts the bytes of a node's pending large entries, for backpressure.
#[derive(Clone, Debug)]
pub(crate) struct LargeBudget {
    bytes_max: usize,
    proposed: Arc<AtomicUsize>,
    /// Counted apart, since a submitted entry is kept until a leader has had the budget to propose a copy.
    submitted: Arc<AtomicUsize>,
}

/// A reservation in the [`LargeBudget`], released on drop.
#[derive(Debug)]
pub(crate) struct LargePermit {
    taken: Arc<AtomicUsize>,
    bytes: usize,
}

impl Default for LargeBudget {
    fn default() -> Self {
        Self::new(LARGE_BYTES_MAX)
    }
}

impl LargeBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, proposed: Arc::default(), submitted: Arc::default() }
    }

    /// Reserves memory budget for `entries` if they are a large entry.
    ///
    /// # Errors
    /// When the budget is exhausted.
    pub(crate) fn admit(&self, entries: &Entries) -> Result<Option<LargePermit>, Rejection> {
        if entries.bytes.len() <= ENTRY_BYTES_MAX { Ok(None) } else { self.take(entries.bytes.len()).map(Some) }
    }

    /// Like [`Self::admit`], for a submission.
    pub(crate) fn admit_submitted(&self, entries: &Entries) -> Result<Option<LargePermit>, Rejection> {
        if entries.is_large() { self.take_submitted(entries.bytes.len()).map(Some) } else { Ok(None) }
    }

    pub(crate) fn take(&self, bytes: usize) -> Result<LargePermit, Rejection> {
        self.take_from(&self.proposed, bytes)
    }

    pub(crate) fn take_submitted(&self, bytes: usize) -> Result<LargePermit, Rejection> {
        self.take_from(&self.submitted, bytes)
    }

    fn take_from(&self, taken: &Arc<AtomicUsize>, bytes: usize) -> Result<LargePermit, Rejection> {
        let more = |taken: usize| taken.checked_add(bytes).filter(|sum| *sum <= self.bytes_max);
        match taken.try_update(Ordering::Relaxed, Ordering::Relaxed, more) {
            Ok(_) => Ok(LargePermit { taken: Arc::clone(taken), bytes }),
            Err(_) => Err(Overload::Large.rejection()),
        }
    }
}

impl Drop for LargePermit {
    fn drop(&mut self) {
        self.taken.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_come_back_and_others_are_refused() {
        let part = PartOf { number: 3, count: 4 };
        assert_eq!(PartOf::unpack(part.pack(), 1), Some(part));
        assert!(part.is_last() && !PartOf { number: 2, ..part }.is_last());
        let too_many = PartOf { number: 0, count: PARTS_MAX as u16 + 1 };
        for (packed, bytes) in [
            (part.pack(), 0),
            (part.pack(), PART_BYTES_MAX as u32 + 1),
            (PartOf { number: 4, count: 4 }.pack(), 1),
            (PartOf { number: 0, count: 1 }.pack(), 1),
            (too_many.pack(), 1),
        ] {
            assert_eq!(PartOf::unpack(packed, bytes), None);
        }
    }

    #[test]
    fn what_waits_is_bounded() {
        let budget = LargeBudget::default();
        let all = budget.take(LARGE_BYTES_MAX).unwrap();
        assert!(budget.take(1).is_err());
        drop(all);
        assert!(budget.admit(&Entries::one(&[0; 5]).unwrap()).unwrap().is_none());
        assert!(budget.admit(&Entries::one(&vec![0; ENTRY_BYTES_MAX + 1]).unwrap()).unwrap().is_some());
        assert!(budget.take(LARGE_BYTES_MAX).is_ok(), "it was given back");
    }
}
