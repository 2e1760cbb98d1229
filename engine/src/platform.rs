//! Platform-specific code. Each module has two implementations with the same items.

#[cfg_attr(target_os = "linux", path = "platform/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "platform/unix.rs")]
mod system;
#[cfg_attr(not(all(feature = "uring", target_os = "linux")), path = "platform/no_uring.rs")]
pub(crate) mod uring;

pub(crate) use system::*;
