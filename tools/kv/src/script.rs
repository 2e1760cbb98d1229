//! Lua scripts (`EVAL`).
//!
//! Lua is neither deterministic nor bounded, so replicas do not run scripts. A script runs on one node, off the shards,
//! in a [`sandbox`] with a snapshot of its keys. Its writes are [proposed](crate::cluster::runner) as a transaction
//! that commits only if those keys are unchanged; otherwise it reruns. So it takes effect once, at one log index.
//!
//! | | |
//! |---|---|
//! | `sandbox` | executes commands on the snapshot, and records the writes |
//! | `interpreter`, `patterns`, `json` | Lua and its libraries |
//! | `running` | time limit and `SCRIPT KILL` |
//! | `cache` | the scripts that clients have sent |

pub(crate) mod cache;
pub(crate) mod interpreter;
mod json;
mod patterns;
pub(crate) mod running;
pub(crate) mod sandbox;
