//! The drivers: all sockets and threads of this crate, and all its unsafe code.

mod buffers;
pub mod datagrams;
pub mod encrypted;
pub mod glommio;
pub mod listen;
pub mod messages;
mod opening;
mod own;
mod polled;
pub mod reactor;
pub mod socket;
pub mod transport;
