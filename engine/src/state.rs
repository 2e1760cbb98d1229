//! A group's replicated state, and the locations of its entries in the WAL.

pub(crate) mod anchors;
pub(crate) mod apply;
pub(crate) mod backup;
pub(crate) mod catalog;
pub(crate) mod compacted;
pub(crate) mod compression;
pub(crate) mod configuration;
pub(crate) mod control;
pub(crate) mod cursors;
pub(crate) mod formats;
pub(crate) mod group_idx;
pub(crate) mod holdings;
pub(crate) mod holes;
pub(crate) mod indexes;
pub(crate) mod kind;
pub(crate) mod large;
pub(crate) mod payload;
pub(crate) mod peer_idx;
pub(crate) mod placements;
pub(crate) mod ranges;
pub(crate) mod requests;
pub(crate) mod sessions;
pub(crate) mod span;
pub(crate) mod varint;
