//! The encoding of messages between peers and of WAL records.

pub(crate) mod checkpoints;
pub(crate) mod persist;
#[cfg(feature = "simulation")]
pub(crate) mod voted;
pub(crate) mod wire;
