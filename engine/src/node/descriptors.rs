//! Keeps clients from taking the file descriptors that WALs, checkpoints and peers need.
//!
//! The system always hands out the lowest free descriptor, and the open-file limit bounds the descriptors' numbers. So
//! the highest numbers are a reserve, and a client whose socket gets one is rejected. That needs no counting, and
//! takes all ports and the embedding program's own files into account.
//!
//! Handshakes and metrics requests may use the reserve, since peers and probes must get through. Both are limited.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::{Resource, getrlimit};
use synod_transport::net::listen::HandshakeLimits;

use super::event_log::LogDedup;
use crate::clock::now_ns;

/// For the data directory's small files, certificates and name lookups.
const PER_NODE: usize = 16;
/// For the WAL segments that are being read, written and preallocated, and for checkpoints.
const PER_SHARD: usize = 24;

fn limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

pub(super) fn handshake_limits() -> HandshakeLimits {
    let default = HandshakeLimits::default();
    HandshakeLimits { at_once_max: (limit() / 16).clamp(1, default.at_once_max), ..default }
}

pub(super) fn metrics_connections_max() -> usize {
    (limit() / 32).clamp(2, 64)
}

/// The descriptors that a node keeps from clients.
#[derive(Default)]
pub(crate) struct DescriptorReserve {
    size: AtomicUsize,
    logged: LogDedup,
}

impl DescriptorReserve {
    /// Sizes the reserve. Called once the shards have opened their permanent descriptors.
    pub(super) fn set_aside(&self, shards: usize, peers: usize) {
        let limit = limit();
        // A TLS handshake has two descriptors, as has a peer's connection while it is replaced. Calls between nodes
        // take a connection in each direction.
        let connections = 2 * handshake_limits().at_once_max + metrics_connections_max() + 2 * peers * (shards + 2);
        // For nodes that join later or have more shards, and for the state machines' files.
        let headroom = limit / 8;
        let wanted = PER_NODE + PER_SHARD * shards + connections + headroom;
        let free = limit.saturating_sub(std::fs::read_dir("/dev/fd").map_or(0, Iterator::count));
        // A node that admits no client at all could not even be administered.
        let size = wanted.min(free - free / 8);
        if size < wanted {
            tracing::warn!(limit, free, wanted, "the node may run out of file descriptors: raise `ulimit -n`");
        }
        self.size.store(size, Ordering::Relaxed);
    }

    /// Fails if a client's socket occupies the reserve. The caller must then close the socket at once.
    pub(super) fn check(&self, socket: &impl AsFd) -> io::Result<()> {
        let limit = limit();
        if (socket.as_fd().as_raw_fd() as usize) < limit.saturating_sub(self.size.load(Ordering::Relaxed)) {
            return Ok(());
        }
        let why = format!("too many clients for the node's limit of {limit} open files: raise its `ulimit -n`");
        if self.logged.should_log(&why, now_ns()) {
            tracing::warn!("{why}");
        }
        Err(io::Error::new(io::ErrorKind::QuotaExceeded, why))
    }
}
