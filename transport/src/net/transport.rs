//! Traits for custom transports: other encryption, Unix sockets, a simulated network.
//!
//! # Contract
//! - A stream delivers bytes in order and exactly once, in both directions. It may end or fail, but never skips bytes.
//!   Synod adds framing and checksums, but no authentication: anyone who can write to the stream can claim to be any
//!   node, so a transport that crosses a network must encrypt and authenticate.
//! - A stream is first used by a blocking thread (the handshake), then by the executor of one shard; [`shutdown`] may
//!   be called from any thread at any time.
//! - A poll that returns [`Poll::Pending`] wakes the last waker it was given, from any thread, once it can make
//!   progress. Spurious wakes are harmless, even after the end. There is at most one waiter per direction.
//! - A poll must not block: it would stall all groups of the shard.
//! - Written bytes may be lost when a stream ends: Synod retries on the next connection.
//!
//! A poll that reports an impossible byte count ends the connection with an error.
//!
//! [`shutdown`]: ByteStream::shutdown

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

/// Creates a node's connections.
pub trait Transport: Send + Sync {
    /// Starts listening. Incoming connections queue until they are accepted.
    ///
    /// # Errors
    /// When the address is not available. The error's text names the address.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Acceptor>>;

    /// Connects to a node, on a thread that may block, for at most `timeout`.
    ///
    /// # Errors
    /// If no connection is established in time. Synod retries with backoff.
    fn dial(&self, node: u64, address: SocketAddr, timeout: Duration) -> io::Result<Box<dyn ByteStream>>;
}

/// Accepts connections, on a thread of its own.
pub trait Acceptor: Send + Sync {
    /// Waits for the next connection. Returns it with a description of the remote end, for log messages.
    ///
    /// # Errors
    /// If accepting fails. Synod retries shortly, unless the acceptor was stopped.
    fn accept(&self) -> io::Result<(Box<dyn ByteStream>, String)>;

    /// Makes a waiting [`accept`](Self::accept), and all later ones, return at once, with any result. The address is
    /// free once the acceptor is dropped.
    fn stop(&self);
}

/// One connection. Dropping the stream closes it.
pub trait ByteStream: Send + Sync {
    /// Reads some bytes: 0 when the other end, or [`shutdown`](Self::shutdown), has ended the stream. `buf` is not empty.
    ///
    /// # Errors
    /// Any error ends the connection.
    fn poll_read(&self, context: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>>;

    /// Writes at least one byte from the start of the `parts` slices, and returns how many it wrote.
    ///
    /// # Errors
    /// Any error ends the connection.
    fn poll_write(&self, context: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>>;

    /// Shuts down both directions: the other end is notified, and a task waiting in a poll is woken. Idempotent.
    fn shutdown(&self);
}
