//! Bugs to plant on purpose in recovery, one at a time. Without the feature `planted` none can be planted.

/// A bug to plant. Programs may match on all of them, so it gets no more.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    /// A frame from a recycled file's former life counts.
    StaleFramesCount = 1,
    /// The checksum of a frame's body is not checked.
    BodiesAreNotChecked,
    /// What a segment's header says about the end of the segment before it is not checked.
    SegmentsAreReadAlone,
    /// A frame counts wherever it stands.
    FramesCountAnywhere,
}

#[cfg(feature = "planted")]
static PLANTED: std::sync::atomic::AtomicU32 = std::sync::atomic::AtomicU32::new(0);

/// Plants a bug in the whole process, or removes it.
#[cfg(feature = "planted")]
pub fn plant(bug: Option<Bug>) {
    PLANTED.store(bug.map_or(0, |bug| bug as u32), std::sync::atomic::Ordering::Relaxed);
}

/// Whether this bug is planted.
#[cfg(feature = "planted")]
pub(crate) fn is(bug: Bug) -> bool {
    PLANTED.load(std::sync::atomic::Ordering::Relaxed) == bug as u32
}

/// Whether this bug is planted: never, in this build.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub(crate) const fn is(_: Bug) -> bool {
    false
}

static KEEPS_SHUT: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);

/// Plants or removes one more bug: a single unreadable page keeps a log from being opened at all.
#[cfg(feature = "planted")]
pub fn keep_shut(is_planted: bool) {
    KEEPS_SHUT.store(is_planted, std::sync::atomic::Ordering::Relaxed);
}

pub(crate) fn keeps_shut() -> bool {
    cfg!(feature = "planted") && KEEPS_SHUT.load(std::sync::atomic::Ordering::Relaxed)
}
