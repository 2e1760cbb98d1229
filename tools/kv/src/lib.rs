//! A key-value store with Redis's commands, replicated by Synod.
//!
//! [`Machine`] is the state machine of a group. A command that changes something is an entry of the group's log
//! ([`Machine::entry`]), and its reply is the answer of [`Handle::execute`](synod::Handle::execute); one that only reads goes
//! to [`Machine::read`] within [`Handle::query`](synod::Handle::query).
//!
//! | | |
//! |---|---|
//! | `server`, `connection`, `frames`, `request`, `reply` | clients and the protocol |
//! | `stream`, `waits` | what lets a connection run on the server's threads, or on a shard's |
//! | `layout` | how many groups share the keys |
//! | `others` | entries for groups that another node leads |
//! | `machine`, `store`, `slots`, `table`, `list`, `value`, `command` | keys, what they hold, and what can be done with them |
//! | `checkpoint` | all of that in a file |
//! | `receipts` | each command takes effect once |
//! | `across`, `transaction`, `ledger` | transactions across groups: the client's commands, their coordinator, and what each group knows |
//! | `locks`, `held` | locks with leases: in the group, and in the client |
//! | `script`, `scripts`, `holds` | Lua on one node, the scripts that clients have sent, and keys that wait for a script |
//! | `clock`, `care` | the time of day that most nodes agree on, and what a leader does as time passes |
//!
//! Invariants: all replicas execute the same commands in the same order and give the same replies. So nothing that is applied
//! looks at a clock, a random number or the order of a hash map: the time is part of the entry, and so is expiry.

#![forbid(unsafe_code)]

mod across;
mod care;
mod checkpoint;
mod clock;
mod command;
mod connection;
mod frames;
mod gather;
mod held;
mod holds;
mod layout;
mod ledger;
mod list;
mod locks;
mod machine;
mod number;
mod others;
mod pattern;
mod ranked;
mod reads;
mod receipts;
mod reply;
mod request;
mod script;
mod scripts;
mod server;
#[cfg(test)]
mod simulation;
mod slots;
mod store;
mod stream;
mod table;
mod transaction;
mod value;
mod waits;

pub use command::{Command, find};
pub use held::{HeldLock, LockClient, LockError};
pub use machine::{Machine, Refusal};
pub use reply::{Protocol, Reply};
pub use server::{ExecuteError, Server, Settings};
