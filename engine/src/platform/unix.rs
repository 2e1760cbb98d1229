//! Other Unixes. `linux.rs` documents the items.

use std::io;

use rustix::time::ClockId;

/// On Apple's systems this clock runs during sleep, unlike the one behind `Instant`.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::Monotonic;
pub(crate) const COARSE_CLOCK: ClockId = ClockId::Monotonic;

pub(crate) const DIRECT_FLAG: i32 = 0;

pub(crate) fn allowed_cpus() -> Vec<usize> {
    Vec::new()
}

pub(crate) fn set_allowed_cpus(_: &[usize]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// No event announces that a virtual machine was restored.
pub(crate) mod vm_restore {
    use std::convert::Infallible;

    pub(crate) fn listen() -> Option<Infallible> {
        None
    }

    pub(crate) fn is_announced(events: &Infallible) -> bool {
        match *events {}
    }
}

pub(crate) fn exchange(_: &std::path::Path, _: &std::path::Path) -> std::io::Result<()> {
    Err(std::io::Error::new(std::io::ErrorKind::Unsupported, "an existing node changes its disks only on Linux"))
}
