//! The I/O drivers: all of this crate's sockets, threads and unsafe code.

pub mod connection;
pub mod datagrams;
pub mod encrypted;
pub mod keepalive;
pub mod listen;
pub mod messages;
mod opening;
mod own;
pub mod own_user;
mod platform;
mod polled;
mod poller;
pub mod reactor;
pub mod socket;
pub mod transport;
