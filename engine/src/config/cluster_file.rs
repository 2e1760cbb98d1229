//! `cluster.toml`. [`Cluster`] is a released, exhaustive struct, so newer keys are in [`ClusterConfig`].

use std::net::SocketAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::validation::{check, check_cluster};
use super::{ConfigError, TlsConfig, as_text, typed_file};
use crate::api::outcome::NodeId;

/// One node of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The node id; never 0.
    pub node: NodeId,
    /// The address that other nodes dial. It may be a host name: see [`hosts`](crate::config::hosts).
    #[serde(with = "as_text")]
    pub address: SocketAddr,
}

/// A client's description of a cluster: the `cluster.toml` that `synod local` writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// The cluster's id, as 32 hexadecimal digits.
    pub cluster: String,
    /// The number of static groups, numbered from 1.
    pub groups: u64,
    /// The largest shard count of any node. With another value, requests take an extra hop between shards.
    pub shards: usize,
    /// All nodes.
    pub members: Vec<Member>,
}

impl Cluster {
    /// Reads and validates a file, ignoring its `[tls]` table. For TLS, see [`Connector`](crate::client::Connector).
    ///
    /// # Errors
    /// If the file is unreadable, cannot be parsed, or has invalid values.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        ClusterConfig::read(path).map(|config| config.cluster)
    }

    /// The cluster's id as a number; `None` if it is malformed.
    pub fn id(&self) -> Option<u128> {
        cluster_id(&self.cluster)
    }
}

pub(super) fn cluster_id(text: &str) -> Option<u128> {
    let hexadecimal = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
    u128::from_str_radix(text, 16).ok().filter(|id| hexadecimal && *id != 0)
}

/// The full contents of a client's `cluster.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "Keys", into = "Keys")]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The cluster.
    pub cluster: Cluster,
    /// The client's certificate, if the cluster has TLS.
    pub tls: Option<TlsConfig>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    cluster: String,
    groups: u64,
    shards: usize,
    members: Vec<Member>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    tls: Option<TlsConfig>,
}

impl From<Keys> for ClusterConfig {
    fn from(Keys { cluster, groups, shards, members, tls }: Keys) -> Self {
        Self::new(Cluster { cluster, groups, shards, members }, tls)
    }
}

impl From<ClusterConfig> for Keys {
    fn from(config: ClusterConfig) -> Self {
        let Cluster { cluster, groups, shards, members } = config.cluster;
        Self { cluster, groups, shards, members, tls: config.tls }
    }
}

impl ClusterConfig {
    /// Combines a cluster with optional TLS settings.
    pub fn new(cluster: Cluster, tls: Option<TlsConfig>) -> Self {
        Self { cluster, tls }
    }

    /// Reads and validates a file. Relative paths in it are resolved against the file's directory.
    ///
    /// # Errors
    /// If the file is unreadable, cannot be parsed, or has invalid values.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut config: Self = typed_file::read(path)?;
        for tls in config.tls.iter_mut() {
            tls.beside(path);
        }
        config.validated()
    }

    pub(super) fn validated(self) -> Result<Self, ConfigError> {
        let cluster = &self.cluster;
        check(cluster.id().is_some(), "`cluster` must be 32 hexadecimal digits, not all zero")?;
        check_cluster(cluster.groups, cluster.shards, &cluster.members)?;
        Ok(self)
    }
}
