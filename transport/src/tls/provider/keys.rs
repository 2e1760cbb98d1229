//! Private keys, which sign the handshake.

use std::sync::Arc;

use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rustls::crypto::KeyProvider;
use rustls::pki_types::{AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

#[derive(Debug)]
pub(super) struct Loader;

impl KeyProvider for Loader {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let curves = [
            (&signature::ECDSA_P256_SHA256_ASN1_SIGNING, alg_id::ECDSA_P256, SignatureScheme::ECDSA_NISTP256_SHA256),
            (&signature::ECDSA_P384_SHA384_ASN1_SIGNING, alg_id::ECDSA_P384, SignatureScheme::ECDSA_NISTP384_SHA384),
        ];
        let ecdsa = curves.into_iter().find_map(|(algorithm, id, scheme)| {
            let pair = EcdsaKeyPair::from_pkcs8(algorithm, &as_pkcs8(&der, &id), &SystemRandom::new()).ok()?;
            Some(Key::new(Pair::Ecdsa(pair), id, scheme))
        });
        let ed25519 = || {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der.secret_der()).ok()?;
            Some(Key::new(Pair::Ed25519(pair), alg_id::ED25519, SignatureScheme::ED25519))
        };
        let rsa = || {
            let pair = RsaKeyPair::from_pkcs8(&as_pkcs8(&der, &alg_id::RSA_ENCRYPTION)).ok()?;
            Some(Key::new(Pair::Rsa(pair), alg_id::RSA_ENCRYPTION, SignatureScheme::RSA_PSS_SHA256))
        };
        let key = ecdsa.or_else(ed25519).or_else(rsa).ok_or_else(|| Error::General("unknown kind of key".into()))?;
        Ok(Arc::new(key))
    }
}

/// A SEC1 or PKCS #1 key is the last field of a PKCS #8 key (RFC 5208, section 5).
fn as_pkcs8(key: &PrivateKeyDer<'_>, algorithm: &AlgorithmIdentifier) -> Vec<u8> {
    if let PrivateKeyDer::Pkcs8(key) = key {
        return key.secret_pkcs8_der().to_vec();
    }
    yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            fields.next().write_u8(0);
            fields.next().write_sequence(|identifier| identifier.next().write_der(algorithm));
            fields.next().write_bytes(key.secret_der());
        });
    })
}

#[derive(Debug)]
enum Pair {
    Ecdsa(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
    Rsa(RsaKeyPair),
}

/// A key, and the one scheme that it signs with.
#[derive(Debug, Clone)]
struct Key {
    pair: Arc<Pair>,
    id: AlgorithmIdentifier,
    scheme: SignatureScheme,
}

impl Key {
    fn new(pair: Pair, id: AlgorithmIdentifier, scheme: SignatureScheme) -> Self {
        Self { pair: Arc::new(pair), id, scheme }
    }
}

impl SigningKey for Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(match &*self.pair {
            Pair::Ecdsa(pair) => public_key_to_spki(&self.id, pair.public_key()),
            Pair::Ed25519(pair) => public_key_to_spki(&self.id, pair.public_key()),
            Pair::Rsa(pair) => public_key_to_spki(&self.id, pair.public_key()),
        })
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        match *self.pair {
            Pair::Ecdsa(_) => SignatureAlgorithm::ECDSA,
            Pair::Ed25519(_) => SignatureAlgorithm::ED25519,
            Pair::Rsa(_) => SignatureAlgorithm::RSA,
        }
    }
}

impl Signer for Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let random = SystemRandom::new();
        let signed = match &*self.pair {
            Pair::Ecdsa(pair) => pair.sign(&random, message).map(|signature| signature.as_ref().to_vec()),
            Pair::Ed25519(pair) => Ok(pair.sign(message).as_ref().to_vec()),
            Pair::Rsa(pair) => {
                let mut signed = vec![0; pair.public().modulus_len()];
                pair.sign(&signature::RSA_PSS_SHA256, &random, message, &mut signed).map(|()| signed)
            }
        };
        signed.or(Err(Error::FailedToGetRandomBytes))
    }

    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }
}
