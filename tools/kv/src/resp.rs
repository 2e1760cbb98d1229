//! RESP, the Redis protocol: parses commands and encodes replies.

pub(crate) mod frames;
pub(crate) mod number;
pub(crate) mod reply;
pub(crate) mod request;
pub(crate) mod strings;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// The text of an error reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Error(pub(crate) Cow<'static, str>);

impl Error {
    pub(crate) const WRONG_TYPE: Self = Self::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub(crate) const SYNTAX: Self = Self::new("ERR syntax error");
    pub(crate) const NOT_INTEGER: Self = Self::new("ERR value is not an integer or out of range");
    pub(crate) const NOT_FLOAT: Self = Self::new("ERR value is not a valid float");
    pub(crate) const OVERFLOW: Self = Self::new("ERR increment or decrement would overflow");
    pub(crate) const NO_KEY: Self = Self::new("ERR no such key");
    pub(crate) const OUT_OF_RANGE: Self = Self::new("ERR index out of range");
    pub(crate) const CROSS_SLOT: Self = Self::new("CROSSSLOT Keys in request don't hash to the same slot");
    pub(crate) const LONG_REPLY: Self = Self::new("ERR the reply is too long");
    pub(crate) const OUT_OF_MEMORY: Self = Self::new("OOM command not allowed when used memory > 'maxmemory'.");
    pub(crate) const TOO_LONG: Self = Self::new("ERR string exceeds maximum allowed size (proto-max-bulk-len)");

    pub(crate) const fn new(text: &'static str) -> Self {
        Self(Cow::Borrowed(text))
    }

    pub(crate) fn arguments(name: &str) -> Self {
        Self(format!("ERR wrong number of arguments for '{name}' command").into())
    }

    /// An error with a code such as `ERR`, and a reason.
    pub(crate) fn coded(code: &str, reason: impl std::fmt::Display) -> Self {
        Self(format!("{code} {reason}").into())
    }
}
