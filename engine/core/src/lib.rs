//! Synod's Paxos core: deterministic, sans-IO state machines. Events go in, actions come out.
//!
//! This crate replicates one log, a *group*, among the voters of a configuration. It is Multi-Paxos (Lamport, "The
//! Part-Time Parliament" and "Paxos Made Simple") with a stable leader and in-order pipelining: one phase 1 covers
//! every open slot, acknowledgements are cumulative, and slots are delivered in order.
//!
//! In Raft's terms, a *ballot* is a term, a *slot* is a log index, *chosen* is committed, and the *chosen prefix* is
//! the commit index.
//!
//! # Interface
//! A [`Replica`] takes inputs through its methods ([`Replica::receive`], [`Replica::propose`], [`Replica::durable`],
//! [`Replica::timeout`], ...) and appends [`Action`]s to a list that the caller owns. The caller executes them in
//! order: it appends records to its WAL, sends messages, and defers each [`Action::SendAfter`] until its vote's record
//! and all earlier ones are durable. The core has no clock: the caller arms one timer per group, of the kind that
//! [`Replica::timer`] returns, and calls [`Replica::timeout`] when it fires.
//!
//! # Modules
//! - Data: [`ids`], [`value`], [`message`], [`action`], the in-memory [`log`], the voters' [`configuration`], and a [`queue`].
//! - Protocol: [`replica`] dispatches to [`acceptor`] (votes), [`election`] (pre-vote, phase 1), [`leader`] (phase 2),
//!   [`reconfigure`] (membership changes) and [`transfer`] (leadership transfer).
//! - Apply side: [`epoch`] decides which chosen batches take effect.
//!
//! # Invariants
//! - A [`Vote`] is sent only after its record is durable: a replica emits it only as a [`HeldVote`].
//! - `promised` never decreases; every accepted ballot is at most `promised`.
//! - A ballot proposes at most one value per slot, so (slot, origin) identifies a value.
//! - The log is contiguous, `floor <= chosen <= last`, and a chosen value never changes.
//!
//! Assertions check the replica's own state and its caller. An invalid message is dropped, never asserted on.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod action;
pub mod configuration;
pub mod epoch;
mod held_vote;
pub mod ids;
pub mod log;
pub mod marks;
pub mod message;
pub mod queue;
pub mod replica;
pub mod value;

pub use action::{Action, Record};
pub use configuration::{Configuration, Quorums, Voter};
pub use epoch::EpochRun;
pub use held_vote::{HeldVote, VoteKind};
pub use ids::{Ballot, MemberId, RecordSeq, ReplicaId, Slot};
pub use message::{Hint, Message, Vote};
pub use queue::Queue;
pub use replica::{Config, Recovered, Replica, Timer};
pub use replica::{acceptor, election, leader, reconfigure, steady, transfer};
pub use value::{Body, Payload, Value};

#[cfg(test)]
mod classics_test;
#[cfg(test)]
mod quorum_test;
#[cfg(test)]
mod reconfigure_test;
#[cfg(test)]
mod replica_test;
#[cfg(test)]
mod witness_test;
