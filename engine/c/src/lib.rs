//! `libsynod`: the C interface, on the public Rust interface alone. `include/synod.h` is generated from these files.
//!
//! The header's rules (`cbindgen.toml`) are the safety contract of every exported function and every callback.

#![allow(non_camel_case_types, reason = "the names are those of the header")]
#![allow(clippy::missing_safety_doc, reason = "all functions have the same contract")]

// The header has the functions in the order of these modules. The blank lines keep rustfmt from sorting them.
pub mod error;
pub mod result;

pub mod completion;
pub mod config;
pub mod handle;
pub mod machine;
pub mod nodes;
pub mod options;

pub mod calls;
pub mod log;
pub mod subscription;

pub mod admin;
pub mod logging;
pub mod status;

mod boundary;
mod executor;
mod stderr;
mod submissions;
mod thread_exit;

// Shared as source, because they are no part of the engine's interface.
#[path = "../../src/platform/process.rs"]
mod process;
#[path = "../../src/platform/threads.rs"]
mod threads;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
