//! Connection flags and credentials for a key-value store.

use std::path::PathBuf;

use synod_kv::client::Endpoint;

use crate::child::STORE_PASSWORD;
use crate::error::ToolError;

pub(crate) const HELP: &str = "\
An address is HOST:PORT, redis://USER@HOST:PORT, or rediss://USER@HOST:PORT for TLS. The user's password is read from \
SYNOD_KV_PASSWORD.";

#[derive(clap::Args)]
pub(crate) struct Access {
    /// With rediss://, trust these CAs instead of the system's
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// With rediss://, present this client certificate
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_certificate: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
}

/// Parses an address, with the password from the environment `variable`. Errors omit the address, which may contain a
/// password too.
pub(super) fn endpoint(flag: &str, address: &str, variable: &str) -> Result<Endpoint, ToolError> {
    let endpoint: Endpoint = address.parse().map_err(|error| ToolError::Usage(format!("{flag}: {error}")))?;
    let password = std::env::var(variable).ok().filter(|password| !password.is_empty());
    Ok(password.iter().fold(endpoint, |endpoint, password| endpoint.password(password)))
}

impl Access {
    pub(crate) fn to(&self, address: &str) -> Result<Endpoint, ToolError> {
        let endpoint = self.tls_ca.iter().fold(endpoint("--store", address, STORE_PASSWORD)?, Endpoint::ca);
        Ok(match (&self.tls_certificate, &self.tls_key) {
            (Some(certificate), Some(key)) => endpoint.certificate(certificate, key),
            _ => endpoint,
        })
    }
}
