//! Platform-specific code. `executor`, `system` and `uring` each have two implementations with the same items.

#[cfg_attr(all(feature = "uring", target_os = "linux"), path = "platform/glommio.rs")]
#[cfg_attr(not(all(feature = "uring", target_os = "linux")), path = "platform/no_glommio.rs")]
pub(crate) mod executor;
pub(crate) mod process;
#[cfg_attr(target_os = "linux", path = "platform/linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "platform/unix.rs")]
mod system;
pub(crate) mod threads;
#[cfg_attr(not(all(feature = "io-uring", target_os = "linux")), path = "platform/no_uring.rs")]
pub(crate) mod uring;

pub(crate) use system::*;
