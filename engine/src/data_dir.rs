//! The files of a data directory other than the WALs: the node's identity, its known peers, and log readers' pins.

pub(crate) mod bootstrap;
pub(crate) mod cursors;
pub(crate) mod disks;
pub(crate) mod error;
mod file_lock;
pub(crate) mod founders;
pub(crate) mod introductions;
pub(crate) mod machines;
pub(crate) mod meta;
pub(crate) mod peers;
pub(crate) mod pins;
pub(crate) mod sealed;
pub(crate) mod seen;
pub(crate) mod superblock;
pub(crate) mod volume;
