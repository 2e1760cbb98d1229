//! Mutual TLS 1.3: credentials, authentication and sessions.
//!
//! Invariants:
//! - Both ends present a certificate from a trusted CA. Their identity is read from it after every handshake, resumed
//!   or not, and before the hello. Host names and addresses prove nothing.
//! - Certificate, key and CA files take effect together, and only if valid: a half-finished rotation changes nothing.

mod certificate;
mod credentials;
mod dev;
mod principal;
mod provider;
mod session;
mod settings;

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

pub use certificate::{Expiry, Proof};
pub use dev::DevAuthority;
pub use principal::{Access, Principal};
pub use session::{Inbox, Session};
pub use settings::{Settings, TlsError};

use credentials::{Contents, Credentials};

/// One end's credentials, as last loaded from its files.
pub struct Tls {
    settings: Settings,
    state: Mutex<State>,
}

struct State {
    contents: Contents,
    credentials: Arc<Credentials>,
    revoked: Vec<certificate::Revoked>,
    /// Nodes whose certificates count as revoked, regardless of the revocation file.
    forgotten: BTreeSet<u64>,
    /// The errors of the last reload.
    errors: Vec<TlsError>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.settings.fmt(f)
    }
}

impl Tls {
    /// Reads and checks the files.
    ///
    /// # Errors
    /// If a file is unreadable, or other nodes would reject the credentials.
    pub fn load(settings: Settings) -> Result<Self, TlsError> {
        let contents = Contents::read(&settings)?;
        let credentials = Arc::new(Credentials::new(&settings, &contents)?);
        let revoked = credentials::read_revoked(&settings)?;
        Ok(Self {
            settings,
            state: Mutex::new(State { contents, credentials, revoked, forgotten: BTreeSet::new(), errors: Vec::new() }),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Each update is a single step, so a poisoned lock still guards consistent data.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reloads the files, and returns whether anything changed. [`Tls::errors`] lists the files that were rejected.
    pub fn reload(&self) -> bool {
        let contents = Contents::read(&self.settings);
        let revoked = credentials::read_revoked(&self.settings);
        let mut state = self.state();
        let renewed = contents.and_then(|contents| {
            let is_new = contents != state.contents;
            if is_new {
                state.credentials = Arc::new(Credentials::new(&self.settings, &contents)?);
                state.contents = contents;
            }
            Ok(is_new)
        });
        // Independent of the certificate: a revocation must not wait for a broken one to be fixed.
        let revoked = revoked.map(|revoked| {
            let is_new = revoked != state.revoked;
            state.revoked = revoked;
            is_new
        });
        let results = [renewed, revoked];
        state.errors = results.iter().filter_map(|result| result.clone().err()).collect();
        results.contains(&Ok(true))
    }

    /// The files that the last [`Tls::reload`] rejected.
    pub fn errors(&self) -> Vec<TlsError> {
        self.state().errors.clone()
    }

    /// The earliest expiry in the current certificate chain.
    pub fn expiry(&self) -> Expiry {
        self.state().credentials.expiry
    }

    /// A warning, if the certificate has expired or soon will.
    pub fn warning(&self) -> Option<String> {
        let expiry = self.expiry();
        if !expiry.is_near() {
            return None;
        }
        Some(format!("the certificate {} {expiry}: renew it", self.settings.certificate.display()))
    }

    /// The settings passed to [`Tls::load`].
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The listener's session for a new connection.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn accept(&self) -> io::Result<Session> {
        let config = Arc::clone(&self.state().credentials.server);
        ServerConnection::new(config).map(Session::new).map_err(io::Error::other)
    }

    /// The dialer's session for a new connection to a node.
    ///
    /// # Errors
    /// If the system's random number generator fails.
    pub fn dial(&self, node: u64) -> io::Result<Session> {
        // The name is never sent: it is only the key for session resumption tickets.
        let name = ServerName::try_from(format!("node-{node}")).expect("a letter comes first");
        let config = Arc::clone(&self.state().credentials.client);
        ClientConnection::new(config, name).map(Session::new).map_err(io::Error::other)
    }

    /// Authenticates the other end, after the handshake.
    ///
    /// # Errors
    /// Why its certificate is rejected.
    pub fn prove(&self, session: &Session) -> Result<Proof, String> {
        let proof =
            Proof::of(session.certificates(), &self.settings).map_err(|why| format!("the certificate {why}"))?;
        if self.is_forgotten(&proof) {
            return Err(format!(
                "the certificate of {} is revoked: the cluster has forgotten that node",
                proof.principal
            ));
        }
        if self.is_revoked(&proof) {
            return Err(format!("the certificate of {} is revoked", proof.principal));
        }
        Ok(proof)
    }

    /// Whether a certificate is currently revoked.
    pub fn is_revoked(&self, proof: &Proof) -> bool {
        self.is_forgotten(proof) || self.state().revoked.iter().any(|revoked| revoked.covers(proof))
    }

    /// Revokes all certificates of a node, in memory only.
    pub fn forget(&self, node: u64) {
        self.state().forgotten.insert(node);
    }

    fn is_forgotten(&self, proof: &Proof) -> bool {
        matches!(proof.principal, Principal::Node(node) if self.state().forgotten.contains(&node))
    }
}

#[cfg(test)]
mod tests;
