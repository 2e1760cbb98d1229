//! The engine's simulated disk, and the production WAL on top of it.

pub mod harm;
mod log;

pub use log::{History, Issued, SimLog, Watch};
pub use synod::simulation::disk::*;
