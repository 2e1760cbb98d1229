//! The `[metrics]` table of a node's file.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// Where a node serves its metrics, health checks and status page: by plain HTTP, to whoever asks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct MetricsConfig {
    /// The address; `127.0.0.1:9417` by default. While it is in use, the node runs without, and keeps trying.
    #[serde(with = "super::as_text")]
    pub listen: SocketAddr,
    /// False: nothing is served, not by `synod serve` either.
    pub enabled: bool,
}

impl MetricsConfig {
    /// Serves at this address.
    pub fn new(listen: SocketAddr) -> Self {
        Self { listen, enabled: true }
    }
}

impl Default for MetricsConfig {
    fn default() -> Self {
        Self::new((Ipv4Addr::LOCALHOST, 9417).into())
    }
}
