//! Test tools for programs that embed Synod, enabled by the feature `testing`. See `docs/testing.md`.
//!
//! - [`TestCluster`] tests a service: real nodes and [`Handle`](crate::Handle)s in this process, without ports. Its
//!   nodes can be killed, restarted and partitioned.
//! - [`Simulator`] tests a [`StateMachine`](crate::StateMachine): the real shard code on one thread, with a simulated
//!   network, [`Disk`] and clock, and seeded fault injection.

mod cluster;
mod disk;
mod random;
mod simulator;

pub use cluster::TestCluster;
pub use disk::{Disk, File};
pub use random::Random;
pub use simulator::Simulator;
pub use simulator::outcome::{Check, Failure, Report};

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning: user code may panic under these locks, and the failure must still be reported.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
