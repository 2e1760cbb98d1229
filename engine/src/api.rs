//! The types that users and state machines see. None of them depends on a shard.

pub(crate) mod answers;
pub(crate) mod backup;
pub mod batch;
pub(crate) mod binding;
pub(crate) mod calls;
pub(crate) mod checkpoint_files;
pub(crate) mod error;
pub(crate) mod formats;
pub(crate) mod groups;
pub(crate) mod index_map;
pub(crate) mod keep;
pub mod limits;
pub(crate) mod log;
pub(crate) mod machine;
pub(crate) mod membership;
pub(crate) mod oneshot;
pub(crate) mod outcome;
pub mod placement;
pub(crate) mod reads;
pub(crate) mod request_id;
pub(crate) mod responses;
pub(crate) mod roster;
pub(crate) mod router;
pub(crate) mod shard_map;
pub(crate) mod shard_table;
pub(crate) mod submit;
