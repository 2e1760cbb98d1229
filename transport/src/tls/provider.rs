//! Connects rustls to `ring`, without rustls's own feature for that.
//!
//! Cargo shares a crate's features among all its users, and rustls panics in a program that relies on its default provider
//! if two providers are enabled. So a library must enable none.
//!
//! There is one cipher suite: the one that TLS 1.3 requires, which is also the fastest on CPUs with AES instructions.

mod keys;
mod suite;

use ring::agreement::{self, EphemeralPrivateKey, PublicKey, UnparsedPublicKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup,
    WebPkiSupportedAlgorithms,
};
use rustls::{Error, NamedGroup, PeerMisbehaved, SignatureScheme};

pub(super) fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![(&suite::AES_128_GCM_SHA256).into()],
        // A listener picks the strongest. Any other first choice would cost each handshake a round trip.
        kx_groups: vec![&P384, &X25519, &P256],
        signature_verification_algorithms: SIGNATURES,
        secure_random: &Random,
        key_provider: &keys::Loader,
    }
}

/// Certificates may have any signature; a handshake only those of TLS 1.3.
static SIGNATURES: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: webpki::ALL_VERIFICATION_ALGS,
    mapping: &[
        (SignatureScheme::ECDSA_NISTP256_SHA256, &[webpki::ring::ECDSA_P256_SHA256]),
        (SignatureScheme::ECDSA_NISTP384_SHA384, &[webpki::ring::ECDSA_P384_SHA384]),
        (SignatureScheme::ED25519, &[webpki::ring::ED25519]),
        (SignatureScheme::RSA_PSS_SHA256, &[webpki::ring::RSA_PSS_2048_8192_SHA256_LEGACY_KEY]),
    ],
};

#[derive(Debug)]
struct Random;

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        SystemRandom::new().fill(bytes).or(Err(GetRandomFailed))
    }
}

#[derive(Debug, Clone, Copy)]
struct Group(NamedGroup, &'static agreement::Algorithm);

static X25519: Group = Group(NamedGroup::X25519, &agreement::X25519);
static P256: Group = Group(NamedGroup::secp256r1, &agreement::ECDH_P256);
static P384: Group = Group(NamedGroup::secp384r1, &agreement::ECDH_P384);

impl SupportedKxGroup for Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let private = EphemeralPrivateKey::generate(self.1, &SystemRandom::new()).or(Err(GetRandomFailed))?;
        let public = private.compute_public_key().or(Err(GetRandomFailed))?;
        Ok(Box::new(Exchange { group: *self, private, public }))
    }

    fn name(&self) -> NamedGroup {
        self.0
    }
}

struct Exchange {
    group: Group,
    private: EphemeralPrivateKey,
    public: PublicKey,
}

impl ActiveKeyExchange for Exchange {
    /// `ring` rejects a point that is compressed, off the curve, or of small order.
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, Error> {
        let peer = UnparsedPublicKey::new(self.group.1, peer);
        let secret = agreement::agree_ephemeral(self.private, &peer, |secret| SharedSecret::from(secret));
        secret.or(Err(PeerMisbehaved::InvalidKeyShare.into()))
    }

    fn pub_key(&self) -> &[u8] {
        self.public.as_ref()
    }

    fn group(&self) -> NamedGroup {
        self.group.0
    }
}
