//! Black-box checkers for what clients, replicas and acceptors observe. They share no code with the product.
//!
//! | checker | input | checks |
//! |---|---|---|
//! | [`log::check`] | a client [`history::History`] and the agreed log | linearizability, order per handle, no lost, duplicate or phantom entry; O(n log n) |
//! | [`wgl::check`] | the same | linearizability, by an independent search over windows of the history |
//! | [`stream::Streams`] | the entries that each replica applies | no gap, equal on all replicas, at most once per session and sequence |
//! | [`oracle::Oracle`] | durable votes and promises | one value per slot and per ballot; votes never regress |
//! | [`porcupine`] | the same as [`log::check`] | nothing itself: exports the history for the Porcupine checker |
//!
//! A violation is a typed error that names the operations involved. [`sample`] generates random valid histories, to
//! test the checkers themselves.

pub mod history;
pub mod log;
pub mod oracle;
pub mod porcupine;
pub mod sample;
pub mod stream;
pub mod violation;
pub mod wgl;
mod window;
