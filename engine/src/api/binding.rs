//! Ties a series of calls to one group. A group's id is reused after a drop, but its uid never is.

use std::sync::{Arc, OnceLock};

/// The group that calls are meant for. Clones share the binding. The default accepts any group with the id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Binding(Option<Arc<OnceLock<u128>>>);

impl Binding {
    /// Binds to the first group that a shard finds for a call.
    pub(crate) fn on_first_use() -> Self {
        Self(Some(Arc::default()))
    }

    pub(crate) fn to(uid: u128) -> Self {
        Self(Some(Arc::new(uid.into())))
    }

    pub(crate) fn uid(&self) -> Option<u128> {
        self.0.as_ref()?.get().copied()
    }

    /// Binds to this group, unless bound to another. Returns whether the call may use the group.
    pub(crate) fn bind(&self, uid: u128) -> bool {
        self.0.as_ref().is_none_or(|bound| *bound.get_or_init(|| uid) == uid)
    }
}
