//! Timers for async callers, which may run on any executor.

use std::collections::BTreeMap;

use crate::api::limits::POINT_READS_MAX;
use crate::shard::clients::replies::Callback;

/// Callbacks, keyed by deadline and a unique number.
#[derive(Default)]
pub(crate) struct Sleepers {
    waiting: BTreeMap<(u64, u64), Callback<bool>>,
    number: u64,
}

impl Sleepers {
    pub(crate) fn has_timers(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Calls `reply` with true on the first tick at or after `until_ns`, or with false at once if there are too many
    /// timers.
    pub(crate) fn add(&mut self, until_ns: u64, reply: Callback<bool>) {
        if self.waiting.len() >= POINT_READS_MAX {
            return reply(false);
        }
        self.number += 1;
        self.waiting.insert((until_ns, self.number), reply);
    }

    pub(crate) fn wake(&mut self, now_ns: u64) {
        while let Some(first) = self.waiting.first_entry().filter(|first| first.key().0 <= now_ns) {
            first.remove()(true);
        }
    }
}
