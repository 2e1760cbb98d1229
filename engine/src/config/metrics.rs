//! The `[metrics]` table of `node.toml`.

use std::net::{Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};

/// Settings of the HTTP server for metrics, health checks and the status page. It has no TLS or authentication.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct MetricsConfig {
    /// The listen address; `127.0.0.1:9417` by default. If it is in use, the node runs without the server and retries.
    #[serde(with = "super::as_text")]
    pub listen: SocketAddr,
    /// Set to false to disable the server, even under `synod serve`.
    pub enabled: bool,
}

impl MetricsConfig {
    /// Enables the server at this address.
    pub fn new(listen: SocketAddr) -> Self {
        Self { listen, enabled: true }
    }
}

impl Default for MetricsConfig {
    fn default() -> Self {
        Self::new((Ipv4Addr::LOCALHOST, 9417).into())
    }
}
