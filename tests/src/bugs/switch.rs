//! Selects the enabled bug. Each crate of the planted copy gets this file as its module `planted`.

use core::sync::atomic::{AtomicUsize, Ordering};

static ENABLED: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Enables the bug with this number in the whole process, and disables all others.
pub fn enable(bug: Option<usize>) {
    ENABLED.store(bug.unwrap_or(usize::MAX), Ordering::Relaxed);
}

/// Whether the bug with this number is enabled.
pub fn is_enabled(bug: usize) -> bool {
    ENABLED.load(Ordering::Relaxed) == bug
}
