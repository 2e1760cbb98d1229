//! The engine's simulated disk, and the real log on it.

mod log;

pub use log::{History, Issued, SimLog, Watch};
pub use synod::simulation::disk::*;
