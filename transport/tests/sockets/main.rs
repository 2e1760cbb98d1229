//! The drivers, over real loopback sockets.

mod connections;
mod datagrams;
mod executor;
mod listener;
mod reactor;
