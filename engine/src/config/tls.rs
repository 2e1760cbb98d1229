//! The `[tls]` table of `node.toml` and `cluster.toml`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
#[cfg(feature = "tls")]
use synod_transport::tls::DevAuthority;
use synod_transport::tls::{Principal, Settings, Tls};

use super::ConfigError;
use crate::api::outcome::NodeId;

/// The certificate and trusted CAs of a node or client. The files are reloaded when they change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsConfig {
    /// A PEM file with the certificate, then any intermediates. The certificate identifies a [`Principal`], by the URI
    /// `synod://CLUSTER/node/3` or `synod://CLUSTER/client/ROLE`, or by one of the `names`.
    pub certificate: PathBuf,
    /// A PEM file with the unencrypted private key.
    pub key: PathBuf,
    /// The certificates of the trusted CAs, including the issuer of `certificate`.
    pub ca: PathBuf,
    /// A revocation list with one entry per line: `node/4`, or `serial=HEX`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked: Option<PathBuf>,
    /// Also accept connections without TLS, which get full access. Use only while migrating a cluster to TLS.
    #[serde(default)]
    pub accept_plaintext: bool,
    /// For CAs that do not issue URI names: maps DNS names to principals, such as `node/3` or `client/read`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, String>,
}

impl TlsConfig {
    /// Uses these files, with default settings.
    pub fn new(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>, ca: impl Into<PathBuf>) -> Self {
        let certificate = certificate.into();
        let key = key.into();
        let ca = ca.into();
        Self { certificate, key, ca, revoked: None, accept_plaintext: false, names: BTreeMap::new() }
    }

    /// Uses a principal's files in the directory of a [`DevAuthority`].
    #[cfg(feature = "tls")]
    pub fn dev(dir: &Path, principal: Principal) -> Self {
        let certificate = DevAuthority::file(dir, principal);
        Self::new(&certificate, certificate.with_extension("key"), dir.join("ca.pem"))
    }

    pub(super) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.certificate, &mut self.key, &mut self.ca].into_iter().chain(&mut self.revoked)
    }

    /// Resolves relative paths against the directory of the config file.
    pub(super) fn beside(&mut self, file: &Path) {
        for path in self.paths() {
            *path = file.with_file_name("").join(&path);
        }
    }

    pub(super) fn principals(&self) -> Result<BTreeMap<String, Principal>, ConfigError> {
        let wrong = |why| ConfigError::Invalid(format!("`names` of [tls]: {why}"));
        self.names.iter().map(|(name, principal)| Ok((name.clone(), principal.parse().map_err(wrong)?))).collect()
    }

    /// Loads and validates the files of a node or, if `node` is `None`, a client.
    pub(crate) fn load(&self, cluster: u128, node: Option<NodeId>) -> Result<Tls, ConfigError> {
        let Self { certificate, key, ca, revoked, accept_plaintext, .. } = self.clone();
        let settings =
            Settings { cluster, node, certificate, key, ca, revoked, names: self.principals()?, accept_plaintext };
        Tls::load(settings)
            .map_err(|error| ConfigError::Read { path: error.file, error: std::io::Error::other(error.why) })
    }
}
