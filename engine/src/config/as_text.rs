//! Serde adapter for socket addresses that may be host names.

use std::net::SocketAddr;

use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::hosts;

pub(super) fn serialize<S: Serializer>(address: &SocketAddr, to: S) -> Result<S::Ok, S::Error> {
    match (to.is_human_readable(), hosts::is_name(*address)) {
        (true, _) => to.serialize_str(&hosts::show(*address)),
        (false, true) => Err(S::Error::custom("a host name can only be serialized in a text format")),
        (false, false) => address.serialize(to),
    }
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    if from.is_human_readable() {
        hosts::parse(&String::deserialize(from)?).map_err(D::Error::custom)
    } else {
        SocketAddr::deserialize(from)
    }
}

/// Serde adapter for an optional socket address that may be a host name.
pub(super) mod optional {
    use super::{Deserializer, Serializer, SocketAddr};

    pub(in super::super) fn serialize<S: Serializer>(of: &Option<SocketAddr>, to: S) -> Result<S::Ok, S::Error> {
        match of {
            Some(address) => super::serialize(address, to),
            None => to.serialize_none(),
        }
    }

    pub(in super::super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
        super::deserialize(from).map(Some)
    }
}
