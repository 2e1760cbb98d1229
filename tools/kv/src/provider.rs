//! The cryptography for TLS, which is the embedding program's to choose.

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The process's default provider. With the feature `ring`, installs that one if there is none.
pub(crate) fn provider() -> io::Result<Arc<CryptoProvider>> {
    #[cfg(feature = "ring")]
    #[allow(deprecated, reason = "for lack of post-quantum key exchange; AWS-LC has it, but is a far larger build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    CryptoProvider::get_default().cloned().ok_or_else(|| {
        io::Error::other(
            "TLS needs a provider of rustls: call `install_default` on yours, or enable the feature `ring` of synod-kv",
        )
    })
}
