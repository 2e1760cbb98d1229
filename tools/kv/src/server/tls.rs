//! TLS on the client port.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection};
use synod_transport::tls::Expiry;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::files::{Watched, invalid_file};
use crate::provider::provider;

/// The first byte of a TLS handshake record.
const HANDSHAKE: u8 = 22;
const HANDSHAKE_BYTES_MAX: usize = 64 << 10;

/// The PEM files for TLS on the client port. They are reloaded within a second of a change.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The server's certificate, followed by any intermediates. Clients verify it against the address they connect to.
    pub certificate: PathBuf,
    /// The server's private key, unencrypted.
    pub key: PathBuf,
    /// If set, every client must present a certificate signed by one of these CAs.
    pub client_ca: Option<PathBuf>,
}

impl TlsFiles {
    /// Server authentication only: clients need no certificate.
    pub fn new(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { certificate: certificate.into(), key: key.into(), client_ca: None }
    }

    pub(super) fn load(self) -> io::Result<Watched<Credentials>> {
        Watched::new([self.certificate, self.key].into_iter().chain(self.client_ca).collect(), parse)
    }
}

/// The loaded [`TlsFiles`].
pub(super) struct Credentials {
    config: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

impl Credentials {
    pub(super) fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    pub(super) fn has_expired(&self) -> bool {
        Expiry::of(&self.certificate).is_some_and(|expiry| expiry.seconds_left() < 0)
    }
}

fn parse(files: &[PathBuf], texts: &[String]) -> io::Result<Credentials> {
    let certificates =
        |at: usize| match CertificateDer::pem_slice_iter(texts[at].as_bytes()).collect::<Result<Vec<_>, _>>() {
            Ok(found) if found.is_empty() => {
                Err(invalid_file(&files[at], "no certificate found: no BEGIN CERTIFICATE line"))
            }
            found => found.map_err(|_| invalid_file(&files[at], "a certificate is truncated or corrupt")),
        };
    let provider = provider()?;
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
    let verifier = match files.get(2) {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(file) => {
            let mut roots = RootCertStore::empty();
            for ca in certificates(2)? {
                roots.add(ca).map_err(|error| invalid_file(file, error))?;
            }
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider)
                .build()
                .map_err(|error| invalid_file(file, error))?
        }
    };
    let chain = certificates(0)?;
    let key = PrivateKeyDer::from_pem_slice(texts[1].as_bytes());
    let key = key.map_err(|_| invalid_file(&files[1], "no private key found: expected unencrypted PEM"))?;
    let certificate = chain[0].clone();
    let config = builder.map_err(io::Error::other)?.with_client_cert_verifier(verifier).with_single_cert(chain, key);
    config.map(|config| Credentials { config: Arc::new(config), certificate }).map_err(|error| {
        invalid_file(&files[1], format_args!("this key does not work with {}: {error}", files[0].display()))
    })
}

/// Performs the TLS handshake. A plaintext client gets a plaintext error.
pub(super) async fn accept(stream: &mut TcpStream, config: Arc<ServerConfig>) -> io::Result<Box<ServerConnection>> {
    let mut tls = Box::new(ServerConnection::new(config).map_err(io::Error::other)?);
    // `Wire` limits the buffered replies.
    tls.set_buffer_limit(None);
    let mut buffer = vec![0; 4096];
    let mut received = 0;
    while tls.is_handshaking() {
        let len = stream.read(&mut buffer).await?;
        if len == 0 || received > HANDSHAKE_BYTES_MAX {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if received == 0 && buffer[0] != HANDSHAKE {
            stream.write_all(b"-ERR this port takes only TLS: connect with rediss://, or redis-cli --tls\r\n").await?;
            return Err(io::Error::other("plaintext client on the TLS port"));
        }
        received += len;
        let mut input = &buffer[..len];
        let mut processed = Ok(());
        let mut output = Vec::new();
        while processed.is_ok() && !input.is_empty() && tls.read_tls(&mut input)? > 0 {
            processed = tls.process_new_packets().map(drop);
        }
        // Also after a failure, so that the client gets the TLS alert.
        while tls.wants_write() {
            tls.write_tls(&mut output)?;
        }
        stream.write_all(&output).await?;
        processed.map_err(io::Error::other)?;
    }
    Ok(tls)
}
