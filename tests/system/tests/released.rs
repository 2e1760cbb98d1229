//! A program that follows the user docs of release b6ea905 keeps compiling. Nothing here runs.
//!
//! These files are frozen: if one fails to compile, restore the item. `synod-kv` has its own `tests/store/released.rs`.

#![allow(dead_code, unused_imports, clippy::all, clippy::use_self, reason = "the code is frozen, and is only compiled")]

mod names;
mod programs;
