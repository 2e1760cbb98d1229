//! SQLite, replicated by Synod: how a database embeds it.
//!
//! Each entry of a group's log is a [`Transaction`] of SQL statements. [`SqliteMachine`] carries it out on every node, so all
//! nodes have the same database. [`Database`] is the user's interface at a node: writes, each taking effect
//! once, with their outcome, and reads as fresh as they need to be. [`cluster`] runs nodes as separate processes, for the
//! program's demonstration and the tests.
//!
//! # Parts
//! `statement` defines what an entry says, and `rules` what it may do. `database` is the file, `machine` applies entries to
//! it, `checkpoint` copies and replaces it, and `content` compares it. `client` writes and reads.
//! `protocol` and `serve` make a node a process, which `cluster` starts, asks and kills; `sessions` serves its earlier
//! clients.
//!
//! # Invariants
//! - A refusal by SQLite is an outcome, and the same on every node; an error that is specific to one node stops that node.
//! - The index of the last entry is written in the same transaction as its effects.
//! - Anything that may differ between nodes (random numbers, the time, pragmas, statistics) is refused.

mod checkpoint;
mod client;
pub mod cluster;
mod content;
mod database;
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
