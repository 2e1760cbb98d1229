//! Synod's benchmark: drives a cluster, verifies its logs, and reports throughput and latency.
//!
//! The engine-independent half parses the command line ([`args`]) into [`conditions`], paces entries ([`pace`],
//! [`stream`]), keeps their [`account`], records latencies ([`histogram`], [`trace`]) and host [`stalls`], checks the replicas ([`verify`]), and writes the results
//! ([`report`], [`live`], [`hgrm`], [`html`]) to a run directory ([`files`]), after it has [`withdraw`]n the earlier ones.
//!
//! In the other half, [`local`] is the controller, and exchanges [`messages`] with its child processes. These are
//! [`replica`]s, which [`watch`] the applied entries and run the in-process [`load`] or the [`task_load`], and with
//! `--client process` a [`generator`] of any [`workload`]. [`remote`] runs that generator against a running cluster;
//! it shares [`measure`] with `local`. [`upkeep`] runs its nodes in one process instead.
//!
//! [`analysis`] has the subcommands that work on reports: `compare`, `merge` and `sweep`.
//!
//! Invariants: a number that was not measured is never shown (`null` in JSON, `-` in text); a run is clean only if
//! every acknowledged entry was found exactly once, in order, on every replica; every entry that was due in the measured
//! time is in the report.

#![forbid(unsafe_code)]
#![warn(clippy::print_stdout, clippy::print_stderr, reason = "they panic on a closed pipe: use `output`")]

pub mod account;
pub mod analysis;
pub mod args;
mod bare_channel;
pub mod child;
pub mod conditions;
pub mod disk_model;
pub mod files;
pub mod format;
pub mod generator;
pub mod hgrm;
pub mod histogram;
pub mod html;
pub mod live;
pub mod load;
pub mod load_results;
pub mod local;
pub mod measure;
pub mod messages;
pub mod output;
pub mod pace;
pub mod remote;
pub mod replica;
pub mod report;
pub mod runs;
pub mod stalls;
pub mod stream;
pub mod task_load;
pub mod trace;
pub mod upkeep;
pub mod verify;
pub mod watch;
pub mod withdraw;
pub mod workload;
