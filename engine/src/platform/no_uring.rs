//! Stands in for `uring.rs` in builds without io_uring.

use synod_wal::disk::{Disk, DiskConfig};
use synod_wal::ops::DiskError;

pub(crate) const IS_BUILT: bool = false;
const ABSENT: &str = if cfg!(target_os = "linux") {
    "this program was built without the Cargo feature `uring` or `io-uring` of synod"
} else {
    "only Linux has io_uring"
};

pub(crate) fn probe() -> Result<(), String> {
    Err(ABSENT.into())
}

pub(crate) fn probe_memory(_: usize) -> Result<(), String> {
    probe()
}

pub(crate) fn open_disk(config: DiskConfig, _: Option<bool>) -> Result<Box<dyn Disk>, DiskError> {
    Err(DiskError::invalid("open", config.directory.display().to_string(), ABSENT))
}
