//! TLS settings and errors.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Principal;

/// The locations of one end's credentials, and its admission rules.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The cluster that certificates must name.
    pub cluster: u128,
    /// The local node id; `None` for a client.
    pub node: Option<u64>,
    /// The file with the certificate, followed by any intermediates.
    pub certificate: PathBuf,
    /// The file with the private key.
    pub key: PathBuf,
    /// The file with the trusted CAs.
    pub ca: PathBuf,
    /// The file that lists revoked principals and serial numbers.
    pub revoked: Option<PathBuf>,
    /// Maps DNS names in certificates to principals.
    pub names: BTreeMap<String, Principal>,
    /// Whether plaintext connections are also allowed, in both directions.
    pub accept_plaintext: bool,
}

/// A TLS file that cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {why}", file.display())]
pub struct TlsError {
    /// The certificate, key, CA or revocation file.
    pub file: PathBuf,
    /// The reason and, if known, the remedy.
    pub why: String,
}
