//! Mutation testing: deliberate recovery bugs, enabled one at a time. Compiled out without the feature `planted`.

/// A deliberate bug, for mutation testing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// Recovery accepts a stale frame in a recycled segment.
    StaleFramesCount = 1,
    /// The checksum of a frame's body is not checked.
    BodiesAreNotChecked,
    /// A segment's end is not checked against its successor's header.
    SegmentsAreReadAlone,
    /// Recovery accepts a frame even at the wrong location.
    FramesCountAnywhere,
    /// A single unreadable page prevents the WAL from opening.
    UnreadablePagesKeepShut,
    /// Every start opens a new segment, even on a full disk.
    StartsNeedASegment,
}

/// All deliberate bugs of this crate.
#[cfg(feature = "planted")]
pub const ALL_BUGS: &[Bug] = &[
    Bug::StaleFramesCount,
    Bug::BodiesAreNotChecked,
    Bug::SegmentsAreReadAlone,
    Bug::FramesCountAnywhere,
    Bug::UnreadablePagesKeepShut,
    Bug::StartsNeedASegment,
];

#[cfg(feature = "planted")]
static PLANTED: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);

/// Enables a deliberate bug in the whole process; `None` disables it.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.store(bug.map_or(0, |bug| bug as u32), std::sync::atomic::Ordering::Relaxed);
}

/// Whether this deliberate bug is enabled.
#[cfg(feature = "planted")]
pub(crate) fn is(bug: Bug) -> bool {
    PLANTED.load(std::sync::atomic::Ordering::Relaxed) == bug as u32
}

/// Whether this deliberate bug is enabled: never, in this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub(crate) const fn is(_: Bug) -> bool {
    false
}
