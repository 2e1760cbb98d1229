//! The encoding of placement data: postcard, whose varints take one byte for small numbers.

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("all lengths are known")
}

/// Accepts only the canonical encoding: no overlong varints, and no trailing bytes.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok().filter(|value| encode(value) == bytes)
}
