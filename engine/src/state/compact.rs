//! The encoding of all that concerns placement: postcard's, in which small numbers take one byte.

use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("all lengths are known")
}

/// Takes only the bytes that [`encode`] gives for the value: no longer form of a number, and nothing after the end.
pub(crate) fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok().filter(|value| encode(value) == bytes)
}
