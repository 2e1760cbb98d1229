//! Coverage marks: rare branches count their hits, so that the simulator can show that it reaches them. Compiled out
//! without the feature `marks`.

#[cfg(feature = "marks")]
use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! marks {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// A coverage mark: a rarely taken branch, whose hits are counted.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Mark {
            $($(#[doc = $doc])+ $name,)+
        }

        #[cfg(feature = "marks")]
        const ALL: &[Mark] = &[$(Mark::$name,)+];
    };
}

#[cfg(feature = "marks")]
static HITS: [AtomicU64; ALL.len()] = [const { AtomicU64::new(0) }; ALL.len()];

/// All marks, each with how often it was hit in this process.
#[cfg(feature = "marks")]
pub fn hits() -> impl Iterator<Item = (Mark, u64)> {
    ALL.iter().map(|mark| (*mark, HITS[*mark as usize].load(Ordering::Relaxed)))
}

#[cfg(feature = "marks")]
pub(crate) fn mark(mark: Mark) {
    HITS[mark as usize].fetch_add(1, Ordering::Relaxed);
}

#[cfg(not(feature = "marks"))]
#[inline(always)]
pub(crate) const fn mark(_: Mark) {}

marks! {
    /// A second frame starts while one is in flight.
    SecondFrame,
    /// The later of two frames in flight is written first.
    WrittenOutOfOrder,
    /// A segment is full while frames are in flight.
    RollWaits,
    /// A start continued the newest segment.
    Resumed,
    /// The disk had no space for the next segment.
    NoRoom,
    /// A failed preallocation is retried.
    PreparedAgain,
    /// A reclaimed segment's file is reused for a preallocation that had failed.
    ReusedForFailed,
    /// A reclaimed segment's file is deleted.
    Discarded,
    /// A write failed, and the WAL accepts no more writes.
    Poisoned,
    /// Recovery finds a preallocated file that was never used.
    UnusedFound,
    /// A header page is torn, or is not a segment's.
    HeaderNotIntact,
    /// A recycled file still has its old header.
    HeaderOfOlder,
    /// Recovery finds a torn (partly written) frame at the end of the WAL.
    TailTorn,
    /// Recovery finds an intact frame after a torn one.
    FrameBehindTorn,
    /// Stale bytes follow the end of a recycled segment.
    OlderBytesBehind,
}
