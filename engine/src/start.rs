//! Startup and offline work on a node's WALs: recovery, resharding, repair and inspection.

pub(crate) mod assemble;
pub mod inspect;
pub(crate) mod new_log;
pub(crate) mod open_log;
pub mod repair;
pub(crate) mod reshard;
