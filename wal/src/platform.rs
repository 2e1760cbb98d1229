//! Platform-specific code, apart from the io_uring driver. `linux` and `unix` have the same functions.
//!
//! Syncs need no variant: on Apple's systems, std's `sync_data` and `sync_all` are `F_FULLFSYNC`.

#[cfg_attr(target_os = "linux", path = "platform/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "platform/unix.rs")]
mod system;

use std::os::fd::OwnedFd;

pub(crate) use system::*;

/// The ends of a wake-up descriptor.
#[derive(Debug)]
pub(crate) struct SignalEnds {
    pub(crate) reader: OwnedFd,
    /// `None` if `reader` is also the write end.
    pub(crate) writer: Option<OwnedFd>,
}

/// The properties of a file system that matter to a log.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FileSystem {
    /// Synced data is lost at a reboot.
    pub(crate) is_in_memory: bool,
    /// [`write_synced`] is durable. Network and user-space file systems may accept its flag and ignore it.
    pub(crate) syncs_writes: bool,
    /// Overwrites need new blocks, unless [`disable_copy_on_write`] succeeds.
    pub(crate) copies_on_write: bool,
    /// [`disable_copy_on_write`] may be supported.
    pub(crate) has_nocow: bool,
    /// The first write to a block from [`reserve`] succeeds even on a full disk.
    pub(crate) keeps_reservations: bool,
}
