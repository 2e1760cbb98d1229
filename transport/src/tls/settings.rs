//! The files of one end, and their errors.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Principal;

/// Where one end finds its credentials, and whom it lets in.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The cluster that certificates must name.
    pub cluster: u128,
    /// The node that this end is; `None` for a client.
    pub node: Option<u64>,
    /// Its certificate, then any intermediate ones.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The CAs that it trusts.
    pub ca: PathBuf,
    /// Principals and serial numbers that it refuses.
    pub revoked: Option<PathBuf>,
    /// Whom DNS names stand for.
    pub names: BTreeMap<String, Principal>,
    /// It also talks to those that have no TLS.
    pub accept_plaintext: bool,
}

/// Why a file cannot be used, and what to do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}: {why}", file.display())]
pub struct TlsError {
    /// The file.
    pub file: PathBuf,
    /// What is wrong with it.
    pub why: String,
}
