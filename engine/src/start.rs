//! What happens to the logs when a node starts.

pub(crate) mod assemble;
pub mod inspect;
pub(crate) mod new_log;
pub(crate) mod open_log;
pub mod repair;
pub(crate) mod reshard;
