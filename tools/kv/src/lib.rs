//! A key-value store with Redis's commands, replicated by Synod.
//!
//! [`Machine`] is the state machine of a group. A command that changes something is an entry of the group's log
//! ([`Machine::entry`]), and its reply is the answer of [`Handle::execute`](synod::Handle::execute); one that only reads goes
//! to [`Machine::read`] within [`Handle::query`](synod::Handle::query).
//!
//! [`Server`] serves clients on a node whose groups have such machines. [`client`] makes backups, and takes locks.
//!
//! Each folder uses only those above it:
//!
//! | | |
//! |---|---|
//! | `resp` | Redis's protocol |
//! | `store` | keys and their values in memory |
//! | `lua`, `command` | what can be done with them |
//! | `machine` | a group's replicated state, its entries and its checkpoints |
//! | `script` | Lua on a snapshot of some keys |
//! | `cluster` | from a command to its groups, wherever they are |
//! | `server` | connections, users and TLS |
//! | `client` | tools that connect to a server |
//!
//! Invariants: all replicas execute the same commands in the same order and come to the same state. So nothing that is applied
//! looks at a clock, a random number or the order of a hash map: the time is part of the entry, and so is expiry.

#![forbid(unsafe_code)]

pub mod client;
mod cluster;
mod command;
mod lua;
mod machine;
mod resp;
mod script;
mod server;
#[cfg(test)]
mod simulation;
mod store;

pub use client::lock::{HeldLock, LockClient, LockError};
pub use command::{Command, find};
pub use machine::{Machine, MemoryLimit, Refusal};
pub use resp::reply::{Protocol, Reply};
pub use server::{ExecuteError, NewUser, Options, Server, Settings, TlsFiles};
