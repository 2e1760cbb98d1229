//! `TLS_AES_128_GCM_SHA256`: its hash, and the protection of records (RFC 8446, section 5.2).

use ring::aead::{self, Aad, LessSafeKey, UnboundKey};
use ring::digest::{self, SHA256, SHA256_OUTPUT_LEN};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, MessageDecrypter, MessageEncrypter, Nonce,
    OutboundOpaqueMessage, OutboundPlainMessage, PrefixedPayload, Tls13AeadAlgorithm, UnsupportedOperationError,
    make_tls13_aad,
};
use rustls::crypto::tls13::HkdfUsingHmac;
use rustls::crypto::{CipherSuiteCommon, hash, hmac};
use rustls::{CipherSuite, ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion, Tls13CipherSuite};

/// How many records a key may protect before rustls replaces it (RFC 8446, section 5.5).
const RECORDS_PER_KEY_MAX: u64 = 1 << 24;
const TAG_BYTES: usize = 16;

pub(super) static AES_128_GCM_SHA256: Tls13CipherSuite = Tls13CipherSuite {
    common: CipherSuiteCommon {
        suite: CipherSuite::TLS13_AES_128_GCM_SHA256,
        hash_provider: &Sha256,
        confidentiality_limit: RECORDS_PER_KEY_MAX,
    },
    hkdf_provider: &HkdfUsingHmac(&Sha256),
    aead_alg: &Aes128Gcm,
    quic: None,
};

struct Sha256;

impl hash::Hash for Sha256 {
    fn start(&self) -> Box<dyn hash::Context> {
        Box::new(Hashing(digest::Context::new(&SHA256)))
    }

    fn hash(&self, data: &[u8]) -> hash::Output {
        hash::Output::new(digest::digest(&SHA256, data).as_ref())
    }

    fn output_len(&self) -> usize {
        SHA256_OUTPUT_LEN
    }

    fn algorithm(&self) -> hash::HashAlgorithm {
        hash::HashAlgorithm::SHA256
    }
}

#[derive(Clone)]
struct Hashing(digest::Context);

impl hash::Context for Hashing {
    fn fork_finish(&self) -> hash::Output {
        self.fork().finish()
    }

    fn fork(&self) -> Box<dyn hash::Context> {
        Box::new(self.clone())
    }

    fn finish(self: Box<Self>) -> hash::Output {
        hash::Output::new(self.0.finish().as_ref())
    }

    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }
}

impl hmac::Hmac for Sha256 {
    fn with_key(&self, key: &[u8]) -> Box<dyn hmac::Key> {
        Box::new(HmacKey(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key)))
    }

    fn hash_output_len(&self) -> usize {
        SHA256_OUTPUT_LEN
    }
}

struct HmacKey(ring::hmac::Key);

impl hmac::Key for HmacKey {
    fn sign_concat(&self, first: &[u8], middle: &[&[u8]], last: &[u8]) -> hmac::Tag {
        let mut context = ring::hmac::Context::with_key(&self.0);
        for part in [first].iter().chain(middle).chain([&last]) {
            context.update(part);
        }
        hmac::Tag::new(context.sign().as_ref())
    }

    fn tag_len(&self) -> usize {
        SHA256_OUTPUT_LEN
    }
}

struct Aes128Gcm;

impl Tls13AeadAlgorithm for Aes128Gcm {
    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        Box::new(RecordKey::new(&key, iv))
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(RecordKey::new(&key, iv))
    }

    fn key_len(&self) -> usize {
        aead::AES_128_GCM.key_len()
    }

    fn extract_keys(&self, _: AeadKey, _: Iv) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// The key of one direction of a connection.
struct RecordKey {
    key: LessSafeKey,
    iv: Iv,
}

impl RecordKey {
    fn new(key: &AeadKey, iv: Iv) -> Self {
        let key = UnboundKey::new(&aead::AES_128_GCM, key.as_ref()).expect("rustls derives `key_len` bytes");
        Self { key: LessSafeKey::new(key), iv }
    }

    /// rustls uses each sequence number once with a key.
    fn nonce(&self, sequence: u64) -> aead::Nonce {
        aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, sequence).0)
    }
}

impl MessageEncrypter for RecordKey {
    fn encrypt(&mut self, plain: OutboundPlainMessage<'_>, sequence: u64) -> Result<OutboundOpaqueMessage, Error> {
        let bytes = self.encrypted_payload_len(plain.payload.len());
        let mut record = PrefixedPayload::with_capacity(bytes);
        record.extend_from_chunks(&plain.payload);
        record.extend_from_slice(&[plain.typ.into()]);
        let sealed =
            self.key.seal_in_place_append_tag(self.nonce(sequence), Aad::from(make_tls13_aad(bytes)), &mut record);
        sealed.or(Err(Error::EncryptError))?;
        // Every protected record has this header.
        Ok(OutboundOpaqueMessage::new(ContentType::ApplicationData, ProtocolVersion::TLSv1_2, record))
    }

    /// The content type follows the content.
    fn encrypted_payload_len(&self, content_bytes: usize) -> usize {
        content_bytes + 1 + TAG_BYTES
    }
}

impl MessageDecrypter for RecordKey {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        sequence: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let header = Aad::from(make_tls13_aad(record.payload.len()));
        let opened = self.key.open_in_place(self.nonce(sequence), header, &mut record.payload);
        let bytes = opened.or(Err(Error::DecryptError))?.len();
        record.payload.truncate(bytes);
        record.into_tls13_unpadded_message()
    }
}
