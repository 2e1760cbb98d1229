//! The `[tls]` table of a node's or a cluster's file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
#[cfg(feature = "tls")]
use synod_transport::tls::DevAuthority;
use synod_transport::tls::{Principal, Settings, Tls};

use super::ConfigError;
use crate::api::outcome::NodeId;

/// Where a node or client has its certificate, and whom it trusts. The files are read again when they change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsConfig {
    /// Its certificate as PEM, then any intermediate ones. It names a [`Principal`], by the URI `synod://CLUSTER/node/3` or
    /// `synod://CLUSTER/client/ROLE`, or by one of the `names`.
    pub certificate: PathBuf,
    /// Its private key as PEM, without a password.
    pub key: PathBuf,
    /// The certificates of the CAs that it trusts, its own among them.
    pub ca: PathBuf,
    /// A file with a line for each certificate that opens nothing any more: `node/4`, or `serial=HEX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<PathBuf>,
    /// Also talk to those without TLS, who may then do everything: only while a cluster moves to TLS.
    #[serde(default)]
    pub accept_plaintext: bool,
    /// For CAs that write no URIs: DNS names, each with whom it stands for, such as `node/3` or `client/read`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, String>,
}

impl TlsConfig {
    /// These files, and all defaults.
    pub fn new(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        let (certificate, key, ca) = (certificate.into(), key.into(), ca.into());
        Self { certificate, key, ca, revoked: None, accept_plaintext: false, names: BTreeMap::new() }
    }

    /// Somebody's files in the directory of a [`DevAuthority`].
    #[cfg(feature = "tls")]
    pub fn dev(dir: &Path, principal: Principal) -> Self {
        let certificate = DevAuthority::file(dir, principal);
        Self::new(&certificate, certificate.with_extension("key"), dir.join("ca.pem"))
    }

    /// Takes relative paths as relative to the file that names them.
    pub(super) fn beside(&mut self, file: &Path) {
        for path in [&mut self.certificate, &mut self.key, &mut self.ca].into_iter().chain(&mut self.revoked) {
            *path = file.with_file_name("").join(&path);
        }
    }

    pub(super) fn principals(&self) -> Result<BTreeMap<String, Principal>, ConfigError> {
        let wrong = |why| ConfigError::Invalid(format!("`names` of [tls]: {why}"));
        self.names.iter().map(|(name, principal)| Ok((name.clone(), principal.parse().map_err(wrong)?))).collect()
    }

    /// Reads and checks the files of a node, or of a client.
    pub(crate) fn load(&self, cluster: u128, node: Option<NodeId>) -> Result<Tls, ConfigError> {
        let Self { certificate, key, ca, revoked, accept_plaintext, .. } = self.clone();
        let settings =
            Settings { cluster, node, certificate, key, ca, revoked, names: self.principals()?, accept_plaintext };
        Tls::load(settings)
            .map_err(|error| ConfigError::Read { path: error.file, error: std::io::Error::other(error.why) })
    }
}
