//! Linux-specific system calls.

use std::cell::Cell;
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

thread_local! {
    /// While this thread is pinned: its CPU, and the CPUs that it had before.
    static PINNED: Cell<Option<(usize, CpuSet)>> = const { Cell::new(None) };
}

/// Pins this thread to a CPU. glommio's own pinning needs the host's topology, which containers often hide.
pub(crate) fn pin_thread(cpu: usize) -> io::Result<()> {
    let mut only = CpuSet::new();
    only.set(cpu);
    let before = sched_getaffinity(None)?;
    sched_setaffinity(None, &only)?;
    PINNED.set(Some((cpu, before)));
    Ok(())
}

/// Suspends this thread's pinning during `run`, so that threads started there do not inherit a single CPU.
pub(crate) fn unpinned<R>(run: impl FnOnce() -> R) -> R {
    let Some((cpu, before)) = PINNED.take() else { return run() };
    let widened = sched_setaffinity(None, &before);
    let result = run();
    if let Err(error) = widened.map_err(io::Error::from).and(pin_thread(cpu)) {
        tracing::warn!(cpu, %error, "cannot change a shard's CPU affinity");
    }
    result
}

/// Exchanges two names atomically.
pub(crate) fn exchange(one: &std::path::Path, other: &std::path::Path) -> std::io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?)
}
