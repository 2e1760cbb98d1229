//! `cluster.toml` as a whole. [`Cluster`] was released with all its fields, so what came later stands beside it.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{Cluster, ConfigError, Member, TlsConfig, check, check_cluster, typed_file};

/// What a client's file says.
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
    /// A cluster, with TLS or without.
    pub fn new(cluster: Cluster, tls: Option<TlsConfig>) -> Self {
        Self { cluster, tls }
    }

    /// Reads and checks a file. Relative paths are relative to the file.
    ///
    /// # Errors
    /// When the file cannot be read, is not valid TOML for it, or has values that cannot work.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let mut config: Self = typed_file::read(path)?;
        config.tls.iter_mut().for_each(|tls| tls.beside(path));
        config.validated()
    }

    pub(super) fn validated(self) -> Result<Self, ConfigError> {
        let cluster = &self.cluster;
        check(cluster.id().is_some(), "`cluster` must be 32 hexadecimal digits, not all zero")?;
        check_cluster(cluster.groups, cluster.shards, &cluster.members)?;
        Ok(self)
    }
}
