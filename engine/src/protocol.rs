//! The messages between clients and nodes, for both ends: `docs/internals/wire_format.md`.

pub(crate) mod bundles;
pub(crate) mod group_info;
mod layouts;
pub mod log_requests;
pub(crate) mod message;
pub(crate) mod roles;
pub(crate) mod streams;
pub(crate) mod submissions;
pub(crate) mod texts;
pub mod v1;
