//! The io_uring driver.

use rustix::process::{Resource, getrlimit};
use synod_wal::disk::{Disk, DiskConfig, UringDisk};
use synod_wal::ops::DiskError;

/// Whether this build includes the io_uring driver.
pub(crate) const IS_BUILT: bool = true;
/// The locked-memory limit that glommio needs to start an executor.
const LOCKED_KIB_MIN: u64 = 512;
/// An estimate for a shard's five rings and glommio's buffers.
const SHARD_RINGS_KIB: u64 = 384;
const RAISE_LIMIT: &str = "raise the limit (`ulimit -l`, or LimitMEMLOCK= of a service)";

/// Checks that the system allows io_uring, because glommio would panic or give a vague error. The error includes the
/// remedy.
pub(crate) fn probe() -> Result<(), String> {
    match getrlimit(Resource::Memlock).current.map(|bytes| bytes >> 10) {
        Some(kib) if kib < LOCKED_KIB_MIN => Err(format!(
            "only {kib} KiB of memory may be locked, and io_uring needs {LOCKED_KIB_MIN} KiB: {RAISE_LIMIT}"
        )),
        _ => UringDisk::probe(),
    }
}

/// Checks that the rings of `shards` shards fit. Some kernels count rings as locked memory, and only a trial shows
/// which.
pub(crate) fn probe_memory(shards: usize) -> Result<(), String> {
    let kib = shards as u64 * SHARD_RINGS_KIB;
    // Skip the trial if possible: closed rings stay accounted for a while, and would crowd out the real ones.
    let fits = getrlimit(Resource::Memlock).current.is_none_or(|bytes| kib <= bytes >> 10);
    if fits { Ok(()) } else { UringDisk::probe_memory(kib) }
}

pub(crate) fn open_disk(config: DiskConfig, blocks_alone: Option<bool>) -> Result<Box<dyn Disk>, DiskError> {
    Ok(Box::new(UringDisk::new(config)?.blocking_alone(blocks_alone)))
}
