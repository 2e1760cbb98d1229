//! Linux-specific system calls.

use std::io;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::ClockId;

pub(crate) mod vm_restore;

/// Monotonic, and keeps running while the host is suspended.
pub(crate) const BOOT_CLOCK: ClockId = ClockId::Boottime;
/// Monotonic, and cheap to read.
pub(crate) const COARSE_CLOCK: ClockId = ClockId::MonotonicCoarse;

/// Opens a file for reads that bypass the page cache.
pub(crate) const DIRECT_FLAG: i32 = rustix::fs::OFlags::DIRECT.bits() as i32;

/// The CPUs to which this thread can be pinned.
pub(crate) fn allowed_cpus() -> Vec<usize> {
    sched_getaffinity(None).map(|set| (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()).unwrap_or_default()
}

/// Confines this thread, and those that it starts, to these CPUs. glommio's own pinning needs the host's topology, which
/// containers often hide.
pub(crate) fn set_allowed_cpus(cpus: &[usize]) -> io::Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Exchanges two names atomically.
pub(crate) fn exchange(one: &std::path::Path, other: &std::path::Path) -> std::io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}
