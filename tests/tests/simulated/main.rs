//! Deterministic tests across crates: simulated clusters and disks, their checkers, and the model checker.

mod checkers;
mod model;
mod schedules;
mod simulator;
mod wal_crash;
mod wal_recycling;
mod wal_rot;
