//! SQLite, replicated by Synod: an example of embedding Synod in a database.
//!
//! Each log entry is a [`Transaction`] of SQL statements. [`SqliteMachine`] applies it on every node, so all nodes have
//! the same database. [`Database`] is the client API on a node: exactly-once writes that return their outcome, and
//! reads at a chosen consistency level. [`cluster`] runs nodes as separate processes, for the demo and the tests.
//!
//! # Modules
//! `statement` defines the entry format, and `rules` rejects nondeterministic SQL. `database` opens the file, `machine`
//! applies entries to it, `checkpoint` copies and restores it, `content` hashes it, and `import` replicates an existing one.
//! `client` writes and reads.
//! `protocol` and `serve` run a node as a process, which `cluster` starts, calls and kills. `sessions` serves legacy
//! clients.
//!
//! # Invariants
//! - If SQLite rejects a statement, that is the entry's outcome on every node. A node-local error stops that node.
//! - The applied index is written in the same transaction as the entry's effects.
//! - Anything that may differ between nodes (random numbers, the time, pragmas, statistics) is rejected.

mod checkpoint;
mod client;
pub mod cluster;
mod content;
mod database;
mod import;
mod machine;
#[cfg(test)]
mod machine_test;
pub mod protocol;
mod rules;
pub mod serve;
mod sessions;
mod statement;

pub use client::{Database, ExecuteError, QueryError, Rows};
pub use content::Content;
pub use database::{DatabaseError, OUTCOMES_KEPT, Outcome};
pub use machine::SqliteMachine;
pub use statement::{Statement, Transaction, Value};
