//! Platform-specific code. `system` and `uring` each have two implementations with the same items.

pub(crate) mod process;
#[cfg_attr(target_os = "linux", path = "platform/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "platform/unix.rs")]
mod system;
pub(crate) mod threads;
#[cfg_attr(not(all(feature = "uring", target_os = "linux")), path = "platform/no_uring.rs")]
pub(crate) mod uring;

pub(crate) use system::*;
