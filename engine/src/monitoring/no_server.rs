//! A stub for `server.rs` without the `metrics` feature. Validation rejects a config that would start it.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use super::Metrics;

pub(crate) enum Server {}

impl Server {
    pub(crate) fn start(
        _: SocketAddr,
        _: usize,
        _: Arc<OnceLock<SocketAddr>>,
        _: impl Fn(bool) -> Metrics,
    ) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
