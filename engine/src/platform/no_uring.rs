//! Stands in for `uring.rs` in builds without io_uring.

use synod_wal::disk::{Disk, DiskConfig};
use synod_wal::ops::DiskError;

pub(crate) const IS_BUILT: bool = false;
const ABSENT: &str = if cfg!(target_os = "linux") {
    "this program was built without the Cargo feature `uring` of synod"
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

pub(crate) enum Executor {}

impl Executor {
    pub(crate) fn new() -> Result<Self, String> {
        Err(ABSENT.into())
    }

    pub(crate) fn run<T>(&self, _: impl Future<Output = T>) -> T {
        match *self {}
    }

    pub(crate) async fn run_other_tasks() -> bool {
        false
    }
}
