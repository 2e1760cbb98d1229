//! The files of a node's directory besides its logs: who the node is, whom it has met, and what its readers have pinned.

pub(crate) mod bootstrap;
pub(crate) mod error;
pub(crate) mod introductions;
pub(crate) mod meta;
pub(crate) mod peers;
pub(crate) mod pins;
pub(crate) mod sealed;
pub(crate) mod seen;
pub(crate) mod volume;
