//! A key-value store with Redis's commands, replicated by Synod.
//!
//! [`Machine`] is a group's state machine. A write command is a log entry ([`Machine::entry`]), and
//! [`Handle::execute`](synod::Handle::execute) returns its reply. A read-only command runs through [`Machine::read`]
//! inside [`Handle::query`](synod::Handle::query).
//!
//! [`Server`] serves Redis clients on a node that runs this state machine. [`client`] has backups and locks.
//!
//! Each module depends only on the modules above it:
//!
//! | | |
//! |---|---|
//! | `provider` | the cryptography for TLS |
//! | `resp` | the Redis protocol |
//! | `store` | in-memory keys and values |
//! | `lua`, `command` | command implementations |
//! | `machine` | a group's state machine, log entries and checkpoints |
//! | `script` | Lua scripts, run on a snapshot of their keys |
//! | `cluster` | routes commands to their groups, on any node |
//! | `server` | connections, users and TLS |
//! | `client` | tools that connect to a server |
//!
//! Invariant: applying an entry is deterministic. It never depends on a clock, on real randomness or on hash map
//! iteration order. Each entry carries a timestamp, which also drives key expiry.

#![forbid(unsafe_code)]

pub mod client;
mod cluster;
mod command;
mod lua;
mod machine;
mod provider;
mod resp;
mod script;
mod server;
#[cfg(test)]
mod simulation;
mod store;

pub use client::lock::{HeldLock, LockClient, LockError};
pub use machine::{Machine, MemoryLimit};
pub use resp::reply::{Protocol, Reply};
pub use server::{ExecuteError, NewUser, Options, Server, Settings, TlsFiles};
