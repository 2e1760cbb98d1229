//! Mutual TLS 1.3: who the two ends of a connection are, and their session.
//!
//! Invariants:
//! - Both ends show a certificate of a trusted CA. Who they are is read from it after every handshake, resumed or not, and
//!   before the hello. Host names and addresses prove nothing.
//! - Files take effect together, and only if they would work: a rotation that is half done changes nothing.

mod certificate;
mod credentials;
mod dev;
mod principal;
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

/// One end's credentials, as its files last gave them.
pub struct Tls {
    settings: Settings,
    state: Mutex<State>,
}

struct State {
    contents: Contents,
    credentials: Arc<Credentials>,
    revoked: Vec<certificate::Revoked>,
    /// Nodes whose certificates count as revoked, whatever the file says.
    forgotten: BTreeSet<u64>,
    /// Why the files are not in use as they are now.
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
    /// If others would not accept what is in them.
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
        // Each change is a single step.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the files again, and returns whether something new is in use. What cannot be used is in [`Tls::errors`].
    pub fn reload(&self) -> bool {
        let (contents, revoked) = (Contents::read(&self.settings), credentials::read_revoked(&self.settings));
        let mut state = self.state();
        let renewed = contents.and_then(|contents| {
            let is_new = contents != state.contents;
            if is_new {
                state.credentials = Arc::new(Credentials::new(&self.settings, &contents)?);
                state.contents = contents;
            }
            Ok(is_new)
        });
        // On its own: a revocation must not wait for a certificate to be mended.
        let revoked = revoked.map(|revoked| std::mem::replace(&mut state.revoked, revoked) != state.revoked);
        let results = [renewed, revoked];
        state.errors = results.iter().filter_map(|result| result.clone().err()).collect();
        results.contains(&Ok(true))
    }

    /// Which files were not taken at the last [`Tls::reload`].
    pub fn errors(&self) -> Vec<TlsError> {
        self.state().errors.clone()
    }

    /// When the certificate in use ends, or another one in its file.
    pub fn expiry(&self) -> Expiry {
        self.state().credentials.expiry
    }

    /// What to tell a person if that is soon, or past.
    pub fn warning(&self) -> Option<String> {
        let expiry = Some(self.expiry()).filter(|expiry| expiry.is_near())?;
        Some(format!("the certificate {} {expiry}: renew it", self.settings.certificate.display()))
    }

    /// What it was loaded with.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The listener's session for a new connection.
    ///
    /// # Errors
    /// If the system gives no random numbers.
    pub fn accept(&self) -> io::Result<Session> {
        let config = Arc::clone(&self.state().credentials.server);
        ServerConnection::new(config).map(Session::new).map_err(io::Error::other)
    }

    /// The dialer's session for a new connection to a node.
    ///
    /// # Errors
    /// If the system gives no random numbers.
    pub fn dial(&self, node: u64) -> io::Result<Session> {
        // Never sent: it only finds the ticket of an earlier session.
        let name = ServerName::try_from(format!("node-{node}")).expect("a letter comes first");
        let config = Arc::clone(&self.state().credentials.client);
        ClientConnection::new(config, name).map(Session::new).map_err(io::Error::other)
    }

    /// Who the other end is, once the handshake is over.
    ///
    /// # Errors
    /// Why its certificate opens nothing here.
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

    /// Whether a certificate is revoked by now.
    pub fn is_revoked(&self, proof: &Proof) -> bool {
        self.is_forgotten(proof) || self.state().revoked.iter().any(|revoked| revoked.covers(proof))
    }

    /// Revokes all certificates of a node, for as long as this lives.
    pub fn forget(&self, node: u64) {
        self.state().forgotten.insert(node);
    }

    fn is_forgotten(&self, proof: &Proof) -> bool {
        matches!(proof.principal, Principal::Node(node) if self.state().forgotten.contains(&node))
    }
}

#[cfg(test)]
mod tests;
