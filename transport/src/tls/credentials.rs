//! Builds rustls configurations from PEM files. Credentials that peers would reject fail here, where they can be fixed.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, ServerConfig, SignatureScheme};

use super::certificate::{Expiry, Proof, Revoked};
use super::provider::provider;
use super::session::explain;
use super::{Principal, Settings, TlsError};

/// The size limit of a PEM file: room for a system's whole bundle of CAs.
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn file_error(file: &Path, why: impl ToString) -> TlsError {
    TlsError { file: file.to_owned(), why: why.to_string() }
}

/// Reads a text file, stripping byte order marks and the white space around each line.
fn read(file: &Path) -> Result<String, TlsError> {
    let unread = |error| file_error(file, format!("cannot be read: {error}"));
    let found = file.metadata().map_err(unread)?;
    if !found.is_file() {
        return Err(file_error(
            file,
            if found.is_dir() { "this is a directory: name a file" } else { "this is not a regular file" },
        ));
    }
    if found.len() > FILE_BYTES_MAX {
        return Err(file_error(file, "this is larger than 1 MiB: is it the right file?"));
    }
    let text = std::fs::read_to_string(file).map_err(|error| match error.kind() {
        ErrorKind::InvalidData => {
            file_error(file, "this is binary or UTF-16: save it as UTF-8 text, certificates and keys as PEM")
        }
        _ => unread(error),
    })?;
    // Files that were joined have a mark each.
    Ok(text.replace('\u{feff}', "").lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

pub(super) fn read_revoked(settings: &Settings) -> Result<Vec<Revoked>, TlsError> {
    let Some(file) = &settings.revoked else { return Ok(Vec::new()) };
    let text = read(file)?.replace('\r', "\n");
    let mut revoked = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let entry = line.split('#').next().unwrap_or_default().trim();
        if !entry.is_empty() {
            revoked.push(entry.parse().map_err(|why| file_error(file, format!("line {}: {why}", index + 1)))?);
        }
    }
    Ok(revoked)
}

#[derive(PartialEq, Eq)]
pub(super) struct Contents {
    certificate: String,
    key: String,
    ca: String,
}

impl Contents {
    pub(super) fn read(settings: &Settings) -> Result<Self, TlsError> {
        Ok(Self { certificate: read(&settings.certificate)?, key: read(&settings.key)?, ca: read(&settings.ca)? })
    }
}

/// The rustls configurations for new connections. Replacing them invalidates the resumption tickets.
pub(super) struct Credentials {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    pub(super) expiry: Expiry,
}

impl Credentials {
    pub(super) fn new(settings: &Settings, contents: &Contents) -> Result<Self, TlsError> {
        let provider = Arc::new(provider());
        let mut roots = RootCertStore::empty();
        for ca in certificates(&settings.ca, &contents.ca)? {
            roots.add(ca).map_err(|error| file_error(&settings.ca, error))?;
        }
        let nodes = NodeVerifier { roots: Arc::new(roots), algorithms: provider.signature_verification_algorithms };
        let dialers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&nodes.roots), Arc::clone(&provider));
        let dialers = dialers.clear_root_hint_subjects().build().map_err(|error| file_error(&settings.ca, error))?;

        let chain = certificates(&settings.certificate, &contents.certificate)?;
        let unfit = |why| file_error(&settings.certificate, format!("this certificate {why}"));
        let Proof { principal, expiry, .. } = Proof::of(&chain, settings).map_err(unfit)?;
        match (settings.node, principal) {
            (Some(node), named) if named != Principal::Node(node) => {
                return Err(unfit(format!("is for {named}, and this is node {node}")));
            }
            (None, Principal::Node(_)) => {
                return Err(unfit(format!("is for {principal}: a client needs one with a role")));
            }
            _ => {}
        }
        let own = &chain[0];
        let intermediates = &chain[1..];
        let now = UnixTime::now();
        let rejected = |error: Error| file_error(&settings.certificate, explain("this", &error));
        dialers.verify_client_cert(own, intermediates, now).map_err(rejected)?;
        // A node also listens, so its certificate must pass as a server's too.
        if settings.node.is_some() {
            nodes.verify(own, intermediates, now).map_err(rejected)?;
        }

        let key = PrivateKeyDer::from_pem_slice(contents.key.as_bytes());
        let key = key.map_err(|_| {
            file_error(&settings.key, "there is no private key in it: it must be PEM, without a password")
        })?;
        let own = CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
            Error::InconsistentKeys(_) => {
                file_error(&settings.key, format!("this key does not match {}", settings.certificate.display()))
            }
            _ => file_error(
                &settings.key,
                "this key is weak or of an unknown kind: use P-256, P-384, Ed25519, or RSA of 2048 to 4096 bits",
            ),
        })?;
        let own = Arc::new(SingleCertAndKey::from(own));

        let versions = &[&rustls::version::TLS13];
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions);
        let server = server
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(dialers)
            .with_cert_resolver(own.clone());
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
        let client =
            client.expect("the provider has TLS 1.3").dangerous().with_custom_certificate_verifier(Arc::new(nodes));
        let mut client = client.with_client_cert_resolver(own);
        client.enable_sni = false;
        Ok(Self { client: Arc::new(client), server: Arc::new(server), expiry })
    }
}

/// Parses the certificates of a PEM file; fails if there is none.
fn certificates(file: &Path, text: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => {
            Err(file_error(file, "there is no certificate in it: no line says BEGIN CERTIFICATE"))
        }
        found => found.map_err(|_| file_error(file, "a certificate in it is truncated or damaged")),
    }
}

/// Verifies a listener's certificate like any server's, except for the host name: [`Proof`] identifies the node.
#[derive(Debug)]
struct NodeVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl NodeVerifier {
    fn verify(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let own = ParsedCertificate::try_from(own)?;
        verify_server_cert_signed_by_trust_anchor(&own, &self.roots, intermediates, now, self.algorithms.all)
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(own, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, own, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
